"""The probe that `heturun doctor` runs on every host: it replies to requests, one line of JSON each."""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from heturun.doctor.host_info import look
from heturun.doctor.link_benchmark import Responder, listen_on, measure
from heturun.launch.backends.launchers import isolated_command
from pipeline.selfcheck.scenarios import RESULT_MARK

MARK = "heturun-probe "  # prefixes every reply, since a shell's start-up files may print too


POLL_S = 0.05
MAX_ERROR_LENGTH = 400


class NcclReport(NamedTuple):
    """The result of the NCCL test on one host's ranks.

    Attributes:
        error: the first error; "" if all ranks have succeeded.
        network: NCCL's transport and interfaces, as `network_in` returns them.
        bytes_per_s: the first rank's bus bandwidth in an all-reduce; 0 if it has none.
    """

    error: str
    network: str = ""
    bytes_per_s: float = 0.0


def main() -> None:
    """Serve requests from stdin until it closes; the first line is the token for link tests."""
    token = bytes.fromhex(sys.stdin.readline().strip())
    for line in sys.stdin:
        request = json.loads(line)
        print(MARK + json.dumps(_reply(request, token)), flush=True)


def _reply(request: dict[str, Any], token: bytes) -> dict[str, Any]:
    kind = request.pop("type")
    if kind == "clock":
        return {"time": time.time()}
    if kind == "port":
        with listen_on(request["address"]) as free:
            return {"port": free.getsockname()[1]}
    if kind == "nccl":
        return run_ranks(**request)._asdict()
    if kind == "inventory":
        return take_inventory(**request)
    if kind == "link":
        try:
            return measure(request["address"], request["port"], token)._asdict()
        except OSError as error:
            return {"why": error.strerror or str(error)}
    connected = request.pop("connected") or _connected_by_ssh()
    facts = look(connected=connected, **request)
    port = 0
    if facts.address is not None:
        try:
            port = Responder(facts.address, token).port
        except OSError as error:
            facts = replace(facts, address=None, no_address=f"cannot listen on {facts.address}: {error.strerror}")
    return {"port": port, "facts": asdict(facts)}


def _connected_by_ssh() -> str:
    """Return the address by which ssh reached this host."""
    fields = os.environ.get("SSH_CONNECTION", "").split()  # client address and port, server address and port
    return fields[2] if len(fields) == 4 else "127.0.0.1"


def take_inventory(*, env: Mapping[str, str | None], directory: str, timeout_s: float) -> dict[str, Any]:
    """Return the fields of this host's `Inventory`. `env` has a job's variables; None unsets a variable."""
    variables = {name: value for name, value in {**os.environ, **env}.items() if value is not None}
    try:
        done = subprocess.run(
            [sys.executable, "-m", "heturun.preload", "-m", "pipeline.selfcheck.inventory"],
            cwd=directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired:
        return {"problem": f"torch did not list the GPUs within {timeout_s:g} s; check their driver"}
    except OSError as error:
        return {"problem": f"Python cannot start in {directory}: {error.strerror}"}
    for line in done.stdout.splitlines():
        if line.startswith(RESULT_MARK):
            return dict(json.loads(line.removeprefix(RESULT_MARK)))
    error_lines = done.stderr.strip().splitlines() or [f"exit status {done.returncode}"]
    return {"problem": f"listing the GPUs failed: {error_lines[-1][:MAX_ERROR_LENGTH]}"}


def run_ranks(
    ranks: Sequence[int], *, size: int, init_method: str | None, env: Mapping[str, str], timeout_s: int
) -> NcclReport:
    """Run the NCCL test as these ranks, one process each, on GPU 0, 1, ... of this host.

    Args:
        init_method: where the ranks meet, as torch.distributed spells it; None if all of them are on this host.
        env: variables to add to this process's environment.
    """
    with tempfile.TemporaryDirectory(prefix="heturun-") as directory:
        meeting = init_method or f"file://{directory}/store"
        running: dict[subprocess.Popen[bytes], Path] = {}
        logging = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET", "NCCL_DEBUG_FILE": f"{directory}/%p.nccl"}
        variables = {**os.environ, **env, **logging}
        try:
            for gpu, rank in enumerate(ranks):
                command = [
                    *isolated_command("pipeline.cluster.nccl_check"),
                    meeting,
                    *map(str, (rank, size, gpu, timeout_s)),
                ]
                log = Path(directory, f"{rank}.log")
                with log.open("wb") as output:
                    process = subprocess.Popen(
                        command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=variables
                    )
                running[process] = log
            error = _first_error(running, timeout_s)
        finally:
            for process in running:
                process.kill()
                process.wait()
        nccl_log = "".join(path.read_text(errors="replace") for path in Path(directory).glob("*.nccl"))
        first_output = Path(directory, f"{ranks[0]}.log").read_text(errors="replace")
    bandwidth = re.search(r"^all-reduce: (\d+) bytes/s", first_output, re.MULTILINE)
    return NcclReport(error, network_in(nccl_log), float(bandwidth[1]) if bandwidth else 0.0)


def network_in(log: str) -> str:
    """Return the transport that NCCL's log names, with its interfaces or adapters; "" if it names none.

    >>> network_in("NCCL INFO NET/Socket : Using [0]eth0:10.0.0.4<0>\\nNCCL INFO Using network Socket")
    'Socket via eth0'
    """
    taken = re.search(r"NCCL INFO Using network (.+)", log)
    if taken is None:
        return ""
    transport = taken[1].strip()
    for kind, listed in re.findall(r"NET/(IB|Socket) : Using(.*)", log):
        if transport.startswith(kind):  # a plug-in such as IBext lists its adapters as NCCL does
            devices = re.findall(r"\[\d+\]([^:\s]+)", listed)
            link = " (RoCE)" if "/RoCE" in listed else ""
            return f"{transport}{link} via {', '.join(devices)}"
    return transport


def _first_error(logs: Mapping[subprocess.Popen[bytes], Path], timeout_s: float) -> str:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        statuses = [process.poll() for process in logs]
        for gpu, (status, log) in enumerate(zip(statuses, logs.values(), strict=True)):
            if status:
                lines = log.read_text(errors="replace").strip().splitlines() or [f"exit status {status}"]
                return f"GPU {gpu}: {lines[-1][:MAX_ERROR_LENGTH]}"
        if None not in statuses:
            return ""
        time.sleep(POLL_S)
    return f"not finished after {timeout_s:g} s"
