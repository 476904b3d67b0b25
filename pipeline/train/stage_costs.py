"""What each stage of a cut model costs, by a profile of its blocks or as --emulate says."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch

from pipeline.core.actions import Op
from pipeline.errors import UserError
from pipeline.models import make_model
from pipeline.models.catalogue import stem_for
from pipeline.models.costs import tied_size
from pipeline.models.layered import LayeredModel
from pipeline.models.partition import cut_points, stage_ranges
from pipeline.models.profile_file import BlockCost, Profile, SharedCores, TiedSize
from pipeline.placement import Placement
from pipeline.settings import Settings
from pipeline.simulation.emulation import parse_emulate
from pipeline.stage.build import worker_with
from pipeline.stage.tied import Tie
from pipeline.train.plan import samples_at_once

EMULATED_BYTES = 8  # of a sample between two emulated stages
FURTHER = "+"  # w0+1 is a machine like w0
Seconds = Mapping[Op, float]  # of a micro-batch, and of an update


@dataclass(frozen=True, kw_only=True)
class StageCosts:
    """Of a micro-batch.

    blocks: of the whole model. counts: blocks per stage. seconds: by host, of each stage. input_bytes: as the first
    stage gets it. tied: a parameter that two blocks share.
    recompute: forwards are run again, which `seconds` do not include. cores: of hosts whose workers share them.
    """

    blocks: Sequence[BlockCost]
    counts: Sequence[int]
    seconds: Mapping[str, Sequence[Seconds]]
    input_bytes: int
    tied: TiedSize | None = None
    recompute: bool = False
    cores: Mapping[str, SharedCores] = field(default_factory=dict)

    @property
    def output_bytes(self) -> tuple[int, ...]:
        """Of each stage."""
        return tuple(self.blocks[end - 1].output_bytes for _, end in stage_ranges(self.counts))

    @property
    def parameter_bytes(self) -> tuple[int, ...]:
        """That each stage trains, and its replicas exchange: a tied parameter is its owner's."""
        borrowed = {} if self.tied is None else {self.tied.borrower: self.tied.nbytes}
        own = [block.parameter_bytes - borrowed.get(block.name, 0) for block in self.blocks]
        return tuple(sum(own[first:end]) for first, end in stage_ranges(self.counts))

    def tie(self, workers: int) -> Tie | None:
        """Where the two ends of the tied parameter are on different ones of so many workers."""
        if self.tied is None:
            return None
        names, ends = [block.name for block in self.blocks], (self.tied.owner, self.tied.borrower)
        owner, borrower = (worker_with(names.index(name), self.counts, workers=workers) for name in ends)
        return None if owner == borrower else Tie(owner, borrower, *ends)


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
        seconds=dict.fromkeys(placement.hosts, (seconds_of([block]),) * stages),
        input_bytes=output,
    )


def profiled_costs(settings: Settings, placement: Placement, profile: Profile) -> StageCosts:
    """Those that follow from the costs of blocks, cut as a run would cut them.

    Raises:
        UserError: the profile is of another model, or of other micro-batches.
    """
    model = check_model(settings, profile)
    _check_batch(settings, profile)
    several, rows = settings.num_stages_per_worker, placement.rows_per_stage
    bandwidth = settings.bandwidth or math.inf
    counts = cut_points(
        model, settings.partition, rows, profile.costs, bandwidth_bytes_per_s=bandwidth, stages_per_worker=several
    )
    measured = {device.host: device for device in reversed(profile.everywhere)}
    of_host = {host: measured.get(kind_of(host), profile.everywhere[0]) for host in placement.hosts}
    ranges = stage_ranges(counts)
    return StageCosts(
        blocks=profile.costs,
        counts=counts,
        seconds={host: tuple(seconds_of(on.costs[first:end]) for first, end in ranges) for host, on in of_host.items()},
        cores={host: on.cores for host, on in of_host.items() if on.cores is not None},
        input_bytes=input_bytes(settings, profile.conditions.inputs) // settings.num_microbatches,
        tied=tied_size(model),
        recompute=settings.recompute,
    )


def kind_of(host: str) -> str:
    """The host of the profile that it is like."""
    return host.partition(FURTHER)[0]


def seconds_of(blocks: Sequence[BlockCost]) -> Seconds:
    """Of a stage of these blocks."""
    return {
        Op.FORWARD: sum(block.forward_s for block in blocks),
        Op.BACKWARD: sum(block.backward_s for block in blocks),
        Op.UPDATE: sum(block.update_s for block in blocks),
    }


def input_bytes(settings: Settings, inputs: str) -> int:
    """Of a batch as the first stage gets it; `inputs` as in a profile's conditions: "3x32x32"."""
    numbers = sum(math.prod(map(int, tensor.split("x"))) for tensor in inputs.split())
    return settings.batch_size * numbers * (8 if settings.task == "bert" else 4)


def _model_of(settings: Settings, inputs: str) -> LayeredModel:
    """The model that was measured with such inputs ("3x32x32"); how many classes it tells apart does not matter."""
    if settings.task == "bert":
        return make_model(
            settings.model,
            config=settings.bert_config,
            seq_length=settings.sequence_length,
            tied=not settings.untied,
            example=tuple(torch.zeros(settings.sequence_length, dtype=torch.int64) for _ in inputs.split()),
        )
    shape = [int(length) for length in inputs.split("x")]
    stem = stem_for(settings.dataset, shape[-1])
    example = (torch.zeros(shape),)
    return make_model(
        settings.model, num_classes=10, stem=stem, image_size=shape[-1], example=example, **settings.model_options
    )


def check_model(settings: Settings, profile: Profile) -> LayeredModel:
    """The model of these settings, which the profile has to be of, too.

    Raises:
        UserError: it is of another one.
    """
    model, measured = _model_of(settings, profile.conditions.inputs), profile.conditions.model
    if measured != model.name or [cost.name for cost in profile.costs] != [block.name for block in model.blocks]:
        raise UserError(f"the profile is of {measured}, and --model is {settings.model}: measure that")
    return model


def _check_batch(settings: Settings, profile: Profile) -> None:
    measured, batch = profile.conditions.batch, samples_at_once(settings)
    if measured != batch:
        raise UserError(
            f"the profile was measured with {measured} samples in a micro-batch, and this run has {batch}; measure "
            f"again, or give --batch-size {measured * settings.num_microbatches}"
        )
