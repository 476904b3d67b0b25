"""Check that a user's optimiser can be split over stages, and how it updates 16-bit weights."""

import inspect
import math
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.core.signatures import signature_of
from pipeline.errors import UserError, type_and_message
from pipeline.models.global_rng import seeded
from pipeline.models.replay.trial import checking_collectives, collective_name
from pipeline.stage.optim.copies import copy_optimizer, without_global_hooks
from pipeline.torch_internals import forcing_eager

PROBE_STEPS = 6  # step-size estimators such as Prodigy's need a few to respond
PROBE_WIDTH = 4  # the largest dimension of a stand-in parameter
WIDEST_PROBE = 1024  # the same for a second try, which keeps most of a real shape
LARGEST_PROBE = 1 << 23  # the most elements of that try, in one stand-in of every group
PROBE_RATE = 1e-3
ROUNDING_STEPS = 16  # enough steps for a compensated sum to reach the last digit
SMALL_GRADIENT = 1e-3  # a usual magnitude, whose share of Adam's second moment is 0 in float16
OVERSHOOT_WIDTH = 256  # the largest dimension of a stand-in whose size decides what state it gets
KNOWN_LIBRARIES = ("torch.optim.", "bitsandbytes.")  # these update each parameter alone, and round to nearest
REMEDY = "choose an optimiser that updates each parameter independently, such as AdamW"
MUON_REMEDY = 'for Muon with AdamW, use the built-in optimizer="muon" of heturun.fit and heturun.Pipeline'


class ProbeFailed(Exception):
    """The result is unknown: a copy of the optimiser fails on stand-ins. It may need a GPU or its real parameters."""


class CallsCollective(UserError):
    """The optimiser's `step` communicates with other ranks, which do not all make the same step."""


def is_of_known_library(optimizer: Optimizer) -> bool:
    """Whether the optimiser's class updates each parameter alone, keeps no gradient and does not communicate."""
    return type(optimizer).__module__.startswith(KNOWN_LIBRARIES)


@contextmanager
def refusing_collectives(kind: type[Optimizer]) -> Iterator[None]:
    """Raise `CallsCollective` before this class's `step` calls a collective, even if it catches the error.

    Step hooks may still communicate: they are written for stages, for example to add up their gradient norms.
    """
    if not dist.is_initialized():
        yield
        return
    step_code = getattr(inspect.unwrap(kind.step), "__code__", None)
    refusals: list[CallsCollective] = []

    def check(group: dist.ProcessGroup, method: str) -> None:
        if group.size() > 1 and any(frame.f_code is step_code for frame, _ in traceback.walk_stack(None)):
            refusals.append(
                CallsCollective(
                    f"{kind.__name__} calls the collective {collective_name(method)} in its step, but the ranks hold "
                    f"different stages; use the optimiser's single-device form, or one stage; {MUON_REMEDY}"
                )
            )
            raise refusals[0]

    try:
        with checking_collectives(check):
            yield
    finally:
        if refusals:
            raise refusals[0]


def needs_closure(optimizer: Optimizer) -> UserError:
    """Return the error for an optimiser that evaluates the model itself."""
    return UserError(
        f"{type(optimizer).__name__} needs a closure that evaluates the whole model, which a pipeline stage does not "
        f"have; {REMEDY}"
    )


def check_optimizer(optimizer: object) -> None:
    """Raise `UserError` unless this is a torch optimiser that steps its `param_groups` from dense gradients alone."""
    name = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        description = f"the class {optimizer.__name__}" if isinstance(optimizer, type) else f"a {name}"
        is_several = _holds(optimizer, Optimizer) or _holds(getattr(optimizer, "__dict__", None), Optimizer)
        raise UserError(
            f"the optimiser is {description}; expected one torch.optim.Optimizer object, as in "
            "torch.optim.AdamW(model.parameters())" + (f"; {MUON_REMEDY}" if is_several else "")
        )
    arguments = list(signature_of(type(optimizer).step).parameters.values())[1:]
    required = any(
        argument.default is argument.empty and argument.kind is argument.POSITIONAL_OR_KEYWORD for argument in arguments
    )
    if required or isinstance(optimizer, torch.optim.LBFGS):
        raise needs_closure(optimizer)
    if isinstance(optimizer, torch.optim.SparseAdam):
        raise UserError(f"{name} needs sparse gradients, and a stage makes all gradients dense; choose Adam")
    for attribute, value in vars(optimizer).items():
        if attribute not in ("state", "param_groups") and _holds(value, nn.Parameter | Optimizer):
            raise UserError(
                f"{name} holds parameters or another optimiser in `{attribute}`, outside its param_groups, where "
                f"training cannot update them; {REMEDY}" + (f"; {MUON_REMEDY}" if _holds(value, Optimizer) else "")
            )


def _holds(value: Any, kind: Any) -> bool:
    if isinstance(value, Mapping):
        return any(_holds(item, kind) for item in (*value, *value.values()))
    if isinstance(value, list | tuple | set):
        return any(_holds(item, kind) for item in value)
    return isinstance(value, kind)


def check_independent_updates(optimizer: Optimizer) -> None:
    """Raise `UserError` if the update of one parameter depends on others, as with a global norm, or on other ranks.

    torch's and bitsandbytes' optimisers are known. For any other, two copies step small stand-in parameters, half of
    which differ between the copies: the other half must come out the same. The caller holds the generators' lock.

    Raises:
        ProbeFailed: the answer is unknown, since the probe fails.
    """
    if is_of_known_library(optimizer):
        return
    try:
        first, second = _probe_twice(optimizer, PROBE_WIDTH)
    except ProbeFailed:  # it may need blocks of some size, or a matrix that is larger than its rank
        shapes = [_stand_in_shape(group, WIDEST_PROBE) for group in optimizer.param_groups if group["params"]]
        if sum(map(math.prod, shapes)) > LARGEST_PROBE:
            raise
        first, second = _probe_twice(optimizer, WIDEST_PROBE)
    if not all(torch.allclose(a, b, rtol=0, atol=0, equal_nan=True) for a, b in zip(first, second, strict=True)):
        raise UserError(
            f"{type(optimizer).__name__} needs all parameters at once (the update of one depends on the others), but "
            f"each stage has only its own; {REMEDY}, and clip with --clip-grad-norm"
        )


def loses_small_updates(optimizer: Optimizer, dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether a copy leaves weights of `dtype` unchanged by steps of a quarter of their last digit.

    Stochastic rounding, compensated sums and float32 copies all move them. The caller holds the generators' lock.

    Raises:
        ProbeFailed: the answer is unknown, since the probe fails.
    """
    if is_of_known_library(optimizer):
        return True
    with _probing(), refusing_collectives(type(optimizer)):  # only the first pipeline probes
        largest = max(_steps(optimizer, torch.float32, device, PROBE_RATE))
        return not any(_steps(optimizer, dtype, device, PROBE_RATE * torch.finfo(dtype).eps / 4 / largest))


def float16_overshoot(optimizer: Optimizer, group: int, shape: Sequence[int], device: torch.device) -> float:
    """Return how many times further a copy moves a float16 weight than a float32 one, with one group's options.

    The gradient is small and then zero, like that of a rare token's embedding. The caller holds the generators' lock.

    Raises:
        ProbeFailed: the answer is unknown, since the probe fails.
    """
    shape = [min(size, OVERSHOOT_WIDTH) for size in shape]

    def distance(dtype: torch.dtype) -> float:
        probe, _ = copy_optimizer(optimizer, None, fresh=True)
        weight = nn.Parameter(torch.zeros(shape, dtype=dtype, device=device))
        options = probe.param_groups[group]
        options["params"] = [weight]
        probe.param_groups = [options]
        if options.get("lr") is not None:  # a warm-up starts at 0
            options["lr"] = torch.tensor(PROBE_RATE) if isinstance(options["lr"], Tensor) else PROBE_RATE
        for gradient in (SMALL_GRADIENT, 0.0):
            weight.grad = torch.full_like(weight, gradient)
            probe.step()
        return float(weight.detach().abs().max())

    with _probing():
        expected = distance(torch.float32)
        moved = distance(torch.float16)
    if not 0 < expected < math.inf:
        return 1.0
    return moved / expected if math.isfinite(moved) else math.inf


@contextmanager
def _probing() -> Iterator[None]:
    """Let copies of an optimiser step without global hooks, compilation or the run's random numbers.

    Raises:
        ProbeFailed: in place of any error in the body.
    """
    try:
        with without_global_hooks(), forcing_eager(), seeded(0):
            yield
    except Exception as error:
        raise ProbeFailed(f"a copy of it fails on stand-in parameters ({type_and_message(error)})") from error


def _steps(optimizer: Optimizer, dtype: torch.dtype, device: torch.device, rate: float) -> list[float]:
    """Step a copy on a stand-in whose values are 1.5, and return the largest change in each step."""
    probe, _ = copy_optimizer(optimizer, None, fresh=True)
    group = next(group for group in probe.param_groups if group["params"])
    shape = [PROBE_WIDTH] * max(parameter.dim() for parameter in group["params"])
    weight = nn.Parameter(torch.full(shape, 1.5, dtype=dtype, device=device))
    changes = []
    for probe_group in probe.param_groups:
        probe_group["params"] = [weight] if probe_group is group else []
    group["lr"] = torch.tensor(rate) if isinstance(group["lr"], Tensor) else rate
    for _ in range(ROUNDING_STEPS):
        before = weight.detach().clone()
        weight.grad = torch.ones_like(weight)
        probe.step()
        changes.append(float((weight.detach() - before).abs().max()))
    return changes


def _stand_in_shape(group: Mapping[str, Any], width: int) -> list[int]:
    return [min(size, width) for size in max(group["params"], key=Tensor.dim).shape]


def _probe_twice(optimizer: Optimizer, width: int) -> tuple[list[Tensor], list[Tensor]]:
    with refusing_collectives(type(optimizer)), _probing():
        return _probe(optimizer, 1.0, width), _probe(optimizer, -300.0, width)


def _probe(optimizer: Optimizer, scale: float, width: int) -> list[Tensor]:
    """Step a copy on two stand-ins per group, the second multiplied by `scale`; return each group's first stand-in."""
    probe, _ = copy_optimizer(optimizer, None, fresh=True)
    groups = [group for group in probe.param_groups if group["params"]]
    with seeded(0):
        gradients: dict[nn.Parameter, Tensor] = {}
        for group in groups:
            shape = _stand_in_shape(group, width)
            pair = {nn.Parameter(torch.randn(shape) * size * 1e-3): torch.randn(shape) * size for size in (1.0, scale)}
            group["params"] = list(pair)
            if group.get("lr") is not None:  # Adafactor may have none
                rate = float(group["lr"]) or 1e-2  # a warm-up starts at 0
                group["lr"] = torch.tensor(rate) if isinstance(group["lr"], Tensor) else rate
            gradients |= pair
        for step in range(PROBE_STEPS):
            for parameter, gradient in gradients.items():
                parameter.grad = gradient * (1 + step % 3) + torch.randn_like(gradient)
            probe.step()
    return [group["params"][0].detach() for group in groups]
