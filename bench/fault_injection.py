"""Run a job under heturun, kill or freeze its workers from outside, and read their event logs.

    with FaultyJob(folder, stages=2, pipelines=3, options=["--preduce"]) as job:
        job.wait_for_updates(20)
        killed = job.kill(1, stage=0)
        job.wait_for("joined", after=killed)
        print(longest_pause([e.time for e in job.entries("update", pipeline=0)], killed, killed + 3))

The job is observed only through `HETURUN_EVENT_LOG` (pipeline/report/event_log.py), the process table and its output.
"""

import json
import os
import signal
import subprocess
import sys
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from heturun.agent.main import die_with_parent
from tests.helpers.plugins.forking.proxy import script_pid

ROOT = Path(__file__).resolve().parent.parent
POLL_S = 0.05
END_S = 20.0  # time allowed to exit after SIGTERM


class Entry(NamedTuple):
    """One line of a worker's event log."""

    time: float
    pipeline: int
    stage: int
    incarnation: int
    event: str
    values: Mapping[str, Any]


class FaultyJob:
    """A heturun job in the background. Leaving the `with` block always ends all its processes.

    Args:
        folder: an empty directory for the job's files; its path appears in every worker's command line.
        command: the worker command without --placement; by default train_resnet.py with `options`.
        depths: the stages of each pipeline, in place of a grid of `stages` and `pipelines`.
        launcher, restarts: heturun's --launcher and --max-restarts.
        more: further heturun options.
        environment: additional environment variables.
        hosts: one host per pipeline, from a cluster file given in `more`; by default everything runs locally.
        prefix: a command that wraps heturun, for example to start it on one of those hosts.
    """

    def __init__(
        self,
        folder: Path,
        *,
        stages: int,
        pipelines: int,
        depths: Sequence[int] = (),
        options: Sequence[str] = (),
        command: Sequence[str] | None = None,
        launcher: str = "local",
        restarts: int = 0,
        more: Sequence[str] = (),
        environment: Mapping[str, str] = MappingProxyType({}),
        hosts: Sequence[str] = (),
        prefix: Sequence[str] = (),
    ) -> None:
        self._environment = environment
        self.folder = folder
        self.stages = stages
        self.pipelines = pipelines
        self.output = folder / "output.txt"
        self.depths = depths or [stages] * pipelines
        layout = "+".join(map(str, depths)) or write_layout(folder / "layout.py", stages, pipelines, hosts)
        workers = [] if hosts else ["-w", str(sum(self.depths))]
        train = [str(ROOT / "train_resnet.py"), *_output_options(folder), *options]
        self._argv = [
            *prefix, sys.executable, "-m", "heturun", *workers, "--launcher", launcher,
            "--max-restarts", str(restarts), *more,
            sys.executable, *(train if command is None else command), "--placement", layout,
        ]  # fmt: skip
        self._read: dict[Path, int] = {}
        self._entries: list[Entry] = []
        self._frozen: set[int] = set()

    def __enter__(self) -> FaultyJob:
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "HETURUN_EVENT_LOG": str(self.folder / "diary")}
        environment |= {
            **self._environment,
            "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        with self.output.open("w") as output:
            self.process = subprocess.Popen(
                self._argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                cwd=self.folder,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End the job: SIGTERM first, then SIGKILL."""
        for pid in self._frozen:
            _signal(pid, signal.SIGCONT)
        if self.process.poll() is None:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(END_S)
        _signal(self.process.pid, signal.SIGKILL, group=True)
        self.process.wait()
        for pid in self.processes():
            _signal(pid, signal.SIGKILL)

    # --- faults

    def kill(self, pipeline: int, *, stage: int = 0) -> float:
        """SIGKILL a worker and return the wall-clock time. Like `freeze`, raise `ProcessLookupError` if it is gone."""
        pid = self._live_pid(pipeline, stage)
        now = time.time()
        os.kill(pid, signal.SIGKILL)
        return now

    def freeze(self, pipeline: int, *, stage: int = 0) -> float:
        pid = self._live_pid(pipeline, stage)
        now = time.time()
        self._frozen.add(pid)
        os.kill(pid, signal.SIGSTOP)
        return now

    def thaw(self, pipeline: int, *, stage: int = 0) -> float:
        pid = self.pid(pipeline, stage)
        now = time.time()
        self._frozen.discard(pid)
        _signal(pid, signal.SIGCONT)
        return now

    def pid(self, pipeline: int, stage: int = 0) -> int:
        """Return the process id of a worker's latest incarnation."""
        return int(self.entries("start", pipeline=pipeline, stage=stage)[-1].values["pid"])

    def _live_pid(self, pipeline: int, stage: int) -> int:
        pid = self.pid(pipeline, stage)
        if not _is_alive(pid):
            raise ProcessLookupError(f"process {pid} has ended")
        return pid

    # --- observation

    def entries(
        self, event: str | None = None, *, pipeline: int | None = None, stage: int | None = None, after: float = 0.0
    ) -> list[Entry]:
        """Return the matching entries of all event logs so far, sorted by time."""
        self._read_event_logs()
        return [
            entry
            for entry in islice(self._entries, bisect_right(self._entries, after, key=_time_of), None)
            if (event is None or entry.event == event)
            and (pipeline is None or entry.pipeline == pipeline)
            and (stage is None or entry.stage == stage)
        ]

    def _read_event_logs(self) -> None:
        for path in (self.folder / "diary").glob("p*.jsonl"):
            with path.open() as file:
                file.seek(self._read.get(path, 0))
                place = tuple(int(word[1:]) for word in path.stem.split("."))
                while (line := file.readline()).endswith("\n"):
                    self._read[path] = file.tell()
                    values = json.loads(line)
                    self._entries.append(Entry(values.pop("time"), *place, values.pop("event"), values))
        self._entries.sort(key=_time_of)

    def wait_until(self, condition: Callable[[], Any], *, within_s: float = 60.0, what: str = "it") -> Any:
        """Return the first true value of `condition`; fail if the job ends or the time runs out first."""
        deadline = time.monotonic() + within_s
        while not (found := condition()):
            assert self.process.poll() is None, f"the job ended before {what}:\n{self.tail()}"
            assert time.monotonic() < deadline, f"waited {within_s:g} s for {what}:\n{self.tail()}"
            time.sleep(POLL_S)
        return found

    def wait_for(self, event: str, count: int = 1, *, within_s: float = 60.0, **where: Any) -> list[Entry]:
        """Wait for at least `count` entries of `event`, and return them."""

        def enough() -> list[Entry]:
            found = self.entries(event, **where)
            return found if len(found) >= count else []

        found: list[Entry] = self.wait_until(enough, within_s=within_s, what=f"{count} x {event} {where}")
        return found

    def wait_for_updates(self, count: int, *, after: float = 0.0, within_s: float = 60.0) -> None:
        """Wait until every worker has made `count` updates after the time `after`."""
        for pipeline, depth in enumerate(self.depths):
            for stage in range(depth):
                self.wait_for("update", count, pipeline=pipeline, stage=stage, after=after, within_s=within_s)

    def finish(self, *, within_s: float) -> int:
        """Wait for the job to end and return its exit status."""
        try:
            return self.process.wait(within_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the job had not ended after {within_s:g} s:\n{self.tail()}") from None

    def text(self) -> str:
        return self.output.read_text(errors="replace")

    def tail(self, count: int = 40) -> str:
        return "\n".join(self.text().splitlines()[-count:])

    def running(self, module: str) -> list[int]:
        """The processes of this job that run a module."""
        pids = []
        for pid, command in self.processes().items():
            if f"-m {module} " in command:
                with suppress(OSError):  # it has just ended
                    pids.append(script_pid(pid))
        return pids

    def ranks(self) -> dict[int, int]:
        """The process of each worker by rank, also in jobs that keep no event log."""
        found: dict[int, int] = {}
        for pid, command in sorted(self.processes().items()):  # a worker comes before its loader's processes
            with suppress(OSError):
                variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
                ranks = [int(word[5:]) for word in variables if word.startswith(b"RANK=")]
                if ranks and "--placement" in command and "-m heturun" not in command:
                    found.setdefault(ranks[0], pid)
        return found

    def processes(self) -> dict[int, str]:
        """The living processes of this job that have its folder in their command line or environment."""
        found = {}
        for place in Path("/proc").iterdir():
            if place.name.isdigit() and int(place.name) != os.getpid():
                with suppress(OSError):
                    raw = (place / "cmdline").read_bytes() + (place / "environ").read_bytes()
                    if str(self.folder).encode() in raw and _is_alive(int(place.name)):
                        found[int(place.name)] = (place / "cmdline").read_bytes().replace(b"\0", b" ").decode()
        return found


def _time_of(entry: Entry) -> float:
    return entry.time


def write_layout(path: Path, stages: int, pipelines: int, hosts: Sequence[str] = ()) -> str:
    """Write a CPU placement, local or with one of `hosts` per pipeline, and return it as FILE:NAME."""
    rows = [[f"cpu({pipeline * stages + stage})" for pipeline in range(pipelines)] for stage in range(stages)]
    if hosts:
        rows = [[f"rcpu({host!r}, {stage})" for host in hosts] for stage in range(stages)]
    text = ",\n    ".join(f"[{', '.join(row)}]" for row in rows)
    path.write_text(f"from pipeline.placement import cpu, rcpu\n\ngrid = [\n    {text},\n]\n")
    return f"{path}:grid"


def _output_options(folder: Path) -> list[str]:
    return ["--out", str(folder / "out"), "--runs", str(folder / "runs")]


def _is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def _signal(pid: int, number: int, *, group: bool = False) -> None:
    with suppress(ProcessLookupError):
        if group:
            os.killpg(pid, number)
        else:
            os.kill(pid, number)


def process_start(pid: int) -> float:
    """Return the wall-clock start time of a local process."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    uptime_s = float(Path("/proc/uptime").read_text().split()[0])
    return time.time() - uptime_s + ticks / os.sysconf("SC_CLK_TCK")


def longest_pause(times: Sequence[float], start: float, stop: float) -> float:
    """Return the longest interval between successive times that overlaps [start, stop].

    >>> longest_pause([1.0, 2.0, 4.5, 5.0], 3.0, 5.0)
    2.5
    """
    return max((after - before for before, after in pairwise(sorted(times)) if after > start and before < stop))
