"""One run of `bench/sample_efficiency.py`: a task under one setting, trained by `examples/algorithms.py`."""

import math
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from bench.efficiency_tasks import Samples, Task
from examples import algorithms
from examples.algorithms import Pass, Waiting, Worker
from pipeline.core.all_reduce_codecs import BLOCK, ROW_BYTES
from pipeline.stage.optim.rounding import round_into
from pipeline.sync.compression import int8_rows

IN_FLIGHT = {0: (4, 3, 2, 1), 2: (6, 4, 2, 1)}  # of four stages, by --extra-in-flight
POWERSGD_RANK = 4


class Setting(NamedTuple):
    """A way to train; the default is synchronous.

    Attributes:
        accumulate: batches per update.
        sync: a synchroniser, a codec of all-reduce, or preduce-int8, in which each replica is a host.
        replicas: under int8, the hosts, since the replicas of a host add exactly.
        updates_per_round: the length of a background round, the local steps of local SGD, or HetPipe's wave.
        slowdown: of the last replica.
        staleness: HetPipe's.
    """

    schedule: str = "dp"
    stages: int = 1
    accumulate: int = 1
    extra_in_flight: int = 0
    predict_weights: int = 0
    sync: str = "allreduce"
    replicas: int = 1
    updates_per_round: int = 0
    slowdown: int = 1
    staleness: int | None = None


class StackedModel(algorithms.Model):
    """A task's model, which differentiates many passes in one call.

    For speed, a stage has two parameters, unless the task needs their shapes: all its matrices and kernels, which
    decay, and all its vectors.

    Args:
        joins: whether only the sum of an update's gradients matters. A trial step takes some of them, and must not
            learn anything of the others.

    Attributes:
        shapes: by stage and name, in the order of the stage's flat vector.
    """

    def __init__(self, task: Task, stages: int, train: Samples, batches: Tensor, *, joins: bool = True) -> None:
        self._joins = joins
        self._task = task
        self._train = train
        self._batches = batches
        initial = task.stages()
        if stages == 1:
            initial = [{name: tensor for stage in initial for name, tensor in stage.items()}]
        self.stages = []
        self.shapes = []
        for stage in initial:
            matrices = {name: tensor for name, tensor in stage.items() if tensor.dim() > 1}
            vectors = {name: tensor for name, tensor in stage.items() if tensor.dim() == 1}
            if task.needs_shapes:
                self.stages.append([*matrices.values(), *vectors.values()])
            else:
                self.stages.append([algorithms.flatten(list(kind.values())) for kind in (matrices, vectors)])
            self.shapes.append({name: tensor.shape for name, tensor in (matrices | vectors).items()})

    def losses(self, weights: Sequence[Tensor], samples: Samples) -> Tensor:
        """Return each replica's mean loss. `weights` has a (replica, weight) matrix for each stage."""
        named = {}
        for matrix, shapes in zip(weights, self.shapes, strict=True):
            pieces = matrix.split([shape.numel() for shape in shapes.values()], dim=1)
            for piece, (name, shape) in zip(pieces, shapes.items(), strict=True):
                named[name] = piece.view(-1, *shape)
        logits = self._task.logits(named, samples.inputs)
        losses = F.cross_entropy(logits.flatten(0, 1), samples.labels.flatten(), reduction="none")
        return losses.view(len(logits), -1).mean(1)

    def differentiate(self, passes: Sequence[Pass]) -> None:
        """Join an update's passes that have the same weights. Each gets their mean gradient, which keeps the sum."""
        if not self._joins:
            self._differentiate_stacked([[each] for each in passes])
            return
        joined = defaultdict(list)
        for each in passes:
            versions = frozenset(map(id, each.weights.values()))
            joined[each.pipeline, each.update, versions].append(each)
        by_length = defaultdict(list)
        for group in joined.values():
            by_length[len(group)].append(group)
        for groups in by_length.values():
            self._differentiate_stacked(groups)

    def _differentiate_stacked(self, groups: Sequence[Sequence[Pass]]) -> None:
        weights = []
        for stage in range(len(self.stages)):
            stacked = torch.stack([group[0].weights[stage] for group in groups])
            weights.append(stacked.to(self._task.weight_dtype).float().requires_grad_())
        rows = self._batches[torch.tensor([[each.batch for each in group] for group in groups])].flatten(1)
        samples = Samples(self._train.inputs[rows], self._train.labels[rows])
        gradients = torch.autograd.grad(self.losses(weights, samples).sum(), weights)
        for group, *own_gradients in zip(groups, *gradients, strict=True):
            for each in group:
                each.gradients = own_gradients

    def validation_loss(self, val: Samples) -> float:
        weights = [algorithms.flatten(stage).unsqueeze(0) for stage in self.stages]
        losses = []
        for inputs, labels in zip(val.inputs.split(100), val.labels.split(100), strict=True):
            losses.append(self.losses(weights, Samples(inputs.unsqueeze(0), labels.unsqueeze(0))))
        return float(torch.cat(losses).mean())


class PowerSgd(algorithms.Synchroniser):
    """PowerSGD (Vogels et al., 2019) on one stage.

    Its result depends only on the mean of the gradients and the mean of the residuals, so one replica stands for all.
    """

    def __init__(self, shapes: dict[str, torch.Size]) -> None:
        super().__init__()
        self._shapes = shapes
        self._residual = torch.zeros(())
        self._right_factors: dict[str, Tensor] = {}

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        yield from ()
        corrected = gradient + self._residual
        pieces = corrected.split([shape.numel() for shape in self._shapes.values()])
        sent = algorithms.flatten([self._approximate(*pair) for pair in zip(self._shapes, pieces, strict=True)])
        self._residual = corrected - sent
        return sent

    def _approximate(self, name: str, values: Tensor) -> Tensor:
        matrix = values.view(self._shapes[name][0], -1)
        if POWERSGD_RANK * sum(matrix.shape) >= matrix.numel():
            return values
        if name not in self._right_factors:
            self._right_factors[name] = torch.randn(matrix.shape[1], POWERSGD_RANK)
        left = torch.linalg.qr(matrix @ self._right_factors[name]).Q
        self._right_factors[name] = matrix.T @ left
        return left @ self._right_factors[name].T


class Codec(algorithms.Synchroniser):
    """All-reduce on one stage, with a function that turns the replicas' gradients into their lossy mean."""

    def __init__(self, mean: Callable[[Sequence[Tensor]], Tensor]) -> None:
        super().__init__()
        self._mean = mean

    def combine(self, worker: Worker, gradient: Tensor) -> Waiting[Tensor]:
        mean = self.offer(worker, worker.updates, len(worker.job.workers), gradient)
        if mean.value is not None:  # this was the last offer
            mean.value = self._mean(mean.offers)
        return mean.wait()


def bf16_mean(gradients: Sequence[Tensor]) -> Tensor:
    """Divide, cast, and round every partial sum as a ring does. A tree would round less."""
    total = torch.zeros_like(gradients[0], dtype=torch.bfloat16)
    for gradient in gradients:
        total += (gradient / len(gradients)).bfloat16()
    return total.float()


class Int8Mean:
    """The mean of the hosts' gradients, by the product's own encoder. Their sum is quantised again."""

    def __init__(self, shapes: dict[str, torch.Size]) -> None:
        # The quantised parameters come first in a gradient. Each begins a new block.
        places = []
        self._blocks = 0
        for shape in shapes.values():
            if int8_rows.is_quantised(shape, torch.float32):
                places.append(self._blocks * BLOCK + torch.arange(shape.numel()))
                self._blocks += math.ceil(shape.numel() / BLOCK)
        self._places = torch.cat(places)

    def __call__(self, gradients: Sequence[Tensor]) -> Tensor:
        hosts = len(gradients)
        quantised = len(self._places)
        blocks = torch.zeros(self._blocks, BLOCK)
        scratch = torch.empty_like(blocks)
        messages = list(torch.empty(hosts, self._blocks, ROW_BYTES, dtype=torch.int8))
        for gradient, message in zip(gradients, messages, strict=True):
            blocks.view(-1).index_copy_(0, self._places, gradient[:quantised])
            int8_rows.encode(blocks, message, scratch, divisor=hosts)
        int8_rows.decode_sum(messages, blocks, scratch)
        int8_rows.encode(blocks, messages[0], scratch)
        blocks = int8_rows.decode(messages[0], scratch)
        vectors = torch.stack([gradient[quantised:] for gradient in gradients])
        return torch.cat([blocks.view(-1).index_select(0, self._places), vectors.mean(0)])


class Int8Averaging(algorithms.Int8Averaging):
    """Rounds each matrix of a `StackedModel` by itself."""

    def shapes(self, worker: Worker) -> Sequence[torch.Size]:
        return list(worker.job.model.shapes[worker.stage].values())


def optimizer_of(task: Task, parameters: Sequence[Tensor]) -> torch.optim.Optimizer:
    """Return the optimiser of a stage of a `StackedModel`. As in a job, it rounds 16-bit weights stochastically."""
    matrices = sum(parameter.dim() > 1 for parameter in parameters) if task.needs_shapes else 1
    optimizer = task.optimizer(
        [{"params": parameters[:matrices]}, {"params": parameters[matrices:], "weight_decay": 0.0}]
    )

    def round_weights(*_: object) -> None:
        for parameter in parameters:
            rounded = torch.empty_like(parameter, dtype=task.weight_dtype)
            round_into(rounded, parameter, int(torch.randint(2**31, ())))
            parameter.copy_(rounded)

    if task.weight_dtype != torch.float32:
        optimizer.register_step_post_hook(round_weights)
    return optimizer


def in_flight(setting: Setting) -> Sequence[int]:
    if setting.schedule == "dp":
        return (1,)
    if setting.schedule == "2bw":
        return (2,) * setting.stages
    return IN_FLIGHT[setting.extra_in_flight]


def synchroniser(
    setting: Setting, cluster: algorithms.Cluster, model: StackedModel, seed: int
) -> algorithms.Synchroniser:
    length = setting.updates_per_round
    match setting.sync:
        case "allreduce":
            return algorithms.AllReduce()
        case "bf16":
            return Codec(bf16_mean)
        case "int8":
            return Codec(Int8Mean(model.shapes[0]))
        case "ef_sgd":
            return algorithms.Int8()
        case "powersgd":
            return PowerSgd(model.shapes[0])
        case "hetpipe":
            return algorithms.HetPipe(wave=length, accumulate=setting.accumulate, staleness=setting.staleness)
        case "preduce":
            return cluster.averaging(algorithms.partial_reduce(cluster, length, random.Random(seed)))
        case "preduce-int8":
            return cluster.averaging(algorithms.partial_reduce(cluster, length, random.Random(seed)), Int8Averaging)
        case "adpsgd":
            return cluster.averaging(algorithms.adpsgd(cluster, random.Random(seed)))
        case "local_sgd":
            return cluster.averaging(algorithms.local_sgd(cluster, length))
    raise ValueError(f"no synchroniser is called {setting.sync}")


def final_loss(
    task: Task, data: tuple[Samples, Samples], setting: Setting, *, updates: int, rate: float, seed: int
) -> float:
    """Train on `updates` global batches, and return the validation loss; infinity if the run has diverged."""
    train, val = data
    replicas = setting.replicas
    # These have the arithmetic of one replica with all their samples, but a trial step sees only its own pipeline's.
    tries_steps = setting.predict_weights and setting.accumulate > 1
    if setting.sync in ("allreduce", "powersgd") and not tries_steps:
        replicas = 1
    batches = updates * replicas * setting.accumulate
    samples = updates * task.global_batch
    generator = torch.Generator().manual_seed(seed)
    epochs = [torch.randperm(len(train.labels), generator=generator) for _ in range(0, samples, len(train.labels))]
    torch.manual_seed(seed)
    rows = torch.cat(epochs)[:samples].view(batches, -1)
    model = StackedModel(task, setting.stages, train, rows, joins=not tries_steps)

    def learning_rate(batch: int) -> float:
        update = batch // (replicas * setting.accumulate)
        return rate * task.rate_factor((update + 0.5) / updates)

    recipe = algorithms.Recipe(
        optimizer=partial(optimizer_of, task),
        learning_rate=learning_rate,
        in_flight=in_flight(setting),
        predicts_weights=bool(setting.predict_weights),
        horizon=task.horizon,
        max_norm=task.max_norm,
    )
    slowdowns = [1] * (replicas - 1) + [setting.slowdown]
    cluster = algorithms.Cluster(model, slowdowns=slowdowns, batches=batches, accumulate=setting.accumulate)
    algorithms.train(model, recipe, cluster.updates, synchroniser(setting, cluster, model, seed))
    loss = model.validation_loss(val)
    return loss if math.isfinite(loss) else math.inf
