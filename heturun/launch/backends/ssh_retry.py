"""Run ssh, and run it again if the server drops the connection before the login: `python ssh_retry.py ssh ARGUMENTS`.

sshd drops connections while more than `MaxStartups` of them are logging in, and a job may open one per pipeline, or one
per host through a jump host. ssh has then neither read its input nor run the command, so a retry is safe. Its own
`ConnectionAttempts` covers only the TCP connection. This file runs as a script, with only the standard library.
"""

import ctypes
import os
import random
import re
import signal
import subprocess
import sys
import time

PROGRAM = (sys.executable, "-I", "-S", os.path.abspath(__file__), "ssh")  # takes the place of "ssh" in a command
RETRY_S = 40.0  # no retry starts later; shorter than the default time for a job's start
MAX_PAUSE_S = 1.0
FAILED_STATUS = 255  # ssh's status for its own errors
PR_SET_PDEATHSIG = 1
_DROPPED = re.compile(rb"\w+_exchange_identification: |Connection (closed|reset) by \S+ port \d+")
_NEW_HOST_KEY = b"Warning: Permanently added"


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)


def _run(command: list[str], reported: set[bytes]) -> tuple[int, bool]:
    """Run ssh once; return its status, and whether a dropped connection is all that it has reported.

    Its error output is passed on, but for the lines about a dropped connection that are in `reported` already.
    """
    was_dropped = False
    has_other_output = False
    with subprocess.Popen(command, stderr=subprocess.PIPE, preexec_fn=_die_with_parent) as process:
        assert process.stderr is not None
        for line in process.stderr:
            if line not in reported:
                sys.stderr.buffer.write(line)
                sys.stderr.buffer.flush()
            if _DROPPED.match(line):
                was_dropped = True
                reported.add(line)
            elif line.strip() and not line.startswith(_NEW_HOST_KEY):
                has_other_output = True
    return process.returncode, was_dropped and not has_other_output


def main(command: list[str]) -> int:
    """Return ssh's exit status, or die of the signal that has killed it."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback on Ctrl-C
    deadline = time.monotonic() + RETRY_S
    reported: set[bytes] = set()
    while True:
        try:
            status, was_dropped = _run(command, reported)
        except FileNotFoundError:
            print("ssh is not installed here; install OpenSSH's client", file=sys.stderr)
            return FAILED_STATUS
        if status < 0:
            os.kill(os.getpid(), -status)
        if status != FAILED_STATUS or not was_dropped or time.monotonic() >= deadline:
            return status
        time.sleep(random.uniform(0, MAX_PAUSE_S))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
