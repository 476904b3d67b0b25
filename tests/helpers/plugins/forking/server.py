"""The tests' fork server: `python -m tests.helpers.plugins.forking.server SOCKET OWNER_PID [MODULE ...]`.

It imports the modules, then forks a child for each proxy that connects to SOCKET, until process OWNER_PID ends or the
socket's directory is removed. It reports each script's CPU time, or why it declined the script, as a cost event.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import os
import shutil
import sys
import threading
import time
from pathlib import Path

from pipeline.cluster.standby.server import Call, ForkServer, Request, become, run_program
from pipeline.core.system_calls import pidfd_open
from pipeline.train.script_exit import finalise_script
from tests.helpers.fast_exit import skip_collection_at_exit
from tests.helpers.plugins.forking import hosts, proxy
from tests.helpers.plugins.forking.site import cost_events


def serve(address: Path, owner: int) -> Call:
    """Fork for the proxies. Returns only in a fork."""
    expected = proxy.fingerprint()
    server = ForkServer(address, pidfd_open(owner), on_exit=_report_cost)
    while (call := server.next_call()) is not None:
        differences = _differences(call.request["fingerprint"], expected)
        caller = hosts.caller_of(call.connection)
        if differences:
            cost_events.append(cost_events.DECLINED, ascii(differences), test=_test_of(call.request))
            server.decline(call, ascii(differences))
        elif server.fork(call):
            if hosts.is_on_another_host(call.request["fingerprint"]):
                hosts.enter(caller)
            return call
    for fork in list(server._forks):
        server._reap(fork, kill=True)
    shutil.rmtree(address.parent, ignore_errors=True)  # a killed owner cannot
    os._exit(0)


def _differences(fingerprint: set, expected: set) -> set:
    """Return the properties that keep this server from forking for a proxy."""
    harmless = hosts.HOST_PROPERTIES if hosts.is_on_another_host(fingerprint) else ()
    return {entry for entry in fingerprint ^ expected if not str(entry).startswith(harmless)}


def _test_of(request: Request) -> str:
    return request["environment"].get(cost_events.CURRENT_TEST.encode(), b"").decode()


def _report_cost(request: Request, cpu_s: float) -> None:
    cost_events.append(cost_events.CPU_SECONDS, cpu_s, test=_test_of(request))


def exit_without_teardown() -> None:
    """Exit with status 0 as the interpreter does, except for freeing its objects, which is slow."""
    threading._shutdown()
    atexit.unregister(finalise_script)  # it would copy the pages of all objects
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(ValueError):  # closed
            stream.flush()
    mpi = sys.modules.get("mpi4py.MPI")
    if mpi is not None and mpi.Is_initialized() and not mpi.Is_finalized():
        mpi.Finalize()
    ctypes.CDLL(None).fflush(None)
    os._exit(0)


def main() -> None:
    address, owner, *modules = sys.argv[1:]
    environment = dict(os.environ)
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()
    skip_collection_at_exit()
    gc.enable()
    cost_events.append(cost_events.CPU_SECONDS, time.process_time())
    if "torch" in sys.modules and sys.modules["torch"].cuda.is_available():
        return  # CUDA does not survive a fork
    set_by_imports = dict(os.environ.items() - environment.items())
    os.environ.clear()
    os.environ.update(environment)
    own_network = os.readlink("/proc/self/ns/net")
    call = serve(Path(address), int(owner))
    become(call.request, call.files)
    hub_settings = sys.modules.get("huggingface_hub.constants")
    if hub_settings and own_network not in call.request["fingerprint"]:
        importlib.reload(hub_settings)  # another host has another home directory, and may be offline
    if torch := sys.modules.get("torch"):
        ctypes.CDLL(f"{torch.__path__[0]}/lib/libc10.so")._ZN3c1011initLoggingEv()  # reads TORCH_CPP_LOG_LEVEL again
    for name, value in set_by_imports.items():
        os.environ.setdefault(name, value)
    try:
        run_program()
    except SystemExit as stop:
        if stop.code not in (None, 0):
            raise
    exit_without_teardown()


if __name__ == "__main__":
    main()
