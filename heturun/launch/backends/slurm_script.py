"""The batch script of `--print slurm`: it asks for the plan's nodes and GPUs, and runs heturun in the allocation.

pre-emption, node failure     Slurm requeues the job, which resumes from its checkpoint
pre-emption with a GraceTime  Slurm signals only the steps, and would not requeue a job that then exits; the script does
time limit                    Slurm warns the script with SIGUSR1; heturun saves, and the script requeues the job

A job that has saved nothing would reach its time limit for ever, so it is not requeued. Only the workers know where
they save, and every signal has one exit status. So heturun reports a save by creating a file that the script names.

Other users can read a command line, so the script exports the variables of --env, and heturun forwards them by name.
"""

import math
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from heturun.launch.process_plan import ProcessPlan, is_outer_job_variable
from heturun.launch.script_options import ScriptOptions, uses_api
from pipeline.core.config.output import DEFAULT_GRACE_S
from pipeline.core.extra_arguments import ADDED_ARGS
from pipeline.errors import UserError

CPUS_PER_GPU = 4  # cores for a worker and its data loader
WARNING_MARGIN_S = 5  # the warning comes at least this much earlier than the grace period needs
MAX_WARNING_S = 65535  # sbatch's limit
JOB_CHECKPOINTS = "checkpoints/slurm-$SLURM_JOB_ID"  # a requeued job keeps its id
SAVED_MARK = "HETURUN_SAVED_MARK"  # names the file that heturun creates if the job has saved
# These variables would change how heturun itself, srun or the shell runs, so they are not exported. None is a secret.
LAUNCHERS_VARIABLES = re.compile(
    r"PATH|HOME|TMPDIR|XDG_.*|IFS|E?UID|PPID|BASH.*|SHELLOPTS|PYTHON.*|LD_.*|SLURM_.*|SRUN_.*|.*_VISIBLE_DEVICES"
    r"|HETURUN_.*|marks|pid|preempted|record|started|status|task"
)
BODY = """\
# Add or change options above, or give them to sbatch: --partition, --time, --mem, --cpus-per-task, --gpus-per-node.

cd {directory} || exit
{prepare}{exports}
# On a signal, heturun saves a checkpoint and exits with 128 + the signal's number.
{heturun} &
pid=$!
trap 'kill -USR1 $pid' USR1
trap 'kill -TERM $pid' TERM
while kill -0 $pid 2>/dev/null; do wait $pid; done  # a signal interrupts wait
wait $pid
status=$?

# One task of an array has the array's own id, which stands for all its tasks.
task=$SLURM_JOB_ID
if [ "$SLURM_JOB_ID" = "$SLURM_ARRAY_JOB_ID" ]; then
    task=${{SLURM_ARRAY_JOB_ID}}_$SLURM_ARRAY_TASK_ID
fi

# Slurm does not requeue a pre-empted job that exits within its GraceTime. A cancelled job is no longer RUNNING.
if [ $status != 0 ]; then
    record=$(SLURM_TIME_FORMAT=standard scontrol show job "$task")
    [[ $record =~ [[:space:]]StartTime=([0-9T:-]+) ]]; started=${{BASH_REMATCH[1]}}
    [[ $record =~ [[:space:]]PreemptTime=([0-9T:-]+) ]]; preempted=${{BASH_REMATCH[1]}}
    if [[ $record == *JobState=RUNNING* && $preempted && ! $preempted < $started ]]; then
        scontrol requeue "$task"
        exit $status
    fi
fi
{requeue}exit $status
"""
PREPARE = """\
marks=$(mktemp -d) || exit
trap 'rm -rf "$marks"' EXIT
"""
REQUEUE = """
# After the warning signal, continue in a new allocation, unless this one saved nothing.
if [ $status = $((128 + $(kill -l USR1))) ]; then
    if [ -e "$marks/saved" ]; then
        scontrol requeue "$task"
    else
        echo "heturun: job $task has saved no new step in this allocation, so it is not requeued" >&2
    fi
fi
"""


def batch_script(plan: ProcessPlan, *, options: Sequence[str], grace_s: float | None) -> str:
    """Return the script. `options` are heturun's own, without those that choose hosts.

    Raises:
        UserError: a requeued job would not continue from its own checkpoints.
    """
    command, saves = _resumable(plan)
    options, exported = _without_env_values(options)
    heturun = f"{shlex.join([sys.executable, '-m', 'heturun', *options])} {command}"
    if saves:
        heturun = f'{SAVED_MARK}="$marks/saved" {heturun}'
    body = BODY.format(
        directory=shlex.quote(plan.directory),
        prepare=PREPARE if saves else "",
        exports="".join(f"export {name}={shlex.quote(value)}\n" for name, value in exported.items()),
        heturun=heturun,
        requeue=REQUEUE if saves else "",  # a job that starts afresh would reach the time limit for ever
    )
    warning = f"--signal=B:USR1@{_warning_s(plan, grace_s)}"
    directives = ["--job-name=heturun", *_resources(plan), "--requeue", "--open-mode=append", warning]
    return "#!/bin/bash\n" + "".join(f"#SBATCH {directive}\n" for directive in directives) + body


def _without_env_values(options: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return heturun's options with `--env NAME` in place of `--env NAME=VALUE`, and the variables to export."""
    words = list(options)
    exported = {}
    for position in range(1, len(words)):
        name, equals, value = words[position].partition("=")
        if words[position - 1] != "--env" or LAUNCHERS_VARIABLES.fullmatch(name) or is_outer_job_variable(name):
            continue
        words[position] = name
        if equals:
            exported[name] = value
        else:  # the shell's value overrides an earlier --env value
            exported.pop(name, None)
    return words, exported


def mark_saved(path: Path) -> None:
    """Tell the batch script that the job has saved. An empty file needs no room on the disk."""
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)  # a cleaner of /tmp may have removed it
        path.touch()
    except OSError as error:
        print(
            f"heturun: the job saved a checkpoint, but cannot notify its batch script ({error}); submit the job again",
            file=sys.stderr,
        )


def _warning_s(plan: ProcessPlan, grace_s: float | None) -> int:
    """Return how long before the time limit Slurm is to warn, from heturun's --grace and the command's."""
    grace_text = plan.options.grace or ""
    graces = [
        DEFAULT_GRACE_S if grace_s is None else grace_s,
        float(grace_text) if re.fullmatch(r"\d+\.?\d*", grace_text) else 0,
    ]
    return min(math.ceil(max(graces)) + WARNING_MARGIN_S, MAX_WARNING_S)


def _resources(plan: ProcessPlan) -> list[str]:
    """Return sbatch's options for the plan's hosts. Every node gets what the most demanding host needs."""
    workers = [len(plan.on(node.host)) for node in plan.nodes]
    gpus = [
        int(process.device.removeprefix("gpu")) + 1 for process in plan.processes if process.device.startswith("gpu")
    ]
    if plan.placement is None and not gpus and plan.options.device == "cuda":
        gpus = workers
    uneven = plan.placement is None and len(set(workers)) > 1  # the number of tasks is then the number of replicas
    if uneven and gpus:
        raise UserError(
            f"--print slurm: the hosts have {min(workers)} to {max(workers)} GPU workers, but Slurm gives all nodes "
            "the same number of GPUs; make them equal, or pass --placement"
        )
    options = [f"--nodes={len(workers)}", f"--ntasks={sum(workers)}" if uneven else f"--ntasks-per-node={max(workers)}"]
    return [*options, f"--gpus-per-node={max(gpus)}", f"--cpus-per-task={CPUS_PER_GPU}"] if gpus else options


def _resumable(plan: ProcessPlan) -> tuple[str, bool]:
    """Return the command with the flags that a requeue needs, as shell text, and whether it saves.

    Only scripts such as train_resnet.py get a default --checkpoint directory: other programs may reject the flag.
    """
    if plan.is_ddp:
        print("heturun: note: at the time limit, the program gets SIGUSR1; the job is not requeued", file=sys.stderr)
        return shlex.join(plan.command), False
    api_call = None
    if plan.training_script is not None and uses_api(plan.command):
        api_call = plan.training_script.api_call()
    is_trainer = plan.training_script is not None and plan.training_script.uses_trainer
    command_line = () if is_trainer else plan.command  # a --checkpoint in a Trainer's command is the script's own
    options = ScriptOptions.parse(command_line, plan.env, call=api_call)
    directory = options.checkpoint
    source = options.resume_from
    if source is not None and (directory is None or Path(source) != Path(directory)):
        raise UserError(
            f"--print slurm: with --resume {source}, every requeue would restart from that same checkpoint; "
            "copy it into a directory DIR, and pass --checkpoint DIR --resume instead"
        )
    command = shlex.join(plan.command)
    resumes = options.resumes
    if api_call is not None and (directory is not None or "checkpoint" in api_call.unknown):
        resumes = resumes or "resume" in api_call.unknown
        return command if resumes else f"--env {ADDED_ARGS}=--resume {command}", True
    if is_trainer:
        print(
            "heturun: note: the job checkpoints and exits at its time limit; resubmit it with --resume_from_checkpoint",
            file=sys.stderr,
        )
        return command, False
    if directory is None and (api_call is not None or plan.training_script is None):
        print(
            "heturun: warning: without --checkpoint DIR, the job saves nothing and ends at its time limit",
            file=sys.stderr,
        )
        return command, False
    if directory is None:
        command += f" --checkpoint {JOB_CHECKPOINTS}"
    if not resumes:
        command += " --resume"
    return command, True
