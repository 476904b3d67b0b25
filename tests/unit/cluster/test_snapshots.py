"""Snapshots on the hosts' disks: the decisions, and the keeper with real stores and connections."""

import json
import random
import shutil
from contextlib import closing

import pytest

from pipeline.cluster.snapshots import handlers, plan, store
from pipeline.cluster.snapshots.plan import Copy, SnapshotId
from pipeline.cluster.snapshots.store import FINISHED, Peers
from pipeline.core.io.atomic_write import file_checksum
from tests.helpers.snapshot_hosts import KEY, Hosts


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "CHUNK_BYTES", 1000)
    with closing(Hosts(tmp_path, "abc")) as made:
        yield made


def content(snapshot, part):
    return random.Random(f"{snapshot} {part}").randbytes(2500)


def data_file(host, snapshot, part):
    return host.store.folder(snapshot) / f"__{part}_0.safetensors"


def write(hosts, step, writers="abc", *, attempt=1):
    """Let each of `writers` write its part; "-" stands for a stage that has not."""
    snapshot = SnapshotId(attempt, step, len(writers))
    for part, name in enumerate(writers):
        if name != "-":
            path = data_file(hosts[name], snapshot, part)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content(snapshot, part))
            hosts[name].store.commit(snapshot, part, {path.name: file_checksum(path)})
    return snapshot


def intact_on(hosts, snapshot, part):
    paths = {host.name: data_file(host, snapshot, part) for host in hosts.alive()}
    return [name for name, path in paths.items() if path.exists() and path.read_bytes() == content(snapshot, part)]


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def truncate(path):
    path.write_bytes(path.read_bytes()[:40])


def resumed(hosts, attempt=2):
    assert hosts.keeper.prepare(attempt)
    (found,) = {host.store.attempt().resumes for host in hosts.alive()}
    return found


def test_parts_of_two_attempts_or_two_writers_never_make_a_snapshot():
    old = SnapshotId(1, 5, 2)
    first = SnapshotId(1, 9, 2)
    for second in (SnapshotId(2, 9, 2), SnapshotId(1, 9, 2, "b")):
        assert plan.newest_complete({"a": {old: {0}, first: {0}}, "b": {old: {1}, second: {1}}}) == old


def test_a_later_attempt_wins_over_a_later_step():
    assert plan.newest_complete({"a": {SnapshotId(1, 90, 1): {0}, SnapshotId(2, 70, 1): {0}}}).step == 70


def test_a_single_host_keeps_one_copy():
    assert plan.copies({"a": {SnapshotId(1, 5, 2): {0, 1}}}) == []


def test_a_leaving_host_is_no_holder_and_no_target():
    one = SnapshotId(1, 5, 2)
    assert plan.copies({"a": {one: {0}}, "b": {one: {1}}}, ["b"]) == [Copy(one, 1, "a")]


def test_deleting_bounds_the_disk_and_survives_the_loss_of_any_host():
    for seed in range(200):
        draw = random.Random(seed)
        held = {host: {} for host in "abcd"}
        for step in range(12):
            for part in range(3):
                for host in draw.sample("abcd", draw.choice([0, 1, 1, 2, 2, 2])):
                    held[host].setdefault(SnapshotId(1, step, 3), set()).add(part)
        gone = plan.obsolete(held)
        left = {host: {name: parts for name, parts in each.items() if name not in gone} for host, each in held.items()}
        assert len({name for each in left.values() for name in each}) <= plan.KEPT
        assert plan.complete(left)[:2] == plan.complete(held)[:2]
        if plan.safe(held):
            assert all(plan.newest_complete(left | {lost: {}}) >= plan.safe(held)[0] for lost in "abcd")


def test_every_part_gets_a_second_copy_and_two_snapshots_stay(hosts):
    for step in range(1, 5):
        newest = write(hosts, step)
        hosts.keeper.tend()
    hosts.keeper.tend()
    assert [len(intact_on(hosts, newest, part)) for part in range(3)] == [2, 2, 2]
    assert [sorted(each.step for each in host.store.snapshots()) for host in hosts.values()] == [[3, 4]] * 3
    assert hosts.keeper.newest == newest and not hosts.notes


def test_after_a_loss_the_copies_are_used_and_made_again(hosts):
    safe = write(hosts, 1)
    hosts.keeper.tend()
    write(hosts, 2)
    hosts.lost.add("b")
    assert resumed(hosts) == safe
    hosts.keeper.tend()
    assert [intact_on(hosts, safe, part) for part in range(3)] == [["a", "c"]] * 3


@pytest.mark.parametrize("damage", [flip, truncate])
@pytest.mark.parametrize("name", ["__1_0.safetensors", "part-1.json"])
def test_a_damaged_file_comes_from_the_other_copy_or_else_the_previous_snapshot_is_used(hosts, damage, name):
    previous = write(hosts, 1)
    hosts.keeper.tend()
    newest = write(hosts, 2)
    hosts.keeper.tend()
    damage(hosts["b"].store.folder(newest) / name)
    assert resumed(hosts) == newest
    hosts["b"].store.fetch_part(newest, 1, hosts["b"].store.attempt().peers)
    assert "b" in intact_on(hosts, newest, 1) and hosts["b"].store.inventory()[newest] >= {1}
    for host in intact_on(hosts, newest, 1):
        damage(hosts[host].store.folder(newest) / name)
    assert resumed(hosts, 3) == previous
    assert hosts.notes == ["the snapshot of step 2 is incomplete or damaged; using the snapshot of step 1"]


def test_a_damaged_file_is_not_copied_and_its_holder_drops_it(hosts):
    snapshot = write(hosts, 1, "a")
    flip(data_file(hosts["a"], snapshot, 0))
    hosts.keeper.tend()
    assert resumed(hosts) is None
    assert not any(data_file(host, snapshot, 0).exists() for host in hosts.values())


def test_a_host_with_a_full_disk_is_named_once_and_another_takes_the_copy(hosts, monkeypatch):
    usage = shutil.disk_usage
    full = hosts["b"].directory
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: usage(path)._replace(free=10**9 * (full not in path.parents))
    )
    for step in (1, 2):
        snapshot = write(hosts, step, "a")
        hosts.keeper.tend()
        assert intact_on(hosts, snapshot, 0) == ["a", "c"]
    (note,) = hosts.notes
    assert note.startswith("b cannot store a copy of the snapshot of step 1: the disk is full")


def test_a_leaving_host_hands_over_its_only_copies(hosts, monkeypatch):
    monkeypatch.setattr(handlers, "BUSY_S", 0.0)  # the keeper has to ask again
    both = write(hosts, 1, "abb"), write(hosts, 2, "abb")
    hosts["b"].leaving = True
    hosts.keeper.hand_over()
    hosts.lost.add("b")
    assert all(intact_on(hosts, snapshot, part) for snapshot in both for part in range(3))
    assert resumed(hosts) == both[1]


def test_the_job_waits_for_hosts_that_have_the_missing_parts_also_under_a_new_launcher(hosts):
    snapshot = write(hosts, 1)
    hosts.keeper.tend()
    hosts.keeper.tend()
    hosts.keeper.tend()
    hosts.lost |= {"a", "b"}
    assert not hosts.keeper.prepare(2)
    assert not type(hosts.keeper)(hosts, print).prepare(2)
    assert hosts.keeper.prepare(2, has_checkpoint=True) and hosts["c"].store.attempt().resumes is None
    hosts.keeper.tend()
    hosts.lost.remove("a")
    assert resumed(hosts) == snapshot


def test_a_job_that_loses_its_first_snapshot_before_the_copy_begins_again(hosts):
    write(hosts, 1)
    assert resumed(hosts) is not None
    hosts.lost.add("b")
    assert resumed(hosts, 3) is None


def test_the_job_is_finished_only_after_a_worker_of_the_last_attempt_has_said_so(hosts):
    assert not hosts.keeper.is_finished()
    hosts["b"].store.mark(FINISHED)
    assert hosts.keeper.is_finished()
    hosts.keeper.prepare(2)
    assert not hosts.keeper.is_finished()


@pytest.mark.parametrize(
    "name", ["../outside", "/outside", "attempt.json", "__0_0.safetensors/..", "", "__0_0.safetensors\n"]
)
def test_a_record_that_names_any_other_file_is_refused(hosts, name):
    snapshot = write(hosts, 1, "a")
    hosts["a"].store.commit(snapshot, 0, {name: file_checksum(data_file(hosts["a"], snapshot, 0))})
    with pytest.raises(ConnectionError, match="which is not a snapshot file"):
        hosts["b"].store.fetch_part(snapshot, 0, Peers([hosts["a"].address], KEY.hex()))
    assert [path.name for path in hosts["b"].directory.rglob("*") if path.is_file()] == ["part-0.json.lock"]


def test_a_record_of_another_attempt_is_refused(hosts):
    first = write(hosts, 1, "a")
    second = write(hosts, 1, "a", attempt=2)
    shutil.copytree(hosts["a"].store.folder(first), hosts["a"].store.folder(second), dirs_exist_ok=True)
    assert json.loads((hosts["a"].store.folder(second) / "part-0.json").read_text())["snapshot"] == str(first)
    assert resumed(hosts, 3) == first


@pytest.mark.parametrize("fields", [{"file": "../attempt.json"}, {"file": None}, {"snapshot": ".."}])
def test_a_host_serves_only_the_files_of_snapshots(hosts, fields):
    snapshot = write(hosts, 1, "a")
    hosts.keeper.prepare(1)
    with pytest.raises(OSError, match=r"is not a file of|is not the name of a snapshot"):
        hosts.ask(
            "a", {"type": store.READ, "snapshot": str(snapshot), "file": "__0_0.safetensors"} | fields, timeout_s=10
        )
