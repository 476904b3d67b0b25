"""Step a built-in optimiser on 16-bit weights without losing small updates.

    weight, gradient, state  --copy-->  float32  --optimizer.step()-->  --stochastic rounding-->  weight, state

The state is rounded in the same way, since bfloat16 would also drop the decay of Adam's second moment. Parameters
are cut into slices, and one bucket of slices is in float32 at a time. A bucket takes the same few operator calls
however many slices it has, and the results do not depend on which slices share a bucket.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.stage.optim.adamw8bit import BLOCK, AdamW8bit
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.lars import Lars
from pipeline.stage.optim.muon import MATRIX_MOMENTA, MuonWithAdamW
from pipeline.stage.optim.rounding import DROPPED_BITS, Float32Copies, round_into, rounding_seed
from pipeline.stage.optim.state import STEP, built_in_state, state_keys

CPU_SLICE = 1 << 18  # elements per slice; a bucket stays within the cache
GPU_SLICE = 1 << 22
SLICES_PER_BUCKET = 4  # full-size slices per bucket; on a GPU that is 256 MiB for AdamW


class ParameterUpdate(NamedTuple):
    """A parameter that is to be stepped, and its group in the optimiser."""

    group: dict[str, Any]
    name: str
    weight: Tensor
    gradient: Tensor


class _Slice(NamedTuple):
    """A parameter's elements from `start` on.

    Attributes:
        tensors: the slices of the "weight", the "gradient" and each entry of the state but the step count.
        is_last: whether it ends the parameter.
    """

    update: ParameterUpdate
    tensors: dict[str, Tensor]
    start: int = 0
    is_last: bool = True


def steps_in_float32(optimizer: Optimizer, weight: Tensor) -> bool:
    """Whether this weight needs `step_in_float32`. The CPU kernels of adamw8bit need its slices for any dtype."""
    if isinstance(optimizer, AdamW8bit):
        return True
    is_narrow = weight.dtype in DROPPED_BITS
    return is_narrow and state_keys(optimizer) is not None and not isinstance(optimizer, GradientStash)


@torch.no_grad()
def step_in_float32(optimizer: Optimizer, updates: Iterable[ParameterUpdate], seed: int) -> None:
    """Update these parameters; `seed` must differ from step to step."""
    slices = (part for update in updates for part in _slices(optimizer, update))
    for bucket in _buckets(slices):
        _step_bucket(optimizer, bucket, seed)


def slice_size(weight: Tensor) -> int:
    return CPU_SLICE if weight.is_cpu else GPU_SLICE


def needs_whole(optimizer: Optimizer, state: Mapping[str, Any], tensors: Iterable[Tensor]) -> bool:
    """Whether the step needs a parameter's norm or shape, or one of its `tensors` has no flat view."""
    may_be_muon = isinstance(optimizer, MuonWithAdamW) and (MATRIX_MOMENTA[0] in state or not state)
    return may_be_muon or isinstance(optimizer, Lars | Lamb) or not all(tensor.is_contiguous() for tensor in tensors)


def _slices(optimizer: Optimizer, update: ParameterUpdate) -> Iterator[_Slice]:
    """Cut a parameter into flat slices, unless the optimiser needs its norm or its shape."""
    weight = update.weight
    state = optimizer.state[weight]
    if not state:  # Muon's keys depend on the parameter, so its own step makes its state
        for key in sorted(state_keys(optimizer) or ()):
            state[key] = built_in_state(optimizer, key, weight, update.group)
    tensors = {"weight": weight, "gradient": update.gradient, **state}
    tensors.pop(STEP, None)

    if needs_whole(optimizer, state, tensors.values()):
        yield _Slice(update, tensors)
        return

    count = weight.numel()
    size = slice_size(weight)
    for start in range(0, count, size):
        parts = {key: part_of(tensor, start, size, count) for key, tensor in tensors.items()}
        yield _Slice(update, parts, start, is_last=start + size >= count)


def part_of(tensor: Tensor, start: int, size: int, count: int) -> Tensor:
    """Return the part of `tensor` (a value per weight or per block) for `size` of `count` weights from `start` on."""
    flat = tensor.flatten()
    if count <= size:
        return flat
    per_value = 1 if tensor.numel() == count else BLOCK
    return flat[start // per_value : (start + size) // per_value]


def _buckets(slices: Iterable[_Slice]) -> Iterator[list[_Slice]]:
    """Group consecutive slices whose weights have one dtype."""
    bucket: list[_Slice] = []
    elements = 0
    weight_at: dict[int, Tensor] = {}  # the bucket's weights, by address
    for part in slices:
        weight = part.update.weight
        size = part.tensors["weight"].numel()
        is_full = elements + size > SLICES_PER_BUCKET * slice_size(weight)
        # Two parameters may share their memory, as peft's tied adapters do. The second must see the first's update.
        is_alias = weight_at.get(weight.data_ptr(), weight) is not weight
        if bucket and (is_full or is_alias or weight.dtype != bucket[0].update.weight.dtype):
            yield bucket
            bucket = []
            elements = 0
            weight_at = {}
        bucket.append(part)
        elements += size
        weight_at[weight.data_ptr()] = weight
    if bucket:
        yield bucket


def _step_bucket(optimizer: Optimizer, bucket: Sequence[_Slice], seed: int) -> None:
    def seed_of(index: int, key: str) -> int:
        return rounding_seed(f"{bucket[index].update.name}.{key}", seed) + bucket[index].start

    # A tensor is identified by its slice's index and its key. Tensors of the weights' 16-bit dtype share one buffer.
    dtype = bucket[0].update.weight.dtype
    wide: list[dict[str, Tensor]] = [{} for _ in bucket]
    in_buffer: list[tuple[int, str]] = []
    copied_alone: list[tuple[int, str]] = []
    for index, part in enumerate(bucket):
        for key, tensor in part.tensors.items():
            if tensor.dtype == dtype and dtype in DROPPED_BITS:
                in_buffer.append((index, key))
                continue
            wide[index][key] = _widened(tensor)
            if wide[index][key] is not tensor and key != "gradient":
                copied_alone.append((index, key))
    buffer = None
    if in_buffer:
        in_buffer.sort(key=lambda place: place[1] == "gradient")  # gradients last: they are not rounded back
        buffer = Float32Copies([bucket[index].tensors[key] for index, key in in_buffer])
        for (index, key), copy in zip(in_buffer, buffer.copies, strict=True):
            wide[index][key] = copy

    for index, step_count in _step_counts(optimizer, bucket).items():
        wide[index][STEP] = step_count
    _step(optimizer, bucket, wide)

    if buffer is not None:
        buffer.round_back([seed_of(index, key) for index, key in in_buffer if key != "gradient"])
    for index, key in copied_alone:
        round_into(bucket[index].tensors[key], wide[index][key], seed_of(index, key))


def _widened(tensor: Tensor) -> Tensor:
    """Return a float32 copy of 16-bit floats. Fused kernels need one memory format for all, so it is contiguous."""
    if tensor.dtype in DROPPED_BITS:
        tensor = tensor.float()
    return tensor.contiguous()


def _step_counts(optimizer: Optimizer, bucket: Sequence[_Slice]) -> dict[int, Tensor]:
    """Return the step counts by slice. Each slice counts the step, so all but a parameter's last get a copy."""
    counts = {}
    for index, part in enumerate(bucket):
        state = optimizer.state[part.update.weight]
        if STEP in state:
            counts[index] = state[STEP]
    earlier = [index for index in counts if not bucket[index].is_last]
    if earlier:
        copies = torch._foreach_add([counts[index] for index in earlier], 0)
        counts.update(zip(earlier, copies, strict=True))
    return counts


def _step(optimizer: Optimizer, bucket: Sequence[_Slice], wide: Sequence[dict[str, Tensor]]) -> None:
    """Step the optimiser on the `wide` tensors of these slices alone."""
    groups: dict[int, dict[str, Any]] = {}  # temporary groups, by the id of the optimiser's real group
    states = {}
    for part, tensors in zip(bucket, wide, strict=True):
        state = dict(tensors)
        weight = nn.Parameter(state.pop("weight"))
        weight.grad = state.pop("gradient")
        states[weight] = state
        group = groups.setdefault(id(part.update.group), {**part.update.group, "params": [], "param_names": []})
        group["params"].append(weight)
        group["param_names"].append(part.update.name)

    real_groups = optimizer.param_groups
    optimizer.param_groups = list(groups.values())
    optimizer.state.update(states.items())
    try:
        optimizer.step()
    finally:
        optimizer.param_groups = real_groups
        for weight in states:
            del optimizer.state[weight]
