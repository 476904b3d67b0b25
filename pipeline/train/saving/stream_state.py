"""Store the position in a training stream, and return to it before a resumed run's first step.

Skipping may outlast --timeout, so the ranks that read the stream skip in slices, and all ranks synchronise after each.
"""

from pathlib import Path
from time import monotonic
from typing import Annotated, Any, NamedTuple

from pipeline.checkpointing.directory import find_latest
from pipeline.cluster.json_collectives import gather_values
from pipeline.core.agreement import Fold
from pipeline.core.log import get_logger
from pipeline.core.startup import report_progress
from pipeline.errors import UserError, attempt
from pipeline.loading.epochs import START_OF_DATA, DataPosition
from pipeline.loading.stream_passes import EpochStart
from pipeline.loading.streams import Bookmark, StreamReader
from pipeline.replicas.collectives import Collectives
from pipeline.stage.json_state import decode, encode
from pipeline.train.plan import RunPlan, Split, Task

logger = get_logger(__name__, rank_zero_only=True)

SLICE_S = 1.0
LOG_EVERY_S = 30.0
STREAM_START = "stream_start"  # the key of an `epoch_start` among the values of a caller's loop


def stream_bookmark(train: Split | None, position: DataPosition) -> Any:
    """Return, as JSON, the state that restores a stream to `position`; None without a stream."""
    reader: StreamReader | None = getattr(train, "reader", None)
    if not isinstance(reader, StreamReader):
        return None
    return {"start": epoch_start(reader, position), "bookmark": _encoded_bookmark(reader, position)}


def epoch_start(reader: StreamReader, position: DataPosition) -> list[Any]:
    """Return the `EpochStart` of a position as JSON."""
    epoch, extra_passes, checksums = reader.start_of(position.epoch)
    if not position.samples:  # at the start of an epoch, no order can miss a sample
        checksums = ()
    return [epoch, extra_passes, list(checksums)]


def _encoded_bookmark(reader: StreamReader, position: DataPosition) -> Any:
    """Return the stream's last bookmark before `position`; None if it has none that can be stored."""
    bookmark = reader.bookmark(position.epoch, position.samples)
    if bookmark is None:
        return None
    try:
        return encode(bookmark, strict=True)
    except TypeError as error:
        logger.warning(f"warning: the stream's state_dict cannot be saved ({error}), so a resume re-reads the stream")
        return None


class _StreamRest(NamedTuple):
    samples: Annotated[int, Fold.SUM]


def position_stream(plan: RunPlan, task: Task, collectives: Collectives) -> None:
    """Bring the training stream, if there is one, to the job's position; called by all ranks.

    A pipeline that joins a running job skips to the newest checkpoint's position, and no other pipeline waits for it.
    """
    reader = getattr(task.train, "reader", None)
    world = collectives.world
    if not isinstance(reader, StreamReader):
        return
    if plan.settings.saves_state and world.stage == 0:
        reader.keep_bookmarks()
    reader.follow(None)  # if batches are dispatched, a pipeline may get no batch of an epoch
    resumes_training = plan.resume is not None and plan.steps.start < plan.steps.total_batches
    if not (resumes_training or collectives.joined_late):
        return
    position = START_OF_DATA
    bookmark = None
    if world.stage == 0:  # no other stage reads the stream
        position, stored = _stored_position(plan, newest=collectives.joined_late)
        if stored.get("start") is not None:
            reader.follow(EpochStart(*stored["start"]))
        bookmark = stored.get("bookmark")
    if bookmark is not None:
        is_restored = reader.restore(Bookmark(*decode(bookmark)))
        if not is_restored:
            logger.warning(
                "warning: the stream does not yield the same samples after its state is restored, so it is re-read "
                "from the start"
            )
    log_at = 0.0
    while True:
        samples_left = reader.skip(position.epoch, position.samples, seconds=min(SLICE_S, world.timeout_s / 4))
        report_progress()
        if samples_left and monotonic() >= log_at:
            logger.info(f"skipping to sample {position.samples} of the stream: {samples_left} left to skip")
            log_at = monotonic() + LOG_EVERY_S
        if collectives.joined_late:
            total_left = sum(gather_values(samples_left, world.pipeline_group()))
        else:
            local = _StreamRest(samples_left)
            total_left = collectives.agree(local, if_cut_off=local).samples
        if not total_left:
            return


def _stored_position(plan: RunPlan, *, newest: bool) -> tuple[DataPosition, dict[str, Any]]:
    """Return the position and the `stream_bookmark` of the resumed checkpoint, or of the job's `newest` one."""
    from pipeline.checkpointing import dcp  # slow to import

    directory: str | Path | None = None
    if newest and plan.settings.checkpoint is not None:
        directory = find_latest(plan.settings.checkpoint)
    if directory is None and plan.resume is not None:
        directory = plan.resume.folder
    if directory is None:
        return plan.position, {}
    values = attempt(lambda: dcp.read_values(directory))
    if isinstance(values, UserError):  # rotation may have deleted the checkpoint
        return plan.position, {}
    return DataPosition.of(**values["position"]), values["stream"]
