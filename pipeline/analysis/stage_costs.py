"""Per-stage time and size costs of a partitioned model, from a profile of its blocks or from --emulate."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from typing import Any

import torch
from torch import nn

from pipeline.core.actions import Op
from pipeline.core.config.base import FIT, Config
from pipeline.core.config.training import TrainingConfig
from pipeline.core.limits import quoted, shorten
from pipeline.core.sections import Partitions, Section, are_unequal, partition_of
from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.partition import BALANCED, choose_partition, even_partition, needs_profile, stage_ranges
from pipeline.models.profile_file import (
    BlockCost,
    DeviceCosts,
    Profile,
    ProfiledData,
    SharedCores,
    TiedSize,
    profile_of,
    shapes_of,
)
from pipeline.models.profiler import tied_size
from pipeline.placement import Placement
from pipeline.planning.all_reduce_time import BlockGradients, gradients_of
from pipeline.planning.balance import LayoutCosts
from pipeline.planning.device_types import costs_by_rank, resized
from pipeline.planning.links import is_of_gpus, profiled_host
from pipeline.schedules.config import ScheduleConfig
from pipeline.schedules.pipeline_spec import PipelineSpec, TieLink
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import bytes_by_link
from pipeline.train.choices.layout_costs import layout_costs, own_partitions, runs_over_nccl
from pipeline.train.emulated import emulated_block_costs, emulated_profile, model_to_emulate
from pipeline.train.plan import microbatch_size
from pipeline.zoo import make_model
from pipeline.zoo.registry import find_model, numbers_of, stem_for

Seconds = Mapping[Op, float]  # forward and backward per micro-batch, update per step


@dataclass(frozen=True, kw_only=True)
class StageCosts:
    """The costs of one micro-batch in each stage.

    Attributes:
        blocks: the cost of every block of the model.
        counts: the number of blocks in each stage.
        seconds: host -> compute times of each stage, without recomputation.
        input_bytes: size of the first stage's input.
        tied: the parameters that blocks share.
        recompute: whether forwards run again during the backward pass.
        cores: the hosts whose workers share CPU cores.
        over_nccl: whether the stages are GPUs that send over NCCL.
        unequal: each pipeline's costs, if the partitions differ; the other fields then describe the first pipeline.
    """

    blocks: Sequence[BlockCost]
    counts: Sequence[int]
    seconds: Mapping[str, Sequence[Seconds]]
    input_bytes: int
    tied: Sequence[TiedSize] = ()
    recompute: bool = False
    cores: Mapping[str, SharedCores] = field(default_factory=dict)
    over_nccl: bool = False
    unequal: tuple[StageCosts, ...] = ()

    def of(self, pipeline: int) -> StageCosts:
        return self.unequal[pipeline] if self.unequal else self

    def with_partitions(self, partitions: Partitions, on_host: Mapping[str, Sequence[BlockCost]]) -> StageCosts:
        """Return the costs of pipelines with these partitions, given the blocks' times on each host."""

        def split(counts: tuple[int, ...]) -> StageCosts:
            ranges = stage_ranges(counts)
            seconds = {host: tuple(stage_seconds(blocks[i:j]) for i, j in ranges) for host, blocks in on_host.items()}
            return replace(self, counts=counts, seconds=seconds)

        by_counts = {counts: split(counts) for counts in set(partitions)}
        return replace(
            by_counts[partitions[0]],
            unequal=tuple(by_counts[partition] for partition in partitions if len(by_counts) > 1),
        )

    @property
    def output_bytes(self) -> tuple[int, ...]:
        """The size of each stage's output."""
        return tuple(self.blocks[end - 1].output_bytes for _, end in stage_ranges(self.counts))

    @property
    def launch_s(self) -> tuple[float, ...]:
        """The host's time to launch each stage's kernels for a micro-batch."""
        return tuple(sum(block.launch_s or 0.0 for block in self.blocks[i:j]) for i, j in stage_ranges(self.counts))

    def sent_bytes(self, compression: str | None) -> tuple[int, ...]:
        """Return the size of each stage's output under this --activation-compression."""
        return tuple(self.blocks[end - 1].sent_bytes(compression) for _, end in stage_ranges(self.counts))

    def parameter_bytes(self, section: Section) -> int:
        """Return the bytes that a section trains and synchronises; a tied parameter counts only for its owner."""
        return sum(block.nbytes for block in self.gradients(section))

    def gradients(self, section: Section) -> tuple[BlockGradients, ...]:
        """Return the gradients of each block of a section."""
        return tuple(gradients_of(self.blocks[number], self.tied) for number in section.blocks)

    def link_bytes(self, spec: PipelineSpec) -> dict[TieLink, int]:
        """Return the bytes of tied parameters exchanged between each pair of workers."""
        return bytes_by_link(self.tied, [block.name for block in self.blocks], self.counts, spec)


def emulated_costs(settings: Settings, placement: Placement) -> StageCosts:
    """Return the stage costs that --emulate specifies."""
    model = model_to_emulate(settings, stages=max(placement.depths))
    blocks = emulated_block_costs(settings, [block.name for block in model.blocks], parts=settings.num_microbatches)
    tied = tied_size(model)

    def balanced(pipeline: int | None) -> tuple[int, ...]:
        if settings.emulates_profile:
            return layout_costs(settings, placement, emulated_profile(settings), tied, pipeline=pipeline).balanced()
        return even_partition(len(blocks), placement.depths[pipeline or 0] * settings.num_stages_per_worker)

    partitions = _partitions(settings, placement, model, balanced)
    costs = StageCosts(blocks=blocks, counts=(), seconds={}, input_bytes=blocks[0].output_bytes, tied=tied)
    costs = costs.with_partitions(partitions, dict.fromkeys(placement.hosts, blocks))
    if not settings.emulates_profile:
        return costs
    return replace(costs, over_nccl=runs_over_nccl(settings, placement, emulated_profile(settings)))


def _partitions(
    settings: Settings,
    placement: Placement,
    model: LayeredModel,
    balanced: Callable[[int | None], tuple[int, ...]],
    *,
    on_gpus: bool = False,
) -> Partitions:
    """Return each pipeline's blocks per stage, as a real run chooses them."""
    is_separate = are_unequal(settings.partition, placement.depths)
    several = settings.num_stages_per_worker
    partitions = []
    for pipeline in range(placement.num_pipelines if is_separate else 1):
        spec = partition_of(settings.partition, placement.depths, pipeline)
        if spec is None and on_gpus:
            spec = BALANCED
        rows = placement.rows_of(pipeline)
        if needs_profile(model, spec, rows, stages_per_worker=several):
            partitions.append(balanced(pipeline if is_separate else None))
        else:
            partitions.append(choose_partition(model, spec, rows, stages_per_worker=several))
    return tuple(partitions) * (placement.num_pipelines // len(partitions))


def profiled_costs(
    settings: Settings, placement: Placement, profile: Profile, by_rank: Sequence[DeviceCosts] = ()
) -> StageCosts:
    """Return the stage costs from a profile, partitioning the model as a real run would.

    Args:
        profile: the profile for the run's micro-batches; see `at_microbatch`.
        by_rank: as in `layout_costs`.

    Raises:
        UserError: the profile is for another model.
    """
    model = check_model(settings, profile)
    tied = tied_size(model)

    by_rank = by_rank or costs_by_rank(placement, profile)
    balanced: dict[int | None, tuple[LayoutCosts, tuple[int, ...]]] = {}

    def balance(pipeline: int | None) -> tuple[LayoutCosts, tuple[int, ...]]:
        if pipeline not in balanced:
            layout = layout_costs(settings, placement, profile, tied, by_rank, pipeline=pipeline)
            balanced[pipeline] = layout, layout.balanced()
        return balanced[pipeline]

    partitions = _partitions(
        settings, placement, model, lambda pipeline: balance(pipeline)[1], on_gpus=is_of_gpus(profile)
    )
    if None in balanced:  # the common partition was balanced from measurements
        partitions = own_partitions(settings, placement, by_rank, balance) or partitions
    measured = {device.host: device for device in reversed(profile.all_devices)}
    profile_of_host = {host: measured.get(profiled_host(host), profile.all_devices[0]) for host in placement.hosts}
    costs = StageCosts(
        blocks=profile.costs,
        counts=(),
        seconds={},
        cores={host: on.cores for host, on in profile_of_host.items() if on.cores is not None},
        input_bytes=input_bytes(settings, profile.conditions.inputs, profile.data) // settings.num_microbatches,
        tied=tied,
        recompute=settings.recompute,
    )
    costs = costs.with_partitions(partitions, {host: on.costs for host, on in profile_of_host.items()})
    return replace(costs, over_nccl=runs_over_nccl(settings, placement, profile))


def stage_seconds(blocks: Sequence[BlockCost]) -> Seconds:
    """Return the forward, backward and update times of a stage made of these blocks."""
    return {
        Op.FORWARD: sum(block.forward_s for block in blocks),
        Op.BACKWARD: sum(block.backward_s for block in blocks),
        Op.UPDATE: sum(block.update_s for block in blocks),
    }


def input_bytes(settings: TrainingConfig, inputs: str, data: ProfiledData | None = None) -> int:
    """Return the size of one input batch; `inputs` (such as "3x32x32") and `data` come from a profile."""
    return settings.batch_size * sum(tensor.nbytes for tensor in _example(settings, inputs, data))


def _example(settings: Config, inputs: str, data: ProfiledData | None) -> tuple[torch.Tensor, ...]:
    """Return one sample's inputs as zeros that take no memory. Without `data`, assume tokens or images."""
    shapes = shapes_of(inputs)
    guessed_dtype = "int64" if settings.task == "bert" else "float32"
    names = data.dtypes if data else [guessed_dtype] * len(shapes)
    example = []
    for shape, name in zip(shapes, names, strict=True):
        dtype = vars(torch).get(name)
        if not isinstance(dtype, torch.dtype):
            raise UserError(f"the profile has inputs of dtype {quoted(name)}; expected a torch dtype, such as float32")
        example.append(torch.zeros((), dtype=dtype).expand(shape))
    return tuple(example)


def _model_of(settings: Settings, profile: Profile) -> LayeredModel:
    """Build the model as the training script did when the profile was measured."""
    example = _example(settings, profile.conditions.inputs, profile.data)
    data = profile.data or _guessed_data(settings, profile)
    options: dict[str, Any]
    if settings.task != "bert":
        side = example[0].shape[-1] if example[0].ndim else 1
        options = {"num_classes": data.num_classes, "stem": stem_for(settings.dataset, side), "image_size": side}
        return make_model(settings.model, example=example, **options, **settings.model_options)
    options = {"config": settings.bert_config}
    if data.places:
        options = {"vocab_size": data.vocab_size, "places": data.places, **settings.model_options}
    return make_model(
        settings.model, seq_length=settings.sequence_length, tied=not settings.untied, example=example, **options
    )


def _outline_of(profile: Profile, tied: Sequence[TiedSize]) -> LayeredModel:
    """Return a stand-in for the user's model that has only the profile's block names and tied parameters."""
    parameters: dict[str, list[nn.Parameter]] = {cost.name: [] for cost in profile.costs}
    shared: dict[str, nn.Parameter] = {}
    for tie in tied:
        if not {tie.owner, tie.borrower} <= parameters.keys():
            raise UserError(
                f"the profile's tied weight {quoted(tie.name)} refers to an unknown block; run heturun profile again"
            )
        if tie.name not in shared:
            value = torch.empty(tie.nbytes // 2, dtype=torch.float16, device="meta")
            shared[tie.name] = nn.Parameter(value, requires_grad=not tie.frozen)
            parameters[tie.owner].append(shared[tie.name])
        parameters[tie.borrower].append(shared[tie.name])
    blocks = tuple(
        Block(cost.name, f"{index}.", partial(nn.ParameterList, parameters[cost.name]))
        for index, cost in enumerate(profile.costs)
    )
    return LayeredModel(profile.conditions.model, blocks, 0, 0, lambda batch: ())


def _guessed_data(settings: Settings, profile: Profile) -> ProfiledData:
    """Guess the data description that an old profile lacks; only the size of a tied parameter depends on it."""
    known = find_model(settings.model)
    is_stateful = known.is_stateful if known else settings.dataset in ("wikitext2", "ptb")
    if settings.task != "bert" or not is_stateful:
        return ProfiledData((), num_classes=10)
    width = numbers_of(settings.model)[-1] if known else 0  # an LSTM's first block is a float32 embedding
    vocab_size = max(1, profile.costs[0].parameter_bytes // (4 * width)) if width else 10_000
    return ProfiledData((), vocab_size=vocab_size, places=settings.batch_size)


def check_model(settings: Settings, profile: Profile) -> LayeredModel:
    """Return the model of these settings, which must be the model that every device of the profile measured.

    Raises:
        UserError: the profile is of another model.
    """
    tied = None if profile.data is None else profile.data.tied
    if tied is not None and find_model(settings.model) is None:
        return _outline_of(profile, tied)
    if settings.task == FIT:
        raise UserError(
            f"the profile is for the built-in {shorten(profile.conditions.model)}, not your model; profile this script"
        )
    model = _model_of(settings, profile)
    measured = profile.conditions.model
    if measured != model.name:
        raise UserError(f"the profile is for {shorten(measured)}, but --model is {settings.model}; profile that model")
    names = [block.name for block in model.blocks]
    for device in profile.all_devices:
        for index, (profiled, actual) in enumerate(zip_longest((cost.name for cost in device.costs), names)):
            if profiled != actual:
                in_profile = "missing" if profiled is None else quoted(profiled)
                expected = "missing" if actual is None else quoted(actual)
                raise UserError(
                    f"block {index} is {in_profile} in the profile, but {expected} in --model {settings.model}; "
                    "profile that model"
                )
    return model


def at_microbatch(profile: Profile, settings: ScheduleConfig) -> Profile:
    """Return the profile for a run's mean micro-batch; the passes' times and sizes are proportional to the samples.

    Raises:
        UserError: the profile was measured with no samples.
    """
    samples = settings.batch_size / settings.num_microbatches
    devices = []
    for device in profile.all_devices:
        if not device.conditions.batch:
            raise UserError("the profile has a batch size of 0, expected at least 1; run heturun profile again")
        costs = resized(device.costs, samples / device.conditions.batch)
        conditions = replace(device.conditions, batch=microbatch_size(settings))
        devices.append(replace(device, conditions=conditions, costs=costs))
    return profile_of(devices, profile.links)
