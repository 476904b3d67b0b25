"""The checkpoint directory lock: one job writes at a time, and stale locks are taken over."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from pipeline.checkpointing.lock import (
    DEAD_S,
    SILENT_S,
    DirectoryLock,
    LockState,
    Owner,
    judge,
    this_host,
    this_process,
)
from pipeline.errors import UserError

HERE = "w0 boot pid"
OWNER = Owner("theirs", "run", HERE, 4711, 1.0, "12:03:44", shared=True)


@pytest.mark.parametrize(
    ("owner", "alive", "age_s", "verdict"),
    [
        (OWNER._replace(job="mine"), True, 0.0, "ours"),
        (OWNER._replace(job="mine", host="w1"), False, 99.0, "ours"),  # the writer moves between hosts
        (OWNER, True, 0.0, "held"),
        (OWNER, True, 99.0, "held"),  # the owner is stalled and will continue
        (OWNER, False, DEAD_S - 1, "wait"),  # the rest of its job may still refresh the lock
        (OWNER, False, DEAD_S + 1, "free"),
        (OWNER._replace(shared=False), False, 0.0, "free"),  # its job has ended with it
        (OWNER._replace(host="w1"), False, SILENT_S - 1, "wait"),
        (OWNER._replace(host="w1", shared=False), False, SILENT_S + 1, "free"),
        (None, False, SILENT_S - 1, "wait"),
        (None, False, SILENT_S + 1, "free"),
    ],
)
def test_judge_classifies_a_lock_by_owner_liveness_and_age(
    owner: Owner | None, alive: bool, age_s: float, verdict: LockState
) -> None:
    assert judge(owner, job="mine", here=HERE, alive=alive, age_s=age_s) == verdict


Make = Callable[..., DirectoryLock]


@pytest.fixture
def lock(tmp_path: Path) -> Iterator[Make]:
    """Yield a factory of locks on one directory, by job name."""
    made: list[DirectoryLock] = []

    def make(job: str, sleep: Callable[[float], None] = time.sleep) -> DirectoryLock:
        made.append(
            DirectoryLock(tmp_path / "c", job, shared=True, touches=lambda: True, clock=time.monotonic, sleep=sleep)
        )
        return made[-1]

    yield make
    for one in made:
        one.stop()


def write_leftover_lock(lock: DirectoryLock, *, age_s: float, **changes: object) -> None:
    """Write a lock file left behind by a job called "gone"."""
    owner = this_process("gone", "old", shared=True)._replace(**changes)  # type: ignore[arg-type]
    lock.path.parent.mkdir()
    lock.path.write_text(json.dumps(owner._asdict()))
    then = time.time() - age_s
    os.utime(lock.path, (then, then))


def test_second_job_is_rejected_until_the_first_releases_the_lock(lock: Make, tmp_path: Path) -> None:
    first = lock("first")
    second = lock("second")
    assert first.take("run of the first") == "run of the first"
    expected = (
        rf"--checkpoint {tmp_path}/c: another job is writing to it \(process {os.getpid()} on .*, running "
        r"since ..:..:..\)"
    )
    with pytest.raises(UserError, match=expected) as raised:
        second.take("a different run")
    assert "use another directory" in str(raised.value) and "\n" not in str(raised.value)
    second.release()
    assert first.take("whatever") == "run of the first", "one that is not its own is not given back"
    first.release()
    assert lock("third").take("third") == "third"
    assert [path.name for path in (tmp_path / "c").iterdir()] == [".lock"]


def test_all_processes_of_a_job_share_the_lock(lock: Make) -> None:
    lock("job").take("run")
    assert lock("job").take("whatever") == "run"


@pytest.mark.integration
def test_the_lock_of_a_process_that_has_ended_is_taken_over(lock: Make, tmp_path: Path) -> None:
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    mine = lock("mine")
    write_leftover_lock(mine, age_s=DEAD_S + 1, pid=ended.pid)
    assert mine.take("run") == "run" and mine.take("") == "run"
    mine.path.unlink()
    mine.path.parent.rmdir()
    write_leftover_lock(mine, age_s=DEAD_S + 1, began=1.0)  # the pid has been reused
    assert mine.take("run") == "run"


def test_lock_of_another_host_is_taken_over_if_not_refreshed(lock: Make) -> None:
    waits: list[float] = []

    def long_ago(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) == 3:
            moment[0] += SILENT_S

    moment = [0.0]
    mine = lock("mine", long_ago)
    mine._now = lambda: time.time() + moment[0]  # type: ignore[method-assign]
    write_leftover_lock(mine, age_s=1.0, host="elsewhere")
    assert mine.take("run") == "run" and len(waits) == 3


def test_lock_of_another_host_is_respected_once_refreshed(lock: Make) -> None:
    mine = lock("mine", lambda seconds: os.utime(mine.path))
    write_leftover_lock(mine, age_s=SILENT_S - 2, host="elsewhere")
    with pytest.raises(UserError, match=r"another job is writing to it \(process \d+ on elsewhere"):
        mine.take("run")


def test_holder_refreshes_the_lock_mtime(lock: Make) -> None:
    mine = lock("mine")
    mine.take("run")
    os.utime(mine.path, (1.0, 1.0))
    deadline = time.monotonic() + 30
    while os.stat(mine.path).st_mtime < 2.0:
        assert time.monotonic() < deadline, "nobody touches it"
        time.sleep(0.01)


def test_unwritable_directory_gives_a_user_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    one = DirectoryLock(
        tmp_path / "file" / "c", "j", shared=False, touches=lambda: False, clock=time.monotonic, sleep=time.sleep
    )
    with pytest.raises(UserError, match=r"--checkpoint .*/file/c: cannot be written: Not a directory"):
        one.take("run")
    one.release()


def test_owner_description_shows_pid_host_name_and_start_time() -> None:
    assert OWNER.description == "process 4711 on w0, running since 12:03:44" and " " in this_host()
