"""Run an operator whose operands are on several stages.

    the operator                                       runs
    draws random numbers                               in the program, with its generators
    is registered only in the program, or quantises    in the program
    writes to a tensor                                 where that tensor is
    reads one stage's tensors, and single numbers      on that stage, and its results stay there
    reads any other mix of tensors                     in the program
    takes lists, as `_foreach_add_` does               by these rules, for each position in the lists

Operands travel to that place as copies, and what is written to a copy travels back. The program does not wait for a
stage, except for values, and for the layout of a result the first time that an operator meets such operands.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from threading import current_thread, main_thread
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version
from torch.utils.weak import WeakIdKeyDictionary

from pipeline.models.dtypes import dtype_name
from pipeline.models.nested import SCALARS, Node, decode
from pipeline.models.tensor_access import tensors_in
from pipeline.split.link import CPU, NotSendable, encode
from pipeline.split.refusal import refusal
from pipeline.split.remote import Remote, become, describe, fetch, new_remote, received_remote, stage_of
from pipeline.split.servers import Servers
from pipeline.torch_internals import (
    DisableTorchFunction,
    DispatchKey,
    TensorBase,
    count_storage_users,
    has_kernel,
    tree_map_only,
)

MAX_LAYOUTS = 100_000
DATA = TensorBase.data  # torch's own `Tensor.data`
_QUANTISED = (torch.qint8, torch.quint8, torch.qint32, torch.quint4x2, torch.quint2x4)  # such tensors cannot travel
_COPY = torch.ops.aten.copy_.default

Arguments = dict[str, Any]  # an operator's arguments, by name


class Traits(NamedTuple):
    """What an operator's schema and tags say.

    Attributes:
        names: the names of its arguments.
        written: the arguments that it writes to.
        returned: the written arguments that it returns, if it returns nothing else; otherwise None.
        has_fixed_layout: whether the layouts of its results follow from the layouts of its operands.
        is_elementwise: whether the results' layouts are also independent of the values of its scalar arguments.
        changes_layout: whether it gives an operand another shape or other memory.
    """

    full_name: str
    names: tuple[str, ...]
    written: tuple[str, ...]
    returned: tuple[str, ...] | None
    takes_lists: bool
    is_composite: bool
    is_random: bool
    has_fixed_layout: bool
    is_elementwise: bool
    changes_layout: bool


@cache
def traits_of(operator: Any) -> Traits:
    schema = operator._schema
    name = operator._opname
    tags = set(operator.tags)
    names = tuple(argument.name for argument in schema.arguments)
    writable = [argument for argument in schema.arguments if argument.alias_info and argument.alias_info.is_write]
    written = tuple(argument.name for argument in writable)
    if "running_mean" in names and "backward" not in name:  # the norm operators' schemas omit these writes
        written += ("running_mean", "running_var")
    returns_written = all(result.alias_info and result.alias_info.is_write for result in schema.returns)
    takes_lists = name.startswith(("_foreach_", "_fused_ada", "_fused_sgd", "_amp_foreach_"))
    return Traits(
        full_name=str(operator),
        names=names,
        written=written,
        returned=written[: len(schema.returns)] if returns_written else None,
        takes_lists=takes_lists,
        is_composite=has_kernel(operator, "CompositeImplicitAutograd") and not has_kernel(operator, "CPU"),
        is_random=torch.Tag.nondeterministic_seeded in tags,
        has_fixed_layout=operator.namespace == "aten"
        and not tags & {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output},
        is_elementwise=takes_lists or torch.Tag.pointwise in tags,
        changes_layout=torch.Tag.inplace_view in tags or name in ("set_", "record_stream"),
    )


def place_of(operands: Sequence[Tensor], written: Sequence[Tensor]) -> int | None:
    """Return the serving stage on which an operator runs, or None for the program's stage."""
    if written:
        return stage_of(max(written, key=Tensor.numel))
    large = [tensor for tensor in operands if tensor.numel() > 1]
    places = {stage_of(tensor) for tensor in large or operands}
    return places.pop() if len(places) == 1 else None


class Operations:
    """Runs the operators of all `Remote` tensors.

    Attributes:
        model_tensors: the ids of the model's tensors that are here, and must stay here.
        watched_tensors: the ids of `model_tensors`, and of the plain tensors that the model's code can reach.
        data_uses: how often the program has taken or assigned the `.data` of each watched tensor.
        data_aliases: its keys are the live results of watched tensors' `.data`; a write to such a key leaves no trace.
        array_source: describes the last tensor of which the program has got a read-only array.
    """

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self.model_tensors: set[int] = set()
        self.watched_tensors: set[int] = set()
        self.data_uses = Counter[int]()
        self.data_aliases: Any = WeakIdKeyDictionary()
        self.array_source = ""
        self._layouts: dict[Any, Node] = {}  # layouts of results, by operator and operands' layouts
        self._custom_operators: dict[str, bool] = {}  # by operator name: whether all stages have it
        self._snapshots: dict[Any, Tensor] = {}
        self._assigned: dict[int, tuple[str, Tensor, int]] = {}  # target's id -> its name, value, value's version

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """Context in which a use of `.data` is not the program's."""
        watched = self.watched_tensors
        self.watched_tensors = set()
        try:
            yield
        finally:
            self.watched_tensors = watched

    def run(self, operator: Any, args: Sequence[Any], kwargs: Arguments) -> Any:
        traits = traits_of(operator)
        if traits.is_composite:  # in inference mode, torch has not decomposed the operator
            return operator._op_dk(DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        arguments = dict(zip(traits.names, args, strict=False)) | kwargs
        if traits.changes_layout:
            remote = next(tensor for tensor in tensors_in(arguments) if isinstance(tensor, Remote))
            raise refusal(
                f"{operator._opname} cannot be used on {describe(remote)}; "
                "to change its shape or storage, assign a new tensor to its .data instead"
            )
        if traits.written:
            self._snapshots.clear()
        is_custom = operator.namespace != "aten" and not self._is_on_all_stages(traits.full_name)
        if is_custom or arguments.get("dtype") in _QUANTISED:
            return self._run_at(None, operator, arguments)
        if traits.takes_lists:
            return self._run_by_position(operator, arguments)
        stage = _common_stage(arguments)
        if stage is not None and not traits.is_random:  # the case for nearly all of an optimiser's operators
            return _returned(traits, arguments, self._run_on_stage(stage, operator, arguments))
        operands = tensors_in(arguments)
        place = place_of(operands, tensors_in([arguments.get(name) for name in traits.written]))
        device = arguments.get("device")
        if traits.is_random or (device is not None and device.type != self.servers.link.device.type):
            place = None
        elif operator.is_view:
            place = stage_of(operands[0])
        return self._run_at(place, operator, arguments)

    def _is_on_all_stages(self, name: str) -> bool:
        if name not in self._custom_operators:
            servers = self.servers
            self._custom_operators[name] = all(servers.ask(stage, "has_operator", name)[0] for stage in servers.stages)
        return self._custom_operators[name]

    def _run_by_position(self, operator: Any, arguments: Arguments) -> Any:
        traits = traits_of(operator)
        lists = {name: value for name, value in arguments.items() if isinstance(value, list | tuple) and value}
        size = len(next(iter(lists.values())))
        positions = defaultdict[int | None, list[int]](list)
        for position in range(size):
            row = {name: value[position] for name, value in lists.items() if isinstance(value[position], Tensor)}
            written = [row[name] for name in traits.written if name in row]
            positions[place_of(list(row.values()), written)].append(position)
        if traits.written and operator._opname.startswith("_foreach_"):  # these kernels bump versions themselves
            increment_version([tensor for tensor in arguments[traits.written[0]] if isinstance(tensor, Remote)])
        results: dict[int, Tensor] = {}
        for place in sorted(positions, key=lambda stage: stage is None):  # stages first: they compute in parallel
            chosen = positions[place]
            part = arguments | {name: [value[position] for position in chosen] for name, value in lists.items()}
            if isinstance(arguments.get("scalars"), Tensor):
                part["scalars"] = arguments["scalars"][chosen]
            results.update(zip(chosen, self._run_at(place, operator, part) or (), strict=False))
        return [results[position] for position in range(size)] if results else None

    def _run_at(self, place: int | None, operator: Any, arguments: Arguments) -> Any:
        traits = traits_of(operator)
        written = tensors_in([arguments.get(name) for name in traits.written])
        strays = [tensor for tensor in written if stage_of(tensor) != place]
        foreign = [tensor for tensor in tensors_in(arguments) if stage_of(tensor) not in (place, None)]
        copies = dict(zip(map(id, foreign), fetch(foreign, _destination(operator, arguments)), strict=True))
        if place is not None:
            copies |= {id(tensor): self.upload(copies.get(id(tensor), tensor), place) for tensor in strays}
        moved = arguments
        if copies:
            moved = tree_map_only(Tensor, lambda tensor: copies.get(id(tensor), tensor), arguments)
        result = operator(**moved) if place is None else self._run_on_stage(place, operator, moved)
        for tensor in strays:
            self._run_at(stage_of(tensor), _COPY, {"self": tensor, "src": copies[id(tensor)]})
        return _returned(traits, arguments, result)

    def _run_on_stage(self, stage: int, operator: Any, arguments: Arguments) -> Any:
        traits = traits_of(operator)
        servers = self.servers
        operand = partial(self._operand, stage)
        with servers.link.lock:
            try:
                nodes = {name: encode(value, operand) for name, value in arguments.items()}
            except NotSendable as error:
                raise refusal(f"{operator} was called with a {error}, which cannot be sent to stage {stage}") from None
            if traits.returned is not None:
                servers.post(stage, "operate", traits.full_name, nodes, [], at_once=traits.takes_lists)
                return None
            key = (operator, stage, *arguments, _signature(list(arguments.values()), traits.is_elementwise))
            if key in self._layouts:
                result = decode(self._layouts[key], lambda node: self._expected(stage, node))
                numbers = [remote._handle.number for remote in tensors_in(result)]  # type: ignore[attr-defined]
                servers.post(stage, "operate", traits.full_name, nodes, numbers, at_once=traits.takes_lists)
            else:
                description, _ = servers.ask(stage, "operate", traits.full_name, nodes, None)
                result = decode(description, lambda node: received_remote(servers, stage, node))
                if traits.has_fixed_layout and tensors_in(result) and len(self._layouts) < MAX_LAYOUTS:
                    self._layouts[key] = description
        if operator.is_view:
            for view in tensors_in(result):
                vars(view)["weight_name"] = arguments[traits.names[0]].weight_name
        return result

    def _operand(self, stage: int, tensor: Tensor) -> Node:
        if isinstance(tensor, Remote):
            return ["handle", tensor._handle.number]
        return self.servers.parcels[stage].add(tensor)

    def _expected(self, stage: int, node: Node) -> Remote:
        return new_remote(self.servers.new_handle(stage), node[2], self.servers.link.device)

    def upload(self, tensor: Tensor, stage: int, device: torch.device | None = None) -> Remote:
        """Return a copy of a local tensor on a stage: on `device`, or else on its own kind of device."""
        link = self.servers.link
        handle = self.servers.new_handle(stage)
        on_host = (device or tensor.device).type != link.device.type
        with link.lock:
            node = self.servers.parcels[stage].add(tensor)
            self.servers.post(stage, "keep", handle.number, [*node[:-1], on_host])
        return new_remote(handle, [dtype_name(tensor.dtype), node[3], node[4], 0, on_host], link.device)

    def before_write(self) -> None:
        """Drop the snapshots, which a write to any remote tensor makes stale."""
        self._snapshots.clear()

    def snapshot(self, remote: Remote) -> Tensor:
        """Return a copy in host memory that lives until the next write or call; tied weights get the same one."""
        handle = remote._handle
        address, _ = self.servers.ask(handle.stage, "address", handle.number)
        key = (handle.stage, address, remote.dtype, remote.shape, remote.stride())
        if key not in self._snapshots:
            # Keeping the handle keeps the stage from using the address again.
            (self._snapshots[key],) = fetch([remote], CPU)
            vars(self._snapshots[key])["source"] = handle
        if current_thread() is not main_thread():  # training may continue while this thread still reads the memory
            vars(remote)["snapshot_in_use"] = self._snapshots[key]
        return self._snapshots[key]

    # --- tensor.data = value

    def assign(self, target: Tensor, value: Tensor) -> None:
        """Give `target` the memory of `value`; at least one of the two is remote."""
        self.servers.settle()
        self._snapshots.clear()
        self._assigned.pop(id(target), None)
        with DisableTorchFunction():
            stage = stage_of(target)
            if stage is None and id(target) not in self.model_tensors:
                become(target, value.detach())  # type: ignore[arg-type]
                return
            if isinstance(value, Remote) and stage_of(value) != stage:
                if value.weight_name:
                    raise refusal(f"cannot tie a tensor to {describe(value)}; tie it before the model's first call")
                value = fetch([value])[0].clone()  # the transport shares the memory of what it has received
            if not isinstance(target, Remote):
                DATA.__set__(target, value)
                return
            if not isinstance(value, Remote):
                value = self.adopt(value, target._handle.stage, target, describe(target))
            self.servers.post(target._handle.stage, "assign", target._handle.number, value._handle.number)
            if _signature(target, False) != _signature(value, False):
                DATA.__set__(target, value)

    def adopt(self, value: Tensor, stage: int, target: object, name: str) -> Remote:
        """Upload a tensor whose memory `target` is to share. The copy is exact while nobody else uses that memory."""
        self._assigned[id(target)] = name, value.detach(), 0 if value.is_inference() else value._version
        return self.upload(value, stage)

    def before_call(self, *, trains: bool) -> None:
        """Drop the snapshots before a call of the model, and refuse if it matters that `adopt` has made a copy."""
        self._snapshots.clear()
        for key, (name, value, version) in list(self._assigned.items()):
            has_changed = not value.is_inference() and value._version != version
            if has_changed or (trains and is_shared(value)):
                raise refusal(
                    f"the program assigns a tensor to {name}, and keeps using that tensor, but the two cannot share "
                    "memory across processes; use copy_, or assign a clone"
                )
            if not is_shared(value):
                del self._assigned[key]


def is_shared(tensor: Tensor) -> bool:
    """Whether another tensor uses the memory of this one."""
    return count_storage_users(tensor) > 1


def _common_stage(arguments: Arguments) -> int | None:
    """Return the serving stage that has all operands, if the other arguments are scalars."""
    stages = set()
    for value in arguments.values():
        if isinstance(value, Remote):
            stages.add(value._handle.stage)
        elif type(value) not in SCALARS:
            return None
    return stages.pop() if len(stages) == 1 else None


def _returned(traits: Traits, arguments: Arguments, result: Any) -> Any:
    """Return an operator's result; if it returns its arguments, return the originals instead of the copies."""
    if traits.returned is None:
        return result
    returned = tuple(arguments[name] for name in traits.returned)
    return returned[0] if len(returned) == 1 else returned or None


def _destination(operator: Any, arguments: Arguments) -> torch.device | None:
    """Return the CPU if the operator only copies its operand there, so that the copy can skip the program's GPU."""
    return CPU if operator._opname == "_to_copy" and arguments.get("device") == CPU else None


def _signature(value: Any, is_elementwise: bool) -> Any:
    """Return what the layouts of an operator's results may depend on."""
    if isinstance(value, Tensor):
        return value.dtype, value.shape, value.stride(), value.storage_offset(), value.is_cpu
    if isinstance(value, list | tuple):
        return tuple(_signature(element, is_elementwise) for element in value)
    return type(value) if is_elementwise and type(value) in (int, float) else (type(value), value)
