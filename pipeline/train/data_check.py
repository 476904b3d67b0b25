"""Check at the start of a job that all ranks have the same data.

Every rank loads the data set by itself, and an index must mean the same sample on all of them. They compare the size of
each split and a digest of some labels. Inputs are compared only where labels travel with them, as in `heturun.fit`.
"""

from __future__ import annotations

import hashlib
import math
from typing import Any, NamedTuple

from pipeline.core.stateless_rng import draw
from pipeline.data.loader import Comparable
from pipeline.errors import UserError
from pipeline.replicas.collectives import Collectives
from pipeline.train.plan import Split, Task, is_stream

COMPARED_LABELS = 100  # per split
TOLERANCE = 1e-4  # of fractional labels, which two hosts may compute with different rounding
_REMEDY = (
    "all ranks need the same samples in the same order: copy the same files to every host, and in a data set of your "
    "own sort listings and sets, and seed every generator that it creates; in a script, seed what makes, splits "
    "or shuffles the data: torch.manual_seed(0) before random_split, seed=0 in train_test_split and shuffle"
)


class DataFingerprint(NamedTuple):
    """What ranks compare of one split.

    Attributes:
        size: the number of samples.
        digest: a hash of the shapes of some labels, and of the values of those with an integer dtype.
        checksum: a weighted sum of those with a floating-point dtype.
        magnitude: the same sum of their absolute values.
    """

    size: int
    digest: str
    checksum: float
    magnitude: float


def fingerprint(split: Split | None) -> DataFingerprint:
    """Return the fingerprint of a split; a missing split has no samples."""
    digest, checksum, magnitude = hashlib.sha256(), 0.0, 0.0
    if split is None:
        return DataFingerprint(0, digest.hexdigest(), checksum, magnitude)
    targets = split.targets
    for index in _compared_indices(min(split.size, COMPARED_LABELS) if is_stream(split) else split.size):
        try:
            labels = targets.compared(index) if isinstance(targets, Comparable) else targets[0, index]
        except UserError:  # a damaged sample is reported by the stage that needs it
            labels = ()
        for label in labels:
            digest.update(f"{index}{tuple(label.shape)}".encode())
            values = label.detach().cpu().flatten()
            if not values.is_floating_point():
                digest.update(values.numpy().tobytes())
                continue
            # The weights depend on index and position, so that labels in another order give another sum.
            weights = (values.new_ones(len(values)).double().cumsum(0) * (1 + draw(index) % 997)).sin()
            terms = values.double().nan_to_num(0.0, 0.0, 0.0) * weights
            checksum, magnitude = checksum + float(terms.sum()), magnitude + float(terms.abs().sum())
    return DataFingerprint(int(split.size), digest.hexdigest(), checksum, magnitude)


def _compared_indices(size: int) -> list[int]:
    """Return all indices of a small split; of a large one both ends, and pseudo-random ones in between."""
    if size <= COMPARED_LABELS:
        return list(range(size))
    return sorted({0, size - 1, *(draw(number) % size for number in range(COMPARED_LABELS - 2))})


def same_labels(one: DataFingerprint, other: DataFingerprint) -> bool:
    """Whether the compared labels are equal; floating-point ones up to rounding."""
    tolerance = TOLERANCE * one.magnitude / COMPARED_LABELS
    return one.digest == other.digest and math.isclose(one.checksum, other.checksum, abs_tol=tolerance)


def check_same_data(task: Task, collectives: Collectives) -> None:
    """Compare this rank's data with the job's; all ranks call it, after `collectives.connect()`.

    A rank that joins a running job compares its data with what the job started with, and waits for nobody.

    Raises:
        UserError: on all ranks, if the data of any rank differ; in a running job only on the rank that joins.
    """
    world = collectives.world
    if world.size == 1 or world.identity.threads:  # one process, and so one data set
        return
    mine = {
        "rank": world.rank,
        "host": world.host,
        "training": list(fingerprint(task.train)),
        "validation": list(fingerprint(task.val)),
    }
    problem = collectives.first_problem(_difference(collectives.reference_value(mine), mine))
    if problem is not None:
        raise UserError(problem)


def _difference(reference: dict[str, Any], mine: dict[str, Any]) -> str | None:
    ranks = sorted((reference, mine), key=lambda each: each["rank"])
    first, second = (f"rank {each['rank']} ({each['host']})" for each in ranks)
    if first == second:
        first, second = "the job at its start", f"the restarted {second}"
    for name in ("training", "validation"):
        one, other = (DataFingerprint(*each[name]) for each in ranks)
        if one.size != other.size:
            return f"the data differ: {first} has {one.size} {name} samples, {second} has {other.size}; {_REMEDY}"
        if not same_labels(one, other):
            return f"the data differ: {first} and {second} have different labels for the same {name} samples; {_REMEDY}"
    return None
