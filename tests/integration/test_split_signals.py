"""Under --split, the program gets the launcher's signals and standard input."""

import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, LIMIT_S, RunningJob, clean_environment, end

# It imports no torch, and saves for longer than other workers get between SIGTERM and SIGKILL.
PROGRAM = """
import signal, sys, time
def save(number, frame):
    print("saving on", signal.Signals(number).name, flush=True)
    time.sleep(float(sys.argv[1]))
    print("saved")
    sys.exit(7)
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, save)
print("read", sys.stdin.readline().strip(), flush=True)
time.sleep(200)
"""


@contextmanager
def waiting_program(folder, *options, save_s):
    script = folder / "program.py"
    script.write_text(PROGRAM)
    (folder / "input").write_text("yes\n")
    with open(folder / "input") as stdin:
        process = subprocess.Popen(
            [*HETURUN, "-w", "2", *options, "--split", sys.executable, str(script), str(save_s)],
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=clean_environment(),
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )
    try:
        job = RunningJob(process, str(script))
        job.wait_for_lines("read yes", 1)
        yield job
    finally:
        end(process, str(script))


@thorough(except_cases=["SIGINT"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGUSR1"])
def test_the_program_gets_the_very_signal_and_ends_with_its_own_status(tmp_path, name):
    with waiting_program(tmp_path, save_s=2.5) as job:
        job.process.send_signal(signal.Signals[name])
        assert job.finish(within_s=LIMIT_S) == 7
    output = "\n".join(job.lines)
    assert output.count("saving on") == 1
    assert f"saving on {name}" in output
    assert "saved" in output


@thorough
@pytest.mark.parametrize("grace_s", [1, 200])
def test_the_grace_period_or_a_second_ctrl_c_ends_a_program_that_saves_for_too_long(tmp_path, grace_s):
    with waiting_program(tmp_path, "--grace", str(grace_s), save_s=200) as job:
        job.process.send_signal(signal.SIGINT)
        if grace_s > 1:
            job.wait_for_lines("saving on SIGINT", 1)
            job.process.send_signal(signal.SIGINT)
        assert job.finish(within_s=LIMIT_S) == 128 + signal.SIGINT
        assert job.left() == []
    output = "\n".join(job.lines)
    assert ("raise --grace to allow more time" in output) == (grace_s == 1)
    assert "saving on SIGTERM" not in output
