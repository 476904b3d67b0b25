"""Decide whether a stage computes what the program's own model does, and at which calls that is checked."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import zip_longest
from math import inf
from typing import NamedTuple

import torch

from pipeline.models.replay.check import HALF_TOLERANCE, NOISE, relative_error
from pipeline.split.graph_trial import Sums
from pipeline.split.stage_trial import Results, StageTrial

LONGEST_INTERVAL = 256  # calls between two comparisons


class Tolerances(NamedTuple):
    """The relative errors that count as rounding: between processes with the same arithmetic, and between others."""

    alike: float
    unlike: float


class Verdict(NamedTuple):
    """The outcome of a comparison; both are empty if the two sides are equal.

    Attributes:
        difference: what differs, such as "the result of layers.3".
        obstacle: why some or all of it cannot be compared. It completes "because".
    """

    difference: str = ""
    obstacle: str = ""


def is_due(count: int) -> bool:
    """Whether the call with this number, from 1, is compared."""
    return count.bit_count() == 1 or count % LONGEST_INTERVAL == 0


def compare(ours: Results, theirs: Results, tolerances: Tolerances, run_again: Callable[[], StageTrial]) -> Verdict:
    """Compare the program's results with a stage's. `run_again` repeats the program's trial, to measure its noise."""
    tolerance = tolerances.alike if ours.arithmetic == theirs.arithmetic else tolerances.unlike
    has_other_gpu = ours.arithmetic[0] != theirs.arithmetic[0]
    error = _error(ours, theirs)
    if error > tolerance:
        if has_other_gpu and (ours.has_drawn_on_gpu or theirs.has_drawn_on_gpu):
            return Verdict(obstacle="unlike GPUs draw other random numbers, as for dropout")
        noise = _error(ours, run_again().results)
        if error > NOISE * noise:
            return Verdict(difference=_first_difference(ours, theirs, max(tolerance, NOISE * noise)))
        if error > HALF_TOLERANCE:
            return Verdict(obstacle="the model gives other results each time it runs with the same seed")
    if ours.leaves != theirs.leaves:
        return Verdict(difference="the set of tensors that get gradients")
    for name, failure in ours.failed_backwards.items():
        return Verdict(obstacle=f"the backward of {name} fails in a trial ({failure})")
    return Verdict()


def _error(ours: Results, theirs: Results) -> float:
    """Return the largest relative error in what leaves a stage."""
    if [path for path, _ in ours.layers] != [path for path, _ in theirs.layers]:
        return inf
    errors = [error for _, error in _errors_of_backwards(ours, theirs)]
    # A stage may also send results that nothing reads, if they have not been collected yet.
    for number in ours.outputs.keys() & theirs.outputs.keys():
        errors.append(_largest_error(ours.outputs[number], theirs.outputs[number]))
    if ours.outputs.keys() != theirs.outputs.keys():  # other operations have run, so the numbers may mean nothing
        errors += [error for _, error in _errors_of_layers(ours, theirs)]
    return max(errors, default=0.0)


def _first_difference(ours: Results, theirs: Results, tolerance: float) -> str:
    for name, error in (*_errors_of_layers(ours, theirs), *_errors_of_backwards(ours, theirs)):
        if error > tolerance:
            return name
    return f"the result of the code after {ours.layers[-1][0]}" if ours.layers else "the result"


def _errors_of_layers(ours: Results, theirs: Results) -> Iterator[tuple[str, float]]:
    for (path, sums), (other_path, other_sums) in zip_longest(ours.layers, theirs.layers, fillvalue=("", [])):
        yield f"the result of {path or other_path}", _largest_error(sums, other_sums) if path == other_path else inf


def _errors_of_backwards(ours: Results, theirs: Results) -> Iterator[tuple[str, float]]:
    for name in ours.backwards | theirs.backwards:
        is_on_both = name in ours.backwards and name in theirs.backwards
        error = _largest_error(ours.backwards[name], theirs.backwards[name]) if is_on_both else inf
        yield f"the backward of {name}", error


def _largest_error(expected: Sums, actual: Sums) -> float:
    if expected == actual:
        return 0.0
    if len(expected) != len(actual):
        return inf
    return max(map(relative_error, map(torch.tensor, expected), map(torch.tensor, actual)))
