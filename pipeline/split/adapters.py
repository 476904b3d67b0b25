"""Weights that a model's layers use, but that the program keeps in another module, as kohya's LoRA networks do.

Each such weight belongs to the layers whose calls use it. It is registered there only while the model is being cut.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, override

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from pipeline.models.python_state import Reachable
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.run import run_whole
from pipeline.models.replay.shell import ModuleTree
from pipeline.models.replay.trial import Conditions, explained, keeping_if_needed, trial_of
from pipeline.models.replay.units import find_units, own_state
from pipeline.models.tensor_access import GRAD_FLAGS, METADATA, function_name, tensors_in
from pipeline.split.forward import Call, call_model


class OutsideWeight(NamedTuple):
    """A parameter or buffer, and the path of a module that uses it."""

    path: str
    tensor: Tensor


def outside_state(model: nn.Module) -> dict[int, Tensor]:
    """Return the parameters and buffers, by id, that a model's code can reach and that are not its own."""
    reachable = Reachable(model)
    tensors: list[Tensor] = [tensor for _, tensor in reachable.tensors.values() if isinstance(tensor, nn.Parameter)]
    for _, module in reachable.modules.values():
        tensors += own_state(module).values()
    members = {id(tensor) for tensor in (*model.parameters(), *model.buffers())}
    return {id(tensor): tensor for tensor in tensors if id(tensor) not in members}


class _UseRecorder(TorchFunctionMode):
    def __init__(self, outside: dict[int, Tensor]) -> None:
        super().__init__()
        self._outside = outside
        self.path = ""
        self.uses: dict[tuple[str, int], OutsideWeight] = {}
        self.trains = False

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        name = function_name(function)
        if name in METADATA or name in GRAD_FLAGS:
            return result
        for tensor in tensors_in((args, kwargs)):
            if id(tensor) in self._outside:
                self.uses[self.path, id(tensor)] = OutsideWeight(self.path, tensor)
                self.trains |= tensor.requires_grad and any(output.requires_grad for output in tensors_in(result))
        return result


def find_outside_weights(model: nn.Module, call: Call, conditions: Conditions) -> list[OutsideWeight]:
    """Return the tensors of `outside_state` that a trial of this call uses; none unless one of them is trained."""
    outside = outside_state(model)
    if not any(tensor.requires_grad for tensor in outside.values()):
        return []
    batches = BatchFormat(call)
    recorder = _UseRecorder(outside)
    tree = ModuleTree(model, Plan(find_units(model)))

    def record(conditions: Conditions) -> None:
        def compute(unit: Unit, run: Callable[[], Any]) -> Any:
            recorder.path = unit.path
            result = trial.compute(unit, run)
            recorder.path = ""
            return result

        with trial_of(model, None, conditions) as trial:
            for is_training in (True, False):  # training may drop adapters at random
                trial.reset(training=is_training)
                for _, module in trial.probe.reachable.modules.values():
                    module.training &= is_training
                with trial.forward(), recorder:
                    run_whole(tree, call_model, batches.unflatten(trial.on_device(batches.example)), None, compute)
                if not recorder.trains:
                    return

    with explained(f"{type(model).__name__} cannot be traced", "run the program without heturun"):
        keeping_if_needed(record, conditions)
    return list(recorder.uses.values()) if recorder.trains else []


@contextmanager
def registered(model: nn.Module, weights: Sequence[OutsideWeight]) -> Iterator[None]:
    """Context in which these weights are the model's own."""
    with ExitStack() as undo:
        for number, (path, tensor) in enumerate(weights):
            module = model.get_submodule(path)
            table: dict[str, Any] = module._parameters if isinstance(tensor, nn.Parameter) else module._buffers
            key = f"outside_weight_{number}"
            table[key] = tensor
            undo.callback(table.pop, key)
        yield
