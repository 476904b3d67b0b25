"""Make room for a checkpoint on a disk that is too full for it.

Rotation follows a save, so on such a disk it would never run again. Before a save that does not fit, its writer deletes
the per-replica state that has no checkpoint, and then the oldest checkpoints, if that makes room. The newest intact
checkpoint stays, as do a save in progress and every checkpoint that rotation spares.

All pipelines write their per-replica state at once. Each therefore deletes only its own state, and only the writer of
the shared checkpoint deletes whole checkpoints. A recovery checkpoint makes no room, and leaves enough for another.
"""

import math
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from torch import Tensor

from pipeline.checkpointing.directory import (
    TRAINER_STATE_DIRECTORY,
    VALUES_FILE,
    Writer,
    checkpoints,
    find_replica_checkpoints,
    find_shared_checkpoint,
    has_checkpoint_of,
    head_of,
    is_abandoned,
    is_recovery,
    newest_first,
    remove,
    replica_folder,
    replica_folders,
    rotating_checkpoints,
    sweep,
)
from pipeline.checkpointing.selection import is_intact
from pipeline.core.io.formatting import human_bytes, plural
from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)

TENSOR_OVERHEAD_BYTES = 3000  # the archive of `torch.save`, and the tensor's entries in the indices
STAGE_OVERHEAD_BYTES = 16384  # a stage's small files, each of which takes a block
STAT_BLOCK_BYTES = 512


def stored_bytes(tensors: Mapping[str, Tensor]) -> int:
    """Return about how much of the disk one stage's tensors take while they are written."""
    return STAGE_OVERHEAD_BYTES + sum(tensor.nbytes + TENSOR_OVERHEAD_BYTES for tensor in tensors.values())


def size_on_disk(folders: Iterable[Path]) -> int:
    """Return the bytes that the files below these folders take."""
    total = 0
    for folder in folders:
        for parent, _, names in os.walk(folder):
            for name in names:
                with suppress(OSError):  # the file's writer has moved it
                    stat = os.lstat(os.path.join(parent, name))
                    total += max(stat.st_size, stat.st_blocks * STAT_BLOCK_BYTES)
    return total


def free_space(directory: Path) -> float:
    """Return the free bytes of a directory's disk; infinity if unknown, as with some mounted buckets."""
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return math.inf
    return usage.free if usage.total else math.inf


def count_to_delete(sizes: Sequence[int], missing_bytes: float) -> int:
    """Return how many of the first `sizes` add up to `missing_bytes`; 0 if even all of them do not.

    >>> [count_to_delete([4, 4], missing) for missing in (0, 3, 5, 9)]
    [0, 1, 2, 0]
    """
    for count in range(len(sizes) + 1):
        if sum(sizes[:count]) >= missing_bytes:
            return count
    return 0


def warn_if_too_small(directory: Path, *, room_bytes: float, size_bytes: int, keep: int, option: str) -> None:
    """Warn unless `room_bytes` hold the `keep` checkpoints that `option` asks for, and the one being written."""
    if room_bytes >= (keep + 1) * size_bytes:
        return
    count = int(room_bytes // size_bytes)
    if count < 2:
        outcome = "The next save will fail, since the newest checkpoint is never deleted; free some space"
    else:
        outcome = f"The oldest will be deleted before each save; free some space, or lower {option}"
    logger.warning(
        f"warning: {directory} has room for {plural(count, 'checkpoint')} of {human_bytes(size_bytes)}, "
        f"but {option} {keep} needs room for {keep + 1} during a save. {outcome}"
    )


def check_keep_fits(checkpoint: Path, writer: Writer, *, keep: int) -> None:
    """Warn if the disk cannot hold --keep checkpoints like this one."""
    directory = checkpoint.parent
    if writer.is_per_replica or directory.match(f"checkpoint-*/{TRAINER_STATE_DIRECTORY}"):
        return
    room_bytes = free_space(directory)
    for path in {checkpoint, *rotating_checkpoints(directory, writer)}:
        room_bytes += size_on_disk(_with_replicas(path))
    size_bytes = size_on_disk(_with_replicas(checkpoint))
    warn_if_too_small(directory, room_bytes=room_bytes, size_bytes=size_bytes, keep=keep, option="--keep")


class SpaceForSave:
    """The disk space for one save of `size_bytes` into `target`, a checkpoint directory or a pipeline's part of one."""

    def __init__(self, target: Path, step: int, writer: Writer, size_bytes: int) -> None:
        self._target = target
        self._is_per_replica = writer.is_per_replica
        self._directory = target.parent if self._is_per_replica else target
        self._step = step
        self._writer = writer
        self._size_bytes = size_bytes

    def is_short(self) -> bool:
        """Return whether the disk lacks room for what all pipelines have yet to write at this sync point."""
        return self._writer.is_over_quota or self._missing_bytes() > 0

    def make_room(self) -> None:
        """Delete expendable checkpoints. This reads the newest checkpoint, to check that it is intact.

        Raises:
            UserError: per-replica state or a recovery checkpoint would take the room of an ordinary checkpoint.
        """
        sweep(self._directory, self._writer)
        for orphan in self._orphans():
            remove(orphan, self._writer)
        if not self.is_short():
            return
        if self._writer.is_recovery:
            raise UserError(
                "the disk is nearly full, and the remaining space is reserved for the next ordinary checkpoint"
            )

        expendable = [_with_replicas(path) for path in self._expendable()]
        sizes = [size_on_disk(folders) for folders in expendable]
        missing_bytes = self._missing_bytes()
        if self._is_per_replica:
            if missing_bytes > sum(sizes):
                raise UserError("the disk is full, and the remaining space is reserved for the shared checkpoint")
            self._remove_oldest_own(expendable)
            return

        count = count_to_delete(sizes, missing_bytes)
        if not count:  # the checkpoint may fit without the per-replica state
            count = count_to_delete(sizes, self._shared_bytes() - free_space(self._directory))
        if self._writer.is_over_quota:  # how much a quota has left is unknown
            count = max(count, 1)
        for folders in expendable[:count]:
            logger.info(f"deleting {folders[0]} to make room for the checkpoint of step {self._step}")
            for folder in folders:
                remove(folder, self._writer)

    def _remove_oldest_own(self, expendable: Sequence[Sequence[Path]]) -> None:
        for folders in expendable:
            for folder in folders:
                if folder.parent == self._target:
                    remove(folder, self._writer)
                    return

    def _missing_bytes(self) -> float:
        needed_bytes = self._shared_bytes() + self._writer.pipelines * self._replica_bytes()
        if self._writer.is_recovery and not any(map(is_recovery, checkpoints(self._directory))):
            needed_bytes += self._shared_bytes()  # a later one frees as much as it takes
        for folder in (self._directory, *replica_folders(self._directory)):
            begun = [path for path in _unfinished(folder, self._step) if not is_abandoned(path.name, self._writer)]
            for path in folder.glob(f"step-{self._step:08d}*"):
                if head_of(path).job == self._writer.job:
                    begun.append(path)
            needed_bytes -= size_on_disk(begun)
        return max(needed_bytes, self._size_bytes) - free_space(self._directory)

    def _shared_bytes(self) -> int:
        newest = checkpoints(self._directory)[-1:]
        if self._is_per_replica:
            return size_on_disk(newest)
        manifest_bytes = sum((path / VALUES_FILE).stat().st_size for path in newest)  # a manifest holds the log so far
        return self._size_bytes + manifest_bytes

    def _replica_bytes(self) -> int:
        if self._is_per_replica:
            return self._size_bytes
        own_folder = replica_folder(self._directory, self._writer.pipeline)
        return size_on_disk(checkpoints(own_folder)[-1:])

    def _orphans(self) -> list[Path]:
        """Return the run's per-replica state whose shared checkpoint has failed or is gone."""
        orphans = []
        for folder in replica_folders(self._directory):
            for path in checkpoints(folder):
                header = head_of(path)
                is_current = header.job == self._writer.job and header.step >= self._step
                if is_current or header.run != self._writer.run or _unfinished(self._directory, header.step):
                    continue
                if find_shared_checkpoint(path) is None:
                    orphans.append(path)
        return orphans

    def _expendable(self) -> list[Path]:
        """Return the checkpoints that may be deleted, oldest first."""
        rotating = rotating_checkpoints(self._directory, self._writer)
        needed = set()
        for path in newest_first(self._directory):
            needed.add(path.name)
            if is_intact(path):
                break
        if not has_checkpoint_of(self._directory, self._writer.job):  # a restart would repeat a roll-back
            needed.add(self._writer.resumed)
        return [path for path in rotating if path.name not in needed]


def _with_replicas(checkpoint: Path) -> list[Path]:
    return [checkpoint, *find_replica_checkpoints(checkpoint)]


def _unfinished(directory: Path, step: int) -> list[Path]:
    return list(directory.glob(f".step-{step:08d}.tmp-*"))
