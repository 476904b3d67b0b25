"""What `heturun join` shows of the job: a line when this host's work changes, and now and then its progress."""

from collections.abc import Callable
from dataclasses import replace

from heturun.launch.supervisor.job_view import JobView

FIRST_S = 10.0  # first interval between progress lines; it doubles while nothing else changes
LONGEST_S = 120.0


class JobStatus:
    """The last view that the launcher has sent. `note` prints a line."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._view: JobView | None = None
        self._state = "waiting for the launcher"
        self._work = ""
        self._line = ""
        self._trained_after: int | None = None  # relaunch count of the last attempt that made a step
        self._interval_s = FIRST_S
        self._due_at = 0.0

    def update(self, view: JobView, host: str, now: float) -> None:
        """Store a view in which this host is named `host`, and print a line if one is due."""
        self._view = view
        if view.step is not None:
            self._trained_after = view.relaunches
        elif view.workers and view.relaunches == self._trained_after:  # the workers are exiting
            return
        work = next((f"this host: {member.work}" for member in view.hosts if member.name == host), "")
        progress = _progress(view)
        line = "; ".join(filter(None, (progress, work)))
        has_changed = work != self._work or (view.step is None and line != self._line)
        is_first_step = view.step is not None and not self._line.startswith("step")
        if has_changed or is_first_step:
            self._interval_s = FIRST_S
        elif now < self._due_at or line == self._line:
            return
        else:
            self._interval_s = min(2 * self._interval_s, LONGEST_S)
        self._due_at = now + self._interval_s
        self._work = work
        self._line = line
        self._note("".join(filter(str.isprintable, line)))

    def set_state(self, state: str) -> None:
        """Drop the view and show `state` instead, since this host is not currently a member."""
        self._view = None
        self._state = state
        self._work = ""

    def view(self, command: str, seconds: float) -> JobView:
        """Return what `heturun top` shows on this host, which has run `command` for `seconds`."""
        view = self._view
        if view is None:
            return JobView(command=command, seconds=seconds, pipelines=(), workers=(), progress=self._state)
        return replace(view, command=command)


def _progress(view: JobView) -> str:
    if view.step is None:
        return "the workers are starting" if view.workers else view.progress
    parts = [f"step {view.step}"]
    losses = [worker.loss for worker in view.workers if worker.loss is not None]
    if losses:
        parts.append(f"loss {sum(losses) / len(losses):.4g}")
    if view.samples_per_s:
        parts.append(f"{view.samples_per_s:.1f} samples/s")
    return ", ".join(parts)
