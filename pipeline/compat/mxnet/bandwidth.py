"""What MXNet's measure.py measures: how fast a kvstore adds up arrays as large as a network's gradients.

process r    g_r, uniform from -1 to 1 ── push ──► kvstore ── pull ──► sum of all g_r      seconds, and how wrong it is

The kvstores are those of a training: all-reduce in buckets, or the dialogue of a synchroniser.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple, Protocol

import torch
from torch import Tensor, nn

from pipeline.errors import PeerLost
from pipeline.models import LayeredModel, build_whole, full_state
from pipeline.models.mxnet.params import to_mxnet_names
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.reducer import GradientReducer
from pipeline.replicas.sync_driver import drive_generator
from pipeline.settings import Settings
from pipeline.stage.weights import Weights
from pipeline.sync import make_synchroniser
from pipeline.sync.protocol import Part

Arrays = Sequence[Tensor]


def shapes_of(model: LayeredModel) -> dict[str, torch.Size]:
    """What a kvstore is given of a network: its weights and biases, but nothing of its norms, by MXNet's names."""
    with torch.device("meta"):
        state = to_mxnet_names(full_state(model, list(build_whole(model, 0).links)))
    return {name: array.shape for name, array in state.items() if name.endswith(("_weight", "_bias"))}


def random_arrays(shapes: Sequence[torch.Size], rank: int) -> list[Tensor]:
    """What a process pushes; everybody can tell everybody's."""
    generator = torch.Generator().manual_seed(rank)
    return [torch.empty(shape).uniform_(-1, 1, generator=generator) for shape in shapes]


def relative_error(found: Arrays, exact: Arrays) -> float:
    """The sum of all |found - exact| over that of all |exact|."""
    wrong = sum(float((mine.cpu() - truth).abs().sum()) for mine, truth in zip(found, exact, strict=True))
    return wrong / sum(float(truth.abs().sum()) for truth in exact)


def gigabytes_per_s(size_mb: float, seconds: float, *, processes: int, served: bool) -> float:
    """What goes through a process: 2 (n - 1) / n of the size in an all-reduce, all of it twice with servers."""
    return size_mb * (2 if served else 2 * (processes - 1) / processes) / seconds / 1000


# ---------------------------------------------------------------- kvstores


class KvStore(Protocol):
    """Adds up the arrays of all processes."""

    def exchange(self, arrays: Arrays) -> Arrays:
        """Pushes, and pulls what has become of them."""

    def sums(self, pulled: Arrays) -> Arrays:
        """The sums over all processes, when all have exchanged theirs."""


class AllReduceStore:
    """`local`, `device`, `nccl`: the reducer of a training whose weights are these arrays."""

    def __init__(self, shapes: Sequence[torch.Size], others: StaticCollectives) -> None:
        self._processes = others.world.num_pipelines
        if self._processes > 1:
            module = nn.ParameterList(torch.zeros(shape) for shape in shapes).to(others.world.device)
            self._weights = Weights([("", module)])
            self._reducer = GradientReducer(self._weights, others.column(), timeout_s=others.world.timeout_s)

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
    """`dist_sync`, and what is compressed: the dialogue by which a synchroniser combines gradients."""

    def __init__(self, shapes: Sequence[torch.Size], others: ElasticCollectives) -> None:
        self._processes = others.world.num_pipelines
        self._shapes, self._sizes = shapes, [shape.numel() for shape in shapes]
        self._comm_context, self._sync = others.elastic_group.comm_context, make_synchroniser(others.settings)
        self._weights = torch.zeros(sum(self._sizes))
        self._step = 0
        starts = accumulate(self._sizes, initial=0)
        parts = [
            Part(str(place), shape, start) for place, (shape, start) in enumerate(zip(shapes, starts, strict=False))
        ]
        self._sync.begin(self._weights, parts, self._comm_context.standing)
        others.barrier()  # from here on everybody knows where all are
        others.elastic_group.p2p.connect()

    def exchange(self, arrays: Arrays) -> Arrays:
        self._step += 1
        scope = None if self._sync.joins else self._sync.scope(self._step)
        group = (
            None
            if scope is None
            else self._comm_context.record_group(self._comm_context.groups.ready(self._step, scope))
        )
        flat = torch.cat([array.flatten() for array in arrays])
        return self._parted(drive_generator(self._sync.combine(flat, self._step, group), self._comm_context))

    def sums(self, pulled: Arrays) -> Arrays:
        return [mean * self._processes for mean in pulled]

    def _parted(self, x: Tensor | None) -> Arrays:
        if x is None:
            raise PeerLost("an exchange came to nothing: another process, or a server, went away")
        return [part.view(shape) for part, shape in zip(torch.split(x, self._sizes), self._shapes, strict=True)]


class AsyncStore(SyncStore):
    """`dist_async`: servers make the update w <- w - g with every gradient at once."""

    def exchange(self, arrays: Arrays) -> Arrays:
        self._step += 1
        return self._mixed(torch.cat([array.flatten() for array in arrays]))

    def sums(self, pulled: Arrays) -> Arrays:
        """All pushes so far were alike; nothing is pushed to see what they came to."""
        return [weights / -self._step for weights in self._mixed(torch.zeros_like(self._weights))]

    def _mixed(self, gradient: Tensor) -> Arrays:
        both = torch.cat([self._weights, gradient])
        mixed = drive_generator(self._sync.mix(both, self._step, None, learning_rate=1.0), self._comm_context)
        return self._parted(None if mixed is None else mixed[: len(gradient)])


def open_store(shapes: Sequence[torch.Size], settings: Settings, others: Collectives) -> KvStore:
    """The kvstore of these settings; `others` are connected."""
    if isinstance(others, StaticCollectives):
        return AllReduceStore(shapes, others)
    assert isinstance(others, ElasticCollectives)
    return (AsyncStore if settings.synchroniser == "dist_async" else SyncStore)(shapes, others)


# ---------------------------------------------------------------- measuring


class Measurement(NamedTuple):
    """An iteration, from 0; `error`: added up over all processes, -1 where nobody looked."""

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
    """Exchanges the same arrays again and again; all processes do, and hear the same."""
    world = others.world
    mine = [array.to(world.device) for array in random_arrays(shapes, world.pipeline)]
    exact = _added([random_arrays(shapes, rank) for rank in range(world.num_pipelines)]) if checks else []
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


def _added(of_all: Sequence[Arrays]) -> list[Tensor]:
    return [torch.stack(list(column)).sum(0) for column in zip(*of_all, strict=True)]


def lines(measured: Iterator[Measurement], *, every: int, rate: Callable[[float], float]) -> Iterator[str]:
    """One for every so many iterations, with their mean time; the first warms up. `rate`: GB/s, of seconds."""
    since = 0.0
    for each in measured:
        since += each.seconds if each.iteration else 0.0
        if each.iteration and each.iteration % every == 0:
            mean, since = since / every, 0.0
            yield f"iter {each.iteration}, {mean:f} sec, {rate(mean):f} GB/sec per gpu, error {each.error:f}"
