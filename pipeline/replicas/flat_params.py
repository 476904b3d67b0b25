"""What replicas mix, as one flat tensor: the weights of a stage, and if wanted optimiser state and running statistics.

| weights, as they lie in their flat buffer | momentum of each parameter | running means and variances |
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import reduce
from itertools import accumulate

import torch
from torch import Tensor

from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.state import momenta
from pipeline.stage.stage import Stage
from pipeline.sync.protocol import Part


class StageVector:
    """Reads and writes the newest weights of a stage and what goes with them, (n,) in the widest dtype of the weights.

    Frozen parameters are no part of it: they are equal everywhere, and stay so.

    Args:
        gradients: also those that were kept for servers, laid out like the weights, next to them.
        state: also the floating optimiser state that is shaped like its parameter. buffers: also floating buffers.
    """

    def __init__(self, stage: Stage, *, gradients: bool = False, state: bool = False, buffers: bool = False) -> None:
        self._stage = stage
        keeper = stage.optimizer
        self._kept: Callable[[], list[Tensor]] = (
            keeper.kept if gradients and isinstance(keeper, GradientStash) else list
        )
        self._state: Callable[[], list[Tensor]] = self._optimizer_state if state else list
        self._buffers = stage.floating_buffers() if buffers else []
        flats = stage.weights.newest.flats
        self._sizes = {dtype: flat.numel() for dtype, flat in flats.items()}
        self._dtype = reduce(torch.promote_types, flats, torch.float32 if len(flats) != 1 else next(iter(flats)))

    @property
    def size(self) -> int:
        """n, which grows when the optimiser's state comes into being."""
        return self.weights + sum(extra.numel() for extra in self._extras())

    @property
    def weights(self) -> int:
        """How many of the first entries are weights."""
        return sum(self._sizes.values())

    def read(self) -> Tensor:
        """A copy, (n,)."""
        x = torch.empty(self.size, dtype=self._dtype, device=self._stage.weights.device)
        self.read_into(x)
        return x

    @torch.no_grad()
    def read_into(self, x: Tensor) -> None:
        """Copies into `x`, (n,)."""
        for live, part in self._pairs(x):
            part.copy_(live.flatten())

    @torch.no_grad()
    def write(self, x: Tensor) -> None:
        """Replaces everything; micro-batches in flight keep the weights they ran with."""
        self._stage.make_writable()
        for live, part in self._pairs(x):
            live.copy_(part.view_as(live))

    @torch.no_grad()
    def receive(self, x: Tensor, wait: Callable[[int], object]) -> None:
        """Replaces each parameter when it is needed, by what is there in `x`, (weights,), then.

        wait: returns when so many numbers have come; of weights of one dtype.
        """
        self._stage.make_writable()
        weights = self._stage.weights
        leaves, flats = weights.newest.leaves, {x.dtype: x}

        def replace(slots: Collection[int]) -> None:
            for slot in slots:
                leaves[slot].data.copy_(weights.slots[slot].view(flats))

        weights.coming = wait
        weights.change(replace)

    @torch.no_grad()
    def add(self, delta: Tensor) -> None:
        """Adds a correction to everything."""
        self._stage.make_writable()
        for live, part in self._pairs(delta):
            live.add_(part.view_as(live).to(live.dtype))

    def flat_weights(self) -> Tensor:
        """The weights alone, (weights,), to be read at once: no copy where they are of one dtype."""
        flats = list(self._stage.weights.newest.flats.values())
        return flats[0] if len(flats) == 1 else torch.cat([flat.to(self._dtype) for flat in flats] or [self.empty()])

    def empty(self) -> Tensor:
        """A vector of zeros for weights alone, (weights,)."""
        return torch.zeros(self.weights, dtype=self._dtype, device=self._stage.weights.device)

    def parameters(self, x: Tensor) -> dict[str, Tensor]:
        """The weights in `x` by parameter; views, not copies, of the strides that it has (`channels_last` is one)."""
        strides = {slot.name: slot.stride for slot in self._stage.weights.slots}
        return {part.name: x[part.start :].as_strided(part.shape, strides[part.name]) for part in self.parts}

    @property
    def parts(self) -> tuple[Part, ...]:
        """Where each parameter lies in x."""
        starts = dict(zip(self._sizes, accumulate(self._sizes.values(), initial=0), strict=False))
        found = [Part(slot.name, slot.shape, starts[slot.dtype] + slot.offset) for slot in self._stage.weights.slots]
        return tuple(sorted(found, key=lambda part: part.start))

    def unused(self) -> list[Part]:
        """The parameters for which the last update kept no gradient, where updates are made on servers."""
        keeper = self._stage.optimizer
        if not isinstance(keeper, GradientStash) or not keeper.unused:
            return []
        names = {slot.name for slot in self._stage.weights.slots if (slot.dtype, slot.offset) in keeper.unused}
        return [part for part in self.parts if part.name in names]

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        """The inverse of `parameters`, (weights,); what is absent is zero."""
        x = self.empty()
        for name, part in self.parameters(x).items():
            if name in parts:
                part.copy_(parts[name])
        return x

    def _optimizer_state(self) -> list[Tensor]:
        """Momenta; zeros stand in for those of a parameter that was not used yet, which other replicas may have."""
        leaves = self._stage.weights.newest.leaves
        found = [momenta(state, leaf) for state, leaf in zip(self._stage.optimizer_states, leaves, strict=True)]
        count = max(map(len, found), default=0)
        filled = (
            own or [torch.zeros_like(leaf) for _ in range(count)] for own, leaf in zip(found, leaves, strict=True)
        )
        return [tensor for tensors in filled for tensor in tensors]

    def _extras(self) -> list[Tensor]:
        return [*self._kept(), *self._state(), *self._buffers]

    def _pairs(self, x: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Live tensors, and their parts of `x`."""
        live = [*self._stage.weights.newest.flats.values(), *self._extras()]
        return list(zip(live, torch.split(x, [each.numel() for each in live]), strict=True)) if live else []
