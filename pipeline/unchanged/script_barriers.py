"""A script's own barriers, such as `main_process_first`, while no process group exists. Does not import torch.

Ranks publish marks for each other through the launcher or, under torchrun, srun and in pods, in the job's store.

Other collectives need the program's own `init_process_group`, and that group ends when the first Trainer is built. Once
a job with local SGD has started, the default group holds only the rank's own pipeline, but `wait_for_everyone` still
waits for all ranks; after `ELASTIC_WAIT_S` or a longer --timeout, it warns and continues.
"""

import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, wraps
from itertools import count
from typing import Any

from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.rank_info import RankInfo, identify_quietly
from pipeline.core import patches
from pipeline.core.extra_arguments import STARTED_FOR, started_for
from pipeline.core.hidden_rank import is_in_stream
from pipeline.core.log import get_logger
from pipeline.core.progress import SharedValues
from pipeline.errors import PeerLost, UserError
from pipeline.unchanged.trainer_program import is_trainer_program

logger = get_logger(__name__)

WAIT_S = 1800.0  # the same timeout as under DDP
ELASTIC_WAIT_S = 60.0  # an elastic job may have lost the rank that is waited for
_POLL_S = 0.05

_calls = count()  # all ranks make the same calls in the same order
_scope = ""  # distinguishes the processes of one rank in barrier keys
_listeners: list[Callable[[], None]] = []
_closers: list[Callable[[], None]] = []  # functions that close the jobs that use the default process group
_group_stores: list[Any] = []  # torch keeps no reference to a store that is written in Python
_store: list[SharedValues] = []  # holds the job's store, once connected


def connect_to_store(me: RankInfo) -> None:
    """Connect to the store of a job that heturun has not launched, when Accelerate would have started its group."""
    if _store or me.store_address is None or STARTED_FOR in os.environ:  # under --dry-run, rank 0 runs alone
        return
    from pipeline.cluster.rendezvous import open_early

    deadline = time.monotonic() + WAIT_S
    while (values := open_early(me)) is None:
        if time.monotonic() > deadline:
            raise PeerLost(f"waited {WAIT_S:g} s for rank 0 at {me.store_address[0]}:{me.store_address[1]}")
        time.sleep(_POLL_S)
    _store.append(values)


@contextmanager
def main_first(state: Any, *, local: bool) -> Iterator[None]:
    """Run the body on the main process of the job or host, then on the others."""
    if is_in_stream():
        yield
        return
    key = _next_key()
    is_main = state.process_index == 0
    if local:
        key += f"/{os.environ.get('HETURUN_HOST') or socket.gethostname()}"
        is_main = state.local_process_index == 0
    if not is_main:
        _wait_for([key], "the main process")
    try:
        yield
    finally:
        if is_main:
            _mark(key)


@contextmanager
def before_each_barrier(listener: Callable[[], None]) -> Iterator[None]:
    """In the body, call `listener` whenever this rank is about to wait for everyone."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


@contextmanager
def before_each_group_barrier(listener: Callable[[], None]) -> Iterator[None]:
    """In the body, call `listener` whenever this rank is about to wait at a barrier of the default process group."""
    import torch.distributed as dist

    stock = patches.SCRIPT_PROCESS_GROUP.original(dist, "barrier")

    @wraps(stock)
    def barrier(group: Any = None, *more: Any, **named: Any) -> Any:
        if group in (None, dist.group.WORLD) and not is_in_stream():
            listener()
        return stock(group, *more, **named)

    with patches.SCRIPT_PROCESS_GROUP.applied(dist, barrier=barrier):
        yield


def wait_for_everyone() -> None:
    """Return when all ranks have called this; at once in a stream, which runs as the only process."""
    if is_in_stream():
        return
    for listener in _listeners:
        listener()
    meet_at(_next_key())


def meet_at(key: str) -> None:
    """Return when all ranks have called this function with `key`; a key may be used only once."""
    me = identify_quietly(os.environ)
    _mark(f"{key}/{me.rank}")
    _wait_for([f"{key}/{rank}" for rank in range(me.size)], "the other ranks")


@contextmanager
def ending_with_the_group(close: Callable[[], None]) -> Iterator[None]:
    """In the body, a program that destroys the default process group first closes the job that uses it."""
    _closers.append(close)
    try:
        yield
    finally:
        _closers.remove(close)


@contextmanager
def closing_before_destruction(close: Callable[[], None]) -> Iterator[None]:
    """Like `ending_with_the_group`, but also works in a process where `adapt_torch_distributed` has not run."""
    import torch.distributed as dist

    _adapt_destruction(dist)
    with ending_with_the_group(close):
        yield


@cache
def _adapt_destruction(dist: Any) -> None:
    stock_destroy = patches.SCRIPT_PROCESS_GROUP.original(dist, "destroy_process_group")

    @wraps(stock_destroy)
    def destroy_process_group(group: Any = None) -> None:
        if group in (None, dist.group.WORLD) and not is_in_stream():
            for close in list(_closers):
                close()
        if dist.is_initialized():
            stock_destroy(group)

    patches.SCRIPT_PROCESS_GROUP.set(dist, destroy_process_group=destroy_process_group)


def adapt_torch_distributed(dist: Any) -> None:
    """Let a program call `barrier` without a process group, start one without torchrun, and destroy the job's."""
    stock_barrier = patches.SCRIPT_PROCESS_GROUP.original(dist, "barrier")
    stock_rendezvous = patches.SCRIPT_PROCESS_GROUP.original(dist.distributed_c10d, "rendezvous")

    @wraps(stock_barrier)
    def barrier(*more: Any, **named: Any) -> Any:
        if dist.is_initialized():
            return stock_barrier(*more, **named)
        return wait_for_everyone()

    def rendezvous(url: str, rank: int = -1, world_size: int = -1, **named: Any) -> Any:
        from pipeline.cluster.rendezvous import keep_serving, open_store

        me = identify_quietly(os.environ)
        is_from_variable = url == "env://" and world_size == -1
        if me.launcher != "nobody" and (is_from_variable or str(world_size) == os.environ.get("WORLD_SIZE")):
            world_size = me.size  # WORLD_SIZE counts only the pipelines
        if url != "env://" or me.launcher == "nobody" or me.external_store:
            return stock_rendezvous(url, rank, world_size, **named)
        control = control_channel()
        if control is None and STARTED_FOR in os.environ:
            raise UserError(
                "the script starts its own process group, but --dry-run and heturun join run the script on only one "
                "rank; remove the init_process_group call, which the Trainer does not need"
            )
        key = _next_key()
        meeting = open_store(me, control, timeout_s=WAIT_S, rank_zero="rank 0", run=key)
        keep_serving(me, meeting)
        _group_stores.append(meeting.store)
        return iter([(dist.PrefixStore(key, meeting.store), me.rank, me.size)])

    patches.SCRIPT_PROCESS_GROUP.set(dist, barrier=barrier)
    _adapt_destruction(dist)
    patches.SCRIPT_PROCESS_GROUP.set(dist.distributed_c10d, rendezvous=rendezvous)


def restart_numbering() -> None:
    """Forget the barriers so far, which only some ranks have passed. All ranks call it before any publishes a mark."""
    global _calls
    _calls = count()


def name_barriers(scope: str) -> None:
    """Keep this process's barriers separate from its parent process's barriers."""
    global _scope
    _scope = f" of {scope}"


def _next_key() -> str:
    restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun's store outlives the workers
    return f"script barrier{_scope}/{restart}/{next(_calls)}"


def _shared_values() -> SharedValues | None:
    control = control_channel()
    if isinstance(control, SharedValues):
        return control
    return next(iter(_store), None)


def _mark(key: str) -> None:
    values = _shared_values()
    if values is not None:
        with suppress(RuntimeError):  # rank 0 has finished its script, and its store is gone
            values.publish(key, "reached")


def _wait_for(keys: Sequence[str], who: str) -> None:
    values = _shared_values()
    if values is None:
        return
    sync = started_for(os.environ).get("sync")  # unknown under another launcher
    is_static = sync in (None, "allreduce")
    wait_s = WAIT_S if is_static else ELASTIC_WAIT_S
    wait_s = max(wait_s, float(os.environ.get("HETURUN_TIMEOUT") or 0))
    deadline = time.monotonic() + wait_s
    with suppress(RuntimeError):  # rank 0's store may be gone, as in `_mark`
        while not all(values.peek(keys)):
            if time.monotonic() > deadline:
                waited = f"waited {wait_s:g} s for {who} at a barrier in the script"
                if is_static and (sync or is_trainer_program()):  # the script could read what a rank is still writing
                    raise UserError(
                        f"{waited}; call the barrier on all ranks, or allow more time with heturun --timeout S"
                    )
                logger.warning(f"warning: {waited}; continuing")
                return
            time.sleep(_POLL_S)
