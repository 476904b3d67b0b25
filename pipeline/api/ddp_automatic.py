"""What `--ddp --compressor int8` does in a rank: every DDP model gets the int8 hook, and a slow rank is named.

    the wrapper is made          one with its own group, or with the Python reducer, is left alone
    first training forward       the ranks connect, before the activations fill the memory
    first gradient               the hook is registered, unless the program has registered one by then

Frameworks register hooks as late as in their first step, and some programs call `forward` directly. A parameter's
gradient is the last moment before DDP needs the hook, and no way of training passes it by.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from pipeline.api.ddp_hook import HookState, comm_hook
from pipeline.api.ddp_speeds import SpeedReport
from pipeline.api.ddp_wrappers import hook_name
from pipeline.core.log import get_logger
from pipeline.torch_internals import private, without_dynamo

logger = get_logger(__name__)

# Of the wrappers that may get the hook; None until their first pass with gradients.
_states: weakref.WeakKeyDictionary[DistributedDataParallel, _TimedState | None] = weakref.WeakKeyDictionary()


class AutomaticHooks:
    """Gives the hook to DDP models.

    Attributes:
        has_met_a_model: whether one has got the hook, or a warning has said why not.
    """

    def __init__(self) -> None:
        self.has_met_a_model = False

    def watch(self, wrapper: DistributedDataParallel, model: nn.Module) -> None:
        """Take note of a wrapper that is being made."""
        if wrapper.process_group is not dist.group.WORLD:
            self._leave(wrapper, model, "has a process group of its own")
            return
        if private(wrapper, "_use_python_reducer"):
            self._leave(wrapper, model, "uses DDP's Python reducer")
            return
        _states[wrapper] = None
        wrapper.register_forward_pre_hook(_before_forward, with_kwargs=True)
        reference = weakref.ref(wrapper)

        def on_first_gradient(_: Tensor) -> None:
            for handle in handles:
                handle.remove()
            if (living := reference()) is not None:
                self._register(living)

        trained = [each for each in model.parameters() if each.requires_grad and not nn.parameter.is_lazy(each)]
        handles = [each.register_hook(on_first_gradient) for each in trained]  # type: ignore[no-untyped-call]

    def _register(self, wrapper: DistributedDataParallel) -> None:
        if obstacle := _obstacle(wrapper):
            del _states[wrapper]
            self._leave(wrapper, wrapper.module, obstacle)
            return
        wrapper.register_comm_hook(_state_of(wrapper), comm_hook)
        self.has_met_a_model = True

    def _leave(self, wrapper: DistributedDataParallel, model: nn.Module, reason: str) -> None:
        self.has_met_a_model = True
        if wrapper.process_group.rank() == 0:
            name = type(model).__name__
            logger.warning(f"warning: --compressor int8 leaves the DDP model {name} as it is, since it {reason}")


class _TimedState(HookState):
    """The hook's state, with a report of slow ranks."""

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        super().__init__(wrapper)
        self.speeds = SpeedReport(wrapper.device)

    @override
    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "speeds": None}

    @override
    def _average(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        self.speeds.on_bucket(bucket)
        return super()._average(bucket)


def _obstacle(wrapper: DistributedDataParallel) -> str | None:
    if not hasattr(wrapper, "reducer"):
        return "delays the all-reduce of all its parameters"
    if name := hook_name(wrapper):
        return f"has the hook {name}"
    return None


def _state_of(wrapper: DistributedDataParallel) -> _TimedState:
    state = _states[wrapper] or _TimedState(wrapper)
    _states[wrapper] = state
    return state


@without_dynamo
def _before_forward(wrapper: DistributedDataParallel, args: Any, kwargs: Any) -> None:
    """Connect the ranks, and start the clock. This is no method, since copies of the wrapper take their hooks along."""
    if wrapper not in _states or not torch.is_grad_enabled():
        return
    if _states[wrapper] is None and _obstacle(wrapper):
        return
    state = _state_of(wrapper)
    state.before_forward(wrapper)
    state.speeds.before_forward(wrapper, (args, kwargs))
