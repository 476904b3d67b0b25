"""The training jobs that exercise the GPU code, and what their results must be.

test_gpu_jobs.py runs them on the simulated GPU.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.registry import SYNCHRONISERS
from tests.simulated_gpu import JobResult

SAMPLES = 64  # of an epoch
Train = Callable[..., JobResult]  # as `simulated_gpu.train`
_PARTITIONS = {("resnet", 2): "3,2", ("bert", 2): "2,2", ("bert", 4): "1,1,1,1"}
_STRAGGLER = "--hetero slow:pipeline=0,factor=1.1"


@dataclass(frozen=True)
class GpuJob:
    """A training job to run on GPUs, and how to compare it with a CPU run.
    Attributes:
        shape: stages x pipelines.
        reference: the flags of the CPU run with the same losses, if they differ from `flags`.
        repeatable: its losses do not depend on timing or on the device's random numbers.
        by_epoch: only whole epochs are compared, because timing decides which batches share a line of the log.
        tolerance: how far its losses may be from the CPU's, if rounding is coarser than in float32.
        resumes: it is stopped at a checkpoint after one epoch and resumed for a second.
    """

    script: str
    shape: str
    flags: str = ""
    devices: str = "gpu"
    reference: str | None = None
    repeatable: bool = True
    by_epoch: bool = False
    tolerance: float = 0.0
    resumes: bool = False

    @property
    def name(self) -> str:
        notes = (f"on {self.devices} devices" if self.devices != "gpu" else "", "resumed" if self.resumes else "")
        return " ".join(filter(None, (self.script, self.shape, self.flags, *notes)))

    def losses(self, result: JobResult) -> list[float]:
        """The training losses that are compared with the CPU's."""
        if self.by_epoch:
            return [event["loss"] for event in result.events if event["event"] == "train"]
        return result.losses

    def run(self, train: Train, folder: Path) -> list[JobResult]:
        """Run the job on GPUs. Return its result, or both results if it resumes."""
        if not self.resumes:
            return [self._train(train, folder, self.flags, self.devices)]
        saving = ("--checkpoint", str(folder / "checkpoints"))
        return [
            self._train(train, folder / "first", self.flags, self.devices, *saving),
            self._train(train, folder / "second", self.flags, self.devices, *saving, "--epochs", "2", "--resume"),
        ]

    @property
    def reference_key(self) -> tuple[str, str, str]:
        """Jobs with the same key share their CPU run."""
        flags = self.flags if self.reference is None else self.reference
        return self.script, self.shape, flags + (" --epochs 2" if self.resumes else "")

    @property
    def reference_flags(self) -> list[str]:
        return self._with_common_flags(self.reference_key[2])

    def _train(self, train: Train, folder: Path, flags: str, devices: str, *more: str) -> JobResult:
        return train(folder, self.shape, *self._with_common_flags(flags), *more, script=self.script, devices=devices)

    def _with_common_flags(self, flags: str) -> list[str]:
        split = _PARTITIONS.get((self.script, int(self.shape.split("x")[0])))
        partition = ("--partition", split) if split and "--partition" not in flags else ()
        rate = ("--learning-rate", "0.003", "--warmup-steps", "0") if self.script == "bert" else ()
        common = () if self.script == "fit" else (*partition, *rate, "--lr-schedule", "constant")
        return [*common, *flags.split()]


def problem_of(results: list[JobResult]) -> str | None:
    """Return what is wrong with a job's runs, apart from a comparison with the CPU, or None."""
    for result in results:
        if result.status != 0:
            return "it did not end in time" if result.status is None else f"exit status {result.status}"
        if result.faults:
            return result.faults[0]
        epochs = [event for event in result.events if event["event"] == "train"]
        if not epochs or any(epoch["samples"] != SAMPLES for epoch in epochs):
            return f"its epochs had {[epoch['samples'] for epoch in epochs]} samples, expected {SAMPLES} each"
        losses = [*result.losses, *(epoch["loss"] for epoch in epochs), *result.validation_losses]
        if not all(isinstance(loss, float) and math.isfinite(loss) for loss in losses):
            return f"its losses are not all finite: {losses}"
    return None


def difference(found: list[float], expected: list[float]) -> float:
    """The largest difference between two lists of losses; infinite if their lengths differ or they are empty."""
    if not found or len(found) != len(expected):
        return math.inf
    return max(abs(ours - theirs) for ours, theirs in zip(found, expected, strict=True))


def _readme_commands() -> list[GpuJob]:
    jobs = []
    for script in ("resnet", "bert"):
        jobs += [
            GpuJob(script, "2x2"),
            GpuJob(script, "2x2", _STRAGGLER, reference=""),
            GpuJob(script, "2x2", "--preduce --no-overlap-sync", repeatable=False),
            GpuJob(script, "2x2", "--adpsgd", repeatable=False),
            GpuJob(script, "2x2", "--pipeline hetpipe", repeatable=False),
        ]
    return jobs


def _schedules_and_precisions() -> list[GpuJob]:
    return [
        GpuJob("bert", "2x1", "--pipeline gpipe"),
        GpuJob("bert", "2x1", "--pipeline 1f1b"),
        GpuJob("bert", "2x1", "--pipeline 2bw --clip-grad-norm 1"),
        GpuJob("bert", "2x1", "--pipeline interleaved --partition 1,1,1,1"),
        GpuJob("bert", "2x1", "--pipeline zb-interleaved --partition 1,1,1,1"),
        GpuJob("resnet", "2x2", "--pipeline zb-h1", reference="--pipeline 1f1b"),
        GpuJob("resnet", "1x2", "--pipeline dp"),
        GpuJob("resnet", "2x1", "--amp bf16", reference="", tolerance=0.05),
        GpuJob("resnet", "2x1", "--amp fp16", reference="", tolerance=0.05),
        GpuJob("resnet", "2x1", resumes=True),
        GpuJob("resnet", "2x2", devices="shared"),
        GpuJob("bert", "2x2", devices="mixed"),
        GpuJob("bert", "2x2", "--preduce --replica-transport nccl", repeatable=False),
        GpuJob("resnet", "1x2", "--preduce --overlap-sync", repeatable=False),
        GpuJob("bert", "4x1", _STRAGGLER, reference=""),
        GpuJob("resnet", "2x1", "--channels-last --recompute --workers 1", reference=""),
    ]


def _users_scripts() -> list[GpuJob]:
    return [
        GpuJob("fit", "1x1", "--gradient-checkpointing", reference=""),
        GpuJob("fit", "2x1", "--gradient-checkpointing", reference=""),
        GpuJob("fit", "2x1", "--loss-on-device"),
        GpuJob("fit", "2x1", "--loop"),
    ]


_TIMING_DEPENDENT = {"preduce", "adpsgd", "hetpipe", "dist_async"}


def _synchronisers_and_compressors() -> list[GpuJob]:
    jobs = []
    for name, sync in SYNCHRONISERS.items():
        repeatable = name not in _TIMING_DEPENDENT
        by_epoch = repeatable and sync.elastic
        jobs.append(GpuJob("resnet", "1x2", f"--sync {name}", repeatable=repeatable, by_epoch=by_epoch))
    for name in COMPRESSORS:
        jobs.append(GpuJob("resnet", "1x2", f"--sync ef_sgd --compressor {name}", by_epoch=True))
    return jobs


JOBS = [*_readme_commands(), *_users_scripts(), *_schedules_and_precisions(), *_synchronisers_and_compressors()]
