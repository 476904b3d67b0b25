"""Keep Accelerate from starting a process group of its own in a worker. Does not import torch.

`TrainingArguments` builds an `accelerate.PartialState`, which takes RANK and LOCAL_RANK for a request to start data
parallelism over all workers. A script builds its arguments before it calls heturun, and may read those variables
itself. So in a worker, and nowhere else, the state is made that of a single process which knows its rank.
"""

from __future__ import annotations

import json
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache, wraps
from itertools import count
from types import ModuleType
from typing import Any

from pipeline.cluster.exit_handler import control_channel
from pipeline.cluster.rank_info import identify
from pipeline.core import patches
from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.core.import_hooks import when_imported

STATE_MODULE = "accelerate.state"
# After these waits for the main process, the others do its work themselves. An elastic job may have lost it.
MAIN_FIRST_S = 1800.0
ELASTIC_MAIN_FIRST_S = 60.0
_RANK_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")
_BLOCKS = count()  # numbers the blocks that the main process runs first


def prepare_worker() -> None:
    """Adapt Accelerate as soon as the script imports it, unless the user has given it a port for its own group."""
    if "MASTER_PORT" not in os.environ:
        when_imported(STATE_MODULE, _adapt)


def take_over() -> None:
    """End the process group that Accelerate has started, as it does under torchrun, before heturun starts its own."""
    module = sys.modules.get(STATE_MODULE)
    if module is None or not module.PartialState._shared_state:
        return
    import torch.distributed as dist

    from pipeline.cluster.rendezvous import adopt_store

    _adapt(module)
    if dist.is_initialized():
        me = identify(os.environ, hostname=socket.gethostname())
        adopt_store(me, dist.distributed_c10d._get_default_store())
        dist.destroy_process_group()
    _make_single(module.PartialState())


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

    patches.SINGLE_PROCESS_STATE.set(kind, __init__=build_single)
    patches.MAIN_PROCESS_FIRST.set(
        kind,
        main_process_first=lambda state: _main_first(state, local=False),
        local_main_process_first=lambda state: _main_first(state, local=True),
    )


def _make_single(state: Any) -> None:
    me = identify(os.environ, hostname=socket.gethostname())
    patches.SINGLE_PROCESS_STATE.set(
        state,
        distributed_type=type(state.distributed_type).NO,
        backend=None,
        num_processes=1,
        process_index=me.rank,
        local_process_index=me.local_rank,
    )
    arguments = sys.modules.get("transformers.training_args")
    if arguments is not None:
        patches.MAIN_PROCESS_FIRST.set(arguments.TrainingArguments, main_process_first=_main_first_of_arguments)


def _main_first_of_arguments(args: Any, local: bool = True, desc: str = "work") -> AbstractContextManager[None]:
    return _main_first(args.distributed_state, local=local)


@contextmanager
def _main_first(state: Any, *, local: bool) -> Iterator[None]:
    """Run the body on the main process of the job or host, then on the others; the launcher relays when."""
    control = control_channel()
    key = f"main first/{next(_BLOCKS)}/{os.environ.get('HETURUN_HOST') if local else ''}"
    is_main = (state.local_process_index if local else state.process_index) == 0
    if control is not None and not is_main:
        is_static = json.loads(os.environ.get(STARTED_FOR) or "{}").get("sync", "allreduce") == "allreduce"
        with suppress(TimeoutError):
            control.lookup(key, timeout_s=MAIN_FIRST_S if is_static else ELASTIC_MAIN_FIRST_S)
    try:
        yield
    finally:
        if control is not None and is_main:
            control.publish(key, "")
