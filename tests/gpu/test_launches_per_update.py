"""What one update of a preset launches beside its forward and backward passes, and how often it waits for the GPU.

The GPU idles while the host launches small kernels, so these counts decide what a comparison of synchronisers times.
The jobs run at full size on the CUDA stand-in, as 2 stages x 2 pipelines with the accumulation of the README's cluster.
"""

from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

import pytest

from pipeline.stage.stage import Stage
from tests.conftest import search, thorough
from tests.cuda_stand_in import counts, run_ranks
from tests.cuda_stand_in.recipes import Job, Rank

ACCUMULATE = 8
UPDATES = 7  # four are measured, and so one round of local SGD
UNMEASURED_UPDATES = 2  # they create the optimiser's and the synchroniser's state
MAX_LAUNCHES = 200
MAX_POWERSGD_LAUNCHES = 700
PRESETS = {"resnet50-imagenet": ("resnet", 64, "9,9"), "bert-wikipedia": ("bert", 128, "7,7")}
MAX_WAITS = {
    "--pipeline pipedream": 10,
    "--pipeline pipedream --preduce": 10,
    "--pipeline pipedream --adpsgd": 10,
    "--pipeline pipedream --local-sgd": 10,
    "--pipeline pipedream --sync ef_sgd --compressor int8": 10,
    "--pipeline pipedream --sync powersgd": 10,
    "--pipeline hetpipe": 100,  # each slice for the servers is copied to the host
}
EACH_SYNCHRONISER_ONCE = [
    *("resnet*pipedream", "resnet*adpsgd", "resnet*powersgd", "resnet*hetpipe"),
    *("bert*preduce", "bert*local-sgd", "bert*int8"),
]


class PerUpdate(NamedTuple):
    launches: float
    waits: float


def launched() -> float:
    now = counts()
    return now.kernels + now.library_calls + now.copies


@dataclass
class CountingRank(Rank):
    """Notes the process's totals before each forward, and the launches of each pass."""

    totals: list[tuple[float, float]] = field(default_factory=list)
    forwards: list[float] = field(default_factory=list)
    backwards: list[float] = field(default_factory=list)

    def _observe(self) -> None:
        forward = Stage.forward
        backward = Stage.backward

        def counted_forward(*args, **options):
            before = launched()
            self.totals.append((before, counts().synchronisations))
            result = forward(*args, **options)
            self.forwards.append(launched() - before)
            return result

        def counted_backward(*args, **options):
            before = launched()
            result = backward(*args, **options)
            self.backwards.append(launched() - before)
            return result

        Stage.forward = counted_forward
        Stage.backward = counted_backward

    def _report(self) -> PerUpdate | None:
        """Return the means, or None if another pipeline has taken nearly all batches."""
        at_updates = self.totals[UNMEASURED_UPDATES * ACCUMULATE :: ACCUMULATE]
        updates = len(at_updates) - 1
        if updates < 1:
            return None
        launches, waits = ((last - first) / updates for first, last in zip(at_updates[0], at_updates[-1], strict=True))
        # What a pass launches only once per update, or another thread meanwhile, is not in the medians. The first
        # backward of an update is the cheapest, since it adds to no gradient.
        passes = ACCUMULATE * median(self.forwards) + (ACCUMULATE - 1) * median(self.backwards) + min(self.backwards)
        return PerUpdate(launches - passes, waits)


@search(except_cases=EACH_SYNCHRONISER_ONCE)
@thorough
@pytest.mark.integration
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize("synchroniser", MAX_WAITS)
@pytest.mark.parametrize("preset", PRESETS)
def test_an_update_launches_and_waits_little_beside_its_passes(tmp_path, preset, synchroniser):
    script, batch_size, partition = PRESETS[preset]
    global_batch = 2 * ACCUMULATE * batch_size
    flags = (
        f"--preset {preset} {synchroniser} --placement 2x2 --partition {partition} --global-batch {global_batch} "
        "--validate-every 0 --no-plots --heartbeat-timeout 120"
    )
    job = Job(script=script, flags=flags.split(), stages=2, samples=UPDATES * global_batch, measured=range(0))
    preload = ("train_bert", "pipeline.zoo.bert") if script == "bert" else ()
    reports = run_ranks(4, CountingRank.run, CountingRank(job, tmp_path), preload=preload, timeout_s=280)
    measured = [report for report in reports if report is not None]
    print(preset, synchroniser, measured)
    assert len(measured) >= 2
    max_launches = MAX_POWERSGD_LAUNCHES if "powersgd" in synchroniser else MAX_LAUNCHES
    assert 0 < max(report.launches for report in measured) <= max_launches
    assert max(report.waits for report in measured) <= MAX_WAITS[synchroniser]
