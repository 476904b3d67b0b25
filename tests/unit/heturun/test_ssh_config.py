"""The job's ssh configuration beside the user's own, as `ssh -G` resolves them without connecting."""

import shutil
import subprocess
from pathlib import Path

import pytest

from heturun.launch.backends import ssh

pytestmark = pytest.mark.skipif(shutil.which("ssh") is None, reason="no ssh here")


def resolved(folder: Path, users: str, **options: bool) -> dict[str, str]:
    """Return ssh's settings for a command on w1, with `users` in place of ~/.ssh/config."""
    config = folder / "config"
    ssh.write_config(config, [], identity=None, **options)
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


def test_the_users_master_connection_is_used_but_none_is_started(tmp_path: Path) -> None:
    found = resolved(tmp_path, "Host *\n ControlMaster auto\n ControlPath /master\n")
    assert (found["controlmaster"], found["controlpath"]) == ("false", "/master")


@pytest.mark.parametrize(
    ("state_home", "remembers_keys", "directory"),
    [("state", True, "state/heturun"), ("state", False, ""), ("users", True, "")],
    ids=["remembered", "for one job", "no writable home"],
)
def test_new_host_keys_go_to_a_file_of_heturuns(state_home, remembers_keys, directory, tmp_path, monkeypatch):
    (tmp_path / "users").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state_home))
    found = resolved(tmp_path, "Host other\n UserKnownHostsFile /keys\n", remembers_keys=remembers_keys)
    first, second, *_ = found["userknownhostsfile"].split()
    assert first == str(tmp_path / directory / "known_hosts") and second.endswith("/.ssh/known_hosts")
