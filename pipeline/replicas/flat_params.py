"""A stage's weights as one flat vector, optionally followed by gradients, optimiser state and buffers.

| weights, in the order of their flat buffer | momentum of each parameter | running means and variances |
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, reduce
from itertools import accumulate
from math import hypot, inf

import torch
from torch import Tensor

from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.rounding import DROPPED_BITS, round_into, rounding_seed
from pipeline.stage.optim.state import keyed_momenta
from pipeline.stage.sections import StageSection
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import averaged_homes, floating_buffers
from pipeline.stage.weights import spans_of
from pipeline.sync.compression.ops.chunking import PIECE, max_abs
from pipeline.sync.protocol import Part

MASK = 1e36  # weights beyond this magnitude stand for minus infinity; a sum of a few overflows float32
# The keys of optimiser state and statistics whose sign is known. Any other tensor's sign is checked.
SIGNED = ("momentum_buffer", "velocity", "exp_avg", "grad_avg", "running_mean")
NON_NEGATIVE = ("exp_avg_sq", "running_var")


def _overlaps(sizes: Sequence[int], span: slice) -> Iterator[tuple[int, slice, slice]]:
    """For tensors laid end to end, yield each overlap with a span as (index, slice of that tensor, slice of the span).

    >>> list(_overlaps([4, 4, 4], slice(3, 6)))
    [(0, slice(3, 4, None), slice(0, 1, None)), (1, slice(0, 2, None), slice(1, 3, None))]
    """
    offset = 0
    for number, size in enumerate(sizes):
        start = max(span.start, offset)
        stop = min(span.stop, offset + size)
        if start < stop:
            yield number, slice(start - offset, stop - offset), slice(start - span.start, stop - span.start)
        offset += size


def _floor(key: str, live: Tensor, values: Tensor, group_size: int) -> Tensor | None:
    """Return the least result of a late correction of these `values` of the tensor `live`; None if it has any sign.

    State that cannot be negative may have decayed since it was sent, so its correction may exceed it. Zero is no safe
    floor, since Adam divides by its second moment. A blocking mean would keep each value over the group's size.
    """
    if key in SIGNED:
        return None
    floor = values / group_size
    if key not in NON_NEGATIVE:
        floor.masked_fill_(live.min() < 0, -inf)
    return floor


class StageVector:
    """Reads and writes a stage's newest weights as a vector, (n,), in the widest dtype of the weights.

    For 16-bit weights the vector is float32, and writes round stochastically. Otherwise means, outer steps and
    servers would drop the small differences that replicas have learnt.

    Frozen parameters are left out, since they stay equal on all replicas.

    Args:
        section: only this part of the stage, laid out like a stage by itself, and so identically in any partition.
        gradients: append the gradients that are stashed for parameter servers, laid out like the weights.
        state: append the floating-point optimiser state that is shaped like its parameter.
        buffers: append the running means and variances of norm layers.
    """

    def __init__(
        self,
        stage: Stage,
        section: StageSection | None = None,
        *,
        gradients: bool = False,
        state: bool = False,
        buffers: bool = False,
    ) -> None:
        self._stage = stage
        optimizer = stage.updater.optimizer
        self._stashed: Callable[[], list[Tensor]] = (
            optimizer.kept if gradients and isinstance(optimizer, GradientStash) else list
        )
        self._state: Callable[[], list[tuple[str, Tensor]]] = self._optimizer_state if state else list
        self._statistics = (section.statistics if section else averaged_homes(stage.modules)) if buffers else ()
        self.slot_numbers = range(len(stage.weights.slots)) if section is None else section.slots
        slots = [stage.weights.slots[number] for number in self.slot_numbers]
        self._spans = spans_of(slots)
        self._is_whole = len(slots) == len(stage.weights.slots)
        self._slots = [replace(slot, offset=slot.offset - self._spans[slot.dtype].start) for slot in slots]
        self._sizes = {dtype: span.stop - span.start for dtype, span in self._spans.items()}
        self._dtype = reduce(torch.promote_types, self._spans, torch.float32)
        self._copied_statistics: list[Tensor] = []

    def _flats(self) -> Mapping[torch.dtype, Tensor]:
        """Return the live weights of each dtype."""
        flats = self._stage.weights.newest.flats
        return flats if self._is_whole else {dtype: flats[dtype][span] for dtype, span in self._spans.items()}

    @cached_property
    def _masks(self) -> dict[torch.dtype, float]:
        """The largest magnitude of each dtype whose weights hold a learnt mask; first read before they are changed."""
        masks = {}
        for dtype, flat in self._flats().items():
            if dtype.is_floating_point:
                largest = float(max_abs(flat))
                if largest >= min(MASK, torch.finfo(dtype).max):
                    masks[dtype] = largest
        return masks

    def _make_writable(self) -> bool:
        """Prepare the weights for a change, and return whether they hold a mask."""
        self._stage.updater.make_writable()
        return bool(self._masks)

    @torch.no_grad()
    def _saturate(self, span: slice | None = None) -> None:
        """Keep a finite mask, such as `finfo.min`, finite after an average whose sum has overflowed."""
        if not self._masks:
            return
        flats = list(self._flats().values())
        for number, inside, _ in _overlaps([len(flat) for flat in flats], span or slice(0, self.weights)):
            flat = flats[number]
            if self._masks.get(flat.dtype, inf) < inf:
                limit = torch.finfo(flat.dtype).max
                flat[inside].clamp_(-limit, limit)

    @property
    def size(self) -> int:
        """The length n, which grows when the optimiser creates its state."""
        return self.weights + sum(extra.numel() for extra in self._extras())

    @property
    def weights(self) -> int:
        """The number of leading elements that are weights."""
        return sum(self._sizes.values())

    @property
    def dtype(self) -> torch.dtype:
        return self._dtype

    @property
    def device(self) -> torch.device:
        return self._stage.weights.device

    @property
    def nbytes(self) -> int:
        return self.size * self._dtype.itemsize

    @property
    def held_bytes(self) -> int:
        """The GPU memory that the whole stage's training holds, as `HeldMemory` measures it."""
        return self._stage.updater.held_memory.most_bytes

    def read(self) -> Tensor:
        """Return a copy of the vector, (n,)."""
        x = torch.empty(self.size, dtype=self._dtype, device=self._stage.weights.device)
        self.read_into(x)
        return x

    @torch.no_grad()
    def read_into(self, x: Tensor) -> None:
        """Copy the vector into `x`, (n,)."""
        for live, part in self._pairs(x):
            part.copy_(live.flatten())

    @torch.no_grad()
    def write(self, x: Tensor, *, alike: bool = False) -> None:
        """Replace the vector with `x`; micro-batches in flight keep the weights that they ran with.

        Args:
            alike: seed the rounding from `x` alone, so that replicas become equal however many updates each has made.
        """
        self._make_writable()
        for live, part, name in self._named_pairs(x):
            if name is None:
                live.copy_(part.view_as(live))
            else:
                occasion = (
                    int(part.view(torch.int32).sum(dtype=torch.int32)) if alike else self._stage.updater.update_seed
                )
                round_into(live, part, rounding_seed(name, occasion))
        self._saturate()

    @torch.no_grad()
    def receive(self, x: Tensor, wait: Callable[[int], object]) -> None:
        """Replace each parameter from `x`, (weights,), just before it is used; all weights must have one dtype.

        Args:
            wait: blocks until the given number of elements of `x` have arrived.
        """
        self._stage.updater.make_writable()
        weights = self._stage.weights
        (flat,) = weights.newest.flats.values()
        seed = self._stage.updater.update_seed

        def replace(slots: Collection[int]) -> None:
            for slot in (weights.slots[number] for number in slots):
                span = slice(slot.offset, slot.offset + slot.size)
                round_into(flat[span], x[span], rounding_seed(slot.name, seed))

        weights.pending = wait
        weights.change(replace)

    def add(self, delta: Tensor, group_size: int | None = None) -> None:
        """Add `delta`, (n,), to the vector, as `add_span` does."""
        self.add_span(slice(0, len(delta)), delta, group_size)

    @torch.no_grad()
    def add_span(self, span: slice, delta: Tensor, group_size: int | None = None) -> None:
        """Add `delta` to these elements of the vector. The result does not depend on how it is divided into spans.

        Args:
            group_size: if `delta` is a late correction, the size of its group; state then keeps its `_floor`.
        """
        if self._make_writable():  # an infinite weight minus itself is no correction
            delta = delta.nan_to_num(0.0, inf, -inf)
        flats = self._flats()
        tensors: list[tuple[str | None, Tensor]] = [(None, tensor) for tensor in (*flats.values(), *self._stashed())]
        tensors += self._state()
        tensors += [(home.attribute, buffer) for home in self._statistics for buffer in floating_buffers([home])]
        for number, inside, of_span in _overlaps([tensor.numel() for _, tensor in tensors], span):
            key, live = tensors[number]
            values = delta[of_span]
            if number < len(flats) and live.dtype in DROPPED_BITS:
                self._add_rounded(live, inside, values)
                continue
            flat = live.flatten()
            floor = _floor(key, live, flat[inside], group_size) if key is not None and group_size else None
            flat[inside].add_(values.to(live.dtype))
            if floor is not None:
                flat[inside].clamp_(min=floor)
            if not live.is_contiguous():  # then `flat` is a copy
                live.copy_(flat.view_as(live))
        self._saturate(span)

    def _add_rounded(self, flat: Tensor, span: slice, delta: Tensor) -> None:
        """Add to a span of 16-bit weights, parameter by parameter, so that rounding is the same in any partition."""
        for slot in self._slots:
            start = max(span.start, slot.offset)
            stop = min(span.stop, slot.offset + slot.size)
            if slot.dtype == flat.dtype and start < stop:
                live = flat[start:stop]
                values = delta[start - span.start : stop - span.start] + live
                round_into(
                    live, values, rounding_seed(slot.name, self._stage.updater.update_seed), start=start - slot.offset
                )

    @torch.no_grad()
    def views(self, span: slice) -> list[Tensor]:
        """Return the flat pieces of a span, for immediate reading; statistics come from `copy_statistics`."""
        state = [tensor for _, tensor in self._state()]
        tensors = [*self._flats().values(), *self._stashed(), *state, *self._copied_statistics]
        overlaps = _overlaps([tensor.numel() for tensor in tensors], span)
        return [tensors[number].flatten()[inside] for number, inside, _ in overlaps]

    def copy_statistics(self) -> None:
        """Copy the running statistics for another thread, since every forward changes them."""
        buffers = floating_buffers(self._statistics)
        if buffers:
            self._stage.weights.wait_for_copy()  # a running copy may still read the previous statistics
            self._copied_statistics = [buffer.clone() for buffer in buffers]

    def write_after(self, stream: torch.cuda.Stream, event: torch.cuda.Event) -> None:
        """Make the next change of the vector wait for a copy of its `views` on another stream."""
        self._stage.weights.copied[stream] = event

    def elements_in(self, span: slice) -> list[tuple[str, int, int]]:
        """Return (name, start, stop) for each parameter that has elements in a span, counted in its own memory."""
        elements = []
        for part in self.parts:
            start = max(0, span.start - part.start)
            stop = min(part.shape.numel(), span.stop - part.start)
            if start < stop:
                elements.append((part.name, start, stop))
        return elements

    @torch.no_grad()
    def read_parts(self, parts: Sequence[Part]) -> Tensor:
        """Return a copy of these parameters, or ranges of their rows, side by side in host memory."""
        sizes = [part.shape.numel() for part in parts]
        x = torch.empty(sum(sizes), dtype=self._dtype, device="cpu")
        if not parts:
            return x
        for (live, _), values in zip(self._live_parts(parts), torch.split(x, sizes), strict=True):
            values.copy_(live)
        return x

    @torch.no_grad()
    def add_parts(self, parts: Sequence[Part], delta: Tensor) -> None:
        """Add `delta`, which is laid out as by `read_parts`; one part at a time is moved to the weights' device."""
        if not parts:
            return
        self._stage.updater.make_writable()
        deltas = torch.split(delta, [part.shape.numel() for part in parts])
        for part, (live, start), values in zip(parts, self._live_parts(parts), deltas, strict=True):
            seed = rounding_seed(part.name, self._stage.updater.update_seed)
            round_into(live, values.to(live.device) + live, seed, start=start)

    def _live_parts(self, parts: Sequence[Part]) -> Iterator[tuple[Tensor, int]]:
        """Yield each part's live elements, and the index of the first one within its parameter."""
        weights = self._stage.weights
        starts = {part.name: part.start for part in self.parts}
        slots = {slot.name: slot for slot in weights.slots}
        for part in parts:
            slot = slots[part.name]
            start = part.start - starts[part.name]
            yield weights.newest.flats[slot.dtype].narrow(0, slot.offset + start, part.shape.numel()), start

    def flat_weights(self) -> Tensor:
        """Return the weights alone, (weights,), for immediate reading: a live view if they have the vector's dtype."""
        flats = [flat.to(self._dtype) for flat in self._flats().values()]
        return flats[0] if len(flats) == 1 else torch.cat(flats or [self.empty()])

    @property
    def is_one_buffer(self) -> bool:
        """Whether the vector consists of weights of one dtype, and nothing else."""
        return list(self._sizes) == [self._dtype] and not self._extras()

    def empty(self, *, on_host: bool = False) -> Tensor:
        """Return zeros of the shape of the weights, (weights,)."""
        return torch.zeros(self.weights, dtype=self._dtype, device="cpu" if on_host else self._stage.weights.device)

    def parameters(self, x: Tensor) -> dict[str, Tensor]:
        """Return views of `x` by parameter name, with each parameter's strides (which `channels_last` changes)."""
        strides = {slot.name: slot.stride for slot in self._slots}
        return {part.name: x[part.start :].as_strided(part.shape, strides[part.name]) for part in self.parts}

    @property
    def parts(self) -> tuple[Part, ...]:
        """The name, shape and offset of each parameter in the vector."""
        starts = dict(zip(self._sizes, accumulate(self._sizes.values(), initial=0), strict=False))
        parts = [Part(slot.name, slot.shape, starts[slot.dtype] + slot.offset) for slot in self._slots]
        return tuple(sorted(parts, key=lambda part: part.start))

    def unused(self) -> list[Part]:
        """Return the parameters that got no gradient in the last update, if parameter servers make the updates."""
        optimizer = self._stage.updater.optimizer
        if not isinstance(optimizer, GradientStash) or not optimizer.unused:
            return []
        names = {slot.name for slot in self._stage.weights.slots if (slot.dtype, slot.offset) in optimizer.unused}
        return [part for part in self.parts if part.name in names]

    def joined(self, parts: Mapping[str, Tensor]) -> Tensor:
        """Flatten tensors by parameter name into one vector, (weights,); the inverse of `parameters`.

        Missing parameters are zero.
        """
        x = self.empty()
        places = self.parameters(x)
        names = [name for name in places if name in parts]
        if names:  # on a GPU, a few launches for all parameters
            torch._foreach_copy_([places[name] for name in names], [parts[name] for name in names])
        return x

    @torch.no_grad()
    def distance(self, x: Tensor) -> float:
        """Return the L2 distance to `x`, (n,), without allocating another vector."""
        distances = [
            torch.dist(mine.to(theirs.dtype), theirs)
            for live, part in self._pairs(x)
            for mine, theirs in zip(torch.split(live.flatten(), PIECE), torch.split(part, PIECE), strict=True)
        ]
        return hypot(*torch.stack(distances).tolist()) if distances else 0.0

    def _optimizer_state(self) -> list[tuple[str, Tensor]]:
        """Return (key, momentum) pairs, with zeros for a parameter that was not used here yet, but maybe elsewhere."""
        every_leaf = self._stage.weights.newest.leaves
        states = self._stage.updater.optimizer_states
        leaves = [every_leaf[number] for number in self.slot_numbers]
        by_slot = [keyed_momenta(states[number], every_leaf[number]) for number in self.slot_numbers]
        longest = max(by_slot, key=len, default=[])
        filled = (
            slot_momenta or [(key, torch.zeros_like(leaf)) for key, _ in longest]
            for slot_momenta, leaf in zip(by_slot, leaves, strict=True)
        )
        return [pair for pairs in filled for pair in pairs]

    def _extras(self) -> list[Tensor]:
        state = [tensor for _, tensor in self._state()]
        return [*self._stashed(), *state, *floating_buffers(self._statistics)]

    def _named_pairs(self, x: Tensor) -> Iterator[tuple[Tensor, Tensor, str | None]]:
        """Yield `_pairs`, with 16-bit weights split by parameter and named, to round identically in any partition."""
        for number, (live, part) in enumerate(self._pairs(x)):
            if number >= len(self._sizes) or live.dtype not in DROPPED_BITS:
                yield live, part, None
                continue
            for slot in (slot for slot in self._slots if slot.dtype == live.dtype):
                span = slice(slot.offset, slot.offset + slot.size)
                yield live[span], part[span], slot.name

    def _pairs(self, x: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Pair each live tensor with its slice of `x`."""
        live = [*self._flats().values(), *self._extras()]
        return list(zip(live, torch.split(x, [tensor.numel() for tensor in live]), strict=True)) if live else []
