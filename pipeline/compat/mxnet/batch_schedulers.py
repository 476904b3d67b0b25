"""Job scripts that run launch.py's command under a batch scheduler. To add a scheduler, extend `BATCH_SCHEDULERS`.

pbs, sge, slurm   the script runs on the first allocated host and calls launch.py with the list of all hosts, which it
                  reaches over ssh; under Slurm, with job steps
yarn              has no host list: the script runs once per worker, with a rendezvous file in the working directory
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

NAME = "heturun"
RENDEZVOUS_TIMEOUT_S = 600
# Hadoop's client kills the application after -timeout milliseconds, by default ten minutes. This is its largest value
# (24 days); 0 means no limit only in later releases. A container gets 10 MB by default, or the cluster's minimum.
YARN_DEFAULTS = (("-timeout", str(2**31 - 1)), ("-container_memory", "4096"))
CLIENT = "org.apache.hadoop.yarn.applications.distributedshell.Client"


@dataclass(frozen=True, kw_only=True)
class BatchScheduler:
    """How to submit a job to one scheduler.

    Attributes:
        program: the submission command.
        arguments: its arguments, which precede the user's options and the script.
        defaults: further options and their values, unless the user gives them.
        directives: the scheduler's header lines in the script.
        hosts: a shell expression for the hostfile; None if the scheduler provides none.

    In `arguments` and `directives`, {hosts} stands for the number of hosts and {jar} for Hadoop's distributed shell.
    """

    program: str
    arguments: tuple[str, ...] = ()
    defaults: tuple[tuple[str, str], ...] = ()
    directives: tuple[str, ...] = ()
    hosts: str | None = None


BATCH_SCHEDULERS: Mapping[str, BatchScheduler] = MappingProxyType(
    {
        "pbs": BatchScheduler(
            program="qsub",
            directives=(f"#PBS -N {NAME}", "#PBS -l nodes={hosts}", "#PBS -j oe", "#PBS -V"),
            hosts='"$PBS_NODEFILE"',
        ),
        "sge": BatchScheduler(
            program="qsub",
            # -pe counts slots; parallel environments have no standard names, so any will do
            directives=(f"#$ -N {NAME}", "#$ -pe * {hosts}", "#$ -S /bin/bash", "#$ -cwd", "#$ -j y", "#$ -V"),
            hosts='"$PE_HOSTFILE"',
        ),
        "slurm": BatchScheduler(
            program="sbatch",
            directives=(f"#SBATCH --job-name={NAME}", "#SBATCH --nodes={hosts}", "#SBATCH --ntasks-per-node=1"),
            hosts='<(scontrol show hostnames "$SLURM_JOB_NODELIST")',
        ),
        "yarn": BatchScheduler(
            program="yarn",
            arguments=("jar", "{jar}", CLIENT, "-jar", "{jar}", "-appname", NAME, "-num_containers", "{hosts}"),
            defaults=YARN_DEFAULTS,
        ),
    }
)


def script(
    scheduler: BatchScheduler,
    command: Sequence[str],
    *,
    launcher: Sequence[str],
    hosts: int,
    folder: str,
    env: Mapping[str, str | None] | None = None,
) -> str:
    """Return the text of a job script.

    Args:
        launcher: the launch.py command with all flags except the hostfile.
        folder: the working directory on every host.
        env: variables for YARN's containers, which inherit none from the submitting shell; None values are left out.
    """
    header = [
        "#!/bin/bash",
        *(directive.format(hosts=hosts) for directive in scheduler.directives),
        f"cd {shlex.quote(folder)} || exit",
    ]
    if scheduler.hosts is None:
        header += [f"export {name}={shlex.quote(value)}" for name, value in (env or {}).items() if value is not None]
        return "\n".join([*header, *_rendezvous_lines(shlex.join(command), hosts), ""])
    return "\n".join([*header, f"exec {shlex.join(launcher)} --hostfile {scheduler.hosts} {shlex.join(command)}", ""])


def submission(scheduler: BatchScheduler, *, options: Sequence[str], file: str, hosts: int, jar: str = "") -> list[str]:
    """Return the command that submits a script, including the user's scheduler options."""
    arguments = [argument.format(hosts=hosts, jar=jar) for argument in scheduler.arguments]
    option_names = {option.lstrip("-").partition("=")[0] for option in options if option.startswith("-")}
    arguments += [word for pair in scheduler.defaults if pair[0].lstrip("-") not in option_names for word in pair]
    return [scheduler.program, *arguments, *options, *(["-shell_script"] if scheduler.hosts is None else []), file]


def _rendezvous_lines(command: str, workers: int) -> list[str]:
    """Return shell lines for YARN containers, which know only their index: the first publishes its address and a key.

    The rendezvous file is never removed, because no container knows when all have read it. The last numbers of a
    CONTAINER_ID such as container_e1_17_0042_01_000003 are the application, the attempt and the container.
    """
    return [
        "attempt=${CONTAINER_ID%_*}; number=${attempt%_*}; meeting=.heturun-$attempt",
        'if [ "$YARN_SHELL_ID" = 1 ]; then',
        "  key=$(od -An -v -N32 -tx1 /dev/urandom | tr -d ' \\n')",
        '  (umask 077; echo "$(hostname) $key" > "$meeting.new") && mv "$meeting.new" "$meeting" || exit',
        "fi",
        'until [ -s "$meeting" ]; do',
        f"  [ $SECONDS -lt {RENDEZVOUS_TIMEOUT_S} ] || {{ echo 'the first worker did not start' >&2; exit 1; }}",
        "  sleep 1",
        "done",
        'read -r MASTER_ADDR HETURUN_KEY < "$meeting"',
        "export MASTER_ADDR HETURUN_KEY MASTER_PORT=$((20000 + 10#${number##*_} % 10000))",
        f"export RANK=$((YARN_SHELL_ID - 1)) WORLD_SIZE={workers}",
        f"exec {command}",
    ]
