"""The report of the training check: a line for each scenario as it ends, then memory, warnings, errors and a total."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from heturun.compare.runner import last_line
from pipeline.core.gpu_setup_errors import missing_compiler
from pipeline.core.io.formatting import plural
from pipeline.placement import Device, Placement
from pipeline.selfcheck.scenarios import RESULT_MARK, SCENARIOS

PASSED = "passed"
FAILED = "FAILED"
NOT_TRIED = "not tried"
EXCERPT_LINES = 80
MAX_AGE = 1.5  # in updates; at 2, the host is a whole update ahead of its GPU
_TITLE_WIDTH = max(len(scenario.help) for scenario in SCENARIOS.values())


class Report:
    """Prints the verdicts as they come.

    Attributes:
        pending: the scenarios that have no verdict yet, in their order.
        batch_s: the seconds per batch of the timed scenarios that have passed.
        measurements: the lines on speed.
    """

    def __init__(self, devices: Sequence[Device]) -> None:
        self.pending = list(SCENARIOS)
        self.batch_s: dict[str, float] = {}
        self._devices = devices
        self._counts = Counter[str]()
        self._peak_bytes = Counter[str]()  # peak memory of each GPU
        self._other_contexts: dict[str, list[int] | None] = {}  # each GPU's contexts on other GPUs
        self.measurements: list[str] = []
        self._warnings: list[str] = []
        self._output: list[str] = []  # the workers' lines since the last verdict
        self._excerpts: list[str] = []
        self._partial_line = ""

    @property
    def has_passed(self) -> bool:
        return self._counts[PASSED] > 0 and self._counts[FAILED] == 0

    def add(self, verdict: str, title: str, detail: str) -> None:
        """Print and count one line."""
        self._counts[verdict] += 1
        print(f"{verdict:<9}  {title:<{_TITLE_WIDTH}}  {detail}", flush=True)

    def add_scenario(self, verdict: str, name: str, detail: str) -> None:
        self.pending.remove(name)
        self._output.clear()
        self.add(verdict, SCENARIOS[name].help, detail)

    def add_crash(self, status: int) -> None:
        """Attribute the end of a launch to the scenario that was running."""
        error = last_line("\n".join(self._output))
        detail = f"status {status}: {error}"
        if self.pending:
            self._keep_output(SCENARIOS[self.pending[0]].help)
            self.add_scenario(FAILED, self.pending[0], detail)
        else:
            self._keep_output("ending the job")
            self.add(FAILED, "ending the job", detail)

    def read(self, text: str) -> None:
        """Take in more of a launch's output, which may end within a line."""
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in lines:
            _, mark, message = line.partition(RESULT_MARK)
            if mark:
                self._handle(json.loads(message))
                continue
            self._output.append(line)
            warning = line.partition("warning: ")[2]
            if warning and warning not in self._warnings:
                self._warnings.append(warning)

    def _handle(self, message: Mapping[str, Any]) -> None:
        if "gpu" in message:
            gpu = message["gpu"]
            self._peak_bytes[gpu] = max(self._peak_bytes[gpu], message["peak_bytes"])
            self._other_contexts[gpu] = message["other_contexts"]
            return
        name = message["scenario"]
        scenario = SCENARIOS[name]
        if "reference_error" in message:
            self._keep_output(scenario.help)
            error = message["reference_error"]
            self.add_scenario(FAILED, name, f"it fails without heturun too: {missing_compiler(error) or error}")
            return
        if message.get("measurement"):
            self.measurements.append(message["measurement"])
        layout = scenario.layout(self._devices)
        if message.get("age") is not None:
            self._add_age(message["age"], layout)
        difference = message["difference"]
        detail = f"{layout.num_stages}x{layout.num_pipelines}, off by {difference:.1e} (limit {scenario.tolerance:g})"
        if difference <= scenario.tolerance:
            self.add_scenario(PASSED, name, detail)
            if message.get("batch_s"):
                self.batch_s[name] = message["batch_s"]
        else:
            self.add_scenario(FAILED, name, f"{detail} in {message['tensor']}")

    def _add_age(self, age: float, layout: Placement) -> None:
        """Report the age of the averages. Shared devices, busy CPUs or a network may delay rounds without any fault."""
        self.measurements.append(f"median staleness of partial reduce, in updates: {age:g}; the simulator assumes 1")
        devices = [worker.device for worker in layout.workers()]
        has_own_gpus = all(device.kind == "gpu" and not device.shared for device in devices)
        if age > MAX_AGE and has_own_gpus and len(layout.hosts) == 1:
            self._warnings.append(
                f"partial reduce's averaged weights are {age:g} updates old (expected at most {MAX_AGE} here), "
                "so --preduce will learn less per sample; increase --accumulate, or pass --no-overlap-sync"
            )

    def _keep_output(self, title: str) -> None:
        self._excerpts += ["", f"--- last output of {title}", *self._output[-EXCERPT_LINES:]]

    def finish(self, seconds: float) -> None:
        """Print what follows the verdicts."""
        lines = list(self.measurements)
        for gpu, peak_bytes in sorted(self._peak_bytes.items()):
            contexts = self._other_contexts[gpu]
            others = "unknown" if contexts is None else ", ".join(map(str, contexts))
            lines.append(f"{gpu}: peak memory {peak_bytes / 1e6:.0f} MB; contexts on other GPUs: {others or 'none'}")
        lines += [f"warning: {warning}" for warning in self._warnings]
        lines += self._excerpts
        total = ", ".join(f"{self._counts[verdict]} {verdict.lower()}" for verdict in (PASSED, FAILED, NOT_TRIED))
        gpus = plural(len(self._peak_bytes), "GPU") if self._peak_bytes else "no GPU"
        lines += [
            "",
            f"{total}, in {seconds:.0f} s; {gpus} trained. To report this, attach the full output to an issue.",
        ]
        print(*lines, sep="\n", flush=True)
