"""The wording of an attempt's failures, for the launcher's notes and its final message."""

import contextlib
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from heturun.launch.error_hints import remedy_for_output
from heturun.launch.journal import Entry, Topic
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.roles import Helper
from heturun.launch.supervisor.crash_output import may_name_a_cause
from heturun.launch.supervisor.elastic_policy import (
    AbandonPipeline,
    HelperState,
    SupervisorState,
    TooFewPipelines,
)
from heturun.launch.supervisor.faults import error_of
from heturun.launch.supervisor.hangs import Hang
from heturun.launch.supervisor.root_cause import RootCause
from pipeline.core.io.formatting import numbered, plural
from pipeline.errors import UserError

SHOWN_LINES = 30  # lines of output shown for a rank that has reported no error
MAX_SUSPECTS = 4  # most suspects named in one line
LISTED = 10  # most losses or relaunches listed in a closing line
ALL_WORKERS = "all workers"  # the journal's `part` for a restart of the whole job or a relaunch


@dataclass(frozen=True)
class JobReport:
    """Describes the failures in a supervisor's state. `tail` returns the last lines of a rank's stderr."""

    plan: ProcessPlan
    state: SupervisorState
    coordinator: HelperState
    tail: Callable[[int], list[str]]

    def describe(self, verdict: RootCause) -> str:
        """Describe a failure in one line: "rank 4 (w0, stage 0, pipeline 2) exited with status 1 (KeyError: 7)"."""
        error = error_of(verdict, self.tail(verdict.rank))
        if error is None:
            return self._headline(verdict)
        return f"{self._headline(verdict)} ({error.line})"

    def lost_pipeline(self, action: AbandonPipeline, *, replans: bool) -> str:
        """Say why a pipeline is lost, and what becomes of it."""
        number = self.plan.pipelines()[action.pipeline][0].pipeline
        record = self.state.record_of(action.pipeline)
        restarting = [other for other in self.state.pipelines if other.incarnation and other.joined_at is None]
        left = max(0, action.left - sum(other.runs and other.number != action.pipeline for other in restarting))
        others = "1 pipeline continues" if left == 1 else f"{left or 'no'} pipelines continue"
        cause = f"{self.describe(action.verdict)}; {others}"
        line = f"pipeline {number} is lost: {cause}"
        if replans or not self.state.admits_restarts:
            return line
        if record.is_final:
            return f"{line}; {record.why_not or 'heturun --max-restarts N would start it again'}"
        if record.is_free:
            return (
                f"pipeline {number} stays out: {cause}; "
                "heturun retries it with increasing delays, which does not count as a restart"
            )
        if record.delay_s:
            return f"{line}; restarting it in {record.delay_s:g} s"
        return line

    def failure(self, verdict: RootCause) -> list[str]:
        """Describe the failure that has ended the job, with its whole error message."""
        lines = self._error_lines(verdict)
        if not lines:
            return [f"heturun: {self._headline(verdict)}"]
        if remedy := remedy_for_output(lines, is_ddp=self.plan.is_ddp):
            return [f"heturun: {self._headline(verdict)}:", *lines, f"heturun: {remedy}"]
        if verdict.hang is not None:
            timeout = f"heturun: {self._name(verdict.rank)} timed out while waiting:"
            is_healthy = bool(verdict.hang.suspects) and verdict.rank not in verdict.hang.ranks
            if is_healthy and verdict.error is not None:
                lines = [verdict.error.line]
            remedy = "; if that code is just slow, raise --timeout" if verdict.hang.users_code else ""
            return [timeout, *lines, f"heturun: {self.describe_hang(verdict.hang)}{remedy}"]
        if not may_name_a_cause(lines[-1]):
            return [f"heturun: {self.describe(verdict)}:", *lines]
        return [f"heturun: {self._headline(verdict)}:", *lines]

    def giving_up(self, verdict: RootCause, why: str, last_save: str) -> str:
        """Return the closing line of a job that is not tried again."""
        line = f"heturun: gave up, since {why}: {self.describe(verdict)}"
        return line if self.plan.is_ddp else f"{line}; {last_save}"  # a --ddp program reports no saves

    def closing_lines(self, end: RootCause | TooFewPipelines, last_save: str) -> list[str]:
        """Return the closing line of a job that lost too many pipelines, its coordinators or a server."""
        if isinstance(end, TooFewPipelines):
            if end.left == 0:
                return [f"heturun: all replicas of stage 0 are gone; {last_save}"]
            left = "1 pipeline is" if end.left == 1 else f"{end.left} pipelines are"
            return [f"heturun: {left} left, but --min-replicas requires {end.wanted}; {last_save}"]
        failed = self.plan.who(end.rank)
        if failed is self.coordinator.helper and self.coordinator.attempts:
            return [f"heturun: {self.coordinator.attempts} new coordinators in a row have failed; {last_save}"]
        if isinstance(failed, Helper) and failed.role.keeps_weights:
            return [f"heturun: no other server had a replica of its weights; {last_save}"]
        return []

    def describe_hang(self, hang: Hang) -> str:
        """Name the ranks that keep the job waiting, or say that they are not known."""
        if not hang.suspects and hang.users_code:
            return "the job is stuck while its ranks run a callback or compute metrics"
        if not hang.suspects:
            return "the job hangs, and heturun cannot tell which rank is the cause"
        findings = [f"{self._name(suspect.rank)} {suspect.finding}" for suspect in hang.suspects[:MAX_SUSPECTS]]
        if len(hang.suspects) > MAX_SUSPECTS:
            findings.append(f"likewise {numbered('rank', hang.ranks[MAX_SUSPECTS:])}")
        return "; ".join(findings)

    def _name(self, rank: int) -> str:
        if "HETURUN_THREADS" in self.plan.processes[0].env:  # the plan has one process for all workers
            return f"rank {rank}"
        return str(self.plan.who(rank))

    def _headline(self, verdict: RootCause) -> str:
        if verdict.hang is not None:
            return self.describe_hang(verdict.hang)
        return f"{self.plan.who(verdict.rank)} {describe_exit(verdict.exited)}"

    def _error_lines(self, verdict: RootCause) -> list[str]:
        if verdict.message is None:
            return self.tail(verdict.rank)[-SHOWN_LINES:]
        is_refusal = verdict.error is not None and verdict.error.is_a(UserError.__name__)
        return (f"error: {verdict.message}" if is_refusal else verdict.message).splitlines()


@dataclass
class _Loss:
    """A part, such as a pipeline or a server, that a job has lost while running."""

    part: str
    cause: str
    is_back: bool = False

    def describe(self) -> str:
        text = f"{self.part} ({self.cause})" if self.cause else self.part
        if not self.is_back:
            return text
        return f"{text}, and started {'them' if self.part == ALL_WORKERS else 'it'} again"


def describe_losses(entries: Sequence[Entry]) -> str:
    """List what a job has lost since its last relaunch, from its journal's entries about parts; "" if nothing."""
    losses: list[_Loss] = []
    takeovers: list[str] = []
    restarted: set[str] = set()
    for entry in entries:
        last = next((loss for loss in reversed(losses) if loss.part == entry.part), None)
        if entry.topic is Topic.RESTART:
            restarted.add(entry.part)
        if entry.topic is Topic.RELAUNCH:
            losses.clear()
            takeovers.clear()
        elif entry.topic is Topic.TAKEOVER:
            takeovers.append(entry.part)
        elif entry.part == ALL_WORKERS:
            losses.append(_Loss(entry.part, entry.cause, is_back=True))
        elif entry.topic is Topic.FAULT:
            is_known = last is not None and not last.is_back and not entry.cause  # a server's loss is logged twice
            if not is_known:
                losses.append(_Loss(entry.part, entry.cause))
        elif last is not None and entry.topic is Topic.NOTE and entry.part not in restarted:
            losses.remove(last)  # a server that was only cut off is back
        elif last is not None:
            last.is_back = entry.topic is not Topic.WAIT

    listed = [loss.describe() for loss in losses[-LISTED:]]
    if takeovers:
        how_often = f" {len(takeovers)} times" if len(takeovers) > 1 else ""
        listed.append(f"{takeovers[-1]}, and replaced it{how_often}")
    if len(losses) > LISTED:
        listed.append(f"the journal lists {plural(len(losses) - LISTED, 'earlier failure')}")
    return "; ".join(listed)


def describe_exit(status: int | None) -> str:
    """Describe a shell's exit status, as in "exited with status 1"."""
    if status is None:
        return "failed"
    with contextlib.suppress(ValueError):
        return f"was ended by signal {status - 128} ({signal.Signals(status - 128).name})"
    return f"exited with status {status}"
