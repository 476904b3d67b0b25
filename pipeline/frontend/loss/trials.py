"""How the trials of a loss run: with perturbed weights, fixed draws, and neither dropout nor TF32."""

import random
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.loading.counting import LossCalls
from pipeline.models.global_rng import python_and_numpy_states
from pipeline.models.replay.intercept import Unit
from pipeline.models.replay.trial import Trial
from pipeline.models.tensor_access import function_name, tensors_in

PERTURBATION = 0.3  # size of the noise, as a fraction of a weight's scale
NOISE_PERIOD = 262_139  # elements after which the noise repeats; a prime, so that no two rows get the same noise

# Differences between losses that rounding explains, as fractions of the loss.
FLOAT32_TOLERANCE = 1e-5
HALF_ACTIVATION_TOLERANCE = 2e-3  # rounding errors of activations average out
HALF_LOSS_TOLERANCE = 1e-2

_HALF_TYPES = (torch.float16, torch.bfloat16)
_LAYER_FUNCTIONS = ("linear", "addmm", "embedding", "conv1d", "conv2d", "layer_norm", "rms_norm", "group_norm")
_RANDOM_PREFIXES = ("rand", "bernoulli", "uniform", "multinomial", "gumbel")
_INDEXING = ("gather", "scatter", "scatter_", "one_hot", "embedding", "index_select", "take_along_dim", "__getitem__")


@dataclass(frozen=True)
class Setting:
    """How the loss is computed for a comparison.

    Attributes:
        in_float32: whether 16-bit weights are converted.
        is_training: whether the layers are in the modes of training, though without dropout.
        is_late: whether the model itself is in training mode, and the loss is told that training is at its last step.
        padding: the ignored label, if the batch was padded with it for the comparison.
        runs: how often the loss is computed, each time with what the earlier runs have stored.
    """

    perturbation: float = PERTURBATION
    in_float32: bool = False
    is_training: bool = False
    is_late: bool = False
    padding: int | None = None
    seed: int = 0
    runs: int = 1


class DrawingTrial(Trial):
    """Notes where NumPy's and `random`'s global generators are used."""

    state: Any = None
    has_drawn_outside = False
    has_drawn_in_layer = False

    def has_drawn(self) -> bool:
        """Whether the generators have been used since this was last asked."""
        before = self.state
        self.state = python_and_numpy_states()
        return before is not None and before != self.state

    @override
    def compute(self, unit: Unit, call: Callable[[], Any]) -> Any:
        self.has_drawn_outside |= self.has_drawn()
        result = super().compute(unit, call)
        self.has_drawn_in_layer |= self.has_drawn()
        return result


class Watch(LossCalls):
    """Observes how a loss is computed, switches dropout off, and converts the weights of further models as needed.

    Args:
        fixes_draws: whether all elements of a random tensor get one value, which depends only on the call's number.

    Attributes:
        tolerance: the tolerance that the coarsest arithmetic so far needs.
        has_normalised_batch: whether a BatchNorm has used the statistics of its input.
        has_drawn: whether anything but dropout has drawn random numbers.
        has_own_generator: whether that happened with a generator which no seed reaches.
    """

    def __init__(self, setting: Setting = Setting(), *, fixes_draws: bool = False) -> None:
        super().__init__()
        self._quantiles = random.Random(0) if fixes_draws else None
        self.tolerance = FLOAT32_TOLERANCE
        self.has_normalised_batch = False
        self.has_drawn = False
        self.has_own_generator = False
        self._setting = setting

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function_name(func)
        kwargs = _without_dropout(name, kwargs or {})
        self.has_normalised_batch |= func is F.batch_norm and kwargs.get("training", False)
        self.has_drawn |= name.startswith(_RANDOM_PREFIXES)
        if self._quantiles is not None and name in _FIXED_DRAWS:
            result = func(*args, **kwargs)
            options = {key: value for key, value in kwargs.items() if key in ("mean", "std", "p", "low", "high")}
            value = _FIXED_DRAWS[name](self._quantiles.uniform(0.05, 0.95), *args, **options)
            with torch.no_grad():
                return result.copy_(torch.as_tensor(value, device="cpu" if type(value) is not Tensor else None))
        self.has_own_generator |= kwargs.get("generator") is not None
        padding = self._setting.padding
        is_cross_entropy = func in (F.cross_entropy, F.nll_loss)
        takes_indices = name in _INDEXING or (is_cross_entropy and kwargs.get("ignore_index") != padding)
        if takes_indices and padding is not None:  # on a GPU, a wrong index would end the process
            for tensor in tensors_in((args if name in ("one_hot", "embedding") else args[1:], kwargs)):
                if tensor.dtype in (torch.int32, torch.int64) and padding in tensor:
                    raise IndexError(f"the loss uses the padding label {padding} as an index instead of ignoring it")
        if self._setting.in_float32 and name in _LAYER_FUNCTIONS:
            args = tuple(map(_in_float32, args))
            kwargs = {key: _in_float32(value) for key, value in kwargs.items()}

        result = super().__torch_function__(func, types, args, kwargs)
        if isinstance(result, Tensor) and result.dtype in _HALF_TYPES and not _is_alias(result, args):
            is_reduction = not result.dim() and any(tensor.dim() for tensor in tensors_in(args))
            self.tolerance = max(self.tolerance, HALF_LOSS_TOLERANCE if is_reduction else HALF_ACTIVATION_TOLERANCE)
        return result


def _integer_at(quantile: float, *args: Any, low: int = 0, high: int | None = None) -> int:
    bounds = [argument for argument in args if type(argument) is int]
    *lows, stop = bounds if high is None else [*bounds, high]
    start = lows[0] if lows else low
    return start + int(quantile * (stop - start))


def _normal_at(quantile: float, mean: Any = 0.0, std: Any = 1.0, *_: Any) -> Any:
    return mean + std * NormalDist().inv_cdf(quantile)


# A function that draws -> (a quantile, its arguments) -> its value at that quantile.
_FIXED_DRAWS: Mapping[str, Callable[..., Any]] = {
    **dict.fromkeys(("rand", "rand_like"), lambda quantile, *_: quantile),
    **dict.fromkeys(("randn", "randn_like"), lambda quantile, *_: _normal_at(quantile)),
    **dict.fromkeys(("randint", "randint_like"), _integer_at),
    "normal": _normal_at,
    "normal_": lambda quantile, _, *args, **options: _normal_at(quantile, *args, **options),
    "uniform_": lambda quantile, _, low=0.0, high=1.0: low + quantile * (high - low),
    "bernoulli": lambda quantile, chances, p=None: quantile < (chances if p is None else p),
    "bernoulli_": lambda quantile, _, p=0.5: quantile < p,
}


def _without_dropout(function: str, kwargs: dict[str, Any]) -> dict[str, Any]:
    if "training" in kwargs and ("dropout" in function or function == "multi_head_attention_forward"):
        return kwargs | {"training": False}
    if "dropout_p" in kwargs:
        return kwargs | {"dropout_p": 0.0}
    return kwargs


def _in_float32(value: Any) -> Any:
    is_plain = type(value) in (Tensor, nn.Parameter)
    return value.float() if is_plain and value.dtype in _HALF_TYPES else value


def _is_alias(result: Tensor, args: Any) -> bool:
    """Whether a function has returned an argument or a view of one, and so has rounded nothing."""

    def base_of(tensor: Tensor) -> Tensor:
        return tensor if tensor._base is None else tensor._base

    return any(base_of(result) is base_of(tensor) for tensor in tensors_in(args))


def perturb(name: str, weight: Tensor, *, strength: float) -> None:
    """Add noise that depends only on the name; a weight of zeros gets noise at the scale of a usual initialisation."""
    if not strength or not weight.numel() or not weight.is_floating_point():
        return
    fan_in = weight[0].numel() if weight.dim() > 1 else weight.numel()
    elements = weight.as_strided([weight.numel()], [1])  # works for any memory format
    periods = elements.split(NOISE_PERIOD)  # type: ignore[no-untyped-call]
    root_mean_square = float(periods[0].float().square().mean().sqrt())
    scale = max(root_mean_square, fan_in**-0.5)
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    noise = torch.randn(len(periods[0]), generator=generator, device="cpu", dtype=torch.float32)
    noise = (noise * strength * scale).to(weight.device)
    for period in periods:
        period.add_(noise[: len(period)])


@contextmanager
def without_tf32() -> Iterator[None]:
    """Compute float32 products in full precision in the body."""
    backends: Any = torch.backends
    with ExitStack() as undo:
        # torch has old and new switches. The old switch sets the new ones, and cannot be read if only they were set.
        for matmul in (backends.cuda.matmul, backends.mkldnn.matmul):
            undo.callback(setattr, matmul, "fp32_precision", matmul.fp32_precision)
        with suppress(RuntimeError):
            undo.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("highest")

        # Without cuDNN, convolutions follow the same switch.
        undo.callback(setattr, backends.cudnn, "enabled", backends.cudnn.enabled)
        backends.cudnn.enabled = False
        yield
