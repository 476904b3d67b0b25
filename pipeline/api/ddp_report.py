"""Reports once how much traffic int8 has saved a DDP job, and whether the weights of its replicas are equal.

Each rank samples a model's weights in its first exchange, and again after 1, 2, 4, 8, ... exchanges. It leaves a few
sums of each sample in the store, and rank 0 compares them once all have arrived, or at its exit. So no rank waits for
another rank, and no host waits for its GPU.

Healthy replicas may differ for a part of each update: before a forward pass under weight noise or SAM, and after the
step if the program then averages or broadcasts weights. So a sample is taken at both moments, and both must differ.

The sums have random signs, so two ranks' sums differ by about the distance between their samples. Different processors
round differently, so that distance is measured against how far the weights have moved.
"""

import json
import math
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.io.formatting import human_bytes, plural
from pipeline.core.log import get_logger
from pipeline.torch_internals import default_store

logger = get_logger(__name__)

SAMPLES = 64  # approximate number of elements sampled from each parameter
SUMS = 8
TOLERANCE = 0.02  # allowed distance between ranks, as a share of the distance that the weights have moved
MIN_EPSILON = 1e-6  # the samples are float32, and processors may draw initial weights that differ in their last bits
# Exchanges before a running job calls the weights equal; momentum and schedules do not show in the first exchange.
MIN_EXCHANGES = 4

_reports: weakref.WeakKeyDictionary[dist.ProcessGroup, Report] = weakref.WeakKeyDictionary()  # key: default group
_said: set[str] = set()  # the topics that this process has already reported


class Fingerprint(NamedTuple):
    """One rank's sample of a model's weights.

    Attributes:
        moved: the sample's distance from the rank's first sample.
        rounding: the sample's distance from a sample in which every weight has a different last bit.
    """

    sums: Sequence[float]
    moved: float
    rounding: float

    @staticmethod
    def of(first: Tensor, current: Tensor, epsilon: float) -> Fingerprint:
        weights = current.double()
        signs = torch.randint(2, (SUMS, len(weights)), generator=torch.Generator().manual_seed(0), device="cpu") * 2 - 1
        sums = (signs * weights).sum(dim=1).tolist()
        return Fingerprint(sums, float((weights - first).norm()), epsilon * float(weights.norm()))

    def distance(self, other: Fingerprint) -> float:
        return math.dist(self.sums, other.sums) / math.sqrt(SUMS)


def parted_rank(fingerprints: Sequence[Fingerprint]) -> int | None:
    """Return the first rank whose weights are further from rank 0's than rounding explains."""
    first = fingerprints[0]
    for rank, other in enumerate(fingerprints):
        if first.distance(other) > TOLERANCE * max(first.moved, other.moved) + first.rounding:
            return rank
    return None


def are_equal(fingerprints: Sequence[Fingerprint]) -> bool:
    """Return whether the weights have moved, equally on all ranks. That cannot be told while they have hardly moved."""
    first = fingerprints[0]
    return all(first.distance(other) < TOLERANCE * first.moved for other in fingerprints)


class _Moment(Enum):
    """When in an update a sample is taken."""

    AFTER_STEP = "after the step"
    BEFORE_FORWARD = "before the next forward pass"
    WITHOUT_STEP = "before a forward pass, without a torch optimiser"


class _Sample(NamedTuple):
    """A model's first and current sample on the host, which are valid once the event `copied` has happened."""

    model_key: str
    model_name: str
    exchanges: int
    moment: _Moment
    values: Tensor
    epsilon: float
    copied: torch.cuda.Event | None

    @property
    def key(self) -> str:
        return f"{self.model_key}/{self.exchanges}/{self.moment.name}"


class Report:
    """Counts the bytes of all models under one default group, and compares their samples."""

    def __init__(self) -> None:
        self.exchanges = 0
        self.sent_bytes = 0
        self.stock_bytes = 0  # bytes that DDP's own all-reduce would have sent between hosts
        self.unpublished: deque[_Sample] = deque()  # samples that the GPU may not have copied yet
        self._unjudged: deque[_Sample] = deque()  # samples that other ranks may not have published yet
        self._store = default_store()  # None once the report has ended
        self._rank = dist.get_rank()
        self._ranks = dist.get_world_size()
        self._pid = os.getpid()
        self._last_equal: _Sample | None = None
        self._suspects: dict[str, tuple[_Sample, int]] = {}  # model's key -> a sample after a step, a rank that differs
        self._equalised: set[str] = set()  # keys of the models whose replicas have become equal again after a step

    @staticmethod
    def current() -> Report:
        """Return the report of the default group. It ends when that group is freed, or else at exit."""
        world = dist.group.WORLD
        assert world is not None
        if world not in _reports:
            _reports[world] = Report()
            weakref.finalize(world, _reports[world].finish)
        return _reports[world]

    @contextmanager
    def ending_on_errors(self) -> Iterator[None]:
        """End the report, and not the job, if the store has gone or a weight cannot be sampled."""
        try:
            yield
        except Exception as error:
            self._store = None
            logger.debug(f"the replicas' weights are not compared: {error!r}")

    @property
    def has_ended(self) -> bool:
        return self._store is None

    def poll(self) -> None:
        """Publish the samples that have reached the host, and judge the samples that all ranks have published."""
        if not self.has_ended:
            with self.ending_on_errors():
                self._publish()
                self._judge_published()

    def _publish(self) -> None:
        while self.unpublished:
            sample = self.unpublished[0]
            if sample.copied is not None and not sample.copied.query():  # type: ignore[no-untyped-call]
                break
            self.unpublished.popleft()
            fingerprint = Fingerprint.of(sample.values[0], sample.values[1], sample.epsilon)
            self._store.set(f"{sample.key}/{self._rank}", json.dumps(fingerprint))
            if self._rank == 0:
                self._unjudged.append(sample)

    def _judge_published(self) -> None:
        while self._unjudged:
            keys = [f"{self._unjudged[0].key}/{rank}" for rank in range(self._ranks)]
            if not self._store.check(keys):
                break
            fingerprints = [Fingerprint(*json.loads(text)) for text in self._store.multi_get(keys)]
            self._judge(self._unjudged.popleft(), fingerprints)

    def finish(self) -> None:
        """Report what is known, and release the store, whose port a new default group may need."""
        if self.has_ended or os.getpid() != self._pid:  # a loader process must not use its parent's socket
            return
        with self.ending_on_errors():
            self.poll()
            for key, (sample, rank) in self._suspects.items():  # no forward pass has followed the last step
                if key not in self._equalised:
                    self._say_diverged(sample, rank)
            if self._last_equal is not None:
                self._say_gain(_verdict("were equal", self._last_equal))
            elif self._rank == 0 and self.exchanges:
                self._say_gain("could not be compared")
        self._store = None

    def _judge(self, sample: _Sample, fingerprints: Sequence[Fingerprint]) -> None:
        rank = parted_rank(fingerprints)
        was_suspect = self._suspects.pop(sample.model_key, None) is not None
        if rank is None:
            if was_suspect:
                self._equalised.add(sample.model_key)
            if are_equal(fingerprints):
                self._last_equal = sample
                if sample.exchanges >= MIN_EXCHANGES:
                    self._say_gain(_verdict("were equal", sample))
        elif sample.moment is _Moment.AFTER_STEP:
            self._suspects[sample.model_key] = (sample, rank)
        elif was_suspect or sample.moment is _Moment.WITHOUT_STEP:
            self._say_diverged(sample, rank)

    def _say_diverged(self, sample: _Sample, rank: int) -> None:
        if "diverged" in _said:
            return
        _said.add("diverged")
        self._say_gain(_verdict("differed", sample))
        logger.warning(
            f"warning: the replicas have diverged: the weights of {sample.model_name} differ between rank 0 and rank "
            f"{rank} after {plural(sample.exchanges, 'exchange')} of gradients. Check whether the ranks use different "
            "learning rates, checkpoints, environment variables or scripts, or whether the forward pass changes "
            "weights, as Embedding(max_norm=) does"
        )

    def _say_gain(self, verdict: str) -> None:
        if "gain" in _said:
            return
        _said.add("gain")
        gain = "nothing between hosts"
        if self.sent_bytes:
            gain = f"{human_bytes(self.sent_bytes)} between hosts instead of {human_bytes(self.stock_bytes)}"
        exchanges = plural(self.exchanges, "exchange")
        logger.info(f"int8 has sent {gain}, in {exchanges} of gradients; the replicas' weights {verdict}")


def _verdict(finding: str, sample: _Sample) -> str:
    exchanges = plural(sample.exchanges, "exchange")
    return f"{finding} after {exchanges}, in a sample of those that DDP averages in {sample.model_name}"


class WeightWatch:
    """Samples the averaged weights of one model for the report. Let it not sample under `join` or a graph's capture."""

    def __init__(self, parameters: Sequence[Tensor], model_name: str, key: str) -> None:
        self._parameters = [parameter for parameter in parameters if parameter.is_floating_point()]
        self._model_name = model_name
        self._key = key
        self._report = Report.current()
        self._first: Tensor | None = None
        self._exchanges = 0
        self._due = 1  # the number of exchanges after which the next sample is taken
        self._has_sampled_step = False  # whether the last sample was taken after a step

    def before_forward(self, uses_optimizer: Callable[[], bool]) -> None:
        if self._first is None:
            with self._report.ending_on_errors():
                self._first = self._sample()
        elif self._has_sampled_step:
            self._submit(_Moment.BEFORE_FORWARD)
        elif self._exchanges >= self._due and not uses_optimizer():
            self._submit(_Moment.WITHOUT_STEP)

    def after_step(self) -> None:
        if self._exchanges >= self._due:
            self._submit(_Moment.AFTER_STEP)

    def on_bucket(self, sent_bytes: int, stock_bytes: int, *, is_first: bool) -> None:
        """Count a bucket whose exchange has begun."""
        if is_first:
            self._report.poll()  # before the counts change, so that a report covers only whole exchanges
            self._exchanges += 1
            self._report.exchanges += 1
        self._report.sent_bytes += sent_bytes
        self._report.stock_bytes += stock_bytes

    def _submit(self, moment: _Moment) -> None:
        self._due = 2 ** self._exchanges.bit_length()
        self._has_sampled_step = moment is _Moment.AFTER_STEP
        if self._first is None or self._report.has_ended:
            return
        with self._report.ending_on_errors():
            both = torch.stack([self._first, self._sample()])
            on_host = torch.empty(both.shape, dtype=both.dtype, device="cpu", pin_memory=both.is_cuda)
            on_host.copy_(both, non_blocking=both.is_cuda)
            copied = torch.cuda.current_stream(both.device).record_event() if both.is_cuda else None
            epsilon = max(MIN_EPSILON, *(torch.finfo(parameter.dtype).eps for parameter in self._parameters))
            sample = _Sample(self._key, self._model_name, self._exchanges, moment, on_host, epsilon, copied)
            self._report.unpublished.append(sample)
        self._report.poll()

    def _sample(self) -> Tensor:
        device = self._parameters[0].device
        samples = []
        for parameter in self._parameters:
            stride = parameter.numel() // SAMPLES | 1  # an even stride might stay in one column
            samples.append(parameter.detach().flatten()[::stride].to(device, torch.float32, copy=True))
        return torch.cat(samples)
