"""The planning of --replan: the best layout of a running job for the devices that it has now. It needs no torch.

Layouts are ranked by progress: speed times sample efficiency. The synchroniser and the global batch stay.
The search divides the batch into micro-batches, which keep their size unless there are too few for the devices or they
do not fit. They are never halved under BatchNorm, or under a loss that may compare samples. The shares of the resulting
layouts are then counted again in samples; see `Workload.least_samples` and `Workload.least_share`.

Devices and cuts are chosen by compute times alone. Slow loading changes only the shares; see `divide_in_place`.

Memory is judged by a bound per block, which is looser than the estimate that start-up checks. So a layout is also
accepted if its bound is no higher than the bound of the job's first layout, which has already run.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, inf
from statistics import median_low
from typing import NamedTuple

from pipeline.core.loading_time import Loading
from pipeline.placement import Device, Placement, cpu, depths_text
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.device_types import SAME_BENCHMARK, resized
from pipeline.planning.layout_time import LayoutTimes, Pipelines
from pipeline.planning.links import CPU, message_time
from pipeline.planning.packing import Packer, best_layout, candidates, merit, rectangle
from pipeline.planning.problem import SHORTEST_S, DeviceKind, PipelinePlan, Problem
from pipeline.planning.shares import PipelineTime, batch_sizes_by_speed
from pipeline.replan.workload import Layout, Workload
from pipeline.schedules.orders import SCHEDULES

SAME_SPEED = 1.03  # the ratio within which observed speeds count as equal
SAME_CPU = 2.0  # the same ratio for CPUs' benchmarks, which another process on the core can nearly halve
CHANGE_GAIN = 1.1  # gain required to change the schedule or the size of micro-batches
RESIZE_GAIN = 1.03  # gain required of shares in samples, where they change the size of micro-batches
MUCH_BETTER = 1.3  # the gain for which workers leave their places in any case
IN_PLACE = 0.8  # workers keep their places while that keeps this share of the layout's utilisation without slowdowns
LEAST_BUSY = 0.25  # computing for less than this share of the busiest worker's time tells nothing of a device's speed
UNITS = 64  # the parts into which the search divides the global batch, under a schedule that does not split batches
MAX_HALVINGS = 2  # most halvings of the micro-batch size that are tried for speed alone
PER_PIPELINE = 4  # micro-batches per pipeline to start from, if the job's first schedule did not split batches
LOAD_MARGIN = 1.001  # margin so that rounding does not refuse the layout that is known to fit
ROUNDING = 1.001  # a smaller gain counts as none
DIVISIONS = 3  # most redivisions of the batch in a row; each new share changes the part of the time that loading takes
PER_DEVICE = 4  # smaller micro-batches are tried for speed only up to this many per device


class Offer(NamedTuple):
    """A device that the job may use.

    Attributes:
        memory_bytes, speed: as in its `DeviceReport`; None means the same as the device that measured the workload.
        slowdown: the last result of `Forecast.slowdown`; None if it has not been observed.
        rank: the device's rank in the running or last attempt, if it has a rank.
        loading: the loading time of the last pipeline whose first stage ran here; if None, the median of the host's
            other devices, or else of all devices.
    """

    device: Device
    memory_bytes: float | None = None
    speed: float | None = None
    slowdown: float | None = None
    rank: int | None = None
    loading: Loading | None = None


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """A layout on devices, and its predicted speed. The tuples are by rank.

    Attributes:
        offers: the index of each worker's offer.
        busy_s: the seconds for which each worker computes in an update.
        slowdowns: the slowdowns that `busy_s` includes.
        samples: the samples that each worker's pipeline trains in an update.
        loading: each pipeline's loading time, by the rank of its first stage; only `predict` and `replan` count it.
        schedule: the schedule that replaces --pipeline; None if the user has chosen the schedule.
        efficiency: the estimate of the layout's sample efficiency; only a guess, unless `is_measured`.
        merit: the score that ranks the layout among others; see `packing.merit`.
        speed_range: the speed of the layout's fastest device divided by the speed of its slowest.
    """

    layout: Layout
    placement: Placement
    offers: tuple[int, ...]
    samples_per_s: float
    busy_s: tuple[float, ...]
    slowdowns: tuple[float, ...]
    samples: tuple[float, ...]
    loading: Mapping[int, Loading] = field(default_factory=dict)
    schedule: str | None = None
    efficiency: float = 1.0
    is_measured: bool = True
    merit: float = 0.0
    speed_range: float = 1.0

    @property
    def progress(self) -> float:
        """The samples per second with which synchronous training would learn as fast."""
        return self.samples_per_s * self.efficiency

    def own_s(self, rank: int) -> float:
        """Return the seconds that a worker needs for an update, with loading and without its waits for others."""
        return self.loading.get(rank, Loading()).with_compute(self.busy_s[rank], self.samples[rank])

    def lag(self, rank: int) -> float:
        """Return how many times as long a worker takes as it would with the usual slowdown and the usual loading."""
        if not self.busy_s[rank]:
            return 1.0
        usual_busy_s = self.busy_s[rank] * median_low(self.slowdowns) / self.slowdowns[rank]
        usual_loading = median_low(self.loading.values()) if rank in self.loading else Loading()
        return self.own_s(rank) / usual_loading.with_compute(usual_busy_s, self.samples[rank])

    def slowdown(self, rank: int, own_s: float) -> float:
        """Return how many times slower than its benchmark a worker is, if it computes for `own_s` in an update."""
        busy_s = self.busy_s[rank]
        is_mostly_idle = max(busy_s, own_s) < LEAST_BUSY * max(self.busy_s)
        if not busy_s or not own_s or is_mostly_idle:
            return self.slowdowns[rank]
        return self.slowdowns[rank] * own_s / busy_s


def predict(workload: Workload, offers: Sequence[Offer], layout: Layout) -> Forecast:
    """Return the speed of a layout on the offers that have its ranks.

    Raises:
        ValueError: a rank is not among the offers.
    """
    running = _on_offers(offers, layout)
    if not running:
        raise ValueError(f"the layout has {sum(layout.depths)} ranks, and not all of them are available")
    forecast = _CostModel(workload, offers, layout).forecast(running)
    return _with_loading(forecast, offers, shares_batch=workload.strategy.shared)


def _with_loading(forecast: Forecast, offers: Sequence[Offer], *, shares_batch: bool) -> Forecast:
    """Return a compute-only forecast, slowed down by the loading times of these offers."""
    measured = [offer.loading for offer in offers if offer.loading is not None]
    if not measured:
        return forecast
    loading = {}
    compute_s = {}  # time of each pipeline's busiest worker, keyed by the pipeline's first rank
    for pipeline in range(forecast.placement.num_pipelines):
        ranks = forecast.placement.ranks_of(pipeline)
        reader = offers[forecast.offers[ranks[0]]]
        on_host = [offer.loading for offer in offers if offer.loading and offer.device.host == reader.device.host]
        loading[ranks[0]] = reader.loading or median_low(on_host or measured)
        compute_s[ranks[0]] = max(SHORTEST_S, *(forecast.busy_s[rank] for rank in ranks))

    samples = forecast.samples
    if shares_batch:
        update_s = sum(samples[rank] for rank in loading) / forecast.samples_per_s
        waits_s = max(0.0, update_s - max(compute_s.values()))  # loader processes continue reading meanwhile
        slowest_s = max(loading[rank].with_compute(compute_s[rank] + waits_s, samples[rank]) for rank in loading)
        share_of_speed = update_s / max(update_s, slowest_s)
    else:
        rate = sum(samples[rank] / loading[rank].with_compute(compute_s[rank], samples[rank]) for rank in loading)
        share_of_speed = rate / sum(samples[rank] / compute_s[rank] for rank in loading)
    return replace(forecast, loading=loading, samples_per_s=share_of_speed * forecast.samples_per_s)


def _without_loading(offers: Sequence[Offer]) -> list[Offer]:
    return [offer._replace(loading=None) for offer in offers]


def _ranked_as(offers: Sequence[Offer], chosen: Sequence[int]) -> list[Offer]:
    """Return the offers with the ranks of a layout, given the index of each rank's offer."""
    rank_of = {index: rank for rank, index in enumerate(chosen)}
    return [offer._replace(rank=rank_of.get(index)) for index, offer in enumerate(offers)]


def replan(workload: Workload, offers: Sequence[Offer], current: Layout | None = None) -> Forecast | None:
    """Return the best layout for these devices, or None if they cannot hold the model.

    Args:
        current: the layout to which the offers' ranks refer.
    """
    if not offers:
        return None
    order = sorted(range(len(offers)), key=lambda index: _rank_or_last(offers[index]))
    ordered = _without_loading([offers[index] for index in order])
    most_room = _most_room(workload)

    # If nothing fits, the memory reserve is dropped first, and only then a replica.
    wanted_pipelines = min(workload.min_replicas, len(offers))
    for min_pipelines in range(wanted_pipelines, 0, -1):
        for room in (MAX_LOAD, most_room):
            best = _best_layout(workload, ordered, room=room, min_pipelines=min_pipelines)
            if best is None:
                continue
            if current is not None:
                best = _prefer_in_place(workload, ordered, current, best, room=most_room)
            best = replace(best, offers=tuple(order[index] for index in best.offers))
            return divided_for_loading(workload, offers, best)
    return None


def divided_for_loading(workload: Workload, offers: Sequence[Offer], best: Forecast) -> Forecast:
    """Add loading times to a layout that was chosen by compute times, and change its shares if that gains enough."""
    best = _with_loading(best, offers, shares_batch=workload.strategy.shared)
    if not best.loading:
        return best
    divided = divide_in_place(workload, _ranked_as(offers, best.offers), best.layout)
    return divided if divided.progress >= RESIZE_GAIN * best.progress else best


def _most_room(workload: Workload) -> float:
    """Return the highest memory load allowed. The estimate is loose, so a layout that has run may exceed 1."""
    return max(1.0, _load_known_to_fit(workload) * LOAD_MARGIN)


def _rank_or_last(offer: Offer) -> float:
    return inf if offer.rank is None else offer.rank


def _load_known_to_fit(workload: Workload) -> float:
    """Return the estimated share of memory that the job's first layout takes; 0 if that layout did not fit."""
    if not workload.fits:
        return 0.0
    return _load(workload, workload.layout, workload.memory_bytes)


def _load(workload: Workload, layout: Layout, memory_bytes: Sequence[float]) -> float:
    """Return the share of its memory that the fullest rank needs, given each rank's memory."""
    offers = [Offer(cpu(rank), memory, rank=rank) for rank, memory in enumerate(memory_bytes)]
    model = _CostModel(workload, offers, layout)
    pipelines = _on_offers(offers, layout)
    if not layout.batch_sizes:
        return model.load(pipelines)
    return max(map(model.load_of_share, pipelines, layout.batch_sizes))


def needed_bytes(workload: Workload, layout: Layout, ranks: Collection[int]) -> float:
    """Return the memory that the fullest of these ranks needs in a layout."""
    # The load of a device with one byte is its need in bytes. The other ranks have no load.
    memory_bytes = [1.0 if rank in ranks else inf for rank in range(sum(layout.depths))]
    return _load(workload, layout, memory_bytes)


def least_bytes(workload: Workload) -> float:
    """Return the memory that the devices of one pipeline need together, with the smallest micro-batches."""
    template = _schedule_templates(workload)[-1]
    most_microbatches = _microbatch_counts(workload, template)[-1]
    blocks = len(workload.profile.costs)
    one_stage = template._replace(partitions=((blocks,),), microbatches=(most_microbatches,))
    if one_stage.stages_per_worker > 1:
        one_stage = one_stage._replace(schedule="1f1b", stages_per_worker=1)
    return needed_bytes(workload, one_stage, [0])


def _best_layout(workload: Workload, offers: Sequence[Offer], *, room: float, min_pipelines: int) -> Forecast | None:
    """Return the best layout that takes at most the share `room` of each device's memory."""
    best = None
    merit_to_beat = 0.0
    for template in _schedule_templates(workload):
        for halvings, count in enumerate(_microbatch_counts(workload, template)):
            # Very small micro-batches are tried only while nothing else fits.
            is_very_small = halvings > MAX_HALVINGS or count > PER_DEVICE * len(offers)
            if halvings and is_very_small and best is not None:
                break
            divided = template._replace(microbatches=(count,))
            model = _CostModel(workload, offers, divided, room=room, min_pipelines=min_pipelines)
            option = model.best_of(candidates(model.times), to_resize=model.data_parallel())
            if option is not None and option.merit > merit_to_beat:
                best = option
                merit_to_beat = option.merit * CHANGE_GAIN
    return best


def _schedule_templates(workload: Workload) -> list[Layout]:
    """Return the job's first layout under each schedule that the job may use."""
    first = workload.layout
    templates = [first]
    if workload.other_schedule and workload.other_schedule != first.schedule:
        templates.append(first._replace(schedule=workload.other_schedule, stages_per_worker=1))
    return templates


def _microbatch_count(workload: Workload, layout: Layout) -> int:
    """Return the parts into which a layout divides `workload.samples`: over all pipelines, if they share a batch."""
    if workload.strategy.shared:
        return sum(layout.microbatches)
    return max(layout.microbatches)


def _microbatch_counts(workload: Workload, template: Layout) -> list[int]:
    """Return the values of `_microbatch_count` to try under the schedule of `template`, in ascending order."""
    shares_batch = workload.strategy.shared
    max_count = max(1, workload.samples // workload.least_samples)
    count = _microbatch_count(workload, template)
    if not SCHEDULES[template.schedule].splits_batches:
        if not shares_batch:
            return [1]
        # The parts are only the units of the pipelines' shares, so small parts cost nothing.
        return [min(max_count, max(count, UNITS))]

    if not SCHEDULES[workload.layout.schedule].splits_batches:
        sharing_pipelines = len(template.microbatches) if shares_batch else 1
        count = min(max_count, PER_PIPELINE * sharing_pipelines)
    counts = [count]
    while counts[-1] < max_count:
        counts.append(min(max_count, 2 * counts[-1]))
    return counts


def _prefer_in_place(
    workload: Workload, offers: Sequence[Offer], current: Layout, best: Forecast, *, room: float
) -> Forecast:
    """Return the running devices in their places, with new cuts and shares; `best` if that is not enough."""
    running_devices = _devices_of(_on_offers(offers, current))
    if not set(best.offers) <= set(running_devices):  # a device is lost, or a new device is worth using
        return best

    def utilisation(forecast: Forecast, devices: Sequence[Offer]) -> float:
        problem = _CostModel(workload, devices, current._replace(batch_sizes=())).times.problem
        return forecast.samples_per_s / sum(map(problem.speed_of, running_devices))

    in_place = recut_in_place(workload, offers, current, room=room)
    if best.progress >= MUCH_BETTER * in_place.progress:
        return best
    if best.progress < in_place.progress:
        return in_place
    undisturbed_offers = [offer._replace(slowdown=None) for offer in offers]
    undisturbed = recut_in_place(workload, undisturbed_offers, current, room=room)
    if utilisation(in_place, offers) >= IN_PLACE * utilisation(undisturbed, undisturbed_offers):
        return in_place
    return best


def recut_in_place(workload: Workload, offers: Sequence[Offer], current: Layout, *, room: float = 1.0) -> Forecast:
    """Return the best cuts and shares for the compute times of a layout's devices, which keep their places.

    Raises:
        ValueError: as `predict`.
    """
    offers = _without_loading(offers)
    unchanged = predict(workload, offers, current)
    model = _model_in_place(workload, offers, current, room=room)
    recuts = list(model.recuts(_on_offers(offers, current)))
    recut = model.best_of(recuts, to_resize=recuts)
    if recut is None:
        return unchanged
    return max(unchanged, recut, key=lambda option: option.progress)


def divide_in_place(workload: Workload, offers: Sequence[Offer], current: Layout) -> Forecast:
    """Return the best shares for a layout whose cuts and devices all stay, with loading; raises as `predict`."""
    best = predict(workload, offers, current)
    if not workload.strategy.shared or len(current.partitions) == 1:
        return best
    room = _most_room(workload)
    for _ in range(DIVISIONS):
        slowed = _with_loading_as_slowdowns(offers, best)
        model = _model_in_place(workload, slowed, current, room=room)
        before = best
        for layout in model.divisions(_on_offers(offers, current)):
            option = predict(workload, offers, layout)
            if option.progress > ROUNDING * best.progress:
                best = option
        if best is before:
            break
    return best


def _with_loading_as_slowdowns(offers: Sequence[Offer], forecast: Forecast) -> list[Offer]:
    """Return offers on which each pipeline computes for as long as it takes with loading under this forecast."""
    slowed = _without_loading(offers)
    for pipeline in range(forecast.placement.num_pipelines):
        ranks = forecast.placement.ranks_of(pipeline)
        compute_s = max(SHORTEST_S, *(forecast.busy_s[rank] for rank in ranks))
        own_s = forecast.loading.get(ranks[0], Loading()).with_compute(compute_s, forecast.samples[ranks[0]])
        for rank in ranks:
            index = forecast.offers[rank]
            slowed[index] = slowed[index]._replace(slowdown=forecast.slowdowns[rank] * own_s / compute_s)
    return slowed


def _model_in_place(workload: Workload, offers: Sequence[Offer], current: Layout, *, room: float) -> _CostModel:
    """Return the cost model with which to repartition a running layout and redivide its batch."""
    count = _microbatch_count(workload, current)
    if not SCHEDULES[current.schedule].splits_batches:
        (count,) = _microbatch_counts(workload, current)
    elif current.batch_sizes:  # start from one of the job's usual sizes, so that the size does not drift
        usual_counts = _microbatch_counts(workload, workload.layout._replace(schedule=current.schedule))
        count = min(usual_counts, key=lambda usual: abs(usual - sum(current.microbatches)))
    template = current._replace(microbatches=(count,), batch_sizes=())
    min_pipelines = min(workload.min_replicas, len(current.partitions))
    return _CostModel(workload, offers, template, room=room, min_pipelines=min_pipelines)


def _on_offers(offers: Sequence[Offer], layout: Layout) -> Pipelines:
    """Return the pipelines of a layout on the offers with its ranks; none if a rank is missing."""
    offer_of_rank = {offer.rank: index for index, offer in enumerate(offers)}
    if any(rank not in offer_of_rank for rank in range(sum(layout.depths))):
        return ()
    pipelines = []
    first_rank = 0
    for depth, partition, microbatches in zip(layout.depths, layout.partitions, layout.microbatches, strict=False):
        devices = tuple(offer_of_rank[first_rank + worker] for worker in range(depth))
        pipelines.append(PipelinePlan(devices, partition, microbatches))
        first_rank += depth
    return tuple(pipelines)


def _devices_of(pipelines: Pipelines) -> tuple[int, ...]:
    """Return the index of each rank's offer."""
    return tuple(device for pipeline in pipelines for device in pipeline.devices)


class _Capacity(NamedTuple):
    """The properties that define a kind of device: its speed relative to the profile's device, the memory that it may
    use, and the samples of its micro-batches.
    """

    speed: float
    memory_bytes: float
    samples: float


class _Levels:
    """Rounds a value to the first earlier value within a ratio of it, so that noise makes no new kind of device."""

    def __init__(self, ratio: float, levels: Sequence[float] = ()) -> None:
        self._ratio = ratio
        self._levels = list(levels)

    def round(self, value: float) -> float:
        for level in self._levels:
            if max(level, value) <= self._ratio * min(level, value):
                return level
        self._levels.append(value)
        return value


class _CostModel:
    """The costs of a workload on some devices, with the schedule and the size of micro-batches of `template`."""

    def __init__(
        self,
        workload: Workload,
        offers: Sequence[Offer],
        template: Layout,
        *,
        room: float = 1.0,
        min_pipelines: int = 1,
    ) -> None:
        self._workload = workload
        self._template = template
        self._offers = offers
        self._room = room
        self._share_loads: dict[object, float] = {}
        self._splits_batches = SCHEDULES[template.schedule].splits_batches
        self._is_on_cpus = workload.profile.conditions.device == CPU
        self._overhead = workload.overhead if self._splits_batches else 0.0
        count = _microbatch_count(workload, template)
        self.microbatch_size = workload.samples / count

        # A pipeline of one worker takes the other schedule, if there is one.
        needs_two_workers = template.stages_per_worker > 1 and workload.other_schedule
        strategy = replace(
            workload.strategy,
            schedule=template.schedule,
            stages_per_worker=template.stages_per_worker,
            microbatches=count if self._splits_batches else 1,
            min_stages=2 if needs_two_workers else 1,
        )

        observed = [offer.slowdown for offer in offers if offer.slowdown]
        typical_slowdown = median_low(observed or [1.0])
        self._slowdowns = [offer.slowdown or typical_slowdown for offer in offers]
        kind_of: dict[_Capacity, int] = {}
        devices = []
        self._speeds = []
        for offer, capacity in zip(offers, self._capacities(offers, room), strict=True):
            kind = kind_of.setdefault(capacity, len(kind_of))
            devices.append((offer.device, kind))
            self._speeds.append(capacity.speed)

        problem = Problem(
            kinds=tuple(self._device_kind(capacity, strategy.microbatches) for capacity in kind_of),
            devices=tuple(devices),
            strategies=(strategy,),
            moments=workload.moments,
            scratch=workload.scratch,
            input_bytes=round(workload.input_bytes * self.microbatch_size * strategy.microbatches),
            tied=(workload.profile.data and workload.profile.data.tied) or (),
            recompute=workload.recompute,
            accumulate=workload.accumulate,
            message_s=message_time(workload.profile, workload.bandwidth or None),
            relay_host=workload.relay_host,
            activation_compression=workload.activation_compression,
            ordered=not self._is_on_cpus,
            min_pipelines=min_pipelines,
        )
        if workload.strategy.shared:
            total = count
            self._batches_when_alone = 1
        else:
            total = None
            self._batches_when_alone = workload.first_pipelines
        self.times = LayoutTimes(problem, strategy, total=total, alone=self._batches_when_alone)

    def _capacities(self, offers: Sequence[Offer], room: float) -> Iterator[_Capacity]:
        """Yield the capacity of each offer."""
        workload = self._workload
        same_benchmark = SAME_CPU if self._is_on_cpus else SAME_BENCHMARK
        among_offers = _Levels(same_benchmark)
        with_profiled = _Levels(same_benchmark, [1.0])
        speeds = _Levels(SAME_SPEED, [1.0])
        template = self._template
        samples_by_rank: list[float] = []
        for depth, count, size in zip(template.depths, template.microbatches, template.batch_sizes, strict=False):
            samples_by_rank += [size / count] * depth
        for offer, slowdown in zip(offers, self._slowdowns, strict=True):
            samples = self.microbatch_size
            if offer.rank is not None and offer.rank < len(samples_by_rank):
                samples = samples_by_rank[offer.rank]
            benchmark = 1.0
            if offer.speed and workload.speed:
                benchmark = offer.speed / workload.speed
            # Offers are compared with each other first: of two equal offers, only one may be close enough to 1.
            benchmark = among_offers.round(benchmark)
            benchmark = with_profiled.round(benchmark)
            memory_bytes = offer.memory_bytes or workload.memory_bytes[0]
            yield _Capacity(speeds.round(benchmark / slowdown), room * memory_bytes, samples)

    def _device_kind(self, capacity: _Capacity, microbatches: int) -> DeviceKind:
        workload = self._workload
        share = self.microbatch_size / workload.profile.conditions.batch
        costs = resized(workload.profile.costs, share, speed=capacity.speed, overhead=self._overhead)
        if capacity.samples != self.microbatch_size:  # scale only times; all kinds must agree on messages
            factor = self._pass_time(capacity.samples) / self._pass_time(self.microbatch_size)
            costs = tuple(
                replace(cost, forward_s=factor * cost.forward_s, backward_s=factor * cost.backward_s) for cost in costs
            )
        return DeviceKind(
            name=f"{capacity.speed:.3g}",
            costs={microbatches: costs},
            memory_bytes=capacity.memory_bytes,
            is_cpu=bool(workload.speed) and self._is_on_cpus,
        )

    def _pass_time(self, samples: float) -> float:
        """Return the time of a micro-batch of this size, relative to the measured micro-batch."""
        return self._overhead + (1 - self._overhead) * samples / self._workload.profile.conditions.batch

    def best_of(self, layouts: Iterable[Pipelines], *, to_resize: Sequence[Pipelines]) -> Forecast | None:
        """Return the best of `layouts`. The winner and the layouts in `to_resize` are also tried with sample shares."""
        best = None
        merit_to_beat = 0.0
        found = best_layout(self.times, layouts)
        if found is not None:
            best = self.forecast(found)
            merit_to_beat = best.merit * (RESIZE_GAIN if self._splits_batches else ROUNDING)
            to_resize = [found, *to_resize]
        for pipelines in to_resize:
            for option in self._by_samples(pipelines):
                if option.merit > merit_to_beat:
                    best = option
                    merit_to_beat = option.merit * ROUNDING
        return best

    def data_parallel(self) -> list[Pipelines]:
        """Return the layout with the whole model on every device that can hold it, if there is one."""
        if self._template.stages_per_worker > 1 or not self._least_share:
            return []
        blocks = (self.times.problem.num_blocks,)
        replicas = [PipelinePlan((device,), blocks) for device in range(len(self._offers))]
        return [tuple(replica for replica in replicas if self._holding(replica, self._least_share))]

    @property
    def _least_share(self) -> int:
        """The fewest samples of a pass under shares in samples; 0 if the job cannot have such shares."""
        strategy = self.times.strategy
        if not strategy.shared or not strategy.allows_shares or strategy.definition.delayed:
            return 0
        return self._workload.least_share if self._splits_batches else self._workload.least_samples

    def _by_samples(self, pipelines: Pipelines) -> Iterator[Forecast]:
        """Yield the pipelines with shares in samples, then drop the slowest while they get only the minimum share."""
        least = self._least_share
        if not least:
            return
        times = {pipeline: self._time_by_sample(pipeline, len(pipelines)) for pipeline in pipelines}
        fastest_first = sorted(pipelines, key=lambda pipeline: times[pipeline].period_s)
        kept = set(fastest_first[: self._workload.samples // least])
        while len(kept) >= max(2, self.times.problem.min_pipelines):
            used = [pipeline for pipeline in pipelines if pipeline in kept]
            sizes = self._fitting_sizes(used, [times[pipeline] for pipeline in used])
            if sizes is None:
                return
            option = self._resized(used, sizes)
            if option is not None:
                yield option
            longest_s = max(times[pipeline].period_s for pipeline in used)
            slowest = {pipeline for pipeline in used if times[pipeline].period_s == longest_s}
            if all(sizes[used.index(pipeline)] > least for pipeline in slowest):
                return
            kept -= slowest
        if len(kept) == self.times.problem.min_pipelines == 1:
            alone = best_layout(self.times, [tuple(kept)])
            if alone is not None:
                yield self.forecast(alone)

    def _time_by_sample(self, pipeline: PipelinePlan, replicas: int) -> PipelineTime:
        """Return a pipeline's time as a function of its samples; any batch pays the overhead of one micro-batch."""
        period_s, fixed_s = self.times.time_of(pipeline, replicas)
        count = self.times.typical_share(replicas)
        overhead_s = period_s * self._overhead / self._pass_time(self.microbatch_size)
        sample_s = (count * period_s - overhead_s) / (count * self.microbatch_size)
        return PipelineTime(max(sample_s, SHORTEST_S), fixed_s + overhead_s)

    def _fitting_sizes(self, pipelines: Sequence[PipelinePlan], times: Sequence[PipelineTime]) -> list[int] | None:
        """Return the fastest batch sizes that fit into memory, if any do."""
        total = self._workload.samples
        least = self._least_share
        sizes = batch_sizes_by_speed(total, times, least=least)
        if sizes is None or all(map(self._holding, pipelines, sizes)):
            return sizes
        return batch_sizes_by_speed(total, times, least=least, most=list(map(self._largest_share, pipelines)))

    def _largest_share(self, pipeline: PipelinePlan) -> int:
        sizes = range(self._least_share, self._workload.samples + 1)
        fitting = bisect_left(sizes, True, key=lambda size: self._holding(pipeline, size) is None)
        return sizes.start + fitting - 1

    def _holding(self, pipeline: PipelinePlan, size: int) -> PipelinePlan | None:
        """Return a pipeline with the micro-batches for a share of `size` samples; None if they do not fit."""
        counts = [1]
        if self._splits_batches:  # micro-batches of about the usual size, or else of at most that size
            usual = size / self.microbatch_size
            counts = [min(count, size // self._least_share) for count in (max(1, round(usual)), ceil(usual))]
            first_layout = self._workload.layout
            if len(pipeline.devices) == max(first_layout.depths) == max(first_layout.microbatches) == 1:
                counts.insert(0, 1)  # as under dp, a share is one pass if that fits
        options = (pipeline._replace(microbatches=count) for count in counts)
        return next((option for option in options if self.load_of_share(option, size) <= 1), None)

    def load_of_share(self, pipeline: PipelinePlan, size: int) -> float:
        """Return the `load` of one of several pipelines, which has `size` samples in its micro-batches."""
        count = pipeline.microbatches
        padded_size = count * ceil(size / count)
        offers = [self._offers[device] for device in pipeline.devices]
        key = tuple(offer.memory_bytes for offer in offers), pipeline.counts, count, padded_size
        if key not in self._share_loads:
            template = self._template._replace(microbatches=(count,), batch_sizes=())
            model = _CostModel(replace(self._workload, samples=padded_size), offers, template, room=self._room)
            replica = pipeline._replace(devices=tuple(range(len(offers))))
            self._share_loads[key] = model.load((replica, replica))
        return self._share_loads[key]

    def _resized(self, pipelines: Sequence[PipelinePlan], sizes: Sequence[int]) -> Forecast | None:
        """Return the forecast of pipelines with these batch sizes; None if they do not fit."""
        holding = tuple(filter(None, map(self._holding, pipelines, sizes)))
        if len(holding) < len(pipelines):
            return None
        layout = self._template._replace(
            partitions=tuple(pipeline.counts for pipeline in holding),
            microbatches=tuple(pipeline.microbatches for pipeline in holding),
            batch_sizes=tuple(sizes),
        )
        return predict(self._workload, _ranked_as(self._offers, _devices_of(holding)), layout)

    def divisions(self, running: Pipelines) -> Iterator[Layout]:
        """Yield these pipelines, with their cuts, under the best shares in micro-batches and in samples."""
        divided = self.times.with_shares(running)
        if divided is not None and self.load(divided) <= 1:
            yield self.forecast(divided).layout
        in_samples = next(self._by_samples(running), None)
        if in_samples is not None and len(in_samples.layout.partitions) == len(running):
            yield in_samples.layout

    def recuts(self, running: Pipelines) -> Iterator[Pipelines]:
        """Yield the running pipelines as they are, with the best common partition, and each with its own best one."""
        yield running

        by_pipeline = [pipeline.devices for pipeline in running]
        depths = {len(devices) for devices in by_pipeline}
        if len(depths) == 1:
            by_stage = tuple(zip(*by_pipeline, strict=True))
            common = rectangle(self.times, by_stage)
            if common:
                yield common

        if self.times.strategy.packs:
            packer = Packer(self.times)
            repartitioned = []
            for devices in by_pipeline:
                pipeline = packer.partitioned(devices, replicas=len(running))
                if pipeline is None:
                    return
                repartitioned.append(pipeline)
            yield tuple(repartitioned)

    def _as_run(self, pipelines: Pipelines) -> Pipelines:
        """Under partial reduce, a pipeline that is left alone trains the global batch in each update."""
        if self.times.total is not None:
            return pipelines
        return tuple(pipeline._replace(microbatches=self.times.typical_share(len(pipelines))) for pipeline in pipelines)

    def load(self, pipelines: Pipelines) -> float:
        """Return the share of its memory that the fullest device needs."""
        return self.times.load(self._as_run(pipelines))

    def forecast(self, pipelines: Pipelines) -> Forecast:
        pipelines = self._as_run(pipelines)
        shares = [pipeline.microbatches for pipeline in pipelines]
        if len(pipelines) == 1:  # a layout gives the micro-batches of one batch
            shares[0] //= self._batches_when_alone
        partitions = tuple(pipeline.counts for pipeline in pipelines)
        layout = self._template._replace(partitions=partitions, microbatches=tuple(shares))

        name = f"replanned {depths_text(layout.depths)}"
        if len(set(layout.depths)) == 1:
            name += f"x{len(pipelines)}"

        busy_s = []
        samples = []
        for number, pipeline in enumerate(pipelines):
            batch_size = (
                layout.batch_sizes[number] if layout.batch_sizes else pipeline.microbatches * self.microbatch_size
            )
            samples += [batch_size * self._workload.accumulate] * len(pipeline.devices)
            for work in self.times.work(pipeline.devices, pipeline.counts):
                busy_s.append(work.seconds(pipeline.microbatches) * self._workload.accumulate)

        offers = _devices_of(pipelines)
        speeds = [self._speeds[offer] for offer in offers]
        efficiency = self.times.efficiency(pipelines)
        return Forecast(
            layout=layout,
            placement=self.times.problem.placement(name, pipelines),
            offers=offers,
            samples_per_s=self.times.speed(pipelines) * self.microbatch_size,
            busy_s=tuple(busy_s),
            samples=tuple(samples),
            slowdowns=tuple(self._slowdowns[offer] for offer in offers),
            schedule=layout.schedule if self._workload.other_schedule else None,
            efficiency=efficiency.value,
            is_measured=efficiency.is_measured,
            merit=merit(self.times, pipelines) * self.microbatch_size,
            speed_range=max(speeds) / min(speeds),
        )
