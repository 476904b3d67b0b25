"""One rank under `heturun --ddp`: learn the rendezvous address, then exec the program. Does not import torch.

    rank 0        picks a free port on its address ──► publishes both through the launcher
    all ranks                                      ◄── MASTER_ADDR, MASTER_PORT

torch's own store listens on all addresses. So on one machine, a child of rank 0 serves the store on a socket that is
bound to MASTER_ADDR, and all ranks are its clients, as they are of torchrun's agent.

The program does not get the launcher's address, so heturun's own API treats the program as a worker of torchrun.
"""

import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import MutableMapping
from contextlib import suppress
from functools import partial

from heturun.agent.main import explain_spawn_error, prepare_worker
from heturun.worker.program import check_interpreter
from pipeline.cluster.exit_handler import ERROR_STATUS, USER_STATUS
from pipeline.cluster.interfaces import choose_address, networks, set_interface
from pipeline.cluster.launcher_client import LauncherClient
from pipeline.cluster.secure.channel import join_address, split_address
from pipeline.cluster.signals import PREEMPTION_SIGNALS
from pipeline.cluster.tunnel import bind_to_tunnel
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.python_command import DDP_ENTRY, is_python, module_of
from pipeline.errors import UserError

MEETING = "ddp store"  # key under which rank 0 publishes MASTER_ADDR and MASTER_PORT
# Below the ephemeral ports, which any connection could take before the program has imported torch and listens.
PORTS = range(20000, 30000)
TRIED_PORTS = 100
NOT_STARTED_STATUS = 127  # a shell's status for a command that is not found
STORE_SERVER = (
    "import signal, sys; from torch.distributed import TCPStore; host, port, listener = sys.argv[1:]; "
    "store = TCPStore(host, int(port), is_master=True, wait_for_workers=False, master_listen_fd=int(listener)); "
    "signal.pause()"
)


def main() -> int:
    """Replace this process by the command in its arguments; return an exit status only if the command cannot start."""
    command = sys.argv[1:]
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:  # Ctrl-C before the program runs needs no traceback
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        if is_python(command[0]) and module_of(command) == DDP_ENTRY:
            check_interpreter(command[0], DDP_ENTRY)
        programs_python = shutil.which(command[0]) if is_python(command[0]) else None
        _meet(os.environ, python=programs_python or sys.executable)
    except (UserError, ConnectionError) as error:
        print(f"heturun: {error}", file=sys.stderr)
        return USER_STATUS if isinstance(error, UserError) else ERROR_STATUS
    del os.environ["HETURUN_CONTROL"]
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores both, and a shell script would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"heturun: {explain_spawn_error(error, command, os.getcwd())}", file=sys.stderr)
    return NOT_STARTED_STATUS


def _meet(environment: MutableMapping[str, str], *, python: str) -> None:
    """Set the address of the store, unless the user has set it, and the interfaces of Gloo and NCCL."""
    bind_to_tunnel(environment)
    here = networks()
    one_host = environment["GROUP_WORLD_SIZE"] == "1"
    address = choose_address(environment, here, one_host=one_host, towards=None)
    set_interface(environment, address, here)
    # Under "True", rank 0 never serves a store, so a program that sets a port of its own would hang. Only torch's C++
    # code understands "true": rank 0 then tries to serve, and becomes a client if MASTER_PORT is taken.
    environment["TORCHELASTIC_USE_AGENT_STORE"] = "true" if one_host else "False"

    meeting = None
    if environment["RANK"] == "0" and one_host:
        meeting = _start_store(python, environment.get("MASTER_ADDR", address), environment.get("MASTER_PORT", "0"))
    elif environment["RANK"] == "0":
        meeting = join_address(address, _free_port(address))
    control = LauncherClient.from_environment()
    assert control is not None
    if meeting is not None:
        control.publish(MEETING, meeting)
    meeting = control.lookup(MEETING, timeout_s=MAX_TIMEOUT_S)  # the launcher ends a job whose rank 0 does not start
    control.close()
    host, port = split_address(meeting)
    environment.setdefault("MASTER_ADDR", host)
    environment.setdefault("MASTER_PORT", str(port))


def _start_store(python: str, host: str, port: str) -> str:
    """Start the store's server, which ends with this process, and return its address."""
    try:
        listener = socket.create_server((host, int(port)), family=_family(host), backlog=socket.SOMAXCONN)
    except (OSError, ValueError, OverflowError) as error:
        raise UserError(f"cannot listen on {host}, port {port}: {error}; correct MASTER_ADDR or MASTER_PORT") from None
    with listener:
        bound_port = listener.getsockname()[1]
        subprocess.Popen(
            [os.path.abspath(python), "-c", STORE_SERVER, host, str(bound_port), str(listener.fileno())],
            cwd="/",  # where no file of the user's can shadow a module
            pass_fds=[listener.fileno()],
            start_new_session=True,
            preexec_fn=partial(prepare_worker, PREEMPTION_SIGNALS),  # the ranks may need the store while they save
        )
    return join_address(host, bound_port)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _free_port(address: str) -> int:
    """Return a port that is free on all addresses of this address's family, since torch listens on all of them."""
    for port in random.sample(PORTS, TRIED_PORTS):
        with suppress(OSError), socket.create_server(("", port), family=_family(address)):
            return port
    raise UserError(f"found no free port from {PORTS[0]} to {PORTS[-1]}; set one with --env MASTER_PORT=PORT")
