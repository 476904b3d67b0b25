"""Scripts by which a cluster's queue runs what launch.py would: a new queue is one entry in `BATCH_SCHEDULERS`.

pbs, sge, slurm   the script runs on the first host that the queue gives, and is launch.py with the list of all hosts
yarn              has no such list: the script runs for every worker, and these meet at a file in the working folder
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

NAME = "heturun"
RENDEZVOUS_TIMEOUT_S = 600
CLIENT = "org.apache.hadoop.yarn.applications.distributedshell.Client"


@dataclass(frozen=True, kw_only=True)
class BatchScheduler:
    """What is known of a queue.

    Attributes:
        program: takes jobs. words: of its own, before the user's options and the script.
        asks: what the script says to the queue. hosts: the hostfile in the shell's words; None: there is none.

    In `words` and `asks` {hosts} stands for how many there are to be, and {jar} for Hadoop's distributed shell.
    """

    program: str
    words: tuple[str, ...] = ()
    asks: tuple[str, ...] = ()
    hosts: str | None = None


BATCH_SCHEDULERS: Mapping[str, BatchScheduler] = MappingProxyType(
    {
        "pbs": BatchScheduler(
            program="qsub",
            asks=(f"#PBS -N {NAME}", "#PBS -l nodes={hosts}", "#PBS -j oe", "#PBS -V"),
            hosts='"$PBS_NODEFILE"',
        ),
        "sge": BatchScheduler(
            program="qsub",
            asks=(f"#$ -N {NAME}", "#$ -pe orte {hosts}", "#$ -S /bin/bash", "#$ -cwd", "#$ -j y", "#$ -V"),
            hosts='"$PE_HOSTFILE"',
        ),
        "slurm": BatchScheduler(
            program="sbatch",
            asks=(f"#SBATCH --job-name={NAME}", "#SBATCH --nodes={hosts}", "#SBATCH --ntasks-per-node=1"),
            hosts='<(scontrol show hostnames "$SLURM_JOB_NODELIST")',
        ),
        "yarn": BatchScheduler(
            program="yarn",
            words=("jar", "{jar}", CLIENT, "-jar", "{jar}", "-appname", NAME, "-num_containers", "{hosts}"),
        ),
    }
)


def script(queue: BatchScheduler, command: Sequence[str], *, launcher: Sequence[str], hosts: int, folder: str) -> str:
    """The script of a job.

    Args:
        launcher: launch.py with its flags, but for the hostfile. folder: where the command runs, on every host.
    """
    begin = ["#!/bin/bash", *(ask.format(hosts=hosts) for ask in queue.asks), f"cd {shlex.quote(folder)} || exit"]
    if queue.hosts is None:
        return "\n".join([*begin, *_met(shlex.join(command), hosts), ""])
    return "\n".join([*begin, f"exec {shlex.join(launcher)} --hostfile {queue.hosts} {shlex.join(command)}", ""])


def submission(queue: BatchScheduler, *, options: Sequence[str], file: str, hosts: int, jar: str = "") -> list[str]:
    """The command that hands a script in, with the user's own options for the queue."""
    words = [word.format(hosts=hosts, jar=jar) for word in queue.words]
    return [queue.program, *words, *options, *(["-shell_script"] if queue.hosts is None else []), file]


def _met(command: str, workers: int) -> list[str]:
    """The command in containers that know their number only: the first tells the others its address and a key.

    Their file stays, for nobody knows when all have read it. The last numbers of a CONTAINER_ID, as in
    container_e1_17_0042_01_000003, are application, attempt and container.
    """
    return [
        "attempt=${CONTAINER_ID%_*}; number=${attempt%_*}; meeting=.heturun-$attempt",
        'if [ "$YARN_SHELL_ID" = 1 ]; then',
        "  key=$(od -An -v -N32 -tx1 /dev/urandom | tr -d ' \\n')",
        '  (umask 077; echo "$(hostname) $key" > "$meeting.new") && mv "$meeting.new" "$meeting" || exit',
        "fi",
        'until [ -s "$meeting" ]; do',
        f"  [ $SECONDS -lt {RENDEZVOUS_TIMEOUT_S} ] || {{ echo 'the first worker has not come' >&2; exit 1; }}",
        "  sleep 1",
        "done",
        'read -r MASTER_ADDR HETURUN_KEY < "$meeting"',
        "export MASTER_ADDR HETURUN_KEY MASTER_PORT=$((20000 + 10#${number##*_} % 10000))",
        f"export RANK=$((YARN_SHELL_ID - 1)) WORLD_SIZE={workers}",
        f"exec {command}",
    ]
