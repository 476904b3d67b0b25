"""One stage's part of a program's call of its model. The last stage ends with the model's outputs, not a loss."""

from collections.abc import Callable, Sequence
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.python_state import Reachable
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.plan import END, Origin, Plan
from pipeline.models.replay.run import Run, _Leave
from pipeline.models.replay.shell import Shell
from pipeline.models.tensor_access import tensors_in
from pipeline.split.muting import muted
from pipeline.split.refusal import Unavailable, make_absent

Call = list[Any]  # [args, kwargs, the method that the program has entered: "forward" or "__call__"]


def call_model(model: nn.Module, call: Call) -> Any:
    args, kwargs, method = call
    return getattr(type(model), method)(model, *args, **kwargs)


def is_cache(value: Any) -> bool:
    """Whether a value is a key-value cache of transformers, which each stage fills only for its own layers."""
    return any(kind.__name__ == "Cache" for kind in type(value).__mro__)


def output_tensors(output: Any) -> list[Tensor]:
    """Return the tensors in a model's result, also those in objects such as distributions; but not a cache's."""
    tensors = []
    for leaf in _parts(output):
        if isinstance(leaf, Tensor):
            tensors.append(leaf)
        elif not is_cache(leaf) and not isinstance(leaf, nn.Module) and hasattr(leaf, "__dict__"):
            reachable = Reachable(None, {"output": leaf}, functions=False, libraries=True)
            tensors += [tensor for _, tensor in reachable.tensors.values()]
    return tensors


def _parts(value: Any) -> list[Any]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [part for element in value for part in _parts(element)]
    return [value]


def loss_of_all_outputs(model: nn.Module, call: Call) -> Tensor:
    """The loss that the splitter traces. It reads every output, since the program's own loss may read any of them."""
    total = torch.zeros(())
    with muted():  # only the splitter's trial forwards get here, and what they print is hidden
        output = call_model(model, call)
    for tensor in output_tensors(output):
        values = tensor.abs() if tensor.is_complex() else tensor
        total = total + values.float().mean()
    return total


class StageForward(Run):
    """Computes one stage's part of a call.

    Args:
        sends_all: pass on every result that is still referenced. Needed for a call that differs from the traced one.
        has_failed: an earlier stage has raised an error. The model's code then runs only as far as it did there.

    Attributes:
        call: the arguments that the model got on this stage.
        output: the model's result, on the last stage.
        error: what the model has raised here. The stage then ends as if its last layer had been reached.
    """

    def __init__(self, shell: Shell, plan: Plan, blocks: range, *, sends_all: bool, has_failed: bool = False) -> None:
        super().__init__(shell, plan, blocks)
        self._sends_all = sends_all
        self._has_failed = has_failed
        self.error: Exception | None = None
        self.call: Call = []
        self.output: Any = None
        self._versions: list[tuple[Tensor, int]] = []

    def run(self, batches: BatchFormat, inputs: Tensors) -> Tensors:
        """Return the next stage's inputs."""
        outputs = self(batches, self._enter_model, inputs)
        for placeholder, what in list(self._absent.items()):
            if type(placeholder) is Tensor:
                make_absent(placeholder, what)
        return outputs

    def _enter_model(self, model: nn.Module, call: Call) -> Any:
        self.call = call
        self._versions = [(tensor, tensor._version) for tensor in tensors_in(call)]
        self.before_model(call)
        try:
            return call_model(model, call)
        except Exception as error:
            if isinstance(error, UserError) or self._stop > END:  # the last stage passes the error on to the program
                raise
            self.error = error
            raise _Leave from None

    def before_model(self, call: Call) -> None:
        """Hook that receives the arguments before the model can change them."""

    def written_inputs(self) -> dict[int, Tensor]:
        """Return the inputs that this stage has changed in place, by their positions in `tensors_in(call)`."""
        return {index: tensor for index, (tensor, version) in enumerate(self._versions) if tensor._version != version}

    @override
    def _unit_event(self, unit: Unit, call: Callable[[], Any], arguments: Sequence[Any]) -> Any:
        if self._replayed >= len(self._events):
            return super()._unit_event(unit, call, arguments)
        with muted():  # the unit's hooks run again, but its own stage has already shown their output
            return super()._unit_event(unit, call, arguments)

    @override
    def _advance(self, position: int, arguments: Sequence[Any]) -> None:
        if self._has_failed and self._replayed >= len(self._events):
            raise _Leave
        if self._sends_all and max(position, self._position) >= self._stop:
            arguments = [*arguments, *self._numbers]
        super()._advance(position, arguments)

    @override
    def _record(self, name: str, origin: Callable[[], Origin], arguments: Sequence[Any], compute: Any) -> Any:
        if self._has_failed:
            raise _Leave
        return super()._record(name, origin, arguments, compute)

    @override
    def _finish(self, result: Any) -> Tensors:
        tensors = output_tensors(result)
        self._advance(END, tensors)
        self._read(tensors, "its result")
        for cache in filter(is_cache, _parts(result)):
            reason = "the program reads a key-value cache, which is spread over the stages; pass use_cache=False"
            vars(cache)["layers"] = Unavailable(reason)
        self.output = result
        return ()
