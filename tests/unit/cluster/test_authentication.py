"""Security of the control channel: encryption, handshakes, pending-connection limits, version checks, key delivery."""

import errno
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from heturun import __version__
from heturun.launch import hosts
from heturun.launch.backends import key_delivery as deliver
from heturun.launch.backends import mpi, ssh
from heturun.launch.backends.launchers import isolated_command
from heturun.launch.backends.mpi import find_mpirun
from heturun.launch.cluster_config import Node
from heturun.launch.events import Failed, JobEvent, Lost, RankOutput
from heturun.launch.supervisor.control_server import ControlServer
from pipeline.cluster.launcher_client import LauncherClient
from pipeline.cluster.secure import channel, pending_connections
from pipeline.cluster.secure.cipher import TAG_BYTES, Cipher
from pipeline.cluster.secure.pending_connections import PendingConnections
from pipeline.cluster.version_check import VersionChecker, version_string
from tests.helpers.heturun_jobs import clean_environment, heturun, program

KEY = b"k" * 32
SECRET = "hf_abcdefghijklmnop"


def pair() -> tuple[Cipher, Cipher]:
    """Return the sending and the receiving cipher of one direction."""
    return Cipher(KEY), Cipher(KEY)


@pytest.mark.parametrize("text", [b"", b"x", b"\0" * 100, os.urandom(100_000)], ids=len)
def test_encryption_round_trips(text: bytes) -> None:
    here, there = pair()
    for _ in range(2):
        ciphertext = here.encrypt(text)
        assert len(ciphertext) == len(text) + TAG_BYTES
        assert there.decrypt(ciphertext) == text


def test_modified_replayed_or_skipped_messages_are_rejected() -> None:
    here, there = pair()
    first = here.encrypt(b"first")
    second = here.encrypt(b"second")
    with pytest.raises(ValueError, match="changed"):
        there.decrypt(second)  # the first was left out
    for bad in (first[:-1] + bytes([first[-1] ^ 1]), bytes([first[0] ^ 1]) + first[1:], first[:10], b""):
        with pytest.raises(ValueError, match="changed"):
            pair()[1].decrypt(bad)
    _, there = pair()
    assert there.decrypt(first) == b"first"
    with pytest.raises(ValueError, match="changed"):
        there.decrypt(first)


@pytest.mark.integration
def test_an_isolated_agent_finds_cryptography_where_the_launcher_does() -> None:
    """With -S there is no site-packages, just as -I hides the packages of `pip install --user`."""
    python, *arguments = isolated_command("heturun.agent.main")
    done = subprocess.run([python, "-S", *arguments, "--help"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "--connect" in done.stdout, done.stderr


@contextmanager
def hub(deliver: list[JobEvent] | None = None) -> Iterator[ControlServer]:
    """Run a control server without agents."""
    events = [] if deliver is None else deliver
    made = ControlServer(KEY, local_only=True, start=lambda ranks, incarnation: {}, deliver=events.append)
    made.serve()
    try:
        yield made
    finally:
        made.close()


class Wiretap:
    """Proxies one connection and records both directions. While `spoils` is set, it flips a bit in each chunk."""

    def __init__(self, port: int) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.heard = bytearray()
        self._onward = port
        self.spoils = False
        threading.Thread(target=self._tap, daemon=True).start()

    def _tap(self) -> None:
        near, _ = self._listener.accept()
        far = socket.create_connection(("127.0.0.1", self._onward))
        for one, other in ((near, far), (far, near)):
            threading.Thread(target=self._copy, args=(one, other), daemon=True).start()

    def _copy(self, one: socket.socket, other: socket.socket) -> None:
        while part := one.recv(1 << 16):
            self.heard += part
            other.sendall(part[:-1] + bytes([part[-1] ^ 1]) if self.spoils else part)
        other.shutdown(socket.SHUT_RDWR)


def test_control_channel_carries_no_clear_text() -> None:
    with hub() as launcher:
        tap = Wiretap(launcher.port)
        control = LauncherClient(f"127.0.0.1:{tap.port}", KEY.hex(), 0)
        control.publish("the password", SECRET)
        assert control.lookup("the password", timeout_s=20) == SECRET
        control.close()
    assert len(tap.heard) > 200
    for word in (SECRET, "password", "publish", "process", KEY.hex()):
        assert tap.heard.count(word.encode()) == 0


def test_corrupted_connection_is_closed() -> None:
    with hub() as launcher:
        tap = Wiretap(launcher.port)
        control = LauncherClient(f"127.0.0.1:{tap.port}", KEY.hex(), 0)
        control.publish("a", "b")
        assert control.lookup("a", timeout_s=20) == "b"
        tap.spoils = True
        with pytest.raises(ConnectionError, match="disconnected"):
            control.lookup("a", timeout_s=20)


def test_1200_idle_connections_do_not_block_a_client() -> None:
    pending_connections.raise_file_limit()
    with hub() as launcher, ExitStack() as silent:
        threads = threading.active_count()
        for _ in range(1200):
            silent.enter_context(socket.create_connection(("127.0.0.1", launcher.port), timeout=20))
        control = LauncherClient(f"127.0.0.1:{launcher.port}", KEY.hex(), 0)
        control.publish("still", "here")
        assert control.lookup("still", timeout_s=20) == "here"
        assert threading.active_count() - threads <= pending_connections.MAX_PENDING + 20
        control.close()


def test_oldest_pending_connection_is_dropped_at_the_limit() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as callers:
        waiting = PendingConnections(listener, limit=2)
        arrivals = waiting.arrivals()
        clients = []
        inside = []
        for _ in range(3):
            clients.append(callers.enter_context(socket.create_connection(listener.getsockname(), timeout=20)))
            inside.append(callers.enter_context(next(arrivals)))
        assert clients[0].recv(1) == b""
        assert waiting.admit(inside[0], KEY) is None
        for client in clients[1:]:
            client.settimeout(0.05)
            with pytest.raises(TimeoutError):
                client.recv(1)
        waiting.close()
        assert list(arrivals) == []


def test_malformed_hello_closes_only_that_connection(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with hub() as launcher:
        for hello in ({}, {"type": "agent", "ranks": "x"}, {"type": "process", "rank": None}):
            stranger = channel.connect(f"127.0.0.1:{launcher.port}", KEY, timeout_s=20)
            stranger.send(hello)
            assert stranger.receive() is None
        control = LauncherClient(f"127.0.0.1:{launcher.port}", KEY.hex(), 0)
        control.publish("still", "here")
        assert control.lookup("still", timeout_s=20) == "here"
    errors = capsys.readouterr().err
    assert errors.count("\n") == errors.count("heturun: disconnected 127.0.0.1") == 3
    assert "Traceback" not in errors


class OutOfFiles:
    """A listener whose `accept` fails with EMFILE until a pending connection is closed."""

    def __init__(self, free: threading.Event) -> None:
        self.free = free
        self.calls = 0

    def accept(self) -> tuple[socket.socket, object]:
        self.calls += 1
        if self.calls > 1 and not self.free.is_set():
            raise OSError(errno.EMFILE, "Too many open files")
        ours, theirs = socket.socketpair()
        threading.Thread(target=lambda: (theirs.recv(1), self.free.set()), daemon=True).start()
        return ours, None


def test_accept_recovers_from_emfile_by_dropping_the_oldest_connection() -> None:
    listener = OutOfFiles(threading.Event())
    arrivals = PendingConnections(listener).arrivals()  # type: ignore[arg-type]
    with next(arrivals), next(arrivals):
        assert listener.free.is_set()
        assert listener.calls >= 3


def test_a_handshake_has_one_deadline_however_slowly_its_bytes_come(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "HANDSHAKE_S", 1.0)
    ours, theirs = socket.socketpair()
    over = threading.Event()
    sent: list[int] = []

    def drip() -> None:
        while not over.wait(0.5):
            sent.append(theirs.send(b"x"))

    threading.Thread(target=drip, daemon=True).start()
    assert channel.admit(ours, KEY) is None
    assert len(sent) < 32  # it has not waited for a whole message
    over.set()


def hello(host: str, version_string: str | None, kind: str = "agent") -> channel.ControlMessage:
    return {"type": kind, "host": host, "edition": version_string}


def test_agent_versions_must_match_the_launcher_and_process_versions_the_first_process() -> None:
    known = VersionChecker(hello("w0", "0.1.0 (sources a)"))
    assert known.mismatch(hello("w1", "0.1.0 (sources a)")) is None
    other = known.mismatch(hello("w1", "0.1.0 (sources b)"))
    assert (
        other
        == "w1 has heturun 0.1.0 (sources b), but w0 has 0.1.0 (sources a); install the same version on every host"
    )
    assert "w2 has heturun without a version" in (known.mismatch({"type": "agent", "host": "w2"}) or "")
    assert known.mismatch(hello("w1", "mine", "process")) is None
    assert known.mismatch(hello("w2", "mine", "process")) is None
    assert "w3 has heturun yours, but w1 has mine" in (known.mismatch(hello("w3", "yours", "process")) or "")


def test_version_string_changes_with_every_source_change(tmp_path: Path) -> None:
    (tmp_path / "pipeline" / "sub").mkdir(parents=True)
    (tmp_path / "heturun").mkdir()
    seen = [version_string(tmp_path)]
    for name, text in (("heturun/a.py", ""), ("pipeline/sub/b.py", "x = 1"), ("pipeline/sub/b.py", "x = 2")):
        (tmp_path / name).write_text(text)
        seen.append(version_string(tmp_path))
    (tmp_path / "pipeline" / "sub" / "b.py").rename(tmp_path / "pipeline" / "b.py")
    seen.append(version_string(tmp_path))
    assert len(set(seen)) == len(seen)
    (tmp_path / "pipeline" / "b.pyc").write_text("no source")
    assert version_string(tmp_path) == seen[-1]


def test_the_version_is_that_of_the_package() -> None:
    text = (Path(__file__).resolve().parents[3] / "pyproject.toml").read_text()
    assert f'\nversion = "{__version__}"\n' in text


def test_version_mismatch_is_an_error_at_startup_and_a_warning_on_restart() -> None:
    events: list[JobEvent] = []
    with hub(events) as launcher:
        for incarnation, answer in ((0, None), (1, {"type": "stop"})):
            agent = channel.connect(f"127.0.0.1:{launcher.port}", KEY, timeout_s=20)
            if incarnation:
                launcher.broadcast_stop("stop")
            agent.send({**hello("w1", "another"), "ranks": [0, 2], "incarnation": incarnation})
            assert agent.receive() == answer
            agent.close()
    failed, lost, warning = events[:3]
    assert isinstance(failed, Failed) and (failed.rank, failed.status) == (0, 2)
    assert failed.message.startswith("w1 has heturun another, ") and isinstance(lost, Lost) and lost.ranks == (0, 2)
    assert isinstance(warning, RankOutput) and warning.lines == [f"WARNING: {failed.message}"]


@pytest.mark.integration
@pytest.mark.skipif(find_mpirun() is None, reason="no Open MPI here")
def test_single_host_mpi_ranks_open_no_listening_port() -> None:
    code = (
        "from mpi4py import MPI; import psutil\n"
        "MPI.COMM_WORLD.barrier()\n"
        "listening = [c for c in psutil.net_connections('tcp') if c.status == 'LISTEN' and c.pid == os.getpid()]\n"
        "print('LISTENS', [c.laddr for c in listening])"
    )
    done = heturun("-w", "2", "--launcher", "mpi", *program(code))
    assert done.stdout.count("LISTENS []") == 2, done.stdout + done.stderr


def test_mpirun_exports_no_variables_and_ssh_errors_are_shown_last() -> None:
    network = mpi.Network(None, None, None)
    argv = mpi.command(
        mpi.Mpirun("m", 5), [], host_name=str, agent=lambda _: [], network=network, folder=Path("/nowhere")
    )
    assert "-x" not in argv
    rule = "-" * 60
    page = [rule, "PRTE has lost communication with a remote daemon.", "", "check your firewall", rule]
    cause = "bash: prted: No such file or directory"
    assert mpi.ssh_errors_last([cause, *page]) == [page[1], page[3], cause]
    assert mpi.ssh_errors_last(page) == [page[1], page[3]]


@pytest.mark.integration
@pytest.mark.parametrize("dismissed", [True, False])
def test_cleanup_process_removes_leftovers_unless_dismissed(dismissed: bool, tmp_path: Path) -> None:
    code = (
        "import os, signal, sys; from pathlib import Path\n"
        "from heturun.agent.mpi_cleanup import CleanupProcess, track_leftovers\n"
        "leftovers = track_leftovers(os.getppid(), sys.argv[1], far=True, parent=Path(sys.argv[1]).parent)\n"
        "cleaner = CleanupProcess(leftovers.clean_up)\n"
        + ("cleaner.dismiss()" if dismissed else "os.kill(os.getpid(), signal.SIGKILL)")
    )
    folder = tmp_path / "job"
    folder.mkdir()
    subprocess.run([sys.executable, "-c", code, str(folder)], env=clean_environment(), timeout=30, check=False)
    deadline = time.monotonic() + 10
    while not dismissed and any(tmp_path.iterdir()) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert len(list(tmp_path.iterdir())) == (2 if dismissed else 0)


@pytest.mark.integration
def test_key_files_are_private_and_removed_when_the_connection_closes(tmp_path: Path) -> None:
    folder = tmp_path / "job"
    line = deliver.remote_line(str(folder), ("3", "5"))
    shell = subprocess.Popen(["sh", "-c", line], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert shell.stdin is not None and shell.stdout is not None
    shell.stdin.write("abc\n")
    shell.stdin.flush()
    assert shell.stdout.readline() == f"{deliver.READY}\n"
    assert folder.stat().st_mode & 0o777 == 0o700
    for rank in (3, 5):
        path = Path(deliver.key_file(str(folder), rank))
        assert (path.read_text(), path.stat().st_mode & 0o777) == ("abc\n", 0o600)
    assert (
        subprocess.run(["sh", "-c", line], input="abc\n", text=True, capture_output=True).returncode != 0
    )  # a second delivery fails
    shell.communicate(timeout=10)
    assert not folder.exists()


@pytest.mark.integration
@pytest.mark.skipif(shutil.which("ssh") is None, reason="no ssh here")
def test_ssh_config_quotes_special_characters_in_key_paths(tmp_path: Path) -> None:
    for name in ("100%h", "a b", 'quo"te', "back\\slash"):
        ssh.write_config(tmp_path / "config", [], identity=tmp_path / name)
        shown = subprocess.run(
            ["ssh", "-F", str(tmp_path / "config"), "-G", "w1"], capture_output=True, text=True, timeout=20
        )
        (line,) = [line for line in shown.stdout.splitlines() if line.startswith("identityfile ")]
        assert line.removeprefix("identityfile ").replace("%%", "%") == str(tmp_path / name)


def test_address_takes_precedence_over_host_name() -> None:
    own = next(iter(hosts.local_names() - {hosts.LOCAL}))
    assert hosts.is_here(own) and hosts.is_local_without_dns(own)
    assert not hosts.is_here(own, "192.0.2.77") and not hosts.is_local_without_dns(own, "192.0.2.77")
    assert hosts.is_here("surely-elsewhere", "127.0.0.1")
    assert ssh.alias(Node(host=own, address="192.0.2.77")) != own
