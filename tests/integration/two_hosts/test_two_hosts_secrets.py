"""Two hosts: secrets never cross the link in clear text, leftovers are cleaned up, and startup errors are clear."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from heturun.launch.backends.mpi import find_mpirun
from pipeline.core.version import VERSION
from tests.conftest import thorough
from tests.helpers.netns import PacketCapture, TwoHosts, two_hosts
from tests.integration.two_hosts.test_two_hosts import TELL, Launch, told

needs_mpi = pytest.mark.skipif(find_mpirun() is None, reason="no Open MPI here")
SECRETS = {"HF_TOKEN": "hf_of_the_environment", "GIVEN_SECRET": "s_of_the_option", "FILE_PASSWORD": "p_of_the_file"}
SHARING = """
import os, pathlib, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
from mpi4py import MPI
MPI.COMM_WORLD.barrier()
maps = {line.split()[-1] for line in open("/proc/self/maps") if "/dev/shm/" in line}
words = pathlib.Path(f"/proc/{os.getppid()}/cmdline").read_text().split(chr(0))
print("SHARES", *maps, "FOLDER", words[words.index("--folder") + 1] if "--folder" in words else "-", flush=True)
time.sleep(300)
"""
FOUR = """
from pipeline.placement import rcpu
four = [[rcpu("w0", 0)], [rcpu("w0", 1)], [rcpu("w1", 0)], [rcpu("w1", 1)]]
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[TwoHosts]:
    with two_hosts() as net:
        yield net


@pytest.fixture(params=["mpi", "ssh"])
def launcher(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def launch(hosts: TwoHosts, tmp_path: Path) -> Launch:
    made = Launch(hosts, tmp_path)
    (tmp_path / "four.py").write_text(FOUR)
    return made


def test_key_and_secret_variables_are_encrypted_between_hosts(launch: Launch, launcher: str) -> None:
    code = (
        "import os, pathlib\n"
        "names = ['HF_TOKEN', 'GIVEN_SECRET', 'FILE_PASSWORD']\n"
        "pathlib.Path('got.' + os.environ['RANK']).write_text(' '.join(map(os.environ.get, ['HETURUN_KEY', *names])))\n"
        "print('aloud', flush=True)"
    )
    more = f"env: {{FILE_PASSWORD: {SECRETS['FILE_PASSWORD']}}}\n"
    launch.cluster("{host: w0, workers: 4, chief: true}", "{host: w1, workers: 4}", more=more)
    capture = PacketCapture(launch.net)
    options = ("--env", f"GIVEN_SECRET={SECRETS['GIVEN_SECRET']}")
    status, lines = launch.run(launcher, code, options=options, HF_TOKEN=SECRETS["HF_TOKEN"])
    heard = capture.cut()
    assert status == 0, lines
    got = [(launch.folder / f"got.{rank}").read_text().split() for rank in range(4)]
    key = got[0][0]
    assert got == [[key, *SECRETS.values()]] * 4
    assert b"SSH-2.0" in heard  # the capture works
    for secret in (key.encode(), bytes.fromhex(key), *(value.encode() for value in SECRETS.values()), b"aloud"):
        assert heard.count(secret) == 0


@thorough
@needs_mpi
@pytest.mark.parametrize("how", ["in order", "launcher", "mpirun", "agent", "cable"])
def test_open_mpi_files_are_removed_on_both_hosts_however_the_job_ends(launch: Launch, how: str) -> None:
    code = SHARING.replace("time.sleep(300)", "") if how == "in order" else SHARING
    (launch.folder / "layouts.py").write_text(FOUR)
    job = launch.start("mpi", code, layout="four")
    read = launch.until(job, "SHARES ", 4)
    shared = {path for line in re.findall(r"SHARES (.*) FOLDER", read) for path in line.split()}
    folders = set(re.findall(r"FOLDER (/\S+)", read))
    assert len(shared) == 4 and len(folders) == 2, read
    try:
        if how == "launcher":
            job.kill()
        elif how == "mpirun":
            os.kill(find_pid(launch.net, "w0", "bin/prterun"), signal.SIGKILL)
        elif how == "agent":
            os.kill(find_pid(launch.net, "w1", "heturun.agent.main"), signal.SIGKILL)
        elif how == "cable":
            launch.net.unplug("w0")
            wait_until_gone(launch.net, "w1")
        job.communicate(timeout=30)
        if how == "cable":
            launch.net.plug("w0")
        assert launch.net.wait_until_empty() == {}
        left = {*shared, *map(os.path.dirname, shared), *folders} - {"/dev/shm"}
        assert [path for path in left if os.path.exists(path)] == []
    finally:
        job.kill()
        launch.net.plug("w0")


def find_pid(net: TwoHosts, host: str, word: str) -> int:
    """Return the lowest pid on `host` whose own command, before any " -np ", contains `word`."""
    return min(pid for pid, line in net.processes_in(host).items() if word in line.partition(" -np ")[0])


def wait_until_gone(net: TwoHosts, host: str) -> None:
    deadline = time.monotonic() + 15
    while left := net.processes_in(host):
        assert time.monotonic() < deadline, left
        time.sleep(0.05)


@thorough
def test_addresses_take_precedence_over_swapped_host_names(launch: Launch, launcher: str) -> None:
    own = launch.net.addresses
    launch.cluster(
        f"{{host: w1, servers: 1, workers: 4, chief: true, address: {own['w0']}}}",
        f"{{host: w0, workers: 4, address: {own['w1']}}}",
    )
    status, lines = launch.run(launcher, TELL, layout="pair")
    assert status == 0, lines
    ranks = told(lines)
    assert [(ranks[rank]["HETURUN_HOST"], ranks[rank]["hostname"]) for rank in range(2)] == [("w0", "w1"), ("w1", "w0")]
    assert [ranks[rank]["HETURUN_ADDRESS"] for rank in range(2)] == [own["w1"], own["w0"]]


@thorough
def test_spaces_in_tmpdir_and_percent_signs_in_the_key_path_work(launch: Launch, launcher: str) -> None:
    folder = launch.folder / "temporary files"
    folder.mkdir()
    key = launch.folder / "my key 100%h"
    key.write_bytes(launch.net.key.read_bytes())
    key.chmod(0o600)
    status, lines = launch.run(launcher, TELL, layout="pair", options=("-i", str(key)), TMPDIR=str(folder))
    assert status == 0, lines
    assert [told(lines)[rank]["hostname"] for rank in range(2)] == ["w0", "w1"]
    assert list(folder.iterdir()) == []


def test_the_cause_of_a_failed_start_comes_last(launch: Launch, launcher: str) -> None:
    wrong = launch.folder / "wrong_key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(wrong)], check=True, timeout=20)
    status, lines = launch.run(launcher, TELL, layout="pair", options=("-i", str(wrong)))
    assert status == 2
    assert "w1" in lines[-1] and "Permission denied" in lines[-1] and "ssh-copy-id w1" in lines[-1]


@thorough(except_cases=["ssh"])
def test_version_mismatch_between_hosts_is_a_one_line_error(launch: Launch, launcher: str) -> None:
    code = (
        "import os, time\n"
        "from pipeline.cluster import version_check\n"
        "from pipeline.cluster.launcher_client import LauncherClient\n"
        "if os.environ['HETURUN_HOST'] == 'w1':\n    version_check.VERSION = '0.0.9'\n"
        "LauncherClient.from_environment()\n"
        "time.sleep(60)"
    )
    status, lines = launch.run(launcher, code, layout="pair")
    assert status == 2, lines
    versions = dict(re.findall(r"(w\d) has (?:heturun )?([\d.]+) \(sources \w{12}\)", lines[-1]))
    assert versions == {"w0": VERSION, "w1": "0.0.9"} and lines[-1].endswith("; install the same version on every host")
