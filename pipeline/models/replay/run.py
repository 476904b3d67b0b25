"""Run one stage's part of a forward: replay the events on the tape, compute and record the next ones, then leave."""

import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.errors import UserError
from pipeline.models.boundary import Tensors
from pipeline.models.dtypes import dtype_name
from pipeline.models.replay import tape
from pipeline.models.replay.batch import BatchFormat, Loss, loss_and_metrics
from pipeline.models.replay.errors import CannotCut
from pipeline.models.replay.intercept import Compute, Unit, UnitSeeds
from pipeline.models.replay.outputs import outputs_are_needed, with_recording
from pipeline.models.replay.plan import END, Origin, Plan
from pipeline.models.replay.shell import ModuleTree, Shell
from pipeline.models.replay.tape import Event, StageHeader
from pipeline.models.replay.trial import Trial, collective_in_stages, users_line
from pipeline.models.replay.units import find_units
from pipeline.models.tensor_access import (
    FIRST_ARGUMENT_ONLY,
    GRAD_FLAGS,
    METADATA,
    function_name,
    leaves,
    tensors_in,
    writes_in_place,
)
from pipeline.torch_internals import without_mode

RANDOM = frozenset(
    """
    rand randn randint randperm rand_like randn_like randint_like bernoulli bernoulli_ normal normal_ uniform_ random_
    exponential_ multinomial poisson dropout
    """.split()  # noqa: SIM905
)
TOKEN_KEYS = ("input_ids", "tokens", "idx", "x", "0")  # a batch's keys for token ids; "0" is a pair's input
_HOOKING = frozenset({"register_hook", "retain_grad"})  # the stage that holds the unit has already called these
_TORCH = str(Path(torch.__file__).parent)
_HERE = str(Path(__file__).parent)
# The `split` package wraps forwards in the program, but not on the serving stages.
_SPLIT = str(Path(__file__).parents[2] / "split")


class _Leave(BaseException):
    """Abandons the forward at the end of the stage. Not an `Exception`, which the model's code might catch."""


class _NoValue(BaseException):
    """Aborts a replayed unit's hook when the hook needs a value that only the unit's own stage has."""


def run_whole(tree: ModuleTree, loss: Loss, batch: Any, seeds: UnitSeeds | None, compute: Compute) -> Any:
    """Return the loss function's result on a stage that has the whole model, which only seeds its units."""

    def call_unit(unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if seeds is not None:
            seeds.enter(unit)
        result = compute(unit, partial(function, *args, **kwargs))
        if seeds is not None:
            seeds.seed_next_part()
        return result

    with tree.interceptor.handling(call_unit):
        return loss(tree.model, batch)


def run_trial(trial: Trial, loss: Loss, batch: Any) -> Any:
    """Return the loss function's result in one trial forward of the whole model."""
    with trial.forward():
        return run_whole(ModuleTree(trial.model, Plan(find_units(trial.model))), loss, batch, None, trial.compute)


def outputs_of(result: Any, plan: Plan) -> Tensors:
    """Return the loss and the further metrics in the result of a loss function."""
    loss, metrics = loss_and_metrics(result)
    if set(metrics) != set(plan.metrics):
        raise UserError(
            f"the loss function returns the values {sorted(metrics)}, but returned {sorted(plan.metrics)} "
            "for the first batch; return the same names every time"
        )
    return (loss, *(metrics[name] for name in plan.metrics))


def travels_everywhere(tensor: Tensor) -> bool:
    """Whether an input goes to every stage, like token ids, masks and labels, or only where it is read, like images."""
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype is torch.uint8)


def count_data_tensors(plan: Plan, outputs: Tensors) -> int:
    """Return how many of a stage's outputs, from the first, are not computed: the tape, the batch and buffers."""
    header = StageHeader.decode(outputs[0])
    everywhere = header.travels_everywhere
    first_results = everywhere.count(False) + len(plan.shared_buffers)  # see `Run._inputs`
    return 1 + sum(everywhere) + sum(1 for number in header.tensor_numbers if number < first_results)


def count_tokens(batches: BatchFormat, inputs: Tensors, *, is_first: bool) -> Tensor | None:
    """Return the number of token ids in a stage's inputs, without those that an attention mask hides; None if none."""
    if is_first:
        _, paths, tensors = batches.parse(inputs)
    else:
        header = StageHeader.decode(inputs[0])
        paths = list(compress(header.batch_paths, header.travels_everywhere))
        tensors = inputs[1:]
    by_key = {
        path.strip("[]'."): tensor for path, tensor in zip(paths, tensors, strict=False) if travels_everywhere(tensor)
    }
    ids = next((by_key[key] for key in TOKEN_KEYS if key in by_key and by_key[key].dim() > 1), None)
    if ids is None:
        return None
    mask = by_key.get("attention_mask")
    return (
        ids.new_full((), ids.numel(), dtype=torch.int64)
        if mask is None or mask.shape != ids.shape
        else mask.count_nonzero()
    )


class Run(TorchFunctionMode):
    """One forward pass of a stage's `blocks`: replays the earlier stages' events, then computes and records its own."""

    def __init__(self, shell: Shell, plan: Plan, blocks: range, seeds: UnitSeeds | None = None) -> None:
        super().__init__()
        self._shell = shell
        self._plan = plan
        self._seeds = seeds
        self._is_first = blocks.start == 0
        self._stop = plan.starts[blocks.stop] if blocks.stop < len(plan.starts) else END + 1
        self._position = 0
        self._inside = False
        self._events: list[Event] = []
        self._replayed = 0  # events of `_events` that this forward has passed
        self._count = 0  # number of tensors that events have made so far; also the next tensor's number
        self._numbers: Any = WeakIdKeyDictionary()
        self._absent: Any = WeakIdKeyDictionary()  # placeholder -> the event that it stands for
        self._received: dict[int, Tensor] = {}
        self._outgoing: dict[int, Tensor] = {}

    def __call__(self, batches: BatchFormat, loss: Loss, inputs: Tensors) -> Tensors:
        """Return the next stage's inputs; on the last stage, the loss and the further metrics.

        The first stage takes the flat batch. Later stages take the tape, which also describes the batch, the inputs
        that travel everywhere, and the tensors that are still needed.
        """
        if self._is_first:
            tree, paths, batch_tensors = batches.parse(inputs)
            everywhere = [travels_everywhere(tensor) for tensor in batch_tensors]
            common = [tensor for tensor, travels in zip(batch_tensors, everywhere, strict=True) if travels]
        else:
            header = StageHeader.decode(inputs[0])
            tree = header.batch_tree
            paths = header.batch_paths
            everywhere = header.travels_everywhere
            batch_tensors = ()
            common = list(inputs[1 : 1 + sum(everywhere)])
            rest = inputs[1 + sum(everywhere) :]
            for number, tensor, has_graph in zip(header.tensor_numbers, rest, header.have_graphs, strict=True):
                self._received[number] = tensor if has_graph else tensor.detach()
            self._events = list(map(Event._make, header.events))
        try:
            with self._shell.forward(loss):
                tracked = iter(
                    self._inputs(batch_tensors, {n: path for n, path in enumerate(paths) if not everywhere[n]})
                )
                copies = (tensor.clone() for tensor in common)  # the forward may write to them, on every stage
                batch = batches.build(tree, tuple(next(copies if travels else tracked) for travels in everywhere))
                with self, self._shell.interceptor.handling(self._call_unit):
                    result = _call_loss(with_recording(loss), self._shell.model, batch)
                return self._finish(result)
        except _Leave:
            numbers = sorted(self._outgoing)
            device = self._shell.device
            sent = [self._outgoing[number].to(device) for number in numbers]
            have_graphs = [tensor.requires_grad for tensor in sent]
            header = StageHeader(self._events, numbers, have_graphs, tree, paths, everywhere)
            return (header.encode(), *common, *sent)
        finally:  # this object may live until the next garbage collection, and must not keep the graph
            self._outgoing = {}
            self._received = {}

    def _inputs(self, batch_tensors: Tensors, paths: dict[int, str]) -> Sequence[Tensor]:
        """Run the first events, whose results are the inputs with the indices in `paths`, and the shared buffers.

        An input's event is named after its path, so the plan says where it is read however long the batch's lists are.
        """
        inputs = [
            self._event(f"batch{path}", None, (), partial(batch_tensors.__getitem__, n)) for n, path in paths.items()
        ]
        homes = [name.rpartition(".") for name in self._plan.shared_buffers]
        buffers = [(self._shell.model.get_submodule(path)._buffers, name) for path, _, name in homes]
        values = self._event("buffers", None, (), lambda: [table[name] for table, name in buffers])
        for (owner, name), value in zip(buffers, values, strict=True):
            owner[name] = value
        return inputs

    def _finish(self, result: Any) -> Tensors:
        arguments = list(leaves(result))
        self._advance(END, arguments)
        self._read(tensors_in(arguments), "the result of the loss function")
        return outputs_of(result, self._plan)

    # --- interception

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = function_name(function)
        if self._inside or name in METADATA or (name in GRAD_FLAGS and isinstance(args[0], nn.Parameter)):
            return function(*args, **kwargs)
        if getattr(function, "__module__", None) == "torch.distributed.distributed_c10d":
            raise collective_in_stages(name)
        arguments = list(leaves(args[:1] if name in FIRST_ARGUMENT_ONLY else (args, kwargs)))
        if not self._is_event(name, arguments):
            return function(*args, **kwargs)
        return self._event(name, _call_site(), arguments, lambda: function(*args, **kwargs))

    def _is_event(self, name: str, arguments: Sequence[Any]) -> bool:
        drawn = name in RANDOM or name in self._plan.random_functions
        return drawn or any(isinstance(argument, Tensor) and self._is_tracked(argument) for argument in arguments)

    def _is_tracked(self, tensor: Tensor) -> bool:
        return tensor in self._numbers or isinstance(tensor, nn.Parameter) or id(tensor) in self._shell.buffers

    def _call_unit(self, unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        with without_mode(self):
            self._inside = True
            try:
                return self._unit_event(unit, partial(function, *args, **kwargs), list(leaves((args, kwargs))))
            finally:
                self._inside = False

    def _unit_event(self, unit: Unit, call: Callable[[], Any], arguments: Sequence[Any]) -> Any:
        """Replay or compute a unit, with the effects that leave it through forward hooks and attributes."""
        self._advance(self._position_of(unit), arguments)
        replayed = self._replayed < len(self._events)
        if not (replayed or unit.path in self._shell.held):
            raise _other_path(f"calls {unit.path}, which the first batch did not call at this point")
        if self._seeds is not None:
            self._seeds.enter(unit, computes=not replayed)
        result, hook_calls, attributes = self._event(unit.path, None, arguments, partial(self._compute, unit, call))
        if replayed:
            for part, args, kwargs, *output in hook_calls:
                call_hooks(unit.parts[part], args, kwargs, output, self._missing)
            for path, name, value in attributes:
                module = unit.module.get_submodule(path)
                if ".".join(filter(None, (unit.path, path, name))) not in self._plan.carried:
                    self._shell.restore_afterwards(module, name)
                setattr(module, name, value)
        if self._seeds is not None:
            self._seeds.seed_next_part()
        return result

    def _position_of(self, unit: Unit) -> int:
        return self._plan.positions.get(unit.path, 0)

    def _compute(self, unit: Unit, call: Callable[[], Any]) -> tuple[Any, list[Any], list[Any]]:
        """Return a unit's result, the arguments of its forward hooks, and the tensors that it left in attributes."""
        calls: list[Any] = []

        def record(index: int, module: nn.Module, args: Any, kwargs: Any, *output: Any) -> None:
            with_kwargs = module._forward_hooks_with_kwargs if output else module._forward_pre_hooks_with_kwargs
            calls.append((index, args, kwargs if with_kwargs.keys() - ours else {}, *output))

        handles = [
            register(partial(record, index), prepend=True, with_kwargs=True)
            for index, part in enumerate(unit.parts)
            if part._forward_pre_hooks or part._forward_hooks
            for hooks, register in _hook_tables(part)
            if hooks
        ]
        ours = {handle.id for handle in handles}
        try:
            result = self._shell.compute(unit, call)
        finally:
            for handle in handles:
                handle.remove()
        homes = self._plan.attributes.get(unit.path, ())
        return result, calls, [(path, name, vars(unit.module.get_submodule(path)).get(name)) for path, name in homes]

    def _advance(self, position: int, arguments: Sequence[Any]) -> None:
        """Move to a unit's position, and leave the forward if that position belongs to a later stage."""
        self._position = max(self._position, position)
        if self._position >= self._stop or position == END:
            self._check_tape_is_used_up()
        if self._position >= self._stop:
            alive = list(self._numbers) if outputs_are_needed() else ()  # the model may return any of them
            for tensor in (*tensors_in(arguments), *alive):  # sent even if the traced example did not read them later
                if tensor in self._numbers and tensor not in self._absent:
                    self._outgoing[self._numbers[tensor]] = tensor
            raise _Leave

    def _check_tape_is_used_up(self) -> None:
        if self._replayed < len(self._events):
            raise _other_path(f"skips {self._events[self._replayed].name}, which an earlier stage computed")

    # --- events

    def _event(
        self, name: str, site: tuple[str, int] | None, arguments: Sequence[Any], compute: Callable[[], Any]
    ) -> Any:
        self._replayed += 1
        before = self._count

        def origin() -> Origin:
            return Origin(self._position, name, self._count - before if site is None else site)

        if self._replayed > len(self._events):
            return self._record(name, origin, arguments, compute)
        event = self._events[self._replayed - 1]
        if event.name != name:
            raise _other_path(f"calls {name}, where an earlier stage called {event.name}")
        for index, is_base in event.written:
            self._adopt(arguments[index]._base if is_base else arguments[index], origin())
        made: list[Tensor] = []

        def on_leaf(leaf: list[Any]) -> Any:
            if leaf[0] != "tensor":
                return (arguments if leaf[0] == "argument" else made)[leaf[1]]
            made.append(self._restore(origin(), *leaf[1:]))
            return made[-1]

        return tape.rebuild(event.result, on_leaf, self._plan.classes)

    def _record(self, name: str, origin: Callable[[], Origin], arguments: Sequence[Any], compute: Any) -> Any:
        tensors = [(index, leaf) for index, leaf in enumerate(arguments) if isinstance(leaf, Tensor)]
        self._read([tensor for _, tensor in tensors], name)
        versions = [(index, tensor, tensor._version) for index, tensor in tensors if not self._is_tracked(tensor)]
        result = compute()
        written = []
        for index, tensor, version in versions:  # a local tensor that an event writes to becomes a result
            if tensor._version == version:
                continue
            for target in (tensor, tensor._base):
                if target is not None and target not in self._numbers:
                    written.append((index, target is not tensor))
                    self._track(target, origin())
        known = {id(argument): ["argument", index] for index, argument in enumerate(arguments)}
        first = self._count

        def on_tensor(tensor: Tensor) -> list[Any]:
            known[id(tensor)] = ["again", self._count - first]
            self._track(tensor, origin())
            on_host = tensor.device.type != self._shell.device.type
            return ["tensor", dtype_name(tensor.dtype), tuple(tensor.shape), on_host]

        self._events.append(Event(name, written, tape.describe(result, known, on_tensor, self._plan.classes)))
        return result

    def _read(self, tensors: Sequence[Tensor], name: str) -> None:
        """Check that an event that is about to be computed has real inputs."""
        for tensor in tensors:
            if (missing := self._missing(tensor)) is not None:
                raise _other_path(f"needs {missing} for {name}, which the first batch did not need at this point")

    def _missing(self, tensor: Tensor) -> str | None:
        """Return what a tensor stands for if its value is on another stage, and None if the value is here."""
        return self._absent.get(tensor) or self._shell.held_elsewhere(tensor)

    def _track(self, tensor: Tensor, origin: Origin, *, real: bool = True) -> None:
        """Number an event's result, and send it on if the plan has a later stage read it, or does not list it."""
        self._numbers[tensor] = self._count
        if not real:
            self._absent[tensor] = f"a result of {origin.event}"
        elif self._plan.last_read.get(origin, END) >= self._stop:
            self._outgoing[self._count] = tensor
        self._count += 1

    def _restore(self, origin: Origin, dtype: str, shape: list[int], on_host: bool) -> Tensor:
        received = self._received.pop(self._count, None)
        if received is None:
            tensor = self._shell.placeholder(shape, getattr(torch, dtype), on_host=on_host)
        else:
            tensor = received.cpu() if on_host else received
        self._track(tensor, origin, real=received is not None)
        return tensor

    def _adopt(self, target: Tensor, origin: Origin) -> None:
        """Replay a write to a tensor that this stage has created locally."""
        received = self._received.get(self._count)
        if received is not None:
            target.copy_(received)
        self._track(target, origin, real=received is not None)


class _ReadOnly(TorchFunctionMode):
    """Lets the hooks of a replayed unit run until they would change a tensor, or read a `missing` tensor."""

    def __init__(self, missing: Callable[[Tensor], str | None]) -> None:
        super().__init__()
        self._missing = missing

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(function)
        reads = name not in METADATA and name not in GRAD_FLAGS and any(map(self._missing, tensors_in((args, kwargs))))
        if reads or writes_in_place(function) or name in _HOOKING:
            raise _NoValue
        return function(*args, **(kwargs or {}))


def _hook_tables(module: nn.Module) -> tuple[tuple[Any, Callable[..., Any]], ...]:
    return (module._forward_pre_hooks, module.register_forward_pre_hook), (
        module._forward_hooks,
        module.register_forward_hook,
    )


def call_hooks(
    module: nn.Module, args: Any, kwargs: Any, output: list[Any], missing: Callable[[Tensor], str | None]
) -> None:
    """Call a skipped module's forward hooks, by which transformers collects hidden states and router logits.

    Args:
        output: the module's result as its only item; empty to call the pre-hooks.
        missing: what a tensor stands for, if its value is on another stage.
    """
    hooks = module._forward_hooks if output else module._forward_pre_hooks
    with_kwargs = module._forward_hooks_with_kwargs if output else module._forward_pre_hooks_with_kwargs
    for key, hook in list(hooks.items()):
        with suppress(_NoValue), _ReadOnly(missing):
            result = hook(module, args, *([kwargs] if key in with_kwargs else []), *output)
            output = [result] if output and result is not None else output


def _call_loss(loss: Loss, model: nn.Module, batch: Any) -> Any:
    return loss(model, batch)


def _call_site() -> tuple[str, int]:
    """Return the file and line of the model's code that is calling a torch function, or else of `_call_loss`."""
    frame: Any = sys._getframe(2)
    while frame.f_code is not _call_loss.__code__ and frame.f_code.co_filename.startswith((_TORCH, _HERE, _SPLIT)):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


def _other_path(what: str) -> UserError:
    return CannotCut(
        "the forward pass takes a different path from the one traced when the model was split: "
        f"at {users_line(traceback.extract_stack())} it {what}",
        "make it call the same layers for every batch",
        "pass the model as a list of blocks",
    )
