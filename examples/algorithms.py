"""heturun's algorithms in plain PyTorch, in one process. Run by itself, this file trains the digits under each.

A model is cut into stages, and several pipelines each hold a replica of every stage. A *worker* is one stage of one
pipeline, and its weights are one flat vector. Each worker runs the program that it would run on a GPU of its own, as a
generator: where it would wait for another worker, it yields the condition that it waits for.

    Worker           PipeDream: weight stashing, accumulation, weight prediction and clipping
    AllReduce        the replicas average their gradients; Int8BetweenHosts compresses them, as --compressor int8 does
    Int8             each replica compresses its own, with error feedback, as under --sync ef_sgd
    Averaging        the replicas average their weights, as partial_reduce, adpsgd or local_sgd arrange it
    Int8Averaging    they send their weights as bytes, as --compressor int8 does under these
    HetPipe          the replicas push their updates to a server

On a cluster, timing decides which pipeline takes a batch and who averages when. Here these decisions are data. So they
can come from `Cluster`, or from the event log of a real job, which then ends with the same weights.

It differs from the papers in these ways:

    PipeDream        an update may accumulate batches, and clipping takes the other stages' norms from earlier updates
    prediction       is a trial step with the gradients that are back (as in SAPipe, Chen et al., 2022), or else
                     extrapolates the last two steps over the delay, where Kosson et al. (2021) extrapolate one
    HetPipe          the server averages the pipelines' updates, where the paper sums them. With prediction, the reply
                     to a push also has an estimate of the updates that the server still lacks
    partial reduce   members count equally, however stale, and a round may overlap training. Groups are a shuffle of the
                     ready pipelines, without the controller's queue or its rule that keeps all pipelines connected
    AD-PSGD          a pair adds its corrections an update later, where the paper averages atomically

Stages send no messages here: a batch is differentiated in one piece, at the weights that each stage has stashed for it.
"""

import math
import random
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import Optimizer

T = TypeVar("T")
Waiting = Generator[Callable[[], bool], None, T]  # yields the conditions that it waits for, and returns a T
Updates = Sequence[Sequence[int]]  # of one pipeline: the indices of each update's batches

MAX_GROUP = 8  # of a partial reduce
IN_TRANSIT = 1 / 6  # of the weights that a long round reads in a tick, those that are not back by its end


# --- the model and the recipe


@dataclass
class Pass:
    """One batch's way through a pipeline: the weights with which each stage ran its forward, then their gradients."""

    pipeline: int
    update: int
    batch: int
    weights: dict[int, Tensor] = field(default_factory=dict)
    gradients: Sequence[Tensor] = ()


class Model:
    """A module in stages. `stages` lists the parameters of each, and `loss(batch)` runs the module on a batch."""

    def __init__(self, stages: Sequence[Sequence[Tensor]], loss: Callable[[int], Tensor]) -> None:
        self.stages = stages
        self.loss = loss

    def load(self, weights: Sequence[Tensor]) -> None:
        for parameters, vector in zip(self.stages, weights, strict=True):
            nn.utils.vector_to_parameters(vector, parameters)

    def differentiate(self, passes: Sequence[Pass]) -> None:
        """Give each pass its gradients. They are taken at the weights of its forwards: that is weight stashing."""
        for each in passes:
            self.load([each.weights[stage] for stage in range(len(self.stages))])
            parameters = [parameter for stage in self.stages for parameter in stage]
            gradients = iter(torch.autograd.grad(self.loss(each.batch), parameters))
            each.gradients = [flatten([next(gradients) for _ in stage]) for stage in self.stages]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """How each pipeline trains.

    Attributes:
        optimizer: creates the optimiser of a stage's parameters.
        learning_rate: of the update that ends with this batch.
        in_flight: by stage, the batches between forward and backward. PipeDream has (4, 3, 2, 1) on four stages. With
            one batch per update, (1, 1, 1, 1) has the arithmetic of GPipe and 1F1B, and (2, 2, 2, 2) that of 2BW.
        horizon: a prediction without a trial step extrapolates the last two steps over the delay, but over at most
            this many updates. heturun takes 1 / (1 - momentum); below a momentum of 0.8 it takes 0, which repeats the
            last step once.
    """

    optimizer: Callable[[Sequence[Tensor]], Optimizer]
    learning_rate: Callable[[int], float]
    in_flight: Sequence[int]
    predicts_weights: bool = False
    horizon: int = 0
    max_norm: float | None = None


def flatten(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


# --- PipeDream (Narayanan et al., 2019)


class Worker:
    """One stage of one pipeline. Forwards and backwards alternate, and the pipeline is never flushed:

    stage 0 of 3    F0 F1 F2 B0 U F3 B1 U F4 B2 U        U: an update, here after every batch
    stage 1         F0 F1 B0 U F2 B1 U F3 B2 U
    stage 2         F0 B0 U F1 B1 U F2 B2 U
    """

    def __init__(self, job: Job, pipeline: int, stage: int) -> None:
        self.job = job
        self.pipeline = pipeline
        self.stage = stage
        self.accumulate = max(len(batches) for updates in job.updates for batches in updates)
        self.weights = flatten(job.model.stages[stage])
        self.parameters = self.by_parameter(self.weights)
        self.optimizer = job.recipe.optimizer(self.parameters)
        self.stashed: dict[bool, Tensor] = {}  # what forwards use until the weights change: a copy, or a prediction
        self.steps = deque[Tensor](maxlen=2)  # the optimiser's last steps, without what a synchroniser has added
        self.delay = 0  # the updates that precede that of the first batch to be predicted since the last update
        self.trial_weights = self.weights.clone()
        self.trial_parameters = self.by_parameter(self.trial_weights)
        self.trial_optimizer = job.recipe.optimizer(self.trial_parameters)
        self.clip_factor = 1.0  # of the last update
        self.forwards = 0
        self.updates = 0
        self.squared_norms = [0.0]  # of the gradient of update 1, 2 and so on

    def by_parameter(self, vector: Tensor) -> list[Tensor]:
        """Return views of a flat vector, in the shapes of the stage's parameters."""
        parameters = self.job.model.stages[self.stage]
        pieces = torch.split(vector, [parameter.numel() for parameter in parameters])
        return [piece.view_as(parameter) for piece, parameter in zip(pieces, parameters, strict=True)]

    def run(self) -> Waiting[None]:
        updates = self.job.updates[self.pipeline]
        unstarted = deque[tuple[int, int]]()
        for update, batches in enumerate(updates):
            unstarted.extend((update, batch) for batch in batches)
        in_flight = deque[Pass]()
        for batches in updates:
            accumulated: list[Pass] = []
            for _ in batches:
                while unstarted and len(in_flight) < self.job.recipe.in_flight[self.stage]:
                    yield from self.job.sync.before_forward(self)
                    in_flight.append((yield from self.forward(*unstarted.popleft(), accumulated)))
                accumulated.append(in_flight.popleft())  # the backward
            yield from self.update(accumulated)
            yield from self.job.sync.after_update(self)
        yield from self.job.sync.finish(self)

    def forward(self, update: int, batch: int, accumulated: Sequence[Pass]) -> Waiting[Pass]:
        """Stash the weights for a batch. If it starts before the previous update, predict that one's result."""
        predicts = self.job.recipe.predicts_weights and update > self.updates > 0
        if predicts and not self.delay:
            self.delay = update - self.updates
        if predicts not in self.stashed:
            self.stashed[predicts] = (yield from self.predict(accumulated)) if predicts else self.weights.clone()
        started = self.job.passes.setdefault(batch, Pass(self.pipeline, update, batch))
        started.weights[self.stage] = self.stashed[predicts]
        self.forwards += 1
        return started

    def predict(self, accumulated: Sequence[Pass]) -> Waiting[Tensor]:
        """Return the weights that the pending update would give if it had only the batches that are back."""
        recipe = self.job.recipe
        updates = self.job.updates[self.pipeline]
        if recipe.in_flight[self.stage] > len(updates[0]) or self.job.sync.changes_gradients:
            return self.extrapolate()  # no gradient is ever back in time, or it says little about the step
        if not accumulated:  # an update with fewer batches than usual
            return self.weights.clone()
        gradient = yield from self.mean_gradient(accumulated)
        norm = float(gradient.norm())
        if not math.isfinite(norm):
            return self.weights.clone()
        if recipe.max_norm is not None:
            gradient *= min(self.clip_factor, recipe.max_norm / (norm + 1e-6))

        self.trial_weights.copy_(self.weights)
        for parameter, copy in zip(self.parameters, self.trial_parameters, strict=True):
            self.trial_optimizer.state[copy] = {k: v.clone() for k, v in self.optimizer.state[parameter].items()}
        self.step(self.trial_optimizer, self.trial_parameters, gradient, updates[self.updates][-1])
        return self.trial_weights.clone()

    def extrapolate(self) -> Tensor:
        """Return the weights after `delay` more steps, each of which differs from its predecessor as the last did."""
        if not self.steps:
            return self.weights.clone()
        ahead = min(self.delay, self.job.recipe.horizon)
        if not ahead:
            return self.weights + self.steps[-1]
        change = self.steps[-1] - self.steps[0]
        return self.weights + ahead * self.steps[-1] + ahead * (ahead + 1) / 2 * change

    def mean_gradient(self, passes: Sequence[Pass]) -> Waiting[Tensor]:
        yield lambda: bool(passes[-1].gradients)
        gradient = passes[0].gradients[self.stage] / len(passes)
        for later in passes[1:]:
            gradient.add_(later.gradients[self.stage], alpha=1 / len(passes))
        return gradient

    def update(self, passes: Sequence[Pass]) -> Waiting[None]:
        """Step with the mean gradient of these batches, unless that has overflowed."""
        gradient = yield from self.mean_gradient(passes)
        gradient *= len(passes) / self.accumulate  # the batches of an incomplete update count no more than others
        gradient = yield from self.job.sync.combine(self, gradient)

        self.updates += 1
        self.stashed.clear()
        self.delay = 0
        self.clip_factor = 1.0
        squared_norm = float(gradient.dot(gradient))
        if not math.isfinite(squared_norm):
            self.squared_norms.append(self.squared_norms[-1])
            self.steps.clear()
            return
        self.squared_norms.append(squared_norm)
        if self.job.recipe.max_norm is not None:
            norm = yield from self.lagged_norm()
            self.clip_factor = min(1.0, self.job.recipe.max_norm / (norm + 1e-6))
            gradient = gradient * self.clip_factor

        before = self.weights.clone()
        self.step(self.optimizer, self.parameters, gradient, passes[-1].batch)
        self.steps.append(self.weights - before)

    def step(self, optimizer: Optimizer, parameters: Sequence[Tensor], gradient: Tensor, last_batch: int) -> None:
        for parameter, piece in zip(parameters, self.by_parameter(gradient), strict=True):
            parameter.grad = piece
        for group in optimizer.param_groups:
            group["lr"] = self.job.recipe.learning_rate(last_batch)
        optimizer.step()

    def lagged_norm(self) -> Waiting[float]:
        """Return the norm of all stages' gradients. Those of the others are a few updates old, so that none waits."""
        stages = self.job.workers[self.pipeline]
        others = [worker for worker in stages if worker is not self]
        known = max(0, self.updates - len(stages))
        yield lambda: all(worker.updates >= known for worker in others)
        return math.sqrt(self.squared_norms[-1] + sum(worker.squared_norms[known] for worker in others))

    def add(self, correction: Tensor, part: slice = slice(None)) -> None:
        """Change the weights. Batches in flight keep those that they have stashed."""
        self.weights[part] += correction
        self.stashed.clear()


class Job:
    """Runs all workers in turn, each until it has to wait."""

    def __init__(self, model: Model, recipe: Recipe, updates: Sequence[Updates], sync: Synchroniser) -> None:
        self.model = model
        self.recipe = recipe
        self.updates = updates
        self.sync = sync
        self.passes: dict[int, Pass] = {}  # those without gradients yet, by batch
        self.workers: list[list[Worker]] = []  # by pipeline and stage
        for pipeline in range(len(updates)):
            self.workers.append([Worker(self, pipeline, stage) for stage in range(len(model.stages))])

    def run(self) -> None:
        conditions: dict[Waiting[None], Callable[[], bool]] = {}
        for stages in self.workers:
            conditions |= {worker.run(): lambda: True for worker in stages}
        while conditions:
            runnable = [program for program, is_met in conditions.items() if is_met()]
            for program in runnable:
                try:
                    conditions[program] = next(program)
                except StopIteration:
                    del conditions[program]
            if not runnable:
                complete = [each for each in self.passes.values() if len(each.weights) == len(self.model.stages)]
                if not complete:
                    raise RuntimeError("deadlock: the workers are waiting for different averaging rounds")
                self.model.differentiate([self.passes.pop(each.batch) for each in complete])


def train(model: Model, recipe: Recipe, updates: Sequence[Updates], sync: Synchroniser) -> None:
    """Train one pipeline for each item of `updates`, and leave the mean of their weights in the model."""
    job = Job(model, recipe, updates, sync)
    job.run()
    means = []
    for replicas in zip(*job.workers, strict=True):
        means.append(torch.stack([worker.weights for worker in replicas]).mean(0))
    model.load(means)


# --- synchronisers


@dataclass
class Mean:
    """The mean of one tensor from each member of a group. It has a value once all have offered theirs."""

    offers: list[Tensor] = field(default_factory=list)
    value: Tensor | None = None

    def wait(self) -> Waiting[Tensor]:
        while self.value is None:
            yield lambda: self.value is not None
        return self.value


class Synchroniser:
    """What the workers call. This base class lets every pipeline train alone."""

    changes_gradients = False  # other than by averaging and rounding them

    def __init__(self) -> None:
        self.open_means = defaultdict[Hashable, Mean](Mean)

    def offer(self, worker: Worker, name: Hashable, members: int, tensor: Tensor) -> Mean:
        """Contribute to the mean that so many replicas of the worker's stage take under this name."""
        mean = self.open_means[worker.stage, name]
        mean.offers.append(tensor)
        if len(mean.offers) == members:
            mean.value = torch.stack(mean.offers).mean(0)
            del self.open_means[worker.stage, name]
        return mean

    def before_forward(self, worker: Worker) -> Waiting[None]:
        yield from ()

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        """Return the gradient with which the worker updates."""
        yield from ()
        return gradient

    def after_update(self, worker: Worker) -> Waiting[None]:
        yield from ()

    def finish(self, worker: Worker) -> Waiting[None]:
        yield from ()


class AllReduce(Synchroniser):
    """All replicas update with the mean of their gradients (Li et al., 2020)."""

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        return self.offer(worker, worker.updates, len(worker.job.workers), gradient).wait()


def quantise(values: Tensor) -> Tensor:
    """Round each block of 256 values to whole multiples of 1/127 of its largest, so that a value fits in a byte."""
    blocks = F.pad(values.float(), (0, -len(values) % 256)).view(-1, 256)
    units = (blocks.abs().amax(1, keepdim=True) / 127).clamp(min=1e-30)
    return ((blocks * units.reciprocal()).round() * units).flatten()[: len(values)].to(values.dtype)


class Int8BetweenHosts(AllReduce):
    """Each host adds up its replicas' gradients, and sends the matrices as bytes. `hosts` has that of each pipeline.

    The sum of the hosts' messages travels back to the replicas as bytes too. A real job also spares its smallest
    matrices, which this leaves out.
    """

    def __init__(self, hosts: Sequence[Hashable]) -> None:
        super().__init__()
        self.hosts = hosts

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        host = self.hosts[worker.pipeline]
        host_mean = yield from self.offer(worker, (host, worker.updates), self.hosts.count(host), gradient).wait()
        # A host's message counts once for each of its replicas, which makes it their sum.
        mean = yield from super().combine(worker, self.as_sent(worker, host_mean))
        return self.as_sent(worker, mean)

    def as_sent(self, worker: Worker, gradient: Tensor) -> Tensor:
        pieces = worker.by_parameter(gradient)
        return flatten([quantise(piece.flatten()) if piece.squeeze().dim() > 1 else piece for piece in pieces])


class Int8(AllReduce):
    """Gradients travel as bytes, and what the rounding loses is added to the next (Karimireddy et al., 2019)."""

    changes_gradients = True

    def __init__(self) -> None:
        super().__init__()
        self.residuals: dict[Worker, Tensor] = {}

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        corrected = gradient + self.residuals.get(worker, 0)
        sent = flatten([self.compress(piece.flatten()) for piece in worker.by_parameter(corrected)])
        mean = yield from super().combine(worker, sent)
        if mean.sum().isfinite():  # otherwise all replicas skip this update
            self.residuals[worker] = corrected - sent
        return mean

    def compress(self, values: Tensor) -> Tensor:
        return quantise(values)


class Average(NamedTuple):
    """One worker's side of an average of a part of its weights.

    It reads the part after its update `read`, and adds the correction after update `added`: the same one if the average
    blocks. All members have the same `name` for it.
    """

    name: Hashable
    members: int
    part: slice
    read: int
    added: int


class Averaging(Synchroniser):
    """Each replica updates with its own gradient, and averages its weights with others while it trains on.

        when a part is read        offer = weights + the corrections that are not added yet
        when the mean is back      weights += mean of the members' offers - offer

    A group's corrections add up to zero, so the mean of all replicas is preserved, however late they are added.
    `averages` has each worker's, by pipeline and stage, in the order of reading.
    """

    def __init__(self, averages: Mapping[tuple[int, int], Sequence[Average]]) -> None:
        super().__init__()
        self.unread = defaultdict(deque, {place: deque(planned) for place, planned in averages.items()})
        self.travelling = defaultdict[Worker, list[tuple[Average, Tensor, Mean]]](list)

    def after_update(self, worker: Worker) -> Waiting[None]:
        return self.average_until(worker, worker.updates)

    def finish(self, worker: Worker) -> Waiting[None]:
        return self.average_until(worker, math.inf)

    def average_until(self, worker: Worker, update: float) -> Waiting[None]:
        unread = self.unread[worker.pipeline, worker.stage]
        travelling = self.travelling[worker]
        while True:
            for average, offer, mean in travelling:
                if average.added <= update:
                    worker.add((yield from mean.wait()) - offer, average.part)
            travelling[:] = [entry for entry in travelling if entry[0].added > update]
            if not unread or unread[0].read > update:
                return
            average = unread.popleft()
            weights = worker.weights
            for earlier, offer, mean in travelling:
                if earlier.part.start < average.part.stop and average.part.start < earlier.part.stop:
                    weights = weights.clone()
                    weights[earlier.part] += (yield from mean.wait()) - offer
            offer = self.as_sent(worker, weights, average.part)
            travelling.append((average, offer, self.offer(worker, average.name, average.members, offer)))

    def as_sent(self, worker: Worker, weights: Tensor, part: slice) -> Tensor:
        return weights[part].clone()


class Int8Averaging(Averaging):
    """Each pipeline is on a host of its own, and rounds the matrices that it offers.

    It adds the mean of the rounded offers minus its own rounded offer. These corrections still add up to zero, so the
    rounding does not move the replicas' mean. Taking the rounded mean itself would add an error in every round.
    """

    def as_sent(self, worker: Worker, weights: Tensor, part: slice) -> Tensor:
        sent = weights.clone()
        stop = 0
        for shape in self.shapes(worker):
            start = stop
            stop += shape.numel()
            piece = sent[max(start, part.start) : min(stop, part.stop)]
            if len(piece) and sum(size > 1 for size in shape) > 1:
                piece.copy_(quantise(piece))
        return sent[part]

    def shapes(self, worker: Worker) -> Sequence[torch.Size]:
        return [parameter.shape for parameter in worker.parameters]


class HetPipe(Synchroniser):
    """Each pipeline pushes the sum of a wave of updates to a server, and pulls its weights (Park et al., 2020).

    A pipeline runs at most `staleness` waves ahead of the slowest. A wave is `wave` updates of `accumulate` batches.

    When a wave arrives, the server lacks that wave of half the other P - 1 pipelines, on average. With prediction,
    the pipeline's own wave stands in for theirs. This look-ahead is never pushed, and the next pull drops it:

        reply to a push      weights = server + (P - 1) / 2P * wave
        any other pull       weights = server + the updates that are not pushed yet
    """

    def __init__(self, *, wave: int, accumulate: int, staleness: int) -> None:
        super().__init__()
        self.wave = wave
        self.accumulate = accumulate
        self.staleness = staleness
        self.server: dict[int, Tensor] = {}  # by stage
        self.without_unpushed: dict[Worker, Tensor] = {}  # the worker's weights, less the updates since its last push
        self.pushed_waves = defaultdict[Worker, float](int)
        self.pulled_waves = defaultdict[Worker, float](int)  # those of all pipelines that its weights contain

    def clock(self, worker: Worker) -> float:
        """Return how many waves of the worker's stage every pipeline has pushed."""
        return min(self.pushed_waves[stages[worker.stage]] for stages in worker.job.workers)

    def push(self, worker: Worker) -> Tensor:
        """Add the worker's share of its unpushed updates to the server, and return their sum."""
        unpushed = worker.weights - self.without_unpushed[worker]
        self.server[worker.stage] += unpushed / len(worker.job.workers)
        self.without_unpushed[worker] = worker.weights.clone()
        return unpushed

    def pull(self, worker: Worker, look_ahead: Tensor | float = 0.0) -> None:
        pulled = self.server[worker.stage] + look_ahead
        worker.add(pulled - self.without_unpushed[worker])  # this also drops a prediction, which is then made again
        self.without_unpushed[worker] = pulled
        self.pulled_waves[worker] = self.clock(worker)

    def before_forward(self, worker: Worker) -> Waiting[None]:
        if worker.forwards == 0:
            self.server.setdefault(worker.stage, worker.weights.clone())
            self.without_unpushed[worker] = worker.weights.clone()
        finished_batches = worker.forwards + 1 - worker.job.recipe.in_flight[0]
        needed = finished_batches // (self.wave * self.accumulate) - self.staleness
        if self.pulled_waves[worker] < needed:
            yield lambda: self.clock(worker) >= needed
            self.pull(worker)

    def after_update(self, worker: Worker) -> Waiting[None]:
        yield from ()
        if worker.updates % self.wave == 0:
            wave = self.push(worker)
            self.pushed_waves[worker] += 1
            if self.staleness > 0:  # the reply to the push
                pipelines = len(worker.job.workers)
                share = (pipelines - 1) / (2 * pipelines) if worker.job.recipe.predicts_weights else 0.0
                self.pull(worker, share * wave)

    def finish(self, worker: Worker) -> Waiting[None]:
        self.push(worker)
        self.pushed_waves[worker] = math.inf
        yield lambda: self.clock(worker) == math.inf
        self.pull(worker)


# --- who trains which batch, and who averages when


class Cluster:
    """Pipelines that take batches on demand. Time counts in ticks, and pipeline p makes an update in `slowdowns[p]`."""

    def __init__(self, model: Model, *, slowdowns: Sequence[int], batches: int, accumulate: int) -> None:
        self.sizes = [sum(parameter.numel() for parameter in stage) for stage in model.stages]
        self.slowdowns = slowdowns
        self.updates: list[list[range]] = [[] for _ in slowdowns]
        self.ticks = 0
        unused = range(batches)
        while unused:
            self.ticks += 1
            for pipeline in self.updating(self.ticks):
                if unused:
                    self.updates[pipeline].append(unused[:accumulate])
                    unused = unused[accumulate:]

    def updating(self, tick: int) -> list[int]:
        """Return the pipelines that end an update at this tick."""
        return [pipeline for pipeline, slowdown in enumerate(self.slowdowns) if tick % slowdown == 0]

    def averaging(self, rounds: Iterator[Round], kind: type[Averaging] = Averaging) -> Averaging:
        """Translate rounds from ticks into each worker's updates."""
        averages = defaultdict[tuple[int, int], list[Average]](list)
        for name, each in enumerate(rounds):
            for stage, size in enumerate(self.sizes):
                part = slice(round(size * each.part[0]), round(size * each.part[1]))
                for pipeline in each.members:
                    read = each.start // self.slowdowns[pipeline]
                    added = math.ceil(each.end / self.slowdowns[pipeline])
                    averages[pipeline, stage].append(Average(name, len(each.members), part, read, added))
        return kind(averages)


class Round(NamedTuple):
    """These pipelines read a part of their weights, given in fractions, at tick `start`, and have its mean by `end`."""

    members: Sequence[int]
    start: int
    end: int
    part: tuple[float, float] = (0, 1)


def partial_reduce(cluster: Cluster, span: int, generator: random.Random) -> Iterator[Round]:
    """Pipelines that are ready average in groups (Miao et al., 2021). A round takes `span` ticks; with 0, it blocks.

    The age of an average costs much, and its frequency little. So in a long round, each part of the weights is read
    just before it travels. A slow pipeline attends long rounds between its updates too.
    """
    for start in range(1, cluster.ticks, max(1, span)):
        ready = cluster.updating(start) if span <= 1 else list(range(len(cluster.slowdowns)))
        generator.shuffle(ready)
        groups = math.ceil(len(ready) / MAX_GROUP)
        for group in range(groups):
            members = ready[group::groups]
            if span <= 1:
                yield Round(members, start, start + span)
                continue
            for elapsed in range(span):
                tick = start + elapsed
                late = (elapsed + 1 - IN_TRANSIT) / span
                yield Round(members, tick, tick + 1, (elapsed / span, late))
                yield Round(members, tick, tick + 2, (late, (elapsed + 1) / span))


def adpsgd(cluster: Cluster, generator: random.Random) -> Iterator[Round]:
    """After its update, each even pipeline averages with a random odd one, in the background (Lian et al., 2018)."""
    passive = range(1, len(cluster.slowdowns), 2)
    for tick in range(1, cluster.ticks):
        for pipeline in cluster.updating(tick):
            if pipeline not in passive:
                yield Round((pipeline, generator.choice(passive)), tick, tick + 1)


def local_sgd(cluster: Cluster, local_steps: int) -> Iterator[Round]:
    """All pipelines wait for an average after every few updates (Stich, 2019), so give them equal slowdowns."""
    for tick in range(local_steps, cluster.ticks, local_steps):
        yield Round(range(len(cluster.slowdowns)), tick, tick)


# --- the digits on 4 stages x 4 pipelines

STAGES = 4
PIPELINES = 4
ACCUMULATE = 4
EPOCHS = 20
TRAINED_SAMPLES = 1536
BATCH_SIZE = 8
STRAGGLER = 3  # times slower
# Under the others, the slowest pipeline sets the pace. HetPipe lets the rest lead it by a few updates at most.
WITHOUT_WAITING = ("AD-PSGD", "partial reduce", "partial reduce, long rounds")


def ticks_for_digits(schedule: str, sync: str, *, slowdown: int) -> float:
    """Return how long `train_digits` would take on a cluster whose messages take no time."""
    updates = EPOCHS * TRAINED_SAMPLES / (BATCH_SIZE * ACCUMULATE)
    speed_of_last = 1 / slowdown
    speed_of_others = 1 if sync in WITHOUT_WAITING else speed_of_last
    updates_per_tick = (PIPELINES - 1) * speed_of_others + speed_of_last
    bubble = (STAGES - 1) / ACCUMULATE if schedule == "1F1B" else 0  # it fills and drains for every update
    return updates / updates_per_tick * (1 + bubble)


def train_digits(schedule: str, sync: str, *, slowdown: int) -> tuple[float, float]:
    """Train a perceptron; return its held-out loss and accuracy. The last pipeline may be slow."""
    from sklearn.datasets import load_digits

    torch.manual_seed(0)
    digits = load_digits()
    images = torch.tensor(digits.data, dtype=torch.float32) / 8 - 1
    labels = torch.tensor(digits.target)
    trained, held_out = torch.split(torch.randperm(len(labels)), TRAINED_SAMPLES)
    batches = torch.split(torch.cat([trained[torch.randperm(len(trained))] for _ in range(EPOCHS)]), BATCH_SIZE)
    hidden = [nn.Sequential(nn.Linear(64, 64), nn.Tanh()) for _ in range(STAGES - 1)]
    layers = nn.Sequential(*hidden, nn.Linear(64, 10))
    model = Model(
        [list(layer.parameters()) for layer in layers],
        lambda index: F.cross_entropy(layers(images[batches[index]]), labels[batches[index]]),
    )
    recipe = Recipe(
        optimizer=lambda parameters: torch.optim.SGD(parameters, momentum=0.8),
        learning_rate=lambda index: 0.1 * (1 - index / len(batches)),
        in_flight=[1] * STAGES if schedule == "1F1B" else range(STAGES, 0, -1),
        predicts_weights=schedule == "PipeDream with prediction",
        horizon=5,
    )
    slowdowns = [1] * PIPELINES
    if sync in WITHOUT_WAITING:  # waiting costs time, but leaves each pipeline its share of the batches
        slowdowns[-1] = slowdown
    cluster = Cluster(model, slowdowns=slowdowns, batches=len(batches), accumulate=ACCUMULATE)
    synchronisers = {
        "all-reduce": AllReduce(),
        "all-reduce in int8": Int8BetweenHosts(["w0", "w0", "w1", "w1"]),
        "int8 with error feedback": Int8(),
        "partial reduce": cluster.averaging(partial_reduce(cluster, 1, random.Random(0))),
        "partial reduce, long rounds": cluster.averaging(partial_reduce(cluster, 3, random.Random(0))),
        "AD-PSGD": cluster.averaging(adpsgd(cluster, random.Random(0))),
        "local SGD": cluster.averaging(local_sgd(cluster, 4)),
        "HetPipe": HetPipe(wave=2, accumulate=ACCUMULATE, staleness=1),
    }
    train(model, recipe, cluster.updates, synchronisers[sync])
    logits = layers(images[held_out]).detach()
    is_correct = logits.argmax(1) == labels[held_out]
    return float(F.cross_entropy(logits, labels[held_out])), float(is_correct.float().mean())


def main() -> None:
    torch.set_num_threads(1)
    print("Times are calculated, in ticks: a busy pipeline makes one update per tick.")
    print("Messages take no time, so compression and local SGD gain nothing here.\n")
    print(f"{'':56}{'equal pipelines':>15}   one is {STRAGGLER} times slower")
    print(f"{'schedule':28}{'synchroniser':28}{'time':>15}{'time':>7}{'loss':>7}{'accuracy':>10}")
    for schedule, sync in (
        ("1F1B", "all-reduce"),
        ("1F1B", "all-reduce in int8"),
        ("PipeDream", "all-reduce"),
        ("PipeDream", "HetPipe"),
        ("PipeDream with prediction", "all-reduce"),
        ("PipeDream with prediction", "int8 with error feedback"),
        ("PipeDream with prediction", "HetPipe"),
        ("PipeDream with prediction", "local SGD"),
        ("PipeDream with prediction", "AD-PSGD"),
        ("PipeDream with prediction", "partial reduce"),
        ("PipeDream with prediction", "partial reduce, long rounds"),
    ):
        equal_ticks = ticks_for_digits(schedule, sync, slowdown=1)
        slow_ticks = ticks_for_digits(schedule, sync, slowdown=STRAGGLER)
        loss, accuracy = train_digits(schedule, sync, slowdown=STRAGGLER)
        print(f"{schedule:28}{sync:28}{equal_ticks:15.0f}{slow_ticks:7.0f}{loss:7.3f}{accuracy:10.1%}", flush=True)


if __name__ == "__main__":
    main()
