"""Warn at the start if a job's restarts would depend on an ssh agent, which ends with the user's session."""

import os
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from heturun.launch.backends import ssh
from heturun.launch.cluster_config import Node

LOGIN_S = 30.0


def warn_if_logins_need_agent(config: Path | None, nodes: Sequence[Node], warn: Callable[[str], object]) -> None:
    """Log in to `nodes` without the ssh agent, on a thread, and call `warn` if a node refuses the login."""

    def check() -> None:
        assert config is not None
        refusing = next((node for node in nodes if _refuses_login_without_agent(config, node)), None)
        if refusing is not None:
            warn(
                f"warning: logins to {refusing.host} need your ssh agent, so heturun cannot restart workers there "
                "after you log out or the agent exits; use -i to pass an ssh key that has no passphrase"
            )

    if config is not None and nodes and os.environ.get("SSH_AUTH_SOCK"):
        threading.Thread(target=check, name="login check", daemon=True).start()


def _refuses_login_without_agent(config: Path, node: Node) -> bool:
    argv = ssh.command(config, node, "true", options=["-o", "IdentityAgent=none", "-o", "ControlPath=none"])
    # A jump host's ssh does not get the options above, so the agent is also hidden in the environment.
    environment = {name: value for name, value in os.environ.items() if name != "SSH_AUTH_SOCK"}
    with suppress(OSError, subprocess.TimeoutExpired):  # the job's own login reports these errors
        login = subprocess.run(
            argv, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=LOGIN_S, check=False
        )
        return b"Permission denied" in login.stderr
    return False
