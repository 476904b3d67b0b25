"""Replace attributes of other libraries, after checking that they exist. `patches.py` declares all such changes."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any, Self, override

from pipeline.core.tested_versions import missing_name

_used: set[Patch] = set()


class NonMethod(partial[Any]):
    """Replaces a built-in function; like that, it does not become a method when a class keeps it."""

    @override
    def __get__(self, *_: Any) -> Self:
        return self


@dataclass(frozen=True, eq=False)
class Patch:
    """A change to the modules, classes or objects of another library.

    Attributes:
        library: the name under which the library is imported.
        targets: the attributes, separated by spaces, each as `Owner.attribute`. The owner is only for the reader.
        reason: why heturun cannot do without the change.
        assigned_in: the files under `pipeline/` that assign the attributes themselves, instead of calling `set` or
            `applied`. This is meant for frequent calls, computed names (`Owner.*`) and objects of C++ classes.
            Those files call `check` or `note` instead.
    """

    library: str
    targets: str
    reason: str
    assigned_in: str = ""

    @property
    def attributes(self) -> list[str]:
        return [target.rpartition(".")[2] for target in self.targets.split()]

    @property
    def has_been_used(self) -> bool:
        """Whether this process has applied the patch, permanently or temporarily."""
        return self in _used

    def note(self) -> None:
        """Record that the patch is being applied."""
        _used.add(self)

    def check(self, owner: object, *names: str) -> None:
        """Raise `UserError` if `owner` lacks one of these attributes; setting it would have no effect."""
        self.note()
        declared = self.attributes
        for name in names:
            assert name in declared, f"{name} is not among {self.targets}"
            # The class comes first, so that no property is evaluated.
            if hasattr(type(owner), name) or hasattr(owner, name):
                continue
            raise missing_name(self.library, self.targets.split()[declared.index(name)])

    def original(self, owner: object, name: str) -> Any:
        """Return the original value of an attribute, for its replacement to call."""
        self.check(owner, name)
        return getattr(owner, name)

    def set(self, owner: object, /, **values: Any) -> None:
        """Give a module, class or object these attributes permanently."""
        self.check(owner, *values)
        for name, value in values.items():
            _assign(owner, name, value)

    def mark(self, owner: object, name: str, *, reader: Callable[..., Any]) -> None:
        """Set a flag that exists only once it is set, if the library's function `reader` still looks for it."""
        assert name in self.attributes, f"{name} is not among {self.targets}"
        code = inspect.unwrap(reader).__code__
        if name in (*code.co_names, *code.co_consts):
            self.note()
            vars(owner)[name] = True

    @contextmanager
    def applied(self, owner: object, /, **values: Any) -> Iterator[None]:
        """Give a module, class or object these attributes in the body."""
        self.check(owner, *values)
        with ExitStack() as undo:
            for name, value in values.items():
                restore = _restorer(owner, name)
                _assign(owner, name, value)
                undo.callback(restore)
            yield


def _assign(owner: object, name: str, value: Any) -> None:
    if isinstance(owner, type | ModuleType) or _is_property(owner, name):
        setattr(owner, name, value)
    else:  # the owner's `__setattr__` may register, forward or refuse the value
        vars(owner)[name] = value


def _restorer(owner: object, name: str) -> Callable[[], object]:
    """Return a function that puts an attribute back as it is now."""
    if _is_property(owner, name):
        return partial(setattr, owner, name, getattr(owner, name))
    if name in vars(owner):
        return partial(_assign, owner, name, vars(owner)[name])
    if isinstance(owner, type):
        return partial(delattr, owner, name)
    return partial(vars(owner).pop, name)


def _is_property(owner: object, name: str) -> bool:
    return inspect.isdatadescriptor(getattr(type(owner), name, None))
