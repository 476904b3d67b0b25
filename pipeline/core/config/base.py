"""Base class of the configs."""

from __future__ import annotations

from dataclasses import dataclass

from pipeline.core.options.flags import flags_of
from pipeline.errors import UserError

TASKS = ("resnet", "bert")  # of the two scripts
FIT = "fit"  # the task of `heturun.fit`, whose caller supplies the model and the data


@dataclass(frozen=True, kw_only=True)
class Config:
    """A frozen group of related options, validated on construction.

    A subclass declares its options with `flag` and checks how they combine in `__post_init__`, which must call
    `super().__post_init__()`. A config that needs another's fields inherits from it. `None` means "not given": the
    property or module that uses the value chooses the default.

    Raises:
        UserError: a value is out of range, or two options conflict.
    """

    task: str = "resnet"

    def __post_init__(self) -> None:
        if self.task not in (*TASKS, FIT):
            raise UserError(f"--task {self.task}: choose from {', '.join(TASKS)}")
        for flag in flags_of(type(self)):
            flag.check(getattr(self, flag.field), self.task)
