"""Follows how a DDP model is trained, and warns of gradients that DDP never averages.

    a call of the wrapper ──► buckets reach the hook ──► an optimiser steps
    '─ neither before eight steps: the wrapper is bypassed  '─ it trains a parameter that is in no bucket

Rank 0 sees both causes of diverging replicas by itself, without reading a value of the device. The same three events
time the samples of `ddp_report.py`.
"""

import inspect
import weakref
from collections import Counter
from collections.abc import Iterable, Sequence

import torch.distributed as dist
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from pipeline.api.ddp_buckets import is_capturing
from pipeline.api.ddp_report import WeightWatch
from pipeline.api.ddp_wrappers import instances_of, known_wrappers, may_join, trained_parameters
from pipeline.core.log import get_logger
from pipeline.torch_internals import private

logger = get_logger(__name__)

IDLE_STEPS = 8
_DIVERGE = "so the replicas diverge unless the program averages the gradients itself"
_HOOKED_STEP = Optimizer.profile_hook_step(print).__code__  # the code that runs an optimiser's hooks and its step

watches: weakref.WeakKeyDictionary[DistributedDataParallel, TrainingWatch] = weakref.WeakKeyDictionary()


class TrainingWatch:
    """Follows the calls, exchanges and optimiser steps of one wrapper.

    Attributes:
        weights: samples the weights, if the ranks compare them.
        exchanges: the number of exchanges that have begun.
        idle_steps: the steps in a row without a call or a bucket, by the ID of the optimiser's first parameter.
    """

    def __init__(self, wrapper: DistributedDataParallel, model_name: str) -> None:
        self.weights: WeightWatch | None = None
        self.exchanges = 0
        self.idle_steps = Counter[int]()
        self._wrapper = weakref.ref(wrapper)
        self._ids = set(map(id, private(wrapper, "_module_parameters")))
        self._model_name = model_name
        self._has_optimizer: bool | None = None  # None until a step or a search has shown it
        self._unaveraged: dict[Tensor, str] = {}  # the last scan's parameters that need gradients, but are in no bucket
        self._has_been_called = False  # if so, each optimiser's next step belongs to the last call
        self._has_named_unaveraged = False
        self._has_named_bypass = False

    def note_use(self) -> None:
        self.idle_steps.clear()
        self._has_been_called = True

    def on_call(self) -> None:
        """Note a call of the wrapper with gradients."""
        self.note_use()
        if self._unaveraged and not self._uses_optimizer():
            self._name_unaveraged(list(self._unaveraged))
        if weights := self._comparable_weights():
            weights.before_forward(self._uses_optimizer)

    def on_bucket(self, bucket: GradBucket, *, is_first: bool) -> None:
        if is_first:
            self.on_call()  # a program that calls `forward` itself bypasses the forward hooks
            self.exchanges += 1
        if self.exchanges.bit_count() != 1:
            return
        if is_first:
            self._scan()
        if self._unaveraged:  # the wrapper may have been made before heturun could note what it averages
            self._forget(bucket.parameters())

    def count_step(self, optimizer: Optimizer) -> bool:
        """Count an optimiser's step, and return whether that optimiser has a parameter of the model."""
        if self._unaveraged:
            stepped = [each for each in _parameters_of(optimizer) if each in self._unaveraged and each.grad is not None]
            self._name_unaveraged(stepped)
        if self._ids.isdisjoint(map(id, _parameters_of(optimizer))):
            return False
        self._has_optimizer = True
        key = _key_of(optimizer)
        self.idle_steps[key] = self.idle_steps.get(key, -1 if self._has_been_called else 0) + 1
        return True

    def after_step(self, optimizer: Optimizer) -> None:
        """Act on a step that all watches have counted."""
        if weights := self._comparable_weights():
            weights.after_step()
        idle_steps = self.idle_steps[_key_of(optimizer)]
        if idle_steps and idle_steps % IDLE_STEPS == 0:
            self._name_bypass(optimizer)

    def _comparable_weights(self) -> WeightWatch | None:
        """Return `weights`, unless a rank that has joined may keep old weights, or a CUDA graph is being captured."""
        wrapper = self._wrapper()
        if wrapper is None or may_join(wrapper) or is_capturing(wrapper.device):
            return None
        return self.weights

    def _uses_optimizer(self) -> bool:
        """Return whether a torch optimiser has a parameter of the model, even if it has yet to make its first step."""
        if self._has_optimizer is None:
            parameters = (each for optimizer in instances_of(Optimizer) for each in _parameters_of(optimizer))
            self._has_optimizer = not self._ids.isdisjoint(map(id, parameters))
        return self._has_optimizer

    def _scan(self) -> None:
        wrapper = self._wrapper()
        if wrapper is None or self._has_named_unaveraged or not _may_warn():
            return
        self._unaveraged = {}
        for name, parameter in wrapper.module.named_parameters():
            if parameter.requires_grad and name not in wrapper.parameters_to_ignore:
                self._unaveraged[parameter] = name
        self._forget(trained_parameters(wrapper))

    def _forget(self, averaged: Iterable[Tensor]) -> None:
        for parameter in averaged:
            self._unaveraged.pop(parameter, None)

    def _name_unaveraged(self, trained: Sequence[Tensor]) -> None:
        if not trained:
            return
        for wrapper in known_wrappers():  # the program may have wrapped the model again
            self._forget(trained_parameters(wrapper))
        names = [self._unaveraged[each] for each in trained if each in self._unaveraged]
        if not names:
            return
        self._unaveraged = {}
        self._has_named_unaveraged = True
        further = f" and {len(names) - 1} more" if len(names) > 1 else ""
        logger.warning(
            f"warning: the program trains parameters of {self._model_name} that were frozen or missing when it was "
            f"wrapped ({names[0]}{further}). DDP does not average their gradients, {_DIVERGE}; wrap the model again "
            "after unfreezing, or freeze only after wrapping, with find_unused_parameters=True"
        )

    def _name_bypass(self, optimizer: Optimizer) -> None:
        wrapper = self._wrapper()
        if wrapper is None or self._has_named_bypass or not _may_warn():
            return
        trained = {each for each in _parameters_of(optimizer) if each.grad is not None}
        for other in known_wrappers():  # another wrapper of these parameters may be in use
            if other not in watches or watches[other].idle_steps[_key_of(optimizer)] < IDLE_STEPS:
                trained.difference_update(trained_parameters(other))
        if trained.isdisjoint(trained_parameters(wrapper)):
            return
        self._has_named_bypass = True
        logger.warning(
            f"warning: no gradients were exchanged in {IDLE_STEPS} optimiser steps of {self._model_name}, {_DIVERGE}; "
            "call its DDP wrapper, not model.module or an unwrapped model"
        )


def follow_step(optimizer: Optimizer, hooked: Iterable[TrainingWatch]) -> None:
    """Pass a step on to the watches of the models that have heturun's hook. Call this from a hook after the step."""
    if _is_inner_step():
        return
    stepped = [watch for watch in hooked if watch.count_step(optimizer)]
    for watch in stepped:
        watch.after_step(optimizer)


def _is_inner_step() -> bool:
    """Return whether this step is part of another, as under ZeRO. A counter would stay wrong after an exception."""
    steps = 0
    frame = inspect.currentframe()
    while frame is not None:
        steps += frame.f_code is _HOOKED_STEP
        frame = frame.f_back
    return steps > 1


def _parameters_of(optimizer: Optimizer) -> Iterable[Tensor]:
    for group in getattr(optimizer, "param_groups", ()):  # its constructor may have failed
        yield from group["params"]


def _key_of(optimizer: Optimizer) -> int:
    return id(next(iter(_parameters_of(optimizer))))


def _may_warn() -> bool:
    return dist.is_initialized() and dist.get_rank() == 0 and dist.get_world_size() > 1
