"""Launch COMMAND once per worker, on this machine, on the hosts of a cluster file or in a Slurm allocation."""

from __future__ import annotations

import argparse
import os
import re
import secrets
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.commands import COMMANDS
from heturun.commands.ddp_option import apply_ddp, as_ddp_job, with_note_on_variables, with_terminals
from heturun.commands.parser import CommandParser, add_trainer_option, with_python, without_dashes, worker_command
from heturun.commands.split_option import apply_split, with_program_on_first_host
from heturun.launch.credentials import protect_printed_job
from pipeline.cluster.slurm_env import in_job, step_tasks
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.core.config.output import GRACE_VARIABLE
from pipeline.core.extra_arguments import (
    COLUMNS,
    NO_ENCRYPTION,
    NO_STANDBY,
    REQUIRE_ENCRYPTION,
    START_AFRESH,
    USER_ARGS,
    arguments_in,
)
from pipeline.core.limits import MAX_PROCESSES_PER_HOST, MAX_TIMEOUT_S, check_limit
from pipeline.core.options.argparser import Parser
from pipeline.core.options.presets import PRESET_VARIABLE
from pipeline.core.registry import did_you_mean
from pipeline.core.version import VERSION
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.launch.allocation import Allocation
    from heturun.launch.cluster_config import Cluster
    from heturun.launch.process_plan import ProcessPlan
    from heturun.launch.script_options import ScriptOptions
    from pipeline.placement import Placement

REPLAN_OPTIONS = ("--replan-after", "--wait-for-hosts", "--listen", "--key-file")
REPLAN_SWITCHES = ("--replan", "--relay", "--start-afresh")
FIRST_EXAMPLES = """

  heturun -w 4 python3 train.py --placement 2x2        on this machine, as 2 stages x 2 pipelines
  heturun -c config/w0_w1.yml python3 train.py         on the hosts of a cluster file
  heturun compare -w 4 --run allreduce --run preduce --hetero 0 --hetero 0.1 -- python3 train.py --placement 2x2
                                                       two synchronisers, without and with stragglers

subcommands (heturun SUBCOMMAND --help):
"""
EPILOG = """more examples:
  heturun -w 2 --trainer trl sft --config sft.yaml --placement 2x1
  heturun -w 2 --split python3 train.py --lr 0.1       a program with its own loop, on two devices
  heturun -c config/w0_w1.yml --ddp python3 ddp.py     a program for torchrun, on all hosts
  heturun -c config/w0_w1.yml python3 train_resnet.py --preset resnet50-imagenet --data DIR
  heturun -c config/w0_w1.yml --dry-run python3 train_resnet.py --preset resnet50-imagenet --dataset synthetic
  heturun python3 train.py --placement 2x4             in a Slurm job: on its nodes and GPUs

The layout, which assigns each stage of each pipeline to a device, comes from COMMAND's --placement or else from the
device_list.py next to its script. Without a layout, every host runs one process per worker."""


def parser() -> Parser:
    """Return the parser for `heturun run`."""
    subcommands = "\n".join(f"  {name:15} {entry.help}" for name, entry in COMMANDS.items())
    result = CommandParser(
        prog="heturun",
        usage="heturun [-c FILE.yml | -w N] [options] COMMAND...",
        description=f"{__doc__}{FIRST_EXAMPLES}{subcommands}",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = result.add_argument
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="the command to run, with its own options")
    add("--version", action="version", version=f"heturun {VERSION}", help="print heturun's version and exit")
    add(
        "-w",
        "--workers",
        type=int,
        metavar="N",
        help="run N workers on this machine; 0 to train only on hosts that join",
    )
    add("-c", "--config", type=Path, metavar="FILE.yml", help="run on the hosts of this cluster file or hostfile")
    add("--dry-run", action="store_true", help="print the processes and their memory estimate; start nothing")
    add("--log-dir", type=Path, metavar="DIR", help="also write each rank's output to a file in DIR")
    add("--env", action="append", default=[], metavar="NAME[=VALUE]", help="set or forward a variable; repeatable")
    add("-i", "--identity", "--identify", type=Path, metavar="KEYFILE", help="ssh private key for remote hosts")
    add_trainer_option(result)
    add("--split", action="store_true", help="COMMAND is an unchanged one-device PyTorch program: split its model")
    add("--ddp", action="store_true", help="COMMAND is written for torchrun: start one rank per worker")
    add("--compressor", metavar="int8", help="with --ddp: send gradients between hosts as int8, and report slow ranks")

    add = result.add_argument_group("fault tolerance").add_argument
    add(
        "--max-restarts",
        type=int,
        metavar="N",
        help="restart each pipeline, or the whole job from --checkpoint, up to N times (default: 0; on Kubernetes, 6)",
    )
    add("--min-replicas", type=int, metavar="N", help="elastic jobs: fail with fewer than N pipelines (default: 1)")
    add("--grace", type=float, metavar="S", help="seconds allowed for saving after SIGTERM or SIGUSR1 (default: 25)")
    add("--timeout", type=float, metavar="S", help="seconds to wait for a peer (default: 300; at startup, 60)")
    add(
        "--no-standby",
        action="store_true",
        help="start every worker as a fresh process, not as a fork with preloaded libraries",
    )

    add = result.add_argument_group("security").add_argument
    add("--require-encryption", action="store_true", help="refuse a job whose tensors would cross hosts unencrypted")
    add("--no-encryption", action="store_true", help="do not encrypt an elastic job's replica and server traffic")

    _add_replan_options(result)

    add = result.add_argument_group("advanced").add_argument
    add("-s", "--servers", type=int, metavar="N", help="number of parameter servers, if any are needed; not with -c")
    add(
        "--launcher",
        choices=("auto", "mpi", "local", "ssh", "slurm", "threads"),
        default="auto",
        help="mpi: mpirun, one MPI world per pipeline; local: processes on this machine; ssh: also on remote hosts; "
        "slurm: steps of the Slurm job that heturun runs in; threads: all workers in one process; auto (default): "
        "mpi if COMMAND has --backend mpi, otherwise slurm inside a Slurm job (local if -w is set), otherwise ssh",
    )
    add("--print", choices=("k8s", "slurm"), help="print a Kubernetes manifest or a Slurm batch script; start nothing")

    add = result.add_argument_group("Kubernetes, with --print k8s").add_argument
    add(
        "--image",
        metavar="NAME",
        help="container image for the pods (default: heturun:latest, built from the Dockerfile)",
    )
    add("--volume", action="append", metavar="CLAIM:PATH", help="mount a PersistentVolumeClaim; repeatable")
    add("--pod-cpus", metavar="N", help="cores that a pod requests (default: 1 per CPU worker, 4 per GPU worker)")
    add("--pod-memory", metavar="SIZE", help="memory that a pod requests (default: 2Gi/CPU worker, 8Gi/GPU worker)")
    return result


def _add_replan_options(parser: Parser) -> None:
    add = parser.add_argument_group("changing hosts").add_argument
    add(
        "--invite",
        type=Path,
        metavar="FILE",
        help="write an invitation for other hosts to FILE; implies --replan, --listen, --relay and a key",
    )
    add(
        "--public-address",
        metavar="HOST[:PORT]",
        help="with --invite: the address that other hosts connect to (default: this host's address)",
    )
    add("--replan", action="store_true", help="relaunch with a new layout when workers are lost or slow, or hosts join")
    add(
        "--replan-after",
        type=float,
        metavar="S",
        help="seconds that a slowdown or a recovery must last before a relaunch (default: "
        "30, or longer if relaunching is slow or the expected speed-up is small)",
    )
    add(
        "--wait-for-hosts", type=float, metavar="S", help="seconds to wait for hosts or their snapshots (default: 3600)"
    )
    add("--listen", type=int, metavar="PORT", help="with --replan: let hosts join on this port, with heturun join")
    add(
        "--relay",
        action="store_true",
        help="with --listen: pass all traffic between hosts through that port, encrypted",
    )
    add("--key-file", type=Path, metavar="FILE", help="with --listen: the key that admits hosts; created if missing")
    add("--start-afresh", action="store_true", help="start a new job, ignoring the snapshots of an unfinished one")


def main(argv: Sequence[str]) -> int:
    """Run a job; return 0, the exit status of the first failing rank, or 128 + signal."""
    options, plan = planned(argv)
    if options.print:
        protect_printed_job(plan.command, _given_environment(options.env, os.environ))
    if options.print == "k8s":
        _print_manifest(options, plan)
        return 0
    if options.print == "slurm":
        from heturun.launch.backends.slurm_script import batch_script

        print(
            batch_script(plan, options=_options_in_allocation(options, plan), grace_s=options.grace), end="", flush=True
        )
        return 0
    if options.dry_run:
        from heturun.launch.dryrun import memory, table

        print(table(plan), flush=True)
        return memory(plan)
    from heturun.launch.script_check import check_built_in_script

    check_built_in_script(plan)
    if options.replan:
        from heturun.replan.relaunch import relaunch_job

        return relaunch_job(plan, options, guessed=options.guesses_layout)
    from heturun.launch.stragglers import check_stragglers
    from heturun.launch.supervisor.restarts import run_job
    from heturun.replan.saved_work import check_plain_start

    check_stragglers(options.command, plan.placement)
    check_plain_start(plan, afresh=options.start_afresh)
    return run_job(
        plan,
        launcher=options.launcher,
        identity=options.identity,
        timeout_s=options.timeout,
        log_dir=options.log_dir,
        min_replicas=options.min_replicas,
        max_restarts=options.max_restarts or 0,
        wait_s=options.wait_for_hosts,
    )


def _print_manifest(options: argparse.Namespace, plan: ProcessPlan) -> None:
    """Print the Kubernetes manifest, and its notes on stderr, so that they show when the output goes to kubectl."""
    from heturun.launch.backends.kubernetes import PodOptions, check_options, manifest

    check_options(vars(options))
    env = {name: value for name in (USER_ARGS, GRACE_VARIABLE) if (value := plan.env.get(name))}
    env |= {**_cluster_variables(options, plan), **_given_environment(options.env, os.environ)}
    env |= {"HETURUN_TIMEOUT": f"{options.timeout:g}"} if options.timeout else {}
    pods = PodOptions(
        image=options.image,
        volumes=options.volume or (),
        cpus=options.pod_cpus,
        memory=options.pod_memory,
        max_restarts=options.max_restarts,
        forwarded=[text for text in options.env if "=" not in text],
    )
    text, notes = manifest(plan, env=env, key=secrets.token_hex(32), options=pods)
    print(text, end="", flush=True)
    for note in notes:
        print(f"heturun: {note}", file=sys.stderr)


def planned(argv: Sequence[str]) -> tuple[argparse.Namespace, ProcessPlan]:
    """Parse a command line and plan its processes; raise `UserError` if that is not possible."""
    from heturun.launch.cluster_config import load_cluster
    from heturun.launch.script_options import ScriptOptions

    options = launcher_options(argv)
    allocation = _allocation(options)
    cluster_file = None if options.config is None else load_cluster(options.config)
    if cluster_file is not None:
        cluster_file = cluster_file.overridden_by(_given_environment(options.env, os.environ))
    command = options.command
    if options.ddp:  # all arguments are the program's
        options.guesses_layout = False
        no_options = ScriptOptions.parse((), {})
        cluster = cluster_file or _cluster(options, no_options, allocation)
        return options, _plan(options, command, no_options, cluster, allocation)

    script_options = ScriptOptions.parse(command, _worker_variables(options, cluster_file))
    if script_options.preset is not None:
        options.env = [*options.env, f"{PRESET_VARIABLE}={script_options.preset.to_json()}"]

    asks_for_mpi = script_options.backend == "mpi" and not options.split  # under --split, the flag is the program's
    if options.launcher == "auto" and asks_for_mpi and not (options.replan or options.print):
        options.launcher = "mpi"

    options.guesses_layout = _guesses_layout(options, script_options)
    if script_options.placement == "auto" and not options.guesses_layout:
        _check_auto_placement(options)
        command = _with_best_plan(options, cluster_file or _cluster(options, script_options, allocation))
        # The planner has written another command.
        script_options = ScriptOptions.parse(command, _worker_variables(options, cluster_file))

    command = _with_layout_in_variable(options, command, cluster_file)
    cluster = cluster_file or _cluster(options, script_options, allocation)
    return options, _plan(options, command, script_options, cluster, allocation)


def launcher_options(argv: Sequence[str]) -> argparse.Namespace:
    """Parse and check the launcher's options, then add the implied options and the command that a worker runs."""
    options: argparse.Namespace = parser().parse_args(argv)
    if options.ddp:
        options.command = with_python(options, without_dashes(options.command))
        apply_ddp(options)
    elif options.compressor is not None:
        raise UserError("--compressor before the command needs --ddp; for any other job, put it after the script")
    else:
        options = _with_worker_command(options, launcher_flags=argv[: len(argv) - len(options.command)])

    _apply_invite(options)
    if options.split:
        apply_split(options)
    _check(options)
    _check_replan(options)
    if options.grace is not None:
        options.env = [*options.env, f"{GRACE_VARIABLE}={options.grace:g}"]
    if options.require_encryption:
        options.env = [*options.env, f"{REQUIRE_ENCRYPTION}=1"]
    if options.no_encryption:
        options.env = [*options.env, f"{NO_ENCRYPTION}=1"]
    if options.no_standby:
        options.env = [*options.env, f"{NO_STANDBY}=1"]
    if options.start_afresh:
        options.env = [*options.env, f"{START_AFRESH}=1"]
    return options


def _with_worker_command(options: argparse.Namespace, *, launcher_flags: Sequence[str]) -> argparse.Namespace:
    """Return the options with the command that a worker runs, and with any --replan flags that follow the script."""
    from heturun.launch.script_options import with_early_import

    command = with_early_import(worker_command(options, without_dashes(options.command)))
    if "--replan" in (*launcher_flags, *command) or "--start-afresh" in command:
        command, replan_flags = without_replan_flags(command)
        if replan_flags:  # the first parse took these flags for part of the command
            options = parser().parse_args([*replan_flags, *launcher_flags])
    options.command = command
    return options


def _worker_variables(options: argparse.Namespace, cluster_file: Cluster | None) -> dict[str, str]:
    """Return the variables in which a worker looks for options: from this shell, the cluster file and --env."""
    cluster_variables = {} if cluster_file is None else cluster_file.env
    return {**os.environ, **cluster_variables, **_given_environment(options.env, os.environ)}


def _guesses_layout(options: argparse.Namespace, script_options: ScriptOptions) -> bool:
    """Return whether --placement auto has to do without the planner, for lack of workers or of the model's costs."""
    if script_options.placement != "auto":
        return False
    if options.workers == 0:
        return True
    knows_costs = bool(script_options.profile) or (script_options.emulates_blocks and not options.replan)
    return not knows_costs and not options.print


def _check_auto_placement(options: argparse.Namespace) -> None:
    if options.print == "slurm":
        raise UserError(
            "--print slurm: --placement auto would plan again after every requeue; run heturun plan, and pass its "
            "layout file to --placement"
        )
    if options.print:
        raise UserError(
            f"--print {options.print}: --placement auto writes a file that the pods cannot read; run heturun plan, "
            "add its layout file to the image and pass that to --placement"
        )


def _with_best_plan(options: argparse.Namespace, cluster: Cluster) -> list[str]:
    """Print the planner's report, add the variables of its best plan to --env, and return that plan's command."""
    from heturun.commands.plan import planned_command

    report, command, variables = planned_command(
        cluster,
        options.command,
        env=_worker_variables(options, cluster),
        threads=options.launcher == "threads",
        keeps_sync=bool(options.listen),
    )
    options.env = [*options.env, *variables]
    print(report, flush=True)
    return command


def _apply_invite(options: argparse.Namespace) -> None:
    """Set the options that --invite stands for."""
    if options.invite is None:
        if options.public_address is not None:
            raise UserError(
                "--public-address has an effect only with --invite FILE; add that option, or remove this one"
            )
        return
    if options.key_file is not None:
        raise UserError("--invite FILE already contains the job's key; remove --key-file")
    from heturun.replan.invitation import choose_endpoint

    endpoint = choose_endpoint(options.invite, listen=options.listen, public_address=options.public_address)
    options.replan = True
    options.relay = True
    options.key_file = options.invite
    options.public_address = endpoint.address
    if options.listen is None:
        options.listen = endpoint.port


def without_replan_flags(command: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split a training script's command into the rest and the --replan flags. Flags that the script defines stay."""
    from pipeline.core.training_script import find_training_script

    script = find_training_script(command, Path())
    if script is None:
        return list(command), []
    names = {*REPLAN_SWITCHES, *REPLAN_OPTIONS} - script.own_flags()
    replan_flags: list[str] = []
    remaining = list(command[: script.position + 1])
    words = iter(command[script.position + 1 :])
    for word in words:
        if word.partition("=")[0] not in names:
            remaining.append(word)
            continue
        replan_flags.append(word)
        if word in REPLAN_OPTIONS:  # the option's value is the next word
            replan_flags += islice(words, 1)
    return remaining, replan_flags


def _with_layout_in_variable(
    options: argparse.Namespace, command: Sequence[str], cluster_file: Cluster | None
) -> list[str]:
    """Move heturun's flags from the command of a Trainer script to the end of the workers' HETURUN_ARGS."""
    from heturun.launch.script_options import without_layout_flags

    remaining, layout_flags = without_layout_flags(command)
    if layout_flags:
        earlier_flags = arguments_in(_worker_variables(options, cluster_file), USER_ARGS)
        options.env = [*options.env, f"{USER_ARGS}={shlex.join([*earlier_flags, *layout_flags])}"]
    return remaining


def _plan(
    options: argparse.Namespace,
    command: list[str],
    script_options: ScriptOptions,
    cluster: Cluster,
    allocation: Allocation | None,
) -> ProcessPlan:
    from heturun.launch import hosts
    from heturun.launch import process_plan as plan
    from heturun.launch.backends.slurm import with_job_steps
    from heturun.launch.cluster_config import this_machine
    from heturun.launch.dryrun import with_predicted_devices
    from heturun.launch.encryption import check_encryption

    offered = cluster
    # hosts that join may bring the workers
    may_lack_workers = options.listen is not None and options.workers is not None
    if may_lack_workers:
        cluster = this_machine(workers=max(1, options.workers), servers=options.servers or 0)
    directory = working_directory()
    env = plan.common_environment(
        os.environ,
        cluster=cluster,
        given=_given_environment(options.env, os.environ),
        timeout_s=options.timeout,
        own_bin=os.path.dirname(sys.executable),
    )
    if os.isatty(1) and (columns := shutil.get_terminal_size((0, 0)).columns):
        env.setdefault(COLUMNS, str(columns))

    here = [] if allocation else local_hosts(cluster)  # Slurm knows all GPUs, and heturun may run on a login node
    layout: Placement | None
    if options.ddp:
        layout = None
        notes = list[str]()
    elif options.split:
        layout = with_program_on_first_host(_whole_cluster(cluster, one_pipeline=True))
        notes = []
    elif options.guesses_layout:
        layout = _whole_cluster(cluster, one_pipeline=True)
        notes = []
        if not options.replan and layout.size > 1:
            notes.append(
                f"--placement auto: one pipeline across all {layout.size} devices; "
                "a small model may be faster as several pipelines, which heturun considers if you pass --profile FILE"
            )
    elif allocation is None:
        layout, notes = resolve_layout(cluster, command, script_options, here=here, directory=Path(directory))
    else:
        cluster, layout, notes = plan.layout_in_allocation(
            allocation, cluster, command, script_options, directory=Path(directory)
        )
    if layout is None and options.replan:
        layout = _whole_cluster(cluster, one_pipeline=False)
    if may_lack_workers and layout is not None and layout.size > cluster.chief.workers:
        cluster = this_machine(workers=layout.size, servers=options.servers or 0)

    process_plan = plan.plan_job(
        cluster,
        layout,
        command,
        directory=directory,
        env=env,
        options=script_options,
        launching_host=next(iter(here), hosts.LOCAL if allocation is None else cluster.chief.host),
    )
    if options.ddp:
        process_plan = as_ddp_job(process_plan)
    process_plan = replace(process_plan, notes=(*notes, *process_plan.notes))
    if may_lack_workers:
        process_plan = replace(process_plan, cluster=offered)
    process_plan = with_predicted_devices(process_plan, local_hosts=() if options.print else here)
    _check_pipelines(options, len(process_plan.pipelines()))
    if not options.print and options.workers is None:
        # --replan starts no job steps
        launcher = "ssh" if options.replan and options.launcher == "auto" else options.launcher
        process_plan = with_job_steps(process_plan, launcher, os.environ, allocation)
    if options.ddp and not options.print:
        process_plan = with_terminals(with_note_on_variables(process_plan, os.environ))
    check_encryption(process_plan, relay=options.relay)
    return _as_threads(process_plan) if options.launcher == "threads" else process_plan


def _whole_cluster(cluster: Cluster, *, one_pipeline: bool) -> Placement:
    """Return one pipeline through all workers, or else `fit`'s default layout: one pipeline on each worker."""
    from heturun.commands.plan import available_devices
    from pipeline.placement import Placement, rcpu

    if not one_pipeline:
        workers = tuple(rcpu(node.host, index) for node in cluster.nodes for index in range(node.workers))
        return Placement(f"1x{len(workers)}", (workers,))
    rows = tuple((available.device,) for available in available_devices(cluster))
    return Placement("auto" if any(node.cards for node in cluster.nodes) else f"{len(rows)}x1", rows)


def resolve_layout(
    cluster: Cluster, command: Sequence[str], script_options: ScriptOptions, *, here: Sequence[str], directory: Path
) -> tuple[Placement | None, list[str]]:
    """Return the command's layout, with hosts named as in the cluster, and notes for the user.

    `here` is the result of `local_hosts`.
    """
    from heturun.launch import hosts
    from heturun.launch import process_plan as plan

    layout = plan.layout_of(command, script_options, directory=directory)
    if layout is None:
        return None, []
    names = partial(plan.on_cluster, local_names=hosts.local_names(), here=here)
    layout = names(layout, cluster)
    fallback = plan.fallback_layout(script_options, layout, cluster, gpus=hosts.num_gpus(os.environ))
    if fallback is None:
        return layout, []
    return names(fallback, cluster), [plan.fallback_note(fallback, layout, device=script_options.device)]


def local_hosts(cluster: Cluster) -> list[str]:
    """Return the hosts of the cluster that are this machine."""
    from heturun.launch.hosts import is_local_without_dns

    return [node.host for node in cluster.nodes if is_local_without_dns(node.host, node.address)]


def _as_threads(process_plan: ProcessPlan) -> ProcessPlan:
    from heturun.launch import hosts
    from heturun.launch import process_plan as plan

    remote = [node.host for node in process_plan.nodes if not hosts.is_here(node.host, node.address)]
    if remote:
        raise UserError(f"--launcher threads: {remote[0]} is another machine; use -w N, or another launcher")
    return plan.as_threads(process_plan)


def working_directory() -> str:
    """Return the working directory; raise `UserError` if it has been deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        raise UserError("the working directory was deleted; cd to one that exists on every host") from None


def _allocation(options: argparse.Namespace) -> Allocation | None:
    """Return the Slurm allocation if the job takes its hosts from Slurm, else None."""
    from heturun.launch.allocation import read_allocation

    if options.config is not None or options.workers is not None or options.print:
        return None
    if (tasks := step_tasks(os.environ)) > 1 and "SLURM_PTY_PORT" not in os.environ:  # srun --pty gives one shell
        raise UserError(f"srun started heturun {tasks} times; run it without srun: it starts the job's steps itself")
    return read_allocation(os.environ)


def _options_in_allocation(options: argparse.Namespace, plan: ProcessPlan) -> list[str]:
    """Return the options for the heturun of a batch script, which takes its hosts from Slurm."""
    variables = [*(f"{name}={value}" for name, value in _cluster_variables(options, plan).items()), *options.env]
    argv = [word for variable in variables if not variable.startswith("HETURUN_GRACE=") for word in ("--env", variable)]
    if options.start_afresh:
        argv.append("--start-afresh")
    if options.ddp:
        argv.append("--ddp")
    elif plan.cluster.servers:
        argv += ["--servers", str(plan.cluster.servers)]
    for name in ("launcher", "identity", "log_dir", "max_restarts", "min_replicas", "grace", "timeout"):
        if (value := getattr(options, name)) != parser().get_default(name):
            argv += [f"--{name.replace('_', '-')}", f"{value:g}" if isinstance(value, float) else str(value)]
    return argv


def _cluster_variables(options: argparse.Namespace, plan: ProcessPlan) -> dict[str, str]:
    """Return the cluster file's `env` and its tunnel as variables, for a batch script or a manifest."""
    tunnels = {node.tunnel for node in plan.nodes}
    if len(tunnels) > 1:
        raise UserError(
            f"--print {options.print}: the hosts of {options.config} differ in `tunnel`, but the scheduler chooses the "
            "hosts; use the same tunnel on all hosts, or none"
        )
    (tunnel,) = tunnels
    node_variables = plan.nodes[0].env
    if any(node.env != node_variables for node in plan.nodes):
        raise UserError(
            f"--print {options.print}: the hosts of {options.config} differ in `env`, but the scheduler chooses the "
            "hosts; set the same variables for all hosts under the top-level env:"
        )
    return {**plan.cluster.env, **node_variables} | ({TUNNEL_VARIABLE: tunnel} if tunnel else {})


def _cluster(options: argparse.Namespace, script_options: ScriptOptions, allocation: Allocation | None) -> Cluster:
    """Return the cluster of a launch that has no cluster file."""
    from heturun.launch.cluster_config import this_machine
    from heturun.launch.process_plan import cluster_for, layout_of

    if allocation is not None:
        return allocation.cluster(servers=options.servers or 0, use_gpus=script_options.device != "cpu")
    if options.workers is None:  # --print slurm asks for the hosts that the layout needs
        layout = layout_of(options.command, script_options, directory=Path(working_directory()))
        return cluster_for(layout, servers=options.servers or 0)
    return this_machine(workers=options.workers, servers=options.servers or 0)


def _check(options: argparse.Namespace) -> None:
    """Raise `UserError` for conflicting or invalid options."""
    if options.config is not None and (options.workers is not None or options.servers is not None):
        raise UserError("-w and -s cannot be combined with -c; change `workers` and `servers` in that file")
    if options.launcher == "slurm" and not options.print and (options.workers is not None or not in_job(os.environ)):
        raise UserError(
            "--launcher slurm uses the nodes of a Slurm job; run heturun under sbatch or salloc, without -w"
        )
    slurm_gives_hosts = options.print == "slurm" or (in_job(os.environ) and not options.print)
    if options.config is None and options.workers is None and not slurm_gives_hosts:
        near = did_you_mean(next(iter(options.command), ""), COMMANDS)
        raise UserError(
            f"no hosts given; before the command, pass -c FILE.yml, or -w N for N workers on this machine{near}"
        )
    if options.workers == 0 and options.listen is None:
        raise UserError("-w 0: expected at least one worker, unless hosts join with --invite FILE; try -w 4")
    if options.workers is not None and options.workers < 0:
        raise UserError(f"-w {options.workers}: expected at least one worker; try -w 4")
    if options.servers is not None and options.servers < 0:
        raise UserError(f"-s {options.servers}: expected 0 or more servers")
    check_limit("-w", options.workers or 0, MAX_PROCESSES_PER_HOST)
    check_limit("-s", options.servers or 0, MAX_PROCESSES_PER_HOST)
    if options.timeout is not None and not 0 < options.timeout < float("inf"):
        raise UserError(f"--timeout {options.timeout:g}: expected a positive number of seconds")
    check_limit("--timeout", options.timeout or 0, MAX_TIMEOUT_S)
    if options.grace is not None and not 0 <= options.grace < float("inf"):
        raise UserError(f"--grace {options.grace:g}: expected 0 or more seconds")
    check_limit("--grace", options.grace or 0, MAX_TIMEOUT_S)
    if options.identity is not None and not options.identity.is_file():
        raise UserError(f"-i {options.identity}: no such file; pass the private key, e.g. ~/.ssh/id_ed25519")
    for name in ("image", "volume", "pod_cpus", "pod_memory"):
        if getattr(options, name) is not None and options.print != "k8s":
            raise UserError(
                f"--{name.replace('_', '-')} has an effect only with --print k8s; add that option, or remove this one"
            )
    if not options.command:
        raise UserError("nothing to run; put the command after the options, e.g. python3 train_resnet.py")
    if options.trainer and options.launcher == "threads":
        raise UserError(
            "--launcher threads runs a single process, but --trainer needs one per worker; remove --launcher threads"
        )
    _check_listen(options)


def _check_listen(options: argparse.Namespace) -> None:
    if options.listen is None and options.relay:
        raise UserError("--relay needs a port for hosts to join on; pass --replan --listen PORT --key-file FILE")
    if options.listen is None and options.key_file is not None:
        raise UserError("--key-file has an effect only with --listen PORT; add that option, or remove this one")
    if options.listen is None:
        return
    if not 0 < options.listen < 65536:
        raise UserError(f"--listen {options.listen}: expected a port from 1 to 65535")
    if options.key_file is None:
        raise UserError("--listen needs --key-file FILE; heturun creates it, and admits only hosts that have a copy")
    if not options.replan:
        raise UserError("--listen needs --replan, which assigns work to the hosts that join; add it")


def _check_replan(options: argparse.Namespace) -> None:
    """Raise `UserError` for options that --replan does not support, or that need --replan when it is absent."""
    for name, seconds in (("--replan-after", options.replan_after), ("--wait-for-hosts", options.wait_for_hosts)):
        if seconds is not None and not options.replan:
            if name == "--replan-after":
                raise UserError(f"{name} has an effect only with --replan; add that option, or remove this one")
            if not options.max_restarts:
                raise UserError(
                    f"{name} has an effect only with --replan or --max-restarts; add one of them, or remove this option"
                )
        if seconds is not None and not 0 <= seconds < float("inf"):
            raise UserError(f"{name} {seconds:g}: expected 0 or more seconds")
        check_limit(name, seconds or 0, MAX_TIMEOUT_S)
    if not options.replan:
        return
    if options.launcher in ("mpi", "slurm", "threads"):
        raise UserError(f"--replan cannot be used with --launcher {options.launcher}; remove --launcher")
    if options.print:
        raise UserError(f"--replan cannot be combined with --print {options.print}; use --max-restarts instead")


def _check_pipelines(options: argparse.Namespace, pipelines: int) -> None:
    if options.listen is not None:  # hosts that join may bring the missing pipelines
        pipelines = max(pipelines, options.min_replicas or 0)
    if options.min_replicas is not None and not 1 <= options.min_replicas <= pipelines:
        raise UserError(
            f"--min-replicas {options.min_replicas}: expected 1 to {pipelines}, the number of pipelines in this job"
        )
    if (options.max_restarts or 0) < 0:
        raise UserError(f"--max-restarts {options.max_restarts}: expected 0 or more")


def _given_environment(given: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that `--env` sets or forwards."""
    variables: dict[str, str] = {}
    for text in given:
        name, separator, value = text.partition("=")
        if re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name) is None:
            raise UserError(f"--env {text}: {name!r} is not a valid variable name; write NAME or NAME=VALUE")
        if not separator and name not in environ:
            raise UserError(f"--env {name}: the variable is not set on this host; write --env {name}=VALUE")
        variables[name] = value if separator else environ[name]
    return variables
