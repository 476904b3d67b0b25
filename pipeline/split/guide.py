"""Give each layer the same inputs in two trials, so that their rounding errors cannot build up.

program    layer 0 ──► a ──────► layer 1 ──► b              a `Recorder` keeps a and b in host memory
stage      layer 0 ──► a', a ──► layer 1 ──► b', b          a `Follower` compares each result, and overwrites it
"""

import weakref
from collections.abc import Iterable
from contextlib import ExitStack
from math import inf
from typing import Any, override

import torch
from torch import Tensor

from pipeline.models.boundary import Tensors
from pipeline.models.nested import Node
from pipeline.models.replay.trial import CPU
from pipeline.split.link import Parcel
from pipeline.torch_internals import DisableTorchFunction, has_storage

# Share of a result's elements to ignore. Rounding may change a few completely, as when a token takes another expert.
OUTLIERS = 0.02

LayerResults = list[list[Tensor]]  # the results of each call of a unit


class Guide:
    """The base class of guides, which does not change a trial.

    Attributes:
        deviations: a `Follower`'s relative error in each call of a unit, with and without the `OUTLIERS`.
        undo: restores what was overwritten. A result may outlive the trial, as a table in a library's cache does.
    """

    def __init__(self) -> None:
        self.deviations: list[list[float]] = []
        self.undo = ExitStack()

    def stage_inputs(self, inputs: Tensors) -> Tensors:
        return inputs

    def after_layer(self, results: Iterable[Tensor]) -> None:
        """Hook that receives a unit's results before anything reads them."""


class Recorder(Guide):
    """Keeps the results of all units."""

    def __init__(self) -> None:
        super().__init__()
        self.layers: LayerResults = []

    @override
    def after_layer(self, results: Iterable[Tensor]) -> None:
        with DisableTorchFunction():
            self.layers.append([values.to(CPU, copy=True) for values in _values_of(results)])


class Follower(Guide):
    """Replaces each unit's results by recorded ones.

    Args:
        rounding: a relative error to add to all inputs of the units, which shows how much each unit amplifies it.
    """

    def __init__(self, layers: LayerResults, *, rounding: float = 0.0) -> None:
        super().__init__()
        self._layers = iter(layers)
        self._rounding = rounding
        self._generator = torch.Generator().manual_seed(0)

    @override
    def stage_inputs(self, inputs: Tensors) -> Tensors:
        return tuple(map(self._rounded, inputs))

    @override
    def after_layer(self, results: Iterable[Tensor]) -> None:
        recorded = next(self._layers, [])
        with DisableTorchFunction():
            own = _values_of(results)
            if [tensor.shape for tensor in own] != [tensor.shape for tensor in recorded]:
                self.deviations.append([inf, inf])
                return
            pairs = list(zip(recorded, own, strict=True))
            errors = [_errors(expected, actual) for expected, actual in pairs]
            self.deviations.append([max(of_kind) for of_kind in zip((0.0, 0.0), *errors, strict=True)])
            for expected, actual in pairs:
                self._overwrite(actual, self._rounded(expected))

    def _overwrite(self, tensor: Tensor, values: Tensor) -> None:
        before = tensor.to(CPU, copy=True)
        storage = weakref.ref(tensor.untyped_storage())
        place = tensor.storage_offset(), tensor.shape, tensor.stride()

        def restore() -> None:
            alive: Any = storage()
            if alive is not None:
                with DisableTorchFunction():
                    torch.empty(0, dtype=before.dtype, device=alive.device).set_(alive, *place).copy_(before)

        self.undo.callback(restore)
        tensor.copy_(values)

    def _rounded(self, tensor: Tensor) -> Tensor:
        if not self._rounding or not tensor.is_floating_point() or tensor.element_size() == 1:
            return tensor
        noise = torch.randn(tensor.shape, generator=self._generator, dtype=torch.float32, device=CPU)
        rounded = (tensor * (1 + self._rounding * noise).to(tensor.device)).to(tensor.dtype)
        return torch.where(tensor == tensor.round(), tensor, rounded)  # masks, labels and positions are exact


def _values_of(results: Iterable[Tensor]) -> list[Tensor]:
    """Return writable views of the dense, real results, bypassing autograd."""
    views = []
    for tensor in results:
        if has_storage(tensor) and not (
            tensor.is_nested or tensor.is_meta or tensor.is_quantized or tensor.is_complex()
        ):
            view = tensor.data
            for dimension, stride in enumerate(view.stride()):
                if stride == 0 and view.numel():  # an expanded dimension
                    view = view.narrow(dimension, 0, 1)
            views.append(view)
    return views


def _errors(expected: Tensor, actual: Tensor) -> tuple[float, float]:
    """Return the relative error with and without the `OUTLIERS`. Values that are not finite count as 0."""
    expected, actual = (tensor.to(CPU).double().flatten().nan_to_num(0.0, 0.0, 0.0) for tensor in (expected, actual))
    scale = expected.norm().clamp(min=1e-12)
    differences = (actual - expected).abs_()
    error = differences.norm() / scale
    differences[differences.topk(int(OUTLIERS * len(differences)), sorted=False).indices] = 0
    return float(error), float(differences.norm() / scale)


def pack_guide(layers: LayerResults | None, parcel: Parcel) -> Node:
    """Describe the results that a stage's trial is to follow, if there are any."""
    if layers is None:
        return None
    return [[parcel.add_on_host(tensor) for tensor in results] for results in layers]


def unpack_guide(node: Node, parcel: Parcel) -> Guide:
    if node is None:
        return Guide()
    return Follower([[parcel.take(tensor) for tensor in results] for results in node])
