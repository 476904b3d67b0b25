"""Run train_resnet.py or train_bert.py at full size on the stand-in, and measure each stage.

The data have the shapes of ImageNet and of Wikipedia's shards. Unless a job has loader processes, they cost nothing
to read.
"""

import importlib
import os
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

from pipeline import datasets
from pipeline.api import recipe
from pipeline.datasets import synthetic
from pipeline.datasets.base import Options, Split, Splits
from pipeline.models.profile_file import Profile
from pipeline.stage.stage import Stage
from pipeline.train import startup
from pipeline.train.profiling.memory_check import known_memory
from tests.cuda_stand_in import runtime
from tests.cuda_stand_in.block_times import time_optimizers, with_block_times
from tests.cuda_stand_in.hardware import run_ranks

MASKED_TOKENS = 20  # per sequence, as in the shards
DELAY_S = 1.0


@dataclass(frozen=True, kw_only=True)
class Job:
    """One pipeline that trains for one epoch.

    Attributes:
        script: "resnet" or "bert".
        samples: of the epoch; a tenth as many are validated.
        measured: the micro-batches over which times and counts are averaged; one more must follow them.
        profile: the blocks' times; without it they take none.
        workers: the loader processes of the first stage, which then make and stack every sample.
        delayed: the micro-batches whose forward takes `DELAY_S` longer on the device. The hosts then get as far
            ahead as they may, even on busy cores, and hold the memory of all their queued sends.
    """

    script: str
    flags: Sequence[str]
    stages: int
    samples: int
    measured: range
    profile: Profile | None = None
    workers: int = 0
    delayed: range = range(0)
    estimates_memory: bool = False


class StageReport(NamedTuple):
    """What one stage has done. Times and `counts` are per micro-batch.

    Attributes:
        device_s: on the device's clock.
        host_s, other_threads_s: the two values of `cpu_seconds`.
        estimated_bytes: on the first stage, if the job `estimates_memory`: the totals of --dry-run for all stages.
        peak_bytes, reserved_bytes: the allocator's peaks, from the first forward to the end of the job.
        replayed: the forwards that ran as CUDA graphs. eager_reason: why the stage has given up graphs, if so.
    """

    partition: tuple[int, ...]
    device_s: float
    host_s: float
    other_threads_s: float
    counts: runtime.Counts
    estimated_bytes: list[int]
    peak_bytes: int
    reserved_bytes: int
    devices: list[int]
    launches: list[runtime.Launch]
    replayed: int
    eager_reason: str | None


def cpu_seconds() -> tuple[float, float]:
    """Return the CPU time of this thread and autograd's, which launch the work, and that of the other threads."""
    launching_s = time.thread_time()
    others_s = 0.0
    for thread in Path("/proc/self/task").iterdir():
        try:
            name = (thread / "comm").read_text().strip()
            seconds = int((thread / "schedstat").read_text().split()[0]) / 1e9
        except OSError:  # it has just ended
            continue
        if name.startswith("pt_autograd"):
            launching_s += seconds
        elif name != "stand_in" and int(thread.name) != threading.get_native_id():
            others_s += seconds
    return launching_s, others_s


class _Repeated:
    """Samples that all equal the first of `samples`. Each size of batch is stacked and pinned once."""

    def __init__(self, samples: Any) -> None:
        self._size = len(samples)
        self._sample = samples[0]
        self._batches: dict[int, tuple[torch.Tensor, ...]] = {}

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, _key: Any) -> tuple[torch.Tensor, ...]:
        return self._sample

    def together(self, keys: list[Any]) -> tuple[torch.Tensor, ...]:
        size = len(keys)
        if size not in self._batches:
            with torch.cuda.device(int(os.environ["RANK"])):  # the job may not have set its device yet
                self._batches[size] = tuple(torch.stack([tensor] * size).pin_memory() for tensor in self._sample)
        return self._batches[size]


def _data(job: Job) -> Splits:
    if job.script == "resnet":
        splits = synthetic.load_images(Options(samples=job.samples, num_classes=1000, image_size=224))
        changes = {}
    else:
        splits = synthetic.load_tokens(Options(samples=job.samples))
        changes = {"max_predictions": MASKED_TOKENS}

    def prepared(split: Split) -> Split:
        if not job.workers:
            split = replace(split, inputs=_Repeated(split.inputs), targets=_Repeated(split.targets))
        return replace(split, **changes)

    return Splits(prepared(splits.train), prepared(splits.val))


class _Snapshot:
    def __init__(self) -> None:
        self.counts = runtime.counts()
        self.host_s, self.other_threads_s = cpu_seconds()
        self.event = torch.cuda.Event(enable_timing=True)
        self.event.record()


@dataclass
class Rank:
    """Runs one rank of a job, in a process that does nothing else: its patches stay."""

    job: Job
    folder: Path
    snapshots: list[_Snapshot] = field(default_factory=list)

    def run(self) -> StageReport:
        job = self.job
        datasets.load = lambda *_, **__: _data(job)
        if job.profile is not None:
            make_model = recipe.make_model
            recipe.make_model = lambda *args, **options: with_block_times(make_model(*args, **options), job.profile)
            time_optimizers(job.profile)
        self._observe()
        layout = ("--placement", f"{job.stages}x1", "--device", "cuda", "--workers", str(job.workers))
        files = [word for flag in ("--data", "--out", "--runs") for word in (flag, str(self.folder))]
        sys.argv = [f"train_{job.script}.py", *layout, *files, "--epochs", "1", *job.flags]
        importlib.import_module(f"train_{job.script}").main()
        return self._report()

    def _observe(self) -> None:
        check_memory = startup.check_memory
        forward = Stage.forward

        def keep_plan(plan, memory, *, profile) -> None:
            self.plan = plan
            self.memory = memory
            self._profile_cache = profile
            check_memory(plan, memory, profile=profile)

        def observed_forward(stage, microbatch, inputs, *args, **options):
            if microbatch == 0:
                self.stage = stage
                self.first_forward(stage, inputs, *args)
            if microbatch in (self.job.measured.start, self.job.measured.stop):
                self.snapshots.append(_Snapshot())
            if microbatch in self.job.delayed:
                runtime.occupy(DELAY_S)
            return forward(stage, microbatch, inputs, *args, **options)

        startup.check_memory = keep_plan
        Stage.forward = observed_forward

    def first_forward(self, stage: Stage, inputs: Any, targets: Any, counts: Any) -> None:
        torch.cuda.reset_peak_memory_stats()

    def _estimated_bytes(self) -> list[int]:
        if not self.job.estimates_memory or self.memory.world.rank > 0:
            return []
        self.memory.sizes(self.plan.settings)
        return [stage.peak for stage in known_memory(self.plan, self.memory, profile=self._profile_cache)]

    def _report(self) -> StageReport:
        torch.cuda.synchronize()
        first, last = self.snapshots
        batches = len(self.job.measured)
        return StageReport(
            partition=tuple(self.plan.counts),
            device_s=first.event.elapsed_time(last.event) / 1e3 / batches,
            host_s=(last.host_s - first.host_s) / batches,
            other_threads_s=(last.other_threads_s - first.other_threads_s) / batches,
            counts=last.counts.since(first.counts, per=batches),
            peak_bytes=torch.cuda.max_memory_allocated(),
            reserved_bytes=torch.cuda.max_memory_reserved(),
            estimated_bytes=self._estimated_bytes(),
            devices=runtime.devices_with_context(),
            launches=runtime.launches(),
            replayed=getattr(self.stage.passes, "replayed", 0),
            eager_reason=getattr(self.stage.passes, "eager_reason", None),
        )


def train(job: Job, folder: Path, *, rank_type: type[Rank] = Rank, **options: Any) -> list[Any]:
    """Return each stage's report. The job writes into `folder`; the options are those of `run_ranks`."""
    preload = ("train_bert", "pipeline.zoo.bert") if job.script == "bert" else ()
    return run_ranks(job.stages, rank_type.run, rank_type(job, folder), preload=preload, timeout_s=280, **options)
