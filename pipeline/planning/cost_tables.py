"""The cost of every possible stage as arrays: entry [i, j] is for the blocks i to j - 1.

      j  0   1   2   3        seconds per batch on a device, the longest of (as in PipeDream, section 3.1):
i 0      ∞   2   5   6          its work: forwards and backwards, the optimiser step and, on a CPU, the averaging;
  1      ∞   ∞   3   4          its messages to the neighbouring stages; its exchange with the other replicas.
  2      ∞   ∞   ∞   1        ∞ if the stage does not fit into the device's memory

The part of an exchange between hosts that no computation hides is added to the work. A GPU's passes take at least as
long as its host needs to launch them. CUDA graphs shorten that, but copy a stage's messages.

Every term of the time model is defined here: work, messages, tied weights and the exposed exchange. Times by stage suit
dynamic programming, which finds partitions; `layout_time.py` combines the same terms into the speed of a whole layout.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import accumulate, pairwise
from math import ceil
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pipeline.core.host_path import MEASURED_HOST_PATH
from pipeline.core.launch_costs import MEASURED_LAUNCH_COSTS, MIN_QUEUED_FORWARDS
from pipeline.core.memory_footprint import NO_FOOTPRINT, STAGED_SHARE
from pipeline.core.nccl_kernels import transfer_cost
from pipeline.models.memory_terms import block_memory
from pipeline.planning.all_reduce_time import (
    AllReduceCost,
    Backend,
    all_reduce_cost,
    coded_share,
    copy_seconds_per_byte,
    exact_share_in_rounds,
    exact_share_of,
    gradients_of,
    powersgd_s,
    ring_latency_s,
    widening_of,
)
from pipeline.planning.links import occupied_links
from pipeline.planning.problem import Assignment, Problem, Strategy, free_links
from pipeline.schedules.orders import SCHEDULES, Schedule
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.prediction import has_gradients_to_predict, prediction_cost, records_two_steps
from pipeline.schedules.program import MAX_KEPT_BY_LAYER, peak_versions, recomputed_stages, updates_of

Floats = NDArray[np.float64]
Indices = NDArray[np.int64]
Link = tuple[str, str]  # (source host, destination host)
LARGE_BYTES = 1 << 24  # the message size from which a link's bandwidth is derived
HOPS_TO_FORM_A_GROUP = 2  # one message to the coordinator, and one back
CONTENTION = 0.5  # share of the other stages' exchanges that a stage's exchange queues behind on a common link
# The link never idles if all exchanges together take this many times a mean stage's work. The queue that a stage meets,
# CONTENTION of that total, has then not cleared when its next backward ends.
SATURATING_LOAD = 1 / CONTENTION
# Without a flush, the stages reach a synchronous server in turn, so one stage's push overlaps another's pull.
CONTENTION_IN_TURN = CONTENTION / 2
EXPOSED_OF_A_WAVE = 0.75  # exposed share of a wave's host path; in simulations, batches in flight hide the rest
GRAPH_GROWTH = 1.25  # a stage's memory with CUDA graphs over that without; `stage.memory_estimate` is more exact


class Tie(NamedTuple):
    """A tied parameter: the indices of the blocks that own and borrow the parameter, and its bytes."""

    owner: int
    borrower: int
    nbytes: int
    frozen: bool


class CostTables:
    """The costs of all possible stages under one strategy.

    Attributes:
        seconds: (kind, i, j) compute time per micro-batch; ∞ unless i < j.
        forwards, backwards: (kind, i, j) the two parts of `seconds`.
        weights, kept: (i, j) bytes of the parameters, and of the activations kept for the backward.
        trained: (i, j) bytes that replicas exchange; a tied parameter counts only for its owner.
        entering: (i,) bytes of a micro-batch's input to block i; 0 after the last block.
        memory_limit: (kind,) bytes of device memory.
        exchanges: how often the replicas exchange their data, per batch.
        batches_per_flush: the number of batches between two flushes, where memory allows.
    """

    def __init__(self, problem: Problem, strategy: Strategy) -> None:
        parts = strategy.microbatches
        self.problem = problem
        self.strategy = strategy
        blocks = problem.kinds[0].costs[parts]
        self.seconds = np.stack(
            [_spans([b.forward_s + b.backward_s for b in kind.costs[parts]], np.inf) for kind in problem.kinds]
        )
        known = [b if b.activation_bytes is not None else replace(b, activation_bytes=b.output_bytes) for b in blocks]
        terms = block_memory(known, recompute=problem.recompute)
        self.weights = _spans([term.weights for term in terms])
        self.kept = _spans([term.kept for term in terms])
        self._gradients = _spans([term.trained for term in terms])
        self._largest = _largest([term.largest for term in terms])
        self.entering = np.array([problem.input_bytes / parts, *(b.output_bytes for b in blocks[:-1]), 0.0])
        crossing = (block.sent_bytes(problem.activation_compression) for block in blocks[:-1])
        self._between_hosts = np.array([self.entering[0], *crossing, 0.0])
        self._workspace = _largest([term.workspace + term.largest for term in terms])
        lent = [tie for tie in problem.tied if not tie.frozen]
        self._lent = _spans([sum(tie.nbytes for tie in lent if tie.owner == block.name) for block in blocks])
        self._borrowed = _spans([sum(tie.nbytes for tie in lent if tie.borrower == block.name) for block in blocks])
        self.forwards = np.stack([_spans([b.forward_s for b in kind.costs[parts]]) for kind in problem.kinds])
        self.backwards = np.stack([_spans([b.backward_s for b in kind.costs[parts]]) for kind in problem.kinds])
        updates = np.stack([_spans([b.update_s for b in kind.costs[parts]]) for kind in problem.kinds])
        self._updates: Floats = updates / problem.accumulate
        self._launches = np.stack([_spans([b.launch_s or 0.0 for b in kind.costs[parts]]) for kind in problem.kinds])
        self._launch_times = cache(self._launch_times_of)
        self._replays = cache(self._replays_of)
        self._no_copies = np.zeros_like(self._launches)
        self.trained = self._gradients - self._borrowed
        self._block_gradients = [gradients_of(block, problem.tied) for block in blocks]
        self._exact_share = exact_share_of(self._block_gradients)
        self._exact_in_rounds = exact_share_in_rounds(self._block_gradients, strategy.codec)
        self._widening = widening_of(self._block_gradients)
        self.all_reduce = cache(self._all_reduce)
        self.last_bucket_shares = cache(self._last_bucket_shares)
        self.exchanges = 1 / (problem.accumulate * strategy.local_steps)
        spans_updates = strategy.definition.spans_updates and not problem.flushes_each_batch
        self.batches_per_flush = problem.accumulate if spans_updates else 1
        self._recomputed: dict[int, set[int]] = {}
        self.memory_limit = np.array([kind.memory_bytes for kind in problem.kinds])
        self._lines: dict[tuple[str, str], tuple[float, float]] = {}
        self._needs: dict[tuple[int, bool, int], Floats] = {}

    def needs(self, stages: int, *, replicas: int, batches_per_flush: int = 1) -> Floats:
        """Return (stage, i, j) upper bounds of the peak memory; `stage.memory_estimate` is exact for a partition."""
        key = stages, replicas > 1, batches_per_flush
        if key not in self._needs:
            held = self.held(stages, batches_per_flush)
            versions, in_flight, split = np.array(held, np.float64).T[:, :, None, None]
            sync = self.strategy.footprint if replicas > 1 else NO_FOOTPRINT
            trained = self.trained
            entering = self.entering[:, None]
            leaving = self.entering[None, :]
            stage = np.arange(stages)[:, None, None]
            messages = 2 * leaving + entering * (stage > 0)
            messages = messages + (stages > 1) * (versions + 1) * self._lent
            if self.problem.ordered:  # at most this many tied gradients or weights are received ahead of their use
                messages = messages + max(0, versions.max() - 2) * (self._lent + self._borrowed)
                sent = entering * (stage > 0) + leaving * (stage < stages - 1)
                messages = messages + MIN_QUEUED_FORWARDS * sent  # queued by the host, ahead of its GPU
            activations = entering + self.kept
            whole = self.problem.recompute & (in_flight - split > MAX_KEPT_BY_LAYER)
            waiting = (in_flight - 1 - split) * np.where(whole, entering, activations) + split * activations
            backward = sync.kept * trained + waiting + (split + 1) * activations + self._workspace
            scratch = self.problem.scratch.of_all * trained + self.problem.scratch.of_largest * self._largest
            update = sync.exchange * trained + waiting + scratch
            worst = np.maximum(self._gradients + np.maximum(backward, update), sync.stop * trained)
            copies = versions - 1 + self.problem.moments
            if self.strategy.predicts_weights:
                spec = self._update_spec(stages)
                copies += np.array([records_two_steps(worker, spec) for worker in range(stages)])[:, None, None]
            needs = self.weights + copies * trained + worst + messages
            if sync.staged:
                needs = needs + np.minimum(sync.staged * trained, STAGED_SHARE * needs)
            self._needs[key] = needs
        return self._needs[key]

    def held(self, stages: int, batches_per_flush: int = 1) -> list[tuple[int, int, int]]:
        """Return each stage's peak number of weight versions, of micro-batches in flight, and of half-run backwards."""
        schedule = self.strategy.definition
        count = self.strategy.microbatches * batches_per_flush
        full = 2 * stages
        spec = replace(self.strategy, stages_per_worker=1, microbatches=count).spec(stages)
        if count <= 2 * full or schedule.name not in SCHEDULES:
            return _held(schedule, spec)
        some = np.array(_held(schedule, replace(spec, microbatches=full)))
        more = np.array(_held(schedule, replace(spec, microbatches=full + 1)))
        return list(map(tuple, (some + (more - some) * (count - full)).tolist()))  # linear once the pipe is full

    def steps(self, stages: int) -> float:
        """Return `Strategy.steps` for a layout that has the memory to flush as rarely as the schedule allows."""
        return self.strategy.steps(stages, self.batches_per_flush)

    def spans_updates(self, assignment: Assignment, *, replicas: int) -> NDArray[np.bool_]:
        """Return (stage, i, j) whether all of a stage's devices have the memory for `batches_per_flush`."""
        limits = np.array([self.memory_limit[self.kinds_of(row)].min() for row in assignment])
        if self.batches_per_flush == 1 or not np.isfinite(limits).any():
            return np.ones((len(assignment), *self.weights.shape), bool)
        needs = self.needs(len(assignment), replicas=replicas, batches_per_flush=self.batches_per_flush)
        return needs <= limits[:, None, None]

    def passes(self, stage: int, stages: int) -> Floats:
        """Return (kind, i, j) seconds per batch of a stage's forwards and backwards, with recomputation and bubble."""
        device_s = self.seconds + self.repeats(stage, stages) * self.forwards + self.copies(stage, stages)
        seconds: Floats = np.maximum(device_s, self.launches(stage, stages)) * self.steps(stages)
        return seconds

    def updates(self, stage: int, stages: int) -> Floats:
        """Return (kind, i, j) seconds per batch of a stage's optimiser step, and of predicting its weights."""
        if not self.strategy.predicts_weights:
            return self._updates
        return self._updates * (1 + prediction_cost(stage, self._update_spec(stages)))

    def _update_spec(self, stages: int) -> PipelineSpec:
        return replace(self.strategy.spec(stages), accumulate=self.problem.accumulate)

    def launches(self, stage: int, stages: int) -> Floats:
        """Return (kind, i, j) seconds per micro-batch in which a GPU's host launches a stage's work."""
        neighbours = (stage > 0) + (stage < stages - 1)
        tries_step = self.strategy.predicts_weights and has_gradients_to_predict(stage, self._update_spec(stages))
        times = partial(self._launch_times, neighbours, self.repeats(stage, stages), tries_step)
        if not self.strategy.graphs:
            return times(False)
        return np.where(self._replays(stage, stages), times(True), times(False))

    def copies(self, stage: int, stages: int) -> Floats:
        """Return (kind, i, j) seconds per micro-batch in which a GPU copies messages to and from its CUDA graphs."""
        if not self.strategy.graphs or not self.problem.ordered:
            return self._no_copies
        byte_s = np.array(
            [copy_seconds_per_byte(kind.costs[self.strategy.microbatches]) for kind in self.problem.kinds]
        )
        nbytes = (1 + (stage > 0)) * self.entering[:, None] + self.entering[None, :]
        seconds: Floats = self._replays(stage, stages) * byte_s[:, None, None] * nbytes
        return seconds

    def _replays_of(self, stage: int, stages: int) -> NDArray[np.bool_]:
        """Return (kind, i, j) whether a stage has the memory for its CUDA graphs, and for an eager pass beside them."""
        if not np.isfinite(self.memory_limit).any():
            return np.ones(self.seconds.shape, bool)
        per_worker = self.strategy.stages_per_worker
        needs = self.needs(stages, replicas=2)[stage]
        with_eager_pass = GRAPH_GROWTH * needs + self.entering[:, None] + self.kept
        fits: NDArray[np.bool_] = with_eager_pass <= self.memory_limit[:, None, None] / per_worker
        return fits

    def _launch_times_of(self, neighbours: int, repeats: int, tries_step: bool, graphs: bool) -> Floats:
        if not self.problem.ordered:
            return np.zeros_like(self._launches)
        costs = MEASURED_LAUNCH_COSTS
        steps_s = costs.update_s + tries_step * costs.trial_step_s
        update_s = steps_s / (self.problem.accumulate * self.strategy.microbatches)
        kernels_s = self._launches * (0 if graphs else 1 + repeats / 2)
        return kernels_s + costs.microbatch_s(neighbours, graphs=graphs) + update_s

    def repeats(self, stage: int, stages: int) -> int:
        """Return how often a stage computes each forward again."""
        return 1 + (stage in self._recomputed_of(stages)) if self.problem.recompute else 0

    def averaging(self, replicas: int) -> Floats:
        """Return (kind, i, j) seconds per batch that a device spends on averaging instead of computing."""
        rates = np.array([kind.reduce_bytes_per_s for kind in self.problem.kinds])
        seconds: Floats = self._ring_bytes(replicas) * self.exchanges / rates[:, None, None]
        if self.strategy.synchroniser == "powersgd" and replicas > 1:
            seconds = seconds + self._powersgd_times * self.exchanges
        return seconds

    @cached_property
    def _powersgd_times(self) -> Floats:
        return _spans([powersgd_s(block, on_gpu=self.problem.ordered) for block in self._block_gradients])

    def _all_reduce(self, hosts: tuple[str, ...]) -> AllReduceCost:
        """Return the cost of an all-reduce among replicas on these hosts."""
        problem = self.problem
        backend: Backend = "gloo"
        if problem.ordered and problem.relay_host is None:
            backend = "nccl"
        elif not problem.ordered and all(device.kind == "cpu" for device, _ in problem.devices):
            backend = "shared memory"
        return all_reduce_cost(
            hosts, self.line, backend=backend, codec=self.strategy.codec, exact_share=self._exact_share
        )

    def _last_bucket_shares(self, bucket_bytes: int) -> Floats:
        """Return the (i, j) share of a GPU's gradients that leave after its backward.

        Those gradients are the largest parameter of the stage's first block, or half a bucket if that is larger.
        A CUDA graph runs no hook, so all of its gradients leave afterwards.
        """
        if not self.problem.ordered:
            return np.zeros_like(self.trained)
        if self.strategy.graphs:
            return np.ones_like(self.trained)
        largest = np.array([*(block.largest_bytes for block in self._block_gradients), 0])
        last_bytes = np.maximum(largest, bucket_bytes / 2)[:, None]
        shares: Floats = last_bytes / np.maximum(self.trained, last_bytes)
        return shares

    def occupied_s(self, cost: AllReduceCost) -> dict[Link, float]:
        """Return how long a byte of an all-reduce occupies each link between hosts."""
        occupied_s = defaultdict[Link, float](float)
        for (source, to), share in cost.between.items():
            for link in occupied_links(source, to, self.problem.relay_host):
                occupied_s[link] += share * self.line(source, to)[1]
        return occupied_s

    def busy(self, stage: int, stages: int, *, replicas: int) -> Floats:
        """Return (kind, i, j) seconds per batch of all that a stage does on its device."""
        return self.passes(stage, stages) + self.updates(stage, stages) + self.averaging(replicas)

    def _recomputed_of(self, stages: int) -> set[int]:
        if stages not in self._recomputed:
            schedule = self.strategy.definition
            spec = self.strategy.spec(stages // self.strategy.stages_per_worker)
            spec = replace(spec, accumulate=self.batches_per_flush)
            self._recomputed[stages] = {
                stage for worker in range(spec.workers) for stage in recomputed_stages(schedule, spec, worker)
            }
        return self._recomputed[stages]

    def _ring_bytes(self, replicas: int) -> Floats:
        """Return the (i, j) bytes that each replica sends; in a ring all-reduce, 2 (P - 1) / P of its trained bytes."""
        return self.trained * self.strategy.sent_share(replicas)

    def coded_share(self, hosts: Sequence[str]) -> float:
        """Return the bytes that elastic replicas on these hosts send per byte of weights; 16 bits widen to 32."""
        share = coded_share(self.strategy.codec, self._exact_in_rounds) if len(set(hosts)) > 1 else 1.0
        return self._widening * share

    def stage_times(self, assignment: Assignment) -> Floats:
        """Return (stage, i, j, pipeline) seconds per batch on the assigned devices, with their links."""
        return self._stage_times(assignment, distinct=False)

    def slowest_times(self, assignment: Assignment, *, replicas: int = 0) -> Floats:
        """Return (stage, i, j): the maximum of `stage_times` over the pipelines, of which there may be thousands."""
        seconds: Floats = self._stage_times(assignment, distinct=True, replicas=replicas).max(3)
        return seconds

    def pipeline_times(self, devices: Sequence[int], *, replicas: int) -> Floats:
        """Return the (stage, i, j) times of one of `replicas` pipelines, without the links to the other pipelines."""
        return self._stage_times(tuple((device,) for device in devices), distinct=False, replicas=replicas)[..., 0]

    def hosts_of(self, assignment: Assignment) -> list[list[str]]:
        """Return the host of each device of an assignment."""
        return [list(map(self.problem.host_of, row)) for row in assignment]

    def kinds_of(self, devices: Sequence[int]) -> list[int]:
        """Return the distinct kinds of these devices."""
        return sorted({self.problem.devices[number][1] for number in devices})

    def between_passes(self, assignment: Assignment, *, replicas: int = 0) -> tuple[Floats, Floats]:
        """Return the (stage, i, j) seconds per batch in which a stage's slowest device updates, and awaits replicas."""
        stages = len(assignment)
        replicas = replicas or len(assignment[0])
        slowest = [max(self.kinds_of(row), key=lambda kind: self.problem.kinds[kind].batch_s) for row in assignment]
        kinds = np.array(slowest)[:, None]
        busy = np.stack([self.busy(stage, stages, replicas=replicas)[row] for stage, row in enumerate(kinds)])
        waits = self.exchange_waits(busy, self.hosts_of(assignment), kinds)[:, 0]
        updates = np.stack([self.updates(stage, stages)[kind] for stage, kind in enumerate(slowest)])
        return updates + self.averaging(replicas)[slowest], waits

    def _stage_times(self, assignment: Assignment, *, distinct: bool, replicas: int = 0) -> Floats:
        """Return `stage_times`; with `distinct`, only for one of the pipelines that have equal devices and links."""
        stages = len(assignment)
        replicas = replicas or len(assignment[0])
        devices = self.problem.devices
        hosts = self.hosts_of(assignment)
        kinds = np.array([[devices[number][1] for number in row] for row in assignment])
        messages = self.message_times(hosts) * self.steps(stages)  # (boundary, pipeline, block after the boundary)
        if distinct:
            alike = {
                (kinds[:, pipeline].tobytes(), messages[:, pipeline].tobytes()): pipeline
                for pipeline in range(len(assignment[0]))
            }
            kinds = kinds[:, list(alike.values())]
            messages = messages[:, list(alike.values())]
        times = np.stack([self.busy(stage, stages, replicas=replicas)[row] for stage, row in enumerate(kinds)])
        times = times + self.exchange_waits(times, hosts, kinds)
        times = np.maximum(times, messages[:-1, :, :, None])  # (stage, pipeline, i, j)
        times = np.maximum(times, messages[1:, :, None, :])
        memory_limit = self.memory_limit[kinds]
        if np.isfinite(memory_limit).any():
            if self.batches_per_flush > 1:
                flushing_each_batch = times * (self.strategy.steps(stages) / self.steps(stages))
                times = np.where(self.spans_updates(assignment, replicas=replicas)[:, None], times, flushing_each_batch)
            needs = self.needs(stages, replicas=replicas)[:, None]
            times = np.where(needs <= memory_limit[:, :, None, None], times, np.inf)
        by_cut: Floats = np.moveaxis(times, 1, 3)
        return by_cut

    def message_times(self, hosts: Sequence[Sequence[str]]) -> Floats:
        """Return (boundary, pipeline, i) seconds of a micro-batch's message if the boundary is before block i.

        Pipelines that cross between the same two hosts share the link. The outer boundaries cost nothing.
        """
        links = [list(zip(row, following, strict=True)) for row, following in pairwise(hosts)]
        users = self.stage_link_users([link for row in links for link in row])
        times = {link: self.message_seconds(link, count) for link, count in users.items()}
        nothing = [np.zeros_like(self.entering)] * len(hosts[0])
        seconds = np.array([nothing, *([times[link] for link in row] for row in links), nothing])
        if self.problem.worker_bytes_per_s:
            spec = self.strategy.spec(len(hosts) // self.strategy.stages_per_worker)
            for stage in range(1, len(hosts)):
                limited_s = self.limited_seconds(spec.worker_of(stage - 1), spec.worker_of(stage))
                seconds[stage] = np.maximum(seconds[stage], limited_s)
        return seconds

    def limited_seconds(self, source: int, to: int) -> Floats:
        """Return (i,) seconds in which --hetero lets a micro-batch's input to block i pass between two workers."""
        seconds: Floats = self.entering / self.problem.worker_bytes_per_s.get((source, to), np.inf)
        return seconds

    def stage_link_users(self, links: Sequence[Link]) -> dict[Link, int]:
        """Return `link_users` for the links from stages to their successors."""
        relay_host = self.problem.relay_host
        if relay_host is None:
            return link_users(links)
        # Gradients return through the relay too, where they meet activations in both directions.
        returning = [(to, source) for source, to in links]
        return link_users([*links, *returning], relay_host)

    def message_seconds(self, link: Link, users: int) -> Floats:
        """Return (i,) seconds in which a micro-batch's input to block i crosses a link that has this many users."""
        source, to = link
        sizes = self.entering if source == to else self._between_hosts
        first_s, per_byte_s = self.line(source, to)
        if self.problem.ordered and source == to and per_byte_s:
            per_byte_s /= transfer_cost(1 / per_byte_s, is_duplex=self.strategy.nccl_duplex).link_share
        on_link_s = _on_line((first_s, per_byte_s), sizes * users)
        seconds: Floats = np.maximum(on_link_s, sizes / self.problem.stage_bytes_per_s)
        return seconds

    @cached_property
    def ties(self) -> list[Tie]:
        """The tied parameters between the blocks."""
        names = [block.name for block in self.problem.kinds[0].costs[self.strategy.microbatches]]
        return [
            Tie(names.index(tied.owner), names.index(tied.borrower), tied.nbytes, tied.frozen)
            for tied in self.problem.tied
            if tied.owner in names and tied.borrower in names
        ]

    def tie_seconds(self, tie: Tie, owner: int, borrower: int) -> float:
        """Return the seconds per batch in which a tied gradient travels to its owner's device, and the weight back."""
        if tie.frozen or owner == borrower:
            return 0.0
        problem = self.problem
        first_s, per_byte_s = self.line(problem.host_of(owner), problem.host_of(borrower))
        one_way_s = max(first_s + per_byte_s * tie.nbytes, tie.nbytes / problem.stage_bytes_per_s)
        return 2 * one_way_s / problem.accumulate

    def round_trips_s(self, hosts: Sequence[str]) -> float:
        """Return the seconds per batch that latency adds to the exchanges of replicas on these hosts."""
        strategy = self.strategy
        distinct = list(dict.fromkeys(hosts))
        if len(distinct) == 1:
            return 0.0

        def latency_s(source: str, to: str) -> float:
            return self.line(source, to)[0]

        if strategy.synchroniser == "allreduce":
            return (1 + strategy.shares_counts) * ring_latency_s(hosts, latency_s) * self.exchanges
        phases = 2 if strategy.uses_servers or len(distinct) > 2 else 1
        hops = HOPS_TO_FORM_A_GROUP + phases
        return hops * max(latency_s(*link) for link in pairwise(distinct)) * strategy.fragments * self.exchanges

    def exposed_exchange(
        self,
        link_s: Floats | float,
        *,
        round_trips_s: Floats | float,
        batch_s: Floats | float,
        backward_s: Floats | float,
        averaging_s: Floats | float,
        last_bucket_s: Floats | float = 0.0,
    ) -> Floats:
        """Return the part of the replicas' exchange that no work hides, in seconds per batch.

        Args:
            link_s: how long the exchange occupies its slowest link, per batch.
            round_trips_s: the exchange's latency, per batch.
            batch_s: the time of a batch without the exchange.
            backward_s: the part of an update's last backward that an all-reduce overlaps.
            averaging_s: the device's own work on the exchange, which is part of `batch_s`.
            last_bucket_s: the part of `link_s` that an all-reduce's last bucket takes.
        """
        strategy = self.strategy
        hidden_s: Floats | float
        if strategy.synchroniser == "allreduce":
            # The last bucket leaves after the backward, so the backward hides neither that bucket nor any latency.
            hidden_s = np.minimum(link_s - last_bucket_s, averaging_s + backward_s * self.exchanges)
        elif strategy.overlap and strategy.uses_servers and strategy.shared:
            hidden_s = batch_s - backward_s  # in simulations, only about a forward's time is hidden
        elif strategy.overlap:
            hidden_s = batch_s * strategy.overlap * strategy.fragments / strategy.local_steps
        else:
            hidden_s = averaging_s
        exposed_s: Floats = np.maximum(0.0, link_s + round_trips_s - hidden_s)
        return exposed_s

    def exchange_waits(self, busy: Floats, hosts: Sequence[Sequence[str]], kinds: Indices) -> Floats:
        """Return the (stage, pipeline, i, j) seconds per batch for which a stage waits for the other replicas' data.

        Args:
            busy: (stage, pipeline, i, j) seconds per batch of the stage's own work.
            kinds: (stage, pipeline) the kind of each device.
        """
        strategy = self.strategy
        replicas = len(hosts[0])
        if self.problem.message_s is free_links or replicas == 1 or strategy.in_background:
            return np.zeros_like(busy)
        is_cpu = np.array([kind.is_cpu for kind in self.problem.kinds])[kinds]
        has_synchronous_servers = strategy.uses_servers and strategy.shared and not strategy.in_waves
        is_served_in_turn = has_synchronous_servers and not strategy.definition.flushes
        exchange_s = self._exchange_times(hosts, CONTENTION_IN_TURN if is_served_in_turn else CONTENTION)
        if self._saturates_link(_of_whole_model(exchange_s), work_s=_of_whole_model(busy), stages=len(hosts)):
            exchange_s = self._exchange_times(hosts, contention=1.0)
        limited_s = self._limited_exchange_times(len(hosts), replicas)
        link_s = np.maximum(exchange_s, limited_s)[:, None]  # the same in every pipeline
        if strategy.synchroniser != "allreduce" and not strategy.gathered:  # a CPU's host path is part of its work
            path_s = np.stack([self._host_path_times(row, len(hosts)) for row in hosts])[:, None]
            link_s = np.maximum(link_s, path_s * ~is_cpu[:, :, None, None])
        if strategy.compressed:
            link_s = np.zeros_like(link_s)
        round_trips_s = np.array([self.round_trips_s(row) for row in hosts])[:, None, None, None]
        work = np.where(np.isfinite(busy), busy, 0.0)
        last_bucket_s: Floats | float = 0.0
        if strategy.synchroniser == "allreduce":
            shares = [self.last_bucket_shares(self.all_reduce(tuple(row)).bucket_bytes) for row in hosts]
            alone_s = np.maximum(self._all_reduce_times(hosts, contention=0.0), limited_s)
            last_bucket_s = (np.stack(shares) * alone_s)[:, None]
        exposed_s = self.exposed_exchange(
            link_s,
            round_trips_s=round_trips_s,
            batch_s=work,
            backward_s=self.backwards[kinds],
            averaging_s=self.averaging(replicas)[kinds],
            last_bucket_s=last_bucket_s,
        )
        if strategy.updates_per_wave(len(hosts), self.problem.accumulate) > 1:  # the next wave waits for the pull
            exposed_s = np.broadcast_to(link_s, exposed_s.shape)
        # Between the CPUs of a host, the exchange is part of their work.
        on_one_host = np.array([len(set(row)) == 1 for row in hosts])[:, None] & (not self.problem.replica_bytes_per_s)
        exposed_s = np.where((is_cpu & on_one_host)[:, :, None, None], 0.0, exposed_s)
        waits: Floats = np.maximum(exposed_s, link_s - work)
        return waits

    def _limited_exchange_times(self, stages: int, replicas: int) -> Floats:
        """Return (stage, i, j) seconds per batch of a stage's exchange on its worker's own link of --hetero."""
        strategy = self.strategy
        rates = self.problem.replica_bytes_per_s
        if not rates:
            return np.zeros((stages, 1, 1))
        nbytes = self._ring_bytes(replicas) * self.coded_share(list(map(str, range(replicas))))
        if strategy.uses_servers:  # a push, and then a pull
            nbytes = 2 * self.trained / strategy.updates_per_wave(stages, self.problem.accumulate)
        spec = strategy.spec(len(rates))
        return np.stack([nbytes * self.exchanges / rates[spec.worker_of(stage)] for stage in range(stages)])

    def _saturates_link(self, exchange_s: float, *, work_s: float, stages: int) -> bool:
        """Whether every stage's all-reduce queues behind all others, so that spreading the weights gains nothing.

        That needs an all-reduce after every backward, and no flush during which the link could catch up.

        Args:
            exchange_s, work_s: the whole model's seconds per batch, on the link and on one device.
        """
        strategy = self.strategy
        follows_each_backward = strategy.microbatches == self.exchanges == 1
        if strategy.synchroniser != "allreduce" or strategy.definition.flushes or not follows_each_backward:
            return False
        mean_stage_s = work_s / stages
        return exchange_s > SATURATING_LOAD * mean_stage_s

    def _exchange_times(self, hosts: Sequence[Sequence[str]], contention: float) -> Floats:
        """Return (stage, i, j) seconds per batch that a stage's exchange takes on the slowest link of its ring.

        The other stages send the rest of the model, the share `contention` of it at the same time on the same links.
        """
        if self.strategy.synchroniser == "allreduce":
            return self._all_reduce_times(hosts, contention)
        relay_host = self.problem.relay_host
        members = [self._ring_members(row) for row in hosts]
        rings = [{(row[at - 1], row[at]) for at in range(len(row))} for row in members]
        all_users = link_users([link for ring in rings for link in ring], relay_host)
        times = []
        for row, ring in zip(members, rings, strict=True):
            stage_bytes = self._ring_bytes(len(row)) * self.coded_share(row)
            if self.strategy.uses_servers and len(set(row)) > 1:  # each replica of another host pushes and pulls
                wave = self.strategy.updates_per_wave(len(hosts), self.problem.accumulate)
                stage_bytes = stage_bytes * len(hosts[0]) / wave
            other_stage_bytes = (stage_bytes[0, -1] - stage_bytes) * (stage_bytes > 0) / max(1, len(hosts) - 1)
            stage_users = link_users(ring, relay_host)
            loads = {(self.line(*link), stage_users[link], all_users[link] - stage_users[link]) for link in ring}
            on_links = [
                per_byte_s * (users * stage_bytes + contention * others * other_stage_bytes)
                for (_, per_byte_s), users, others in loads
            ]
            times.append(np.max(on_links, axis=0))
        seconds: Floats = np.stack(times) * self.exchanges
        return seconds

    def _all_reduce_times(self, hosts: Sequence[Sequence[str]], contention: float) -> Floats:
        """Return `_exchange_times` under all-reduce."""
        costs = [self.all_reduce(tuple(row)) for row in hosts]
        by_stage = [self.occupied_s(cost) for cost in costs]
        all_s = defaultdict[Link, float](float)
        for occupied_s in by_stage:
            for link, byte_s in occupied_s.items():
                all_s[link] += byte_s
        stage_bytes = self.trained
        other_stage_bytes = (stage_bytes[0, -1] - stage_bytes) * (stage_bytes > 0) / max(1, len(hosts) - 1)
        times = []
        for cost, occupied_s in zip(costs, by_stage, strict=True):
            loads = {(own_s, all_s[link] - own_s) for link, own_s in occupied_s.items()}
            on_links = [own_s * stage_bytes + contention * others_s * other_stage_bytes for own_s, others_s in loads]
            slowest_s = np.max([cost.inside_s * stage_bytes, *on_links], axis=0)
            times.append(slowest_s + cost.serial_s * stage_bytes)
        seconds: Floats = np.stack(times) * self.exchanges
        return seconds

    def _ring_members(self, hosts: Sequence[str]) -> Sequence[str]:
        """Return the host of each ring member: the members are the replicas, or else one member per host."""
        if (self.strategy.combines_hosts or self.strategy.uses_servers) and len(set(hosts)) > 1:
            return list(dict.fromkeys(hosts))
        return hosts

    def _host_path_times(self, hosts: Sequence[str], stages: int) -> Floats:
        """Return (i, j) seconds per batch in which the replicas on these hosts copy, sum and encrypt their weights."""
        members = Counter(hosts)
        sent_share = self.strategy.sent_share(len(members)) * self.coded_share(hosts)
        rounded_share = 0.0
        if self.strategy.codec and len(members) > 1:
            rounded_share = self._widening * (1 - self._exact_in_rounds)
        sharing = members.values() if self.strategy.combines_hosts else [1]
        if self.strategy.uses_servers:  # a push, and then a pull
            sent_share = 2 * sent_share
        if self.strategy.in_waves:
            sent_share = (
                sent_share * EXPOSED_OF_A_WAVE / self.strategy.updates_per_wave(stages, self.problem.accumulate)
            )
        per_byte_s = max(
            MEASURED_HOST_PATH.seconds(self._widening, sent_bytes=sent_share, members=n, rounded_bytes=rounded_share)
            for n in sharing
        )
        return self.trained * per_byte_s * self.exchanges

    def line(self, source: str, to: str) -> tuple[float, float]:
        """Return a link's seconds for the first byte and per byte. Its model is linear, so two samples determine it."""
        if (source, to) not in self._lines:
            first = self.problem.message_s(source, to, 1)
            large = self.problem.message_s(source, to, LARGE_BYTES)
            self._lines[source, to] = first, max(0.0, large - first) / LARGE_BYTES
        return self._lines[source, to]


def link_users(links: Iterable[Link], relay_host: str | None = None) -> dict[Link, int]:
    """Return how many of these transfers share each link; inside a host, every transfer has a link to itself.

    >>> link_users([("a", "b"), ("a", "b"), ("a", "a"), ("a", "a")])
    {('a', 'b'): 2, ('a', 'a'): 1}
    >>> link_users([("r", "a"), ("a", "b"), ("b", "r")], relay_host="r")
    {('r', 'a'): 2, ('a', 'b'): 2, ('b', 'r'): 2}
    """
    transfers = Counter(links)
    crossing = {(source, to): occupied_links(source, to, relay_host) for source, to in transfers if source != to}
    load = Counter[Link]()
    for transfer, occupied in crossing.items():
        for link in occupied:
            load[link] += transfers[transfer]
    users = dict.fromkeys(transfers, 1)
    for transfer, occupied in crossing.items():
        users[transfer] = max(load[link] for link in occupied)
    return users


def _on_line(line: tuple[float, float], num_bytes: Floats) -> Floats:
    first, per_byte = line
    return np.where(num_bytes > 0, first + per_byte * num_bytes, 0.0)


def _spans(values: Sequence[float], empty: float = 0.0) -> Floats:
    """Return the (i, j) sums of the values i to j - 1, with `empty` for empty ranges."""
    sums = np.array([*accumulate(values, initial=0.0)])
    spans = sums[None, :] - sums[:, None]
    return np.where(np.tri(len(sums), dtype=bool), empty, spans)


def _largest(values: Sequence[float]) -> Floats:
    """Return the (i, j) maxima of the values i to j - 1."""
    maxima = np.zeros((len(values) + 1, len(values) + 1))
    for i in range(len(values)):
        maxima[i, i + 1 :] = np.maximum.accumulate(values[i:])
    return maxima


@cache
def _held(schedule: Schedule, spec: PipelineSpec) -> list[tuple[int, int, int]]:
    return [_held_by(schedule, spec, worker) for worker in range(spec.stages)]


def _held_by(schedule: Schedule, spec: PipelineSpec, worker: int) -> tuple[int, int, int]:
    batches = ceil(2 * spec.depth / spec.microbatches)  # enough batches to fill the pipeline
    order = list(updates_of(schedule, spec, worker, range(batches * spec.microbatches)))
    in_flight = accumulate(action.op.traits.begins_graph - action.op.traits.ends_graph for action in order)
    split = accumulate(action.op.traits.makes_input_gradients - action.op.traits.ends_graph for action in order)
    return peak_versions(order, predicts=spec.predicts_weights_on(worker)), max(in_flight), max(split)


def remaining_seconds(tables: CostTables) -> Floats:
    """Return (i,) lower bounds of a micro-batch's time in the blocks from i on, each on its fastest device."""
    blocks = _of_blocks(tables).min(0)
    return np.append(np.cumsum(blocks[::-1])[::-1], 0.0)


def relative_speeds(tables: CostTables) -> Floats:
    """Return (kind,) upper bounds of a device's speed relative to the fastest device at each block; at most 1."""
    blocks = _of_blocks(tables)
    speeds: Floats = np.max(blocks.min(0) / np.maximum(blocks, 1e-300), axis=1)
    return speeds


def _of_blocks(tables: CostTables) -> Floats:
    """Return (kind, block) seconds."""
    return np.diagonal(tables.seconds, offset=1, axis1=1, axis2=2)


def speeds_of(pipelines: int, *, shared: bool) -> Callable[[Floats], Floats]:
    """Return a function from (..., pipeline) seconds per batch to the job's batches per second.

    With `shared`, all pipelines run at the speed of the slowest, and only its time is given, with shape (..., 1).
    """

    def speeds(times: Floats) -> Floats:
        with np.errstate(divide="ignore"):
            batches_per_s: Floats = pipelines / times[..., 0] if shared else (1 / times).sum(-1)
        return batches_per_s

    return speeds


def _of_whole_model(seconds: Floats) -> float:
    """Return the longest time in a table (..., i, j) for a stage that holds all blocks."""
    first_block = 0
    after_last_block = -1
    return float(seconds[..., first_block, after_last_block].max())
