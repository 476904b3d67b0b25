"""Keep Accelerate from starting a process group of its own in a worker. Does not import torch.

`TrainingArguments` builds an `accelerate.PartialState`, which reads RANK and LOCAL_RANK as a request to start data
parallelism over all workers. A script builds its arguments before it calls heturun, and may read those variables
itself. So in a worker, and nowhere else, the state is changed to describe a single process that knows its rank.
"""

import os
import sys
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cache, wraps
from types import ModuleType
from typing import Any
from weakref import WeakSet

from pipeline.cluster.rank_info import identify_quietly
from pipeline.core import patches
from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.core.import_hooks import when_imported
from pipeline.unchanged.hidden_group import adapt_queries
from pipeline.unchanged.script_barriers import adapt_torch_distributed, connect_to_store, main_first, wait_for_everyone
from pipeline.unchanged.trainer_program import is_trainer_program

STATE_MODULE = "accelerate.state"
_RANK_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")


@dataclass
class _PreparedLoaders:
    """The loaders that Accelerate has prepared for a group of its own; Accelerate's lists end with each `Accelerator`.

    Attributes:
        may_have_existed: whether there has been such a loader, or an `Accelerator` before heturun was imported.
    """

    alive: WeakSet[Any] = field(default_factory=WeakSet)
    may_have_existed: bool = False


_prepared = _PreparedLoaders()


def prepare_worker() -> None:
    """Adapt Accelerate as soon as the script imports it, unless the user has given it a port for its own group."""
    if "MASTER_PORT" not in os.environ:
        when_imported(STATE_MODULE, _adapt)


def prepare_trainer_program() -> None:
    """Adapt Accelerate under --trainer, whatever the launcher: pods and torchrun always set a port."""
    when_imported(STATE_MODULE, _adapt)
    when_imported(STATE_MODULE, _adapt_barrier)
    when_imported("torch.distributed", adapt_torch_distributed)
    when_imported("torch.distributed", adapt_queries)


def has_own_group() -> bool:
    """Return whether Accelerate has started data parallelism, which `take_over` has not yet ended."""
    module = sys.modules.get(STATE_MODULE)
    return module is not None and module.PartialState._shared_state.get("num_processes", 1) > 1


@cache
def note_prepared_loaders() -> None:
    """Start recording the loaders that Accelerate prepares, if it may start a group of its own."""
    if "MASTER_PORT" in os.environ or STARTED_FOR not in os.environ:
        when_imported("accelerate.data_loader", _note_loaders)


def _note_loaders(module: ModuleType) -> None:
    _prepared.may_have_existed = has_own_group() and bool(module.GradientState._shared_state)
    kind = module.DataLoaderAdapter
    build = patches.SINGLE_PROCESS_STATE.original(kind, "__init__")

    @wraps(build)
    def build_and_note(loader: Any, *more: Any, **named: Any) -> None:
        build(loader, *more, **named)
        if has_own_group():
            _prepared.alive.add(loader)
            _prepared.may_have_existed = True

    patches.SINGLE_PROCESS_STATE.set(kind, __init__=build_and_note)


def may_have_prepared_loader() -> bool:
    """Return whether the script's batches may come from a prepared loader, even if `has_prepared_loader` finds none."""
    return _prepared.may_have_existed


def has_prepared_loader() -> bool:
    """Return whether an `Accelerator` has prepared a loader, which then relies on its group for shards and order."""
    note_prepared_loaders()
    return bool(_prepared.alive)


def take_over(*, keeps_group: bool = False) -> object:
    """End the process group that Accelerate has started, as it does under torchrun, before heturun starts its own.

    Args:
        keeps_group: whether Accelerate has only adopted an earlier job's group, which that job needs in order to close.

    Returns:
        The ended group, or None. Its connections close with the last reference, which fails a rank that is still
        making them, so keep it until the ranks have met again.
    """
    module = sys.modules.get(STATE_MODULE)
    if module is None or not module.PartialState._shared_state:
        return None
    import torch.distributed as dist

    from pipeline.cluster.rendezvous import adopt_store
    from pipeline.torch_internals import default_store

    _adapt(module)
    ended_group = None
    if dist.is_initialized() and not keeps_group:
        ended_group = dist.group.WORLD
        me = identify_quietly(os.environ)
        adopt_store(me, default_store())
        dist.destroy_process_group()
    _make_single(module.PartialState())
    return ended_group


@cache
def _adapt(module: ModuleType) -> None:
    kind = module.PartialState
    build = kind.__init__

    @wraps(build)
    def build_single(state: Any, cpu: bool = False, **options: Any) -> None:
        if kind._shared_state:
            return build(state, cpu, **options)  # type: ignore[no-any-return]
        hidden = {name: os.environ.pop(name) for name in _RANK_VARIABLES if name in os.environ}
        try:
            build(state, cpu, **{**options, "backend": None})
        finally:
            os.environ.update(hidden)
        _make_single(state)
        if is_trainer_program():
            connect_to_store(identify_quietly(os.environ))

    patches.SINGLE_PROCESS_STATE.set(kind, __init__=build_single)
    if kind._shared_state:
        _adapt_main_first(kind)


@cache
def _adapt_main_first(kind: type) -> None:
    """Patch the main-first contexts. Call only once a state exists: transformers imports Accelerate even if unused."""
    patches.SCRIPT_BARRIERS.set(
        kind,
        main_process_first=lambda state: main_first(state, local=False),
        local_main_process_first=lambda state: main_first(state, local=True),
    )


def _adapt_barrier(module: ModuleType) -> None:
    patches.SCRIPT_BARRIERS.set(module.PartialState, wait_for_everyone=lambda state: wait_for_everyone())


def _make_single(state: Any) -> None:
    kind: type = type(state)
    _adapt_main_first(kind)
    me = identify_quietly(os.environ)
    patches.SINGLE_PROCESS_STATE.set(
        state,
        distributed_type=type(state.distributed_type).NO,
        backend=None,
        num_processes=1,
        process_index=me.rank,
        local_process_index=me.local_rank,
    )
    when_imported("transformers.training_args", _adapt_arguments)


def _adapt_arguments(module: ModuleType) -> None:
    patches.SCRIPT_BARRIERS.set(module.TrainingArguments, main_process_first=_main_first_of_arguments)


def _main_first_of_arguments(args: Any, local: bool = True, desc: str = "work") -> AbstractContextManager[None]:
    return main_first(args.distributed_state, local=local)
