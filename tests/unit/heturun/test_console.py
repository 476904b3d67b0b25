"""Job output under back-pressure: a slow or absent reader never blocks the job."""

import os
import signal
import subprocess
import threading
import time
from functools import partial
from pathlib import Path

import pytest

from heturun.agent.send_queue import IN_FLIGHT_BYTES, MAX_QUEUED_BYTES, SendQueue
from heturun.launch.console import Console
from heturun.launch.events import ProgressUpdate
from heturun.launch.nonblocking_writer import Backlog, NonBlockingWriter
from pipeline.cluster.secure.channel import ControlMessage
from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment, job, program

TIMEOUT_S = 20.0


def test_full_backlog_drops_the_oldest_lines_and_reports_how_many() -> None:
    backlog = Backlog(max_bytes=8)
    for line in (b"one", b"two", b"three"):
        backlog.put(line)
    (said, *rest) = backlog.take(99)
    assert said.startswith(b"heturun: 1 line was dropped here")
    assert rest == [b"two", b"three"]
    backlog.put(b"four")
    assert backlog.take(99) == [b"four"]


class Reader:
    """A sink that blocks until `reads` is set."""

    def __init__(self) -> None:
        self.reads = threading.Event()
        self.begun = threading.Event()
        self.lines = list[bytes]()

    def write(self, lines: object) -> None:
        self.begun.set()
        assert self.reads.wait(TIMEOUT_S)
        assert isinstance(lines, list)
        self.lines += lines


def test_writer_never_blocks_and_continues_when_the_reader_does() -> None:
    reader = Reader()
    errors = list[OSError]()
    writer = NonBlockingWriter(reader.write, failed=errors.append)
    line = "x" * 1000
    writer.put("first")
    assert reader.begun.wait(TIMEOUT_S)
    for i in range(10_000):  # 10 MB
        writer.put(f"{line}{i}")
    writer.finish(idle_s=0.0, give_up=lambda: False)
    assert reader.lines == []
    reader.reads.set()
    writer.put("last")
    writer.finish(idle_s=TIMEOUT_S, give_up=lambda: False)
    assert (reader.lines[0], reader.lines[-1], errors) == (b"first", b"last", [])
    assert b"lines were dropped here" in reader.lines[1]
    numbers = [int(text.removeprefix(line.encode())) for text in reader.lines[2:-1]]
    assert numbers == list(range(10_000 - len(numbers), 10_000)) and len(numbers) > 3000


def test_failed_writer_reports_once_and_stops() -> None:
    errors: list[OSError] = []

    def full(lines: object) -> None:
        raise OSError(28, "No space left on device")

    writer = NonBlockingWriter(full, failed=errors.append)
    writer.put("lost")
    writer.finish(idle_s=TIMEOUT_S, give_up=lambda: False)
    writer.put("lost too")
    assert [error.errno for error in errors] == [28] and writer.ended


def test_without_a_terminal_the_launcher_adds_no_progress_lines_to_the_jobs(capfd, monkeypatch) -> None:
    console = Console([], None)
    later = time.monotonic() + 3600
    monkeypatch.setattr(time, "monotonic", lambda: later)
    console.progress(ProgressUpdate(0, 1, 184, "epoch 1/8"))
    console.note("done")
    monkeypatch.undo()
    console.finish()
    assert capfd.readouterr().err == "heturun: done\n" and console.bar.done == 1


def output(rank: int, text: str) -> ControlMessage:
    return {"type": "output", "rank": rank, "stream": "stdout", "lines": [text]}


def test_send_queue_never_blocks_and_drops_only_output() -> None:
    sent: list[ControlMessage] = []
    send_queue = SendQueue(sent.append)
    gone = threading.Event()
    send_queue.start()
    send_queue.put({"type": "started", "rank": 0})
    send_queue.put(output(0, "x" * IN_FLIGHT_BYTES))
    for i in range(50):  # nothing is acknowledged meanwhile, so a put that blocked would not return
        send_queue.put(output(0, f"{i}" + "x" * (MAX_QUEUED_BYTES // 10)))  # one message is in flight, unacknowledged
    send_queue.put({"type": "exit", "rank": 0})
    send_queue.put({"type": "closed", "rank": 0})
    ended = threading.Thread(target=send_queue.finish, args=(gone,))
    ended.start()
    while ended.is_alive():
        send_queue.acknowledge()
        ended.join(0.01)
    kinds = [message["type"] for message in sent]
    assert (kinds[0], kinds[-2:]) == ("started", ["exit", "closed"])
    lines = [message["lines"][0] for message in sent if message["type"] == "output"]
    dropped = [int(line.split()[1]) for line in lines if "dropped here" in line]
    kept = [int(line.partition("x")[0]) for line in lines[1:] if "dropped here" not in line]
    assert kept == list(range(50 - len(kept), 50)) and sum(dropped) == 50 - len(kept) > 30


@pytest.mark.integration
@pytest.mark.parametrize("how", ["full", "closed"])
def test_unwritable_stdout_does_not_end_the_job(how: str, tmp_path: Path) -> None:
    code = "print('out', rank); print('err', rank, file=sys.stderr)"
    with open("/dev/full" if how == "full" else os.devnull, "w") as stdout:
        done = subprocess.run(
            [*HETURUN, "-w", "2", "--launcher", "local", "--log-dir", str(tmp_path), *program(code)],
            stdout=stdout,
            stderr=subprocess.PIPE,
            stdin=subprocess.DEVNULL,
            text=True,
            timeout=60,
            env=clean_environment(),
            preexec_fn=partial(os.close, 1) if how == "closed" else None,
        )
    assert done.returncode == 0, done.stderr
    said = "heturun: stdout cannot be written (No space left on device); the job continues without it"
    expected = [f"[localhost/0/{rank}] err {rank}" for rank in range(2)]
    assert sorted(done.stderr.splitlines()) == [*expected, *([said] if how == "full" else [])]
    logs = sorted(line for path in tmp_path.glob("*.log") for line in path.read_text().splitlines())
    assert logs == ["err 0", "err 1", "out 0", "out 1"]


@thorough
@pytest.mark.integration
def test_unread_pipe_does_not_block_the_job_and_the_log_stays_complete(tmp_path: Path) -> None:
    through = tmp_path / "through"
    logs = tmp_path / "logs"
    code = (
        "for i in range(120_000): print('x' * 100, i)\n"
        f"sys.stdout.flush(); open({str(through)!r}, 'w').close()\n"
        "print('the end', flush=True)"
    )
    with job("-w", "1", "--launcher", "local", "--log-dir", str(logs), code=code) as running:
        wait_until(through.exists)  # the worker has written 13 MB, and nobody has read a byte
        assert running.finish(within_s=60) == 0
    assert running.lines[-1] == "[localhost/0/0] the end"
    assert any("lines were dropped here: they were not read in time" in line for line in running.lines)
    assert len((logs / "rank0-localhost-stage0-pipeline0.log").read_text().splitlines()) == 120_001


@thorough
@pytest.mark.integration
def test_resumed_launcher_reads_pending_agent_messages_before_deciding(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    go = tmp_path / "go"
    code = (
        f"open({str(ready)!r} + str(rank), 'w').close()\n"
        f"while not os.path.exists({str(go)!r}): time.sleep(0.02)\n"
        "print('done', rank)"
    )
    with job("-w", "3", "--launcher", "local", code=code) as running:
        wait_until(lambda: all(Path(f"{ready}{rank}").exists() for rank in range(3)))
        os.kill(running.process.pid, signal.SIGSTOP)  # Ctrl-Z
        try:
            go.touch()
            assert running.remaining_descendants(running.process.pid) == []  # workers and agents end meanwhile
        finally:
            os.kill(running.process.pid, signal.SIGCONT)
        assert running.finish(within_s=20) == 0, running.lines
    assert sorted(running.lines) == [f"[localhost/0/{rank}] done {rank}" for rank in range(3)]


def wait_until(condition: object) -> None:
    assert callable(condition)
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
