"""The benchmark of MXNet's measure.py: how fast a kvstore sums arrays shaped like a network's gradients.

    process r    g_r, uniform in [-1, 1] ── push ──► kvstore ── pull ──► sum of all g_r      time and relative error

The kvstores use the same code as training: the bucketed all-reduce, or a synchroniser's communication generator.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple, Protocol, override

import torch
from torch import Tensor, nn

from pipeline.errors import PeerLost
from pipeline.models import LayeredModel, build_whole
from pipeline.models.layered import full_state
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.reducer import GradientReducer
from pipeline.replicas.sync_driver import drive_generator
from pipeline.stage.weights import Weights
from pipeline.sync import make_synchroniser
from pipeline.sync.config import ReplicaConfig
from pipeline.sync.protocol import Part
from pipeline.zoo.mxnet.params import to_mxnet_names

Arrays = Sequence[Tensor]


def shapes_of(model: LayeredModel) -> dict[str, torch.Size]:
    """Return the shapes of a network's weights and biases under MXNet's names, leaving out normalisation layers."""
    with torch.device("meta"):
        state = to_mxnet_names(full_state(model, list(build_whole(model, 0).links)))
    return {name: array.shape for name, array in state.items() if name.endswith(("_weight", "_bias"))}


def random_arrays(shapes: Sequence[torch.Size], rank: int) -> list[Tensor]:
    """Return the arrays that `rank` pushes. They are seeded by the rank, so every process can compute the exact sum."""
    generator = torch.Generator().manual_seed(rank)
    return [torch.empty(shape).uniform_(-1, 1, generator=generator) for shape in shapes]


def relative_error(found: Arrays, exact: Arrays) -> float:
    """Return sum |found - exact| / sum |exact|."""
    wrong = sum(float((mine.cpu() - truth).abs().sum()) for mine, truth in zip(found, exact, strict=True))
    return wrong / sum(float(truth.abs().sum()) for truth in exact)


def gigabytes_per_s(size_mb: float, seconds: float, *, processes: int, served: bool) -> float:
    """Return the bandwidth per process: 2 (n - 1) / n times the size for all-reduce, twice the size with servers."""
    return size_mb * (2 if served else 2 * (processes - 1) / processes) / seconds / 1000


# ---------------------------------------------------------------- kvstores


class KvStore(Protocol):
    """Sums arrays over all processes."""

    def exchange(self, arrays: Arrays) -> Arrays:
        """Push the arrays and return what is pulled back."""

    def sums(self, pulled: Arrays) -> Arrays:
        """Return the sums over all processes. Call this after every process has finished `exchange`."""


class AllReduceStore:
    """The kvstores `local`, `device` and `nccl`, backed by the gradient reducer used in training."""

    def __init__(self, shapes: Sequence[torch.Size], others: StaticCollectives) -> None:
        self._processes = others.world.num_pipelines
        if self._processes > 1:
            module = nn.ParameterList(torch.zeros(shape) for shape in shapes).to(others.world.device)
            self._weights = Weights([("", module)])
            world = others.world
            rendezvous = None if world.uses_nccl else HostRendezvous.of(world, stage=world.stage)
            self._reducer = GradientReducer(
                self._weights, others.column(), timeout_s=world.timeout_s, rendezvous=rendezvous
            )

    def exchange(self, arrays: Arrays) -> Arrays:
        if self._processes == 1:
            return arrays
        gradients = self._weights.gradients
        gradients[:] = arrays
        self._reducer.open()
        self._reducer.finish()
        return [gradient for gradient in gradients if gradient is not None]

    def sums(self, pulled: Arrays) -> Arrays:
        return [mean * self._processes for mean in pulled]


class SyncStore:
    """The kvstore `dist_sync` and compressed kvstores, backed by a gradient synchroniser."""

    def __init__(self, shapes: Sequence[torch.Size], others: ElasticCollectives) -> None:
        self._processes = others.world.num_pipelines
        self._shapes = shapes
        self._sizes = [shape.numel() for shape in shapes]
        self._comm_context = others.elastic_group.comm_context
        self._sync = make_synchroniser(others.settings)
        self._weights = torch.zeros(sum(self._sizes))
        self._step = 0
        starts = accumulate(self._sizes, initial=0)
        parts = [
            Part(str(place), shape, start) for place, (shape, start) in enumerate(zip(shapes, starts, strict=False))
        ]
        self._sync.begin(self._weights, parts, self._comm_context.replica_context)
        others.barrier()  # after this, every process knows the addresses of all others
        others.elastic_group.p2p.connect()

    def exchange(self, arrays: Arrays) -> Arrays:
        self._step += 1
        scope = None if self._sync.requests_own_group else self._sync.scope(self._step)
        group = (
            None
            if scope is None
            else self._comm_context.record_group(self._comm_context.groups.ready(self._step, scope))
        )
        flat = torch.cat([array.flatten() for array in arrays])
        return self._unflatten(drive_generator(self._sync.combine(flat, self._step, group), self._comm_context))

    def sums(self, pulled: Arrays) -> Arrays:
        return [mean * self._processes for mean in pulled]

    def _unflatten(self, x: Tensor | None) -> Arrays:
        if x is None:
            raise PeerLost("the exchange failed: another process or a server was lost")
        return [part.view(shape) for part, shape in zip(torch.split(x, self._sizes), self._shapes, strict=True)]


class AsyncStore(SyncStore):
    """The kvstore `dist_async`: servers apply w <- w - g as soon as each gradient arrives."""

    @override
    def exchange(self, arrays: Arrays) -> Arrays:
        self._step += 1
        return self._mixed(torch.cat([array.flatten() for array in arrays]))

    @override
    def sums(self, pulled: Arrays) -> Arrays:
        """Read the weights by pushing zeros, and divide by the step count, since every step pushed the same arrays."""
        return [weights / -self._step for weights in self._mixed(torch.zeros_like(self._weights))]

    def _mixed(self, gradient: Tensor) -> Arrays:
        both = torch.cat([self._weights, gradient])
        mixed = drive_generator(self._sync.mix(both, self._step, None, learning_rate=1.0), self._comm_context)
        return self._unflatten(None if mixed is None else mixed[: len(gradient)])


def open_store(shapes: Sequence[torch.Size], settings: ReplicaConfig, others: Collectives) -> KvStore:
    """Return the kvstore that the settings select; the collectives must be connected."""
    if isinstance(others, StaticCollectives):
        return AllReduceStore(shapes, others)
    assert isinstance(others, ElasticCollectives)
    return (AsyncStore if settings.synchroniser == "dist_async" else SyncStore)(shapes, others)


# ---------------------------------------------------------------- measuring


class Measurement(NamedTuple):
    """The result of one iteration, counted from 0. `error` is summed over processes, or -1 if it was not checked."""

    iteration: int
    seconds: float
    error: float


def measure(
    store: KvStore,
    shapes: Sequence[torch.Size],
    others: Collectives,
    *,
    iterations: int,
    checks: bool,
    now: Callable[[], float],
) -> Iterator[Measurement]:
    """Time repeated exchanges of the same arrays. Every process calls this and gets the same measurements."""
    world = others.world
    mine = [array.to(world.device) for array in random_arrays(shapes, world.pipeline)]
    exact = _sum_arrays([random_arrays(shapes, rank) for rank in range(world.num_pipelines)]) if checks else []
    for iteration in range(iterations):
        others.barrier()
        begin = now()
        pulled = store.exchange(mine)
        if world.device.type == "cuda":
            torch.cuda.synchronize()
        seconds = now() - begin
        others.barrier()
        error = relative_error(store.sums(pulled), exact) if checks else 0.0
        sums: Mapping[str, float] = others.sum_over_pipelines({"seconds": seconds, "error": error})
        yield Measurement(iteration, sums["seconds"] / world.num_pipelines, sums["error"] if checks else -1.0)


def _sum_arrays(arrays_by_rank: Sequence[Arrays]) -> list[Tensor]:
    return [torch.stack(list(column)).sum(0) for column in zip(*arrays_by_rank, strict=True)]


def lines(measured: Iterator[Measurement], *, every: int, rate: Callable[[float], float]) -> Iterator[str]:
    """Yield a log line with the mean time of each `every` iterations, skipping the warm-up; `rate` maps s to GB/s."""
    since = 0.0
    for timing in measured:
        since += timing.seconds if timing.iteration else 0.0
        if timing.iteration and timing.iteration % every == 0:
            mean = since / every
            since = 0.0
            yield f"iter {timing.iteration}, {mean:f} sec, {rate(mean):f} GB/sec per gpu, error {timing.error:f}"
