"""Combine the curves of a run's rounds into a median and a band."""

import warnings
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from heturun.compare.metrics import Curve

JITTER = 0.8  # rounds reach their first point at slightly different times


class Band(NamedTuple):
    """The minimum, median and maximum of several curves at each x value in `places`."""

    places: NDArray[np.float64]
    least: NDArray[np.float64]
    median: NDArray[np.float64]
    most: NDArray[np.float64]


def band_of(curves: Sequence[Curve]) -> Band:
    """Return the band at the x values of the curve with the median end; a curve that has ended keeps its last value.

    A curve counts from about its first x value. Where half of the curves have diverged, there is no band.

    >>> band = band_of([[(1, 0.0), (3, 4.0)], [(1, 1.0), (2, 5.0)], [(1, 8.0), (5, 0.0)]])
    >>> [values.tolist() for values in band]
    [[1.0, 3.0], [0.0, 4.0], [1.0, 4.0], [8.0, 5.0]]
    """
    by_end = [np.array(curve, dtype=np.float64).T for curve in sorted(curves, key=lambda curve: curve[-1][0])]
    middle = len(by_end) // 2
    places = by_end[middle][0]
    rows = np.array([np.interp(places, *curve) for curve in by_end])
    rows[middle] = by_end[middle][1]  # this curve may have several values at one x
    has_diverged = ~np.isfinite(rows)
    has_begun = np.array([places >= JITTER * curve[0][0] for curve in by_end])
    rows[has_diverged | ~has_begun] = np.nan
    rows[:, 2 * has_diverged.sum(axis=0) >= len(rows)] = np.nan
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)  # numpy warns where there is no band
        return Band(places, np.nanmin(rows, axis=0), np.nanmedian(rows, axis=0), np.nanmax(rows, axis=0))
