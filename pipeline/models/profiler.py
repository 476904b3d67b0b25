"""What each block of a model costs: measured on a device, and found again in a file (`profile_file.py`).

images --> stem --> layer1.0 --> ... --> head      every block runs on the real output of the one before it,
           F B      F B                  F B       a few times; the medians of its two halves are its cost

On a shared machine the speed of a core moves by half for seconds, which would fall on some blocks and not on others:
`measure_passes` goes through the model several times.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields, replace
from functools import partial
from itertools import pairwise
from math import sqrt
from operator import attrgetter
from pathlib import Path
from statistics import fmean, median, variance

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.autograd.graph import get_gradient_edge

from pipeline.errors import UserError
from pipeline.models.boundary import caller, from_inputs, pack, to_outputs, unpack, writable
from pipeline.models.layered import LayeredModel, Tensors, scratch_blocks
from pipeline.models.memory_tracker import LiveBytes, peak_allocated_bytes
from pipeline.models.profile_file import BlockCost, Conditions, Profile, TiedSize, profile_of, read_profile_file
from pipeline.models.shared import shared_parameters

# bytes that a block keeps for each of its units and each number of the model's inputs, and what was seen of that
KEPT_PER_PIXEL = 1  # ResNet-18: 0.1, DenseNet-100: 0.4
KEPT_PER_TOKEN = 32  # BERT-base: 3, a narrow one that reads 512 tokens: 16
MakeStep = Callable[[list[nn.Parameter]], Callable[[], None]]  # parameters -> what updates them by their gradients


class _AsAStage(nn.Module):
    """A block that takes and returns flat tensors, as if it were a stage by itself."""

    def __init__(self, model: LayeredModel, index: int, module: nn.Module) -> None:
        super().__init__()
        self.block, self._index = module, index
        self._last = index == len(model.blocks) - 1
        self._call = caller(module, sequential=model.blocks[index].sequential)

    def forward(self, *tensors: Tensor) -> Tensors:
        value = self._call(unpack(tuple(map(writable, tensors))) if self._index else from_inputs(tensors))
        if self._last:
            return tuple(each for each in to_outputs(value) if isinstance(each, Tensor))
        return pack(value, str(self._index))


def conditions_of(
    model: LayeredModel, *, batch: int, device: torch.device | str, autocast: torch.dtype | None = None
) -> Conditions:
    """The conditions of a measurement with these arguments."""
    inputs = " ".join("x".join(map(str, tensor.shape[1:])) for tensor in model.sample(1))
    precision = str(autocast or torch.float32).removeprefix("torch.")
    return Conditions(model.name, batch, inputs, device_name(device), precision)


def device_name(device: torch.device | str) -> str:
    """The name under which a profile of this device is kept: the card's, or "cpu"."""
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
) -> list[BlockCost]:
    """Median seconds of each block's forward and backward in training, on a chain of real outputs.

    clock: returns seconds, e.g. time.perf_counter; the device is idle whenever it is read.
    loss: of the last block's outputs; its time is the last block's. Blocks are built, measured and freed one by
    one, and the random generators are left as they were found.
    make_step: of the optimiser, if its time is wanted. kernels: what they need inside themselves counts as workspace.
    """
    if batch < 1 or repeats < 1:
        raise ValueError(f"a profile needs a batch and repeats of at least 1; got {batch} and {repeats}")
    device, costs = torch.device(device), []
    clock = _idle_clock(clock, device)
    with _random_state_kept(device):
        tensors = tuple(tensor.to(device) for tensor in model.sample(batch))
        for index, built in enumerate(scratch_blocks(model)):
            block, module = model.blocks[index], _AsAStage(model, index, built).to(device).train()
            finish = loss if index == len(model.blocks) - 1 else None
            once = partial(_once, module, tensors, clock, autocast, finish)
            memory = partial(_memory, module, tensors, autocast, finish)
            kept, more = memory()
            tensors, forward_s, backward_s = _median_of(once, repeats=repeats, warmup=warmup)
            if kernels:  # by now they are chosen
                more = max(more, peak_allocated_bytes(memory, device) - kept)
            own = [each for name, each in built.named_parameters() if block.prefix + name not in model.ties]
            update_s = 0.0 if make_step is None else _update_s(own, make_step, clock, repeats=repeats)
            sizes = _sizes(block.name, module, tensors, kept, more)
            costs.append(replace(sizes, forward_s=forward_s, backward_s=backward_s, update_s=update_s))
    return costs


def measure_passes(
    measure: Callable[[int], Sequence[BlockCost]], *, clock: Callable[[], float], most: int, for_s: float
) -> list[Sequence[BlockCost]]:
    """`most` passes, numbered from 0; none is begun when `for_s` seconds are over."""
    end_s, passes = clock() + for_s, [measure(0)]
    while len(passes) < most and clock() < end_s:
        passes.append(measure(len(passes)))
    return passes


def relative_spread(workers: Sequence[Sequence[Sequence[BlockCost]]]) -> float:
    """How much two or more workers differ that measured side by side, [worker][pass][block]: a standard deviation.

    It is of a block's time as a share of their mean, and long blocks count for more. What slows all of them down at
    once lets nobody wait, and is no part of it.
    """
    timed = ([cost.forward_s + cost.backward_s for costs in passes for cost in costs] for passes in workers)
    alike = [seconds for seconds in zip(*timed, strict=False) if any(seconds)]  # some may have made a pass more
    return sqrt(sum(variance(seconds) / fmean(seconds) for seconds in alike) / (sum(map(fmean, alike)) or 1.0))


def average_passes(passes: Sequence[Sequence[BlockCost]]) -> tuple[BlockCost, ...]:
    """The sizes of the first pass, and seconds that add up to the mean pass, shared out as the blocks' medians are.

    Busy moments slow a training down as well, but they belong to no block.
    """

    def seconds(of: Callable[[BlockCost], float]) -> list[float]:
        usual = [median(map(of, costs)) for costs in zip(*passes, strict=True)]
        slower = fmean(sum(map(of, each)) for each in passes) / (sum(usual) or 1.0)
        return [slower * each for each in usual]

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
    """The bytes of each block without computing anything: its seconds are 0. None for a model that needs numbers.

    Kernels differ from device to device in what they keep, so a profile measured there is nearer.
    """
    costs, blocks = [], scratch_blocks(model)
    try:
        with (
            _random_state_kept(torch.device("cpu")),
            FakeTensorMode(allow_non_fake_inputs=True),  # what the loss compares with is real
        ):  # the kernels are chosen as if there were numbers
            tensors = model.sample(batch)
            for index, built in enumerate(blocks):
                block, module = model.blocks[index], _AsAStage(model, index, built).train()
                finish = loss if index == len(model.blocks) - 1 else None
                kept, more = _memory(module, tensors, autocast, finish)
                tensors = _cut_off(_forward(module, _cut_off(tensors), autocast, None)[0])
                costs.append(_sizes(block.name, module, tensors, kept, more))
    except (AssertionError, NotImplementedError, RuntimeError, ValueError, TypeError):
        return None
    return costs


def guessed_sizes(model: LayeredModel, *, batch: int) -> list[BlockCost]:
    """The bytes of each block's parameters, and a high guess of its activations, for which no forward is run.

    It goes by the block's units (channels, neurons: the rows of its parameters) and by the size of the model's inputs.
    """
    inputs = model.sample(1)
    per_unit = batch * max(x.numel() * (KEPT_PER_PIXEL if x.is_floating_point() else KEPT_PER_TOKEN) for x in inputs)
    return [
        _sizes(block.name, module, (), per_unit * sum(len(each) for each in module.parameters() if each.ndim), None)
        for block, module in zip(model.blocks, model.skeletons, strict=True)
    ]


def _sizes(name: str, module: nn.Module, outputs: Tensors, kept: int, more: int | None) -> BlockCost:
    each = [_bytes([parameter]) for parameter in module.parameters()]
    return BlockCost(name, 0.0, 0.0, _bytes(outputs), sum(each), kept, more, max(each, default=0))


def _update_s(
    parameters: Sequence[nn.Parameter], make_step: MakeStep, clock: Callable[[], float], *, repeats: int
) -> float:
    """The median of the optimiser's steps after the first, which makes its state."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    if not trained:
        return 0.0
    for parameter in trained:
        parameter.grad = torch.ones_like(parameter)
    step, ends = make_step(trained), []
    for _ in range(1 + repeats):
        step()
        ends.append(clock())
    for parameter in trained:
        parameter.grad = None
    return median(end - start for start, end in pairwise(ends))


Timed = tuple[Tensors, float, float]  # outputs, seconds forward, seconds backward


def _median_of(once: Callable[[], Timed], *, repeats: int, warmup: int) -> Timed:
    """The last outputs, and the median times of the runs after the warm-up."""
    times = [once()[1:] for _ in range(warmup + repeats - 1)]  # whose outputs would lie beside the next ones
    outputs, forward_s, backward_s = once()
    times.append((forward_s, backward_s))
    forward_s, backward_s = (median(part) for part in zip(*times[warmup:], strict=True))
    return outputs, forward_s, backward_s


def _once(
    module: nn.Module,
    tensors: Tensors,
    clock: Callable[[], float],
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
) -> Timed:
    """One forward and one backward, from gradients of ones."""
    inputs = _cut_off(tensors, copy=True)
    start = clock()
    outputs, ends = _forward(module, inputs, autocast, loss)
    forward_s = clock() - start
    start = clock()
    _backward(ends)
    backward_s = clock() - start
    module.zero_grad(set_to_none=True)
    return _cut_off(outputs), forward_s, backward_s


def _forward(
    module: nn.Module, inputs: Tensors, autocast: torch.dtype | None, loss: Callable[[Tensors], Tensor] | None
) -> tuple[Tensors, Tensors]:
    """What the block returns, and what its backward begins with: the same, or the loss of it."""
    with torch.autocast(inputs[0].device.type, dtype=autocast, enabled=autocast is not None):
        outputs = module(*inputs)
        return outputs, outputs if loss is None else (loss(outputs),)


def _backward(ends: Tensors) -> None:
    """From gradients of ones."""
    ends = tuple(tensor for tensor in ends if tensor.requires_grad)
    if ends:
        torch.autograd.backward(ends, tuple(torch.ones_like(tensor) for tensor in ends))


def _memory(
    module: nn.Module,
    tensors: Tensors,
    autocast: torch.dtype | None,
    loss: Callable[[Tensors], Tensor] | None,
) -> tuple[int, int]:
    """Bytes that are kept from forward to backward, and those that are needed besides for a moment."""
    inputs = _cut_off(tensors, copy=True)
    wanted = [tensor for tensor in (*inputs, *module.parameters()) if tensor.requires_grad]
    with LiveBytes(*inputs, *module.parameters(), *module.buffers()) as live:
        ends = [tensor for tensor in _forward(module, inputs, autocast, loss)[1] if tensor.requires_grad]
        kept = live.now
        gradients, edges = [torch.ones_like(tensor) for tensor in ends], list(map(get_gradient_edge, ends))
        del ends  # autograd alone decides how long it needs them
        if edges:  # not autograd.grad, which the reentrant torch.utils.checkpoint refuses
            torch.autograd.backward(edges, gradients)
    for tensor in wanted:
        tensor.grad = None
    return kept, live.most - kept


def _cut_off(tensors: Tensors, *, copy: bool = False) -> Tensors:
    """The same tensors as leaves of a new graph, which take a gradient if they did before: images and masks do not.

    copy: in memory of their own, which a block may change in place.
    """
    leaves = (tensor.detach().clone() if copy else tensor.detach() for tensor in tensors)
    return tuple(leaf.requires_grad_(tensor.requires_grad) for leaf, tensor in zip(leaves, tensors, strict=True))


def _idle_clock(clock: Callable[[], float], device: torch.device) -> Callable[[], float]:
    """The clock, read once the device has done all it was given."""
    if device.type != "cuda":
        return clock

    def read() -> float:
        torch.cuda.synchronize(device)
        return clock()

    return read


@contextmanager
def _random_state_kept(device: torch.device) -> Iterator[None]:
    with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
        yield


def _bytes(tensors: Iterable[Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def load_profile(
    path: Path,
    model: LayeredModel,
    *,
    batch: int,
    device: torch.device | str,
    autocast: torch.dtype | None = None,
) -> Profile:
    """Read a profile back, with the device that is meant first.

    Raises:
        UserError: none of its devices was measured with this model, micro-batch, device and precision.
    """
    profile = read_profile_file(path)
    expected = conditions_of(model, batch=batch, device=device, autocast=autocast)
    found = sorted(profile.all_devices, key=lambda each: each.conditions != expected)  # the first that fits, if any
    for field in fields(Conditions):
        measured, wanted = getattr(found[0].conditions, field.name), getattr(expected, field.name)
        if measured != wanted:
            raise _mismatch(path, f"{field.name} {measured}, not {wanted}")
    measured_blocks = tuple((cost.name, cost.parameter_bytes) for cost in found[0].costs)
    if measured_blocks != blocks_and_sizes(model):
        raise _mismatch(path, f"other blocks than {model.name} has here")
    return profile_of(found, profile.links)


def _mismatch(path: Path, what: str) -> UserError:
    return UserError(f"profile {path} was measured with {what}; delete it to measure again, or name another file")


def blocks_and_sizes(model: LayeredModel) -> tuple[tuple[str, int], ...]:
    """The name of each block, and the bytes of its parameters."""
    return tuple(
        (block.name, _bytes(module.parameters())) for block, module in zip(model.blocks, model.skeletons, strict=True)
    )


def tied_size(model: LayeredModel) -> tuple[TiedSize, ...]:
    """One entry per shared parameter and further block that uses it."""
    return tuple(
        TiedSize(
            model.blocks[each.uses[0].block].name, model.blocks[block].name, each.nbytes, each.owner.name, each.frozen
        )
        for each in shared_parameters(model)
        for block in sorted({use.block for use in each.uses})[1:]
    )
