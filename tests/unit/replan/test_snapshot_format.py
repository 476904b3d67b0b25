"""Snapshots hold no pickles: their tensors, their conversion from and to checkpoints, and those of release 0.2.0."""

import enum
import errno
import json
import os
import shutil
from collections import Counter
from contextlib import closing
from io import BytesIO

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.testing import assert_close

from pipeline.checkpointing import dcp, tensor_files, weight_files
from pipeline.checkpointing.manifest import Manifest
from pipeline.cluster.snapshots import handlers
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.store import Peers, SnapshotStore
from pipeline.core.io.atomic_write import file_checksum
from pipeline.errors import PeerLost, UserError
from pipeline.replan import snapshot_migration, snapshot_parts
from pipeline.stage import json_state
from tests.helpers.scripts.without_unpickling import without_unpickling
from tests.helpers.snapshot_hosts import KEY, Hosts
from tests.releases.stopped_jobs import RELEASE

SNAPSHOT = SnapshotId(1, 3, 1)
NUMBERS = torch.arange(24.0)
TENSORS = {
    "model.odd": torch.tensor([True, False, True]),  # leaves the next one unaligned
    "model.complex": (NUMBERS.double() * (1 + 2j)).conj(),
    "model.transposed": NUMBERS.view(4, 6).T,
    "model.channels_last": NUMBERS.view(1, 2, 3, 4).to(memory_format=torch.channels_last),
    "model.strided": NUMBERS[1::30],
    "model.expanded": torch.ones(1).expand(5),
    "model.scalar": torch.tensor(7),
    "model.empty": torch.empty(0, 3),
    "model.bfloat16": NUMBERS.bfloat16().requires_grad_(),
    "model.float8": NUMBERS.to(torch.float8_e4m3fn),
    "model.größe": NUMBERS,
}


@pytest.fixture
def hosts(tmp_path):
    with closing(Hosts(tmp_path, "ab")) as made:
        yield made


def write(hosts, tensors=TENSORS):
    snapshot_parts.write_part(hosts["a"].store, SNAPSHOT, 0, tensors, Manifest(3, {}, {}), finite=())
    return hosts["a"].store.folder(SNAPSHOT)


def fetch(hosts, snapshot=SNAPSHOT):
    return snapshot_parts.assemble(hosts["b"].store, snapshot, Peers([hosts["a"].address], KEY.hex()), tensors=True)


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.suffix != ".lock"}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("tensors", [TENSORS, {"model.empty": torch.empty(0)}])
def test_tensors_reach_another_host_and_become_a_checkpoint_that_torch_reads(hosts, tmp_path, monkeypatch, tensors):
    monkeypatch.setattr(tensor_files, "SLICE", 32)
    with without_unpickling():
        write(hosts, tensors)
        folder = fetch(hosts)
        assert_close(dcp.read_weights(folder, prefix=""), tensors, rtol=0, atol=0)
        checkpoint = snapshot_parts.to_checkpoint(folder, tmp_path / "saved", keep=1)
    assert load_file(folder / "__0_0.safetensors").keys() == tensors.keys()
    dcp_to_torch_save(checkpoint, tmp_path / "whole.pt")
    assert_close(torch.load(tmp_path / "whole.pt"), tensors, rtol=0, atol=0)


def test_only_the_host_that_has_a_checkpoint_unpickles_it(hosts, tmp_path):
    checkpoint = dcp.save(tmp_path / "saved", 3, tensors=TENSORS, values={"epoch": 2})
    snapshot_parts.from_checkpoint(hosts["a"].store, SNAPSHOT, checkpoint)
    with without_unpickling():
        folder = fetch(hosts)
        assert_close(dcp.read_weights(folder, prefix=""), TENSORS, rtol=0, atol=0)
    assert dcp.read_values(folder) == {"epoch": 2, "step": 3}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"file": "__0_0.distcp"}, "is not valid tensor metadata"),
        ({"file": "../__0_0.safetensors"}, "is not valid tensor metadata"),
        ({"dtype": "load"}, "is not valid tensor metadata"),
        ({"shape": [-24]}, "is not valid tensor metadata"),
        ({"shape": [25]}, "does not contain the 100 bytes"),
        (None, "__0_0.safetensors was rejected"),
    ],
)
def test_a_part_with_an_invalid_index_or_a_renamed_pickle_is_refused(hosts, change, message):
    folder = write(hosts, {"model.w": NUMBERS})
    if change is None:
        torch.save({"model.w": NUMBERS}, folder / "__0_0.safetensors")
    else:
        entry = json.loads((folder / "part-0.index").read_text())["model.w"]
        (folder / "part-0.index").write_text(json.dumps({"model.w": entry | change}))
    store = hosts["a"].store
    store.commit(SNAPSHOT, 0, {name: file_checksum(folder / name) for name in store.files(SNAPSHOT)})
    with without_unpickling(), pytest.raises(UserError, match=message):
        dcp.read_weights(fetch(hosts))


def test_a_file_in_a_snapshot_is_not_unpickled_as_initial_weights(hosts):
    path = write(hosts) / "__0_0.safetensors"
    torch.save({"w": NUMBERS}, path)
    with without_unpickling(), pytest.raises(UserError, match="may have come from another host"):
        weight_files._open_file(path)


# --- the snapshots of release 0.2.0


def with_old_snapshot(host, kind="fit"):
    (stored,) = RELEASE.glob(f"stopped_{kind}/tmp/*/snapshots/attempt-*")
    shutil.copytree(stored, host.store.directory / stored.name)
    return SnapshotId.parse(stored.name)


def test_an_old_snapshot_is_not_taken_from_another_host(hosts):
    snapshot = with_old_snapshot(hosts["a"])
    with pytest.raises(PeerLost, match=r"heturun 0\.2\.0's pickle format.*run this version of heturun on that host"):
        fetch(hosts, snapshot)
    assert contents(hosts["b"].store.folder(snapshot)) == {}


@pytest.mark.parametrize("name", ["__0_0.distcp", "part-0.metadata", "part-0.values"])
def test_a_new_record_cannot_bring_an_old_file(hosts, name):
    snapshot = with_old_snapshot(hosts["a"])
    store = hosts["a"].store
    store.commit(snapshot, 0, {name: file_checksum(store.folder(snapshot) / name)})
    with pytest.raises(PeerLost, match="which is not a snapshot file"):
        fetch(hosts, snapshot)


@pytest.mark.parametrize("kind", ["fit", "trainer"])
def test_an_interrupted_conversion_keeps_the_old_files_and_later_gives_the_bytes_of_other_hosts(
    hosts, monkeypatch, kind
):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    snapshot = with_old_snapshot(hosts["a"], kind)
    with_old_snapshot(hosts["b"], kind)
    folder = hosts["a"].store.folder(snapshot)
    before = contents(folder)
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="the disk is full"):
        patch.setattr(SnapshotStore, "commit", fail)
        snapshot_migration.main(hosts["a"].store.directory)
    assert contents(folder).items() >= before.items()

    for host in hosts.values():
        snapshot_migration.migrate(host.store)
        assert host.store.inventory() == {snapshot: {0, 1}}
    assert contents(folder) == contents(hosts["b"].store.folder(snapshot))
    assert contents(folder).keys() & before.keys() == {"part-0.json", "part-1.json"}


def test_a_damaged_old_part_is_replaced_by_the_converted_one_of_another_host(hosts):
    snapshot = with_old_snapshot(hosts["a"])
    with_old_snapshot(hosts["b"])
    damaged = hosts["b"].store.folder(snapshot) / "__1_0.distcp"
    damaged.write_bytes(damaged.read_bytes()[::-1])
    for host in hosts.values():
        snapshot_migration.migrate(host.store)
    assert hosts["b"].store.inventory() == {snapshot: {0}}
    hosts.keeper.tend()
    assert hosts["b"].store.inventory() == {snapshot: {0, 1}}


@pytest.mark.integration
def test_a_host_that_cannot_convert_says_so_once_and_keeps_its_snapshots(hosts, monkeypatch):
    monkeypatch.setattr(handlers, "MIGRATION", "pipeline.absent")
    folder = hosts["b"].store.folder(with_old_snapshot(hosts["b"]))
    before = contents(folder)
    newer = SnapshotId(2, 9, 1)
    snapshot_parts.write_part(hosts["a"].store, newer, 0, TENSORS, Manifest(9, {}, {}), finite=())
    for _ in range(2):
        hosts.keeper.tend()
    (note,) = hosts.notes
    assert "b cannot convert its snapshots" in note and "No module named pipeline.absent" in note
    assert contents(folder) == before


class Tracker:
    def __init__(self, best):
        self.best = best


class Phase(enum.Enum):
    WARM = 1
    COLD = 2


@pytest.mark.parametrize("is_converted", [False, True])
def test_a_scheduler_s_state_that_torch_load_accepts_survives_as_json(is_converted):
    plain = {"milestones": Counter([2, 2, 5]), 3: (float("inf"), 1j), "seen": {b"a"}, "phase": Phase.COLD}
    state = {**plain, "tracker": Tracker(NUMBERS)}
    if is_converted:  # by a process that does not know the script's classes
        saved = BytesIO()
        torch.save(state, saved)
        encoded = snapshot_migration._as_json(saved.getvalue())
    with torch.serialization.safe_globals([Tracker, Phase]):
        if not is_converted:
            encoded = json_state.encode(state, registered=True)
        restored = json_state.decode(json.loads(json.dumps(encoded)), like={"phase": Phase.WARM})
    tracker = restored.pop("tracker")
    assert isinstance(tracker, Tracker) and torch.equal(tracker.best, NUMBERS)
    assert restored == plain
