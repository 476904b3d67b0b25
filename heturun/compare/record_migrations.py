"""The metrics files of release 0.5.0 and earlier have no totals, so these are rebuilt from the windows' rates."""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

Record = Mapping[str, Any]


def with_totals(starts_and_windows: Iterable[Record], validations: Iterable[Record]) -> list[Record]:
    """Return the windows and the validations, each with the seconds and the samples that the job had trained."""
    windows = _windows_from_rates(starts_and_windows)
    totals_by_update = {0: (0.0, 0.0)}
    for window in windows:
        totals_by_update[window["update"]] = (window["trained_s"], window["trained_samples"])
    updates = list(totals_by_update)
    seconds, samples = zip(*totals_by_update.values(), strict=True)

    totalled = []
    for record in validations:
        update = record["update"]
        # A run that stops early has no window for its last steps, which count at the mean speed.
        stretch = max(1.0, update / max(1, updates[-1]))
        totals = {
            "trained_s": stretch * float(np.interp(update, updates, seconds)),
            "trained_samples": stretch * float(np.interp(update, updates, samples)),
        }
        totalled.append({**record, **totals})
    return [*windows, *totalled]


def _windows_from_rates(starts_and_windows: Iterable[Record]) -> list[Record]:
    """Return the windows with totals. A fast pipeline writes several windows for one update; these are not repeats."""
    windows: list[Record] = []
    has_resumed = False
    for record in starts_and_windows:
        if record["event"] == "settings":
            has_resumed = True
            continue
        if has_resumed or (windows and record["update"] < windows[-1]["update"]):
            while windows and windows[-1]["update"] >= record["update"]:
                windows.pop()
        has_resumed = False
        before = windows[-1] if windows else {"update": 0, "trained_s": 0.0, "trained_samples": 0.0}
        seconds = record["step_s"] * max(1, record["update"] - before["update"])
        totals = {
            "trained_s": before["trained_s"] + seconds,
            "trained_samples": before["trained_samples"] + record["samples_per_s"] * seconds,
        }
        windows.append({**record, **totals})
    return windows
