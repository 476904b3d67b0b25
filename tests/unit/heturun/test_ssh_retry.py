"""A login that the server drops is tried again; no other failure is."""

import subprocess

import pytest

from heturun.launch.backends import ssh_retry

RESET = "kex_exchange_identification: read: Connection reset by peer\nConnection reset by 10.0.0.2 port 22"
BY_JUMP_HOST = "kex_exchange_identification: Connection closed by remote host\nConnection closed by UNKNOWN port 65535"


def fake_ssh(directory, error, *, failures, status=255):
    """Return a command that fails so many times, and then copies its input to the file `received`."""
    code = f"""cd "$0"; echo >> calls; [ $(wc -l < calls) -gt {failures} ] && exec cat > received
        echo '{error}' >&2; exit {status}"""
    return ["sh", "-c", code, str(directory)]


@pytest.mark.parametrize(
    ("error", "status", "calls"),
    [
        (RESET, 255, 3),
        ("Connection closed by 10.0.0.2 port 22", 255, 3),
        (f"Warning: Permanently added jump to the list of known hosts.\n{BY_JUMP_HOST}", 255, 3),
        (f"me@jump: Permission denied (publickey).\n{BY_JUMP_HOST}", 255, 1),
        (f"channel 0: open failed: connect failed: No route to host\n{BY_JUMP_HOST}", 255, 1),
        ("ssh: connect to host w1 port 22: Connection refused", 255, 1),
        ("Connection to w1 closed by remote host.", 255, 1),
        (RESET, 1, 1),
    ],
)
def test_only_a_dropped_login_is_tried_again(tmp_path, monkeypatch, capfd, error, status, calls):
    monkeypatch.setattr(ssh_retry, "MAX_PAUSE_S", 0)
    monkeypatch.setattr(ssh_retry.signal, "signal", lambda *_: None)
    assert ssh_retry.main(fake_ssh(tmp_path, error, failures=2, status=status)) == (0 if calls == 3 else status)
    assert (tmp_path / "calls").read_text().count("\n") == calls
    assert capfd.readouterr().err.count(error.splitlines()[-1]) == 1


def test_a_server_that_always_drops_logins_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(ssh_retry, "RETRY_S", 0)
    monkeypatch.setattr(ssh_retry.signal, "signal", lambda *_: None)
    assert ssh_retry.main(fake_ssh(tmp_path, RESET, failures=9)) == 255


@pytest.mark.integration
def test_the_input_reaches_the_login_that_succeeds(tmp_path):
    command = [*ssh_retry.PROGRAM[:-1], *fake_ssh(tmp_path, RESET, failures=1)]
    subprocess.run(command, input=b"key\n", capture_output=True, check=True, timeout=60)
    assert (tmp_path / "received").read_text() == "key\n"
