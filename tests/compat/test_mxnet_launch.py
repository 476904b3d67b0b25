"""MXNet's launch.py on heturun: host assignment, batch scheduler scripts and real jobs."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from pipeline.compat.mxnet.batch_schedulers import BATCH_SCHEDULERS, CLIENT, script, submission
from pipeline.compat.mxnet.hostfile import HostLine, cluster_of, count_requested_gpus, read_hosts
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.helpers.netns import find, two_hosts, why_not

LAUNCH = (sys.executable, str(ROOT / "examples" / "mxnet" / "launch.py"))


def run(*argv: str, cwd: Path, **extra: str) -> subprocess.CompletedProcess[str]:
    env = clean_environment(**extra)
    return subprocess.run([*LAUNCH, *argv], cwd=cwd, env=env, capture_output=True, text=True, timeout=100)


# ---------------------------------------------------------------- hosts


def test_servers_then_workers_are_assigned_round_robin() -> None:
    nodes = cluster_of(read_hosts("w0\n\nw1:2222\n"), servers=3, workers=3, processes={"w0": 4})["nodes"]
    assert nodes == [
        {"host": "w0", "servers": 2, "workers": 4, "chief": True},
        {"host": "w1", "servers": 1, "workers": 2, "port": 2222},
    ]


@pytest.mark.parametrize(
    "text",
    [
        "a\na\nb\nb\nb\n",  # $PBS_NODEFILE
        "a slots=2\nb slots=3",
        "a 2 all.q@a UNDEFINED\nb 3 all.q@b UNDEFINED\n",  # $PE_HOSTFILE
    ],
)
def test_slots_are_filled_evenly_in_every_hostfile_format(text: str) -> None:
    turns = read_hosts(text)
    assert Counter(line.host for line in turns) == {"a": 2, "b": 3}
    for workers in range(1, 11):
        nodes = cluster_of(turns, servers=0, workers=workers, processes={})["nodes"]
        found = {node["host"]: node["workers"] for node in nodes}
        assert sum(found.values()) == workers
        assert len(found) == min(workers, 2), "no host is idle while another has two"


def test_hostfile_accepts_addresses_and_ports_and_rejects_bad_lines() -> None:
    lines = read_hosts("10.0.0.1:22  # the first\nfd00::7\n[fd00::8]:2222")
    assert lines == [HostLine("10.0.0.1", 22), HostLine("fd00::7"), HostLine("fd00::8", 2222)]
    for wrong in ("w0 w1", "w0:ssh", "", "# nobody"):
        with pytest.raises(UserError, match=r"--hostfile: .*; "):
            read_hosts(wrong)


def test_gpu_count_comes_from_the_last_gpus_flag() -> None:
    assert count_requested_gpus(["python3", "train.py", "--gpus=0", "--gpus", "0,1,2"]) == 3
    assert count_requested_gpus(["python3", "train.py", "--gpus", ""]) == count_requested_gpus(["python3"]) == 0


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("-n 2 true", "no hosts given"),
        ("-n 0 --launcher local true", "-n 0 -s 0: expected at least 1 worker"),
        ("-n 2 --launcher local", "nothing to run"),
        ("-n 2 --launcher local -H hosts true", "runs on this machine"),
        ("-n 2 --launcher local --sync-dst-dir x true", "copies no files"),
        ("-n 2 -H nowhere true", "--hostfile nowhere: cannot be read"),
        ("-n 2 --launcher sge true", "qsub was not found; submit heturun-sge.sh"),
        ("-n 2 --launcher yarn train --gpus 0,1", "one GPU"),
    ],
)
def test_usage_error_is_one_line(
    line: str, complaint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.syspath_prepend(ROOT / "examples" / "mxnet")
    import launch  # type: ignore[import-not-found]

    assert launch.main(line.split()) == 2
    output = capsys.readouterr().err
    assert complaint in output and output.count("\n") == 1


# ---------------------------------------------------------------- batch schedulers

HOST_FILES = {  # a scheduler's host file for hosts a and b; tests/integration/test_slurm.py covers Slurm
    "pbs": ("PBS_NODEFILE", "a\nb\n"),
    "sge": ("PE_HOSTFILE", "a 1 all.q@a UNDEFINED\nb 1 all.q@b UNDEFINED\n"),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", HOST_FILES)
def test_batch_script_runs_the_command_on_the_allocated_hosts(name: str, tmp_path: Path) -> None:
    variable, received = HOST_FILES[name]
    (tmp_path / "hosts").write_text(received)
    shows = ["bash", "-c", 'cat "$2"; shift 2; echo "# $PWD: $*"', "launch.py"]  # stands in for launch.py
    text = script(BATCH_SCHEDULERS[name], ["train", "it's", "$HOME"], launcher=shows, hosts=2, folder=str(tmp_path))
    env = {**os.environ, variable: str(tmp_path / "hosts")}
    done = subprocess.run(["bash", "-s"], input=text, env=env, capture_output=True, text=True, timeout=60)
    assert [line.host for line in read_hosts(done.stdout)] == ["a", "b"], done.stderr
    assert done.stdout.endswith(f"# {tmp_path}: train it's $HOME\n")


@pytest.mark.integration
def test_yarn_containers_rendezvous_by_file_and_keep_the_exit_status(tmp_path: Path) -> None:
    echo = 'echo "$RANK of $WORLD_SIZE at $MASTER_ADDR:$MASTER_PORT ${#HETURUN_KEY}"; exit $((RANK * 3))'
    text = script(BATCH_SCHEDULERS["yarn"], ["bash", "-c", echo], launcher=[], hosts=2, folder=str(tmp_path))
    (tmp_path / "job.sh").write_text(text)
    started = [
        subprocess.Popen(
            ["bash", str(tmp_path / "job.sh")],
            env={**os.environ, "YARN_SHELL_ID": str(number), "CONTAINER_ID": f"container_e1_17_0042_01_00000{number}"},
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in (2, 1)
    ]
    output = [process.communicate(timeout=60)[0].split() for process in started]
    assert [argv[0] for argv in output] == ["1", "0"] and output[0][1:] == output[1][1:]
    assert output[0][-2].endswith(":20042") and output[0][-1] == "64", "a key of 32 bytes"
    assert [process.returncode for process in started] == [3, 0]
    (rendezvous_file,) = tmp_path.glob(".heturun*")
    assert rendezvous_file.stat().st_mode & 0o077 == 0, "the key is nobody else's affair"


STAND_IN = """#!/bin/bash
if [ "$1" = classpath ]; then echo "$0.lib/conf:$0.lib/*"; exit; fi
printf '%s\\n' "$@" > "$0.told"
exit 3
"""


@pytest.mark.integration
@pytest.mark.parametrize("name", ["pbs", "yarn"])
def test_submission_passes_the_script_and_the_queue_options(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / BATCH_SCHEDULERS[name].program
    program.write_text(STAND_IN)
    program.chmod(0o755)
    jar = tmp_path / "yarn.lib" / "hadoop-yarn-applications-distributedshell-3.3.jar"
    jar.parent.mkdir()
    jar.touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.syspath_prepend(ROOT / "examples" / "mxnet")
    import launch

    argv = ["-n", "3", "--launcher", name, "--queue-options", "-q 'my own'", "python3", "train.py", "-n", "9"]
    assert launch.main(argv) == 3, "the program's own status"
    file = f"heturun-{name}.sh"
    user_options = ["-q", "my own"]
    received = Path(f"{program}.told").read_text().splitlines()
    assert [BATCH_SCHEDULERS[name].program, *received] == submission(
        BATCH_SCHEDULERS[name], options=user_options, file=file, hosts=3, jar=str(jar)
    )
    assert received[-1] == file and (CLIENT in received) == (name == "yarn")
    assert "python3 train.py -n 9\n" in Path(file).read_text()
    assert (f"export PATH={os.path.dirname(sys.executable)}:" in Path(file).read_text()) == (name == "yarn")


def test_yarn_gets_a_default_timeout_and_the_users_memory_option() -> None:
    argv = submission(BATCH_SCHEDULERS["yarn"], options=["--container_memory", "9000"], file="job.sh", hosts=2)
    assert argv[argv.index("-timeout") + 1] == "2147483647", "Hadoop's client reads a 32-bit number of milliseconds"
    assert "-container_memory" not in argv, "Hadoop's client takes the first of two values"


@pytest.mark.integration
@thorough
def test_job_runs_on_a_real_grid_engine(tmp_path: Path) -> None:
    root = Path(os.environ.get("HETURUN_TEST_GRID_ENGINE", "/"))
    if not (root / "usr/lib/gridengine/sge_qmaster").exists() or why_not():
        pytest.skip(why_not() or "no Grid Engine; tests/helpers/scripts/grid_engine.sh says how to get one")
    line = ["-n", "2", "--launcher", "sge", "--queue-options=-sync y", "bash", "-c", "echo $RANK of $WORLD_SIZE"]
    done = subprocess.run(
        ["bash", str(ROOT / "tests/helpers/scripts/grid_engine.sh"), str(root), *LAUNCH, *line],
        cwd=tmp_path, env=clean_environment(), capture_output=True, text=True, timeout=200,
    )  # fmt: skip
    output = "".join(path.read_text() for path in tmp_path.glob("heturun.o*"))
    assert done.returncode == 0, done.stdout + done.stderr + output
    assert "] 0 of 2" in output and "] 1 of 2" in output


# ---------------------------------------------------------------- jobs

WORKER = """
import os, socket, sys, time
from pathlib import Path
print("I am on", socket.gethostname(), "in", os.getcwd(), flush=True)
Path(f"came.{os.environ['RANK']}").touch()
while not Path("came.0").exists() or not Path("came.1").exists():
    time.sleep(0.05)
sys.exit(7) if os.environ["RANK"] == "1" else time.sleep(600)
"""


@thorough
@pytest.mark.integration
@pytest.mark.skipif(find("rsync") is None, reason="no `rsync` on this machine (apt-get install rsync)")
def test_directory_is_synced_to_both_hosts_and_a_failed_worker_ends_the_job(tmp_path: Path) -> None:
    here = tmp_path / "here"
    there = tmp_path / "here" / "of mine" / "there"
    here.mkdir()
    (here / "worker.py").write_text(WORKER)
    (here / "Hosts").write_text("w0\nw1\n")
    line = ["-n", "2", "-s", "2", "--hostfile", "Hosts", "--sync-dst-dir", str(there), "python3", "worker.py"]
    with two_hosts() as net:
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        job = net.run_in(
            "w0",
            [*LAUNCH, "-i", str(net.key), *line],
            cwd=here,
            env=clean_environment(PATH=path),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        output, _ = job.communicate(timeout=100)
        assert net.wait_until_empty() == {}
    assert job.returncode == 7, output
    seen = {line.partition(" ")[0]: line.partition("I am on ")[2] for line in output.splitlines() if "I am on" in line}
    assert seen == {"[w0/0/0]": f"w0 in {there}", "[w1/0/1]": f"w1 in {there}"}
    assert not (there / "of mine" / "there").exists(), "a folder is not copied into itself"


@pytest.mark.integration
@thorough
def test_mpi_launcher_runs_locally_without_a_hostfile(tmp_path: Path) -> None:
    done = run("-n", "2", "--launcher", "mpi", "bash", "-c", "echo $RANK of $WORLD_SIZE -n $0", "5", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert sorted(line.partition("] ")[2] for line in done.stdout.splitlines()) == ["0 of 2 -n 5", "1 of 2 -n 5"]
