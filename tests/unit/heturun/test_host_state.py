"""Where a host keeps a job, what may delete it, and `heturun jobs`."""

import errno
import secrets
import socket
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.replan.host import stored_job
from heturun.replan.host.keys import read_key, write_key
from heturun.replan.host.state import SavedState, StateDirectory, link_key_file, state_roots
from heturun.replan.host.stored_job import (
    StoredJob,
    job_to_continue,
    key_digest,
    read_record,
    record_beside,
    write_record,
)
from heturun.replan.snapshot_keeper import SnapshotKeeper
from pipeline.errors import UserError
from tests.helpers.local_hosts import write_snapshot
from tests.helpers.snapshot_hosts import Hosts

KEY = secrets.token_bytes(32)
JOB = StoredJob(run="aaaa", attempt=7, members=("127.0.0.1:1",))
OTHER_JOB = StoredJob(run="bbbb", started_at=1.0)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.delenv("TMPDIR", raising=False)


def service(run=None, warn=pytest.fail):
    return StateDirectory(KEY, None, run=run, warn=warn)


def stopped(job, step, size=100):
    """Leave the state of a stopped job, and return its directory."""
    state = service(job.run)
    state.store(job)
    write_snapshot(state.path, step, size=size)
    state.close(finished=False)
    return state.path


def test_state_lives_in_the_home_directory_unless_tmpdir_is_set(tmp_path, monkeypatch):
    assert stopped(JOB, 1).parent == tmp_path / ".local/state/heturun"
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    assert stopped(OTHER_JOB, 1).parent == tmp_path / "scratch"


def test_state_is_looked_for_in_tmp_but_goes_there_last():
    assert state_roots({})[-1] == Path("/tmp")


def test_a_place_that_cannot_be_used_is_passed_over_with_a_warning(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "file/below"))
    warnings = []
    service(warn=warnings.append).close(finished=False)
    default = tmp_path / ".local/state/heturun"
    assert warnings == [f"cannot keep snapshots in {tmp_path}/file/below: Not a directory; using {default}"]


def test_hosts_that_share_a_home_take_one_directory_each_also_under_new_names(monkeypatch):
    def on_host(name):
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        return service()

    before = []
    for name, step in (("w0.example.org", 10), ("w1.example.org", 20)):
        before.append(on_host(name))
        before[-1].store(JOB)
        write_snapshot(before[-1].path, step)
    for state in before:
        state.close(finished=False)

    first, second, third = map(on_host, ("c0", "c1", "c2"))
    assert [first.path, second.path] == [before[1].path, before[0].path]
    assert first.job == replace(JOB, saved=True)
    assert third.job is None
    third.close(finished=False)
    second.close(finished=False)
    assert second.path.exists()
    first.close(finished=True)
    assert list(first.path.parent.iterdir()) == []


def test_another_job_with_the_same_key_deletes_no_snapshot_when_it_begins_or_finishes():
    path = stopped(JOB, 5)
    state = service()
    with pytest.raises(UserError, match="snapshots of another job"):
        state.store(OTHER_JOB)
    state.close(finished=False)
    other = service(OTHER_JOB.run)
    other.store(OTHER_JOB)
    other.close(finished=True)
    assert list(path.parent.iterdir()) == [path]
    assert SavedState.read(path).snapshot.step == 5


@pytest.mark.parametrize("damaged", ["job.json", "part-0.json"])
def test_snapshots_whose_records_cannot_be_read_are_kept(damaged):
    path = stopped(JOB, 5)
    next(path.rglob(damaged)).write_text("[]")
    state = service()
    state.store(JOB)
    state.close(finished=False)
    assert len(list(path.rglob("*.safetensors"))) == 1


def test_a_full_disk_warns_once_and_the_job_is_written_later(monkeypatch):
    def fail(path, content):
        raise OSError(errno.ENOSPC, "No space left on device")

    warnings = []
    state = service(warn=warnings.append)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(stored_job, "write_bytes", fail)
        state.store(JOB)
        state.store(replace(JOB, attempt=8))
    assert state.job.attempt == 8
    (warning,) = warnings
    assert "the disk is full" in warning
    write_snapshot(state.path, 5)
    state.close(finished=False)
    assert SavedState.read(state.path).job.attempt == 8


def test_the_job_that_began_last_is_continued_unless_it_has_saved_nothing():
    records = [replace(JOB, saved=True), replace(JOB, attempt=9), OTHER_JOB]
    assert job_to_continue(records) == replace(JOB, attempt=9, saved=True)
    assert job_to_continue([*records, replace(OTHER_JOB, saved=True)]).run == OTHER_JOB.run


def test_the_record_beside_a_key_file_does_not_apply_to_a_new_key_there(tmp_path):
    write_record(tmp_path / "record", JOB, key_digest(KEY))
    assert read_record(tmp_path / "record", key_digest(KEY)) == JOB
    assert read_record(tmp_path / "record", key_digest(bytes(32))) is None


def test_the_further_snapshot_of_a_late_host_is_kept_and_resumed(tmp_path):
    with closing(Hosts(tmp_path, "ab")) as hosts:
        keeper = SnapshotKeeper(hosts, hosts.notes.append, adopted_at=100, has_saved=True)
        write_snapshot(hosts["b"].directory, 90)
        hosts.lost.add("b")
        assert not keeper.prepare(101)
        write_snapshot(hosts["a"].directory, 10)
        assert keeper.prepare(101)
        assert keeper.brought_late() is None

        hosts.lost.clear()
        for step in (20, 30, 40):
            write_snapshot(hosts["a"].directory, step, attempt=101)
            keeper.tend()
        assert keeper.brought_late().step == 90
        assert keeper.prepare(102)
        assert hosts["a"].store.attempt().resumes.step == 90
        assert keeper.brought_late() is None
        assert hosts.notes == []


def test_a_late_snapshot_of_a_launcher_that_the_record_does_not_know_is_resumed(tmp_path):
    with closing(Hosts(tmp_path, "ab")) as hosts:
        keeper = SnapshotKeeper(hosts, hosts.notes.append, adopted_at=100, has_saved=True)
        assert not keeper.prepare(101)
        write_snapshot(hosts["a"].directory, 10, attempt=500)
        assert keeper.prepare(601)
        write_snapshot(hosts["a"].directory, 20, attempt=601)
        write_snapshot(hosts["b"].directory, 90, attempt=500)
        keeper.tend()
        assert keeper.brought_late().step == 90


def test_jobs_are_listed_with_their_disk_use_and_deleted_by_name_or_key(tmp_path, capsys):
    path = stopped(JOB, 152, size=2_500_000)
    other_path = stopped(OTHER_JOB, 3)
    key_file = tmp_path / "job.key"
    write_key(key_file, KEY)
    link_key_file(path, key_file)
    write_record(record_beside(key_file), JOB, key_digest(KEY))

    assert main(["jobs"]) == 0
    (row,) = [line.split() for line in capsys.readouterr().out.splitlines() if str(path) in line]
    assert row[1:3] == ["stopped", "152"]
    assert row[5:] == ["2.5", "MB", str(path), str(key_file)]

    assert main(["jobs", "--delete", row[0]]) == 0
    assert list(path.parent.iterdir()) == [other_path]
    assert not record_beside(key_file).exists()
    assert main(["jobs", "--delete", str(key_file)]) == 0
    assert not other_path.exists()
    assert key_file.exists()


def test_nothing_is_deleted_if_one_of_the_jobs_is_unknown_or_in_use(capsys):
    idle = SavedState.read(stopped(JOB, 1))
    busy = SavedState.read(stopped(OTHER_JOB, 1))
    running = service(OTHER_JOB.run)
    for name, expected in (("typo", "no such job"), ("", "no such job"), (busy.name, "in use; first stop process")):
        assert main(["jobs", "--delete", idle.name, name]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert expected in line
    running.close(finished=False)
    assert idle.path.exists()
    assert busy.path.exists()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_a_key_file_reads_alike_however_an_editor_has_saved_it(encoding, tmp_path):
    path = tmp_path / "job.key"
    path.write_bytes(f"{KEY.hex()}\r\n".encode(encoding))
    assert read_key(path, remedy="") == KEY
