"""Start this host's ranks of the NCCL test (pipeline/cluster/nccl_check.py) and collect the first failure."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from heturun.launch.backends.launchers import isolated_command

POLL_S = 0.05
MAX_ERROR_LENGTH = 400


def run_ranks(
    ranks: Sequence[int], *, size: int, init_method: str | None, env: Mapping[str, str], timeout_s: int
) -> str:
    """Run these ranks on GPU 0, 1, ... of this host; return the first error, or "" if all succeed.

    Args:
        init_method: where the ranks meet, as torch.distributed spells it; None if all of them are on this host.
        env: variables to add to this process's.
    """
    with tempfile.TemporaryDirectory(prefix="heturun-") as directory:
        meeting = init_method or f"file://{directory}/store"
        running: dict[subprocess.Popen[bytes], Path] = {}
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
                        command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env={**os.environ, **env}
                    )
                running[process] = log
            return _first_error(running, timeout_s)
        finally:
            for process in running:
                process.kill()
                process.wait()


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
