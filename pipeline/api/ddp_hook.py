"""A communication hook for stock DDP, with all-reduce's int8 exchange.

DDP itself deals with `no_sync` and unused parameters. `ddp_buckets.py` exchanges its buckets.
"""

# Without postponed annotations, since DDP compares those of a hook with its own classes.

import os
import socket
import time
from collections import Counter
from functools import cache
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from pipeline.api.ddp_buckets import Int8Buckets, gather_from_ranks
from pipeline.api.ddp_sampler import ShareSampler
from pipeline.api.ddp_wrappers import existing_wrappers, hook_name, may_join, when_wrapping
from pipeline.core.all_reduce_codecs import INT8, PRETEND_HOSTS
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.torch_internals import default_store, private, without_dynamo

logger = get_logger(__name__)

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
EARLY_WAIT_S = 30.0  # for the other ranks' first forward pass
POLL_S = 0.01
_WEIGH = "leave out sampler=, and write loss = sampler.weigh(loss, len(labels))"

_meetings = Counter[int]()


class HookState:
    """The state of `comm_hook`, for one model on the default process group.

    It may be made before that group, since the ranks connect in their first training pass.

    Args:
        model: the model, with or without its DDP wrapper.
        compressor: "int8", or "none" to average exactly.
        sampler: weights each rank's gradient by its share, which is right only for a mean over the rank's samples.
            Prefer `ShareSampler.weigh`. Assign to the attribute of this name if a later epoch has another.

    Raises:
        UserError: an argument is of another kind, or the model is replicated over only some of the ranks.
    """

    _sampler: ShareSampler | None = None  # also in a pickle of an earlier release
    _has_tried_early = False  # to connect

    def __init__(self, model: nn.Module, *, compressor: str | None = INT8, sampler: ShareSampler | None = None) -> None:
        if not isinstance(model, nn.Module):
            raise UserError(f"HookState got {model!r:.60}; give it the model that DDP trains")
        if compressor not in (INT8, "none", None):
            raise UserError(f'HookState got compressor={compressor!r}; give "int8", or "none" to average exactly')
        self._model = model.module if isinstance(model, DistributedDataParallel) else model
        self._compressor = compressor
        self.sampler = sampler
        self._is_connected = False
        self._has_checked_shares = False
        self._int8: Int8Buckets | None = None
        self._pass = (0, 0)  # identifies a sampler, and its pass over the data
        self._updates = 0  # in that pass

        wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
        for wrapper in wrappers:
            _check_wrapper(wrapper)
        if not wrappers:
            wrappers = existing_wrappers()
            _watch_later_wrappers()
        for wrapper in wrappers:
            _watch(wrapper)

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connections and the sampler's data, since DDP is copied and pickled with its hook."""
        is_for_a_new_rank = get_spawning_popen() is not None  # as under Lightning's ddp_spawn
        sampler = self.sampler if is_for_a_new_rank else None
        return {**vars(self), "_is_connected": False, "_int8": None, "_sampler": sampler}

    @property
    def sampler(self) -> ShareSampler | None:
        """The sampler whose shares weight the gradients."""
        return self._sampler

    @sampler.setter
    def sampler(self, sampler: ShareSampler | None) -> None:
        if not isinstance(sampler, ShareSampler | None):
            raise UserError(f"HookState got a {type(sampler).__name__} as sampler; give a ShareSampler, or none")
        if sampler is not None:
            sampler.leave_weights_to_hook()
        self._sampler = sampler

    @property
    def bytes_between_hosts(self) -> int:
        """What the int8 exchanges of all ranks have sent to other hosts so far."""
        return 0 if self._int8 is None else self._int8.bytes_between_hosts

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        """Connect the ranks before a training pass, while the GPU has room for NCCL's buffers."""
        _check_wrapper(wrapper)
        if self._is_connected or self._has_tried_early or not wrapper.training or may_join(wrapper):
            return
        self._check_shares()
        self._has_tried_early = True
        if _all_ranks_come(self._model):  # otherwise, the first bucket connects them
            self._connect(wrapper.device)

    def _average(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        if not self._is_connected:
            _check_wrappers_of(bucket.parameters()[0])
            self._connect(buffer.device)
        weight = self._weight()
        if bucket.is_last():
            self._updates += 1
        if self._int8 is not None and not buffer.is_sparse and not bucket.parameters()[0].is_complex():
            return self._int8.start(bucket, weight)

        divisor: float = dist.get_world_size()
        if weight > 1 and buffer.dtype == torch.float16:  # the product could overflow
            divisor /= weight
        elif weight != 1:
            buffer.mul_(weight)
        buffer.div_(divisor)  # before the sum, as in torch's own hook
        work: Any = dist.all_reduce(buffer, async_op=True)
        mean: torch.futures.Future[Tensor] = work.get_future().then(lambda done: done.value()[0])
        return mean

    def _connect(self, device: torch.device) -> None:
        shares = None if self.sampler is None else self.sampler.describe()
        settings = f"compressor {self._compressor or 'none'} and {shares or 'no sampler'}"
        hosts, all_settings = zip(*gather_from_ranks([_host_name(), settings], device), strict=True)
        for rank, other in enumerate(all_settings):
            if other != all_settings[0]:
                raise UserError(f"rank 0's hook has {all_settings[0]}, but rank {rank}'s {other}; give all the same")
        if self._compressor == INT8 and len(set(hosts)) > 1:
            self._int8 = Int8Buckets(self._model, hosts, device)
        elif self._compressor == INT8 and dist.get_rank() == 0:
            logger.info("heturun's hook compresses nothing, since all ranks share one host")
        self._is_connected = True

    def _check_shares(self) -> None:
        if self._has_checked_shares or self.sampler is None or not self.sampler.is_unequal:
            return
        for name, module in self._model.named_modules():
            if isinstance(module, nn.SyncBatchNorm) and module.training:
                raise UserError(
                    f"HookState's sampler= weights the gradients after the SyncBatchNorm {name} has mixed those of "
                    f"all ranks; {_WEIGH}"
                )
        self._has_checked_shares = True
        if dist.get_rank() == 0:
            logger.warning(
                "warning: HookState's sampler= assumes that the loss is a mean over the rank's samples, and is wrong "
                f'for a sum or a global count; {_WEIGH}, or for those give ShareSampler reduction="sum"'
            )

    def _weight(self) -> float:
        """Return the factor on this rank's gradient in the update under way; the ranks' factors average 1."""
        if self.sampler is None:
            return 1.0
        self._check_shares()
        current_pass = (id(self.sampler), self.sampler.passes)
        if self._pass != current_pass:
            self._pass = current_pass
            self._updates = 0
        return self.sampler.take_weight(self._updates)


def comm_hook(state: HookState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients over all ranks: exactly inside each host, and as int8 between hosts.

    Register it with `model.register_comm_hook(HookState(model), comm_hook)`. All ranks get the same bits, and an
    infinity or a NaN reaches all.
    """
    if not isinstance(state, HookState):
        raise UserError(f"heturun's hook got {state!r:.60} as its state; register it with HookState(model)")
    if isinstance(bucket, tuple):
        raise UserError("heturun's hook needs DDP's buckets; do not set optimize_ddp to python_reducer")
    return state._average(bucket)


def _check_wrapper(wrapper: DistributedDataParallel) -> None:
    if wrapper.process_group.size() != dist.get_world_size():
        raise UserError("heturun's hook averages over all ranks; give DDP no process_group of only some")


def _check_wrappers_of(parameter: Tensor) -> None:
    """Check the wrappers with a hook that train a parameter, for a program whose forward pass has not been seen."""
    for wrapper in existing_wrappers():
        # `hook_name` would wait for the reducer's lock, which this thread holds while a hook runs.
        has_hook = bool(private(wrapper, "_comm_hooks"))  # perhaps the program's own, which calls ours
        if has_hook and any(parameter is each for each in wrapper.parameters()):
            _check_wrapper(wrapper)


@cache
def _watch_later_wrappers() -> None:
    when_wrapping(lambda wrapper, _: _watch(wrapper))


def _watch(wrapper: DistributedDataParallel) -> None:
    if not private(wrapper, "_use_python_reducer") and _before_forward not in wrapper._forward_pre_hooks.values():
        wrapper.register_forward_pre_hook(_before_forward)


@without_dynamo
def _before_forward(wrapper: DistributedDataParallel, _: Any) -> None:
    """This is no method, since copies of the wrapper take their hooks along."""
    if not torch.is_grad_enabled():
        return
    for _hook, state in getattr(wrapper, "_comm_hooks", ()):
        if isinstance(state, HookState) and not state._is_connected and hook_name(wrapper):
            state.before_forward(wrapper)


def _all_ranks_come(model: nn.Module) -> bool:
    """Return the same on all ranks: whether they are here at one time. One may run a pass alone, as for a summary."""
    store = default_store()
    size = sum(parameter.numel() for parameter in model.parameters())  # it tells a program's models apart
    _meetings[size] += 1
    key = f"heturun/first forward/{size}/{_meetings[size]}"
    deadline = time.monotonic() + EARLY_WAIT_S
    try:
        is_last = store.add(f"{key}/ranks", 1) == dist.get_world_size()
    except RuntimeError:  # a group over MPI has no store
        return False
    while not is_last and not store.check([key]) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return bool(store.compare_set(key, "", "all" if is_last else "some") == b"all")  # the first verdict stands


def _host_name() -> str:
    """Return a name that the ranks of one host share. Containers may have equal names on different hosts."""
    node_rank = os.environ.get("GROUP_RANK") or os.environ.get("NODE_RANK", "")
    boot_id = BOOT_ID.read_text() if os.access(BOOT_ID, os.R_OK) and not node_rank else ""
    name = f"{socket.gethostname()} {node_rank} {boot_id}"
    if pretended := os.environ.get(PRETEND_HOSTS):
        name += f" {dist.get_rank() * int(pretended) // dist.get_world_size()}"
    return name
