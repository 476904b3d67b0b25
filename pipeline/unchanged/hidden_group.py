"""Hide heturun's process group from a program under --trainer while a call of its Trainer runs. Does not import torch.

Samplers, losses and callbacks ask torch.distributed whether there is a group, and then divide the data by its size or
reduce over it. The group's ranks are stages, though, and it exists only from the first step on.

                      is_initialized    get_rank, get_world_size
    in such a call    False             the real values, for a callback that relies on torchrun
    loader and loss   False             raise as in one process, as they do before the first step

At other times the group is torch's default group, so that the script's barriers work. A stream sees a group of one rank
instead (`core/hidden_rank.py`).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from pipeline.core import patches
from pipeline.core.hidden_rank import is_asked_by_stream, streams_as_one_process

_USERS_OF_THE_GROUP = ("pipeline.", "heturun.", "torch.distributed.")
# `with_ranks` of each active `group_hidden`; global, so that a loader's threads and forks see it too
_hidings: list[bool] = []


@contextmanager
def group_hidden(*, with_ranks: bool = False) -> Iterator[None]:
    """In the body, hide the rank from streams, and (after `adapt_queries`) the default group from the whole program."""
    _hidings.append(with_ranks)
    try:
        with streams_as_one_process():
            yield
    finally:
        _hidings.remove(with_ranks)


def adapt_queries(dist: Any) -> None:
    """Make the functions of torch.distributed that describe the default group obey `group_hidden`."""
    stock_is_initialized = patches.HIDDEN_GROUP.original(dist, "is_initialized")

    @wraps(stock_is_initialized)
    def is_initialized() -> bool:
        if _hidings and _is_asked_by_program():
            return False
        return bool(stock_is_initialized())

    def hiding(stock: Callable[..., int]) -> Callable[..., int]:
        @wraps(stock)
        def query(group: Any = None) -> int:
            if group is None and any(_hidings) and _is_asked_by_program():
                raise ValueError(
                    "Default process group has not been initialized: under heturun --trainer, the data loader and the "
                    "loss function run without one; check torch.distributed.is_initialized() first"
                )
            return stock(group)

        return query

    patches.HIDDEN_GROUP.set(
        dist,
        is_initialized=is_initialized,
        get_rank=hiding(patches.HIDDEN_GROUP.original(dist, "get_rank")),
        get_world_size=hiding(patches.HIDDEN_GROUP.original(dist, "get_world_size")),
    )


def _is_asked_by_program() -> bool:
    asking_module = str(sys._getframe(2).f_globals.get("__name__"))
    return not asking_module.startswith(_USERS_OF_THE_GROUP) and not is_asked_by_stream()
