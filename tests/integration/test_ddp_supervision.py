"""What `heturun --ddp` does for a program as torchrun would: Ctrl-C, restarts and progress bars."""

import signal

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import LIMIT_S, heturun, job, program

SAVES_ON_CTRL_C = """
try:
    print("\\rready", end="", flush=True)
    time.sleep(600)
except KeyboardInterrupt:
    if rank == 0:  # it outlasts the other rank, and the time that an agent would give it
        print("\\nsaving", flush=True)
        time.sleep(SECONDS)
        print("saved")
    else:
        raise
"""
FAILS = """
count = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
print("started", rank, count, os.environ["TORCHELASTIC_MAX_RESTARTS"], flush=True)
open(f"{count}-{rank}", "w").close()
while not (os.path.exists(f"{count}-0") and os.path.exists(f"{count}-1")):
    time.sleep(0.01)
if rank == 1 and count < 4:
    sys.exit(2) if count else os.kill(os.getpid(), signal.SIGKILL)
"""


def default_ctrl_c():
    signal.signal(signal.SIGINT, signal.SIG_DFL)


@thorough
@pytest.mark.parametrize(
    ("seconds", "grace", "presses", "ending"),
    [(4, "60", 1, "saved"), (600, "2", 1, "grace period expired"), (600, "600", 2, "ended by SIGINT")],
)
def test_the_first_ctrl_c_reaches_a_program_whose_bar_is_seen(seconds, grace, presses, ending):
    code = SAVES_ON_CTRL_C.replace("SECONDS", str(seconds))
    with job("-w", "2", "--ddp", "--grace", grace, code=code, preexec_fn=default_ctrl_c) as running:
        running.wait_for_lines("ready", 2)
        running.process.send_signal(signal.SIGINT)
        if presses == 2:
            running.wait_for_lines("saving", 1)
            running.process.send_signal(signal.SIGINT)
        assert running.finish(within_s=LIMIT_S) == 128 + signal.SIGINT
        assert any(ending in line for line in running.lines), running.lines
        assert not running.left()


@thorough
@pytest.mark.parametrize(("restarts", "status"), [(4, 0), (1, 2)])
def test_all_ranks_start_again_after_any_failure_until_the_restarts_are_used_up(tmp_path, restarts, status):
    done = heturun("-w", "2", "--ddp", "--max-restarts", str(restarts), *program(FAILS), cwd=tmp_path)
    assert done.returncode == status, done.stderr
    starts = sorted(line.partition("started ")[2] for line in done.stdout.splitlines())
    assert starts == [f"{rank} {count} {restarts}" for rank in range(2) for count in range(restarts + 1)]
    assert ("--max-restarts 1 is used up" in done.stderr) == bool(status) and "checkpoint" not in done.stderr
