"""Policies for the optimiser's momentum when the weights are replaced by an average (--sync-momentum).

    keep           each replica keeps its own momentum
    reset          the momentum is set to zero
    quasi-global   m <- b m + (1 - b) (x_before - x_after) / lr      the direction of the mixed weights

Quasi-global is Lin, Karimireddy, Stich, Jaggi, "Quasi-Global Momentum: Accelerating Decentralized Deep Learning on
Heterogeneous Data", ICML 2021, algorithm 1: x_before are the weights before the update, x_after the weights after
mixing, b is the optimiser's momentum. It costs no message. (`average` appends the momenta to the mixed weights.)

`DecayFirstReducer` serves synchronisers that apply the momentum themselves, before they compress.
"""

from collections.abc import Sequence
from typing import Any, Protocol, override

import torch
from torch import Tensor

from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.synchroniser_reducer import SynchroniserReducer
from pipeline.stage.sections import StageSection
from pipeline.stage.stage import Stage

BUFFER = "momentum_buffer"  # key of SGD's momentum m, which an update sets to b m + gradient


class MomentumPolicy(Protocol):
    """Hooks around mixing: `before` the update that precedes it, and `mixed` after the weights were replaced."""

    def before(self) -> None: ...
    def mixed(self, learning_rate: float) -> None: ...


class KeepMomentum:
    """Leaves the momentum as it is."""

    def before(self) -> None:
        return None

    def mixed(self, learning_rate: float) -> None:
        return None


class ResetMomentum(KeepMomentum):
    """Clears the momentum after mixing."""

    def __init__(self, stage: Stage, section: StageSection | None = None) -> None:
        self._stage = stage
        self._slots = None if section is None else section.slots

    @override
    def mixed(self, learning_rate: float) -> None:
        self._stage.updater.reset_momentum(self._slots)


class QuasiGlobalMomentum:
    """Quasi-global momentum for a stage whose optimiser is SGD; `momentum` is b."""

    def __init__(self, stage: Stage, section: StageSection | None = None, *, momentum: float) -> None:
        self._stage = stage
        self._vector = StageVector(stage, section)
        self._b = momentum
        self._x = self._vector.empty()
        self._m: Sequence[Tensor | None] = ()

    @torch.no_grad()
    def before(self) -> None:
        self._vector.read_into(self._x)
        states = self._stage.updater.optimizer_states
        buffers = [states[number].get(BUFFER) for number in self._vector.slot_numbers]
        self._m = [None if m is None else m.clone() for m in buffers]

    @torch.no_grad()
    def mixed(self, learning_rate: float) -> None:
        if learning_rate == 0 or not self._m:
            return  # the weights have not moved
        direction = self._vector.parameters((self._x - self._vector.flat_weights()).div_(learning_rate))
        slots = self._stage.weights.slots
        states = self._stage.updater.optimizer_states
        for number, m in zip(self._vector.slot_numbers, self._m, strict=True):
            slot = slots[number]
            state = states[number]
            if BUFFER in state:
                state[BUFFER].copy_(direction[slot.name]).mul_(1 - self._b)
                if m is not None:
                    state[BUFFER].add_(m, alpha=self._b)


class DecayFirstReducer:
    """Wraps `reducer`, and adds L2 weight decay to this replica's gradients before `reducer` combines them."""

    def __init__(self, reducer: SynchroniserReducer, stage: Stage, *, weight_decay: float) -> None:
        self._reducer = reducer
        self._stage = stage
        self._weight_decay = weight_decay

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reducer, name)

    def finish(self) -> None:
        """Add the decay, then reduce. Locally unused parameters get it too: another replica may have used them."""
        weights = self._stage.weights
        everywhere = self._stage.options.decay_norm_and_bias
        decay = self._weight_decay * self._stage.updater.scaler.scale  # the gradients are still scaled
        unused = set()
        for index, (gradient, leaf) in enumerate(zip(weights.gradients, weights.newest.leaves, strict=True)):
            if everywhere or leaf.dim() > 1:
                if gradient is None:
                    gradient = torch.zeros_like(leaf)
                    unused.add(weights.slots[index].name)
                weights.gradients[index] = gradient.add(leaf.detach(), alpha=decay)
        self._reducer.finish(unused)
