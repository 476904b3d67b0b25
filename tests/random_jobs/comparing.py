"""Compare nested results with those of a reference. An error is a multiple of its tolerance, so up to 1 is equal."""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import torch


class Difference(NamedTuple):
    error: float
    description: str


def differences(actual, expected, largest_change, path=()):
    """Return path -> `Difference`, for every value that either side has.

    Args:
        largest_change: how far the training has moved a weight, which sets the tolerance of weights.
    """
    if isinstance(actual, list | tuple) and isinstance(expected, list | tuple):
        actual = dict(enumerate(actual))
        expected = dict(enumerate(expected))
    if not (isinstance(actual, Mapping) and isinstance(expected, Mapping)):
        return {path: _difference(actual, expected, largest_change, path)}
    by_path = {}
    for key in {**expected, **actual}:
        inner_path = (*path, key)
        if key not in actual:
            by_path[inner_path] = Difference(math.inf, "is missing")
        elif key not in expected:
            by_path[inner_path] = Difference(math.inf, "is not expected")
        else:
            by_path.update(differences(actual[key], expected[key], largest_change, inner_path))
    return by_path


def _difference(actual, expected, largest_change, path):
    numeric = int | float | np.ndarray | torch.Tensor
    if not (isinstance(actual, numeric) and isinstance(expected, numeric)):
        is_equal = type(actual) is type(expected) and actual == expected
        return Difference(0.0 if is_equal else math.inf, f"is {actual!r:.80}, not {expected!r:.80}")
    actual = np.asarray(actual)
    expected = np.asarray(expected)
    if actual.shape != expected.shape:
        return Difference(math.inf, f"has the shape {actual.shape}, not {expected.shape}")

    is_same = (actual == expected) | (np.isnan(actual) & np.isnan(expected))
    if is_same.all():
        return Difference(0.0, "is the same")
    actual = actual[~is_same]
    expected = expected[~is_same]
    if expected.dtype.kind == "f" and np.isfinite([actual, expected]).all():
        errors = abs(actual - expected) / _tolerance(expected, largest_change, path)
    else:
        errors = np.full(expected.shape, math.inf)
    worst = errors.argmax()
    return Difference(float(errors[worst]), f"is {actual[worst]:.7g}, not {expected[worst]:.7g}")


def _tolerance(expected, largest_change, path):
    if "weights" in path:
        return 1e-6 + 5e-4 * largest_change
    if "predictions" in path:
        return 5e-4
    if "grad_norm" in path:
        return 1e-6 + 2e-4 * abs(expected)
    if "learning_rate" in path:
        return 1e-9
    return 1e-4
