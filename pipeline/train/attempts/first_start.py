"""Under --max-restarts, a restarted worker compares its program with the one that it first started with.

The launcher keeps a record for each rank, since the ranks of a fixed layout may differ, and for each of the script's
trainings. Changed data cause only a warning. So that changed data cannot hide an edit of the model, a record holds the
batch on which the model's computation was compared.
"""

import base64
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any, NamedTuple

import safetensors.torch

from pipeline.cluster.launcher_client import DIFFERS, FIRST_START
from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.replan.computation import (
    BlocksForward,
    Computation,
    Forward,
    computation_difference,
    is_same_batch,
)
from pipeline.replan.last_comparison import Program
from pipeline.train.attempts.differences import Identity, data_difference, model_difference, options_difference

logger = get_logger(__name__)

MAX_BATCH_BYTES = 16 << 20

# Returns what the model computes, having passed each forward through the given function; None for a built-in model.
Describe = Callable[[Callable[[Forward], Forward]], Computation | None]
_runs: list[int] = []  # the numbers of the records that this process has written or agreed with


class _Record(NamedTuple):
    """One training of one rank, as JSON values. `batch` is "" if it cannot be stored."""

    identity: Identity
    program: list[Any]
    computation: Computation | None
    batch: str
    device_type: str


class _Comparison(NamedTuple):
    """The error that keeps a worker out of its job, and the difference that causes only a warning."""

    error: UserError | None = None
    warning: str | None = None


def compare_with_first_start(
    identity: Identity, program: Program, describe: Describe, world: World, *, is_users_loop: bool = False
) -> None:
    """Record this training, or compare it with its record if this worker has been restarted.

    Args:
        is_users_loop: the user writes the loop, which may set up its model according to the epoch that it resumes. A
            difference then causes only a warning, unless a file was edited.

    Raises:
        UserError: the model or the options have changed, or the worker has lost its GPU.
    """
    assert world.control is not None
    identity = json.loads(json.dumps(identity))
    identity["options"]["--pipeline"] = identity["schedule"]
    run = _runs[-1] + 1 if _runs else 0
    records = list(_records(world, world.rank, run))
    if records and records[0].device_type == "cuda" and world.device.type != "cuda":
        raise UserError(
            f"the GPUs of {world.host} cannot be used now, but worked when the job started; check nvidia-smi"
        )
    if not records and world.incarnation:  # this rank was lost before it had written a record
        records = [record for rank in range(world.size) for record in _records(world, rank, run)][:1]
    if not records:
        world.control.publish(_key(world.rank, run), json.dumps(_record(identity, program, describe, world)))
        _runs.append(run)
        return

    problems = []
    for number, record in enumerate(records, run):  # a script may skip the trainings that it has finished
        error, warning = _compare(record, identity, program, describe, rejoins=world.incarnation > 0)
        edited = program.edited_since(Program(*record.program))
        change = f"{', '.join(edited)} changed since the job's start, and " if edited else ""
        if error is not None and is_users_loop and not edited:
            warning = error.problem
        elif error is not None:
            problems.append(f"{change}{error}")
            continue
        if warning or edited:
            finding = warning or "the model, data and options still agree"
            logger.warning(f"warning: {change}{finding}; pipeline {world.pipeline} continues training")
        _runs.append(number)
        return
    world.control.publish(DIFFERS, problems[0])
    raise UserError(problems[0])


def _key(rank: int, run: int) -> str:
    return f"{FIRST_START}{rank} {run}"


def _records(world: World, rank: int, first_run: int) -> Iterator[_Record]:
    assert world.control is not None
    for run in count(first_run):
        (text,) = world.control.peek([_key(rank, run)])
        if not text:
            return
        yield _Record(*json.loads(text))


def _record(identity: Identity, program: Program, describe: Describe, world: World) -> _Record:
    batches: list[Tensors] = []

    def note_batch(forward: Forward) -> Forward:
        batches.append(forward.batch)
        return forward

    computation = describe(note_batch)
    batch = _encode(batches[0]) if batches else ""
    return _Record(identity, list(program), computation, batch, world.device.type)


def _compare(
    record: _Record, identity: Identity, program: Program, describe: Describe, *, rejoins: bool
) -> _Comparison:
    error = model_difference(record.identity, identity) or options_difference(record.identity, identity)
    if error is not None:
        return _Comparison(error=error)
    other_data = data_difference(record.identity, identity)
    if rejoins and _sizes(record.identity) != _sizes(identity):  # its step count would differ from the live pipelines'
        return _Comparison(error=other_data)
    warning = None if other_data is None else other_data.problem
    earlier = Program(*record.program)
    first = record.computation
    if first is None or program.computes_as(earlier):
        return _Comparison(warning=warning)

    if "failure" not in first:
        own = describe(lambda forward: _with_batch(forward, _decode(record.batch)) if record.batch else forward)
        if own is None or "failure" in own or is_same_batch(first, own):
            difference = computation_difference(first, own)
            if difference is not None:
                return _Comparison(error=UserError(difference), warning=warning)
            return _Comparison(warning=warning)

    unknown = "the model's outputs cannot be compared with those at the job's start"
    is_edited = bool(program.edited_since(earlier))
    if is_edited and rejoins:  # two different networks might be averaged
        return _Comparison(error=UserError(unknown, remedy="undo the edit"))
    if is_edited or "failure" in first:
        warning = unknown if warning is None else f"{warning}, and {unknown}"
    return _Comparison(warning=warning)


def _sizes(identity: Identity) -> dict[str, int]:
    return {name: size for name, (size, _) in identity["data"].items()}


def _with_batch(forward: Forward, batch: Tensors) -> Forward:
    if isinstance(forward, BlocksForward):
        return replace(forward, inputs=batch[: len(forward.inputs)], targets=batch[len(forward.inputs) :])
    return replace(forward, batch=batch)


def _encode(batch: Tensors) -> str:
    """Return a batch as text; "" if it is too large, or has a kind of tensor that safetensors lacks."""
    try:
        if sum(tensor.nbytes for tensor in batch) > MAX_BATCH_BYTES:
            return ""
        tensors = {str(index): tensor.detach().cpu().contiguous().clone() for index, tensor in enumerate(batch)}
        text = base64.b64encode(safetensors.torch.save(tensors)).decode()
        _decode(text)
    except KeyError, RuntimeError, ValueError, safetensors.SafetensorError:
        return ""
    return text


def _decode(text: str) -> Tensors:
    tensors = safetensors.torch.load(base64.b64decode(text))
    return tuple(tensors[str(index)] for index in range(len(tensors)))
