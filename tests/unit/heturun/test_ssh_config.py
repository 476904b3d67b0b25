"""The job's ssh configuration beside the user's own, as `ssh -G` resolves them without connecting."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from heturun.launch.backends import ssh

pytestmark = pytest.mark.skipif(shutil.which("ssh") is None, reason="no ssh here")


def resolved(folder: Path, users: str) -> dict[str, str]:
    """Return ssh's settings for a command on w1, with `users` in place of ~/.ssh/config."""
    config = folder / "config"
    ssh.write_config(config, [], identity=None)
    (folder / "users").write_text(users)
    (folder / "users").chmod(0o600)
    config.write_text(config.read_text().replace("~/.ssh/config", str(folder / "users")))
    shown = subprocess.run(["ssh", "-F", str(config), "-G", "w1", "true"], capture_output=True, text=True, timeout=20)
    assert shown.returncode == 0, shown.stderr
    return {line.partition(" ")[0]: line.partition(" ")[2] for line in shown.stdout.splitlines()}


def test_the_users_host_keys_stay_and_their_interactive_settings_do_not(tmp_path: Path) -> None:
    users = "Host w1\n UserKnownHostsFile /keys\n StrictHostKeyChecking yes\n RemoteCommand tmux\n RequestTTY force\n"
    found = resolved(tmp_path, users)
    assert (found["userknownhostsfile"], found["stricthostkeychecking"]) == ("/keys", "true")
    assert "remotecommand" not in found and found["requesttty"] == "false"


def test_by_default_new_host_keys_go_to_a_file_of_the_job(tmp_path: Path) -> None:
    found = resolved(tmp_path, "Host other\n UserKnownHostsFile /keys\n")
    first, second, *_ = found["userknownhostsfile"].split()
    assert first == str(tmp_path / "known_hosts") and second.endswith("/.ssh/known_hosts")
