"""The memory that a task needs under given settings, and the memory that its devices have.

The micro-batch count, the automatic partition and the check at start-up all ask one `MemoryModel`. Measuring takes
seconds, so each first tries a generous guess, which is enough for a job with ample room. Nothing here is timed, and a
device counts with its total memory, so equal runs get equal answers.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from math import ceil, inf, lcm
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.cluster.world import World
from pipeline.core.memory_footprint import NO_FOOTPRINT, Footprint
from pipeline.core.plugins import is_plugin
from pipeline.core.sections import are_unequal
from pipeline.core.startup import startup_phase
from pipeline.errors import UserError, attempt
from pipeline.models.global_rng import kept_generators
from pipeline.models.gpu_kernels import SavingAsOnGpu
from pipeline.models.layered import LayeredModel
from pipeline.models.memory_terms import StepScratch
from pipeline.models.profile_file import BlockCost, TiedSize
from pipeline.models.profiler import SizeProbe, block_sizes, guessed_sizes, tied_size
from pipeline.models.replay.batch import count_elements
from pipeline.models.replay.cut import CutModel
from pipeline.planning.balance import MAX_LOAD, counts_of
from pipeline.planning.cost_tables import CostTables, Floats
from pipeline.planning.problem import DeviceKind, Problem
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.orders import schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.stage.optim.memory import Build, Named, OptimizerMemory, built_in, groups_of, measure_optimizer
from pipeline.stage.optim.plugin import PluginOptimizer
from pipeline.stage.optim.state import max_momenta
from pipeline.stage.optim.trial_step import has_post_hook, may_keep_gradients, optimizer_obstacle
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.sync.config import SyncConfig
from pipeline.sync.factory import momentum_before_compression
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.plan import AMP, Task
from pipeline.train.prediction_rules import changes_gradients
from pipeline.train.profiling.sync_memory import sync_footprint

GENEROUS = OptimizerMemory(4.0, StepScratch(1.0, 2.0))  # assumed for an optimiser that has not been measured
AMPLE = 0.5  # nothing is measured if the guess needs at most this share of a device


class Sizes(NamedTuple):
    """The sizes of a model's blocks for one micro-batch, and its tied parameters."""

    blocks: Sequence[BlockCost]
    tied: Sequence[TiedSize]


class DeviceMemory(NamedTuple):
    """A worker's device and its size in bytes. Workers that share a device have the same `name` for it."""

    name: str
    nbytes: float


def device_memory(device: torch.device) -> int:
    """Return the total bytes of a GPU, or of this host."""
    if device.type == "cuda":
        total_bytes: int = torch.cuda.get_device_properties(device).total_memory
        return total_bytes
    return host_memory()


def num_moments(settings: SyncConfig) -> int:
    """Return how many state values per weight the optimiser of `settings` keeps."""
    if momentum_before_compression(settings):  # the synchroniser keeps the momentum instead of the optimiser
        return int(settings.momentum > 0)
    optimizer = make_optimizer_factory(settings)([nn.Parameter(torch.zeros(1))])
    return max_momenta(optimizer)


def named_optimizer_state(settings: SyncConfig) -> float:
    """Return the size of --optimizer's state in copies of the trained weights, without a model to measure it on."""
    moments = num_moments(settings)
    if settings.optimizer == "adamw8bit":  # an 8-bit moment is half the size of a 16-bit weight
        return moments / 2
    return float(moments)


def separate_pipelines(settings: Settings, world: World) -> Sequence[int | None]:
    """Return the pipelines that have a partition of their own, or [None] if all have the same."""
    if are_unequal(settings.partition, world.placement.depths):
        return range(world.num_pipelines)
    return [None]


class MemoryModel:
    """The memory of a task in a job. Its methods take the lock of the random generators themselves.

    Args:
        elsewhere: the job will run on other hosts, whose memory is unknown.

    Attributes:
        devices: each rank's device. All are assumed to be like this rank's, except on the leader after `ask_leader`.
        is_for_gpus: whether this rank computes on a GPU, or will do so elsewhere.
    """

    def __init__(self, task: Task, world: World, *, elsewhere: bool = False) -> None:
        self.task = task
        self.world = world
        local_bytes = inf if elsewhere else device_memory(world.device)
        on_gpu = world.device.type == "cuda"
        self.is_for_gpus = on_gpu or (elsewhere and _asks_for_gpus(world))
        self.devices: list[DeviceMemory] = []
        for rank, place in enumerate(world.places):
            name = str(rank) if on_gpu else place.host  # CPU workers share their host's memory
            self.devices.append(DeviceMemory(name, local_bytes))
        self._is_gathered = world.size == 1
        self._optimizer: OptimizerMemory | None = None
        self._may_keep_gradients = False
        self._hooked_share = 0.0  # of the trained weights, those with a hook after their gradient's accumulation
        self._has_measured = False
        self.forget_sizes()

    def forget_sizes(self) -> None:
        """Measure the blocks again from now on, since their forward has changed."""
        self._sizes: dict[int, Sizes | None] = {}
        self._probe: SizeProbe | None = None

    def _gather(self, collectives: Collectives) -> None:
        """Send every rank's device to the leader, once."""
        collectives.connect()
        if self._is_gathered or collectives.joined_late:
            return
        self._is_gathered = True
        world = self.world
        if world.device.type != "cuda":
            local_name = world.host
        elif world.shares_gpu:
            local_name = f"{world.host} {world.device}"
        else:
            local_name = f"{world.host} {world.rank}"
        reports = collectives.gather_to_zero([world.rank, local_name, device_memory(world.device)])
        for rank, name, nbytes in reports or ():
            self.devices[rank] = DeviceMemory(name, nbytes)

    def ask_leader(self, collectives: Collectives | None, question: Callable[[], Any]) -> Any:
        """Return `question()`, as JSON, from the leader once it knows all devices; without `collectives`, locally."""
        if collectives is None:
            return question()
        self._gather(collectives)
        answer = None
        if collectives.is_leader and not collectives.joined_late:
            answer = attempt(question)
        return collectives.broadcast_from_zero(answer)

    # --- what the task needs

    def samples(self, settings: Settings) -> int:
        """Return the size of the largest micro-batch."""
        batch_size = self.task.own_batch_size or settings.batch_size
        return ceil(batch_size / settings.num_microbatches)

    def batches_per_flush(self, settings: Settings) -> int:
        """Return the most batches that a pipeline runs between two flushes."""
        if not schedule_of(settings.pipeline).spans_updates:
            return 1
        depths = self.world.placement.depths
        return self._spec(settings, depths.index(max(depths))).batches_per_flush

    def guess(self, settings: Settings) -> Sizes:
        """Return the exact sizes of the weights, and a generous guess of the activations; nothing is run."""
        model = self.task.model
        samples = self.samples(settings)
        with GENERATOR_LOCK:
            if isinstance(model, CutModel):
                # The guess is made for the first sample, so a longer sample counts as several.
                longest_elements = model.recipe.batches.longest
                first_elements = max(1, count_elements(model.sample(1)))
                samples = max(samples, samples * longest_elements // first_elements)
            return Sizes(guessed_sizes(model, batch=samples), tied_size(model))

    def sizes(self, settings: Settings) -> Sizes | None:
        """Return the sizes from the tensor shapes in a forward and a backward; None if the model cannot be measured.

        A model that trains as one block is measured layer by layer, and so has more blocks here.
        """
        samples = self.samples(settings)
        if samples not in self._sizes:
            with GENERATOR_LOCK:
                measured = attempt(lambda: self._measure(samples, AMP[settings.amp]))
            self._sizes[samples] = None if isinstance(measured, UserError) else measured
        return self._sizes[samples]

    def sizes_if_measured(self, settings: Settings) -> Sizes | None:
        """Return the result of `sizes` if it is known already."""
        return self._sizes.get(self.samples(settings))

    def _measure(self, samples: int, autocast: torch.dtype | None) -> Sizes | None:
        model = self.task.model
        if not isinstance(model, CutModel):  # a cut model's tape needs values, which fake tensors lack
            by_shapes = partial(block_sizes, model, batch=samples, autocast=autocast)
            loss = self.task.first_loss(samples, torch.device("cpu"))
            costs = None
            if self.is_for_gpus:
                with SavingAsOnGpu():  # fails if a block repeats its forward in the backward, outside this context
                    costs = by_shapes(loss=loss) or by_shapes()
            if not costs:
                costs = by_shapes(loss=loss) or by_shapes()  # the loss may be what cannot run on fake tensors
            if costs is None:
                return None
            return Sizes(costs, tied_size(model))
        blocks = model if model.recipe.plan.is_traced else model.in_blocks()
        if blocks is None:
            return None
        if self._probe is None:
            self._probe = SizeProbe(blocks, self.world.device, autocast, sample_elements=model.recipe.batches.longest)
        with startup_phase("measuring the memory of the blocks", quiet=self._has_measured):
            self._has_measured = True
            is_linear = model.recipe.head.path is None  # chunked logits stop growing
            return Sizes(self._probe.sizes(samples, is_linear=is_linear), tied_size(blocks))

    def optimizer(self, settings: Settings, *, graphs: bool = False, replicas: int | None = None) -> OptimizerMemory:
        """Return the memory of the run's optimiser, as measured on stand-ins, and of the gradients copied for users.

        Args:
            replicas: the number of pipelines, if it is not this job's.
        """
        if momentum_before_compression(settings):
            return OptimizerMemory(num_moments(settings))
        if self._optimizer is None:
            with GENERATOR_LOCK:
                trained = _trained_parameters(self.task.model)
                if self.task.optimizer is None:
                    groups = [(self._builder(settings), trained)]
                else:
                    groups = groups_of(self.task.optimizer.optimizer)
                trained_bytes = _bytes(parameter for _, parameter in trained)
                self._optimizer = measure_optimizer(groups, trained_bytes, self.world.device)
                hooked = (parameter for _, parameter in trained if parameter._post_accumulate_grad_hooks)
                self._hooked_share = _bytes(hooked) / max(1, trained_bytes)
            own = self.own_optimizer(settings)
            self._may_keep_gradients = own is not None and may_keep_gradients(own, is_built_in=False)
        state, scratch = self._optimizer
        entry = SYNCHRONISERS.get(settings.synchroniser)
        shares_gradients = entry is None or not entry.mixes or settings.team > 1
        has_buckets = shares_gradients and (replicas or self.world.num_pipelines) > 1
        if has_buckets:  # a hooked gradient lies beside its bucket during the backward too
            state += self._hooked_share
        if self._may_keep_gradients and (has_buckets or graphs):
            scratch = scratch._replace(of_all=scratch.of_all + 1)
        return OptimizerMemory(state, scratch)

    def own_optimizer(self, settings: Settings) -> Optimizer | None:
        """Return the user's optimiser, or a plug-in's if it can be built on stand-ins; None for a built-in one."""
        if self.task.optimizer is not None:
            return self.task.optimizer.optimizer
        if not is_plugin(settings.optimizer):
            return None
        with GENERATOR_LOCK, kept_generators(self.world.device):
            stand_ins = []
            for name, parameter in _trained_parameters(self.task.model):
                stand_ins.append((name, nn.Parameter(torch.zeros([1] * parameter.dim(), dtype=parameter.dtype))))
            optimizer = attempt(lambda: self._builder(settings)(stand_ins))
        return None if isinstance(optimizer, UserError) else optimizer

    def optimizer_has_post_hook(self, settings: Settings) -> bool:
        """Return whether the run's optimiser has its own hook after the step."""
        optimizer = self.own_optimizer(settings)
        return optimizer is not None and has_post_hook(optimizer)

    def _may_try_step(self, settings: Settings) -> bool:
        """Return whether the optimiser and the synchroniser let a stage predict its weights by a trial step."""
        optimizer = self.own_optimizer(settings)
        if optimizer is not None and optimizer_obstacle(optimizer, is_built_in=False):
            return False
        return not changes_gradients(settings)

    def _builder(self, settings: Settings) -> Build:
        if is_plugin(settings.optimizer):
            return PluginOptimizer(settings).build
        return built_in(make_optimizer_factory(settings, self.task.model))

    def estimate(
        self,
        settings: Settings,
        spec: PipelineSpec,
        counts: Sequence[int],
        sizes: Sizes,
        optimizer: OptimizerMemory | None = None,
        *,
        graphs: bool = False,
    ) -> list[WorkerMemory]:
        """Estimate the memory of each worker of a pipeline; by default with the measured optimiser.

        It counts CUDA graphs only if asked to, so that they change no other choice.
        """
        optimizer = optimizer or self.optimizer(settings, graphs=graphs)
        may_try_step = spec.predicts_weights and self._may_try_step(settings)
        if len(counts) <= 1:  # a model that trains as one block is measured as several
            counts = [len(sizes.blocks)]
        return [
            estimate_memory(
                sizes.blocks,
                counts,
                schedule_of(settings.pipeline),
                spec,
                worker,
                moments=optimizer.state,
                scratch=optimizer.scratch,
                footprint=self._footprint(settings),
                tied=sizes.tied,
                input_bytes=self._input_bytes(settings),
                recompute=settings.recompute,
                may_try_step=may_try_step,
                graphs=graphs,
            )
            for worker in range(spec.workers)
        ]

    def _footprint(self, settings: Settings) -> Footprint:
        pipelines = self.world.num_pipelines
        on_gpu = self.world.device.type == "cuda"
        footprint = sync_footprint(
            settings, pipelines, moments=num_moments(settings), on_gpu=on_gpu, stages=self.world.num_stages
        )
        if not settings.elastic:
            return footprint
        with GENERATOR_LOCK:  # the synchronisers of elastic jobs hold 16-bit weights in float32
            trained = [parameter for _, parameter in _trained_parameters(self.task.model)]
        widened_bytes = sum(parameter.numel() * max(4, parameter.element_size()) for parameter in trained)
        return NO_FOOTPRINT.plus(footprint, widened_bytes / max(1, _bytes(trained)))

    def _input_bytes(self, settings: Settings) -> int:
        return self.samples(settings) * _bytes(self.task.model.sample(1))

    # --- compared with what the devices have

    def is_ample(self, settings: Settings) -> bool:
        """Whether, by a generous guess, every worker has room for the whole model and whole batches."""
        unsplit = settings.trying_microbatches(1)
        blocks = self.guess(unsplit).blocks
        footprint = self._footprint(settings)
        input_bytes = self._input_bytes(unsplit)
        needed = estimate_memory(
            blocks,
            [len(blocks)],
            schedule_of("1f1b"),
            PipelineSpec(stages=1),
            0,
            moments=GENEROUS.state,
            scratch=GENEROUS.scratch,
            footprint=footprint,
            input_bytes=input_bytes,
        )
        deepest = settings.stage_placement(max(self.world.placement.depths))
        in_flight = deepest.depth
        if schedule_of(settings.pipeline).flushes:  # no schedule stores more than three micro-batches per stage
            in_flight = min(self.batches_per_flush(settings), ceil(3 * deepest.depth / settings.num_microbatches))
        return in_flight * needed.total <= AMPLE * min(self._shares())

    def load(
        self,
        settings: Settings,
        counts: Sequence[int] | None = None,
        pipeline: int | None = None,
        *,
        sizes: Sizes | None = None,
        graphs: bool = False,
    ) -> float | None:
        """Return the share of its fullest device that the job needs; None if the model cannot be measured.

        Args:
            counts: the blocks per stage; by default the partition that needs the least.
            pipeline: the pipeline to consider, with its shares of the devices, if each has a partition of its own.
            sizes: block sizes to use instead of the measured ones.
            graphs: count CUDA graphs, and an eager pass beside them.
        """
        sizes = sizes or self.sizes(settings)
        spec = self._spec(settings, pipeline)
        if sizes is None or len(sizes.blocks) < spec.stages:
            return None
        if not counts:
            counts = counts_of(self.stage_loads(settings, sizes, pipeline))
        estimates = self.estimate(settings, spec, counts, sizes, graphs=graphs)
        needed = Counter[str]()
        available = defaultdict[str, float](float)
        for place, device, share in zip(self.world.places, self.devices, self._shares(), strict=True):
            if pipeline not in (None, place.pipeline):
                continue
            needed[device.name] += estimates[place.stage].with_eager_pass
            if pipeline is None:
                available[device.name] = device.nbytes
            else:
                available[device.name] += share
        return max(needed[name] / available[name] for name in needed)

    def is_short(self, settings: Settings) -> bool:
        """Whether memory is short with the given number of micro-batches, or else even with the smallest ones."""
        settings = settings.trying_flushes(each_batch=True)
        if self.is_ample(settings):
            return False
        if settings.chooses_microbatches:
            stays_whole = self.task.coupling is not None and self.task.coupling.reason
            most = max(1, settings.smallest_batch_size // self.task.loss_samples)
            settings = settings.trying_microbatches(1 if stays_whole else most)
        for pipeline in separate_pipelines(settings, self.world):
            load = self.load(settings, None, pipeline)
            if load is not None and load > MAX_LOAD:
                return True
        return False

    def stage_loads(self, settings: Settings, sizes: Sizes, pipeline: int | None = None) -> Floats:
        """Return bounds, indexed [stage, i, j], on the share of its memory that a stage needs for blocks i to j - 1."""
        spec = self._spec(settings, pipeline)
        optimizer = self.optimizer(settings)
        strategy = replace(strategy_of(settings), footprint=self._footprint(settings))
        if spec.stages_per_worker > 1:  # the bounds assume one stage per worker
            strategy = replace(strategy, schedule="1f1b", stages_per_worker=1)
        problem = Problem(
            kinds=(DeviceKind(name="", costs={strategy.microbatches: tuple(sizes.blocks)}),),
            devices=(),
            strategies=(strategy,),
            moments=optimizer.state,
            scratch=optimizer.scratch,
            tied=tuple(sizes.tied),
            input_bytes=self._input_bytes(settings) * strategy.microbatches,
            recompute=settings.recompute,
            accumulate=spec.accumulate,
        )
        needs = CostTables(problem, strategy).needs(
            spec.stages, replicas=self.world.num_pipelines, batches_per_flush=self.batches_per_flush(settings)
        )
        ranks = slice(None) if pipeline is None else self.world.placement.ranks_of(pipeline)
        rank_bytes = np.array(self._shares())[ranks]
        worker_bytes = rank_bytes.reshape(-1, spec.workers).min(0)  # the partition must fit every pipeline
        stage_workers = [spec.worker_of(stage) for stage in range(spec.stages)]
        limits = worker_bytes[stage_workers] / spec.stages_per_worker
        # Unknown memory is infinite, which would make all loads 0 and all partitions equal.
        limits = np.where(np.isfinite(limits), limits, sys.maxsize)
        loads = needs / limits[:, None, None]
        has_no_blocks = np.tri(len(loads[0]), dtype=bool)  # j <= i
        return np.where(has_no_blocks, inf, loads)

    def _shares(self) -> list[float]:
        """Return each rank's share of its device's memory, in proportion to its share of the model."""
        depths = self.world.placement.depths
        model_parts = lcm(*depths)  # so that every rank holds a whole number of parts
        parts = []
        for depth in depths:
            parts += [model_parts // depth] * depth
        totals = Counter[str]()
        for device, part in zip(self.devices, parts, strict=True):
            totals[device.name] += part
        return [device.nbytes * part / totals[device.name] for device, part in zip(self.devices, parts, strict=True)]

    def _spec(self, settings: Settings, pipeline: int | None) -> PipelineSpec:
        spec = settings.stage_placement(self.world.placement.depths[pipeline or 0])
        replicas = 1 if settings.elastic else self.world.num_pipelines
        accumulate = self.task.own_accumulate or settings.accumulate
        return replace(spec, microbatches=settings.num_microbatches, accumulate=accumulate, replicas=replicas)


def _asks_for_gpus(world: World) -> bool:
    if world.placement.is_shape or world.device_option == "cpu":
        return world.device_option == "cuda"
    return all(worker.device.kind == "gpu" for worker in world.placement.workers())


def _trained_parameters(model: LayeredModel) -> Named:
    """Return the named parameters that need gradients; a tied parameter is listed once."""
    by_name = {}
    for block, module in zip(model.blocks, model.skeletons, strict=True):
        for name, parameter in module.named_parameters():
            by_name[block.prefix + name] = parameter
    by_id = {}
    for name, parameter in by_name.items():
        if parameter.requires_grad and name not in model.ties:
            by_id[id(parameter)] = (name, parameter)
    return list(by_id.values())


def _bytes(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)
