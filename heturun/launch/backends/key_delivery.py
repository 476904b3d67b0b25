"""Copy the job's key to the remote hosts of an MPI world over ssh, then exec mpirun, which would send it unencrypted.

    launcher ── key on stdin ──► this program ══ ssh, one per host ══► sh: a private directory with a file per rank
                                      └── exec ──► mpirun ... agent --key-file FILE    reads and deletes the file

When mpirun ends for any reason, the ssh sessions end too, and each shell removes its directory, including Open MPI's
session files.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
from typing import NamedTuple

from heturun.agent.main import die_with_parent

SHELL = (
    'umask 077; mkdir "$0" || exit; echo $$ > "$0/watcher"; read -r key; '
    'for rank; do printf "%s\\n" "$key" > "$0/key.$rank"; done; echo ready; read -r end; rm -rf "$0"'
)
READY = b"ready"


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
        assert process.stdout is not None and process.stderr is not None
        if process.stdout.readline().strip() != READY:
            message = process.stderr.read().decode(errors="replace").strip()
            status = process.wait()
            print(f"{target.host}: {message or 'ssh exited without a message'}", file=sys.stderr)
            raise SystemExit(status or 1)
    return [process.stdin.fileno() for process in started if process.stdin is not None]


def _start(key: str, argv: list[str]) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    process = subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, preexec_fn=die_with_parent)
    assert process.stdin is not None
    try:
        process.stdin.write(f"{key}\n".encode())
        process.stdin.flush()
    except BrokenPipeError:
        process.stdin = None  # ssh's stderr has the reason
    return process


def main(argv: list[str] | None = None) -> int:
    """Deliver the key, then exec the command."""
    parser = argparse.ArgumentParser(prog="python -m heturun.launch.backends.key_delivery", description=__doc__)
    parser.add_argument("--ssh-config", required=True)
    parser.add_argument("--folder", required=True, help="directory to make on every target")
    parser.add_argument("--to", action="append", required=True, type=Target.parse, help="e.g. w1=2,3")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args(argv)
    key = sys.stdin.readline().strip()
    nothing = os.open(os.devnull, os.O_RDONLY)
    descriptors = deliver(key, ["ssh", "-T", "-F", options.ssh_config], options.folder, options.to)
    os.dup2(nothing, sys.stdin.fileno())
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
    os.execvp(options.command[0], options.command)


if __name__ == "__main__":
    sys.exit(main())
