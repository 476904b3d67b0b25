"""Predict the speed of pipelines that may differ in depth and partition, and divide the micro-batches among them.

    pipeline 0   [ 24 micro-batches                    ][ exchange ]      a pipeline's time is linear in its
    pipeline 1   [ fill ][ 8 micro-batches    ][ drain ][ exchange ]      micro-batches; only the exposed exchange adds

Both `heturun plan` and --replan rank layouts by this speed, times their sample efficiency. The terms come from
`cost_tables.py`, and all micro-batches have the same size.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import accumulate, combinations, pairwise
from math import ceil

from pipeline.models.partition import stage_ranges
from pipeline.planning.cost_tables import CostTables, Link
from pipeline.planning.device_types import resized
from pipeline.planning.links import occupied_links
from pipeline.planning.problem import SHORTEST_S, PipelinePlan, Problem, Proposal, Strategy, have_unlike_cuts
from pipeline.planning.sample_efficiency import Efficiency, Spread, estimate_efficiency
from pipeline.planning.shares import PipelineTime, fastest_shares
from pipeline.planning.steady_time import paces_over_nccl, sharing_a_trip
from pipeline.schedules.orders import pipedream_window

Pipelines = tuple[PipelinePlan, ...]
ONE_AHEAD = ("1f1b", "zb-h1")  # flushing schedules in which a worker is only one forward ahead of the next worker


class LayoutTimes:
    """The times and the memory of layouts under one strategy.

    Args:
        total: the micro-batches of all pipelines together; by default the strategy's for each pipeline. Under a
            schedule that does not split batches, a pipeline runs its micro-batches as one larger batch.
        alone: without `total`, a single pipeline takes this many times the strategy's micro-batches.
    """

    def __init__(self, problem: Problem, strategy: Strategy, *, total: int | None = None, alone: int = 1) -> None:
        self.problem = problem
        self.strategy = strategy
        self.total = total
        self._alone = alone
        self.tables = cache(self._tables)
        self._costs = self.tables(strategy.microbatches)
        self.signature = cache(self._signature)
        self._links = cache(self._links_of)
        self._averaging = cache(self._costs.averaging)
        self._known_times: dict[object, PipelineTime] = {}

    def _tables(self, microbatches: int) -> CostTables:
        """Return the tables for batches of this many micro-batches; memory is bounded as for one stage per worker."""
        problem = self.problem
        strategy = self.strategy
        parts = self.strategy.microbatches
        count = microbatches if strategy.definition.splits_batches else 1
        size = 1 if strategy.definition.splits_batches else microbatches
        kinds = tuple(replace(kind, costs={count: resized(kind.costs[parts], size)}) for kind in problem.kinds)
        if strategy.stages_per_worker > 1:
            schedule = "zb-h1" if strategy.definition.splits_backward else "1f1b"
            strategy = replace(strategy, schedule=schedule, stages_per_worker=1)
        problem = replace(problem, kinds=kinds, input_bytes=problem.input_bytes * microbatches // parts)
        return CostTables(problem, replace(strategy, microbatches=count))

    def typical_share(self, pipelines: int) -> int:
        """Return the micro-batches of one of this many equal pipelines."""
        if self.total is None:
            return self.strategy.microbatches * (self._alone if pipelines == 1 else 1)
        return ceil(self.total / pipelines)

    def _stages(self, devices: Sequence[int], counts: Sequence[int]) -> list[tuple[int, int, int, int]]:
        """Return each stage's worker, kind of device, first block and end."""
        workers = map(self.strategy.spec(len(devices)).worker_of, range(len(counts)))
        return [
            (worker, self.problem.devices[devices[worker]][1], i, j)
            for worker, (i, j) in zip(workers, stage_ranges(counts), strict=True)
        ]

    def work(self, devices: Sequence[int], counts: Sequence[int]) -> list[PipelineTime]:
        """Return how long each worker of a pipeline computes: its passes, and its optimiser step."""
        costs = self._costs
        passes = [0.0] * len(devices)
        updates = [0.0] * len(devices)
        for stage, (worker, kind, i, j) in enumerate(self._stages(devices, counts)):
            again = costs.repeats(stage, len(counts))
            passes[worker] += float(costs.seconds[kind, i, j] + again * costs.forwards[kind, i, j])
            passes[worker] += float(costs.copies(stage, len(counts))[kind, i, j])
            updates[worker] += float(costs.updates(stage, len(counts))[kind, i, j])
        return list(map(PipelineTime, passes, updates))

    def _signature(self, devices: tuple[int, ...]) -> object:
        """Return a key that pipelines with equal devices and links have in common."""
        hosts = list(map(self.problem.host_of, devices))
        links = tuple((one == other, self._costs.line(one, other)) for one, other in pairwise((*hosts, hosts[0])))
        kinds = tuple(self.problem.devices[device][1] for device in devices)
        on_relay = tuple(host == self.problem.relay_host for host in hosts)
        return kinds, links, on_relay

    def _links_of(self, devices: tuple[int, ...]) -> list[Link]:
        """Return the link from each stage of a pipeline to the next."""
        spec = self.strategy.spec(len(devices))
        hosts = [self.problem.host_of(devices[spec.worker_of(stage)]) for stage in range(spec.stages)]
        return list(pairwise(hosts))

    def time_of(self, plan: PipelinePlan, replicas: int, users: tuple[int, ...] = ()) -> PipelineTime:
        """Return the time of one of `replicas` pipelines: its slowest worker, link or trip, its bubble and its ties.

        Args:
            users: how many transfers share the link from each stage to the next; by default, only this pipeline's.
        """
        key = self.signature(plan.devices), plan.counts, replicas, users
        if key not in self._known_times:
            self._known_times[key] = self._time_of(plan, replicas, users or self._users((plan,))[0])
        return self._known_times[key]

    def _time_of(self, plan: PipelinePlan, replicas: int, users: tuple[int, ...]) -> PipelineTime:
        stages = self._stages(plan.devices, plan.counts)
        stage_devices = [plan.devices[worker] for worker, *_ in stages]
        ends = list(accumulate(plan.counts))
        messages_s = []
        for stage, link in enumerate(self._links(plan.devices)):
            if stage_devices[stage] != stage_devices[stage + 1]:
                messages_s.append(float(self._costs.message_seconds(link, users[stage])[ends[stage]]))

        work = self.work(plan.devices, plan.counts)
        passes_s = [time.period_s for time in work]
        updates_s = [time.fixed_s for time in work]
        for worker, kind, i, j in stages:
            updates_s[worker] += float(self._averaging(replicas)[kind, i, j])

        share = self.typical_share(replicas)
        limits = [*map(PipelineTime, passes_s, updates_s), *(PipelineTime(seconds, 0.0) for seconds in messages_s)]
        limits += self._launch_times(stages)
        if not self.strategy.definition.flushes and self.strategy.stages_per_worker == 1:
            limits += self._round_trips(plan, passes_s, updates_s, messages_s)
        workers = len(plan.devices)
        has_bubble = workers > 1 and self.strategy.definition.flushes
        batches = self._batches_per_flush(plan._replace(microbatches=share), replicas) if has_bubble else 1
        if self.problem.ordered and self.strategy.schedule in ONE_AHEAD and share * batches > workers:
            limits += self._trips_to_neighbours(plan, passes_s, updates_s)
        period_s, fixed_s = max(limits, key=lambda limit: limit.seconds(share))
        if not period_s:  # the host is the limit, but only up to some share
            period_s = max(passes_s)
            fixed_s -= share * period_s
        if has_bubble:
            # The bubble, unless the schedule hides it: the slowest worker waits while a micro-batch passes the others.
            idle_share = (replace(self.strategy, microbatches=share).steps(workers, batches) - share) / (workers - 1)
            others_s = max(0.0, sum(passes_s) - period_s) / self.strategy.stages_per_worker
            fixed_s += idle_share * others_s + 2 * sum(messages_s) / batches
        for tie in self._costs.ties:
            owner = stage_devices[bisect_right(ends, tie.owner)]
            borrower = stage_devices[bisect_right(ends, tie.borrower)]
            fixed_s += self._costs.tie_seconds(tie, owner, borrower)
        return PipelineTime(max(period_s, SHORTEST_S), fixed_s)

    def _batches_per_flush(self, plan: PipelinePlan, replicas: int) -> int:
        """Return an update's number of batches if their extra activations fit, else 1, as start-up decides."""
        batches = self._costs.batches_per_flush
        if batches > 1 and self._load_of(plan, replicas, batches) > max(1.0, self._load_of(plan, replicas, 1)):
            return 1
        return batches

    def _launch_times(self, stages: Sequence[tuple[int, int, int, int]]) -> list[PipelineTime]:
        """Return the launch time of each GPU's host, which does not grow with the size of the launched work."""
        by_worker = defaultdict[int, float](float)
        for stage, (worker, kind, i, j) in enumerate(stages):
            by_worker[worker] += float(self._costs.launches(stage, len(stages))[kind, i, j])
        if self.strategy.definition.splits_batches:
            return [PipelineTime(seconds, 0.0) for seconds in by_worker.values()]
        return [PipelineTime(0.0, seconds) for seconds in by_worker.values()]

    def _round_trips(
        self, plan: PipelinePlan, passes_s: Sequence[float], updates_s: Sequence[float], messages_s: Sequence[float]
    ) -> Iterator[PipelineTime]:
        """Yield the time that each round trip imposes on a pipeline that never flushes, as in `steady_time.py`."""
        spec = self.strategy.spec(len(passes_s))
        in_flight = [pipedream_window(worker, spec) for worker in range(spec.workers)]
        latencies_s = [0.0] * len(messages_s)  # latencies that a batch pays once, whatever its size
        if not self.strategy.definition.splits_batches:
            latencies_s = [self._costs.line(*link)[0] for link in self._links(plan.devices)]
        for first, last in combinations(range(len(passes_s)), 2):
            once_s = 2 * sum(latencies_s[first:last])
            trip_s = sum(passes_s[first : last + 1]) + max(0.0, 2 * sum(messages_s[first:last]) - once_s)
            sharing = sharing_a_trip(in_flight[first], in_flight[last])
            yield PipelineTime(trip_s / sharing, (updates_s[first] + once_s) / sharing)
        if self.problem.ordered:
            stages = self._stages(plan.devices, plan.counts)
            forwards_s = [float(self._costs.forwards[kind, i, j]) for _, kind, i, j in stages]
            for stage, pace_s in paces_over_nccl(in_flight, passes_s, forwards_s, messages_s, self.strategy):
                yield PipelineTime(pace_s, 0.0 if stage is None else updates_s[stage])

    def _trips_to_neighbours(
        self, plan: PipelinePlan, passes_s: Sequence[float], updates_s: Sequence[float]
    ) -> Iterator[PipelineTime]:
        """Yield the time that each boundary imposes over NCCL, where two micro-batches share the trip across it.

        Pipelines that share a link fall out of step, so no message waits for another.
        """
        ends = list(accumulate(plan.counts))
        for stage, link in enumerate(self._links(plan.devices)):
            message_s = float(self._costs.message_seconds(link, 1)[ends[stage]])
            trip_s = passes_s[stage] + passes_s[stage + 1] + 2 * message_s
            yield PipelineTime(trip_s / 2, updates_s[stage])

    def _users(self, pipelines: Pipelines) -> list[tuple[int, ...]]:
        """Return, for each pipeline, how many transfers share the link from each stage to the next."""
        links = [self._links(plan.devices) for plan in pipelines]
        users = self._costs.stage_link_users([link for row in links for link in row])
        return [tuple(users[link] for link in row) for row in links]

    def with_shares(self, pipelines: Pipelines) -> Pipelines | None:
        """Return the pipelines with the micro-batches that make them fastest; None if there is no valid division."""
        shares = [self.typical_share(len(pipelines))] * len(pipelines)
        total = self.total or sum(shares)
        if self.strategy.allows_shares:
            times = [self.time_of(plan, len(pipelines)) for plan in pipelines]
            shares = fastest_shares(total, times) or shares
        if sum(shares) != total:
            return None
        divided = tuple(plan._replace(microbatches=share) for plan, share in zip(pipelines, shares, strict=True))
        is_short = self.strategy.definition.delayed and any(plan.microbatches < len(plan.devices) for plan in divided)
        return None if is_short else divided

    def speed(self, pipelines: Pipelines) -> float:
        """Return the job's micro-batches per second."""
        batches_s = self._batches_s(pipelines)
        pace_s = max(batches_s) if self.strategy.shared else min(batches_s)
        exposed_s = self._exposed_s(pipelines, pace_s)
        return self._throughput(pipelines, [batch_s + exposed_s for batch_s in batches_s])

    def speed_bound(self, pipelines: Pipelines) -> float:
        """Return a quick upper bound of `speed`, in which pipelines share no link and exchange nothing."""
        batches_s = [self.time_of(plan, len(pipelines)).seconds(plan.microbatches) for plan in pipelines]
        return self._throughput(pipelines, batches_s)

    def efficiency(self, pipelines: Pipelines) -> Efficiency:
        """Return the estimate of the job's sample efficiency."""
        depths = [len(plan.devices) for plan in pipelines]
        accumulate = self.problem.accumulate
        spread = spread_of(self.problem, pipelines)
        if self.strategy.shared or len(pipelines) == 1:
            return estimate_efficiency(self.strategy, depths, accumulate=accumulate, spread=spread)
        batches_s = self._batches_s(pipelines)
        round_updates = 1.0
        if self.strategy.in_background:
            round_updates = self._round_s(pipelines) / (min(batches_s) * accumulate)
        speeds = [1 / batch_s for batch_s in batches_s]
        return estimate_efficiency(
            self.strategy, depths, accumulate=accumulate, spread=spread, round_updates=round_updates, speeds=speeds
        )

    def _round_s(self, pipelines: Pipelines) -> float:
        """Return how long an exchange of all weights occupies its busiest link."""
        occupied_s = defaultdict[object, float](float)
        for i, j, devices in self._sections(pipelines):
            for link, seconds in self._exchange_s(i, j, devices).items():
                occupied_s[link] += seconds
        return max(occupied_s.values(), default=0.0)

    def hidden_share(self, pipelines: Pipelines) -> float:
        """Return the pipelines' speed with the replicas' exchange, as a share of their speed without it."""
        return self.speed(pipelines) / self._throughput(pipelines, self._batches_s(pipelines))

    def _batches_s(self, pipelines: Pipelines) -> list[float]:
        """Return each pipeline's seconds per batch, without the replicas' exchange."""
        return [
            self.time_of(plan, len(pipelines), users).seconds(plan.microbatches)
            for plan, users in zip(pipelines, self._users(pipelines), strict=True)
        ]

    def _throughput(self, pipelines: Pipelines, batches_s: Sequence[float]) -> float:
        if self.strategy.shared:
            return sum(plan.microbatches for plan in pipelines) / max(batches_s)
        return sum(plan.microbatches / batch_s for plan, batch_s in zip(pipelines, batches_s, strict=True))

    def _exposed_s(self, pipelines: Pipelines, batch_s: float) -> float:
        """Return the seconds per batch for which training waits for the replicas' exchange.

        Each section travels between its replicas, and sections share the links between hosts. All-reduce sends
        the last section first, so under a flush only the backwards through the first i blocks hide their exchange.
        """
        strategy = self.strategy
        if len(pipelines) == 1 or strategy.in_background:
            return 0.0
        costs = self._costs
        averaging = self._averaging(len(pipelines))
        # Without a flush, the stages all-reduce at different times, so none queues behind another.
        is_staggered = strategy.synchroniser == "allreduce" and not strategy.definition.flushes
        occupied_s = defaultdict[object, float](float)  # seconds by link
        backward_s = 0.0
        exposed_s = 0.0
        for i, j, devices in self._sections(pipelines):
            own_s = self._exchange_s(i, j, devices)
            for link, seconds in own_s.items():
                occupied_s[link] += seconds
            alone_s = max(own_s.values(), default=0.0)
            hosts = tuple(map(self.problem.host_of, devices))
            kinds = [self.problem.devices[device][1] for device in devices]
            backwards_s = costs.backwards[kinds, i, j]
            if not strategy.definition.splits_batches:
                backwards_s = backwards_s * [plan.microbatches for plan in pipelines]
            if is_staggered:
                link_s = alone_s
                backward_s = float(backwards_s.min())
            else:
                link_s = max(occupied_s.values(), default=0.0)
                backward_s += float(backwards_s.min())
            last_bucket_s = 0.0
            if strategy.synchroniser == "allreduce" and (is_staggered or i == 0):
                last_bucket_s = alone_s * float(costs.last_bucket_shares(costs.all_reduce(hosts).bucket_bytes)[i, j])
            averaging_s = min(float(averaging[kind, i, j]) for kind in set(kinds))
            section_s = costs.exposed_exchange(
                link_s * costs.exchanges,
                round_trips_s=costs.round_trips_s(hosts),
                batch_s=batch_s,
                backward_s=backward_s,
                averaging_s=averaging_s,
                last_bucket_s=last_bucket_s * costs.exchanges,
            )
            exposed_s = max(exposed_s, float(section_s))
        # However well it overlaps, a batch takes at least as long as its busiest link.
        busiest_link_s = max(occupied_s.values(), default=0.0) * costs.exchanges
        return max(exposed_s, busiest_link_s - batch_s)

    def _sections(self, pipelines: Pipelines) -> list[tuple[int, int, list[int]]]:
        """Return the first block and the end of each range between two cuts, and its device in every pipeline."""
        cuts = sorted({cut for plan in pipelines for cut in accumulate(plan.counts, initial=0)})
        holders = [
            [plan.devices[worker] for worker, _, i, j in self._stages(plan.devices, plan.counts) for _ in range(i, j)]
            for plan in pipelines
        ]
        return [(i, j, [by_block[i] for by_block in holders]) for i, j in pairwise(cuts)]

    def _exchange_s(self, i: int, j: int, devices: Sequence[int]) -> dict[object, float]:
        """Return how long each link is occupied when these replicas exchange the blocks i to j - 1."""
        strategy = self.strategy
        if strategy.synchroniser == "allreduce":
            return self._all_reduce_s(devices, float(self._costs.trained[i, j]))
        one_per_host = list({self.problem.host_of(device): device for device in devices}.values())
        ring = one_per_host if strategy.combines_hosts and len(one_per_host) > 1 else devices
        sent_bytes = 0.0 if strategy.compressed else float(self._costs.trained[i, j]) * strategy.sent_share(len(ring))
        coded_share = self._costs.coded_share([self.problem.host_of(device) for device in ring])
        return self._ring_s(ring, sent_bytes * coded_share)

    def _all_reduce_s(self, devices: Sequence[int], nbytes: float) -> dict[object, float]:
        """Return how long an all-reduce occupies each link between hosts, and each device."""
        cost = self._costs.all_reduce(tuple(map(self.problem.host_of, devices)))
        occupied_s: dict[object, float] = {}
        for link, byte_s in self._costs.occupied_s(cost).items():
            occupied_s[link] = nbytes * byte_s
        slowest_s = max(occupied_s.values(), default=0.0)
        if not self.problem.kind_of(devices[0]).is_cpu:  # between a host's CPUs, transfers count as work
            slowest_s = max(slowest_s, nbytes * cost.inside_s)
        for device in devices:
            occupied_s[device] = slowest_s + nbytes * cost.serial_s
        return occupied_s

    def _ring_s(self, devices: Sequence[int], nbytes: float) -> dict[object, float]:
        """Return how long each link of a ring is occupied; a transfer between a host's CPUs counts as work instead."""
        if not nbytes:
            return {}
        problem = self.problem
        occupied_s = defaultdict[object, float](float)
        for source, to in pairwise((*devices, devices[0])):
            source_host = problem.host_of(source)
            to_host = problem.host_of(to)
            _, per_byte_s = self._costs.line(source_host, to_host)
            seconds = per_byte_s * nbytes
            if source_host != to_host:
                for link in occupied_links(source_host, to_host, problem.relay_host):
                    occupied_s[link] += seconds
            elif not problem.kind_of(source).is_cpu:
                occupied_s[source] += seconds
        return occupied_s

    def load(self, pipelines: Pipelines) -> float:
        """Return an upper bound of the share of its memory that the fullest device needs."""
        return max((self._load_of(plan, len(pipelines), 1) for plan in pipelines), default=0.0)

    def _load_of(self, plan: PipelinePlan, replicas: int, batches_per_flush: int) -> float:
        limits = [self.problem.kind_of(device).memory_bytes for device in plan.devices]
        if min(limits) == float("inf"):
            return 0.0
        tables = self.tables(plan.microbatches)
        needs = tables.needs(len(plan.counts), replicas=replicas, batches_per_flush=batches_per_flush)
        worker_loads = [0.0] * len(limits)
        for stage, (worker, _, i, j) in enumerate(self._stages(plan.devices, plan.counts)):
            worker_loads[worker] += float(needs[stage, i, j]) / limits[worker]
        return max(worker_loads)


def spread_of(problem: Problem, pipelines: Pipelines) -> Spread:
    """Return how these pipelines are spread over the hosts."""
    hosts = [list(map(problem.host_of, plan.devices)) for plan in pipelines]
    return Spread.of(hosts, is_unequal=have_unlike_cuts(pipelines))


def with_predicted_speed(problem: Problem, proposal: Proposal) -> Proposal:
    """Return a proposal with the speed of its whole layout, in place of the search's estimate by its slowest stage."""
    strategy = proposal.strategy
    if proposal.batch_sizes:  # the batches are sized so that no pipeline waits for another
        strategy = replace(strategy, shared=False)
    microbatches_per_s = LayoutTimes(problem, strategy).speed(proposal.pipelines)
    return replace(proposal, batches_per_s=microbatches_per_s / strategy.microbatches)


def predicted_efficiency(problem: Problem, proposal: Proposal) -> Efficiency:
    """Return a proposal's sample efficiency, with rounds as long as the time model predicts."""
    return LayoutTimes(problem, proposal.strategy).efficiency(proposal.pipelines)


def predicted_score(problem: Problem, proposal: Proposal) -> float:
    """Return the score that ranks a proposal before it is simulated: its progress, less the margins that it needs."""
    return proposal.batches_per_s * predicted_efficiency(problem, proposal).worth / proposal.needed_gain
