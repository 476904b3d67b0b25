"""Find the attributes through which one part of a forward passes values to another, or to the next forward.

Code outside the units runs on its own stage and again on every later stage, but not on earlier stages. A unit's code
runs on one stage only. So a cut must not separate a read of an attribute from the write that it depends on, unless the
reader's stage repeats that write.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn

from pipeline.core import patches
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.plan import END, Span


class Access(NamedTuple):
    """A read of an attribute, or an assignment to it.

    Attributes:
        unit: the unit that makes the access; None for code outside the units.
        is_repeated: whether later stages make this assignment too.
    """

    position: int
    unit: Unit | None
    is_write: bool = False
    is_repeated: bool = False


class AttributeWatch:
    """Records the accesses to the attributes with these full names.

    Args:
        place: returns the position of the forward, and the unit that is computing.
    """

    def __init__(self, model: nn.Module, names: Collection[str], place: Callable[[], tuple[int, Unit | None]]) -> None:
        modules = dict(model.named_modules())
        self._place = place
        homes = {name: name.rpartition(".") for name in names}
        self._names = {(id(modules[path]), key): name for name, (path, _, key) in homes.items() if path in modules}
        self.accesses = defaultdict[str, list[Access]](list)
        self.values: dict[str, Any] = {}  # the value that was last assigned to each attribute
        self._at_start = {
            name: vars(modules[path]).get(key) for name, (path, _, key) in homes.items() if path in modules
        }

    def is_put_back(self, name: str) -> bool:
        """Whether the forward has only wrapped a method temporarily, and so passes nothing to the next forward."""
        method = self._at_start.get(name)
        return callable(method) and self.values.get(name) is method

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record the accesses of the body, by overriding the attribute access of all modules."""
        if not self._names:
            yield
            return
        assign = nn.Module.__setattr__
        names = self._names

        def read(module: nn.Module, key: str) -> Any:
            if (id(module), key) in names:
                self.accesses[names[id(module), key]].append(Access(*self._place()))
            return object.__getattribute__(module, key)

        def write(module: nn.Module, key: str, value: Any) -> None:
            name = names.pop((id(module), key), None)  # the assignment itself looks the attribute up
            assign(module, key, value)
            if name is not None:
                names[id(module), key] = name
                self._note_write(name, module, value)

        with patches.ATTRIBUTE_ACCESS.applied(nn.Module, __getattribute__=read, __setattr__=write):
            yield

    def _note_write(self, name: str, module: nn.Module, value: Any) -> None:
        position, unit = self._place()
        travels = unit is not None and isinstance(value, Tensor) and any(part is module for part in unit.parts)
        may_be_hook = (
            unit is not None
            and module not in unit.parts
            and any(part._forward_hooks or part._forward_pre_hooks for part in unit.parts)
        )
        self.accesses[name].append(Access(position, unit, True, unit is None or travels or may_be_hook))
        self.values[name] = value


def dependencies(name: str, accesses: list[Access], *, is_put_back: bool = False) -> tuple[list[Span], bool]:
    """Return the spans that an attribute joins, and whether it carries a value between forwards outside one unit."""
    spans = []
    is_carried = False
    write = next((earlier for earlier in reversed(accesses) if earlier.is_write), None)
    from_before = True  # whether `write` belongs to the previous forward
    if write is not None:
        for access in accesses:
            if access.is_write:
                write = access
                from_before = False
            elif access.unit is None or (access.unit, access.position) != (write.unit, write.position):
                first, last = sorted((access.position, write.position))
                if not write.is_repeated:
                    stop = END if access.unit is None else last
                    spans.append(Span(first, stop, f"a layer assigns {name}, and other code reads it"))
                elif from_before and not is_put_back:
                    spans.append(Span(first, last, f"the forward pass carries {name} over to the next call"))
                    is_carried = True
    return spans, is_carried
