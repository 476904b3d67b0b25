"""--auto-compile: blocks that run compiled only where a trial has tested them, and eagerly after any failure.

    trial at start-up (`compile_trial.py`)      compiles, and notes the shapes
    training, with those shapes                 compiled
    a short batch, a validation                 eager, so no rank stops to compile while the others wait for it
    after a failure                             eager

A failure leaves the compiled code loaded, since CUDA graphs and the backwards of micro-batches in flight still use it.
"""

import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch

from pipeline.core import patches
from pipeline.core.gpu_setup_errors import missing_compiler
from pipeline.core.log import get_logger
from pipeline.errors import first_line
from pipeline.models.tensor_access import tensors_in
from pipeline.stage.compiled import raise_recompile_limit, shapes_of
from pipeline.torch_internals import import_aot_config

logger = get_logger(__name__)

# Whether each block has run compiled in a micro-batch's forward. A recomputation must do the same, because compiled
# code saves other tensors and draws other dropout masks.
Choices = dict["_TestedBlock", bool]
_CHOICES: ContextVar[Choices | None] = ContextVar("compiled_blocks", default=None)


@contextmanager
def training_forward(choices: Choices) -> Iterator[None]:
    """Context of a micro-batch's forward, or of its repetition. Outside it, the blocks run eagerly."""
    token = _CHOICES.set(choices)
    try:
        yield
    finally:
        _CHOICES.reset(token)


class AutoCompiler:
    """Compiles the blocks of one stage, and gives all of them up at the first failure.

    Args:
        who: the stage's name in the log.

    Attributes:
        eager_reason: why the stage has given up compiled code, or None.
        is_testing: whether a trial is running, which compiles every call and raises every error.
    """

    def __init__(self, *, backend: str | Callable[..., Any], who: str) -> None:
        self.eager_reason: str | None = None
        self.is_testing = False
        self._backend = backend
        self._who = who
        raise_recompile_limit()
        patches.EARLY_BACKWARD.set(import_aot_config(), force_non_lazy_backward_lowering=True)

    def wrap(self, block: Callable[..., Any]) -> Callable[..., Any]:
        return _TestedBlock(self, block, torch.compile(block, dynamic=False, backend=self._backend))

    @contextmanager
    def testing(self) -> Iterator[None]:
        self.is_testing = True
        try:
            yield
        finally:
            self.is_testing = False

    def give_up(self, reason: str) -> None:
        """Run all further micro-batches eagerly, and say why."""
        if self.eager_reason is None:
            self.eager_reason = reason
            logger.warning(f"warning: {self._who} runs uncompiled, since {reason}")


def describe_failure(error: Exception) -> str:
    """Return the reason for `AutoCompiler.give_up` after an error, and log its traceback at the debug level."""
    logger.debug("".join(traceback.format_exception(error)))
    if missing_compiler(error):
        return "Triton needs a C compiler and Python's headers; on Debian and Ubuntu, run apt install gcc python3-dev"
    cause = getattr(error, "inner_exception", error)  # Dynamo wraps the errors of its backend
    return f"torch.compile has failed ({first_line(cause):.200})"


class _TestedBlock:
    """Calls a module or a function, in compiled form if its stage has tested that for these shapes."""

    def __init__(self, compiler: AutoCompiler, eager: Callable[..., Any], compiled: Callable[..., Any]) -> None:
        self._compiler = compiler
        self._eager = eager
        self._compiled = compiled
        self._tested_shapes: list[list[torch.Size]] = []

    def __call__(self, *args: Any) -> Any:
        compiler = self._compiler
        shapes = shapes_of(args)
        if compiler.is_testing:
            if shapes not in self._tested_shapes:
                self._tested_shapes.append(shapes)
            return self._compiled(*args)

        choices = _CHOICES.get()
        if choices is None:
            return self._eager(*args)
        if self in choices:  # a recomputation
            return self._compiled(*args) if choices[self] else self._eager(*args)
        choices[self] = compiler.eager_reason is None and shapes in self._tested_shapes
        if not choices[self]:
            return self._eager(*args)
        try:
            return self._compiled(*args)
        except Exception as error:
            if any(tensor.is_cuda for tensor in tensors_in(args)) and torch.cuda.is_current_stream_capturing():
                raise  # the capture is broken, and ends in eager passes
            reason = describe_failure(error)
        choices[self] = False
        result = self._eager(*args)  # raises the error again if it is the model's own
        compiler.give_up(reason)
        return result
