"""Measure the time and memory of each block of a model, or load them from a profile (`profile_file.py`).

    images --> stem --> layer1.0 --> ... --> head      every block runs several times on the real output of the
               F B      F B                  F B       previous block; its cost is the median forward and backward

On a shared machine a core's speed can halve for seconds, which would distort some blocks and not others.
`measure_passes` therefore goes through the model several times.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from math import sqrt
from operator import attrgetter
from pathlib import Path
from statistics import fmean, median, variance
from typing import override

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from pipeline.core.activation_compression import MIN_VALUES
from pipeline.core.host_data import is_host_data
from pipeline.errors import UserError
from pipeline.models.boundary import caller, from_inputs, pack, to_outputs, unpack, writable
from pipeline.models.dtypes import dtype_name
from pipeline.models.global_rng import kept_generators
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.models.memory_tracker import LiveBytes, peak_allocated_bytes, stored_bytes
from pipeline.models.profile_file import (
    BlockCost,
    Conditions,
    DeviceCosts,
    Profile,
    TiedSize,
    profile_of,
    read_profile_file,
)
from pipeline.models.quantised import scale_bytes
from pipeline.models.replay.batch import count_elements
from pipeline.models.shared import shared_parameters
from pipeline.torch_internals import FakeTensorMode

# Upper estimates of activation bytes per unit of a block and element of the input, with observed values.
KEPT_PER_PIXEL = 1  # ResNet-18: 0.1, DenseNet-100: 0.4
KEPT_PER_TOKEN = 32  # BERT-base: 3, a narrow one that reads 512 tokens: 16
CPU = torch.device("cpu")
MakeStep = Callable[[list[tuple[str, nn.Parameter]]], Callable[[], None]]  # named parameters -> their optimiser step


class _AsAStage(nn.Module):
    """A block that takes and returns flat tensors, as if it were a stage by itself."""

    def __init__(self, model: LayeredModel, index: int, module: nn.Module) -> None:
        super().__init__()
        self.block = module
        self._index = index
        self._last = index == len(model.blocks) - 1
        self._call = caller(module, sequential=model.blocks[index].sequential)

    @override
    def forward(self, *tensors: Tensor) -> Tensors:
        value = self._call(unpack(tuple(map(writable, tensors))) if self._index else from_inputs(tensors))
        if self._last:
            return tuple(output for output in to_outputs(value) if isinstance(output, Tensor))
        return pack(value, str(self._index))


def conditions_of(
    model: LayeredModel, *, batch: int, device: torch.device | str, autocast: torch.dtype | None = None
) -> Conditions:
    """Return the conditions of a measurement with these arguments."""
    inputs = " ".join("x".join(map(str, tensor.shape[1:])) for tensor in model.example_inputs())
    precision = dtype_name(autocast or torch.float32)
    return Conditions(model.name, batch, inputs, device_name(device), precision)


def device_name(device: torch.device | str) -> str:
    """Return the name of a device in profiles: the GPU's model, or "cpu"."""
    device = torch.device(device)
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type


def profile_blocks(
    model: LayeredModel,
    *,
    batch: int,
    device: torch.device | str,
    clock: Callable[[], float],
    repeats: int = 5,
    warmup: int = 2,
    autocast: torch.dtype | None = None,
    loss: Callable[[Tensors], Tensor] | None = None,
    make_step: MakeStep | None = None,
    kernels: bool = False,
    channels_last: bool = False,
) -> list[BlockCost]:
    """Measure the median forward and backward time, and the memory, of each block in training mode.

    Blocks are built, measured and freed one at a time; a repeated block only computes its outputs.
    The state of the random generators is preserved.

    Args:
        clock: returns seconds, such as time.perf_counter; the device is synchronised before it is read.
        loss: applied to the last block's outputs, and counted in that block's time.
        make_step: builds the optimiser step, if that is to be timed too.
        kernels: count the internal memory of kernels as workspace.
        channels_last: give the images and the blocks' weights that memory format, as a stage does.
    """
    if batch < 1 or repeats < 1:
        raise ValueError(f"a profile needs a batch size and a repeat count of at least 1; got {batch} and {repeats}")
    device = torch.device(device)
    host_clock = clock if device.type == "cuda" else None
    clock = _synchronised_clock(clock, device)

    def measure(
        block: Block, built: nn.Module, module: nn.Module, tensors: Tensors, finish: Callable[[Tensors], Tensor] | None
    ) -> tuple[Tensors, BlockCost]:
        if channels_last:
            for parameter in built.parameters():
                parameter.data = _in_channels_last(parameter.data)
        once = partial(_once, module, tensors, clock, autocast, finish, host_clock)
        memory = partial(_memory, module, tensors, autocast, finish)
        saved_bytes, more = memory()
        copied = _bytes(tensors)  # `_memory` works on a copy of the inputs
        outputs, forward_s, backward_s, launch_s = _median_of(once, repeats=repeats, warmup=warmup)
        if kernels:  # measured after the warm-up, which selects the kernels
            more = max(more, peak_allocated_bytes(memory, device) - saved_bytes - copied)
        named = ((block.prefix + name, parameter) for name, parameter in built.named_parameters())
        owned = {name: parameter for name, parameter in named if name not in model.ties}
        update_s = 0.0 if make_step is None else _update_s(owned, make_step, clock, repeats=repeats)
        sizes = _sizes(block.name, module, outputs, saved_bytes, more)
        return outputs, replace(
            sizes, forward_s=forward_s, backward_s=backward_s, update_s=update_s, launch_s=launch_s or None
        )

    with kept_generators(device), model.explaining_failure(), model.scratch(device) as blocks:
        sample = _sample(model, batch, device)
        if channels_last:
            sample = tuple(map(_in_channels_last, sample))
        return _measure_blocks(model, blocks, sample, autocast, loss, measure)


def _in_channels_last(tensor: Tensor) -> Tensor:
    return tensor.to(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor


def _measure_blocks(
    model: LayeredModel,
    blocks: Iterable[nn.Module],
    tensors: Tensors,
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
    measure: Callable[..., tuple[Tensors, BlockCost]],
) -> list[BlockCost]:
    """Pass `tensors` through the blocks; `measure` gives the outputs and cost of each block that is not a repeat."""
    costs: list[BlockCost] = []
    for index, built in enumerate(blocks):
        block = model.blocks[index]
        module = _AsAStage(model, index, built).train()
        if (earlier := model.repeated_block(index)) is not None:
            tensors, cost = _repeat(costs[earlier], block.name, module, tensors, autocast)
        else:
            tensors, cost = measure(block, built, module, tensors, loss if index == len(model.blocks) - 1 else None)
        costs.append(cost)
    return costs


def _sample(model: LayeredModel, batch: int, device: torch.device) -> Tensors:
    return tuple(tensor if is_host_data(tensor) else tensor.to(device) for tensor in model.sample(batch))


def _repeat(
    earlier: BlockCost, name: str, module: nn.Module, inputs: Tensors, autocast: torch.dtype | None
) -> tuple[Tensors, BlockCost]:
    """Return the outputs of a block that repeats an earlier one, and its cost."""
    outputs = _as_leaves(_forward(module, _as_leaves(inputs), autocast, None)[0])
    sizes = _sizes(name, module, outputs, earlier.activation_bytes or 0, earlier.workspace_bytes)
    return outputs, replace(
        sizes,
        forward_s=earlier.forward_s,
        backward_s=earlier.backward_s,
        update_s=earlier.update_s,
        launch_s=earlier.launch_s,
    )


def measure_passes(
    measure: Callable[[int], Sequence[BlockCost]], *, clock: Callable[[], float], most: int, for_s: float
) -> list[Sequence[BlockCost]]:
    """Call `measure` with 0, 1, ... up to `most` times; no further pass starts after `for_s` seconds."""
    end_s = clock() + for_s
    passes = [measure(0)]
    while len(passes) < most and clock() < end_s:
        passes.append(measure(len(passes)))
    return passes


def relative_spread(workers: Sequence[Sequence[Sequence[BlockCost]]]) -> float:
    """Return the relative standard deviation of block times between concurrent workers, [worker][pass][block].

    Blocks are weighted by their duration. A slowdown of all workers at once causes no waiting, and does not count.
    """
    timed = ([cost.forward_s + cost.backward_s for costs in passes for cost in costs] for passes in workers)
    per_block = [
        seconds for seconds in zip(*timed, strict=False) if any(seconds)
    ]  # some workers may have one more pass
    return sqrt(sum(variance(seconds) / fmean(seconds) for seconds in per_block) / (sum(map(fmean, per_block)) or 1.0))


def average_passes(passes: Sequence[Sequence[BlockCost]]) -> tuple[BlockCost, ...]:
    """Combine passes: the first pass's sizes, and each block's median time, scaled to add up to the mean pass.

    Slow moments delay training too, but should not be attributed to the block that they happened to hit.
    """

    def seconds(of: Callable[[BlockCost], float]) -> list[float]:
        medians = [median(map(of, costs)) for costs in zip(*passes, strict=True)]
        slower = fmean(sum(map(of, timed)) for timed in passes) / (sum(medians) or 1.0)
        return [slower * median for median in medians]

    times = (seconds(attrgetter(name)) for name in ("forward_s", "backward_s", "update_s"))
    return tuple(
        replace(cost, forward_s=forward_s, backward_s=backward_s, update_s=update_s)
        for cost, forward_s, backward_s, update_s in zip(passes[0], *times, strict=True)
    )


def block_sizes(
    model: LayeredModel,
    *,
    batch: int,
    autocast: torch.dtype | None = None,
    loss: Callable[[Tensors], Tensor] | None = None,
) -> list[BlockCost] | None:
    """Estimate each block's memory with fake tensors; all times are 0. Return None if the model needs real values.

    Kernels differ between devices in what they save, so a measured profile is more accurate.
    """
    try:
        with (
            kept_generators(CPU),
            model.scratch(CPU) as blocks,
            FakeTensorMode(allow_non_fake_inputs=True),  # the targets are real tensors
        ):  # unlike meta tensors, fake ones select the real kernels
            return _sizes_of_blocks(model, blocks, model.sample(batch), autocast, loss)
    except AssertionError, NotImplementedError, RuntimeError, ValueError, TypeError:
        return None


class SizeProbe:
    """Measures each block's memory on up to three real samples, and extrapolates to any batch; all times are 0.

    The bytes that are alive after each operation grow linearly with the input, but their peak does not: in a small
    batch the peak is the weights' gradients, in a large batch the logits. So the peak is taken after extrapolating.

    Args:
        sample_elements: the input elements of a long sample, to which the other samples of its batch may be padded.
    """

    def __init__(
        self,
        model: LayeredModel,
        device: torch.device = CPU,
        autocast: torch.dtype | None = None,
        *,
        sample_elements: int = 0,
    ) -> None:
        self._model = model
        self._device = device
        self._autocast = autocast
        self._sample_elements = sample_elements
        self._measured: dict[int, tuple[list[BlockCost], dict[str, list[int]]]] = {}

    def sizes(self, batch: int, *, is_linear: bool = True) -> list[BlockCost]:
        """Return the sizes for this many samples; unless memory `is_linear` in them, run as many input elements."""
        if not is_linear:
            return self._measure(max(batch, round(batch * batch * self._sample_elements / self._elements(batch))))[0]
        if batch <= 3 and self._elements(batch) >= batch * self._sample_elements:
            return self._measure(batch)[0]
        (small, before) = self._measure(2)
        (large, after) = self._measure(3)
        two = self._elements(2)
        three = self._elements(3)
        if three <= two:  # the batch has no rows to repeat
            return large
        further = (max(batch * self._sample_elements, batch * three / 3) - three) / (three - two)

        def extend(one: int | None, other: int | None) -> int:
            return max(0, round((other or 0) + max(0, (other or 0) - (one or 0)) * further))

        extended = []
        for index, (one, other) in enumerate(zip(small, large, strict=True)):
            name = small[index if (earlier := self._model.repeated_block(index)) is None else earlier].name
            first = before[name]
            second = after[name]
            peak = max(map(extend, first, second)) if len(first) == len(second) else extend(max(first), max(second))
            saved_bytes = extend(one.activation_bytes, other.activation_bytes)
            output = extend(one.output_bytes, other.output_bytes)
            extended.append(
                replace(
                    other, output_bytes=output, activation_bytes=saved_bytes, workspace_bytes=max(0, peak - saved_bytes)
                )
            )
        return extended

    def _elements(self, batch: int) -> int:
        return count_elements(self._model.sample(batch))

    def _measure(self, batch: int) -> tuple[list[BlockCost], dict[str, list[int]]]:
        if batch not in self._measured:
            model = self._model
            device = self._device
            histories = dict[str, list[int]]()
            with kept_generators(device), model.scratch(device) as blocks:
                costs = _sizes_of_blocks(model, blocks, _sample(model, batch, device), self._autocast, None, histories)
            self._measured[batch] = costs, histories
        return self._measured[batch]


def _sizes_of_blocks(
    model: LayeredModel,
    blocks: Iterable[nn.Module],
    tensors: Tensors,
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
    histories: dict[str, list[int]] | None = None,
) -> list[BlockCost]:
    """Return the blocks' sizes; `histories` gets the `LiveBytes.history` of each measured block, by name."""

    def measure(
        block: Block, _: nn.Module, module: nn.Module, inputs: Tensors, finish: Callable[[Tensors], Tensor] | None
    ) -> tuple[Tensors, BlockCost]:
        history = None if histories is None else histories.setdefault(block.name, [0])
        saved_bytes, more = _memory(module, inputs, autocast, finish, history)
        outputs = _as_leaves(_forward(module, _as_leaves(inputs), autocast, None)[0])
        return outputs, _sizes(block.name, module, outputs, saved_bytes, more)

    return _measure_blocks(model, blocks, tensors, autocast, loss, measure)


def guessed_sizes(model: LayeredModel, *, batch: int) -> list[BlockCost]:
    """Return each block's parameter bytes and an upper estimate of its activations, without running a forward.

    The estimate scales with the block's units (channels or neurons: the rows of its parameters) and the input size.
    """
    inputs = model.sample(1)
    per_unit = batch * max(x.numel() * (KEPT_PER_PIXEL if x.is_floating_point() else KEPT_PER_TOKEN) for x in inputs)
    return [
        _sizes(
            block.name,
            module,
            (),
            per_unit * sum(len(parameter) for parameter in module.parameters() if parameter.ndim),
            None,
        )
        for block, module in zip(model.blocks, model.skeletons, strict=True)
    ]


def _sizes(name: str, module: nn.Module, outputs: Tensors, saved_bytes: int, more: int | None) -> BlockCost:
    weights = _weight_bytes(module)
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    trained_sizes = [_bytes([parameter]) for parameter in trained]
    trained_half = _bytes(parameter for parameter in trained if parameter.itemsize == 2)
    large = [x for x in outputs if x.is_floating_point() and x.numel() >= MIN_VALUES]
    total = _bytes(outputs)
    wide = _bytes(x for x in large if x.itemsize > 2)
    half = _bytes(x for x in large if x.itemsize == 2)
    return BlockCost(
        name, 0.0, 0.0, total, weights, saved_bytes, more, max(trained_sizes, default=0),
        frozen_bytes=weights - sum(trained_sizes) or None,
        output_float32=None if wide + half == total else wide / total, output_float16=half / total if half else None,
        trained_float16=trained_half / sum(trained_sizes) if trained_half else None,
    )  # fmt: skip


def _update_s(
    parameters: dict[str, nn.Parameter], make_step: MakeStep, clock: Callable[[], float], *, repeats: int
) -> float:
    """Return the median time of an optimiser step, excluding the first, which allocates the state."""
    trained = [(name, parameter) for name, parameter in parameters.items() if parameter.requires_grad]
    if not trained:
        return 0.0
    for _, parameter in trained:
        parameter.grad = torch.ones_like(parameter)
    step = make_step(trained)
    ends = []
    for _ in range(1 + repeats):
        step()
        ends.append(clock())
    for _, parameter in trained:
        parameter.grad = None
    return median(end - start for start, end in pairwise(ends))


Timed = tuple[Tensors, float, float, float]  # outputs, and the seconds of the forward, the backward and their launches


def _median_of(once: Callable[[], Timed], *, repeats: int, warmup: int) -> Timed:
    """Return the last outputs, and the median times of the runs after the warm-up."""
    times = [once()[1:] for _ in range(warmup + repeats - 1)]  # drop their outputs, to save memory
    outputs, forward_s, backward_s, launch_s = once()
    times.append((forward_s, backward_s, launch_s))
    forward_s, backward_s, launch_s = (median(part) for part in zip(*times[warmup:], strict=True))
    return outputs, forward_s, backward_s, launch_s


def _once(
    module: nn.Module,
    tensors: Tensors,
    clock: Callable[[], float],
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
    host_clock: Callable[[], float] | None,
) -> Timed:
    """Time one forward and one backward; with a `host_clock`, which waits for no device, also their launches."""
    launch_s = 0.0
    inputs = _as_leaves(tensors, copy=True)
    start = clock()
    outputs, ends = _forward(module, inputs, autocast, loss)
    if host_clock is not None:
        launch_s += host_clock() - start
    forward_s = clock() - start
    start = clock()
    _backward(ends)
    if host_clock is not None:
        launch_s += host_clock() - start
    backward_s = clock() - start
    module.zero_grad(set_to_none=True)
    return _as_leaves(outputs), forward_s, backward_s, launch_s


def _forward(
    module: nn.Module, inputs: Tensors, autocast: torch.dtype | None, loss: Callable[[Tensors], Tensor] | None
) -> tuple[Tensors, Tensors]:
    """Return the block's outputs, and the roots of its backward: the same outputs, or their loss."""
    device = next((tensor.device.type for tensor in inputs if not tensor.is_cpu), "cpu")  # a tape is always on the host
    with torch.autocast(device, dtype=autocast, enabled=autocast is not None):
        outputs = module(*inputs)
        return outputs, outputs if loss is None else (loss(outputs),)


def _backward(ends: Tensors) -> None:
    """Run the backward with output gradients of ones."""
    ends = tuple(tensor for tensor in ends if tensor.requires_grad)
    if ends:
        torch.autograd.backward(ends, tuple(torch.ones_like(tensor) for tensor in ends))


def _memory(
    module: nn.Module,
    tensors: Tensors,
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
    history: list[int] | None = None,
) -> tuple[int, int]:
    """Return the bytes saved from forward to backward, and the additional temporary peak; add to `history`."""
    inputs = _as_leaves(tensors, copy=True)
    wanted = [tensor for tensor in (*inputs, *module.parameters()) if tensor.requires_grad]
    with LiveBytes(*inputs, *module.parameters(), *module.buffers()) as live:
        ends = [tensor for tensor in _forward(module, inputs, autocast, loss)[1] if tensor.requires_grad]
        saved_bytes = live.now
        gradients = [torch.ones_like(tensor) for tensor in ends]
        edges = list(map(get_gradient_edge, ends))
        del ends  # autograd alone decides how long it needs these tensors
        if edges:  # not autograd.grad, which the reentrant torch.utils.checkpoint refuses
            torch.autograd.backward(edges, gradients)
    for tensor in wanted:
        tensor.grad = None
    if history is not None:
        history += live.history
    return saved_bytes, live.most - saved_bytes


def _as_leaves(tensors: Tensors, *, copy: bool = False) -> Tensors:
    """Detach tensors as the leaves of a new graph, preserving `requires_grad` (images and masks have none).

    With `copy` they are also cloned, so that a block may modify them in place.
    """
    leaves = (tensor.detach().clone() if copy else tensor.detach() for tensor in tensors)
    return tuple(leaf.requires_grad_(tensor.requires_grad) for leaf, tensor in zip(leaves, tensors, strict=True))


def _synchronised_clock(clock: Callable[[], float], device: torch.device) -> Callable[[], float]:
    """Return a clock that synchronises the device before it is read."""
    if device.type != "cuda":
        return clock

    def read() -> float:
        torch.cuda.synchronize(device)
        return clock()

    return read


def _weight_bytes(module: nn.Module) -> int:
    return _bytes(module.parameters()) + scale_bytes(module)


def _bytes(tensors: Iterable[Tensor]) -> int:
    return sum(map(stored_bytes, tensors))


def load_profile(
    path: Path,
    model: LayeredModel,
    *,
    batch: int,
    device: torch.device | str,
    autocast: torch.dtype | None = None,
) -> Profile:
    """Read a profile, and put the device that matches these arguments first.

    Raises:
        UserError: none of its devices was measured with this model, micro-batch, device and precision.
    """
    profile = read_profile_file(path)
    expected = conditions_of(model, batch=batch, device=device, autocast=autocast)

    def differences(entry: DeviceCosts) -> list[str]:
        found = []
        for name in ("model", "batch", "inputs", "device", "precision"):
            measured = getattr(entry.conditions, name)
            wanted = getattr(expected, name)
            if measured != wanted:
                found.append(f"{name} {measured}, not {wanted}")
        return found

    # The stable sort puts the first matching device, if any, in front.
    candidates = sorted(profile.all_devices, key=lambda entry: bool(differences(entry)))
    if mismatches := differences(candidates[0]):
        raise _mismatch(path, mismatches[0])
    measured_blocks = tuple((cost.name, cost.parameter_bytes) for cost in candidates[0].costs)
    if measured_blocks != blocks_and_sizes(model):
        raise _mismatch(path, f"blocks that differ from those of this {model.name}")
    return profile_of(candidates, profile.links)


def _mismatch(path: Path, what: str) -> UserError:
    return UserError(f"profile {path} was measured with {what}; delete it to measure a new one, or use another file")


def blocks_and_sizes(model: LayeredModel) -> tuple[tuple[str, int], ...]:
    """Return the name and the parameter bytes of each block."""
    return tuple(
        (block.name, _weight_bytes(module)) for block, module in zip(model.blocks, model.skeletons, strict=True)
    )


def tied_size(model: LayeredModel) -> tuple[TiedSize, ...]:
    """Return one entry per shared parameter and additional block that uses it."""
    return tuple(
        TiedSize(
            model.blocks[shared.uses[0].block].name,
            model.blocks[block].name,
            shared.nbytes,
            shared.owner.name,
            shared.frozen,
        )
        for shared in shared_parameters(model)
        for block in sorted({use.block for use in shared.uses})[1:]
    )
