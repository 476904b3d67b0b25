"""Copy an optimiser together with its scheduler.

`copy.deepcopy` would copy the parameters too, and drop the hooks and the attributes of a subclass.
"""

import copy
import sys
from collections import OrderedDict, defaultdict
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.core import patches
from pipeline.errors import UserError
from pipeline.models.tensor_access import without_hooks

SCHEDULER_MARK = "_wrapped_by_lr_sched"  # attribute of the `step` that a scheduler has put on an optimiser object


def global_hook_tables() -> list[dict[int, Any]]:
    """Return torch's tables of the hooks that run before and after the step of every optimiser."""
    module = sys.modules["torch.optim.optimizer"]
    names = patches.GLOBAL_OPTIMIZER_HOOKS.attributes
    return [patches.GLOBAL_OPTIMIZER_HOOKS.original(module, name) for name in names]


def without_global_hooks() -> AbstractContextManager[None]:
    """Return a context in which a copy can step without running the hooks that all optimisers share."""
    return without_hooks(global_hook_tables())


def copy_optimizer(
    optimizer: Optimizer, scheduler: LRScheduler | None, *, fresh: bool = False
) -> tuple[Optimizer, LRScheduler | None]:
    """Return copies that share the parameter objects and hook functions with the originals, and nothing else.

    Args:
        fresh: leave out the state and the hooks.

    Raises:
        UserError: the optimiser or the scheduler cannot be copied.
    """
    cls = type(optimizer)
    attributes = dict(vars(optimizer))
    problem = f"{cls.__name__} cannot be copied for threaded workers"
    if "step" in attributes and not hasattr(attributes.pop("step"), SCHEDULER_MARK) and not fresh:
        raise UserError(f"{problem}, since its `step` was replaced; use a step hook, or remove --launcher threads")
    hooks = {name: attributes.pop(name) for name in list(attributes) if name.endswith("_hooks")}
    if fresh:
        attributes["state"] = defaultdict(dict)
    twin = object.__new__(cls)
    memo: dict[int, Any] = {
        id(parameter): parameter for group in optimizer.param_groups for parameter in group["params"]
    }
    memo[id(optimizer)] = twin
    try:
        attributes, scheduler = copy.deepcopy((attributes, scheduler), memo)
    except (TypeError, RuntimeError, copy.Error) as error:
        raise UserError(f"{problem} ({error}); remove --launcher threads") from None
    step = partial(cls.step, twin)
    patches.SCHEDULER_ORDER.mark(step, SCHEDULER_MARK, reader=LRScheduler.step)
    vars(twin).update(attributes, step=step)
    vars(twin).update({name: OrderedDict() if fresh else copy.copy(table) for name, table in hooks.items()})
    return twin, scheduler
