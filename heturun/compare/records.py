"""The records of a metrics file that lead to the job's last weights, each with the job's totals.

attempt 1    window  window  checkpoint  window  window  X       the last two are dropped
attempt 2                    settings    window  window  window
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from pathlib import PurePath
from typing import Any, NamedTuple

from heturun.compare.record_migrations import with_totals

Record = Mapping[str, Any]
Gap = tuple[int, int]  # records may be missing after the first of these updates, and until the second


class History(NamedTuple):
    """What a job has recorded.

    Attributes:
        records: the job's records, except for training that a later attempt has repeated.
        attempts: the number of attempts that have written records.
        repeated_s: the training time of the dropped records, as far as it is known.
    """

    records: Sequence[Record] = ()
    attempts: int = 1
    repeated_s: float = 0.0

    def of_kind(self, *kinds: str) -> list[Record]:
        return [record for record in self.records if record.get("event") in kinds]

    def last(self, kind: str) -> Record:
        """Return the last record of a kind, or {}."""
        return next(reversed(self.of_kind(kind)), {})

    def one_per_update(self, kind: str) -> list[Record]:
        """Return the records of a kind that occurs once per update, dropping any that a later record supersedes."""
        records: list[Record] = []
        for record in self.of_kind(kind):
            if "update" in record:
                while records and records[-1]["update"] >= record["update"]:
                    records.pop()
                records.append(record)
        return records


def read_history(records: Sequence[Record]) -> History:
    """Return the history of the last job in a file."""
    records = _of_last_job(records)
    whole = History(records)
    attempts = max(1, len(whole.of_kind("settings")))
    if not all("trained_s" in record for record in whole.of_kind("window", "validation")):
        totalled = with_totals(whole.of_kind("settings", "window"), whole.one_per_update("validation"))
        return History([*whole.of_kind("settings", "start", "sent"), *totalled], attempts)
    kept: list[Record] = []
    repeated_s = 0.0
    for record in records:
        if record.get("event") == "settings" and kept:
            resumed_s = record.get("trained_s", 0.0)
            repeated_s += max(0.0, kept[-1].get("trained_s", 0.0) - resumed_s)
            kept = [earlier for earlier in kept if earlier.get("trained_s", 0.0) <= resumed_s]
        kept.append(record)
    return History(kept, attempts, repeated_s)


def find_gaps(records: Sequence[Record], validated_at: Iterable[int]) -> tuple[Gap, ...]:
    """Return where a file lacks a whole epoch, or one of the updates at which the job is known to have validated.

    >>> find_gaps([{"event": "validation", "epoch": epoch, "update": 10 * epoch + 10} for epoch in (0, 2)], [30, 40])
    ((10, 29), (39, 40))
    """
    gaps = []
    counted = [record for record in read_history(records).of_kind("window", "train", "validation") if "epoch" in record]
    for before, after in pairwise(counted):
        if after["epoch"] > before["epoch"] + 1:
            gaps.append((before["update"], after["update"] - 1))
    recorded = {record.get("update") for record in History(records).of_kind("validation")}
    gaps += [(update - 1, update) for update in map(int, validated_at) if update not in recorded]
    return tuple(gaps)


def _of_last_job(records: Sequence[Record]) -> Sequence[Record]:
    """Drop the records of other jobs: a resumed job appends to whatever another job has left in the same --out."""
    first = 0
    checkpoint = None
    for position, record in enumerate(records):
        if record.get("event") == "settings":
            source = record.get("resume") or record.get("checkpoint")
            if checkpoint and source and not _is_within(source, checkpoint):
                first = position
            checkpoint = record.get("checkpoint")
    return records[first:]


def _is_within(path: str, directory: str) -> bool:
    """Return whether `path` may be inside `directory`; either may be relative to an unknown working directory."""
    return PurePath(directory).name in PurePath(path).parts
