"""Decide whether a stage computes what the program's own model does, and at which calls that is checked.

Usually it is enough to compare the stage's outputs. But between different kernels, rounding errors grow with depth.
So if the outputs differ, each layer is compared on equal inputs (`guide.py`), allowing for how it amplifies rounding.
"""

from collections.abc import Callable, Iterator
from itertools import zip_longest
from math import inf
from typing import NamedTuple

import torch

from pipeline.models.replay.check import HALF_TOLERANCE, NOISE, relative_error
from pipeline.split.graph_trial import Sums
from pipeline.split.guide import Follower, Guide, LayerResults, Recorder
from pipeline.split.stage_trial import Results, StageTrial

LONGEST_INTERVAL = 256  # calls between two comparisons
ROUNDINGS_PER_TOLERANCE = 16  # in bfloat16, a sixteenth of the tolerance is about one rounding
DOUBTFUL_SHARE = 0.3  # an error above this share of the limit that ends a job is doubtful

TryHere = Callable[[Guide], StageTrial]
TryThere = Callable[[LayerResults], Results]  # the stage's trial, guided by these results


class Tolerances(NamedTuple):
    """The relative errors that count as rounding, between processes with the same and with different arithmetic."""

    alike: float
    unlike: float


class Verdict(NamedTuple):
    """The outcome of a comparison; all fields are empty if the two sides are equal.

    Attributes:
        difference: what differs, such as "the result of layers.3".
        obstacle: why some or all results cannot be compared, as a clause that follows "because".
        doubt: what differs by so little, or in so few elements, that rounding may be the cause.
    """

    difference: str = ""
    obstacle: str = ""
    doubt: str = ""


def is_due(count: int) -> bool:
    """Whether the call with this number, from 1, is compared."""
    return count.bit_count() == 1 or count % LONGEST_INTERVAL == 0


def compare(ours: Results, theirs: Results, tolerances: Tolerances, here: TryHere, there: TryThere) -> Verdict:
    """Compare the program's results with a stage's. `here` and `there` repeat their trials."""
    is_exact = ours.arithmetic == theirs.arithmetic and tolerances.alike < tolerances.unlike
    tolerance = tolerances.alike if is_exact else tolerances.unlike
    if not is_exact and ours.has_16_bits and theirs.has_16_bits:
        tolerance = HALF_TOLERANCE
    has_other_gpu = ours.arithmetic[0] != theirs.arithmetic[0]
    error = _error(ours, theirs)
    if error > tolerance:
        if has_other_gpu and (ours.has_drawn_on_gpu or theirs.has_drawn_on_gpu):
            return Verdict(obstacle="different GPU models draw different random numbers, for example in dropout")
        recorder = Recorder()
        again = here(Guide() if is_exact else recorder).results
        noise = _error(ours, again)
        if error <= NOISE * noise:
            if error > HALF_TOLERANCE:
                return Verdict(obstacle="the model gives different results each time it runs with the same seed")
        elif is_exact:
            return Verdict(difference=_first_difference(ours, theirs, max(tolerance, NOISE * noise)))
        else:
            theirs = there(recorder.layers)
            rounded = here(Follower(recorder.layers, rounding=tolerance / ROUNDINGS_PER_TOLERANCE)).results
            verdict = _compare_layers(again, theirs, rounded, tolerance)
            if any(verdict):
                return verdict
    if ours.leaves != theirs.leaves:
        return Verdict(difference="the set of tensors that get gradients")
    for name, failure in ours.failed_backwards.items():
        return Verdict(obstacle=f"the backward pass of {name} fails in a trial run ({failure})")
    return Verdict()


def _compare_layers(ours: Results, theirs: Results, rounded: Results, tolerance: float) -> Verdict:
    """Judge a stage's trial that `ours` has guided. `rounded` is the program's guided trial, with added rounding."""
    errors_of_rounding = {(name, place): bulk for name, place, _, bulk in _guided_errors(ours, rounded)}
    doubt = ""
    for name, place, error, bulk_error in _guided_errors(ours, theirs):
        limit = max(tolerance, NOISE * errors_of_rounding.get((name, place), 0.0))
        if bulk_error > limit:
            return Verdict(difference=name)
        if error > min(tolerance, DOUBTFUL_SHARE * limit):
            doubt = doubt or name
    return Verdict(doubt=doubt)


def _guided_errors(ours: Results, guided: Results) -> Iterator[tuple[str, object, float, float]]:
    """Yield each result's name, place and error, and its error without the elements that differ most."""
    our_paths = [path for path, _ in ours.layers]
    guided_paths = [path for path, _ in guided.layers]
    for number, (path, other_path) in enumerate(zip_longest(our_paths, guided_paths, fillvalue="")):
        error, bulk_error = guided.deviations[number] if path == other_path else (inf, inf)
        yield f"the result of {path or other_path}", number, error, bulk_error
    for name, error in _errors_of_backwards(ours, guided):
        yield name, None, error, error
    for output in ours.outputs.keys() & guided.outputs.keys():
        error = _largest_error(ours.outputs[output], guided.outputs[output])
        yield _name_of_outputs(ours), output, error, error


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
    return _name_of_outputs(ours)


def _name_of_outputs(results: Results) -> str:
    return f"the result of the code after {results.layers[-1][0]}" if results.layers else "the result"


def _errors_of_layers(ours: Results, theirs: Results) -> Iterator[tuple[str, float]]:
    for (path, sums), (other_path, other_sums) in zip_longest(ours.layers, theirs.layers, fillvalue=("", [])):
        yield f"the result of {path or other_path}", _largest_error(sums, other_sums) if path == other_path else inf


def _errors_of_backwards(ours: Results, theirs: Results) -> Iterator[tuple[str, float]]:
    for name in ours.backwards | theirs.backwards:
        is_on_both = name in ours.backwards and name in theirs.backwards
        error = _largest_error(ours.backwards[name], theirs.backwards[name]) if is_on_both else inf
        yield f"the backward pass of {name}", error


def _largest_error(expected: Sums, actual: Sums) -> float:
    if expected == actual:
        return 0.0
    if len(expected) != len(actual):
        return inf
    return max(map(relative_error, map(torch.tensor, expected), map(torch.tensor, actual)))
