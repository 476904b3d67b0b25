"""Refusals, which a program cannot catch and ignore, and the stand-ins for values that a stage cannot have."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn, override

from torch import Tensor

from pipeline.errors import UserError, first_line, problem_of
from pipeline.models.replay.errors import CannotCut
from pipeline.models.tensor_access import METADATA, function_name, tensors_in
from pipeline.torch_internals import DisableTorchFunctionSubclass

_failures: list[Exception] = []


class Refusal(UserError):
    """Something that --split would not do as one process does. Stages send the program this error's `args`."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason, remedy)
        self.reason = reason
        self.problem = f"--split: {reason}"
        self.remedy = remedy

    @staticmethod
    def of(error: UserError) -> Refusal:
        """Return an error as a refusal, without the remedy that only `fit` offers."""
        remedy = error.general_remedy if isinstance(error, CannotCut) else error.remedy
        return Refusal(reason_of(error), remedy)

    @override
    def __str__(self) -> str:
        return f"{self.problem}; {self.remedy}" if self.remedy else self.problem


def lasting[E: Exception](error: E) -> E:
    """Return an error that `raise_failure` raises again, since a loop may skip a batch on any exception."""
    _failures.append(error)
    return error


def refusal(text: str) -> Refusal:
    """Return the lasting error for something that would not be done as in one process."""
    return as_refusal(UserError(text))


def as_refusal(error: UserError) -> Refusal:
    """Return any error as a lasting refusal."""
    return lasting(Refusal.of(error))


def reason_of(error: Exception) -> str:
    """Return what a refusal or another error says, without its remedy."""
    return error.reason if isinstance(error, Refusal) else problem_of(error)


def describe_failure(error: BaseException) -> str:
    """Return why a trial has failed, in a few words."""
    return reason_of(error) if isinstance(error, UserError) else f"{type(error).__name__}: {first_line(error):.200}"


@contextmanager
def tentatively() -> Iterator[None]:
    """Context whose refusal is not raised again later, since the caller has a fallback."""
    count = len(_failures)
    try:
        yield
    except UserError:
        del _failures[count:]
        raise


def first_refusal() -> UserError | None:
    """Return the first lasting error, if it is a refusal."""
    return _failures[0] if _failures and isinstance(_failures[0], UserError) else None


def raise_failure() -> None:
    """Raise the first lasting error, if there was one."""
    if _failures:
        raise _failures[0]


class Unavailable:
    """Stands for an object that cannot be sent from one stage to another. Any use of it is refused, with `reason`."""

    __slots__ = ("reason",)
    in_forward = False  # a forward must not take another branch because `isinstance` is false for a stand-in

    def __init__(self, reason: str) -> None:
        self.reason = reason

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise refusal(self.reason)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        self._refuse()

    @property  # type: ignore[misc]
    @override
    def __class__(self) -> type:
        if Unavailable.in_forward:
            self._refuse()
        return Unavailable

    def __deepcopy__(self, memo: Any) -> Unavailable:
        return self

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        values = [*args, *(kwargs or {}).values()]
        items = [item for value in values if type(value) in (list, tuple) for item in value]
        next(value for value in (*values, *items) if type(value) is cls)._refuse()

    __call__ = __bool__ = __iter__ = __len__ = __getitem__ = __setitem__ = __contains__ = __float__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __lt__ = __gt__ = _refuse
    __eq__ = __hash__ = __reduce_ex__ = _refuse


class Absent(Tensor):
    """A placeholder for an earlier stage's result that has outlived its forward, as in an attribute of the model."""

    reason: str

    @classmethod
    @override
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function_name(function) not in METADATA and function_name(function) not in ("is_leaf", "requires_grad"):
            absent = next(tensor for tensor in tensors_in((args, kwargs)) if isinstance(tensor, Absent))
            raise refusal(absent.reason)
        with DisableTorchFunctionSubclass():
            return function(*args, **(kwargs or {}))


def make_absent(placeholder: Tensor, what: str) -> None:
    """Refuse all later reads of a placeholder for `what`."""
    placeholder.__class__ = Absent
    vars(placeholder)["reason"] = (
        f"the program reads {what}, which stays on another stage; return it from the model's forward method"
    )
