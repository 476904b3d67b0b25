"""Let callbacks read the weights of a split model, as they do to log a norm or to keep a moving average.

The first read in an event fetches the other stages' weights, and they are released again when the event ends. A read of
this stage's own weights counts too: all ranks then fetch at the same line, before a later line changes any weight.
Writes need no handling, since the rank that owns a weight runs the same callback.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, override

from torch import nn
from torch.overrides import TorchFunctionMode

from pipeline.models.replay.released import Released
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_access import GRAD_FLAGS, METADATA, function_name, tensors_in, writes_in_place
from pipeline.torch_internals import without_mode

# A tensor that is made like a released tensor would have no memory either.
_MAKERS = frozenset(name for name in METADATA if name.startswith("new_") or name.endswith("_like"))
_ON_THE_GRAPH = frozenset({"grad", "grad_fn", "retains_grad", "register_hook", "register_post_accumulate_grad_hook"})
_WITHOUT_VALUES = (METADATA - _MAKERS) | GRAD_FLAGS | _ON_THE_GRAPH
_LIBRARIES = ("torch.", "transformers.", "peft.", "accelerate.", "pipeline.")


class WeightsOnDemand(TorchFunctionMode):
    """The torch function mode that fetches the weights when they are first read in one callback event.

    Args:
        make_whole: gives the model all its values until the stack closes, if it can.
    """

    def __init__(self, model: nn.Module, make_whole: Callable[[ExitStack], None]) -> None:
        super().__init__()
        self._model = model
        self._make_whole = make_whole
        self._until_split = ExitStack()
        self._may_fetch = True
        self._has_fetched = False

    @contextmanager
    def active(self) -> Iterator[None]:
        with self._until_split, self:
            yield

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Split the model again for a call that runs through the stages, such as an evaluation."""
        may_fetch = self._may_fetch
        self._may_fetch = False
        with without_mode(self):
            self._until_split.close()
            self._has_fetched = False
            try:
                yield
            finally:
                self._may_fetch = may_fetch

    @cached_property
    def _state_ids(self) -> set[int]:
        return {id(tensor) for _, tensor in named_state(self._model)}

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        if name == "device" and isinstance(args[0], Released) and args[0]._stage_device is not None:
            return args[0]._stage_device  # a tensor that is moved to the meta device loses its values
        if name == "is_meta":
            caller = sys._getframe(1)
            if caller.f_code.co_name == "_load_from_state_dict" and isinstance(args[0], Released):
                return False  # torch would warn of a write that the weight's owner makes
            if not str(caller.f_globals.get("__name__")).startswith(_LIBRARIES):
                self._may_fetch = False  # this callback was written for a split model
        if self._may_fetch and not self._has_fetched and name not in _WITHOUT_VALUES:
            read = tensors_in((args[1:] if writes_in_place(function) else args, kwargs))
            if any(id(tensor) in self._state_ids for tensor in read):
                self._has_fetched = True
                self._make_whole(self._until_split)
        return function(*args, **kwargs)
