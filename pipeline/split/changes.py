"""What the program has changed in its model since the last call, and how that reaches the serving stages."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.checksums import fast_checksum
from pipeline.models.mapped.memory import is_mapped
from pipeline.models.nested import SCALARS, Node
from pipeline.models.tensor_access import hook_tables
from pipeline.split.attributes import LARGE_BYTES, Attributes, Changes
from pipeline.split.division import Division
from pipeline.split.failures import Undo
from pipeline.split.link import EFFECTS, NotSendable, Parcel
from pipeline.split.operations import Operations
from pipeline.split.refusal import Absent, refusal
from pipeline.split.remote import Remote, fetch, received_remote, stage_of
from pipeline.torch_internals import DisableTorchFunction

_UNSENT = "the program has changed {name} since the model's first call, and the other stages cannot apply that change"

Stamps = list[tuple[str, Tensor, object]]  # a tensor's name, the tensor, and a value that changes on a write


class Changed(NamedTuple):
    """The entries of containers that differ, the tensors that were written to, and whether a weight was (un)frozen."""

    entries: Changes
    tensors: list[Tensor]
    is_frozen_anew: bool

    def __bool__(self) -> bool:
        return bool(self.entries or self.tensors or self.is_frozen_anew)


def trained_flags(tensors: Iterable[Tensor]) -> list[bool]:
    with DisableTorchFunction():
        return [tensor.requires_grad and tensor.is_leaf for tensor in tensors]


def gradient_hook_refusal(name: str) -> UserError:
    return refusal(f"{name} has a gradient hook, but is on another stage; modify its .grad after the backward pass")


def _shared_by_backwards(name: str) -> UserError:
    return refusal(f"{name} is modified by backward passes on several stages; use a separate attribute per layer")


class Agreement:
    """The state of the program's model as the serving stages know it.

    Args:
        tensors: the tensors that all stages identify by their position in this mapping.

    Attributes:
        is_as_traced: no switch outside the units has changed, so a forward needs what it needed in the trace.
    """

    def __init__(self, division: Division, operations: Operations, tensors: Mapping[str, Tensor]) -> None:
        self._division = division
        self._operations = operations
        self._servers = operations.servers
        self.attributes = Attributes(division.model)
        self.tensors = list(tensors.values())
        self._positions = {id(tensor): position for position, tensor in enumerate(self.tensors)}
        self._trained = trained_flags(self.tensors)
        modules = division.model.modules()
        self._structure = {id(table) for module in modules for table in (module._parameters, module._modules)}
        self.is_as_traced = True
        self._copied: dict[int, tuple[Tensor, object]] = {}  # tensors with copies on serving stages, and checksums
        self._members: set[int] = set()
        self._watched: set[int] = set()
        self._weights = {  # the weights that a serving stage has, by position
            position: tensor
            for position, tensor in enumerate(self.tensors)
            if isinstance(tensor, nn.Parameter)
            and not tensor.is_inference()
            and division.users(tensor) != {division.last}
        }
        self._versions = self._versions_of_weights()
        self._find_copied()

    def _versions_of_weights(self) -> dict[int, int]:
        with DisableTorchFunction():
            return {position: weight._version for position, weight in self._weights.items()}

    def send_versions(self) -> None:
        """Tell the stages which weights autograd counts as changed. Their own operators count no writes."""
        versions = self._versions_of_weights()
        if versions != self._versions:
            positions = [position for position, version in versions.items() if version != self._versions[position]]
            for stage in self._servers.stages:
                self.post(stage, "count_writes", positions)
            self._versions = versions

    def _find_copied(self) -> None:
        division = self._division
        members = set(map(id, division.state()))
        self._operations.model_tensors -= self._members  # the tensors of other models remain
        self._operations.watched_tensors -= self._watched
        self._members = members
        self.local_tensors = []
        copied = {}
        for key, (name, tensor) in self.attributes.tensors.items():
            if isinstance(tensor, Remote | Absent) or tensor.grad_fn is not None or tensor.is_meta:
                continue
            if key in members or type(tensor) is Tensor:  # a waiting backward may need any of these tensors
                self.local_tensors.append(tensor)
            owners = division.users(tensor) if isinstance(tensor, nn.Parameter) else division.owners(name)
            if owners != {division.last} and division.users(tensor) != {division.last}:
                copied[key] = self._copied.get(key) or (tensor, self._checksum(tensor))
        self._copied = copied
        self._watched = members | set(map(id, self.local_tensors))
        self._operations.model_tensors |= members
        self._operations.watched_tensors |= self._watched

    def _checksum(self, tensor: Tensor) -> object:
        """Return a value that changes on a write. Outside the model, weights and large tensors give their version."""
        is_gpu_buffer = type(tensor) is Tensor and tensor.is_cuda and id(tensor) in self._members
        if is_gpu_buffer and not (tensor.requires_grad or tensor.is_inference() or self._operations.data_aliases):
            return tensor._version, self._operations.data_uses[id(tensor)]  # a checksum would wait for the GPU
        is_small = type(tensor) is Tensor and tensor.numel() * tensor.itemsize < LARGE_BYTES
        if id(tensor) in self._members or is_small:
            return fast_checksum(tensor)
        return 0 if tensor.is_inference() else tensor._version

    def stamps(self) -> Stamps:
        """Return stamps that reveal a write to this stage's tensors, even through a view or a NumPy array."""
        return [(self.attributes.tensors[id(tensor)][0], tensor, self._stamp(tensor)) for tensor in self.local_tensors]

    def _stamp(self, tensor: Tensor) -> object:
        version = 0 if tensor.is_inference() else tensor._version
        is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
        if not is_plain or tensor.nbytes >= LARGE_BYTES:
            return version
        # The memory of a NumPy array cannot be resized. A `.data` of the model's own tensors is known; see `_Data`.
        may_have_array = tensor.is_cpu and not tensor.untyped_storage().resizable() and not is_mapped(tensor.data)
        return fast_checksum(tensor) if may_have_array or id(tensor) not in self._members else version

    def check_unwritten(self, stamps: Stamps) -> None:
        """Refuse if a tensor has changed while a backward was waiting."""
        for name, tensor, stamp in stamps:
            if self._stamp(tensor) != stamp:
                raise refusal(
                    f"the program has written to {name} through a view or an array, while a backward pass was deferred "
                    "until the model's next call; write to the tensor directly"
                )

    def check_unhooked(self) -> None:
        """Refuse a hook that would see only this stage's part of a gradient, for example on a tied weight."""
        for key, (tensor, _) in self._copied.items():
            if any(hook_tables(tensor)):
                raise gradient_hook_refusal(self.attributes.tensors[key][0])

    def check_structure(self, entries: Changes) -> None:
        """Refuse changes that give the model other layers or parameters. An entry that is None does not count."""
        for name, (holder_name, key) in entries.items():
            holder = self.attributes.holders[holder_name]
            if id(holder) not in self._structure:
                continue
            if holder.get(key) is not self.attributes.agreed.before(holder_name).get(key):
                raise refusal(
                    f"the program has replaced, added or removed {name} since the model's first call; "
                    "make this change before the first call"
                )

    def changed(self, *, weights: bool = True) -> Changed:
        """Look for changes; `weights=False`, as after a forward, skips the values of tied weights."""
        entries = self.attributes.changes()
        if weights:
            self.check_structure(entries)
        written = []
        for key, (tensor, checksum) in self._copied.items():
            if weights or not isinstance(tensor, nn.Parameter):
                now = None if isinstance(tensor, Remote) else self._checksum(tensor)
                if now != checksum:
                    written.append(tensor)
                    self._copied[key] = tensor, now
        is_frozen_anew = weights and trained_flags(self.tensors) != self._trained
        return Changed(entries, written, is_frozen_anew)

    def send(self, changed: Changed) -> None:
        """Bring the serving stages up to date."""
        servers = self._servers
        entries = dict(changed.entries)
        for tensor in changed.tensors:
            if id(tensor) in self._positions:
                self.overwrite(tensor)
            else:
                entries |= self.attributes.places_of(tensor)
        for name, place in entries.items():
            self._check_entry(name, *place)
        for stage in servers.stages:
            needed = {name: place for name, place in entries.items() if self._is_for(stage, name)}
            with servers.link.lock:
                if needed:
                    self.post(stage, "change", self.attributes.pack(needed, partial(self._node, stage), _UNSENT))
            if changed.is_frozen_anew:
                self.post(stage, "set_trained", trained_flags(self.tensors))
        self._trained = trained_flags(self.tensors)
        if self.attributes.accept(entries):
            self._find_copied()

    def post(self, stage: int, *command: Any) -> None:
        """Queue a command for this model's `ServedModel`."""
        self._servers.post(stage, "of_model", self._division.number, *command)

    def undo_forward(self, undo: Undo) -> None:
        """Give the model on all stages its state from before the last forward."""
        for stage in self._servers.stages:
            self._servers.ask(stage, "of_model", self._division.number, "undo_forward")
        undo.restore()
        self._find_copied()

    def overwrite(self, tensor: Tensor) -> None:
        """Send a tensor's values to the serving stages that have a copy."""
        servers = self._servers
        for stage in self._division.users(tensor) - {self._division.last}:
            with servers.link.lock:
                node = servers.parcels[stage].add(fetch([tensor])[0])
                self.post(stage, "overwrite", self._positions[id(tensor)], node)

    def _check_entry(self, name: str, holder_name: str, key: Any) -> None:
        holder = self.attributes.holders[holder_name]
        value = self.attributes.value(holder_name, key)
        owners = self._division.owners(name)
        if not owners and key != "training" and (value is None or type(value) is bool):
            self.is_as_traced = False
        if name in self._division.tree.homes and isinstance(value, Tensor):  # a buffer lives on its stage alone
            stage = None if self._division.last in owners else min(owners)
            if stage_of(value) != stage:
                local = fetch([value])[0].clone() if isinstance(value, Remote) else value
                holder[key] = local if stage is None else self._operations.adopt(local, stage, holder_name, name)

    def _is_for(self, stage: int, name: str) -> bool:
        return name not in self._division.tree.homes or stage in self._division.owners(name)

    def _node(self, stage: int, tensor: Tensor) -> Node:
        if stage_of(tensor) == stage:
            return ["handle", tensor._handle.number]  # type: ignore[attr-defined]
        if id(tensor) in self._positions:
            return ["named", self._positions[id(tensor)]]
        if isinstance(tensor, Absent):
            return ["unavailable", tensor.reason]
        if tensor.requires_grad:  # a copy would keep its gradient
            raise NotSendable
        return self._servers.parcels[stage].add(fetch([tensor])[0])

    def after_forward(self, stages_with_effects: list[int]) -> list[tuple[int, Tensor]]:
        """Accept what a forward has changed here and on these stages; return the inputs that the stages wrote to."""
        changed = self.changed(weights=False).entries
        changed_here = dict(changed)
        written = []
        messages = {stage: self._servers.receive(stage, EFFECTS) for stage in stages_with_effects}
        for stage, (effects, parcel) in messages.items():
            entries, values = effects["attributes"]
            for name, _, _, index in entries:
                if name not in changed_here or index is None:
                    continue
                value = self.attributes.value(*changed_here[name])
                if type(value) in SCALARS and value != values[index]:
                    raise refusal(f"{name} is modified by layers on several stages; use one attribute per layer")
            on_tensor = partial(self._received, stage, parcel)
            changed = {**changed, **self.attributes.unpack(effects["attributes"], on_tensor, skip=changed_here)}
            written += [(index, parcel.take(node)) for index, node in effects["inputs"]]
        if self.attributes.accept(changed):
            self._find_copied()
        return written

    def after_backward(self, stages: Iterable[int]) -> bool:
        """Wait for these stages' backwards, and send their changes to all other stages; return whether any exist."""
        ask = self._servers.ask
        answers = {stage: ask(stage, "of_model", self._division.number, "effects_of_backward") for stage in stages}
        if not any(effects for effects, _ in answers.values()):
            return False
        changed_here = self.changed(weights=False)
        to_send = dict(changed_here.entries)
        received: dict[str, tuple[str, Any]] = {}
        written = {id(tensor): tensor for tensor in changed_here.tensors}
        for stage, (effects, parcel) in answers.items():
            if effects is None:
                continue
            entries = self.attributes.unpack(effects["attributes"], partial(self._received, stage, parcel))
            for name, place in entries.items():
                if name in to_send or name in received:
                    raise _shared_by_backwards(name)
                if self._division.owners(name) != {stage}:
                    to_send[name] = place
            received |= entries
            for position, node in effects["tensors"]:
                tensor = self.tensors[position]
                if id(tensor) in written:
                    raise _shared_by_backwards(self.attributes.tensors[id(tensor)][0].strip())
                written[id(tensor)] = tensor
                tensor.data.copy_(parcel.take(node))
        self.changed(weights=False)  # records the new checksums
        self.send(Changed(to_send, list(written.values()), is_frozen_anew=False))
        if self.attributes.accept(received):
            self._find_copied()
        return True

    def _received(self, stage: int, parcel: Parcel, node: Node) -> Tensor:
        if node[0] == "value":
            return parcel.take(node)
        return self.tensors[node[1]] if node[0] == "named" else received_remote(self._servers, stage, node)
