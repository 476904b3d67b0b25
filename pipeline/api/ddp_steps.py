"""Watches the optimisers of a program that has a `ShareSampler`, and warns if the ranks' learning rates differ."""

import json
import os
import weakref
from collections.abc import Sequence
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from pipeline.core.log import get_logger
from pipeline.torch_internals import default_store, without_dynamo

logger = get_logger(__name__)

# Values that programs derive from the batch size. A warm-up may start all ranks at one rate, but keeps `initial_lr`.
COMPARED = {"lr": "learning rate", "initial_lr": "initial learning rate", "weight_decay": "weight decay"}


class Sampler(Protocol):
    """What the watch needs of a `ShareSampler`."""

    passes: int

    @property
    def is_unequal(self) -> bool: ...

    def check_step(self, samplers: Sequence[Any], *, is_resumed: bool) -> None: ...


def values_of_ranks(key: str, value: Any) -> list[Any]:
    """Put a JSON value in the store. Return all ranks' values on the last rank to do so, and [] on the other ranks.

    A rank's nth call with a key is matched with the other ranks' nth. The store counts the calls, since a process can
    outlive its process group.
    No rank waits, so no rank hangs if another never calls this function.
    """
    if not dist.is_initialized():
        return []
    store = default_store()
    # torchrun's store may still hold the keys of an earlier attempt. A change of hosts does not count as a restart.
    # Each host counts its own restarts. If the counts differ, the keys do too, and nothing is compared.
    prefix = f"heturun/{key}/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}/{dist.get_world_size()}"
    try:
        call = store.add(f"{prefix}/calls/{dist.get_rank()}", 1)
        keys = [f"{prefix}/{call}/{rank}" for rank in range(dist.get_world_size())]
        store.set(keys[dist.get_rank()], json.dumps(value))
        if store.add(f"{prefix}/{call}/count", 1) != len(keys):
            return []
        return [json.loads(text) for text in store.multi_get(keys)]
    except RuntimeError:  # rank 0 serves the store, and may have ended after this step
        return []


class StepWatch:
    """Hooks into the steps of all optimisers, for as long as a sampler exists.

    Attributes:
        count: the number of optimiser steps seen so far.
    """

    def __init__(self) -> None:
        self.count = 0
        self._samplers = weakref.WeakSet[Sampler]()
        self._unchecked = weakref.WeakSet[Sampler]()
        self._seen = weakref.WeakSet[Optimizer]()
        self._compared = weakref.WeakSet[Optimizer]()
        self._is_resumed = False  # whether the current step's optimiser had a state before its first step
        self._handles: list[RemovableHandle] = []

    def follow(self, sampler: Sampler) -> None:
        """Watch the steps for as long as this sampler exists."""
        if sampler in self._samplers:
            return
        self._samplers.add(sampler)
        weakref.finalize(sampler, self._release)
        if not self._handles:
            self._handles = [
                register_optimizer_step_pre_hook(self._before_step),
                register_optimizer_step_post_hook(self._after_step),
            ]

    def check_next(self, sampler: Sampler) -> None:
        """Have a sampler check the next step once it ends, since a closure runs its backward pass inside the step."""
        self._unchecked.add(sampler)

    def _release(self) -> None:
        while self._handles and not list(self._samplers):
            self._handles.pop().remove()

    @without_dynamo
    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        self._is_resumed = False
        if optimizer not in self._seen:
            self._seen.add(optimizer)
            state = next(iter(optimizer.state.values()), None)
            self._is_resumed = isinstance(state, dict) and bool(state.get("step", "momentum_buffer" in state))

    @without_dynamo
    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        self.count += 1
        while self._unchecked:
            self._unchecked.pop().check_step(list(self._samplers), is_resumed=self._is_resumed)
        if optimizer not in self._compared and any(each.is_unequal and each.passes for each in self._samplers):
            self._compare_rates(optimizer)

    def _compare_rates(self, optimizer: Optimizer) -> None:
        values = {}
        for number, group in enumerate(optimizer.param_groups):
            for key, name in COMPARED.items():
                if isinstance(group.get(key), int | float | Tensor):
                    values[f"{name} of group {number}"] = float(group[key])
        if all(group.get("lr") == 0 and "initial_lr" not in group for group in optimizer.param_groups):
            return  # a warm-up from zero hides a difference until the next step
        self._compared.add(optimizer)

        # One rank may have a further optimiser, which must not be mistaken for the other ranks' next optimiser.
        sizes = [sum(each.numel() for each in group["params"]) for group in optimizer.param_groups]
        kind = f"{type(optimizer).__name__} {len(sizes)} {sum(sizes)}"
        by_rank = values_of_ranks(f"rates/{kind}", values)
        for rank, others in enumerate(by_rank):
            for name, first in by_rank[0].items():
                if others.get(name, first) != first:
                    logger.warning(
                        f"warning: the {name} is {first:g} on rank 0, but {others[name]:g} on rank {rank}, so their "
                        "weights drift apart; derive it from sampler.global_batch_size, not from the rank's batch size"
                    )
                    return


STEPS = StepWatch()
