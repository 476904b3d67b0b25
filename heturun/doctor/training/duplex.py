"""The trial of --nccl-duplex: repeats one scenario with that option. Its outcome never fails the check."""

import json
from collections.abc import Callable

from heturun.compare.runner import last_line
from heturun.launch.supervisor.faults import NCCL_TIMEOUT
from pipeline.core.nccl_kernels import DUPLEX_REMEDY
from pipeline.selfcheck.scenarios import DUPLEX_SCENARIO, RESULT_MARK, SCENARIOS

LIMIT_S = 180
MIN_GAIN = 1.03  # a smaller speed-up may be noise
SUBJECT = "an NCCL communicator per direction"  # the option itself is named only if it is worth giving


class TrialOverdue(Exception):
    """Raised into the running launch, which then ends its processes."""


class DuplexTrial:
    """Collects the trial's output until its time is up, and judges it.

    Args:
        default_s: the scenario's seconds per batch without the option.
    """

    def __init__(self, default_s: float, clock: Callable[[], float]) -> None:
        self._default_s = default_s
        self._clock = clock
        self._deadline = clock() + LIMIT_S
        self._output = ""

    def read(self, text: str) -> None:
        """Take in more of the launch's output; raises TrialOverdue after the time limit."""
        self._output += text
        if self._clock() > self._deadline:
            raise TrialOverdue

    def describe(self, status: int | None) -> str:
        """Return the line for the report, given the launch's exit status, or None if it was overdue."""
        if status is None or DUPLEX_REMEDY in self._output or NCCL_TIMEOUT.search(self._output):
            return f"{SUBJECT} hung, and was killed; this mode is off by default"
        messages = [
            json.loads(line.partition(RESULT_MARK)[2]) for line in self._output.split("\n")[:-1] if RESULT_MARK in line
        ]
        results = [message for message in messages if "difference" in message]
        if status or not results:
            return f"{SUBJECT} exited with status {status}: {last_line(self._output)}; this mode is off by default"
        (result,) = results
        if result["difference"] > SCENARIOS[DUPLEX_SCENARIO].tolerance:
            return (
                f"{SUBJECT} produced different weights, off by {result['difference']:.1e}; this mode is off by default"
            )
        times = f"{1e3 * result['batch_s']:.1f} ms per batch of the float16 ResNet, against {1e3 * self._default_s:.1f}"
        if result["batch_s"] * MIN_GAIN < self._default_s:
            return f"--nccl-duplex was faster: {times}; benchmark your own job with it"
        return f"{SUBJECT} was no faster than the default: {times}"
