"""Run a method of a split model, such as `generate`, on all stages of a pipeline in lockstep.

Every stage runs the method's own code. The stage that holds a unit computes it, and broadcasts the result:

    stage 0    embed  layer0  ......  ......  choose a token    embed  layer0 ...      ...... received
    stage 1    .....  ......  layer1  head    choose a token    .....  ......

Code outside the units that reads a weight or draws random numbers also runs on one stage, which broadcasts the result.
Unlike the replay that trains, lockstep needs no trace, so a unit may be called any number of times and in any order. A
key-value cache holds the keys and values of the stage's own layers, and stand-ins of the right length for the rest.

Sampling uses the first stage's generator. A static or quantised cache is allocated whole on every stage.
"""

import math
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from pipeline.cluster.stage_link import StageLink, json_bytes, json_value
from pipeline.core import patches
from pipeline.errors import PeerLost, UserError
from pipeline.models.checksums import checksum_of_inputs
from pipeline.models.dtypes import dtype_name
from pipeline.models.replay import tape
from pipeline.models.replay.intercept import Interceptor, Unit
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.released import FORWARD_DEVICE, Released, give_value, release
from pipeline.models.replay.run import RANDOM, call_hooks
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_access import (
    FIRST_ARGUMENT_ONLY,
    GRAD_FLAGS,
    METADATA,
    as_bytes,
    function_name,
    leaves,
    tensors_in,
)
from pipeline.torch_internals import without_mode

_CACHE_UPDATES = ("update", "update_conv_state", "update_recurrent_state")  # methods of transformers' caches
_CHECKED_ELEMENTS = 1 << 16  # size of the largest integer tensor whose values the stages compare at every call
_FAILED = -1  # sent in place of a checksum by a stage that has failed


class Lockstep(TorchFunctionMode):
    """Runs one call on all stages of a pipeline in lockstep.

    Args:
        borrowed: the ids of tied parameters that another stage trains, and whose copy here may be out of date.
    """

    def __init__(
        self, model: nn.Module, plan: Plan, link: StageLink, device: torch.device, borrowed: Collection[int]
    ) -> None:
        super().__init__()
        self._plan = plan
        self._link = link
        self._device = device
        self._interceptor = Interceptor(model, plan.units)
        self._classes = dict(plan.classes)
        self._state = dict(named_state(model))

        local_sizes = {}
        for name, tensor in self._state.items():
            if not tensor.is_meta and id(tensor) not in borrowed:
                local_sizes[name] = tensor.nbytes
        stage_sizes = link.gather_values(local_sizes)
        self._holders: dict[str, tuple[int, int]] = {}  # name -> (the first stage that holds it, its bytes)
        for stage in reversed(range(len(stage_sizes))):
            for name, size in stage_sizes[stage].items():
                self._holders[name] = (stage, size)

        self._names = {id(tensor): name for name, tensor in self._state.items() if name in self._holders}
        self._owners: dict[Unit, int] = {}
        self._lent: set[tuple[str, int]] = set()  # (name, the stage that has a copy)
        self._undo = ExitStack()
        self._inside = False  # whether a unit is running
        self._all_know_of_failure = False

    def __call__(self, function: Callable[[], Any]) -> Any:
        """Return the function's result.

        Raises:
            PeerLost: the function has failed on another stage.
            UserError: the stages have taken different paths through the function.
        """
        with self._undo:
            token = FORWARD_DEVICE.set(self._device)
            self._undo.callback(FORWARD_DEVICE.reset, token)
            try:
                with self, self._interceptor.handling(self._call_unit):
                    result = function()
            except Exception as error:
                if not self._all_know_of_failure:  # the other stages receive this in their next `_agree`
                    self._link.gather([_FAILED, 0, 0])
                    self._link.gather_values(f"{type(error).__name__}: {error!s:.300}")
                raise
            self._agree("its end", checksum_of_inputs([]))
            return result

    def _agree(self, name: str, mine: int, lengths: Sequence[int] = (0, 0)) -> list[list[int]]:
        """Check that all stages are at call `name` with the checksum `mine`; return every stage's `lengths`."""
        self._all_know_of_failure = True  # an error in here reaches every stage
        rows = self._link.gather([zlib.crc32(name.encode(), mine), *lengths])
        checksums = [row[0] for row in rows]
        if _FAILED in checksums:
            errors = self._link.gather_values("")
            failed_stage = next(stage for stage, error in enumerate(errors) if error)
            raise PeerLost(f"generate failed on stage {failed_stage} with {errors[failed_stage]}")
        if len(set(checksums)) > 1:
            raise UserError(
                f"generate must make the same calls with the same inputs on all stages, but they differ at {name}; "
                "pass use_cache=False if the model has a custom cache class, and avoid anything that depends on the "
                "rank or on elapsed time, such as max_time="
            )
        self._all_know_of_failure = False
        return [row[1:] for row in rows]

    # --- who computes

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(function)
        call = partial(function, *args, **(kwargs or {}))
        if self._inside or name in METADATA or name in GRAD_FLAGS:
            return call()
        operands = args[:1] if name in FIRST_ARGUMENT_ONLY else (args, kwargs)
        weight_names = self._state_in(operands)
        if weight_names:
            owner = self._gather_on_one(weight_names)
            return self._shared(name, owner, call, list(leaves(operands)))
        if name in RANDOM and name != "dropout":  # all stages draw, so that their generators stay in step
            drawn = call()
            drawn_on_first = self._shared(name, 0, drawn.clone, [])
            return drawn.copy_(drawn_on_first)
        return call()

    def _state_in(self, value: Any) -> list[str]:
        """Return the names of the model's weights and buffers in a nested value."""
        return [self._names[id(tensor)] for tensor in tensors_in(value) if id(tensor) in self._names]

    def _gather_on_one(self, names: Sequence[str]) -> int:
        """Return the stage that holds most bytes of these weights, after sending it the rest for this call."""
        bytes_by_stage = Counter[int]()
        for name in names:
            stage, size = self._holders[name]
            bytes_by_stage[stage] += size
        owner = max(bytes_by_stage, key=bytes_by_stage.__getitem__, default=0)
        self._lend(names, owner)
        return owner

    def _lend(self, names: Sequence[str], borrower: int) -> None:
        """Give the stage `borrower` copies of these weights until the end of the call. All stages call it."""
        for name in names:
            holder, _ = self._holders[name]
            tensor = self._state[name]
            if holder == borrower or (name, borrower) in self._lent:
                continue
            self._lent.add((name, borrower))
            value = self._shared(name, holder, tensor.detach, [])
            if self._link.rank == borrower:
                if isinstance(tensor, Released):
                    self._undo.callback(release, tensor, tensor._location, tensor._stage_device)
                else:
                    self._undo.callback(give_value, tensor, tensor.data)
                give_value(tensor, value)

    def _call_unit(self, unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        with without_mode(self):
            self._inside = True
            try:
                return self._unit_result(unit, partial(function, *args, **kwargs), [*args, *kwargs.values()])
            finally:
                self._inside = False

    def _unit_result(self, unit: Unit, call: Callable[[], Any], given: Sequence[Any]) -> Any:
        """Compute or receive a unit's result, and its effects on hooks, caches, containers and attributes."""
        if unit not in self._owners:
            weight_names = [name for name in self._holders if name.startswith(f"{unit.path}.")]
            self._owners[unit] = self._gather_on_one(weight_names)
        owner = self._owners[unit]
        arguments = list(leaves(given))
        self._lend(self._state_in(arguments), owner)
        caches = _caches_in(arguments)
        attribute_paths = self._plan.attributes.get(unit.path, ())

        def compute() -> tuple[Any, ...]:
            items_before = [_items(argument) for argument in given]
            with _recording(unit, caches) as (hook_calls, updates):
                result = call()
            changed = []
            for index, argument in enumerate(given):
                items_after = _items(argument)
                if not _is_same(items_before[index], items_after):
                    changed.append((index, items_after))
            attributes = [vars(unit.module.get_submodule(path)).get(name) for path, name in attribute_paths]
            return result, hook_calls, updates, changed, attributes

        result, hook_calls, updates, changed, attributes = self._shared(unit.path, owner, compute, arguments)
        if self._link.rank != owner:
            for part, args, output in hook_calls:
                call_hooks(unit.parts[part], args, {}, [output], lambda tensor: getattr(tensor, "_location", None))
            for index, method, described in updates:
                cache = caches[index]
                make_stand_in = partial(_stand_in, cache, self._device)
                args, kwargs = tape.rebuild(described, make_stand_in, self._classes)
                getattr(cache, method)(*args, **kwargs)
            for index, items in changed:
                _set_items(given[index], items)
            for (path, name), value in zip(attribute_paths, attributes, strict=True):
                setattr(unit.module.get_submodule(path), name, value)
        return result

    # --- messages

    def _shared(self, name: str, owner: int, compute: Callable[[], Any], arguments: Sequence[Any]) -> Any:
        """Return on every stage what `compute` returns on `owner`, and repeat its writes to the arguments."""
        inputs = {
            index: argument
            for index, argument in enumerate(arguments)
            if isinstance(argument, Tensor) and id(argument) not in self._names
        }
        input_checksum = checksum_of_inputs(list(inputs.values()), limit=_CHECKED_ELEMENTS)
        if self._link.rank != owner:
            description_bytes, total_bytes = self._agree(name, input_checksum)[owner]
            result, written = self._unpacked(self._link.broadcast(total_bytes, owner), description_bytes, arguments)
            for index, value in written:
                inputs[index].copy_(value)
            return result

        # A write in place increases a tensor's version. Inference tensors have none.
        versions = {index: tensor._version for index, tensor in inputs.items() if not tensor.is_inference()}
        result = compute()
        written = []
        for index, version in versions.items():
            if inputs[index]._version != version:
                written.append((index, inputs[index].clone()))
        parts = self._packed((result, written), arguments)
        description_bytes = len(parts[0])
        total_bytes = sum(map(len, parts))
        self._agree(name, input_checksum, (description_bytes, total_bytes))
        self._link.broadcast(torch.cat(parts), owner)
        return result

    def _packed(self, value: Any, arguments: Sequence[Any]) -> list[Tensor]:
        """Serialise a value: return the bytes of its description, followed by the bytes of each of its tensors."""
        # Every stage has the arguments, so they are sent as references. So is a tensor that occurs again.
        known = {id(argument): ["argument", index] for index, argument in enumerate(arguments)}
        parts: list[Tensor] = []

        def on_tensor(tensor: Tensor) -> list[Any]:
            known[id(tensor)] = ["again", len(parts)]
            parts.append(as_bytes(tensor))
            stays_on_host = tensor.device.type != self._device.type
            return ["tensor", dtype_name(tensor.dtype), list(tensor.shape), stays_on_host]

        description = tape.describe(value, known, on_tensor, self._classes)  # fills `parts`
        return [json_bytes(description), *parts]

    def _unpacked(self, data: Tensor, described: int, arguments: Sequence[Any]) -> Any:
        """Rebuild a value from the output of `_packed`, whose first `described` bytes are the description."""
        tensors: list[Tensor] = []
        offset = described

        def on_leaf(leaf: list[Any]) -> Any:
            nonlocal offset
            kind = leaf[0]
            if kind == "argument":
                return arguments[leaf[1]]
            if kind != "tensor":  # a reference to an earlier tensor
                return tensors[leaf[1]]
            _, name, shape, stays_on_host = leaf
            dtype = getattr(torch, name)
            start = offset
            offset += math.prod(shape) * dtype.itemsize
            tensor = data[start:offset].clone().view(dtype).view(shape)  # the clone is aligned for the dtype
            device = "cpu" if stays_on_host else self._device
            tensors.append(tensor.to(device))
            return tensors[-1]

        return tape.rebuild(json_value(data[:described]), on_leaf, self._classes)


def _items(value: Any) -> list[tuple[Any, Any]]:
    """Return the contents of a container that a unit may fill, as layers that share their keys and values do."""
    if isinstance(value, MutableMapping):
        return list(value.items())
    if isinstance(value, list):
        return list(enumerate(value))
    return []


def _is_same(before: Sequence[tuple[Any, Any]], after: Sequence[tuple[Any, Any]]) -> bool:
    return [(key, id(value)) for key, value in before] == [(key, id(value)) for key, value in after]


def _set_items(container: Any, items: Sequence[tuple[Any, Any]]) -> None:
    container.clear()
    if isinstance(container, list):
        container.extend(value for _, value in items)
    else:
        container.update(items)


def _caches_in(arguments: Sequence[Any]) -> list[Any]:
    """Return transformers' caches among a unit's arguments; an encoder-decoder cache counts as its two parts."""
    caches = []
    for argument in arguments:
        if not hasattr(type(argument), "get_seq_length"):
            continue
        attributes = vars(argument)
        parts = [attributes[key] for key in ("self_attention_cache", "cross_attention_cache") if key in attributes]
        if parts:
            caches.extend(parts)
        else:
            caches.append(argument)
    return caches


@contextmanager
def _recording(unit: Unit, caches: Sequence[Any]) -> Iterator[tuple[list[Any], list[Any]]]:
    """Collect the calls of a unit's forward hooks, and its updates of the caches with shapes in place of tensors."""
    hook_calls: list[Any] = []
    updates: list[Any] = []

    def describe_tensor(tensor: Tensor) -> list[Any]:
        return ["like", dtype_name(tensor.dtype), tensor.shape]

    def hook(part: int, module: nn.Module, args: Any, output: Any) -> None:
        hook_calls.append((part, args, output))

    def update(index: int, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        shapes = tape.describe((args, kwargs), {}, describe_tensor, {})
        updates.append((index, name, shapes))
        return method(*args, **kwargs)

    with ExitStack() as stack:
        for index, part in enumerate(unit.parts):
            if part._forward_hooks:
                stack.enter_context(part.register_forward_hook(partial(hook, index), prepend=True))
        for index, cache in enumerate(caches):
            for name in _CACHE_UPDATES:
                if hasattr(cache, name) and name not in vars(cache):
                    recording = partial(update, index, name, getattr(cache, name))
                    stack.enter_context(patches.CACHE_UPDATES.applied(cache, **{name: recording}))
        yield hook_calls, updates


def _stand_in(cache: Any, device: torch.device, described: list[Any]) -> Tensor:
    """Return zeros for another stage's keys or values; one number per token, unless the cache's shapes are fixed."""
    _, dtype, shape = described
    if len(shape) == 4 and type(cache).__name__ == "DynamicCache":
        batch_size, _, num_tokens, _ = shape
        shape = [batch_size, 1, num_tokens, 1]
    return torch.zeros(tuple(shape), dtype=getattr(torch, dtype), device=device)
