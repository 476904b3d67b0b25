"""Start a coordinator or parameter server on this host when heturun is not there to do it."""

import os
import select
import subprocess
import sys
from pathlib import Path

from pipeline.cluster.signals import helper_environment
from pipeline.errors import PeerLost

START_S = 60.0  # timeout for the process to print its address


def spawn(module: str, what: str, key: bytes, address: str) -> tuple[subprocess.Popen[bytes], str]:
    """Run `python -m module`, which prints `NAME HOST:PORT`; return the process and that address.

    The process gets the job's key in its environment and exits when its stdin closes. `what` names it in errors.

    Raises:
        PeerLost: the process exited or did not print its address in time.
    """
    here = str(Path(__file__).resolve().parents[2])
    path = os.pathsep.join(filter(None, (here, os.environ.get("PYTHONPATH"))))
    inherited = {name: value for name, value in os.environ.items() if name != "HETURUN_CONTROL"}
    process = subprocess.Popen(
        [sys.executable, "-m", module, "--address", address, "--until-eof"],
        env={**inherited, **helper_environment(), "HETURUN_KEY": key.hex(), "PYTHONPATH": path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None and process.stdout is not None
    os.register_at_fork(after_in_child=process.stdin.close)  # else a fork that outlives this process holds the pipe
    ready, _, _ = select.select([process.stdout], [], [], START_S)
    fields = process.stdout.readline().split() if ready else []
    if len(fields) != 2:
        process.kill()
        why = f"exited with status {process.wait()}" if ready else f"printed no address within {START_S:g} s"
        raise PeerLost(f"{what} failed to start on {address}: it {why}; see its output above")
    return process, fields[1].decode()
