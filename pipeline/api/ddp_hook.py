"""A communication hook for stock DDP, with all-reduce's int8 exchange.

DDP itself handles `no_sync` and unused parameters. `ddp_buckets.py` exchanges DDP's buckets.
"""

# No postponed annotations here, since DDP compares a hook's annotations with its own classes.

import weakref
from functools import cache
from multiprocessing.context import get_spawning_popen
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from pipeline.api.ddp_buckets import Int8Buckets, is_capturing
from pipeline.api.ddp_connection import connect, gather_from_ranks
from pipeline.api.ddp_report import WeightWatch
from pipeline.api.ddp_sampler import ShareSampler
from pipeline.api.ddp_training import TrainingWatch, follow_step, watches
from pipeline.api.ddp_wrappers import existing_wrappers, trained_parameters, when_wrapping
from pipeline.core.all_reduce_codecs import INT8
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.torch_internals import private, without_dynamo

logger = get_logger(__name__)

_WEIGH = "remove sampler=, and write loss = sampler.weigh(loss, len(labels))"


class HookState:
    """The state of `comm_hook`, for one model that all ranks replicate.

    The state may be created before the process group, since the ranks connect in their first backward pass.

    Args:
        model: the model, with or without its DDP wrapper.
        compressor: "int8", or "none" to average exactly.
        sampler: weights each rank's gradient by its share, which is right only for a mean over the rank's samples.
            Prefer `ShareSampler.weigh`. Assign to the attribute `sampler` if a later epoch has another sampler.

    Raises:
        UserError: an argument is of another kind, or the model is replicated over only some of the ranks.
    """

    # A pickle from an earlier release lacks these attributes.
    _sampler: ShareSampler | None = None
    _wrapper: weakref.ref[DistributedDataParallel] | None = None  # the wrapper last seen with this state
    _world: weakref.ref[Any] | None = None  # the default group under which the ranks have connected
    _group: weakref.ref[Any] | None = None  # the wrapper's group
    _weights: WeightWatch | None = None
    _last_index: int | None = None  # the index of the last bucket
    _factor = 1.0  # the factor on this rank's gradients in the exchange under way

    def __init__(self, model: nn.Module, *, compressor: str | None = INT8, sampler: ShareSampler | None = None) -> None:
        if not isinstance(model, nn.Module):
            raise UserError(f"HookState got {model!r:.60}; pass the model that DDP trains")
        if compressor not in (INT8, "none", None):
            raise UserError(f'HookState got compressor={compressor!r}; pass "int8", or "none" for no compression')
        self._model = model.module if isinstance(model, DistributedDataParallel) else model
        self._compressor = compressor
        self.sampler = sampler
        self._has_checked_shares = False
        self._int8: Int8Buckets | None = None
        self._pass = (0, 0)  # identifies a sampler, and its pass over the data
        self._updates = 0  # updates made in that pass

        wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
        for wrapper in wrappers:
            _check_wrapper(wrapper)
        if not wrappers:
            wrappers = existing_wrappers()
            _watch_later_wrappers()
        for wrapper in wrappers:
            _watch(wrapper, wrapper.module)

    @override
    def __getstate__(self) -> dict[str, Any]:
        """Leave out the connections and the sampler's data, since DDP is copied and pickled with its hook."""
        is_for_a_new_rank = get_spawning_popen() is not None  # as under Lightning's ddp_spawn
        sampler = self.sampler if is_for_a_new_rank else None
        left_out = dict.fromkeys(["_wrapper", "_world", "_group", "_weights", "_int8", "_last_index"])
        return {**vars(self), **left_out, "_sampler": sampler}

    @property
    def sampler(self) -> ShareSampler | None:
        """The sampler whose shares weight the gradients."""
        return self._sampler

    @sampler.setter
    def sampler(self, sampler: ShareSampler | None) -> None:
        if not isinstance(sampler, ShareSampler | None):
            raise UserError(f"HookState got a {type(sampler).__name__} as sampler; pass a ShareSampler, or None")
        if sampler is not None:
            sampler.leave_weights_to_hook()
        self._sampler = sampler

    @property
    def bytes_between_hosts(self) -> int:
        """The bytes that the int8 exchanges of all ranks have sent to other hosts so far."""
        return 0 if self._int8 is None else self._int8.bytes_between_hosts

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        """Check the wrapper before a pass with gradients."""
        _check_wrapper(wrapper)
        self._wrapper = weakref.ref(wrapper)
        if wrapper.training:
            self._check_shares()

    def _average(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        if self._world is None or self._world() is not dist.group.WORLD:
            self._connect(bucket)
        # Buckets come in order, but `skip_all_reduce_unused_params` may leave out any, even the first or the last.
        is_first = self._last_index is None or bucket.index() <= self._last_index
        self._last_index = bucket.index()
        if is_first:
            self._factor = self._weight()
            self._updates += 1
        if (wrapper := self._seen_wrapper()) is not None:
            if wrapper not in watches:  # the state has been unpickled, or was made for an earlier wrapper
                _watch(wrapper, wrapper.module)
            watches[wrapper].weights = self._weights
            watches[wrapper].on_bucket(bucket, is_first=is_first)

        earlier_bytes = self.bytes_between_hosts
        if self._int8 is not None and not buffer.is_sparse and not bucket.parameters()[0].is_complex():
            stock_bytes = self._int8.stock_bytes(buffer)
            mean = self._int8.start(bucket, self._factor)
        else:
            stock_bytes = 0
            mean = self._average_exactly(buffer, self._factor)
        if self._weights is not None and not is_capturing(buffer.device):
            self._weights.on_bucket(self.bytes_between_hosts - earlier_bytes, stock_bytes, is_first=is_first)
        return mean

    def _average_exactly(self, buffer: Tensor, weight: float) -> torch.futures.Future[Tensor]:
        assert self._group is not None
        divisor: float = dist.get_world_size()
        if weight > 1 and buffer.dtype == torch.float16:  # the product could overflow
            divisor /= weight
        elif weight != 1:
            buffer.mul_(weight)
        buffer.div_(divisor)  # before the sum, as in torch's own hook
        work: Any = dist.all_reduce(buffer, group=self._group(), async_op=True)
        mean: torch.futures.Future[Tensor] = work.get_future().then(lambda done: done.value()[0])
        return mean

    def _seen_wrapper(self) -> DistributedDataParallel | None:
        return None if self._wrapper is None else self._wrapper()

    def _connect(self, bucket: GradBucket) -> None:
        """Prepare the exchange at the model's first bucket under this default group."""
        device = bucket.buffer().device
        wrapper = self._seen_wrapper() or _checked_wrapper_of(bucket.parameters()[0])
        group: Any = dist.group.WORLD
        if wrapper is None:
            trained: list[Tensor] = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        else:
            self._wrapper = weakref.ref(wrapper)
            group = wrapper.process_group
            trained = trained_parameters(wrapper)
        self._compare_settings(group, device)

        self._int8 = None
        if self._compressor == INT8:
            connection = connect(group, device)
            if connection.spans_hosts:
                self._int8 = Int8Buckets(self._model, trained, connection)
            elif dist.get_rank() == 0:
                logger.info("heturun's hook compresses nothing, since all ranks share one host")
            if group.size() > 1 and wrapper is not None:
                self._weights = WeightWatch(trained, self._model.__class__.__name__, connection.new_store_key())
        self._group = weakref.ref(group)
        self._world = weakref.ref(dist.group.WORLD)

    def _compare_settings(self, group: dist.ProcessGroup, device: torch.device) -> None:
        shares = None if self.sampler is None else self.sampler.describe()
        settings = f"compressor {self._compressor or 'none'} and {shares or 'no sampler'}"
        all_settings = gather_from_ranks(settings, group, device)
        for rank, other in enumerate(all_settings):
            if other != all_settings[0]:
                raise UserError(
                    f"the hook has {all_settings[0]} on rank 0 but {other} on rank {rank}; "
                    "use the same settings on every rank"
                )

    def _check_shares(self) -> None:
        if self._has_checked_shares or self.sampler is None or not self.sampler.is_unequal:
            return
        for name, module in self._model.named_modules():
            if isinstance(module, nn.SyncBatchNorm) and module.training:
                raise UserError(
                    f"HookState's sampler= would weight the gradients too late, after the SyncBatchNorm {name} has "
                    f"already mixed them across ranks; {_WEIGH}"
                )
        self._has_checked_shares = True
        if dist.get_rank() == 0:
            logger.warning(
                "warning: HookState's sampler= assumes that the loss is a mean over the rank's samples, not a sum "
                f'or a global mean; {_WEIGH}. For a sum or a global mean, pass reduction="sum" to ShareSampler'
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


@without_dynamo  # a compiled training step includes the backward pass
def comm_hook(state: HookState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Average a bucket of gradients over all ranks: exactly inside each host, and as int8 between hosts.

    Register it with `model.register_comm_hook(HookState(model), comm_hook)`. All ranks get the same bits, and an
    infinity or a NaN reaches all ranks.
    """
    if not isinstance(state, HookState):
        raise UserError(f"heturun's hook got {state!r:.60} as its state; register it with HookState(model)")
    if isinstance(bucket, tuple):
        raise UserError("heturun's hook needs DDP's buckets; do not set optimize_ddp to python_reducer")
    return state._average(bucket)


def _check_wrapper(wrapper: DistributedDataParallel) -> None:
    if wrapper.process_group.size() != dist.get_world_size():
        raise UserError(
            "heturun's hook averages over all ranks; do not pass DDP a process_group that covers only some of them"
        )


def _checked_wrapper_of(parameter: Tensor) -> DistributedDataParallel | None:
    """Check all wrappers that have a hook and train a parameter. Return the wrapper if there is exactly one."""
    found = []
    for wrapper in existing_wrappers():
        # `hook_name` would wait for the reducer's lock, which this thread holds while a hook runs.
        has_hook = bool(private(wrapper, "_comm_hooks"))  # perhaps the program's own hook, which calls ours
        if has_hook and any(parameter is each for each in wrapper.parameters()):
            _check_wrapper(wrapper)
            found.append(wrapper)
    return found[0] if len(found) == 1 else None


@cache
def _watch_later_wrappers() -> None:
    when_wrapping(_watch)


@cache
def _watch_steps() -> None:
    register_optimizer_step_post_hook(_after_step)


def _watch(wrapper: DistributedDataParallel, model: nn.Module) -> None:
    trained_parameters(wrapper)
    if not private(wrapper, "_use_python_reducer") and _before_forward not in wrapper._forward_pre_hooks.values():
        wrapper.register_forward_pre_hook(_before_forward)
    _watch_steps()
    if wrapper not in watches:
        watches[wrapper] = TrainingWatch(wrapper, type(model).__name__)


def _states_of(wrapper: DistributedDataParallel) -> list[HookState]:
    return [state for _, state in getattr(wrapper, "_comm_hooks", ()) if isinstance(state, HookState)]


@without_dynamo
def _before_forward(wrapper: DistributedDataParallel, _: Any) -> None:
    """Call `HookState.before_forward`. This is not a method, since copies of the wrapper take their hooks along."""
    watch = watches.get(wrapper)
    if torch.is_grad_enabled():
        for state in _states_of(wrapper):
            state.before_forward(wrapper)
        if watch is not None:
            watch.on_call()
    elif watch is not None and wrapper.training:  # a method without a backward pass; an evaluation does not count
        watch.note_use()


@without_dynamo
def _after_step(optimizer: Optimizer, *_: object) -> None:
    # A watch that has seen an exchange may belong to the program's own hook, which calls ours.
    if hooked := [watch for wrapper, watch in watches.items() if watch.exchanges or _states_of(wrapper)]:
        follow_step(optimizer, hooked)
