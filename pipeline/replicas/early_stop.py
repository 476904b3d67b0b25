"""End a segment of a static job early, at an update that all ranks agree on, without slowing down its steps.

    training thread     ... asks for batch 7, 8, 9 ──── waits ──── 10, 11: yes; 12: the segment has ended
    this thread         "nobody wants to stop" ... "one does" ── freeze: 9 here, 11 at most elsewhere ── stop at 12

Ranks read their programs ahead by different amounts, so they stop after the last batch promised to any rank.
The threads use a process group of their own, and so agree even while a training thread waits for another rank.

If the grace period runs short, the ranks agree on the last update that any of them has begun, and hand back the rest.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import sleep

import torch
import torch.distributed as dist

from pipeline.cluster.signals import SignalWatch
from pipeline.errors import PeerLost, Preempted, one_line

ROUND_S = 0.2  # pause between two rounds of agreement
POLL_S = 0.005
WARM_UP_S = 1.0  # the longest wait of the training thread for the first round


class BatchGate:
    """A `BatchIndexSource` that another thread can end early. As in any static job, batch k has index k."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # held while the ranks agree on the end
        self._promised = 0  # batches below this index will be trained
        self._broken = ""
        self._cut_at = 0  # the agreed early end; it may be in the next segment, which other ranks have begun
        self._scheduled_stop = self.stop = 0
        self._kept = 0  # the updates of the batches below this index will be applied
        self._keeps_no_more = False

    @property
    def end(self) -> int:
        """The first batch that the current segment leaves untrained."""
        with self._lock:
            return min(self.stop, self._kept) if self._keeps_no_more else self.stop

    @property
    def is_cut(self) -> bool:
        """Whether the current segment ends before its scheduled end."""
        return self.end < self._scheduled_stop

    def begin(self, first: int, stop: int) -> None:
        """Start a segment with the batches [first, stop), of which at least one will be trained."""
        with self._lock:
            self._promised = first + 1
            self._kept = max(self._kept, first)
            self._scheduled_stop = stop
            self.stop = min(stop, self._cut_at) if self._cut_at > first else stop

    def batch_index(self, k: int) -> int | None:
        if k < self._promised:
            return k
        with self._lock:
            if self._broken:
                raise PeerLost(self._broken)
            if k >= self.stop:
                return None
            self._promised = k + 1
            return k

    def is_handed_back(self, k: int) -> bool:
        with self._lock:
            return self._keeps_no_more and k >= self._kept

    def keep(self, k: int) -> bool:
        """Promise to apply the update that ends with batch `k`; return False if it has been handed back."""
        with self._lock:
            if not self._keeps_no_more:
                self._kept = max(self._kept, k + 1)
            return k < self._kept

    def cut(self, agree: Callable[[int], int]) -> None:
        """End the segment at `agree(batches promised here)`, unless it ends before that anyway."""
        with self._agreeing():
            self._cut_at = agree(self._promised)
            self.stop = min(self.stop, self._cut_at)

    def hand_back(self, agree: Callable[[int], int]) -> None:
        """Hand back the batches from `agree(batches kept here)` on."""
        with self._agreeing():
            self._kept = agree(self._kept)
            self._keeps_no_more = True

    @contextmanager
    def _agreeing(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except RuntimeError as error:  # other ranks may know the end, so this rank must stop training
                self._broken = f"agreeing on a checkpoint: another rank disconnected ({one_line(error)})"
                raise


class EarlyStop:
    """The thread that cuts the current segment short when any rank is signalled or a timed checkpoint is due.

    Args:
        group: process group of all ranks, used by this thread alone; None if the job has one rank.
        due: whether this rank wants a checkpoint now.
        end_of_update: a number of batches -> the least number, not below it, that ends an update.
        queued_s: the seconds of work that this rank's GPU has yet to do; they cannot be handed back.

    Attributes:
        signalled: whether any rank of the job has been signalled.
    """

    def __init__(
        self,
        gate: BatchGate,
        group: dist.ProcessGroup | None,
        *,
        watch: SignalWatch,
        due: Callable[[], bool],
        end_of_update: Callable[[int], int],
        queued_s: Callable[[], float],
    ) -> None:
        self._gate = gate
        self._group = group
        self._watch = watch
        self._due = due
        self._end_of_update = end_of_update
        self._queued_s = queued_s
        self._is_warm = threading.Event()
        self._finished = threading.Event()
        self._abandoned = threading.Event()
        self.signalled = False

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread during the body. Collective: unless the body fails, the threads of all ranks end together."""
        thread = threading.Thread(target=self._run, name="early stop", daemon=True)
        thread.start()
        try:
            self._is_warm.wait(WARM_UP_S)
            yield
        except BaseException as error:
            if not isinstance(error, Preempted):
                self._abandoned.set()
            raise
        finally:
            self._finished.set()
            thread.join()
            self._group = None  # a group that outlives the job can abort Python at exit

    def _run(self) -> None:
        try:
            # The first call of a torch function takes a lock of glibc, which a loader's fork must not inherit.
            self._maximum([0])
            self._is_warm.set()
            while True:
                finished = self._finished.wait(ROUND_S)
                is_out_of_time = self._watch.is_out_of_time(self._queued_s())
                local = [self._watch.number, self._due(), is_out_of_time, not finished]
                signalled, due, is_late, running = self._maximum(local)
                self.signalled = bool(signalled)
                if not running:
                    return
                if signalled or due:
                    self._gate.cut(lambda promised: self._end_of_update(self._maximum([promised])[0]))
                if is_late:
                    self._gate.hand_back(lambda kept: self._maximum([kept])[0])
        except RuntimeError:  # the training thread meets the lost rank itself, and names it
            self._watch.peer_failed()

    def _maximum(self, values: Sequence[int]) -> list[int]:
        """Return each value's maximum over the ranks. It polls, since a thread blocked in Gloo could not be ended."""
        tensor = torch.tensor([int(value) for value in values], dtype=torch.int64, device="cpu")
        if self._group is not None:
            self._check_not_abandoned()
            work = dist.all_reduce(tensor, dist.ReduceOp.MAX, group=self._group, async_op=True)
            while not work.is_completed():
                self._check_not_abandoned()
                sleep(POLL_S)
            work.wait()
        return [int(value) for value in tensor.tolist()]

    def _check_not_abandoned(self) -> None:
        if self._abandoned.is_set():
            raise PeerLost("this rank has failed")
