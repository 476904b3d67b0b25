"""What `--ddp --compressor int8` does in a rank: every DDP model gets the int8 hook, and a slow rank is named.

    the wrapper is made          a wrapper with its own group, or with the Python reducer, is left alone. For the first
                                 other wrapper the ranks connect, before activations fill the memory
    first gradient               the hook is registered, unless the program has registered one by then

Frameworks register hooks as late as in their first step, and some programs call `forward` directly. A parameter's
gradient is the last moment before DDP needs the hook, and no way of training skips that moment.
"""

import weakref
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from pipeline.api.ddp_connection import connect
from pipeline.api.ddp_hook import HookState, comm_hook
from pipeline.api.ddp_speeds import SpeedReport
from pipeline.api.ddp_wrappers import constructor_is_collective, hook_name, trained_parameters
from pipeline.core.log import get_logger
from pipeline.torch_internals import private, without_dynamo

logger = get_logger(__name__)

# The wrappers that this module has seen, with their states once they have the hook.
_states: weakref.WeakKeyDictionary[DistributedDataParallel, _TimedState | None] = weakref.WeakKeyDictionary()


class AutomaticHooks:
    """Registers the int8 hook on DDP models.

    Attributes:
        has_met_a_model: whether a model has got the hook, or a warning has said why it has not.
    """

    def __init__(self) -> None:
        self.has_met_a_model = False

    def watch(self, wrapper: DistributedDataParallel, model: nn.Module) -> None:
        """Watch a wrapper that is being constructed, to register the hook at its first gradient."""
        trained = [each for each in trained_parameters(wrapper) if not nn.parameter.is_lazy(each)]
        if not _is_like_default_group(wrapper.process_group, wrapper.device_type):
            self.has_met_a_model = True
            _leave(wrapper, model, "has a process group that covers only some ranks, or uses a different backend")
            return
        if private(wrapper, "_use_python_reducer"):
            self.has_met_a_model = True
            _leave(wrapper, model, "uses DDP's Python reducer")
            return
        if trained and constructor_is_collective(wrapper):  # otherwise, the first bucket connects the ranks
            connect(wrapper.process_group, trained[0].device)
        _states[wrapper] = None
        wrapper.register_forward_pre_hook(_before_forward, with_kwargs=True)
        reference = weakref.ref(wrapper)

        @without_dynamo
        def on_first_gradient(_: Tensor) -> None:
            for handle in handles:
                handle.remove()
            if (living := reference()) is not None:
                self._register(living)

        handles = [each.register_hook(on_first_gradient) for each in trained]  # type: ignore[no-untyped-call]

    def _register(self, wrapper: DistributedDataParallel) -> None:
        self.has_met_a_model = True
        if not hasattr(wrapper, "reducer"):
            _leave(wrapper, wrapper.module, "delays the all-reduce of all its parameters")
        elif (name := hook_name(wrapper)) is None:
            state = _TimedState(wrapper)
            _states[wrapper] = state
            wrapper.register_comm_hook(state, comm_hook)
        elif not any(hook is comm_hook for hook, _ in private(wrapper, "_comm_hooks")):
            _leave(wrapper, wrapper.module, f"has the hook {name}")


class _TimedState(HookState):
    """The hook's state, with a report of slow ranks."""

    def __init__(self, wrapper: DistributedDataParallel) -> None:
        super().__init__(wrapper)
        # A model may refer to its wrapper, and Python cannot collect a cycle through DDP's reducer.
        self._model = weakref.proxy(wrapper.module)
        self._wrapper = weakref.ref(wrapper)
        self.speeds = SpeedReport(wrapper.device)

    @override
    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "_model": None, "speeds": None}

    @override
    def _average(self, bucket: GradBucket) -> torch.futures.Future[Tensor]:
        self.speeds.on_bucket(bucket)
        return super()._average(bucket)

    @override
    def _compare_settings(self, group: dist.ProcessGroup, device: torch.device) -> None:
        """Skip this collective, since all ranks have the default settings."""


def _is_like_default_group(group: dist.ProcessGroup, device_type: str) -> bool:
    """Return whether a group has all ranks, and the default group's backend for this type of device."""

    def backends(of_group: dist.ProcessGroup | None) -> list[str]:
        return [entry for entry in dist.get_backend_config(of_group).split(",") if entry.startswith(f"{device_type}:")]

    return group.size() == dist.get_world_size() and backends(group) == backends(None)


def _leave(wrapper: DistributedDataParallel, model: nn.Module, reason: str) -> None:
    if wrapper.process_group.rank() == 0:
        name = type(model).__name__
        logger.warning(f"warning: --compressor int8 leaves the DDP model {name} unchanged, since it {reason}")


@without_dynamo
def _before_forward(wrapper: DistributedDataParallel, args: Any, kwargs: Any) -> None:
    """Start the clock. This is not a method, since copies of the wrapper take their hooks along."""
    if not torch.is_grad_enabled():
        return
    if wrapper not in _states and wrapper.training:
        _states[wrapper] = None
        if any(parameter.requires_grad for parameter in wrapper.parameters()):
            _leave(wrapper, wrapper.module, "is a copy of a DDP wrapper; copy the inner model and wrap the copy")
    if state := _states.get(wrapper):
        state.speeds.before_forward(wrapper, (args, kwargs))
