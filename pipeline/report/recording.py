"""Write and read the per-rank files of --trace DIR, and align them on one clock.

DIR/pipeline-0-stage-1.json     the rank, its spans, and its host's clock offset from the launcher
"""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.clock_offset import HostClock
from pipeline.core.io.atomic_write import atomic_replace, describe_write_error
from pipeline.core.io.encoding import describe_parse_error, to_json
from pipeline.core.io.file_format import FormatError, check_format
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.trace import Span, shift
from pipeline.errors import UserError
from pipeline.report.summary import RankReport

NAMES = "pipeline-*-stage-*.json"
RECORDING_FORMAT = 2  # format 2 adds marks


class Recording(NamedTuple):
    """One rank's report in its host's wall-clock time, that clock's offset, and the run's settings as JSON values.

    `is_unequal` says that the pipelines differ in their partitions or in their numbers of micro-batches.
    """

    report: RankReport
    clock: HostClock = HostClock()
    settings: Mapping[str, Any] | None = None
    is_unequal: bool = False


def write_recording(folder: str | Path, recording: Recording) -> Path:
    """Write one rank's file, replacing an earlier run's file.

    Raises:
        UserError: the file cannot be written.
    """
    report = recording.report
    folder = Path(folder)
    path = folder / NAMES.replace("*", "{}").format(report.pipeline, report.stage)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"--trace {folder}: cannot be written ({describe_write_error(error, folder.parent)})") from None
    with atomic_replace("--trace", path) as unfinished:
        values = {"clock": recording.clock._asdict(), "report": report.to_values(), "settings": recording.settings}
        text = to_json({"format": RECORDING_FORMAT, **values, "unequal": recording.is_unequal})
        unfinished.write_text(text, encoding="utf-8")
    return path


def read_recordings(folder: str | Path) -> list[Recording]:
    """Read the last run's recordings, sorted by pipeline and stage, on the launcher's clock.

    Raises:
        UserError: the directory has no trace, or an invalid one.
    """
    paths = sorted(Path(folder).glob(NAMES))
    if not paths:
        raise UserError(f"{folder}: no trace found; pass a directory that a run with --trace has written")
    recordings = [recording for path in paths if (recording := _read(path)).report.spans]
    if not recordings:
        raise UserError(f"{folder}: the traced run did not complete a training step")
    last_run = of_last_run(align_clocks(recordings))
    return sorted(last_run, key=lambda recorded: (recorded.report.pipeline, recorded.report.stage))


def _read(path: Path) -> Recording:
    try:
        values = parse_json(path.read_text(encoding="utf-8"))
        check_format(values, newest=RECORDING_FORMAT, file=path)
        clock = values["clock"]
        within_s = values["clock"]["within_s"]
        return Recording(
            RankReport.from_values(values["report"]),
            HostClock(float(clock["behind_s"]), math.inf if within_s is None else float(within_s)),
            values.get("settings"),
            bool(values.get("unequal")),
        )
    except FormatError:
        raise
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise UserError(f"{path}: not a file written by --trace ({describe_parse_error(error)})") from None


def align_clocks(recordings: Sequence[Recording]) -> list[Recording]:
    """Shift recordings to the launcher's clock, using each host's most precise offset for all its ranks."""
    best_clock: dict[str, HostClock] = {}
    for report, clock, *_ in recordings:
        best_clock[report.host] = min(best_clock.get(report.host, clock), clock, key=lambda offset: offset.within_s)
    aligned = []
    for recording in recordings:
        clock = best_clock[recording.report.host]
        aligned.append(recording._replace(report=_moved(recording.report, clock.behind_s), clock=clock))
    return aligned


def _moved(report: RankReport, by_s: float) -> RankReport:
    intervals = tuple((begin + by_s, end + by_s) for begin, end in report.stretches)
    marks = tuple(shift(report.marks, by_s))
    return replace(report, spans=tuple(shift(report.spans, by_s)), marks=marks, stretches=intervals)


def of_last_run(recordings: Sequence[Recording]) -> list[Recording]:
    """Drop the files left by an earlier run with more ranks; the ranks of one run overlap in time."""
    last = max(recordings, key=lambda recording: recording.report.spans[-1].end)
    began = last.report.stretches[0][0] if last.report.stretches else last.report.spans[0].start
    return [recording for recording in recordings if recording.report.spans[-1].end > began]


def longest_segment(reports: Sequence[RankReport]) -> list[Span]:
    """Return all ranks' spans in the best-recorded segment, or all spans if no sync points were recorded."""
    starts = [[span.start for span in report.spans] for report in reports]
    whole = ((-math.inf, math.inf),)
    stretches_by_rank = [report.stretches or whole for report in reports]
    if len(set(map(len, stretches_by_rank))) > 1:  # some ranks missed segments
        stretches_by_rank = stretches_by_rank[:1] * len(stretches_by_rank)

    def of(number: int) -> list[tuple[int, int]]:
        return [
            (bisect_left(span_starts, intervals[number][0]), bisect_left(span_starts, intervals[number][1]))
            for span_starts, intervals in zip(starts, stretches_by_rank, strict=True)
        ]

    best = max(range(len(stretches_by_rank[0])), key=lambda number: min(end - begin for begin, end in of(number)))
    cuts = zip(reports, of(best), strict=True)
    return [span for report, (begin, end) in cuts for span in report.spans[begin:end]]
