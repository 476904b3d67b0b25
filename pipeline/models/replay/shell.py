"""The shell: the model as one stage sees it, in which only that stage's units compute and have their state."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.models.python_state import PythonState, Reachable
from pipeline.models.replay.intercept import Compute, Interceptor
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.released import FORWARD_DEVICE, Released, release
from pipeline.models.tensor_access import placeholder

_UNSET = object()


class Home(NamedTuple):
    """Where a module keeps a parameter or a persistent buffer, which may be None, and which a forward may replace."""

    name: str
    table: dict[str, Any]
    key: str
    is_buffer: bool

    @property
    def tensor(self) -> Any:
        return self.table[self.key] if self.key in self.table else None  # TorchScript has no `get`

    @property
    def identity(self) -> int | str:
        """A key that is the same for all homes of one tensor."""
        tensor = self.tensor
        return self.name if tensor is None else id(tensor)


def homes_of(model: nn.Module, prefix: str = "") -> Iterator[Home]:
    """Yield the home of every parameter and persistent buffer, under each of its full names."""
    for path, module in model.named_modules(prefix=prefix, remove_duplicate=False):
        for key, parameter in module._parameters.items():
            if parameter is not None:
                yield Home(f"{path}.{key}".lstrip("."), module._parameters, key, False)
        for key, _ in module._buffers.items():
            if key not in module._non_persistent_buffers_set:
                yield Home(f"{path}.{key}".lstrip("."), module._buffers, key, True)


class ModuleTree:
    """A module tree with its units and the homes of its state, shared by the shells of all stages in the tree."""

    def __init__(self, model: nn.Module, plan: Plan) -> None:
        self.model = model
        self.plan = plan

    @cached_property
    def interceptor(self) -> Interceptor:
        return Interceptor(self.model, self.plan.units)

    @cached_property
    def outer_modules(self) -> dict[str, nn.Module]:
        """Path -> module, for all modules that are not part of a unit."""
        inside = {id(part) for path in self.plan.units for part in self.model.get_submodule(path).modules()}
        return {
            path: module
            for path, module in self.model.named_modules(remove_duplicate=False)
            if id(module) not in inside
        }

    @cached_property
    def homes(self) -> dict[str, Home]:
        return {home.name: home for home in homes_of(self.model)}

    @cached_property
    def paths(self) -> dict[int, list[str]]:
        """The id of a module -> all of its paths, except those through a unit."""
        paths_by_id = defaultdict[int, list[str]](list)
        inside = {id(self.model.get_submodule(unit_path)) for unit_path in self.plan.units}

        def add(path: str, module: nn.Module) -> None:
            paths_by_id[id(module)].append(path)
            if id(module) in inside:
                return
            for name, child in module._modules.items():
                if child is not None:
                    add(f"{path}.{name}".lstrip("."), child)

        add("", self.model)
        return paths_by_id

    def names(self, block: int) -> list[str]:
        """Return the full names of all parameters and buffers that a block uses."""
        contents = self.plan.contents[block]
        parts = (
            named for path in contents.units for named in self.model.get_submodule(path).named_modules(prefix=path)
        )
        inside = (
            f"{path}.{key}" for path, part in parts for key, _ in (*part._parameters.items(), *part._buffers.items())
        )
        return [*inside, *contents.tensors]

    def identities(self, blocks: Collection[int]) -> set[int | str]:
        """Return the `Home.identity` of all state that these blocks use."""
        return {self.homes[name].identity for block in blocks for name in self.names(block) if name in self.homes}


class Shell:
    """The model as the stage that holds `blocks` sees it; with `blocks` None, the stage holds the whole model.

    Args:
        compute: runs the calls of the units that are held here.

    Attributes:
        held: the paths of the units that this stage holds.
    """

    def __init__(self, tree: ModuleTree, blocks: range | None, device: torch.device, compute: Compute) -> None:
        self.model = tree.model
        self.interceptor = tree.interceptor
        self.device = device
        self.compute = compute
        plan = tree.plan
        homes = tree.homes.values()
        self.held = set(plan.units if blocks is None else (path for n in blocks for path in plan.contents[n].units))
        local = {home.identity for home in homes} if blocks is None else tree.identities(blocks)
        self._parameters = {
            home.identity: home.name for home in homes if not (home.is_buffer or home.identity in local)
        }
        self._buffers = [(home, home.identity in local) for home in homes if home.is_buffer]
        self._foreign_buffers: dict[int, str] = {}
        self._scalars: dict[tuple[torch.dtype, bool], Tensor] = {}
        self._temporary = {} if blocks is None else plan.temporary
        self._code: dict[str, Any] | None = None
        self.buffers: dict[int, Tensor] = {}
        self._replaced: list[tuple[nn.Module, str, Any]] = []  # (module, attribute, its value before)

    def placeholder(self, shape: Any, dtype: torch.dtype, *, on_host: bool = False) -> Tensor:
        """Return a tensor of this shape that takes no memory."""
        if (dtype, on_host) not in self._scalars:
            self._scalars[dtype, on_host] = placeholder((), dtype, "cpu" if on_host else self.device)
        return self._scalars[dtype, on_host].expand(shape)

    def held_elsewhere(self, tensor: Tensor) -> str | None:
        """Return the name of a parameter or buffer that belongs to another stage, and None for any other tensor."""
        return self._parameters.get(id(tensor)) or self._foreign_buffers.get(id(tensor))

    @contextmanager
    def forward(self, loss: Any) -> Iterator[None]:
        """Context of one forward, after which no replayed value is left in another stage's state.

        It also sets `buffers`: id -> each persistent buffer at the start of the forward. Holding the buffers keeps
        their ids from being reused.
        """
        before = [(home, is_local, home.tensor) for home, is_local in self._buffers]
        self.buffers = {id(tensor): tensor for _, _, tensor in before if tensor is not None}
        self._foreign_buffers = {
            id(buffer): home.name for home, is_local, buffer in before if not is_local and buffer is not None
        }
        temporary = self._temporary_state(loss)
        token = FORWARD_DEVICE.set(self.device)
        try:
            yield
        except BaseException:  # the forward is abandoned
            if temporary is not None:
                temporary.restore(self._temporary.values())
            raise
        finally:
            FORWARD_DEVICE.reset(token)
            for home, is_local, tensor in before:
                if not is_local and home.tensor is not tensor:
                    home.table[home.key] = _after_replay(home, tensor)
            while self._replaced:
                module, name, value = self._replaced.pop()
                if value is _UNSET:
                    vars(module).pop(name, None)
                else:
                    vars(module)[name] = value
            self.buffers = {}

    def restore_afterwards(self, module: nn.Module, name: str) -> None:
        """Restore an attribute's current value when the forward ends; a replayed unit is about to set it."""
        self._replaced.append((module, name, vars(module).get(name, _UNSET)))

    def _temporary_state(self, loss: Any) -> PythonState | None:
        if not self._temporary:
            return None
        if self._code is None:
            holders = Reachable(self.model, {"loss": loss}).holders
            self._temporary = {name: entry for name, entry in self._temporary.items() if entry[0] in holders}
            self._code = {name: holders[name] for name, _ in self._temporary.values()}
        return PythonState(self._code)


def _after_replay(home: Home, before: Tensor | None) -> Tensor | None:
    """Return the tensor to keep for another stage's buffer after replayed code has assigned to the buffer."""
    now = home.tensor
    if now is None or not (before is None or (isinstance(before, Released) and before.shape != now.shape)):
        return None if now is None else before
    return release(torch.empty(now.shape, dtype=now.dtype, device="meta"), f"{home.name} is on another stage")
