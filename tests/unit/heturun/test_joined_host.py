"""What the user of `heturun join` sees of a job, and receives at its end."""

import socket
import threading
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from heturun.launch.events import Published
from heturun.launch.supervisor.job_view import HostView, JobView, WorkerView
from heturun.replan import export_delivery
from heturun.replan.host import exports, requests
from heturun.replan.host.status import JobStatus
from heturun.replan.host_views import describe_share
from heturun.replan.replanner import Launch
from heturun.top.table import render_lines
from pipeline.cluster.launcher_client import EXPORTED
from pipeline.cluster.secure.channel import Channel
from pipeline.cluster.secure.cipher import Cipher
from pipeline.cluster.snapshots.transfer_meter import TransferMeter
from pipeline.errors import UserError
from pipeline.placement import Placement, rcpu
from pipeline.replan.workload import Layout

WEIGHTS = (2).to_bytes(8, "little") + b"{}" + bytes(3 * exports.CHUNK_BYTES)


def view(step, work="the whole model"):
    workers = (WorkerView(pipeline=0, stage=0, device="b:cpu", loss=0.5),)
    hosts = (
        HostView(name="a", work="ready", is_launcher=True),
        HostView(name="b", work=work, bytes_per_s=2.5e5, latency_s=0.02),
    )
    return JobView(
        command="", seconds=1, pipelines=(), workers=workers, step=step, hosts=hosts, snapshot_step=7, snapshot_age_s=61
    )


def test_a_change_of_work_is_shown_at_once_and_progress_ever_more_rarely():
    lines = []
    status = JobStatus(lines.append)
    for second in range(35):
        status.update(JobView.from_values(view(second).to_values()), "b", second)
    status.update(view(35, "no work: its disk is full"), "b", 35)
    assert lines == [
        *(f"step {step}, loss 0.5; this host: the whole model" for step in (0, 10, 30)),
        "step 35, loss 0.5; this host: no work: its disk is full",
    ]
    assert render_lines(status.view("python3 mine.py", 0))[-4:] == [
        "last snapshot: step 7, 0:01:01 ago",
        "host  link             work",
        "a     launcher         ready",
        "b     250 kB/s, 20 ms  no work: its disk is full",
    ]


def test_a_hosts_share_names_its_blocks_and_its_part_of_the_batch():
    placement = Placement.of_pipelines("any", [[rcpu("a", 0)], [rcpu("b", 0), rcpu("c", 0)]])
    launch = Launch(placement, Layout(((8,), (5, 3)), (1, 3), "1f1b"))
    assert [describe_share(launch, host) for host in "acd"] == [
        "the whole model, 25% of the batch",
        "stage 1 of 2, 3 of 8 blocks, 75% of the batch",
        "",
    ]


def test_a_long_transfer_has_lines_with_its_bytes_and_rate(capsys):
    seconds = iter(range(100))
    meter = TransferMeter("the weights", 20_000_000, clock=lambda: next(seconds))
    for _ in range(20):
        meter.add(1_000_000)
    assert capsys.readouterr().err.splitlines() == [
        f"heturun: receiving the weights: {megabytes} MB of 20 MB at 1 MB/s" for megabytes in (5, 15)
    ]


def receive(tmp_path, files):
    """Serve these files as an export, and fetch them into `tmp_path / "received"`."""
    (tmp_path / "export-3").mkdir()
    for name, content in files.items():
        (tmp_path / "export-3" / name).write_bytes(content)
    ours, theirs = (Channel(sock, sends=Cipher(bytes(32)), receives=Cipher(bytes(32))) for sock in socket.socketpair())
    handlers = exports.export_handlers(tmp_path)
    threading.Thread(target=requests.serve, args=(theirs, handlers, lambda _: None), daemon=True).start()
    with closing(ours):
        ours.set_timeout(30)
        exports.receive_export(tmp_path / "received", 3, ours)


def test_only_safetensors_and_json_of_known_names_are_received(tmp_path):
    known = {"adapter_model.safetensors": WEIGHTS, "adapter_config.json": b'{"r": 4}'}
    receive(tmp_path, {**known, "training_args.bin": b"a pickle", "modeling.py": b"", "notes.json": b"{}"})
    assert {path.name: path.read_bytes() for path in (tmp_path / "received").iterdir()} == known


@pytest.mark.parametrize("name", ["adapter_model.safetensors", "config.json", "tokenizer.json"])
def test_a_directory_is_refused_if_the_export_could_replace_one_of_its_files(tmp_path, name):
    (tmp_path / "sft.py").touch()
    exports.check_target(tmp_path)
    (tmp_path / name).touch()
    with pytest.raises(UserError, match=f"it already contains {name}"):
        exports.check_target(tmp_path)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("config.json", b"not JSON"),
        ("adapter_model.safetensors", b"not safetensors"),
        ("model.safetensors.index.json", b'{"weight_map": {"w": "elsewhere.safetensors"}}'),
    ],
)
def test_an_export_with_a_damaged_file_leaves_nothing(tmp_path, name, content):
    with pytest.raises(ValueError, match=name):
        receive(tmp_path, {"model.safetensors": WEIGHTS, name: content})
    assert list((tmp_path / "received").iterdir()) == []


@pytest.mark.parametrize(
    ("replies", "retry_for_s", "last_line"),
    [
        ([ConnectionError("broke"), TimeoutError(), {}], 60, "host w1 has received the trained weights"),
        ([ConnectionError("broke")], 0, "has not received the trained weights: broke"),
        ([{"problem": "damaged"}], 60, "has not received the trained weights: damaged"),
    ],
)
def test_a_failed_transfer_of_the_weights_is_repeated_until_a_deadline(monkeypatch, replies, retry_for_s, last_line):
    monkeypatch.setattr(export_delivery, "RETRY_EVERY_S", 0)
    monkeypatch.setattr(export_delivery, "RETRY_FOR_S", retry_for_s)
    friend = SimpleNamespace(name="w1", id="1", wants_export=True)
    members = SimpleNamespace(alive=lambda: [friend], ask=Mock(side_effect=replies))
    lines = []
    delivery = export_delivery.ExportDelivery(members, lines.append)
    delivery.begin(SimpleNamespace(plan=SimpleNamespace(who=lambda rank: SimpleNamespace(host="w1"))))
    delivery.observe(Published(rank=0, key=EXPORTED, value=""))
    delivery.deliver()
    assert members.ask.call_count == len(replies) and lines[-1].endswith(last_line)
