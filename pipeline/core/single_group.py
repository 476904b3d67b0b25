"""A process group of one rank, which `core/hidden_rank.py` shows to streams. Does not import torch.

A Gloo group would need sockets and threads, which a forked loader process cannot share, and torch's fake group leaves
the outputs of some collectives unwritten.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any, NoReturn

from pipeline.errors import UserError

NAME = "single"
BACKEND = "gloo"  # makes code that checks the backend keep its tensors on the host

# The methods that torch.distributed's functions call. Some have had other names in earlier releases.
_IN_PLACE = "allreduce allreduce_coalesced barrier broadcast monitored_barrier reduce"
_COPYING = (
    "allgather allgather_coalesced all_gather_single _allgather_base alltoall alltoall_base all_to_all_single gather "
    "gather_single reduce_scatter reduce_scatter_single _reduce_scatter_base scatter"
)
_IMPOSSIBLE = "send recv recv_anysource shutdown abort"


class _Done:
    """The handle of a collective that has ended."""

    def wait(self, timeout: Any = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return True


def _keep(group: Any, *arguments: Any, **options: Any) -> _Done:
    return _Done()


def _copy(group: Any, outputs: Any, inputs: Any, *arguments: Any, **options: Any) -> _Done:
    for target, source in zip(_tensors_in(outputs), _tensors_in(inputs), strict=True):
        target.detach().copy_(source.detach().reshape(target.shape))
    return _Done()


def _tensors_in(value: Any) -> list[Any]:
    if not isinstance(value, list | tuple):
        return [value]
    return [tensor for item in value for tensor in _tensors_in(item)]


def _refuse(group: Any, *arguments: Any, **options: Any) -> NoReturn:
    raise UserError(
        "the data stream tried to communicate with another rank or to destroy the process group, but heturun runs it "
        "as the only rank of its group; skip such calls when torch.distributed.get_world_size() is 1"
    )


def make_group(torch: ModuleType, *, on_question: Callable[[str], None]) -> Any:
    """Return a one-rank group, which calls `on_question` with "rank" or "size" whenever that value is queried."""

    def rank(group: Any) -> int:
        on_question("rank")
        return 0

    def size(group: Any) -> int:
        on_question("size")
        return 1

    members: dict[str, Any] = {"rank": rank, "size": size}
    members |= dict.fromkeys(_IN_PLACE.split(), _keep)
    members |= dict.fromkeys(_COPYING.split(), _copy)
    members |= dict.fromkeys(_IMPOSSIBLE.split(), _refuse)
    members |= {"_device_types": (torch.device("cpu"),), "group_name": NAME}
    return type("SingleGroup", (torch.distributed.ProcessGroup,), members)(0, 1)
