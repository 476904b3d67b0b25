"""Local SGD and post-local SGD: replicas update independently, and average their weights every H steps.

Stich, ICLR 2019, algorithm 1; Lin, Stich, Patel, Jaggi, "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020, also
for the first S steps (post-local) and for averages inside a host (hierarchical). S = 3, H = 4, h = 2:

    step               1  2  3 | 4  5  6  7  8  9 10 11 12      A   average over all
    single_process     .  .  L | A  .  h  .  A  .  h  .  A      L   everyone adopts the first pipeline's weights
    multiple_processes A  A  A | A  .  h  .  A  .  h  .  A      h   average inside the host

With H = 1 on plain SGD this is gradient averaging: the mean of x - lr g_i is x - lr mean(g_i).

In the first S steps, `multiple_processes` averages weights where torch's `PostLocalSGDOptimizer` averages gradients;
the two are equal without momentum. A pipeline that rejoins enters its host's averages after its first global average.

Where it runs: `DirectMixer` (`replicas/mixers.py`) drives `mix`, and groups come from
`coordination/groups/all_replicas.py`. The mean is computed in `replicas/p2p/allreduce.py`, and under --compressor in
`replicas/p2p/rounded_average.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import gcd
from typing import override

from torch import Tensor

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.sync.comm_ops import (
    CommGenerator,
    ReplicaContext,
    average,
    broadcast,
    locate,
    unless_broken,
    weighted_average,
)
from pipeline.sync.config import AveragingConfig
from pipeline.sync.model_averaging.outer_optimizers import OuterOptimiser
from pipeline.sync.protocol import BaseSynchroniser, Part, Partners
from pipeline.sync.registry import resolve_local_steps


@dataclass(frozen=True, kw_only=True)
class LocalSteps:
    """The schedule of averages; `after(step)` is "average", "host", "adopt", or "" for none."""

    local_steps: int = 4
    initial_steps: int = 0
    single_process: bool = True
    host_steps: int | None = None

    def after(self, step: int) -> str:
        if step < self.initial_steps:
            return "" if self.single_process else "average"
        if step == self.initial_steps:
            return "adopt" if self.single_process else "average"
        if step % self.local_steps == 0:
            return "average"
        return "host" if self.host_steps is not None and step % self.host_steps == 0 else ""

    @property
    def every(self) -> int:
        """The largest interval that divides every step at which replicas communicate."""
        regular = gcd(self.local_steps, self.host_steps or 0)
        if not self.initial_steps:
            return regular
        return gcd(regular, self.initial_steps) if self.single_process else 1


def exchanges(settings: AveragingConfig, *, of: str) -> LocalSteps:
    """Return the `--local-steps` schedule of the synchroniser `of`, which also communicates after each initial step."""
    steps = resolve_local_steps(of, settings.local_steps)
    return LocalSteps(local_steps=steps, initial_steps=settings.initial_steps, single_process=False)


class LocalSgd(BaseSynchroniser):
    """Averages on a `LocalSteps` schedule; each global average after the initial steps is also an outer step."""

    partners: Partners = "all"
    equal_batches: bool = True
    borrows_weights: bool = True
    state_on_host: bool = True

    def __init__(self, plan: LocalSteps, outer: OuterOptimiser | None = None) -> None:
        self._plan = plan
        self._outer = outer
        self.every = plan.every

    @property
    @override
    def state_keys(self) -> frozenset[str]:
        return frozenset() if self._outer is None else self._outer.state_keys

    @override
    def begin(self, x: Tensor, parts: Sequence[Part] = (), context: ReplicaContext | None = None) -> None:
        if self._outer is not None:
            self._outer.begin(x)

    @override
    def scope(self, step: int) -> str | None:
        return {"": None, "host": "host"}.get(self._plan.after(step), "")

    @override
    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        assert group is not None, "the coordinator forms the groups of an average"
        event = self._plan.after(step)
        if event == "host":
            return (yield from unless_broken(self._average(group, x), x))
        try:
            mean = yield from broadcast(group, group.members[0], x) if event == "adopt" else self._average(group, x)
        except GroupBroken:
            return x
        if self._outer is None:
            return mean
        if step > self._plan.initial_steps:
            return self._outer.step(mean, learning_rate, in_place=mean is not x)
        self._outer.restart(mean)
        return mean

    def _average(self, group: Group, x: Tensor) -> CommGenerator[Tensor]:
        return average(group, x)

    @override
    def state(self) -> dict[str, Tensor]:
        return {} if self._outer is None else self._outer.state()

    @override
    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        if self._outer is not None:
            self._outer.load_state(tensors)


class WeightedLocalSgd(LocalSgd):
    """Local SGD of pipelines with different `batch_sizes`; every average weights each pipeline by its batch size."""

    borrows_weights: bool = True
    state_on_host: bool = True

    def __init__(self, plan: LocalSteps, outer: OuterOptimiser | None, batch_sizes: Sequence[int]) -> None:
        super().__init__(plan, outer)
        self._weights = [size / max(batch_sizes) for size in batch_sizes]

    @override
    def _average(self, group: Group, x: Tensor) -> CommGenerator[Tensor]:
        context = yield from locate()
        return (yield from weighted_average(group, x, self._weights[context.pipeline]))

    @override
    def final_average(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        return self._average(group, x)
