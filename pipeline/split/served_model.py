"""A serving stage's share of one model."""

import gc
import random
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any, override

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from pipeline.core.program_code import installed_package, program_packages
from pipeline.errors import UserError
from pipeline.models.checksums import fast_checksum
from pipeline.models.dtypes import dtype_name
from pipeline.models.global_rng import kept_generators
from pipeline.models.nested import Node
from pipeline.models.python_state import PythonState, Reachable, Variable, contents_of
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.released import release
from pipeline.split.attributes import LARGE_BYTES, Attributes, Changes, is_hook_table
from pipeline.split.division import Division
from pipeline.split.failures import Undo, describe_error
from pipeline.split.forward import Call, StageForward
from pipeline.split.guide import unpack_guide
from pipeline.split.link import CPU, EFFECTS, Link, Parcel, has_own_class
from pipeline.split.modes import Modes, generator_state, pack_generators, set_generators
from pipeline.split.muting import muted
from pipeline.split.refusal import Refusal, Unavailable, describe_failure, refusal, tentatively
from pipeline.split.stage_trial import try_later_call, unpack_inputs
from pipeline.torch_internals import DisableTorchFunction

_STAYS = "the program reads {name}, which stays on another stage; return it from the model's forward method"


class Kept:
    """What a serving stage keeps for the program.

    Attributes:
        objects: tensors and graphs, by the numbers of their handles.
        received, reply: the tensors of the present commands, and of the present answer.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self._numbers = count(-1, -1)
        self.objects: dict[int, Any] = {}
        self.received = link.parcel()
        self.reply = link.parcel()

    def tensor(self, node: Node) -> Any:
        return self.objects[node[1]] if node[0] == "handle" else self.received.take(node)

    def as_remote(self, tensor: Any) -> Node:
        """Keep a tensor, and return its description."""
        if tensor.layout is not torch.strided:
            raise refusal("a sparse gradient or result cannot be fetched from another stage; set sparse=False")
        number = next(self._numbers)
        self.objects[number] = tensor
        on_host = tensor.is_cpu and self._link.device != CPU
        layout = [dtype_name(tensor.dtype), tensor.shape, tensor.stride(), tensor.storage_offset(), on_host]
        return ["remote", number, layout]


class ServedModel:
    """Keeps this stage's share of a model, and frees the rest. Each public method is a command of the program's stage.

    Args:
        tensors: the tensors that all stages identify by position in this mapping; None for each that this stage lacks.
    """

    def __init__(self, link: Link, kept: Kept, division: Division, tensors: Mapping[str, Tensor | None]) -> None:
        self._link = link
        self._kept = kept
        self._device = link.device
        self._division = division
        self._undo: Undo | None = None
        torch.clear_autocast_cache()  # the cache refers to the weights
        self._named = list(tensors.values())
        self._positions = {id(tensor): position for position, tensor in enumerate(self._named) if tensor is not None}
        for name, tensor in tensors.items():
            if tensor is not None and division.stage not in division.users(tensor):
                release(tensor, f"{name} is on another stage", self._device)
        division.move_to(self._device)
        self._shell = division.shell(self._device, self._compute)
        self._attributes = Attributes(division.model)
        self._caches = _caches_of_packages(self._attributes.holders)
        self._changed_by_forwards: set[str] = set()
        self._written_by_backward: set[int] = set()  # positions in `_named`
        self._copies = {  # names of the tensors that the program has copies of, by position
            position: name
            for position, (name, tensor) in enumerate(tensors.items())
            if tensor is not None
            and not (tensor.is_meta or tensor.is_inference())
            and division.server_of(tensor) is None
        }
        self._find_outside()
        gc.collect()
        division.tune_malloc(self._device)

    def checksums(self) -> list[int | None]:
        return [None if tensor is None or tensor.is_meta else fast_checksum(tensor) for tensor in self._named]

    def hand_over(self, positions: list[int]) -> list[Node]:
        return [self._kept.as_remote(self._named[position]) for position in positions]

    def _tensor(self, node: Node) -> Any:
        return self._named[node[1]] if node[0] == "named" else self._kept.tensor(node)

    def overwrite(self, position: int, node: Node) -> None:
        tensor = self._named[position]
        if tensor is None:
            return
        value = self._kept.received.take(node, tensor.device)
        if (value.shape, value.dtype) == (tensor.shape, tensor.dtype) and all(tensor.stride()):
            tensor.data.copy_(value)
        else:
            tensor.data = value

    def gradients(self) -> Node:
        """Hand over what the backwards have added to each gradient since the last time."""
        handed = []
        for position, weight in enumerate(self._named):  # a plain tensor in an attribute may be trained too
            if weight is not None and not weight.is_meta and weight.is_leaf and weight.grad is not None:
                handed.append([position, self._kept.as_remote(weight.grad)])
                weight.grad = None
        return handed

    # --- the model's state

    def change(self, packed: Node) -> None:
        if self._attributes.accept(self._attributes.unpack(packed, self._tensor)):
            self._find_outside()

    def set_trained(self, flags: list[bool]) -> None:
        with DisableTorchFunction():
            for tensor, flag in zip(self._named, flags, strict=True):
                if tensor is not None and tensor.is_leaf and tensor.requires_grad != flag:
                    tensor.requires_grad = flag

    def count_writes(self, positions: list[int]) -> None:
        """Increment the versions of weights that the program has written to, so a layer can detect a stale cache."""
        weights = [self._named[position] for position in positions]
        increment_version([weight for weight in weights if weight is not None])

    def _find_outside(self) -> None:
        self._outside = {
            name: holder
            for name, holder in self._attributes.holders.items()
            if not (self._division.owners(name) or name in self._attributes.of_process or name in self._caches)
        }

    # --- calls

    def forward(self, options: list[Any], message: Node, parcel: Parcel) -> Node:
        """Return the message for the next stage, given the message from the previous stage."""
        number, modes, sends_all, may_undo = options
        self._undo = Undo(self._attributes, self._device) if may_undo else None
        if "refusal" in message:
            return message
        try:
            with tentatively():
                return self._forward(number, modes, sends_all, message, parcel)
        except UserError as error:
            return {"refusal": list(Refusal.of(error).args), "effects": message["effects"]}

    def try_call(self, nodes: list[Node], modes: list[Any], sends_all: bool, layers: Node) -> Node:
        """Return the `Results` of a trial of this stage's part of a call, or why it has failed."""
        division = self._division
        inputs = unpack_inputs(nodes, self._kept.received)
        guide = unpack_guide(layers, self._kept.received)
        try:
            with tentatively(), muted(), kept_generators(self._device), _drawing_only_with_torch():
                trial = try_later_call(
                    division, self._attributes, division.stage, inputs, Modes(*modes), sends_all, guide
                )
        except Exception as error:  # the real call shows whether the model is at fault
            return describe_failure(error)
        return trial.results

    def undo_forward(self) -> None:
        assert self._undo is not None
        self._undo.restore()
        self._find_outside()

    def _forward(self, number: int, modes: list[Any], sends_all: bool, message: Node, parcel: Parcel) -> Node:
        division = self._division
        set_generators(self._device, message["generators"], parcel)
        error = message["error"]
        self._run = _ServedForward(
            self._shell, division.plan, division.blocks, sends_all=sends_all, has_failed=bool(error)
        )
        with Modes(*modes).applied(self._device), muted(), _drawing_only_with_torch():
            tensors = zip(message["tensors"], message["have_graphs"], strict=True)
            received = [parcel.take(node).requires_grad_(has_graph) for node, has_graph in tensors]
            inputs = tuple(tensor.clone() if tensor.requires_grad else tensor for tensor in received)
            try:
                outputs = self._run.run(division.batches, inputs)
            finally:
                Unavailable.in_forward = False
        if self._run.error is not None:
            error = error or describe_error(self._run.error, division.stage)
            traceback.clear_frames(self._run.error.__traceback__)  # the frames hold the activations
        with_graphs = [tensor for tensor in outputs if tensor.requires_grad and Modes(*modes).grad and not error]
        if with_graphs:
            self._kept.objects[number] = [tensor for tensor in received if tensor.requires_grad], with_graphs
        tape, *tensors_to_send = outputs
        return {
            "tensors": [self._kept.reply.add_on_host(tape), *map(self._kept.reply.add, tensors_to_send)],
            "have_graphs": [tensor.requires_grad and bool(with_graphs) for tensor in outputs],
            "generators": pack_generators(self._device, self._kept.reply),
            "graphs": [*message["graphs"], bool(with_graphs)],
            "effects": [*message["effects"], *self._send_effects()],
            "error": error,
        }

    def _compute(self, unit: Unit, call: Callable[[], Any]) -> Any:
        """Compute a unit, which must not change what the program and the later stages have their own copies of."""
        before = PythonState(self._outside | self._run.arguments)
        with muted(False):  # unlike the code between the layers, a unit runs only here
            result = call()
        for name in before.changes():
            raise refusal(
                f"{unit.path} or one of its hooks changes {name}, which the program would not see, since that layer is "
                f"on stage {self._link.stage}; return the value from the model's forward method"
            )
        return result

    def _send_effects(self) -> list[int]:
        """Tell the program what this stage's layers have changed; return [this stage] if there is anything."""
        link = self._link
        changes = self._attributes.changes()
        of_layers = {
            name: place
            for name, place in changes.items()
            if link.stage in self._division.owners(name) and not is_hook_table(place[0])
        }
        parcel = link.parcel()
        effects = {
            "attributes": self._attributes.pack(of_layers, partial(self._for_program, parcel), _STAYS),
            "inputs": [[index, parcel.add(tensor)] for index, tensor in self._run.written_inputs().items()],
        }
        vars(self._run).clear()
        self._changed_by_forwards |= changes.keys()
        if self._attributes.accept(changes):
            self._find_outside()
        if not (of_layers or parcel.blobs):
            return []
        link.send(link.last, EFFECTS, {"result": effects}, parcel)
        return [link.stage]

    # --- backwards

    @contextmanager
    def watching_backward(self, *, is_awaited: bool) -> Iterator[None]:
        """Context of a backward, which must change no state unless the program waits for `effects_of_backward`."""
        generators = generator_state(self._device), _other_generators()
        stamps = self._stamps(by_value=is_awaited)
        try:
            yield
        except RuntimeError as error:
            if "through the graph a second time" not in str(error):
                raise
            raise refusal(
                f"a layer on stage {self._link.stage} carries state that requires gradients from one call of the model "
                "to the next, but each call has its own backward pass on that stage; pass the state as an argument and "
                "a result of the model, or detach it"
            ) from error
        if (generator_state(self._device), _other_generators()) != generators:
            raise refusal(
                f"a backward pass draws random numbers on stage {self._link.stage}, which would differ from a "
                "single-process run; draw them in the forward pass, and save them for the backward pass"
            )
        written = {
            position for position, stamp in self._stamps(by_value=is_awaited).items() if stamp != stamps[position]
        }
        if is_awaited:
            self._written_by_backward |= written
            return
        # A checkpoint's recomputation repeats the changes of a forward. They are sent with the next forward.
        changed = self._changes_of_backward().keys() - self._changed_by_forwards
        for name in (*changed, *map(self._copies.__getitem__, written)):
            raise refusal(
                f"a backward pass changes {name} on stage {self._link.stage}, but the first backward pass did not, so "
                "heturun stopped synchronising such changes; change it in every backward pass, including the first"
            )

    def _stamps(self, *, by_value: bool) -> dict[int, int]:
        """Return stamps that reveal a write to each copied tensor; with `by_value`, even a write through `.data`."""
        stamps = {}
        with DisableTorchFunction():
            for position in self._copies:
                tensor: Any = self._named[position]
                is_compared = by_value and not isinstance(tensor, nn.Parameter) and tensor.nbytes < LARGE_BYTES
                stamps[position] = fast_checksum(tensor) if is_compared else tensor._version
        return stamps

    def _changes_of_backward(self) -> Changes:
        attributes = self._attributes
        changes = {}
        for name, (holder_name, key) in attributes.changes().items():
            if holder_name in attributes.of_process or holder_name in self._caches or is_hook_table(holder_name):
                continue
            value = attributes.value(holder_name, key)
            if not (issubclass(type(value), Tensor) and value.grad_fn is not None):  # such tensors stay here anyway
                changes[name] = holder_name, key
        return changes

    def effects_of_backward(self) -> Node:
        """Return what the backwards have changed since the last time; None if nothing."""
        changes = self._changes_of_backward()
        written: list[Any] = [(position, self._named[position]) for position in sorted(self._written_by_backward)]
        self._written_by_backward.clear()
        if not (changes or written):
            return None
        reply = self._kept.reply
        effects = {
            "attributes": self._attributes.pack(changes, partial(self._for_program, reply), _STAYS),
            "tensors": [[position, reply.add(tensor)] for position, tensor in written],
        }
        if self._attributes.accept(self._attributes.changes()):
            self._find_outside()
        return effects

    def _for_program(self, parcel: Parcel, tensor: Tensor) -> Node:
        if has_own_class(tensor) and id(tensor) not in self._positions:
            return parcel.add(tensor)
        return ["named", self._positions[id(tensor)]] if id(tensor) in self._positions else self._kept.as_remote(tensor)


class _ServedForward(StageForward):
    """A serving stage's forward; also finds the containers among the model's arguments."""

    @override
    def before_model(self, call: Call) -> None:
        self.arguments = Reachable(None, {"an argument": call}, functions=False).holders
        Unavailable.in_forward = True


@contextmanager
def _drawing_only_with_torch() -> Iterator[None]:
    before = _other_generators()
    yield
    if _other_generators() != before:
        raise refusal("the model's forward pass uses Python's or NumPy's random generator; use torch's generator")


def _other_generators() -> tuple[Any, ...]:
    _, words, *position = np.random.get_state()
    return random.getstate(), np.asarray(words).tobytes(), position


def _caches_of_packages(holders: Mapping[str, Any]) -> set[str]:
    """Return the names of the caches and flags among the globals of installed packages of layers.

    Such a package counts as the program's, but may be a library whose layers fill caches, or warn only once.
    """
    packages = program_packages()
    caches = set()
    for holder in holders.values():
        is_global = type(holder) is Variable and isinstance(holder.owner, dict)
        if is_global and installed_package(str(holder.owner.get("__file__"))) in packages:
            for value in contents_of(holder):
                if value is None or type(value) is bool:
                    caches.add(id(holder))
                elif isinstance(value, dict | set) and not any(type(key) is str for key in value):
                    caches.add(id(value))
    return {name for name, holder in holders.items() if id(holder) in caches}
