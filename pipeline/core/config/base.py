"""Base class of the configs."""

from collections.abc import Iterable
from dataclasses import dataclass

from pipeline.core.options.flags import Flag, flags_of
from pipeline.errors import UserError

TASKS = ("resnet", "bert")  # the tasks of the two training scripts
FIT = "fit"  # the task of `heturun.fit`, whose caller supplies the model and the data


@dataclass(frozen=True, kw_only=True)
class Config:
    """A frozen group of related options, validated on construction.

    A subclass declares its options, and their dependencies, with `flag`. It checks anything else in `__post_init__`,
    which must call `super().__post_init__()`; an error there lists the `options` of a conflict that
    `pipeline.precedence` may settle. A config that needs another's fields inherits from it. `None` means "not given":
    the property or module that uses the value chooses the default.

    Raises:
        UserError: a value is out of range, or two options conflict.
    """

    task: str = "resnet"

    def __post_init__(self) -> None:
        if self.task not in (*TASKS, FIT):
            raise UserError(f"--task {self.task}: choose from {', '.join(TASKS)}")
        for flag in flags_of(type(self)):
            flag.check(getattr(self, flag.field), self.task)
        self._check_needs(flags_of(type(self)))

    def _check_needs(self, flags: Iterable[Flag]) -> None:
        for flag in flags:
            others = {need.field: getattr(self, need.field) for need in flag.needs if hasattr(self, need.field)}
            for error in flag.unmet_needs(getattr(self, flag.field), others):
                raise error
