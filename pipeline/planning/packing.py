"""Pack any set of devices into pipelines of unequal depth, and leave out the devices that do not help.

    1  every multiset of devices ─► its fastest single pipeline           A    A B    B B B    ...
    2  dynamic programming ─► the best pipelines for each multiset and number of pipelines
    3  packings and regular rectangles ─► shares of micro-batches, exposed exchange, memory ─► a few finalists
    4  the finalists, with the partitions that start-up would choose ─► the layout with the most progress

Devices of one kind on one host are interchangeable. If there are too many multisets, groups of hosts are packed
separately, and only rectangles span them.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import permutations, product
from math import prod
from operator import sub

import numpy as np

from pipeline.planning.balance import LayoutCosts
from pipeline.planning.dp_partition import balanced_partition
from pipeline.planning.interleaving import interleaved
from pipeline.planning.layout_time import LayoutTimes, Pipelines
from pipeline.planning.layouts import in_pipelines, regular_layouts
from pipeline.planning.problem import MIN_GAIN, Assignment, PipelinePlan, Problem, Proposal, Strategy, have_unlike_cuts
from pipeline.planning.sample_efficiency import EXACT_SYNCHRONISERS
from pipeline.planning.search import FEW, even

MULTISETS = 256  # all devices are packed at once if they form at most this many multisets
MULTISETS_PER_GROUP = 64  # otherwise each group of hosts forms at most this many multisets
MAX_PACKED = 128  # more devices are arranged only in rectangles
DEVICE_COST = 0.02  # a device is left out unless it adds this share of the mean device's speed
FINALISTS = 3
RECUT_GAIN = 1.25  # the most that a layout is expected to gain from a better partition than its first guess

Multiset = tuple[int, ...]  # how many devices of each class
Packed = dict[int, tuple[float, Pipelines]]  # number of pipelines -> (sum of their speeds, the pipelines)


def candidates(times: LayoutTimes) -> Iterator[Pipelines]:
    """Yield the layouts that are worth comparing; their micro-batches are not yet divided."""
    yield from _rectangles(times)
    if len(times.problem.devices) <= MAX_PACKED:
        yield from Packer(times).layouts()


def best_layout(times: LayoutTimes, layouts: Iterable[Pipelines]) -> Pipelines | None:
    """Return the best of these layouts that fits into memory, with its shares of micro-batches; ties go to the first.

    Its pipelines are in the order of the devices, so that the first device's pipeline still writes the job's files.
    """
    enough = (layout for layout in dict.fromkeys(layouts) if len(layout) >= times.problem.min_pipelines)
    divided = filter(None, map(times.with_shares, enough))
    bounds = [(_merit_at(times.speed_bound(layout), times, layout), layout) for layout in divided]
    finalists: list[tuple[float, Pipelines]] = []  # (merit, layout), the best first
    to_beat = 0.0
    for bound, layout in sorted(bounds, key=lambda pair: -pair[0]):
        if bound <= to_beat:
            break
        if (layout_merit := merit(times, layout)) > to_beat and times.load(layout) <= 1:
            finalists = sorted([*finalists, (layout_merit, layout)], key=lambda pair: -pair[0])[:FINALISTS]
            to_beat = finalists[0][0] / RECUT_GAIN
            if len(finalists) == FINALISTS:
                to_beat = max(to_beat, finalists[-1][0])
    if not finalists:
        return None
    best = max((rebalanced(times, layout) for _, layout in finalists), key=partial(merit, times))
    return tuple(sorted(best, key=lambda plan: min(plan.devices)))


def rebalanced(times: LayoutTimes, layout: Pipelines) -> Pipelines:
    """Return the layout with the partitions of `LayoutCosts.balanced`, if they fit; equal pipelines stay equal."""
    if not have_unlike_cuts(layout):
        partitions = [_balanced(times, layout, replicas=len(layout))] * len(layout)
    else:
        keys = [(times.signature(plan.devices), plan.microbatches) for plan in layout]
        distinct = dict(zip(keys, layout, strict=True))
        by_key = {key: _balanced(times, (plan,), replicas=len(layout)) for key, plan in distinct.items()}
        partitions = [by_key[key] for key in keys]
    recut = times.with_shares(
        tuple(plan._replace(counts=counts) for plan, counts in zip(layout, partitions, strict=True))
    )
    return recut if recut is not None and times.load(recut) <= 1 else layout


def _balanced(times: LayoutTimes, pipelines: Pipelines, *, replicas: int) -> tuple[int, ...]:
    """Return the best partition for pipelines that must all have the same partition."""
    guess = pipelines[0].counts
    if len(guess) == 1:
        return guess
    rows = tuple(zip(*(plan.devices for plan in pipelines), strict=True))
    tables = times.tables(max(plan.microbatches for plan in pipelines))
    strategy = replace(times.strategy, microbatches=tables.strategy.microbatches)
    if strategy.stages_per_worker > 1:
        start = Proposal(strategy, rows, guess, 0.0)
        return interleaved(tables.problem, start, strategy.stages_per_worker, partial(_fits, times)).counts
    costs = LayoutCosts(replace(tables.problem, strategies=(strategy,)), rows, replicas=replicas)
    return guess if costs.first_guess() is None else costs.balanced()


def _fits(times: LayoutTimes, proposal: Proposal) -> bool:
    return times.load(proposal.pipelines) <= 1


def packed_proposal(problem: Problem, strategy: Strategy, *, total: int | None = None) -> Proposal | None:
    """Return the best layout with `total` micro-batches, or the strategy's for each pipeline; None if none fits."""
    times = LayoutTimes(problem, replace(strategy, min_stages=1), total=total)
    deep = (layout for layout in candidates(times) if max(len(plan.devices) for plan in layout) >= strategy.min_stages)
    best = best_layout(times, deep)
    return None if best is None else Proposal.of(strategy, best, times.speed(best) / strategy.microbatches)


def merit(times: LayoutTimes, layout: Pipelines) -> float:
    """Return a layout's progress, with penalties for each device, for unequal partitions and for inexact training."""
    return _merit_at(times.speed(layout), times, layout)


def _merit_at(speed: float, times: LayoutTimes, layout: Pipelines) -> float:
    devices = sum(len(plan.devices) for plan in layout)
    efficiency = times.efficiency(layout)
    value = speed / float(devices**DEVICE_COST)
    if times.strategy.synchroniser in EXACT_SYNCHRONISERS:
        value *= efficiency.worth
    else:
        # Only a single pipeline would be exact, so a margin for exactness would leave one replica, and devices idle.
        value *= efficiency.value
    if have_unlike_cuts(layout):
        value /= MIN_GAIN
    return value


def rectangle(times: LayoutTimes, assignment: Assignment) -> Pipelines | None:
    """Return these devices with the best partition that all pipelines share, or None if the model does not fit."""
    strategy = times.strategy
    tables = times.tables(times.typical_share(len(assignment[0])))
    if len(assignment) * strategy.stages_per_worker > times.problem.num_blocks:
        return None
    proposal = even(tables, assignment)
    if proposal is not None and strategy.stages_per_worker > 1:
        start = Proposal(strategy, assignment, proposal.counts, proposal.batches_per_s)
        roughly = not strategy.definition.v_shaped  # a V placement's first guess is a poor estimate
        proposal = interleaved(times.problem, start, strategy.stages_per_worker, partial(_fits, times), roughly=roughly)
    return None if proposal is None else proposal.pipelines


def _rectangles(times: LayoutTimes) -> Iterator[Pipelines]:
    """Yield rectangles of the devices as listed, of the fastest in regular layouts, and of those with most memory."""
    problem = times.problem
    number = len(times.problem.devices)
    total = times.total
    largest = sorted(range(number), key=lambda device: -problem.kind_of(device).memory_bytes)
    for stages in range(times.strategy.min_stages, _most_stages(times) + 1):
        widths = list(range(min(number // stages, total or number), 0, -1))
        if number > FEW:
            widths = list(dict.fromkeys([*widths[:2], widths[len(widths) // 2]]))
        for pipelines in widths:
            as_listed = in_pipelines(range(number)[: stages * pipelines], stages)
            by_memory = in_pipelines(largest[: stages * pipelines], stages)
            for assignment in dict.fromkeys([as_listed, *regular_layouts(problem, stages, pipelines), by_memory]):
                if (layout := rectangle(times, assignment)) is not None:
                    yield layout


def _most_stages(times: LayoutTimes) -> int:
    problem = times.problem
    strategy = times.strategy
    most = min(len(problem.devices), problem.num_blocks // strategy.stages_per_worker)
    return replace(strategy, microbatches=times.typical_share(1)).most_stages(most)


class Packer:
    """Finds the best single pipelines, and the best ways to combine them."""

    def __init__(self, times: LayoutTimes) -> None:
        self._times = times
        self._problem = times.problem
        self._partitions: dict[object, tuple[int, ...] | None] = {}
        self._whole_speed = sum(map(self._problem.speed_of, range(len(self._problem.devices))))

    def partitioned(self, devices: tuple[int, ...], *, replicas: int) -> PipelinePlan | None:
        """Return a pipeline of these devices with its best partition, or None if the model does not fit."""
        tables = self._times.tables(self._times.typical_share(replicas))
        key = self._times.signature(devices), replicas
        if key not in self._partitions:
            ends = balanced_partition(tables.pipeline_times(devices, replicas=replicas))
            self._partitions[key] = None if ends is None else tuple(np.diff((0, *ends)).tolist())
        counts = self._partitions[key]
        return None if counts is None else PipelinePlan(devices, counts)

    def _pipeline(self, devices: tuple[int, ...], *, replicas: int) -> tuple[float, PipelinePlan] | None:
        """Return the speed and the plan of the fastest pipeline of all these devices, in one of a few orders."""
        times = self._times
        problem = self._problem
        if not times.strategy.min_stages <= len(devices) <= _most_stages(times):
            return None
        share = times.typical_share(replicas)
        if times.total is not None and replicas > 1:
            share = max(1, round(times.total * sum(map(self._problem.speed_of, devices)) / self._whole_speed))
        host_memory = {problem.host_of(device): problem.kind_of(device).memory_bytes for device in devices}
        largest = sorted(
            devices,
            key=lambda device: (
                -host_memory[host := problem.host_of(device)],
                host,
                -problem.kind_of(device).memory_bytes,
            ),
        )
        orders = permutations(devices) if len(devices) <= 3 else (devices, tuple(largest), tuple(largest[::-1]))
        distinct = {
            tuple((problem.host_of(device), problem.devices[device][1]) for device in o): o for o in list(orders)[::-1]
        }
        plans = filter(None, (self.partitioned(order, replicas=replicas) for order in sorted(distinct.values())))
        with_speeds = [(share / times.time_of(plan, replicas).seconds(share), plan) for plan in plans]
        return max(with_speeds, key=lambda pair: float(f"{pair[0]:.6g}"), default=None)  # ties keep the given order

    def layouts(self) -> Iterator[Pipelines]:
        """Yield the best single pipelines and, if pipelines may differ, the best packings of each size."""
        if self._times.strategy.stages_per_worker > 1:
            return
        together: Packed = {0: (0.0, ())}
        for classes in self._groups():
            multisets = list(product(*(range(len(members) + 1) for members in classes)))[1:]
            alone = (self._pipeline(_taken(classes, multiset), replicas=1) for multiset in multisets)
            yield from ((plan,) for _, plan in filter(None, alone))
            if self._times.strategy.packs:
                single: Packed = {0: (0.0, ())}
                for speed, layout in self._packings(classes, multisets):
                    if len(layout) > 1:
                        yield layout
                    _keep(single, speed, layout)
                for (one_speed, one), (other_speed, other) in list(product(together.values(), single.values())):
                    _keep(together, one_speed + other_speed, one + other)
                yield from (layout for _, layout in together.values() if len(layout) > 1)

    def _groups(self) -> list[list[list[int]]]:
        """Return groups of classes of interchangeable devices; the fastest hosts come first, and stay together."""
        classes = defaultdict[tuple[str, int], list[int]](list)
        speeds = Counter[str]()
        for number, (device, kind) in enumerate(self._problem.devices):
            classes[device.host, kind].append(number)
            speeds[device.host] += self._problem.speed_of(number)  # type: ignore[assignment]
        if prod(len(members) + 1 for members in classes.values()) <= MULTISETS:
            return [list(classes.values())]
        groups: list[list[list[int]]] = [[]]
        for key in sorted(classes, key=lambda class_key: (-speeds[class_key[0]], class_key[0])):
            if groups[-1] and prod(len(members) + 1 for members in (*groups[-1], classes[key])) > MULTISETS_PER_GROUP:
                groups.append([])
            groups[-1].append(classes[key])
        return groups

    def _packings(
        self, classes: Sequence[Sequence[int]], multisets: Sequence[Multiset]
    ) -> Iterator[tuple[float, Pipelines]]:
        """Yield the best packing of each multiset into each number of pipelines; subsets come first in `multisets`."""
        single = {
            multiset: alone
            for multiset in multisets
            if (alone := self._pipeline(_taken(classes, multiset), replicas=2))
        }
        best: dict[Multiset, Packed] = {(0,) * len(classes): {0: (0.0, ())}}
        place = {device: (number, at) for number, members in enumerate(classes) for at, device in enumerate(members)}
        for whole in multisets:
            best[whole] = {}
            for part in product(*(range(count + 1) for count in whole)):
                if part in single:
                    (speed, plan) = single[part]
                    rest = tuple(map(sub, whole, part))
                    devices = tuple(
                        classes[class_index][rest[class_index] + at]
                        for class_index, at in map(place.__getitem__, plan.devices)
                    )
                    for rest_speed, others in best[rest].values():
                        _keep(best[whole], speed + rest_speed, (*others, PipelinePlan(devices, plan.counts)))
            yield from ((speed, tuple(sorted(layout))) for speed, layout in best[whole].values())


def _taken(classes: Sequence[Sequence[int]], multiset: Multiset) -> tuple[int, ...]:
    return tuple(device for members, count in zip(classes, multiset, strict=True) for device in members[:count])


def _keep(packed: Packed, speed: float, layout: Pipelines) -> None:
    if speed > packed.get(len(layout), (0.0,))[0] * (1 + 1e-9):
        packed[len(layout)] = speed, layout
