"""Write checkpoints in the background, from a copy in host memory.

    training thread   make the temporary directory (collective) ── copy the state ── train on
    writer thread                                                    write the tensors, then stage-N.json
    stage 0's writer                                                 ... wait for all stages ── manifest ── publish

The writer threads use no communicator and no GPU: a stage signals that it has finished by removing its file
stage-N.writing, which works even on a full disk. `disk.py` limits how long the training thread waits for the disk.
"""

import errno
import json
import os
import shutil
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import Writer, unfinished_replica_checkpoints
from pipeline.checkpointing.disk import Disk, DiskTask
from pipeline.cluster.hardware.cpu_limits import host_memory
from pipeline.core.cgroups import available_memory
from pipeline.core.io.atomic_write import describe_write_error
from pipeline.errors import UserError, first_line

POLL_S = 0.05
REPLICAS_S = 10.0  # longest wait for the other pipelines' own checkpoints, which began earlier and are smaller
MEMORY_SHARE = 0.5  # share of the host's free memory that the copies may take


class StagingBuffers:
    """Host buffers for a copy of some tensors. They are reused, since touching new memory costs more than the copy."""

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}

    def missing_bytes(self, tensors: Mapping[str, Tensor]) -> int:
        """Return the memory that `take` would allocate."""
        return sum(tensor.nbytes for name, tensor in tensors.items() if not self._has_buffer(name, tensor))

    def take(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return copies that are valid until the next call."""
        buffers = {}
        for name, tensor in tensors.items():
            if self._has_buffer(name, tensor):
                buffers[name] = self._buffers[name]
            else:
                buffers[name] = torch.empty_like(tensor, device="cpu")
        self._buffers = buffers
        return {name: self._buffers[name].copy_(tensor.detach()) for name, tensor in tensors.items()}

    def _has_buffer(self, name: str, tensor: Tensor) -> bool:
        buffer = self._buffers.get(name)
        return buffer is not None and buffer.shape == tensor.shape and buffer.dtype == tensor.dtype


def has_memory_for(needed_bytes: int, *, workers: int) -> bool:
    """Return whether each of this host's `workers` processes, if all are like this one, could allocate these bytes."""
    if not needed_bytes:
        return True
    available_bytes = available_memory()
    # Slurm may enforce its limit without a cgroup; only `host_memory` knows that limit.
    limit_bytes = host_memory()
    used_bytes = workers * psutil.Process().memory_info().rss
    free_bytes = min(available_bytes, limit_bytes - used_bytes)
    return bool(workers * needed_bytes <= MEMORY_SHARE * free_bytes)


@dataclass(frozen=True, kw_only=True)
class CheckpointRequest:
    """One stage's part of a checkpoint; the attributes are the arguments of `dcp.save`."""

    directory: Path
    step: int
    tensors: Mapping[str, Tensor]
    values: Mapping[str, Any]
    keep: int
    group: dist.ProcessGroup | None
    writer: Callable[[], Writer]
    ask: Callable[[], object]
    disk: Disk
    is_optional: bool
    finite: Collection[str] = ()

    def save(self) -> Path:
        """Write the checkpoint in this thread, as `dcp.save` does."""
        return dcp.save(
            self.directory,
            self.step,
            tensors=self.tensors,
            values=self.values,
            keep=self.keep,
            group=self.group,
            writer=self.writer,
            ask=self.ask,
            finite=self.finite,
            disk=self.disk,
            is_optional=self.is_optional,
        )


class BackgroundWrite:
    """A checkpoint that a thread writes. Only the first stage learns the outcome.

    Attributes:
        saved: the published checkpoint; None if there is none, as when this pipeline was declared lost meanwhile.
        error: why the checkpoint could not be written.
        size_bytes: the approximate bytes that all stages write, in this write and in the write that it waits for.
        duration_s: the time until the checkpoint was published.
    """

    task: DiskTask

    def __init__(self, request: CheckpointRequest, directory: Path, *, generation: int, timeout_s: float) -> None:
        self.step = request.step
        self._request = request
        self._folder = directory
        self._timeout_s = timeout_s
        self._stage = 0
        self._stages = 1
        if request.group is not None:
            self._stage = dist.get_rank(request.group)
            self._stages = dist.get_world_size(request.group)
        self.size_bytes = self._stages * sum(tensor.nbytes for tensor in request.tensors.values())
        self._generation = generation
        self._cancelled = threading.Event()
        self.saved: Path | None = None
        self.duration_s = 0.0
        self.error: Exception | None = None

    @classmethod
    def start(
        cls,
        request: CheckpointRequest,
        buffers: StagingBuffers,
        *,
        after: BackgroundWrite | None,
        generation: int,
        workers: int,
        timeout_s: float,
    ) -> BackgroundWrite | None:
        """Copy the state and start the thread; return None if a stage lacks the memory. Called by all stages.

        Args:
            after: a write that must finish before this one begins.
            generation: this pipeline's generation; the write is abandoned if the generation changes.
            workers: the number of workers on this host.

        Raises:
            UserError, PeerLost, Fenced: as `dcp.save` raises them before it writes.
        """
        directory = dcp.prepare(
            request.directory,
            request.step,
            tensors=request.tensors,
            group=request.group,
            writer=request.writer,
            ask=request.ask,
            able=has_memory_for(buffers.missing_bytes(request.tensors), workers=workers),
            on_folder=lambda directory, stage: _writing(directory, stage).touch(),
            disk=request.disk,
            is_optional=request.is_optional,
        )
        if directory is None:
            return None
        write = cls(request, directory, generation=generation, timeout_s=timeout_s)
        if after is not None:
            write.size_bytes += after.size_bytes
        write.task = DiskTask.start(partial(write._run, buffers.take(request.tensors), deepcopy(request.values), after))
        return write

    def cancel(self) -> None:
        """Keep the checkpoint from being published, unless publishing has begun."""
        self._cancelled.set()

    def _run(self, tensors: Mapping[str, Tensor], values: Mapping[str, Any], after: BackgroundWrite | None) -> None:
        request = self._request
        began = monotonic()
        try:
            if after is not None:
                after.task.future.result()
            self._write_part(tensors)
            if self._stage == 0:
                self.saved = self._commit(values)
                self.duration_s = monotonic() - began
        except (OSError, TypeError, ValueError) as error:
            if not self._cancelled.is_set() and not self._is_fenced():  # else the files may have been removed
                self.error = UserError(f"checkpoint {request.directory}, step {request.step}: {first_line(error)}")
        except Exception as error:  # the training thread raises it
            self.error = error
        finally:
            if self._stage == 0 and self.saved is None:
                shutil.rmtree(self._folder, ignore_errors=True)

    def _write_part(self, tensors: Mapping[str, Tensor]) -> None:
        """Write this stage's tensors, and leave their checksums or the error for the first stage."""
        directory = self._folder
        stage = self._stage
        try:
            try:
                result: Any = dcp.write_part(directory, tensors, stage, finite=self._request.finite)
            except UserError as error:
                result = str(error)
            with suppress(OSError):  # the first stage reports a missing result
                _result(directory, stage).write_text(json.dumps(result), encoding="utf-8")
        finally:
            with suppress(OSError):  # the first stage stops waiting after the timeout
                _writing(directory, stage).unlink()

    def _commit(self, values: Mapping[str, Any]) -> Path | None:
        """Wait for all stages' parts and publish them; return None if the write was cancelled or fenced meanwhile."""
        request = self._request
        directory = self._folder
        stages = range(self._stages)

        def stages_have_finished() -> bool:
            return not any(_is_writing(directory, stage) for stage in stages)

        def replicas_have_finished() -> bool:
            return not unfinished_replica_checkpoints(request.directory, request.step, request.writer())

        if not self._until(stages_have_finished, self._timeout_s):
            raise UserError(f"another stage did not write its part of the checkpoint within {self._timeout_s:g} s")
        sums = [_read_result(directory, stage) for stage in stages]
        # A resume should find this step's per-replica checkpoints, but can do without a stuck pipeline's checkpoint.
        self._until(replicas_have_finished, REPLICAS_S)
        if self._cancelled.is_set() or self._is_fenced():
            return None
        return dcp.commit(
            directory,
            request.directory,
            request.step,
            values=values,
            sums=sums,
            writer=request.writer,
            keep=request.keep,
        )

    def _is_fenced(self) -> bool:
        """Return whether this pipeline has been declared lost since the copy, as far as this process knows."""
        with suppress(UserError):  # another job holds the lock, which is an error and not a fence
            return self._stage == 0 and self._request.writer().generation != self._generation
        return False

    def _until(self, done: Callable[[], bool], within_s: float) -> bool:
        """Poll until `done()`; return False if time runs out first, or the write is cancelled or fenced."""
        deadline = monotonic() + within_s
        while not self._cancelled.is_set():  # after a cancel, asking for the writer would take the lock again
            if done():
                return True
            if monotonic() > deadline or self._is_fenced():
                break
            self._cancelled.wait(POLL_S)
        return False


def _writing(directory: Path, stage: int) -> Path:
    return directory / f"stage-{stage}.writing"


def _is_writing(directory: Path, stage: int) -> bool:
    try:
        with open(_writing(directory, stage), "rb"):  # opening makes a network file system ask its server
            return True
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ESTALE)


def _result(directory: Path, stage: int) -> Path:
    return directory / f"stage-{stage}.json"


def _read_result(directory: Path, stage: int) -> dict[str, list[int]]:
    """Return the checksums of a stage's files, or raise the stage's error; remove the file that held them."""
    try:
        result = json.loads(_result(directory, stage).read_text(encoding="utf-8"))
        _result(directory, stage).unlink()
    except (OSError, ValueError) as error:
        if isinstance(error, OSError):
            cause = error
        else:  # the file is cut short, as on a full disk
            cause = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        raise UserError(f"stage {stage} cannot write: {describe_write_error(cause, directory)}") from None
    if isinstance(result, str):
        raise UserError(result)
    return dict(result)
