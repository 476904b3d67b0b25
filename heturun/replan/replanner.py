"""What the launcher knows of a job's model and devices under --replan, and the layouts that it derives from that.

workers publish the workload and their devices ─┐
their measured compute and loading times ───────┼──► offers ──► `pipeline.replan.planner` ──► `Launch`
the hosts that are there now ───────────────────┘
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count, islice
from math import inf
from statistics import median_low
from typing import Any

from heturun.launch.events import JobEvent, Published
from heturun.replan.admission import Member
from heturun.replan.slowdowns import CLEAR, MILD
from pipeline.core.io.formatting import human_bytes
from pipeline.core.loading_time import Loading
from pipeline.core.sections import format_partitions
from pipeline.models.profile_file import LinkCost
from pipeline.placement import Device, Placement, of_depths, rcpu
from pipeline.replan import state_transfer
from pipeline.replan.planner import Forecast, Offer, divide_in_place, least_bytes, needed_bytes, predict, replan
from pipeline.replan.workload import DEVICE, WORKLOAD, DeviceReport, Layout, Workload

NAME = "replanned"
LESS_MEMORY = 0.7  # after a failure, a host is planned with this share of the memory that it needed


@dataclass(frozen=True)
class Launch:
    """The layout of an attempt. Without `layout` the workers choose the partition and the micro-batches."""

    placement: Placement
    layout: Layout | None = None
    schedule: str | None = None  # replaces --pipeline
    samples_per_s: float | None = field(default=None, compare=False)
    only_measures: bool = False  # see `Attempt`
    efficiency: float = field(default=1.0, compare=False)  # estimated sample efficiency
    is_measured: bool = field(default=True, compare=False)  # if False, `efficiency` is a guess, and is not shown

    @property
    def progress(self) -> float:
        """The predicted speed times the sample efficiency; 0 if the speed is not yet known."""
        return (self.samples_per_s or 0.0) * self.efficiency

    @staticmethod
    def measuring(host: str) -> Launch:
        """Return the attempt in which one worker of a host measures the model."""
        return Launch(Placement("1x1", ((rcpu(host, 0),),)), only_measures=True)

    @property
    def devices(self) -> list[Device]:
        """The device of each rank."""
        devices = []
        for worker in self.placement.workers():
            device = worker.device
            if self.placement.name != NAME and device.kind == "cpu":  # a user's CPU workers may share an index
                device = replace(device, index=worker.local_rank)
            devices.append(device)
        return devices

    def to_values(self) -> dict[str, Any]:
        """Return the placement and the layout, which must be known, as JSON values."""
        assert self.layout is not None
        return {"placement": self.placement.to_json(), "layout": self.layout._asdict()}

    @staticmethod
    def from_values(values: Mapping[str, Any]) -> Launch:
        """The inverse of `to_values`; raises `KeyError`, `TypeError` or `ValueError` for other values."""
        layout = Layout(**values["layout"])
        layout = layout._replace(
            partitions=tuple(map(tuple, layout.partitions)),
            microbatches=tuple(layout.microbatches),
            batch_sizes=tuple(layout.batch_sizes),
        )
        return Launch(Placement.from_json(values["placement"]), layout)

    def describe(self) -> str:
        """Return the layout and its speed, for the user."""
        text = f"layout {of_depths(self.placement.depths).name} on {', '.join(self.placement.hosts)}"
        if self.layout is not None:
            partitions = self.layout.partitions
            shares = self.layout.shares
            if len(set(partitions)) == 1:
                partitions = partitions[:1]
            text += f", blocks {format_partitions(partitions)}"
            if len(set(shares)) > 1:
                unit = "batch sizes" if self.layout.batch_sizes else "micro-batches"
                text += f", {unit} {','.join(map(str, shares))}"
        speed = "not yet known" if self.samples_per_s is None else f"{self.samples_per_s:.1f} samples/s"
        if not self.is_measured:
            speed += ", at an unmeasured sample efficiency"
        elif self.efficiency < 1:
            speed += f", at an estimated sample efficiency of {self.efficiency:.2f}"
        return f"{text}; predicted speed {speed}"


class Replanner:
    """Collects what planning needs over all attempts. Use it on one thread; what `proposer` returns runs on any.

    Args:
        slow_links: measures the links between the given hosts, which may take seconds.
        relay_host: the host through which all others reach each other, under --relay.
        min_replicas: the number of pipelines that the job must have at least.

    Attributes:
        workload: the `Workload` that the workers have published, as JSON text.
        launch: the layout of the running or the last attempt.
    """

    def __init__(
        self,
        launch: Launch,
        slow_links: Callable[[Sequence[Member]], Sequence[LinkCost]] = lambda _: (),
        *,
        relay_host: str | None = None,
        min_replicas: int = 1,
    ) -> None:
        self.workload: str | None = None
        self._slow_links = slow_links
        self._relay_host = relay_host
        self._links: Sequence[LinkCost] = ()  # the slow links that the last proposal has found
        self._forecast_links: Sequence[LinkCost] = ()
        self._offers: dict[Device, Offer] = {}  # an offer for every device that has had a worker
        self._host_memory: dict[str, float] = {}  # memory that each host's CPU workers divide
        self._admitted_memory: dict[str, tuple[float, ...]] = {}  # the latest `Member.memory` of each joined host
        self._free_memory: dict[Device, float] = {}  # free bytes of each GPU when its last worker started
        self._min_replicas = min_replicas
        self._memory_limits: dict[str, float] = {}  # id of a failed host -> memory limit of each of its workers
        self.begin(launch)

    def begin(self, launch: Launch) -> None:
        """Start tracking a new attempt."""
        self.launch = launch
        self._forecast: Forecast | None = None
        self._running = launch.devices  # the device of each rank

    def devices_of(self, ranks: Collection[int]) -> tuple[Device, ...]:
        """Return the devices of these workers of the running attempt."""
        devices = []
        for rank in ranks:
            gpu = replace(self._running[rank], kind="gpu")  # a worker may fail before it reports its kind of device
            devices.append(gpu if gpu in self._offers else self._running[rank])
        return tuple(dict.fromkeys(devices))

    def observe(self, event: JobEvent) -> None:
        """Record what a worker publishes; raise `ValueError` if the value is malformed."""
        if isinstance(event, Published) and event.key == WORKLOAD:
            self.launch = replace(self.launch, layout=Workload.from_json(event.value).layout)
            self.workload = event.value
            self._forecast = None
        elif isinstance(event, Published) and event.key == DEVICE and event.rank < len(self._running):
            report = DeviceReport.from_json(event.value)
            device = replace(self._running[event.rank], kind="gpu" if report.is_gpu else "cpu")  # --device decides
            if not report.is_gpu:
                workers_on_host = sum(other.host == device.host for other in self._running)
                self._host_memory[device.host] = report.memory_bytes * workers_on_host
            if report.free_bytes is not None:
                self._free_memory[device] = report.free_bytes
            before = self._offers.get(device, Offer(device))
            speed = before.speed or report.speed  # the observed slowdown is relative to the first benchmark
            self._offers[device] = before._replace(memory_bytes=report.memory_bytes, speed=speed)
            self._running[event.rank] = device
            self._forecast = None

    def forecast(self) -> Forecast | None:
        """Return the prediction for the running attempt; None until the workers have described it."""
        links = self._links
        if links != self._forecast_links:
            self._forecast = None
            self._forecast_links = links
        if self._forecast is None and self.workload is not None and self.launch.layout is not None:
            workload = self._with_links(Workload.from_json(self.workload), links)
            self._forecast = predict(workload, self._running_offers(), self.launch.layout)
            self.launch = replace(
                self.launch,
                schedule=self._forecast.schedule,
                samples_per_s=self._forecast.samples_per_s,
                efficiency=self._forecast.efficiency,
                is_measured=self._forecast.is_measured,
            )
        return self._forecast

    def calibrate(self, ratios: Mapping[int, float], loading: Mapping[int, Loading]) -> None:
        """Correct the devices' speeds, given each rank's `loading` and ratio of measured to predicted compute time."""
        forecast = self.forecast()
        if forecast is None:
            return
        for rank, ratio in ratios.items():
            device = self._running[rank]
            slowdown = ratio * forecast.slowdowns[rank]
            offer = self._offers.get(device, Offer(device))
            self._offers[device] = offer._replace(slowdown=slowdown, loading=loading.get(rank, offer.loading))
        self._forecast = None

    def has_uneven_devices(self) -> bool:
        """Return whether the running devices are predicted to differ in speed, so that none seems a straggler."""
        forecast = self.forecast()
        return forecast is not None and forecast.speed_range >= MILD

    def draft(self) -> Replanner:
        """Return a copy with which to plan for speeds that may not last."""
        draft = copy(self)
        draft._offers = dict(self._offers)
        return draft

    def accept(self, draft: Replanner) -> None:
        """Adopt the speeds of devices and links that a `draft` has planned with."""
        self._offers = draft._offers
        self._links = draft._links
        self._forecast = None

    def left_out_as_slow(self, hosts: Collection[str]) -> frozenset[Device]:
        """Return the idle devices of these hosts that were slower than the others when they last had a worker."""
        slowdowns = {device: offer.slowdown for device, offer in self._offers.items() if offer.slowdown}
        running = [slowdowns.pop(device) for device in set(self._running) if device in slowdowns]
        least = CLEAR * median_low(running or [1.0])
        return frozenset(device for device, slowdown in slowdowns.items() if device.host in hosts and slowdown >= least)

    def forget_slowdowns(self, devices: Collection[Device]) -> None:
        """Assume that these idle devices are as close to their benchmarks as the other devices."""
        for device in devices:
            self._offers[device] = self._offers[device]._replace(slowdown=None)

    def give_less(self, member: Member) -> None:
        """Plan a failed host with less memory than it needed in the last attempt."""
        layout = self.launch.layout
        if self.workload is None or layout is None:
            return
        workload = Workload.from_json(self.workload)
        if member.starter:  # the layout may be the job's first, which then only seemed to fit
            self.workload = replace(workload, fits=False).to_json()
        ranks = [rank for rank, device in enumerate(self._running) if device.host == member.name]
        if ranks:
            self._memory_limits[member.id] = max(1.0, LESS_MEMORY * needed_bytes(workload, layout, ranks))

    def memory_shortage(self, members: Sequence[Member]) -> str:
        """Describe how much memory these hosts lack to hold the model; "" if the amount is unknown."""
        if self.workload is None:
            return ""
        workload = Workload.from_json(self.workload)
        offers = self._offers_of_all(members, workload, [member for member in members if member.starter])
        offered = sum(offer.memory_bytes or workload.memory_bytes[0] for offer in offers)
        needed = least_bytes(workload)
        sizes = f"it needs about {human_bytes(needed)} of memory, and they offer {human_bytes(offered)}"
        if needed <= offered:
            return f"{sizes}, but its blocks cannot be divided to fit"
        return f"{sizes}, a shortfall of {human_bytes(needed - offered)}"

    def speed_without(self, lost: Collection[int]) -> float:
        """Return the predicted samples per second of the running attempt, less those of its `lost` pipelines."""
        forecast = self.forecast()
        if forecast is None:
            return 0.0
        ranks_of = self.launch.placement.ranks_of
        rates = [
            share / max(1e-9, *(forecast.busy_s[rank] for rank in ranks_of(pipeline)))
            for pipeline, share in enumerate(forecast.layout.shares)
        ]
        live_rate = sum(rate for pipeline, rate in enumerate(rates) if pipeline not in lost)
        return forecast.samples_per_s * live_rate / sum(rates)

    def transfer_s(self, launch: Launch, lacking_frozen: Mapping[str, float], lost: Collection[int] = ()) -> float:
        """Predict the seconds for the state of the running attempt, with `lost` pipelines, to reach `launch`."""
        if self.workload is None or self.launch.layout is None or launch.layout is None:
            return 0.0
        workload = self._with_links(Workload.from_json(self.workload), self._links)
        running = state_transfer.blocks_of_workers(self.launch.placement, self.launch.layout)
        writer = min(set(range(len(running))) - set(lost), default=0)
        readers = state_transfer.blocks_of_workers(launch.placement, launch.layout)
        return state_transfer.transfer_s(workload, running[writer], readers, lacking_frozen)

    def proposer(
        self, members: Sequence[Member], *, afresh: bool = False, without: Collection[Device] = ()
    ) -> Callable[[], Launch | None]:
        """Return the slow call that finds the best layout for these hosts, or None if the model does not fit.

        Unless `afresh` is set, the call prefers to leave the running workers in their places.
        The layout uses no device in `without`.
        """
        workload = None if self.workload is None else Workload.from_json(self.workload)
        offers = self._offers_of_all(members, workload, members)
        if workload is None:
            return partial(_guess, self.launch, offers)
        # A joined host that has failed may have its memory back, so it gets all of it if nothing else fits.
        generous = self._offers_of_all(members, workload, [member for member in members if member.starter])
        choices = [offers] if generous == offers else [offers, generous]
        choices = [[offer for offer in choice if offer.device not in without] for choice in choices]
        return partial(self._propose, workload, members, choices, None if afresh else self.launch.layout)

    def share_proposer(self, members: Sequence[Member]) -> Callable[[], Launch | None]:
        """Return the slow call that finds the best shares for the running layout, whose cuts and devices stay."""
        assert self.workload is not None and self.launch.layout is not None
        workload = self._with_links(Workload.from_json(self.workload), self._links)
        offers = self._offers_of_all(members, workload, members)
        layout = self.launch.layout
        first_host = self._running[0].host
        return lambda: _launch_of(divide_in_place(workload, offers, layout), first_host)

    def _offers_of_all(
        self, members: Sequence[Member], workload: Workload | None, limited: Collection[Member]
    ) -> list[Offer]:
        """Return the hosts' offers, the chief's first. The `limited` hosts get the memory limits of `give_less`."""
        ranks = {device: rank for rank, device in enumerate(self._running)}
        offers = []
        for member in sorted(members, key=lambda member: not member.node.chief):
            limit = self._memory_limits.get(member.id) if member in limited else None
            for offer in self._offers_of(member, workload):
                if limit is not None:
                    offer = offer._replace(memory_bytes=min(limit, offer.memory_bytes or limit))
                offers.append(offer._replace(rank=ranks.get(offer.device)))
        return offers

    def _propose(
        self, workload: Workload, members: Sequence[Member], choices: Sequence[Sequence[Offer]], current: Layout | None
    ) -> Launch | None:
        """Return the best layout on the first of the `choices` of offers that holds the model."""
        links = () if workload.bandwidth else self._slow_links(members)
        self._links = links
        workload = replace(workload, min_replicas=max(workload.min_replicas, self._min_replicas))
        for offers in choices:
            launch = _best(self._with_links(workload, links), offers, current)
            if launch is not None:
                return launch
        return None

    def _with_links(self, workload: Workload, links: Sequence[LinkCost]) -> Workload:
        """Add the links that the user's profile lacks, and the relay that they share."""
        profile = workload.profile
        new = [link for link in links if profile.link(link.source, link.target) is None]
        return replace(workload, profile=replace(profile, links=(*profile.links, *new)), relay_host=self._relay_host)

    def to_values(self) -> dict[str, Any]:
        """Return what another launcher needs to continue the job, except the devices' speeds, as JSON values."""
        on_gpus = any(device.kind == "gpu" for device in self._running)
        return {"workload": self.workload, "on_gpus": on_gpus}

    def adopt(self, values: Mapping[str, Any]) -> None:
        """Continue from `to_values`, even if the hosts had other names; raise `ValueError` for malformed values."""
        self.workload = None if values["workload"] is None else str(values["workload"])
        if self.workload is not None:
            Workload.from_json(self.workload)
        self._running = [Device(NAME, "gpu" if values["on_gpus"] else "cpu", 0)]  # placeholder: only its kind counts

    def speeds_to_values(self) -> list[Any]:
        """Return what has been measured of every device, as JSON values."""
        values = []
        for device, offer in self._offers.items():
            measured = [offer.memory_bytes, offer.speed, offer.slowdown, offer.loading and list(offer.loading)]
            values.append([device.host, device.kind, device.index, *measured])
        return values

    def restore_speeds(self, values: Any) -> None:
        """Plan with an earlier launcher's `speeds_to_values`; raise `ValueError` if they are malformed."""
        try:
            offers = {offer.device: offer for offer in map(_stored_offer, values)}
        except TypeError as error:
            raise ValueError(f"the devices' speeds are malformed: {error}") from None
        self._offers = offers | self._offers
        self._forecast = None

    def _running_offers(self) -> list[Offer]:
        return [
            self._offers.get(device, Offer(device))._replace(rank=rank) for rank, device in enumerate(self._running)
        ]

    def _offers_of(self, member: Member, workload: Workload | None) -> list[Offer]:
        """Return an offer for each worker that a host may run, first for the devices that have had one."""
        node = member.node
        known = [device for device in dict.fromkeys([*self._running, *self._offers]) if device.host == node.host]
        on_gpus = any(device.kind == "gpu" for device in known or self._running) and node.gpus != 0
        kind = "gpu" if on_gpus else "cpu"
        indices = range(node.gpus) if on_gpus and node.gpus else count()
        usable = [device for device in known if device.kind == kind]
        if on_gpus and node.gpus:
            usable = [device for device in usable if device.index < node.gpus]
        unused = (Device(node.host, kind, index) for index in indices if Device(node.host, kind, index) not in usable)
        devices = [*usable, *islice(unused, node.workers)][: node.workers]
        offers = [self._offers.get(device) or _unmeasured(device, member, workload) for device in devices]
        if not on_gpus and node.host in self._host_memory:
            offers = [offer._replace(memory_bytes=self._host_memory[node.host] / len(offers)) for offer in offers]
        if member.memory or not member.starter:  # the host that a job began on has had no probe
            offers = self._within_free_memory(offers, node.host, member.memory or (inf,))
        return offers

    def _within_free_memory(self, offers: Sequence[Offer], host: str, admitted: tuple[float, ...]) -> list[Offer]:
        """Limit a joined host's offers to the memory that its owner's programs leave free, as last measured."""
        if self._admitted_memory.setdefault(host, admitted) != admitted:  # the host has joined again meanwhile
            self._admitted_memory[host] = admitted
            self._free_memory = {device: free for device, free in self._free_memory.items() if device.host != host}
        limited = []
        for offer in offers:
            at_admission = admitted[min(offer.device.index, len(admitted) - 1)]
            free_bytes = self._free_memory.get(offer.device, at_admission)
            if free_bytes < (offer.memory_bytes or inf):
                offer = offer._replace(memory_bytes=free_bytes)
            limited.append(offer)
        return limited


def _stored_offer(values: Any) -> Offer:
    host, kind, index, memory_bytes, speed, slowdown, loading = values
    numbers = [number for number in (memory_bytes, speed, slowdown) if number is not None]
    if kind not in ("cpu", "gpu") or not all(0 < number < inf for number in numbers):
        raise ValueError(f"the measurements of a device on {host} are not valid")
    loading = None if loading is None else Loading.from_values(loading)
    return Offer(Device(str(host), kind, int(index)), memory_bytes, speed, slowdown, loading=loading)


def _unmeasured(device: Device, member: Member, workload: Workload | None) -> Offer:
    """Return the offer of a device that has had no worker, from its host's benchmark or from the cluster file."""
    node = member.node
    speeds = member.speeds or ()
    memory = member.memory or ()
    if device.index < min(len(speeds), len(memory)):
        return Offer(device, memory[device.index], speeds[device.index])
    card = node.cards[device.index] if node.cards and device.kind == "gpu" else None
    listed = card.speed * workload.speed if card and card.speed and workload else None
    memory_bytes = card.memory_gb * 1e9 if card and card.memory_gb else None
    return Offer(device, memory_bytes, listed)


def _best(workload: Workload, offers: Sequence[Offer], current: Layout | None) -> Launch | None:
    best = replan(workload, offers, current)
    return None if best is None else _launch_of(best, offers[0].device.host)


def _launch_of(best: Forecast, first_host: str) -> Launch:
    """Return a forecast's `Launch`. A pipeline that begins on `first_host` comes first: rank 0 writes the reports."""
    pipelines = best.placement.pipelines
    layout = best.layout
    order = sorted(range(len(pipelines)), key=lambda pipeline: pipelines[pipeline][0].host != first_host)
    partitions = tuple(layout.partitions[pipeline] for pipeline in order)
    shares = tuple(layout.microbatches[pipeline] for pipeline in order)
    placement = Placement.of_pipelines(NAME, [pipelines[pipeline] for pipeline in order])
    layout = layout._replace(partitions=partitions, microbatches=shares)
    if layout.batch_sizes:
        layout = layout._replace(batch_sizes=tuple(layout.batch_sizes[pipeline] for pipeline in order))
    return Launch(
        placement, layout, best.schedule, best.samples_per_s, efficiency=best.efficiency, is_measured=best.is_measured
    )


def _guess(last: Launch, offers: Sequence[Offer]) -> Launch | None:
    """Return a layout for a model that no worker has measured yet: `last`, or pipelines no deeper than in `last`."""
    if set(last.placement.hosts) <= {offer.device.host for offer in offers}:
        return last
    depth = min(len(offers), max(last.placement.depths))
    if not depth:
        return None
    devices = [offer.device for offer in offers[: last.placement.size]]
    starts = range(0, len(devices) - depth + 1, depth)
    name = f"{depth}x{len(starts)}" if last.placement.is_shape else NAME
    return Launch(Placement.of_pipelines(name, [devices[start : start + depth] for start in starts]))
