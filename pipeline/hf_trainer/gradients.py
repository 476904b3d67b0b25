"""What callbacks and subclasses find in `parameter.grad` around an update.

Under the stock class, gradients are there from a batch's backward pass until `on_optimizer_step` has returned. A
pipeline makes the whole update at once. So in that span a parameter is either given its gradient again, or reading it
is an error: None would pass for a weight that the loss does not use.
"""

import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

from torch import Tensor, nn
from transformers import TrainerCallback

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.frontend.own_module import replaced
from pipeline.stepped.job import SteppedJob
from pipeline.unchanged.trainer_program import SPLIT_REMEDY

Gradients = Sequence[tuple[nn.Parameter, Tensor | None]]

WITHIN_UPDATE = "but the pipeline runs the whole update at once; with one stage, on_optimizer_step can read them"
IN_STAGES = (
    "but each rank has only its own stage's gradients; use one stage, use the logged grad_norm, or read each stage's "
    "gradients in optimizer.register_step_pre_hook"
)
NOT_AVERAGED = (
    "which --local-sgd does not average; use all-reduce, or read each pipeline's gradients in "
    "optimizer.register_step_pre_hook"
)
_HOUSEKEEPING = ("zero_grad", "_apply")  # torch's methods that only clear or move a gradient


class UpdateGradients:
    """Keeps the gradients of a job's last update for the callbacks, if a rank has all gradients."""

    def __init__(self, loop: SteppedJob) -> None:
        self._loop = loop
        self._kept: Gradients = ()
        self._shown: Gradients = ()

    def _why_missing(self) -> str | None:
        if self._loop.is_split:
            return IN_STAGES
        if self._loop.peers.is_elastic and self._loop.world.num_pipelines > 1:
            return NOT_AVERAGED
        return None

    def keep_next(self) -> None:
        """Keep the gradients of the update that is about to run."""
        if self._why_missing() is None:
            self._loop.pass_gradients_to(self._keep)

    def _keep(self, gradients: Gradients) -> None:
        self._kept = gradients

    @contextmanager
    def showing(self, callbacks: Sequence[Any]) -> Iterator[None]:
        """Let callbacks read the kept gradients, which Trainer's loop clears later; reading a missing one raises."""
        why = self._why_missing()
        if why is not None:
            with refusing_reads(self._loop.model, "a callback's on_optimizer_step", why):
                yield
            return
        if any(type(callback).on_optimizer_step is not TrainerCallback.on_optimizer_step for callback in callbacks):
            self._kept = [(parameter, _safe_to_keep(gradient)) for parameter, gradient in self._kept]
        with replaced(self, _shown=self._kept):
            self._kept = ()
            self.attach()
            yield

    def attach(self) -> None:
        """Give the parameters the gradients that are being shown, if any."""
        for parameter, gradient in self._shown:
            parameter.grad = gradient


def _safe_to_keep(gradient: Tensor | None) -> Tensor | None:
    """Return a copy of a view, since the next update overwrites the buckets and the buffers of CUDA graphs."""
    return gradient if gradient is None or gradient._base is None else gradient.clone()


@contextmanager
def refusing_reads(model: nn.Module, reader: str, why: str) -> Iterator[None]:
    """Raise `UserError` if the body reads the missing gradient of one of the model's trained parameters.

    Args:
        reader: the error message's name for the body, unless the body is a callback.
        why: the end of the message.
    """
    descriptor: Any = Tensor.grad
    refusals: list[UserError] = []

    def read(parameter: nn.Parameter) -> Any:
        gradient = descriptor.__get__(parameter)
        caller = sys._getframe(1)
        if gradient is not None or not parameter.requires_grad or _is_housekeeping(caller):
            return gradient
        if any(parameter is trained for trained in model.parameters()):
            refusals.append(
                UserError(f"{_running_callback(caller) or reader} reads the gradients, {why}; or {SPLIT_REMEDY}")
            )
            raise refusals[-1]
        return None

    # Not a TorchFunctionMode, which would be in the way of all that a callback computes.
    with patches.GRADIENT_READS.applied(nn.Parameter, grad=property(read, descriptor.__set__, descriptor.__delete__)):
        yield
    if refusals:  # the body has caught the error
        raise refusals[0]


def _is_housekeeping(caller: FrameType) -> bool:
    is_ours = str(caller.f_globals.get("__name__")).startswith("pipeline.")
    return is_ours or caller.f_code.co_name in _HOUSEKEEPING


def _running_callback(caller: FrameType) -> str | None:
    """Return the class and the event of the callback that transformers' handler is calling."""
    for frame, _ in traceback.walk_stack(caller):
        if frame.f_code.co_name == "call_event" and "callback" in frame.f_locals:
            return f"{type(frame.f_locals['callback']).__name__}.{frame.f_locals.get('event')}"
    return None
