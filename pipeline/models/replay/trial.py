"""Trial forwards at start-up, which hold one unit's weights and inner activations at a time and leave no trace."""

import re
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.graph import saved_tensors_hooks

from pipeline.core import patches
from pipeline.core.gpu_setup_errors import missing_compiler
from pipeline.core.host_data import is_host_data
from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.modes import enter_training_mode
from pipeline.models.probe import Probe
from pipeline.models.replay.errors import CannotCut
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.redirect import GpuRedirect

CPU = torch.device("cpu")
_LIBRARIES = (str(Path(torch.__file__).parent), str(Path(__file__).parents[2]))
_COLLECTIVES = """
    allreduce allreduce_coalesced allgather _allgather_base allgather_into_tensor_coalesced alltoall alltoall_base
    barrier broadcast gather reduce reduce_scatter _reduce_scatter_base scatter all_gather_single
    all_gather_single_coalesced all_to_all_single gather_single reduce_scatter_single reduce_scatter_single_coalesced
    reduce_scatter_tensor_coalesced
""".split()  # noqa: SIM905


class _NeedsActivations(Exception):
    """The forward runs a backward of its own, as a gradient penalty does."""


@dataclass(frozen=True)
class Conditions:
    """Where and how trial forwards run.

    Attributes:
        keeps: whether weights and activations are kept until the forward ends.
    """

    device: torch.device = CPU
    autocast: torch.dtype | None = None
    keeps: bool = False


ON_CPU = Conditions()


class Trial:
    """A model in a `Probe`, in training mode."""

    def __init__(self, probe: Probe, conditions: Conditions) -> None:
        self.probe = probe
        self.model = probe.model
        self.conditions = conditions
        self.redirect = GpuRedirect(conditions.device)
        self.set_mode(True)

    def reset(self, *, training: bool = True) -> None:
        """Give the model its original state again."""
        self.probe.reset()
        self.set_mode(training)

    def set_mode(self, training: bool) -> None:
        with self.probe:  # a module's own `train` may use its weights
            if training:
                enter_training_mode(self.model)
            else:
                self.model.eval()
        self.probe.unload()

    def reseed(self, seed: int) -> None:
        """Seed torch's generators of the CPU and of the device."""
        torch.default_generator.manual_seed(seed)
        if self.conditions.device.type == "cuda":
            torch.cuda.default_generators[self.conditions.device.index or 0].manual_seed(seed)

    def on_device(self, tensors: Tensors) -> Tensors:
        """Return copies of a forward's inputs."""
        return tuple(
            tensor if is_host_data(tensor) else tensor.to(self.conditions.device, copy=True) for tensor in tensors
        )

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Context of one forward, with gradients in training mode. Its graph is built, but holds no tensor."""
        device = self.conditions.device
        autocast = self.conditions.autocast
        with ExitStack() as stack:
            stack.callback(self.probe.unload)
            stack.enter_context(torch.set_grad_enabled(self.model.training))
            if autocast is not None:
                stack.enter_context(torch.autocast(device.type, dtype=autocast, cache_enabled=False))
            if not self.conditions.keeps:
                stack.enter_context(saved_tensors_hooks(lambda tensor: None, _refuse_backward))
                stack.enter_context(self.probe.sketching())
            if device.type == "cuda":
                stack.enter_context(self.redirect)
            stack.enter_context(self.probe)
            yield

    def compute(self, unit: Unit, call: Callable[[], Any]) -> Any:
        """Run a unit's call with its weights loaded for the duration; this is the `Compute` of a trial."""
        self._unload()
        unit_tensors = (
            tensor for part in unit.parts for _, tensor in (*part._parameters.items(), *part._buffers.items())
        )
        self.probe.load(tensor for tensor in unit_tensors if tensor is not None)
        result = call()
        self._unload()
        report_progress()
        return result

    def _unload(self) -> None:
        if not self.conditions.keeps:
            self.probe.unload()


def _refuse_backward(saved: None) -> Any:
    raise _NeedsActivations


@contextmanager
def trial_of(model: nn.Module, loss: Any, conditions: Conditions) -> Iterator[Trial]:
    """Set a model up for trial forwards of this loss function."""
    with Probe(model, conditions.device, {"loss": loss}).open() as probe:
        yield Trial(probe, conditions)


def keeping_if_needed[T](run: Callable[[Conditions], T], conditions: Conditions) -> tuple[T, Conditions]:
    """Return the result of `run` and its conditions, which keep the activations if the forward needs them."""
    try:
        return run(conditions), conditions
    except (_NeedsActivations, RuntimeError) as error:
        if conditions.keeps or not (isinstance(error, _NeedsActivations) or "saved tensor hooks" in str(error)):
            raise
    return keeping_if_needed(run, replace(conditions, keeps=True))


def without_collectives(in_stages: bool) -> AbstractContextManager[None]:
    """Refuse this thread's collectives in a model that is to run `in_stages`, where they would hang."""

    def refuse(_: dist.ProcessGroup, name: str) -> None:
        raise collective_in_stages(collective_name(name))

    return checking_collectives(refuse) if in_stages else nullcontext()


@contextmanager
def checking_collectives(check: Callable[[dist.ProcessGroup, str], None]) -> Iterator[None]:
    """Call `check` with the group and the method's name before each of this thread's collectives in the body."""
    thread = threading.get_ident()
    group = dist.ProcessGroup
    methods = {name: vars(group)[name] for name in _COLLECTIVES if name in vars(group)}

    def guarded(name: str, method: Any) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() == thread:
                check(args[0], name)
            return method(*args, **kwargs)

        return call

    patches.NO_COLLECTIVES.note()
    for name, method in methods.items():
        setattr(group, name, guarded(name, method))
    try:
        yield
    finally:
        for name, method in methods.items():
            setattr(group, name, method)


def collective_name(method: str) -> str:
    """Return how messages name a method of a process group.

    >>> collective_name("allreduce"), collective_name("all_gather_single")
    ('all_reduce', 'all_gather_single')
    """
    return re.sub("^all_?", "all_", method.strip("_"))


def collective_in_stages(name: str) -> UserError:
    """Return the error for a collective that the model or the loss calls."""
    return UserError(
        f"the forward pass calls the collective {name} at {users_line(traceback.extract_stack())}, but the process "
        "group spans stages that run different code; remove the call, since heturun combines the pipelines' losses and "
        "gradients itself, or use one stage"
    )


def users_line(stack: traceback.StackSummary) -> str:
    """Return the file and line of the innermost frame that is neither torch's nor ours."""
    frames = [
        frame for frame in stack if not frame.filename.startswith(_LIBRARIES) and "contextlib" not in frame.filename
    ]
    frame = (frames or stack)[-1]
    return f"{frame.filename}:{frame.lineno}"


@contextmanager
def explained(what: str, remedy: str, alternative: str = "") -> Iterator[None]:
    """Turn whatever the model's code raises into a `UserError`: "`what` (the error, and where); `remedy`".

    With an `alternative`, the error is a `CannotCut`.
    """
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        if problem := missing_compiler(error):  # not the model's fault
            raise UserError(problem) from error
        reason = f"{type(error).__name__}: {error}".splitlines()[0]
        place = users_line(traceback.extract_tb(error.__traceback__))
        failure = f"{what} ({reason:.200}, at {place})"
        if alternative:
            raise CannotCut(failure, remedy, alternative) from error
        raise UserError(failure, remedy=remedy) from error
