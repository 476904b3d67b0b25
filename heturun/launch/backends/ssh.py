"""ssh backend: a private ssh configuration file, used both by plain ssh and by mpirun.

~/.ssh/config and /etc/ssh/ssh_config still apply to everything that the cluster file and `-i` do not set.
"""

import os
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from heturun.launch import hosts
from heturun.launch.backends.ssh_retry import PROGRAM
from heturun.launch.cluster_config import Node
from pipeline.errors import UserError

QUERY_S = 10.0
ALIVE_S = 10
# mpirun writes one command for all hosts, in the syntax of the shell that the first host reports. Other hosts may have
# a different login shell, such as tcsh, so this stand-in for ssh asks for Bourne syntax and runs it with /bin/sh.
MPIRUN_AGENT = r"""
host=$1
shift
if [ "$*" = 'echo $SHELL' ]; then
    echo /bin/bash
    exit
fi
quoted=$(printf '%s\n' "$*" | sed "s/['!]/'\\\\&'/g")
exec SSH -x -F "${0%.sh}" "$host" "exec /bin/sh -c '$quoted'"
"""


def write_config(
    path: Path, nodes: Sequence[Node], *, identity: Path | None, lost_s: int = 0, remembers_keys: bool = True
) -> None:
    """Write the ssh configuration for `nodes`, and the script with which mpirun uses it.

    ssh uses the first value it finds, so what the job needs precedes the user's files, and defaults follow them.

    Args:
        lost_s: seconds after which an unresponsive host is disconnected; at least 30.
        remembers_keys: whether accepted host keys bind later jobs too. Otherwise they are kept beside `path`.
    """
    lines = [line for node in nodes for line in _host(node)]
    directory = _state_directory() if remembers_keys else None
    accepted = (directory or path.parent) / "known_hosts"
    known = f"{_quoted(accepted)} ~/.ssh/known_hosts ~/.ssh/known_hosts2"  # new keys go to the first file
    lines += [
        "Host *",
        "  BatchMode yes",
        "  ControlMaster no",  # the user's master is used, but none is started: its end would end the other sessions
        "  RemoteCommand none",  # ssh refuses to run our command together with a user's RemoteCommand
        "  ClearAllForwardings yes",  # several hosts' sessions would compete for the user's forwarded ports
        "  RequestTTY no",  # a terminal would echo the job's key
        f"  ServerAliveInterval {ALIVE_S}",
        f"  ServerAliveCountMax {max(3, lost_s // ALIVE_S)}",
    ]
    if identity is not None:
        lines += [f"  IdentityFile {_quoted(identity.absolute())}", "  IdentitiesOnly yes"]
    lines += ["  Include ~/.ssh/config", "  Include /etc/ssh/ssh_config"]
    lines += ["Match all", f"  UserKnownHostsFile {known}", "  StrictHostKeyChecking accept-new", "  ConnectTimeout 20"]
    path.write_text("\n".join(lines) + "\n")
    path.chmod(0o600)
    mpirun_agent(path).write_text(MPIRUN_AGENT.replace("SSH", shlex.join(PROGRAM)))


def _state_directory() -> Path | None:
    """Create and return heturun's directory for the user's state; None if the user has no writable home."""
    directory = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "heturun")
    if directory.is_absolute():
        with suppress(OSError):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            return directory
    return None


def mpirun_agent(config: Path) -> Path:
    """Return the path of the script that mpirun runs in place of ssh."""
    return config.with_name(f"{config.name}.sh")


def alias(node: Node) -> str:
    """Return the name by which ssh and mpirun know a remote host.

    mpirun reads a colon as the start of a slot count, and runs locally whatever has one of this machine's names.
    """
    name = node.host.replace(":", "-").replace("%", "-") if ":" in node.host else node.host
    return f"other-{name}" if node.address is not None and hosts.is_here(node.host) else name


def real_name(config: Path, node: Node) -> str:
    """Return the host name or address that ssh would connect to.

    Raises:
        UserError: ssh is not installed, or it rejects the host or its configuration.
    """
    try:
        result = subprocess.run(
            ["ssh", "-F", str(config), "-G", alias(node)], capture_output=True, text=True, timeout=QUERY_S, check=False
        )
    except FileNotFoundError:
        raise UserError(
            f"host {node.host} is another machine and ssh is not installed here; install OpenSSH's client"
        ) from None
    host_names = [line.partition(" ")[2] for line in result.stdout.splitlines() if line.startswith("hostname ")]
    if result.returncode != 0 or not host_names:
        raise UserError(f"host {node.host}: ssh reports: {' '.join(result.stderr.split())}; correct ~/.ssh/config")
    return host_names[0]


def command(config: Path, node: Node, remote: str, *, options: Sequence[str] = ()) -> list[str]:
    """Return the ssh command, with further `options`, that runs the shell line `remote` on `node`."""
    return [*PROGRAM, *options, "-T", "-F", str(config), alias(node), remote]


def _quoted(path: Path) -> str:
    """Quote a path for an ssh configuration file, in which % starts a token."""
    text = str(path).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{text}"'


def _host(node: Node) -> list[str]:
    settings = [
        ("HostName", node.address or (node.host if alias(node) != node.host else None)),
        ("User", node.user),
        ("Port", node.port),
    ]
    return [f"Host {alias(node)}", *(f"  {key} {value}" for key, value in settings if value is not None)]
