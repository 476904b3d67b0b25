"""What each stage of a cut model costs, by a profile of its blocks or as --emulate says."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

import torch

from pipeline.core.actions import Op
from pipeline.core.config.base import Config
from pipeline.core.config.training import TrainingConfig
from pipeline.core.limits import quoted, shorten
from pipeline.errors import UserError
from pipeline.hetero.emulator.spec import parse_emulate
from pipeline.models import make_model
from pipeline.models.layered import LayeredModel
from pipeline.models.partition import choose_partition, stage_ranges
from pipeline.models.profile_file import BlockCost, Profile, ProfiledData, SharedCores, TiedSize, shapes_of
from pipeline.models.profiler import tied_size
from pipeline.models.registry import find_model, numbers_of, stem_for
from pipeline.placement import Placement
from pipeline.schedules.config import ScheduleConfig
from pipeline.schedules.pipeline_spec import TieLink
from pipeline.settings import Settings
from pipeline.stage.memory_estimate import bytes_by_link
from pipeline.train.plan import microbatch_size

EMULATED_BYTES = 8  # of a sample between two emulated stages
CLONE_SEPARATOR = "+"  # w0+1 is a machine like w0
Seconds = Mapping[Op, float]  # of a micro-batch, and of an update


@dataclass(frozen=True, kw_only=True)
class StageCosts:
    """Of a micro-batch.

    blocks: of the whole model. counts: blocks per stage. seconds: by host, of each stage. input_bytes: as the first
    stage gets it. tied: the parameters that blocks share.
    recompute: forwards are run again, which `seconds` do not include. cores: of hosts whose workers share them.
    """

    blocks: Sequence[BlockCost]
    counts: Sequence[int]
    seconds: Mapping[str, Sequence[Seconds]]
    input_bytes: int
    tied: Sequence[TiedSize] = ()
    recompute: bool = False
    cores: Mapping[str, SharedCores] = field(default_factory=dict)

    @property
    def output_bytes(self) -> tuple[int, ...]:
        """Of each stage."""
        return tuple(self.blocks[end - 1].output_bytes for _, end in stage_ranges(self.counts))

    @property
    def parameter_bytes(self) -> tuple[int, ...]:
        """That each stage trains, and its replicas exchange: a tied parameter is its owner's."""
        own = [
            block.parameter_bytes - sum(each.nbytes for each in self.tied if each.borrower == block.name)
            for block in self.blocks
        ]
        return tuple(sum(own[first:end]) for first, end in stage_ranges(self.counts))

    def link_bytes(self, workers: int) -> dict[TieLink, int]:
        """What so many workers lend to each other of tied parameters."""
        return bytes_by_link(self.tied, [block.name for block in self.blocks], self.counts, workers=workers)


def emulated_costs(settings: Settings, placement: Placement) -> StageCosts:
    """Those of a run with --emulate."""
    emulation = parse_emulate(settings.emulate or "")
    stages = placement.num_stages * settings.num_stages_per_worker
    output, weights = EMULATED_BYTES * settings.batch_size // settings.num_microbatches, round(emulation.param_mb * 1e6)
    forward_s, backward_s = emulation.forward_ms / 1e3, emulation.backward_ms / 1e3
    block = BlockCost("emulated", forward_s, backward_s, output, weights, activation_bytes=output)
    return StageCosts(
        blocks=(block,) * stages,
        counts=(1,) * stages,
        seconds=dict.fromkeys(placement.hosts, (stage_seconds([block]),) * stages),
        input_bytes=output,
    )


def profiled_costs(settings: Settings, placement: Placement, profile: Profile) -> StageCosts:
    """Those that follow from the costs of blocks, cut as a run would cut them.

    Raises:
        UserError: the profile is of another model, or of other micro-batches.
    """
    model = check_model(settings, profile)
    several, rows = settings.num_stages_per_worker, placement.rows_per_stage
    bandwidth = settings.bandwidth or math.inf
    counts = choose_partition(
        model, settings.partition, rows, profile.costs, bandwidth_bytes_per_s=bandwidth, stages_per_worker=several
    )
    measured = {device.host: device for device in reversed(profile.all_devices)}
    of_host = {host: measured.get(kind_of(host), profile.all_devices[0]) for host in placement.hosts}
    for device in (profile.all_devices[0], *of_host.values()):
        _check_batch(settings, device.conditions.batch)
    ranges = stage_ranges(counts)
    return StageCosts(
        blocks=profile.costs,
        counts=counts,
        seconds={
            host: tuple(stage_seconds(on.costs[first:end]) for first, end in ranges) for host, on in of_host.items()
        },
        cores={host: on.cores for host, on in of_host.items() if on.cores is not None},
        input_bytes=input_bytes(settings, profile.conditions.inputs, profile.data) // settings.num_microbatches,
        tied=tied_size(model),
        recompute=settings.recompute,
    )


def kind_of(host: str) -> str:
    """The host of the profile that it is like."""
    return host.partition(CLONE_SEPARATOR)[0]


def stage_seconds(blocks: Sequence[BlockCost]) -> Seconds:
    """Of a stage of these blocks."""
    return {
        Op.FORWARD: sum(block.forward_s for block in blocks),
        Op.BACKWARD: sum(block.backward_s for block in blocks),
        Op.UPDATE: sum(block.update_s for block in blocks),
    }


def input_bytes(settings: TrainingConfig, inputs: str, data: ProfiledData | None = None) -> int:
    """Bytes of a batch as the first stage gets it; `inputs` ("3x32x32") and `data` are a profile's."""
    return settings.batch_size * sum(tensor.nbytes for tensor in _example(settings, inputs, data))


def _example(settings: Config, inputs: str, data: ProfiledData | None) -> tuple[torch.Tensor, ...]:
    """The inputs of one sample, as zeros that take no memory. Without `data` they are tokens or images."""
    shapes = shapes_of(inputs)
    names = data.dtypes if data else ["int64" if settings.task == "bert" else "float32"] * len(shapes)
    example = []
    for shape, name in zip(shapes, names, strict=True):
        dtype = vars(torch).get(name)
        if not isinstance(dtype, torch.dtype):
            raise UserError(f"the profile has inputs of dtype {quoted(name)}; expected one of torch's, such as float32")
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


def _guessed_data(settings: Settings, profile: Profile) -> ProfiledData:
    """Stand in for the data of a profile that has none: only the size of a tied parameter depends on it."""
    known = find_model(settings.model)
    is_stateful = known.is_stateful if known else settings.dataset in ("wikitext2", "ptb")
    if settings.task != "bert" or not is_stateful:
        return ProfiledData((), num_classes=10)
    width = numbers_of(settings.model)[-1] if known else 0  # an LSTM's first block is a float32 embedding
    vocab_size = max(1, profile.costs[0].parameter_bytes // (4 * width)) if width else 10_000
    return ProfiledData((), vocab_size=vocab_size, places=settings.batch_size)


def check_model(settings: Settings, profile: Profile) -> LayeredModel:
    """Return the model of these settings, which must be the one that every device of the profile measured.

    Raises:
        UserError: the profile is of another model.
    """
    model, measured = _model_of(settings, profile), profile.conditions.model
    if measured != model.name:
        raise UserError(f"the profile is of {shorten(measured)}, and --model is {settings.model}: measure that")
    names = [block.name for block in model.blocks]
    for device in profile.all_devices:
        for index, (theirs, ours) in enumerate(zip_longest((cost.name for cost in device.costs), names)):
            if theirs != ours:
                found, expected = ("missing" if name is None else quoted(name) for name in (theirs, ours))
                raise UserError(
                    f"block {index} is {found} in the profile, and {expected} in --model {settings.model}: measure that"
                )
    return model


def _check_batch(settings: ScheduleConfig, measured: int) -> None:
    batch = microbatch_size(settings)
    if measured != batch:
        raise UserError(
            f"the profile was measured with {measured} samples in a micro-batch, and this run has {batch}; measure "
            f"again, or give --batch-size {measured * settings.num_microbatches}"
        )
