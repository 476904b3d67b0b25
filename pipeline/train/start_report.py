"""Log a run's devices, partition and weight prediction before the first step.

Dry runs, and scripts that log in SDPipe's format, print the tables behind a balanced partition. Other runs print a line
per stage, and write the tables to a file. Nothing is measured for these lines, since that would delay the first step.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.config.base import TASKS
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.formatting import human_bytes, noun_for, numbered
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.errors import Fenced, UserError
from pipeline.models.partition import stage_ranges
from pipeline.replicas.collectives import Collectives
from pipeline.schedules.program import max_in_flight
from pipeline.schedules.staleness import gradient_age
from pipeline.stage.stage import Stage
from pipeline.sync import make_synchroniser
from pipeline.sync.factory import staleness_bound
from pipeline.sync.protocol import mixes_weights
from pipeline.sync.registry import DRIFT
from pipeline.train.plan import RunPlan
from pipeline.train.profiling.device_survey import RankDevice, rank_device
from pipeline.train.profiling.memory_check import KnownMemory, known_memory
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache

logger = get_logger(__name__)


class WorkerSummary(NamedTuple):
    """A worker's position in its pipeline, its device, and the layers and memory that it has on that device."""

    stage: int
    device: RankDevice
    layers: str
    memory: KnownMemory


def describe_updates(plan: RunPlan, depths: Sequence[int]) -> dict[str, int | str | None]:
    """Return the size and the staleness of a run's updates, by which `heturun compare` tells different runs apart."""
    settings = plan.settings
    weight_lag = None
    if len(depths) > 1 and settings.synchroniser == "hetpipe":
        waves = staleness_bound(settings)
        weight_lag = f"{waves:g} {noun_for(waves, 'wave')} between pipelines"
        if settings.wave is not None:
            weight_lag += f" (--wave {settings.wave})"
    elif len(depths) > 1 and settings.synchroniser == "dist_async":
        weight_lag = "no bound between pipelines"
    elif len(depths) > 1 and mixes_weights(make_synchroniser(settings)):
        weight_lag = DRIFT
    age = gradient_age(settings, stages=max(depths))
    if is_plugin(settings.pipeline) and not plan.schedule.flushes:
        in_flight = max(max_in_flight(plan.schedule, plan.spec, 0).values())
        age = 1 if plan.schedule.delayed else ceil((in_flight - 1) / settings.accumulate)
    return {"global_batch": plan.global_batch, "gradient_age": age, "weight_lag": weight_lag}


def report_devices(
    plan: RunPlan, memory: MemoryModel, collectives: Collectives, *, profile: ProfileCache, heading: str
) -> None:
    """Log each device with its layers and memory, and write the tables under `heading`. All ranks call it."""
    world = collectives.world
    rows = _gather(collectives, rank_device(world, world.device))
    devices = {rank: RankDevice(*values) for rank, values in rows.items()}
    if not devices:
        return
    block_names = [block.name for block in memory.task.model.blocks]
    memory_by_rank = known_memory(plan, memory, profile=profile)
    workers = []
    for rank, device in devices.items():
        place = world.places[rank]
        ranges = stage_ranges(plan.partitions[place.pipeline])
        held_stages = plan.spec_of(place.pipeline).stages_of(place.stage).values()
        layers = describe_layers(block_names, [ranges[stage] for stage in held_stages])
        workers.append(WorkerSummary(place.stage, device, layers, memory_by_rank[rank]))
    lines = device_lines(workers)
    for line in lines:
        logger.info(line)

    path = memory.task.plan_file
    if path is None and plan.settings.task in TASKS:
        path = Path(plan.settings.out, "plan.txt")
    if profile.tables and path is not None:
        _write_tables(path, [heading, "\n".join(lines), *profile.tables])


def report_prediction(stage: Stage, collectives: Collectives) -> None:
    """Log which stages predict their weights without a trial step, and why. All ranks call it."""
    reasons = {}
    for rank, (predicts, reason) in _gather(
        collectives, [stage.options.predicts_weights, stage.updater.last_step_reason]
    ).items():
        if predicts:
            place = collectives.world.places[rank]
            reasons[place.stage, place.pipeline] = reason
    if reasons:
        logger.info(prediction_line(reasons))


def prediction_line(reasons: Mapping[tuple[int, int], str | None]) -> str:
    """Return the line that `report_prediction` logs.

    Args:
        reasons: (stage, pipeline) of each predicting worker -> why it makes no trial step; None if it makes one.
    """
    by_stage = defaultdict[int, set[str | None]](set)
    for (stage, _), reason in reasons.items():
        by_stage[stage].add(reason)

    names_by_reason = defaultdict[str, list[str]](list)
    for (stage, pipeline), reason in sorted(reasons.items()):
        name = str(stage) if len(by_stage[stage]) == 1 else f"{stage} of pipeline {pipeline}"
        if reason is not None and name not in names_by_reason[reason]:
            names_by_reason[reason].append(name)
    if not names_by_reason:
        return "--predict-weights: every stage takes a trial step, except the last, which needs no prediction"
    clauses = [f"on {numbered('stage', names)}, since {reason}" for reason, names in names_by_reason.items()]
    return (
        "--predict-weights: the prediction repeats the optimiser's last step instead of a trial step "
        f"{'; '.join(clauses)}"
    )


def _gather(collectives: Collectives, values: Iterable[Any]) -> dict[int, list[Any]]:
    """Return {rank: values} of all live ranks on the lowest live rank, and {} on the others."""
    if collectives.joined_late:
        return {}
    rows = None
    with suppress(Fenced):  # a pipeline that was declared lost finds out again in the training loop
        rows = collectives.gather_to_zero([collectives.world.rank, *values])
    return {rank: row for rank, *row in rows or ()}


def describe_layers(names: Sequence[str], ranges: Iterable[tuple[int, int]]) -> str:
    """Name the blocks in these ascending ranges, without the path that all `names` begin with.

    >>> describe_layers(["model.embed", "model.h.0", "model.h.1", "model.head"], [(0, 2), (3, 4)])
    'embed .. h.0, head'
    """
    joined: list[tuple[int, int]] = []
    for start, stop in ranges:
        if joined and joined[-1][1] == start:  # adjacent stages, as at the bottom of a V schedule
            joined[-1] = (joined[-1][0], stop)
        else:
            joined.append((start, stop))
    if joined == [(0, len(names))]:
        return "the whole model"

    short_names = _without_common_path(names)
    spans = []
    for start, stop in joined:
        span = short_names[start]
        if stop - start > 1:
            span += f" .. {short_names[stop - 1]}"
        spans.append(span)
    return ", ".join(spans)


def _without_common_path(names: Sequence[str]) -> list[str]:
    """Drop wrappers such as peft's "base_model.model", but not the name before a layer's number."""
    paths = [name.split(".") for name in names]
    while all(len(path) > 1 and path[0] == paths[0][0] and not path[1].isdigit() for path in paths):
        paths = [path[1:] for path in paths]
    return [".".join(path) for path in paths]


def device_lines(workers: Iterable[WorkerSummary]) -> list[str]:
    """Return a line per worker; replicas with the same layers and memory on the same kind of device share a line."""
    places_by_line = defaultdict[tuple[int, str], Counter[str]](Counter)
    for worker in workers:
        device = worker.device
        place = f"{device.host}:cpu"
        kind = f"{human_bytes(device.memory_bytes, binary=True)} of memory"
        if device.gpu is not None:
            place = f"{device.host}:cuda:{device.gpu}"
            kind = f"{device.name}, {kind}"
        description = f"({kind}): {worker.layers}; {_describe_memory(worker.memory)}"
        places_by_line[worker.stage, description][place] += 1

    lines = []
    for (stage, description), places in places_by_line.items():
        names = [place if count == 1 else f"{count} x {place}" for place, count in places.items()]
        lines.append(f"stage {stage} on {', '.join(names)} {description}")
    return lines


def _describe_memory(memory: KnownMemory) -> str:
    text = f"{human_bytes(memory.weights, binary=True)} of weights"
    if memory.peak is not None:
        text += f", about {human_bytes(memory.peak, binary=True)} in training"
    return text


def _write_tables(path: Path, paragraphs: Sequence[str]) -> None:
    try:
        with atomic_replace(str(path), path) as temporary:
            temporary.write_text("\n\n".join(paragraphs) + "\n", encoding="utf-8")
    except UserError as error:  # training does not need the file
        logger.warning(f"warning: {error}; use --dry-run to print the tables of blocks and stages")
    else:
        logger.info(f"the tables of blocks and stages are in {path}; --dry-run prints them with a memory estimate")
