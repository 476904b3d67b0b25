"""The scenarios of `heturun doctor --train`, and their layouts on a list of devices."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import cycle, islice
from typing import Literal

from pipeline.core.registry import RegistryEntry
from pipeline.core.tested_versions import TESTED_VERSIONS
from pipeline.placement import Device, Placement

RESULT_MARK = "heturun-check "  # precedes the JSON in a line of output that is meant for the launcher
MICROBATCHES = 2
DUPLEX_SCENARIO = "channels-last"  # runs once more at the end, with --nccl-duplex
# Library -> its oldest release that the scenarios work with, as in the extras of pyproject.toml.
OLDEST_VERSIONS = {name: TESTED_VERSIONS[name][0] for name in ("transformers", "accelerate", "peft", "trl")}
OLDEST_VERSIONS["bitsandbytes"] = "0.51"
_TRAINER = ("transformers", "accelerate")
_QLORA = ("accelerate", "peft", "bitsandbytes")


@dataclass(frozen=True, kw_only=True)
class Scenario(RegistryEntry):
    """One comparison; `entry_point` names its `Experiment`.

    Attributes:
        spreads_over: whether the scenario needs several stages, several replicas, or both.
        tolerance: the largest result of `experiment.largest_difference` that passes.
        libraries: the libraries in `OLDEST_VERSIONS` that the scenario needs.
    """

    spreads_over: Literal["stages", "replicas", "both"] = "stages"
    tolerance: float = 1e-3
    libraries: tuple[str, ...] = ()
    needs_gpus: bool = False
    needs_one_host: bool = False

    def layout(self, devices: Sequence[Device]) -> Placement:
        """Return a layout on all of `devices`. Rank r has device r; further ranks share them in the same order."""
        workers = max(len(devices), 2)
        if self.spreads_over == "replicas":
            stages = 1
        elif self.spreads_over == "stages":
            stages = next(divisor for divisor in range(2, workers + 1) if workers % divisor == 0)
        else:
            stages = 2
            workers = max(workers + workers % 2, 4)
        is_shared = workers > len(devices)
        by_rank = [replace(device, shared=is_shared) for device in islice(cycle(devices), workers)]
        return Placement.of_pipelines("check", [by_rank[first : first + stages] for first in range(0, workers, stages)])


SCENARIOS = {
    # These three are first, since they may need further workers, which then leave.
    "preduce": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:PartialReduce",
        help="PipeDream with blocking partial reduce",
        spreads_over="both",
    ),
    "overlap-sync": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:OverlappedPartialReduce",
        help="partial reduce with --overlap-sync",
        spreads_over="both",
    ),
    "adpsgd": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:AdPsgd", help="PipeDream with AD-PSGD", spreads_over="both"
    ),
    "preduce-busy": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:BusyPartialReduce",
        help="partial reduce in chunks, while the devices keep computing",
        spreads_over="replicas",
    ),
    "preduce-int8": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:Int8PartialReduce",
        help="partial reduce in int8",
        spreads_over="replicas",
        tolerance=0.01,
    ),
    "adpsgd-int8": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:Int8AdPsgd",
        help="AD-PSGD in int8",
        spreads_over="replicas",
        tolerance=0.01,
    ),
    "pipedream": Scenario(entry_point="pipeline.selfcheck.asynchronous:PipeDream", help="PipeDream's stale weights"),
    "trial-step": Scenario(
        entry_point="pipeline.selfcheck.asynchronous:TrialStep", help="PipeDream with --predict-weights", tolerance=1e-4
    ),
    "graphs": Scenario(
        entry_point="pipeline.selfcheck.graphs:CudaGraphs",
        help="CUDA graphs against eager passes",
        tolerance=1e-4,
        needs_gpus=True,
    ),
    "overlap": Scenario(entry_point="pipeline.selfcheck.overlap:Overlap", help="PipeDream with --extra-in-flight"),
    "resnet": Scenario(entry_point="pipeline.selfcheck.images:ResNet", help="fit: ResNet, loader processes"),
    DUPLEX_SCENARIO: Scenario(
        entry_point="pipeline.selfcheck.images:ChannelsLastResNet",
        help="fit: channels-last ResNet in float16",
        tolerance=0.03,
        needs_gpus=True,
    ),
    "1f1b": Scenario(entry_point="pipeline.selfcheck.with_fit:Fit", help="fit: 1F1B"),
    "allreduce": Scenario(
        entry_point="pipeline.selfcheck.with_fit:Fit", help="fit: all-reduce", spreads_over="replicas"
    ),
    "allreduce-bf16": Scenario(
        entry_point="pipeline.selfcheck.with_fit:Bfloat16AllReduce",
        help="fit: all-reduce in bf16",
        spreads_over="replicas",
        tolerance=0.05,
    ),
    "allreduce-int8": Scenario(
        entry_point="pipeline.selfcheck.with_fit:Int8AllReduce",
        help="fit: all-reduce in int8",
        spreads_over="replicas",
        tolerance=0.05,
    ),
    "ddp-hook": Scenario(
        entry_point="pipeline.selfcheck.with_ddp:DdpHook",
        help="DDP: the int8 hook, unequal batch sizes",
        spreads_over="replicas",
        tolerance=0.05,
    ),
    "v": Scenario(entry_point="pipeline.selfcheck.with_fit:ChunkedV", help="fit: V schedule, chunked loss"),
    "bfloat16": Scenario(
        entry_point="pipeline.selfcheck.with_fit:Bfloat16", help="fit: bfloat16 weights", tolerance=0.25
    ),
    "qlora": Scenario(
        entry_point="pipeline.selfcheck.with_fit:Qlora", help="fit: QLoRA, generate", tolerance=0.05, libraries=_QLORA
    ),
    "trainer": Scenario(
        entry_point="pipeline.selfcheck.with_trainer:Float32", help="Trainer: float32, evaluation", libraries=_TRAINER
    ),
    "resume": Scenario(
        entry_point="pipeline.selfcheck.with_trainer:Resume",
        help="Trainer: resume",
        libraries=_TRAINER,
        needs_one_host=True,
    ),
    "fp16": Scenario(
        entry_point="pipeline.selfcheck.with_trainer:MixedFp16",
        help="Trainer: fp16",
        tolerance=0.03,
        libraries=_TRAINER,
        needs_gpus=True,
    ),
    "bf16": Scenario(
        entry_point="pipeline.selfcheck.with_trainer:MixedBf16",
        help="Trainer: bf16, TF32",
        tolerance=0.05,
        libraries=_TRAINER,
    ),
    # This scenario is last, since --trainer leaves the process without a stock Trainer.
    "sft": Scenario(
        entry_point="pipeline.selfcheck.with_trainer:QuantisedSft",
        help="--trainer: SFTTrainer, 4 bits, paged AdamW",
        tolerance=0.15,
        libraries=tuple(OLDEST_VERSIONS),
    ),
}
