"""A private Slurm of two nodes, node1 and node2, on the hosts of `tests.helpers.netns`.

It has its own SLURM_CONF and munge key, and all its programs run inside the hosts' network namespaces, so it never
reaches a Slurm of this machine. The node names are not host names and do not resolve, which Slurm allows. Each node
claims 8 CPUs and 4 GPUs; the GPUs are copies of /dev/null, which is enough for Slurm to set CUDA_VISIBLE_DEVICES.
"""

import contextlib
import os
import re
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.netns import TwoHosts, find, two_hosts

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol")
NODES = {"node1": "w0", "node2": "w1"}  # Slurm's name -> host name
WAIT_S = 180.0
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
CONFIG = """ClusterName=test
SlurmctldHost=w0({controller})
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={folder}/munge.sock,cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
{tasks}
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=60
ReturnToService=2
KillWait=90
GresTypes=gpu
{nodes}
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP PriorityTier=1 GraceTime=600
PartitionName=urgent Nodes=ALL MaxTime=INFINITE State=UP PriorityTier=2
"""


@dataclass
class Slurm:
    """Runs Slurm's clients against the private cluster. A job's output goes to slurm-JOB.out in its directory."""

    net: TwoHosts
    folder: Path

    @property
    def env(self) -> dict[str, str]:
        inherited = clean_environment(PATH=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}:/usr/sbin:/sbin")
        own = {name: value for name, value in inherited.items() if not re.match("S(LURM|BATCH|RUN|ALLOC)_", name)}
        return {**own, "SLURM_CONF": str(self.folder / "slurm.conf")}

    def run(self, *argv: str, cwd: Path | None = None, host: str = "w0") -> subprocess.CompletedProcess[str]:
        command = self.net.command(host, list(argv))
        return subprocess.run(
            command, cwd=cwd, env=self.env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_S
        )

    def output_of(self, *argv: str, cwd: Path | None = None, host: str = "w0") -> str:
        """Run a command that must succeed, and return its standard output."""
        done = self.run(*argv, cwd=cwd, host=host)
        assert done.returncode == 0, f"{argv}: {done.stdout}{done.stderr}"
        return done.stdout

    def submit(self, *arguments: str, cwd: Path) -> str:
        """Run sbatch and return the job's id."""
        return self.output_of("sbatch", "--parsable", *arguments, cwd=cwd).strip()

    def job(self, job: str) -> dict[str, str]:
        """Return the fields of `scontrol show job`."""
        return dict(re.findall(r"(\w+)=(\S*)", self.output_of("scontrol", "show", "job", job)))

    def log(self, job: str) -> str:
        path = Path(self.job(job)["StdOut"])
        return path.read_text() if path.exists() else ""

    def wait_for(self, job: str, condition: Callable[[dict[str, str]], object]) -> dict[str, str]:
        """Return the job's fields once they meet `condition`; fail if the job ends first or the time is up."""
        deadline = time.monotonic() + WAIT_S
        while not condition(fields := self.job(job)):
            assert fields["JobState"] not in ENDED and time.monotonic() < deadline, f"{fields}\n{self.log(job)}"
            time.sleep(0.3)
        return fields

    def wait_for_end(self, job: str) -> dict[str, str]:
        return self.wait_for(job, lambda fields: fields["JobState"] in ENDED)

    def start_again(self, job: str) -> None:
        """Wait until the job has been requeued, and lift the delay that Slurm puts before its next start."""
        self.wait_for(job, lambda fields: fields["JobState"] == "PENDING" and fields["Restarts"] != "0")
        time.sleep(2)  # Slurm may fail a start in the same second as the requeue, before the script runs
        self.run("scontrol", "update", f"job={job}", "StartTime=now")  # fails if the job has just started by itself


@contextlib.contextmanager
def private_slurm(*, binds_tasks: bool = False) -> Iterator[Slurm]:
    """Start the cluster, or skip the test if that is not possible. Its processes end with the hosts.

    Args:
        binds_tasks: each task is bound to its own CPUs by default. The nodes then claim only this machine's CPUs.
    """
    missing = [program for program in PROGRAMS if find(program) is None]
    if missing:
        pytest.skip(f"no `{missing[0]}` on this machine (apt-get install slurmctld slurmd slurm-client munge)")
    daemons: list[subprocess.Popen[bytes]] = []
    try:
        with two_hosts(outer_card=True) as net:
            slurm = Slurm(net, net.folder)
            _configure(slurm, binds_tasks=binds_tasks)
            _start(slurm, daemons)
            yield slurm
    finally:
        for daemon in daemons:
            daemon.wait(30)


def _configure(slurm: Slurm, *, binds_tasks: bool) -> None:
    folder = slurm.folder
    addresses = slurm.net.addresses
    cpus = os.cpu_count() if binds_tasks else 8
    tasks = "TaskPlugin=task/affinity\nTaskPluginParam=threads" if binds_tasks else "TaskPlugin=task/none"
    nodes = [
        f"NodeName={name} NodeHostname={host} NodeAddr={addresses[host]} CPUs={cpus} RealMemory=16000 Gres=gpu:4"
        for name, host in NODES.items()
    ]
    config = CONFIG.format(folder=folder, controller=addresses["w0"], nodes="\n".join(nodes), tasks=tasks)
    (folder / "slurm.conf").write_text(config)
    (folder / "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-3]\n")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused; the plugin of version 2 needs systemd
    for index in range(4):
        os.mknod(folder / f"gpu{index}", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    for name in ("state", *(f"spool-{node}" for node in NODES)):
        (folder / name).mkdir()
    (folder / "munge.key").write_bytes(os.urandom(128))
    (folder / "munge.key").chmod(0o600)


def _start(slurm: Slurm, daemons: list[subprocess.Popen[bytes]]) -> None:
    folder = slurm.folder
    deadline = time.monotonic() + WAIT_S
    log = folder / "daemons.log"

    def start(host: str, *argv: str) -> None:
        with log.open("ab") as out:
            streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
            daemons.append(slurm.net.run_in(host, list(argv), env=slurm.env, cwd=folder, **streams))

    def wait_until(ready: Callable[[], bool]) -> None:
        while not ready():
            assert time.monotonic() < deadline and all(each.poll() is None for each in daemons), log.read_text()
            time.sleep(0.1)

    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
    start("w0", "munged", "--foreground", "--force", f"--socket={folder}/munge.sock", *files)
    wait_until((folder / "munge.pid").exists)
    start("w0", "slurmctld", "-D", "-c")
    wait_until(lambda: slurm.run("sinfo").returncode == 0)
    for name, host in NODES.items():
        start(host, "slurmd", "-D", "-N", name)
    wait_until(lambda: slurm.run("sinfo", "-hN", "-p", "all", "-o", "%T").stdout.split() == ["idle"] * len(NODES))
