"""A stateless per-element random generator that gives the same numbers on every device.

SplitMix64 (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA 2014) as tensor operations:

    state ── take(state, 3) ──► 3 numbers, and the next state       the state is a tensor, so no GPU sync is needed
"""

from collections.abc import Iterator, Sequence
from math import ceil

import torch
from torch import Tensor

from pipeline.sync.compression.ops.chunking import chunk_size, pieces

DRAWN = 1 << 15  # random values that `noise` generates per call, at most; divides the chunk size


def _signed(number: int) -> int:
    """Return the signed integer with the same 64 bits."""
    return (number + (1 << 63)) % (1 << 64) - (1 << 63)


_GAMMA = _signed(0x9E3779B97F4A7C15)
_MIXES = ((30, _signed(0xBF58476D1CE4E5B9)), (27, _signed(0x94D049BB133111EB)), (31, 1))


def take(state: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return the next `count` random integers, (count,) int64, and the next state, () int64."""
    positions = torch.arange(1, count + 1, device=state.device)
    return _numbers_at(positions, state), state + _signed(count * _GAMMA)


def _numbers_at(positions: Tensor, state: Tensor) -> Tensor:
    """Return the numbers that a generator in this state gives at `positions`, from 1; overwrites `positions`."""
    z = positions.mul_(_GAMMA).add_(state)
    for shift, factor in _MIXES:
        z.bitwise_xor_((z >> shift).bitwise_and_((1 << 64 - shift) - 1)).mul_(factor)
    return z


def _noise_counts(length: int) -> tuple[int, int]:
    """Return how many offsets `noise` draws for this many elements, and how many numbers it draws in all."""
    rows = max(1, ceil(length / DRAWN))
    return rows, rows + (min(length, DRAWN) + 1) // 2


def noise(state: Tensor, x: Tensor) -> tuple[Iterator[Tensor], Tensor]:
    """Return 32 random bits per element of x, as one int32 tensor per chunk, and the next state.

    Only DRAWN values are generated, plus one offset for each run of DRAWN elements. That makes the values pairwise
    independent, which suffices for the means and variances of sums.
    """
    rows, count = _noise_counts(x.numel())
    drawn, after = take(state, count)
    first = drawn[rows:].view(torch.int32)
    added = drawn[:rows, None].to(torch.int32)
    pairs = zip(pieces(x), torch.split(added, chunk_size(x) // DRAWN), strict=True)
    return ((first + some).view(-1)[: piece.numel()] for piece, some in pairs), after


class JoinedNoise:
    """`noise` for several vectors at once, each padded to a multiple of `block`, which is even and divides DRAWN."""

    def __init__(self, lengths: Sequence[int], block: int, device: torch.device) -> None:
        owners = []
        offset_positions = []
        value_positions = []
        state_steps = []
        for number, length in enumerate(lengths):
            rows, count = _noise_counts(length)
            block_starts = torch.arange(0, length, block, device="cpu")
            owners.append(torch.full_like(block_starts, number))
            offset_positions.append(1 + block_starts // DRAWN)
            value_positions.append(1 + rows + block_starts % DRAWN // 2)  # a number has the bits of two elements
            state_steps.append(_signed(count * _GAMMA))
        self._owners = torch.cat(owners).to(device)  # this tensor and the next two have one entry per block
        self._offset_positions = torch.cat(offset_positions).to(device)
        self._value_positions = torch.cat(value_positions).to(device)
        self._within_block = torch.arange(block // 2, device=device)
        self._state_steps = torch.tensor(state_steps, device=device)

    def draw(self, states: Tensor) -> tuple[Tensor, Tensor]:
        """Return 32 random bits per padded element, as int32, and the next `states`, one per vector."""
        block_states = states.index_select(0, self._owners)
        offsets = _numbers_at(self._offset_positions.clone(), block_states).to(torch.int32)
        values = _numbers_at(self._value_positions[:, None] + self._within_block, block_states[:, None])
        return values.view(torch.int32).add_(offsets[:, None]).view(-1), states + self._state_steps


def rounded(x: Tensor, bits: Tensor) -> Tensor:
    """Round x, (n,) float32, stochastically and in place, using 32 random bits per element."""
    return x.add_(bits.to(x.dtype), alpha=2**-32).round_()
