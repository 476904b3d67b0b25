"""Run a method of a split model, such as `generate`, on all stages of a pipeline in lockstep.

Every stage runs the method's own code. The stage that holds a unit computes it, and broadcasts the result:

    stage 0    embed  layer0  ......  ......  choose a token    embed  layer0 ...      ...... received
    stage 1    .....  ......  layer1  head    choose a token    .....  ......

The same goes for code outside the units that reads a weight or draws random numbers. Unlike the replay that trains,
this needs no trace, so a unit may be called any number of times and in any order. A key-value cache holds the keys and
values of the stage's own layers, and for the others stand-ins of the right length.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, MutableMapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily
from typing_extensions import override

from pipeline.api.initial_weights import as_bytes
from pipeline.cluster.stage_link import StageLink, json_bytes, json_value
from pipeline.errors import PeerLost, UserError
from pipeline.models.replay import tape
from pipeline.models.replay.intercept import Interceptor, Unit
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.released import FORWARD_DEVICE, Released, give_value, release
from pipeline.models.replay.run import RANDOM, call_hooks
from pipeline.models.replay.units import named_state
from pipeline.models.tensor_access import FIRST_ARGUMENT_ONLY, GRAD_FLAGS, METADATA, function_name, leaves, tensors_in

_CACHE_UPDATES = ("update", "update_conv_state", "update_recurrent_state")  # methods of transformers' caches
_CHECKED_ELEMENTS = 1 << 16  # of the largest integer tensor whose values the stages compare at every call
_FAILED = -1  # in place of a checksum


class Lockstep(TorchFunctionMode):
    """One call on all stages of a pipeline.

    Args:
        borrowed: the ids of tied parameters that another stage trains, and whose copy here may be out of date.
    """

    def __init__(
        self, model: nn.Module, plan: Plan, link: StageLink, device: torch.device, borrowed: Collection[int]
    ) -> None:
        super().__init__()
        self._plan, self._link, self._device = plan, link, device
        self._interceptor, self._classes = Interceptor(model, plan.units), {**plan.classes, "builtins.dict": dict}
        self._state = dict(named_state(model))
        own = {name: each.nbytes for name, each in self._state.items() if not (each.is_meta or id(each) in borrowed)}
        held = list(enumerate(link.gather_values(own)))
        self._holders = {name: (stage, size) for stage, sizes in reversed(held) for name, size in sizes.items()}
        self._names = {id(each): name for name, each in self._state.items() if name in self._holders}
        self._owners: dict[Unit, int] = {}
        self._lent: set[tuple[str, int]] = set()  # (name, the stage that has a copy)
        self._undo = ExitStack()
        self._inside = self._all_know_of_failure = False

    def __call__(self, function: Callable[[], Any]) -> Any:
        """Return the function's result.

        Raises:
            PeerLost: it has failed on another stage.
            UserError: the stages have taken different paths through it.
        """
        with self._undo:
            self._undo.callback(FORWARD_DEVICE.reset, FORWARD_DEVICE.set(self._device))
            try:
                with self, self._interceptor.handling(self._call_unit):
                    result = function()
            except Exception as error:
                if not self._all_know_of_failure:
                    self._link.gather([_FAILED, 0, 0])
                    self._link.gather_values(f"{type(error).__name__}: {error!s:.300}")
                raise
            self._agree("its end", checksum([]))
            return result

    def _agree(self, name: str, mine: int, lengths: Sequence[int] = (0, 0)) -> list[list[int]]:
        """Check that all stages are at the same call with the same checksum; return the `lengths` that each gave."""
        self._all_know_of_failure = True
        rows = self._link.gather([zlib.crc32(name.encode(), mine), *lengths])
        if any(row[0] == _FAILED for row in rows):
            stage, error = next(each for each in enumerate(self._link.gather_values("")) if each[1])
            raise PeerLost(f"generate has failed on stage {stage} with {error}")
        if any(row[0] != rows[0][0] for row in rows):
            raise UserError(
                f"the stages disagree in generate, at {name}; give use_cache=False if the model has a cache of its own "
                "kind, and nothing that depends on the rank or the clock, such as max_time="
            )
        self._all_know_of_failure = False
        return [row[1:] for row in rows]

    # --- who computes

    @override
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, call = function_name(function), partial(function, *args, **(kwargs or {}))
        if self._inside or name in METADATA or name in GRAD_FLAGS:
            return call()
        read = args[:1] if name in FIRST_ARGUMENT_ONLY else (args, kwargs)
        if names := self._state_in(read):
            return self._shared(name, self._gather_on_one(names), call, list(leaves(read)))
        if name in RANDOM and name != "dropout":  # all stages draw, so that their generators stay in step
            drawn = call()
            return drawn.copy_(self._shared(name, 0, drawn.clone, []))
        return call()

    def _state_in(self, value: Any) -> list[str]:
        return [self._names[id(each)] for each in tensors_in(value) if id(each) in self._names]

    def _gather_on_one(self, names: Sequence[str]) -> int:
        """Return the stage that holds most of these weights, having sent it copies of the others for this call."""
        sizes = Counter[int]()
        for stage, size in (self._holders[name] for name in names):
            sizes[stage] += size
        owner = max(sizes, key=sizes.__getitem__, default=0)
        self._lend(names, owner)
        return owner

    def _lend(self, names: Sequence[str], borrower: int) -> None:
        for name in names:
            holder, tensor = self._holders[name][0], self._state[name]
            if holder != borrower and (name, borrower) not in self._lent:
                self._lent.add((name, borrower))
                value = self._shared(name, holder, tensor.detach, [])
                if self._link.rank == borrower:
                    if isinstance(tensor, Released):
                        self._undo.callback(release, tensor, tensor._location, tensor._stage_device)
                    else:
                        self._undo.callback(give_value, tensor, tensor.data)
                    give_value(tensor, value)

    def _call_unit(self, unit: Unit, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        on_top = _get_current_function_mode() is self  # type: ignore[no-untyped-call]
        with _pop_mode_temporarily() if on_top else nullcontext():
            self._inside = True
            try:
                return self._unit_result(unit, partial(function, *args, **kwargs), [*args, *kwargs.values()])
            finally:
                self._inside = False

    def _unit_result(self, unit: Unit, call: Callable[[], Any], given: Sequence[Any]) -> Any:
        """Compute or receive a unit's result, and its effects on hooks, caches, containers and attributes."""
        if unit not in self._owners:
            self._owners[unit] = self._gather_on_one([n for n in self._holders if n.startswith(f"{unit.path}.")])
        owner, arguments = self._owners[unit], list(leaves(given))
        self._lend(self._state_in(arguments), owner)
        caches, homes = _caches_in(arguments), self._plan.attributes.get(unit.path, ())

        def compute() -> tuple[Any, ...]:
            before = [_items(each) for each in given]
            with _recording(unit, caches) as (hook_calls, updates):
                result = call()
            changed = [(n, _items(each)) for n, each in enumerate(given) if not _is_same(before[n], _items(each))]
            attributes = [vars(unit.module.get_submodule(path)).get(name) for path, name in homes]
            return result, hook_calls, updates, changed, attributes

        result, hook_calls, updates, changed, attributes = self._shared(unit.path, owner, compute, arguments)
        if self._link.rank != owner:
            for part, args, output in hook_calls:
                call_hooks(unit.parts[part], args, {}, [output], lambda each: getattr(each, "_location", None))
            for index, method, described in updates:
                args, kwargs = tape.rebuild(described, partial(_stand_in, caches[index], self._device), self._classes)
                getattr(caches[index], method)(*args, **kwargs)
            for index, items in changed:
                _set_items(given[index], items)
            for (path, name), value in zip(homes, attributes, strict=True):
                setattr(unit.module.get_submodule(path), name, value)
        return result

    # --- messages

    def _shared(self, name: str, owner: int, compute: Callable[[], Any], arguments: Sequence[Any]) -> Any:
        """Return on every stage what `compute` returns on `owner`, and repeat its writes to the arguments."""
        inputs = {
            n: each for n, each in enumerate(arguments) if isinstance(each, Tensor) and id(each) not in self._names
        }
        mine = checksum(list(inputs.values()), limit=_CHECKED_ELEMENTS)
        if self._link.rank != owner:
            described, length = self._agree(name, mine)[owner]
            result, written = self._unpacked(self._link.broadcast(length, owner), described, arguments)
            for index, value in written:
                inputs[index].copy_(value)
            return result
        versions = {n: each._version for n, each in inputs.items() if not each.is_inference()}
        result = compute()
        written = [(n, inputs[n].clone()) for n, version in versions.items() if inputs[n]._version != version]
        parts = self._packed((result, written), arguments)
        self._agree(name, mine, (len(parts[0]), sum(map(len, parts))))
        self._link.broadcast(torch.cat(parts), owner)
        return result

    def _packed(self, value: Any, arguments: Sequence[Any]) -> list[Tensor]:
        """Return the bytes of a value's description, followed by those of its tensors."""
        known, parts = {id(each): ["argument", index] for index, each in enumerate(arguments)}, list[Tensor]()

        def on_tensor(tensor: Tensor) -> list[Any]:
            known[id(tensor)] = ["again", len(parts)]
            parts.append(as_bytes(tensor))
            return [
                "tensor",
                tape.dtype_name(tensor.dtype),
                list(tensor.shape),
                tensor.device.type != self._device.type,
            ]

        return [json_bytes(tape.describe(value, known, on_tensor, self._classes)), *parts]

    def _unpacked(self, data: Tensor, described: int, arguments: Sequence[Any]) -> Any:
        tensors, start = list[Tensor](), described

        def on_leaf(leaf: list[Any]) -> Any:
            nonlocal start
            if leaf[0] != "tensor":
                return (arguments if leaf[0] == "argument" else tensors)[leaf[1]]
            dtype, shape = getattr(torch, leaf[1]), leaf[2]
            first, start = start, start + math.prod(shape) * dtype.itemsize
            tensors.append(data[first:start].clone().view(dtype).view(shape).to("cpu" if leaf[3] else self._device))
            return tensors[-1]

        return tape.rebuild(json_value(data[:described]), on_leaf, self._classes)


def checksum(tensors: Sequence[Tensor], *, limit: int | None = None) -> int:
    """Return a CRC of shapes and values; with a `limit`, only of the values of integer tensors up to that size."""
    crc = zlib.crc32(repr([tuple(each.shape) for each in tensors]).encode())
    for tensor in tensors:
        if limit is None or not (tensor.is_floating_point() or tensor.numel() > limit):
            crc = zlib.crc32(as_bytes(tensor.clone(memory_format=torch.contiguous_format)).numpy().data, crc)
    return crc


def _items(value: Any) -> list[tuple[Any, Any]]:
    """Return the contents of a container that a unit may fill, as layers that share their keys and values do."""
    if isinstance(value, MutableMapping):
        return list(value.items())
    return list(enumerate(value)) if isinstance(value, list) else []


def _is_same(before: Sequence[tuple[Any, Any]], after: Sequence[tuple[Any, Any]]) -> bool:
    return [(key, id(value)) for key, value in before] == [(key, id(value)) for key, value in after]


def _set_items(container: Any, items: Sequence[tuple[Any, Any]]) -> None:
    container.clear()
    container.extend(value for _, value in items) if isinstance(container, list) else container.update(items)


def _caches_in(arguments: Sequence[Any]) -> list[Any]:
    """Return transformers' caches among a unit's arguments; that of an encoder-decoder model consists of two."""
    caches = [each for each in arguments if hasattr(type(each), "get_seq_length")]
    inner = ("self_attention_cache", "cross_attention_cache")
    return [part for each in caches for part in [vars(each)[key] for key in inner if key in vars(each)] or [each]]


@contextmanager
def _recording(unit: Unit, caches: Sequence[Any]) -> Iterator[tuple[list[Any], list[Any]]]:
    """Collect the calls of a unit's forward hooks, and its updates of the caches with shapes in place of tensors."""
    hook_calls, updates = list[Any](), list[Any]()

    def hook(part: int, module: nn.Module, args: Any, output: Any) -> None:
        hook_calls.append((part, args, output))

    def update(index: int, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        shapes = tape.describe((args, kwargs), {}, lambda each: ["like", tape.dtype_name(each.dtype), each.shape], {})
        updates.append((index, name, shapes))
        return method(*args, **kwargs)

    with ExitStack() as stack:
        for index, part in enumerate(unit.parts):
            if part._forward_hooks:
                stack.enter_context(part.register_forward_hook(partial(hook, index), prepend=True))
        for index, cache in enumerate(caches):
            for name in (name for name in _CACHE_UPDATES if hasattr(cache, name) and name not in vars(cache)):
                vars(cache)[name] = partial(update, index, name, getattr(cache, name))
                stack.callback(vars(cache).pop, name)
        yield hook_calls, updates


def _stand_in(cache: Any, device: torch.device, described: list[Any]) -> Tensor:
    """Return zeros for another stage's keys or values; one number per token, unless the cache's shapes are fixed."""
    _, dtype, shape = described
    if len(shape) == 4 and type(cache).__name__ == "DynamicCache":
        shape = [shape[0], 1, shape[2], 1]
    return torch.zeros(tuple(shape), dtype=getattr(torch, dtype), device=device)
