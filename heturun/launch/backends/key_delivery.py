"""Copy the job's key to the remote hosts of an MPI world over ssh, then exec mpirun, which would send it unencrypted.

    launcher ── key on stdin ──► this program ══ ssh, one per host ══► sh: a private directory with a file per rank
                                      └── exec ──► mpirun ... agent --key-file FILE    reads and deletes the file

When mpirun ends for any reason, the ssh sessions end too, and each shell removes its directory, including Open MPI's
session files.
"""

import argparse
import os
import shlex
import subprocess
import sys
from typing import NamedTuple

from heturun.agent.main import die_with_parent
from heturun.launch.backends.ssh_retry import PROGRAM

READY = "heturun-key-delivered"
SHELL = (
    'umask 077; mkdir "$0" || exit; echo $$ > "$0/watcher"; read -r key; '
    f'for rank; do printf "%s\\n" "$key" > "$0/key.$rank"; done; echo {READY}; read -r end; rm -rf "$0"'
)


class Target(NamedTuple):
    """A host's ssh name and the ranks that need the key there."""

    host: str
    ranks: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse "w1=2,3"."""
        host, _, ranks = text.rpartition("=")
        return cls(host, tuple(ranks.split(",")))


def key_file(folder: str, rank: int) -> str:
    """Return the path of a rank's key file."""
    return f"{folder}/key.{rank}"


def remote_line(folder: str, ranks: tuple[str, ...]) -> str:
    """Return the remote command line, which works under any login shell."""
    return shlex.join(["exec", "/bin/sh", "-c", SHELL, folder, *ranks])


def deliver(key: str, ssh: list[str], folder: str, targets: list[Target]) -> list[int]:
    """Write the key files on all targets. The directories exist as long as the returned descriptors stay open.

    Raises:
        SystemExit: a host failed; ssh's message goes to stderr and its status becomes the exit status.
    """
    started = [_start(key, [*ssh, target.host, remote_line(folder, target.ranks)]) for target in targets]
    for target, process in zip(targets, started, strict=True):
        _wait_until_ready(process, target.host)
    return [process.stdin.fileno() for process in started if process.stdin is not None]


def _wait_until_ready(process: subprocess.Popen[bytes], host: str) -> None:
    """Read up to the shell's marker. A login may print a greeting first, with or without a last newline."""
    assert process.stdout is not None
    lines = []
    for raw_line in process.stdout:
        line = raw_line.decode(errors="replace").strip()
        if line.endswith(READY):
            return
        if line:
            lines.append(line)
    for line in lines or ["ssh exited without a message"]:
        print(f"{host}: {line}", file=sys.stderr)
    raise SystemExit(process.wait() or 1)


def _start(key: str, argv: list[str]) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    process = subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, preexec_fn=die_with_parent)
    assert process.stdin is not None
    try:
        process.stdin.write(f"{key}\n".encode())
        process.stdin.flush()
    except BrokenPipeError:
        process.stdin = None  # ssh's output has the reason
    return process


def main(argv: list[str] | None = None) -> int:
    """Deliver the key, then exec the command."""
    parser = argparse.ArgumentParser(prog="python -m heturun.launch.backends.key_delivery", description=__doc__)
    parser.add_argument("--ssh-config", required=True)
    parser.add_argument("--folder", required=True, help="directory to create on each --to host")
    parser.add_argument("--to", action="append", required=True, type=Target.parse, help="e.g. w1=2,3")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args(argv)
    key = sys.stdin.readline().strip()
    nothing = os.open(os.devnull, os.O_RDONLY)
    descriptors = deliver(key, [*PROGRAM, "-T", "-F", options.ssh_config], options.folder, options.to)
    os.dup2(nothing, sys.stdin.fileno())
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
    os.execvp(options.command[0], options.command)


if __name__ == "__main__":
    sys.exit(main())
