"""Lend this machine to a job that has --invite or --listen. COMMAND runs here, in this directory and environment."""

import os
import shlex
import shutil
import socket
import sys
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path

from heturun.commands.parser import add_trainer_option, subcommand_parser, with_python, worker_command
from heturun.commands.run import working_directory
from heturun.launch.cluster_config import this_machine
from heturun.launch.hosts import num_gpus
from heturun.launch.process_plan import common_environment, shown
from heturun.launch.script_options import ScriptOptions, with_early_import, without_layout_flags
from heturun.launch.supervisor.attempts import private_folder
from heturun.launch.supervisor.status_server import serve_status
from heturun.replan.host.assignment import HostConfig
from heturun.replan.host.exports import check_target
from heturun.replan.host.keys import read_key
from heturun.replan.host.service import WAIT_S, HostService, ServiceOptions
from heturun.replan.invitation import read_address
from pipeline.cluster.secure.channel import split_address
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.core.extra_arguments import NO_STANDBY, USER_ARGS, arguments_in
from pipeline.core.io.formatting import plural
from pipeline.core.limits import MAX_PROCESSES_PER_HOST, check_limit
from pipeline.core.options.argparser import Parser
from pipeline.errors import UserError

USAGE = "heturun join (INVITATION | HOST:PORT --key-file FILE) [options] -- COMMAND..."
EPILOG = """examples:
  heturun -w 1 --invite job.invite --trainer python3 sft.py                        on one PC
  heturun join job.invite --export tuned --trainer -- python3 sft.py               on another, with a copy of the file
  heturun -w 2 --replan --listen 7000 --key-file job.key python3 train.py          on w0
  heturun join w0:7000 --key-file job.key -- python3 train.py --data /mnt/data     on any host with a copy of the key

COMMAND must have the job's model, data and options; its paths may differ. The launcher chooses the layout.
If the launcher has --relay, this host needs no open port: use the launcher's public address and mapped port.
This host may start before the launcher, and waits for a new one if that is stopped or lost.
SIGTERM or a closed terminal makes this host leave after a snapshot, and Ctrl-C makes it leave immediately.
"""


def parser() -> Parser:
    """Return the parser for the arguments before `--`."""
    result = subcommand_parser("join", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = result.add_argument
    add("launcher", metavar="INVITATION", help="a copy of the launcher's --invite file, or HOST:PORT of its --listen")
    add("--key-file", type=Path, metavar="FILE", help="with HOST:PORT: a copy of the launcher's key file")
    add("--export", type=Path, metavar="DIR", help="receive the trained weights in DIR when the job finishes")
    add("-w", "--workers", type=int, metavar="N", help="workers to offer (default: one per GPU, or one on the CPU)")
    add(
        "--interface",
        metavar="NAME",
        help="network interface for traffic with the other hosts (default: the one used to reach the launcher)",
    )
    add(
        "--wait-for-launcher",
        type=float,
        metavar="S",
        help=f"seconds to wait for a launcher, at the start and after losing one (default: {WAIT_S:g})",
    )
    add(
        "--no-standby",
        action="store_true",
        help="start every worker as a fresh process, not as a fork with preloaded libraries",
    )
    add_trainer_option(result)
    return result


def main(argv: Sequence[str]) -> int:
    """Serve the job; return 0 if it has finished or this host has left, 1 if --export has failed, 2 if refused."""
    at = argv.index("--") if "--" in argv else len(argv)
    (options, unknown) = parser().parse_known_args(argv[:at])
    command = argv[at + 1 :]
    _check(options, unknown, command)
    address, key = _address_and_key(options)
    config = _config(options, command)
    dialling = ServiceOptions(launcher=address)
    if options.wait_for_launcher is not None:
        dialling = replace(dialling, wait_s=options.wait_for_launcher, waits_for_name=True)
    if options.export is not None:
        check_target(options.export)
        dialling = replace(dialling, export=str(options.export.absolute()))
    service = HostService(config, dialling, key, _note)
    service.handle_signals()
    with private_folder() as folder:
        serve_status(folder, command, partial(service.status.view, shown(command)))
        end = service.run()
    text = end.text
    status = end.status
    if options.export is not None and service.export_problem is None:
        text += f"; the trained weights are in {options.export}"
    elif options.export is not None and end.finished:
        text += f", but no weights were written to {options.export}: {service.export_problem}"
        status = 1
    if service.directory.is_dir():
        text += f"; the job's snapshots remain in {service.directory}"
    _note(text)
    return status


def _address_and_key(options: Namespace) -> tuple[str, bytes]:
    """Return where the launcher is, and the job's key; raise `UserError` unless the options give both."""
    if options.key_file is not None:
        _check_address(options.launcher, "with the port of the launcher's --listen, as in w0:7000")
        return options.launcher, read_key(options.key_file, remedy="copy the launcher's --key-file to this host")
    path = Path(options.launcher)
    if not os.path.lexists(path) and options.launcher.rpartition(":")[2].isdigit():
        raise UserError(
            f"{options.launcher} needs --key-file FILE, a copy of the launcher's key file; or pass its --invite file"
        )
    remedy = "copy the launcher's --invite file to this host"
    endpoint = read_address(path, option="invitation", remedy=remedy)
    if endpoint is None:
        raise UserError(f"invitation {path}: expected heturun-invite/HOST:PORT/KEY, with a 64-digit hex key; {remedy}")
    _check_address(endpoint.address, f"in {path}; {remedy}")
    return endpoint.address, read_key(path, remedy=remedy, option="invitation")


def _check_address(address: str, remedy: str) -> None:
    try:
        host, port = split_address(address)
        host.encode("idna")
    except ValueError:
        port = 0
    if not 0 < port < 65536:
        raise UserError(f"{address}: expected HOST:PORT, {remedy}")


def _note(line: str) -> None:
    # Unbuffered: a line left in the buffer of a closed terminal would change the exit status.
    with suppress(OSError):
        os.write(2, f"heturun: {line}\n".encode(errors="replace"))


def _check(options: Namespace, unknown: Sequence[str], command: Sequence[str]) -> None:
    if unknown and command:
        raise UserError(
            f"heturun join does not accept {unknown[0]}; pass it to the launcher, or put it in the command after --"
        )
    if unknown or not command:
        problem = f"unexpected argument {unknown[0]}" if unknown else "nothing to run"
        raise UserError(f"{problem}; put the command after --, e.g. -- python3 train_resnet.py")
    if options.workers is not None and options.workers < 1:
        raise UserError(f"-w {options.workers}: expected at least one worker; try -w 4")
    check_limit("-w", options.workers or 0, MAX_PROCESSES_PER_HOST)
    if options.wait_for_launcher is not None and not 0 <= options.wait_for_launcher < inf:
        raise UserError(f"--wait-for-launcher {options.wait_for_launcher:g}: expected 0 or more seconds")


def _config(options: Namespace, given: Sequence[str]) -> HostConfig:
    """Return this host's config: its command, the variables that a launcher would set, and the workers it offers."""
    given = with_python(options, given)
    command = worker_command(options, [word for word in given if word != "--replan"])
    command, moved = without_layout_flags(with_early_import(command))
    moved_arguments = {USER_ARGS: shlex.join([*arguments_in(os.environ, USER_ARGS), *moved])} if moved else {}
    cluster = this_machine(workers=1, servers=0)
    own_bin = os.path.dirname(sys.executable)
    env = common_environment(os.environ, cluster=cluster, given=moved_arguments, timeout_s=None, own_bin=own_bin)
    if options.no_standby:
        env[NO_STANDBY] = "1"
    if shutil.which(given[0], path=env["PATH"]) is None:
        raise UserError(f"cannot start {given[0]!r}: no such program; use the same training command as the launcher")
    gpus = 0 if ScriptOptions.parse(command, env).device == "cpu" else num_gpus(os.environ)
    workers = options.workers or gpus or 1
    if gpus and workers > gpus:
        raise UserError(
            f"-w {workers}: this host has {plural(gpus, 'GPU')}; use -w {gpus}, or --device cpu in the command"
        )
    tunnel = env.get(TUNNEL_VARIABLE) or None
    return HostConfig(
        name=socket.gethostname(),
        command=command,
        directory=working_directory(),
        env=env,
        workers=workers,
        gpus=min(gpus, workers),
        interface=options.interface or tunnel,
        tunnel=tunnel,
    )
