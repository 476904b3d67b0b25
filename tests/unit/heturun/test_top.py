"""`heturun top`: workers' live statistics, the launcher's job snapshot, and its terminal and HTML views."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from heturun.launch.events import Closed, Elastic, Exited, Published, Started
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.elastic_policy import FaultPolicy, SupervisorState
from heturun.launch.supervisor.job_view import JobView, PipelineView, WorkerView, build_view
from heturun.launch.supervisor.status_poll import StatusPoller, StatusReply
from heturun.launch.supervisor.status_server import StatusServer
from heturun.top.discovery import StatusClient, attach, find_jobs
from heturun.top.html_view import page, render_body
from heturun.top.server import PageServer
from heturun.top.table import render_lines, select_rows
from heturun.top.terminal import COLOURS, coloured
from pipeline.cluster.secure import channel
from pipeline.cluster.secure.channel import OtherProtocol
from pipeline.cluster.world import join_world
from pipeline.errors import UserError
from pipeline.report.live_stats import LiveStats
from pipeline.train.run import train
from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment, program
from tests.helpers.scripts.tiny_task import even_cut, tiny_settings, tiny_task

ROOT = Path(__file__).resolve().parents[3]
CHROMIUM = shutil.which("chromium")


# --- live statistics of a worker


class FakeWorker:
    """A fake worker with a fake clock."""

    def __init__(self) -> None:
        self.time = self.busy_s = self.waited_s = 0.0
        self.samples = 0
        self.pulse = LiveStats(lambda: (self.busy_s, self.waited_s), now=lambda: self.time)

    def train(self, updates: int, *, own_s: float, waits_s: float) -> None:
        for _ in range(updates):
            self.time += own_s + waits_s
            self.busy_s += own_s
            self.waited_s += waits_s
            self.samples += 8
            self.pulse.updated(self.samples)


def test_throughput_covers_recent_updates_and_excludes_pauses() -> None:
    machine = FakeWorker()
    assert machine.pulse.throughput() is None
    machine.time = 100.0  # loading
    machine.pulse.begin(0)
    machine.train(1000, own_s=0.1, waits_s=0.0)
    machine.train(100, own_s=0.3, waits_s=0.1)
    machine.pulse.stop()
    machine.time += 1000.0  # a validation
    while_paused = machine.pulse.throughput()
    machine.pulse.begin(machine.samples)
    machine.train(2, own_s=0.3, waits_s=0.1)
    for pace in (while_paused, machine.pulse.throughput()):
        assert pace is not None
        assert pace == pytest.approx((8 / 0.4, 0.3, 0.75, 0.25))


def test_throughput_drops_when_a_worker_stalls() -> None:
    machine = FakeWorker()
    machine.pulse.begin(0)
    machine.train(50, own_s=0.4, waits_s=0.1)
    before = machine.pulse.throughput()
    machine.time += 90.0
    after = machine.pulse.throughput()
    assert before is not None and after is not None
    assert after.samples_per_s < before.samples_per_s / 5


# --- job snapshots


def process(rank: int) -> Process:
    """Return a process of a job with two pipelines of two stages."""
    pipeline, stage = divmod(rank, 2)
    return Process(
        rank=rank, pipeline=pipeline, stage=stage, host="w0", device=f"w0:gpu{rank}", local_rank=rank, env={}
    )


def row(rank: int, **values: Any) -> dict[str, Any]:
    pipeline, stage = divmod(rank, 2)
    pace = {"samples_per_s": 40.0 + rank, "own_s": 0.1, "busy": 0.7, "waits": 0.1}
    known = {
        "pipeline": pipeline, "stage": stage, "device": f"cuda:{rank}", "trains": True, "updates": 9, "pace": pace,
        "together": [0, 1], "live": [0, 1], "lost": [], "loss": 0.5 if stage else None, "memory_bytes": 2_000_000_000,
    }  # fmt: skip
    return {**known, **values}


def job_state(*events: Any) -> SupervisorState:
    """Return the state of a started elastic job after these events."""
    made = SupervisorState.of([(0, 1), (2, 3)], helpers=(), rules=FaultPolicy(max_restarts=1), default_min_replicas=1)
    for event in (*map(Started, range(4)), Elastic(0, 1), *events):
        made = made.after(event, 1.0)
    return made


def poll(made: SupervisorState, rows: dict[int, dict[str, Any]], *, now: float = 1.0, heard: float = 1.0) -> JobView:
    replies = {rank: StatusReply(heard, [row]) for rank, row in rows.items()}
    return build_view(tuple(map(process, range(4))), made, replies, now=now, command="train.py", seconds=61.0)


def states(snapshot: JobView) -> list[str]:
    return [pipeline.state for pipeline in snapshot.pipelines]


def test_pipeline_state_combines_worker_status_and_supervisor_state() -> None:
    everybody = {rank: row(rank) for rank in range(4)}
    assert states(poll(job_state(), everybody)) == ["training", "training"]
    assert states(poll(job_state(), {})) == ["running", "running"]  # a program that reports no status
    assert states(poll(job_state(), everybody, now=9.0)) == ["silent", "silent"]
    at_sync_point = {rank: row(rank, trains=False, updates=9 * (rank < 2)) for rank in range(4)}
    assert states(poll(job_state(), at_sync_point)) == ["paused", "loading"]
    assert states(poll(SupervisorState.of([(0, 1), (2, 3)], helpers=(), rules=FaultPolicy()), {})) == [
        "starting",
        "starting",
    ]


def test_pipeline_loss_and_rejoin_are_counted_from_peer_reports() -> None:
    """A frozen pipeline is never restarted, so only its peers report its loss."""
    frozen = {rank: row(rank, live=[0], lost=[1]) for rank in (0, 1)} | {rank: row(rank) for rank in (2, 3)}
    assert poll(job_state(), frozen).pipelines[1] == PipelineView(number=1, state="joining", lost=1, joined=0)
    back = {rank: row(rank, lost=[1] * (rank < 2)) for rank in range(4)}
    assert poll(job_state(), back).pipelines[1] == PipelineView(number=1, state="training", lost=1, joined=1)


def test_a_pipeline_that_was_killed_is_lost_and_then_starts_again() -> None:
    killed = job_state(Exited(2, 137, False), Closed(2), Exited(3, 1, False))
    left = {rank: row(rank, live=[0], lost=[1]) for rank in (0, 1)}
    killed, _ = killed.orders(9.0)
    assert poll(killed, left).pipelines[1] == PipelineView(number=1, state="lost", lost=1)
    killed, _ = killed.after(Closed(3), 9.0).orders(9.0)
    again = PipelineView(number=1, state="starting", lost=1, restarts=1)
    assert poll(killed, left).pipelines[1] == again
    assert poll(killed.after(Published(0, "x", "y"), 9.0), left).pipelines[1] == again


def test_threads_of_one_process_are_listed_as_workers() -> None:
    made = SupervisorState.of([(0,)], helpers=(), rules=FaultPolicy()).after(Started(0), 1.0)
    replies = {0: StatusReply(1.0, [row(rank) for rank in range(4)])}
    snapshot = build_view((process(0),), made, replies, now=1.0, command="train.py", seconds=1.0)
    assert [(each.pipeline, each.stage) for each in snapshot.workers] == [(0, 0), (0, 1), (1, 0), (1, 1)]
    assert states(snapshot) == ["training", "training"]


def test_snapshot_round_trips_through_json() -> None:
    snapshot = replace(poll(job_state(), {rank: row(rank) for rank in range(4)}), notes=((3.0, "said"),))
    assert JobView.from_values(json.loads(json.dumps(snapshot.to_values()))) == snapshot


# --- rendering


def test_the_table_of_a_small_job() -> None:
    snapshot = poll(job_state(), {rank: row(rank) for rank in range(4)})
    assert render_lines(snapshot)[:7] == [
        "heturun top  train.py",
        "0:01:01  84.0 samples/s  2 of 2 pipelines training",
        "",
        "pipeline    stage  device     samples/s  compute  idle  sync  peers    loss  memory",
        "0 training      0  w0:cuda:0       40.0   100 ms   30%   10%  1                2 GB",
        "                1  w0:cuda:1       41.0   100 ms   30%   10%  1      0.5000    2 GB",
        "1 training      0  w0:cuda:2       42.0   100 ms   30%   10%  0                2 GB",
    ]


def large(pipelines: int, stages: int, *, lost: int) -> JobView:
    """Return a snapshot in which all pipelines but `lost` train, faster with rising number."""
    return JobView(
        command="python3 train_resnet.py " + "--and-so-on " * 20,
        seconds=1e6,
        pipelines=tuple(
            PipelineView(number=n, state="lost" if n == lost else "training", lost=int(n == lost))
            for n in range(pipelines)
        ),
        workers=tuple(
            WorkerView(
                pipeline=n, stage=stage, device=f"a-host-with-a-long-name-{n}.example.org:cuda:{stage}",
                samples_per_s=None if n == lost else 1000.0 + n, own_s=0.1234, busy=0.5, waits=0.25,
                together=tuple(range(n, n + 9)), loss=12345.678, memory_bytes=123_000_000_000,
            )
            for n in range(pipelines)
            for stage in range(stages)
        ),
        progress="epoch 11/90 loss 1.2345, 12345 of 1234567 batches",
        notes=tuple((float(n), f"note {n} " + "of many words " * 9) for n in range(20)),
    )  # fmt: skip


@pytest.mark.parametrize("pipelines", [1, 4, 16, 256])
@pytest.mark.parametrize("stages", [1, 4])
def test_every_job_fits_a_terminal_of_80_by_24(pipelines: int, stages: int) -> None:
    snapshot = large(pipelines, stages, lost=pipelines - 1)
    lines = render_lines(snapshot, width=80, height=24)
    assert len(lines) <= 24 and max(map(len, lines)) <= 80
    assert any(line.startswith(f"{pipelines - 1} lost") for line in lines), "the one that needs a look is there"
    rows = [line for line in lines if re.match(r"\d+ (training|lost)|  +\d", line)]
    assert all(line.endswith(" GB") for line in rows), "no column falls off the edge"


def test_colours_keep_the_text_and_mark_lost_pipelines() -> None:
    snapshot = large(16, 1, lost=11)
    text = coloured(snapshot, width=80, height=24)
    assert text.plain.splitlines() == render_lines(snapshot, width=80, height=24)
    assert [text.plain[span.start : span.end] for span in text.spans if span.style == COLOURS["lost"]] == ["11 lost"]


def test_omitted_rows_are_no_slower_than_shown_ones() -> None:
    snapshot = large(256, 4, lost=200)
    rows, more = select_rows(snapshot, 10)
    assert [row.pipeline.number for row in rows] == [*range(8), 200]
    assert more == "and 247 more (training), none slower than these"


def test_job_text_is_escaped_in_html() -> None:
    snapshot = replace(large(2, 1, lost=1), command="<script>x</script>", notes=((1.0, "<b>"),), progress="<i>")
    assert not re.search(r"<script>x|<b>|<i>", render_body(snapshot))
    assert render_body(snapshot) in page(snapshot)


# --- job discovery and polling


@contextmanager
def attached_client(folder: Path, snapshot: JobView) -> Iterator[StatusClient]:
    """Serve a fixed snapshot as a launcher would, and yield a client that is attached to it."""
    private = folder / "heturun-x"
    private.mkdir(mode=0o700)
    opened = StatusServer(private, {"pid": os.getpid(), "command": "train.py"}, snapshot.to_values)
    client = attach(None, find_jobs([str(folder)]))
    try:
        yield client
    finally:
        client.close()
        opened.close()


def test_discovery_finds_the_users_live_jobs_and_skips_dead_ones(tmp_path: Path) -> None:
    snapshot = poll(job_state(), {})
    with attached_client(tmp_path, snapshot) as client:
        assert client.poll() == snapshot
        assert (tmp_path / "heturun-x" / "window.json").stat().st_mode & 0o077 == 0
        (job,) = find_jobs([str(tmp_path)])
        dead = tmp_path / "heturun-dead"
        dead.mkdir()
        values = {"pid": 1, "command": "", "address": "127.0.0.1:1", "key": "00"}
        (dead / "window.json").write_text(json.dumps(values))
        assert len(find_jobs([str(tmp_path)])) == 2
        attach(None, find_jobs([str(tmp_path)])).close()
        with pytest.raises(UserError, match=r"2 jobs are running here.*\n    heturun top \d+    train.py"):
            attach(None, [job, job])
        with pytest.raises(UserError, match="no job of yours with process 1 is running"):
            attach(1, find_jobs([str(tmp_path)]))
        with pytest.raises(PermissionError):
            StatusClient(job._replace(key=bytes(32)))
        with (
            mock.patch("pipeline.cluster.secure.channel.connect", side_effect=OtherProtocol),
            pytest.raises(UserError, match="another version"),
        ):
            attach(None, [job])


def leave_endpoint(folder, listener, pid):
    directory = folder / "heturun-left"
    directory.mkdir(parents=True)
    values = {"pid": pid, "command": "old.py", "address": f"127.0.0.1:{listener.getsockname()[1]}", "key": "00"}
    (directory / "window.json").write_text(json.dumps(values))


@pytest.mark.parametrize("order", [1, -1])
def test_a_killed_job_does_not_hide_a_later_one_with_its_pid(tmp_path, order):
    snapshot = poll(job_state(), {})
    with attached_client(tmp_path, snapshot), socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        leave_endpoint(tmp_path / "other", refusing, os.getpid())
        places = [str(tmp_path), str(tmp_path / "other")]
        client = attach(os.getpid(), find_jobs(places[::order]))
        assert client.poll() == snapshot
        client.close()


def test_a_job_that_does_not_answer_is_not_said_to_be_absent(tmp_path, monkeypatch):
    monkeypatch.setattr("heturun.top.discovery.CONNECT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        leave_endpoint(tmp_path, silent, os.getpid())
        with pytest.raises(UserError, match=f"process {os.getpid()} has not answered for 0.05 s"):
            attach(None, find_jobs([str(tmp_path)]))


def test_unresponsive_process_is_not_polled_again() -> None:
    """A frozen process delays one poll only, and finds a single request when it resumes."""

    class FakeChannel:
        def __init__(self) -> None:
            self.asked = 0

        def send(self, message: channel.ControlMessage) -> None:
            self.asked += 1
            if self is awake:
                self.replying = threading.Thread(target=poller.record_reply, args=(0, [{"asked": self.asked}]))
                self.replying.start()

    poller = StatusPoller()
    awake = FakeChannel()
    frozen = FakeChannel()
    poller.connected(0, awake)  # type: ignore[arg-type]
    assert poller.poll(within_s=60.0)[0].rows == [{"asked": 1}]
    poller.connected(1, frozen)  # type: ignore[arg-type]
    poller.poll(within_s=0.01)
    awake.replying.join()
    poller.poll(within_s=60.0)
    assert (awake.asked, frozen.asked) == (3, 1)
    poller.disconnected(0, awake)  # type: ignore[arg-type]
    assert poller.poll(within_s=60.0) == {}


# --- the page


def get(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=20) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


@contextmanager
def served(client: StatusClient, host: str = "127.0.0.1") -> Iterator[PageServer]:
    server = PageServer(client, host, 0)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()


def test_page_requires_its_token(tmp_path: Path) -> None:
    with attached_client(tmp_path, large(2, 2, lost=1)) as client, served(client) as server:
        status, text = get(server.url)
        assert status == 200 and "<main>" in text
        status, text = get(server.url.replace("/?", "/now?"))
        assert status == 200 and "<main>" not in text and "0 training" in text
        for wrong in (server.url[:-1], server.url.partition("?")[0]):
            assert get(wrong)[0] == 403
        assert client.job.key.hex() not in server.url


def test_page_bound_to_all_addresses_has_the_hostname_in_its_url(tmp_path: Path) -> None:
    with attached_client(tmp_path, large(2, 2, lost=1)) as client, served(client, "0.0.0.0") as server:
        here = f"http://{socket.gethostname()}:"
        assert server.url.startswith(here) and get(server.url.replace(here, "http://127.0.0.1:"))[0] == 200


def test_the_page_ends_with_the_job(tmp_path: Path) -> None:
    with attached_client(tmp_path, large(2, 2, lost=1)) as client, served(client) as server:
        client.close()  # as the launcher's end would
        assert get(server.url)[0] == 410
        assert server.shared.over.is_set()


@pytest.mark.integration
@pytest.mark.skipif(CHROMIUM is None, reason="no chromium here (Debian's package chromium)")
def test_a_browser_shows_the_page_and_keeps_it_up_to_date(tmp_path: Path) -> None:
    """The page fetches its body again, so the browser ends up with a newer snapshot than it loaded."""
    snapshot = large(4, 2, lost=2)
    with attached_client(tmp_path, snapshot) as client, served(client) as server:
        looked = iter(range(1000))
        server.shared.poll = lambda: replace(snapshot, command=f"look {next(looked)}")  # type: ignore[method-assign]
        picture = Path(os.environ.get("HETURUN_SCREENSHOT", tmp_path / "page.png"))
        text = browse(server.url, tmp_path, "--dump-dom", f"--screenshot={picture}")
    found = re.search(r"<h1>look (\d+)</h1>", text)
    assert found is not None and int(found[1]) >= 1, text[-2000:]
    assert "2 lost" in text


def browse(url: str, folder: Path, *options: str) -> str:
    """Return the page's DOM after 2.5 s of the browser's virtual time."""
    assert CHROMIUM is not None
    command = [CHROMIUM, "--headless", "--no-sandbox", "--disable-gpu", f"--user-data-dir={folder / 'profile'}"]
    command += ["--window-size=1200,700", "--virtual-time-budget=2500", *options, url]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


# --- a whole job


class Launcher:
    """A fake launcher that polls the worker's status at every progress update."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.rows: list[dict[str, Any]] = []

    def publish(self, key: str, value: str) -> None:
        self.values[key] = value

    def lookup(self, key: str, *, timeout_s: float) -> str:
        return self.values[key]

    def progress(self, done: int, total: int, text: str) -> None:
        self.rows.append(json.loads(json.dumps(self.tell())))

    def failed(self, message: str, *, secondary: bool, status: int | None = None, error: object = None) -> None:
        raise AssertionError(message)

    def elastic(self, min_replicas: int) -> None:
        return None

    def add_status_provider(self, tell: Callable[[], dict[str, Any]]) -> None:
        self.tell = tell


def test_training_worker_reports_its_status(tmp_path: Path) -> None:
    launcher = Launcher()
    train(tiny_settings(tmp_path), tiny_task(), join_world(None, timeout_s=60, directory=ROOT, control=launcher))
    launcher.rows.append(launcher.tell())
    made = SupervisorState.of([(0,)], helpers=(), rules=FaultPolicy()).after(Started(0), 1.0)
    snapshots = [
        build_view((process(0),), made, {0: StatusReply(1.0, [row])}, now=1.0, command="", seconds=1.0)
        for row in launcher.rows
    ]
    assert [states(snapshot) for snapshot in snapshots] == [*[["training"]] * (len(snapshots) - 1), ["paused"]]
    assert [row["updates"] for row in launcher.rows[:-1]] == list(range(1, len(snapshots)))
    (worker,) = snapshots[-1].workers
    assert worker.loss is not None and (worker.memory_bytes or 0) > 1e6


@pytest.mark.integration
def test_top_finds_a_job_and_prints_its_workers_status(tmp_path: Path) -> None:
    words = row(0, device="cpu", together=[0], live=[0])
    code = f"""from pipeline.cluster.launcher_client import LauncherClient
control = LauncherClient.from_environment()
control.add_status_provider(lambda: {words})
print('ready', flush=True)
time.sleep(100)"""
    environment = clean_environment(TMPDIR=str(tmp_path))
    command = [*HETURUN, "-w", "1", "--launcher", "local", *program(code)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as job:
        try:
            assert job.stdout is not None and "ready" in job.stdout.readline()
            top = [*HETURUN, "top", str(job.pid), "--once"]  # there may be others on this machine
            done = subprocess.run(top, capture_output=True, text=True, env=environment, timeout=60)
        finally:
            job.terminate()
    assert re.search(r"(?m)^0 training +0  localhost:cpu +40.0   100 ms   30%   10% ", done.stdout), done
    assert list(tmp_path.iterdir()) == []


@pytest.mark.integration
@thorough
def test_top_shows_a_job_that_trains(tmp_path: Path) -> None:
    """Checks the throughput, peers and losses of real workers."""
    folder = tmp_path / "tmp"
    folder.mkdir()
    values = {"placement": "1x2", "partition": even_cut(1), "sync": "preduce", "epochs": 100}
    command = [
        *HETURUN,
        "-w",
        "2",
        "--launcher",
        "local",
        sys.executable,
        str(ROOT / "tests/helpers/scripts/tiny_task.py"),
    ]
    command += [str(tmp_path), json.dumps(values), '{"train_size": 200000}', "--placement", "1x2", "--preduce"]
    environment = clean_environment(TMPDIR=str(folder))
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment) as job:
        try:
            snapshot = wait_until_training(folder, job)
            top = [*HETURUN, "top", str(job.pid), "--once"]  # there may be others on this machine
            shown = subprocess.run(top, capture_output=True, text=True, env=environment, timeout=60).stdout
        finally:
            job.terminate()
    assert states(snapshot) == ["training", "training"]
    assert all(0 < (worker.busy or 0) <= 1 and worker.memory_bytes for worker in snapshot.workers)
    assert re.search(r"(?m)^1 training +0  localhost:cpu .* ms .* [MG]B$", shown), shown


def wait_until_training(folder: Path, job: subprocess.Popen[bytes]) -> JobView:
    """Poll until every worker reports throughput, a peer and a loss; return that snapshot."""
    deadline = time.monotonic() + 120
    snapshot = None
    while time.monotonic() < deadline:
        assert job.poll() is None, "it ended"
        found = find_jobs([str(folder)])
        client = attach(None, found) if found else None
        while client is not None and (snapshot := client.poll()) is not None:
            if all(w.samples_per_s and len(w.together) == 2 and w.loss for w in snapshot.workers):
                client.close()
                return snapshot
            time.sleep(0.1)
        time.sleep(0.1)
    raise AssertionError(f"still not all of them train: {snapshot}")
