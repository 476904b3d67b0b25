"""Keep the batches of updates that float16 has skipped out of the mean metrics.

Their sums are stored under other keys, so they are exchanged, added and saved like any other sums.
"""

from pipeline.report.log_format import Sums

OVERFLOWS = "float16 overflows"  # key of an extra sum: the number of updates that any stage has skipped
_SKIPPED = "skipped "


def set_aside(sums: Sums) -> dict[str, float]:
    """Return the sums of a skipped update, which then add nothing to the metrics."""
    row = dict(sums)
    for name, value in sums.items():
        if name != OVERFLOWS:
            row[_SKIPPED + name] = value
            row[name] = 0.0
    return row


def all_samples(sums: Sums) -> float:
    """Return the samples of all updates, skipped or not."""
    return sums.get("samples", 0.0) + sums.get(_SKIPPED + "samples", 0.0)


def for_means(sums: Sums) -> dict[str, float]:
    """Return the sums of the updates that were made; if there are none, the sums of the skipped updates.

    >>> skipped = set_aside({"loss": float("inf"), "samples": 2.0})
    >>> for_means(skipped), for_means(skipped | {"loss": 3.0, "samples": 4.0})
    ({'loss': inf, 'samples': 2.0}, {'loss': 3.0, 'samples': 4.0})
    """
    made = {}
    skipped = {}
    for name, value in sums.items():
        if name.startswith(_SKIPPED):
            skipped[name.removeprefix(_SKIPPED)] = value
        elif name != OVERFLOWS:
            made[name] = value
    if skipped and not made.get("samples"):
        return skipped
    return made
