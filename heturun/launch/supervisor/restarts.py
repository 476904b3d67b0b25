"""A job with a fixed layout. If it saves checkpoints, --max-restarts starts it again when `recovery.py` says.

An elastic job is restarted here only once it cannot continue; until then, `elastic_policy` restarts single pipelines.
A program under --ddp resumes by itself, so it is started again after any failure, as torchrun would.
"""

import contextlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import override

from heturun.launch.backends.launchers import (
    Routes,
    choose,
    find_routes,
)
from heturun.launch.backends.mpi import Mpirun
from heturun.launch.backends.slurm_script import SAVED_MARK, mark_saved
from heturun.launch.console import Console
from heturun.launch.events import (
    JobEvent,
    Published,
)
from heturun.launch.journal import Journal, Topic
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.attempts import handling_signals, private_folder, run_attempts
from heturun.launch.supervisor.elastic_policy import (
    FaultPolicy,
    TooFewPipelines,
)
from heturun.launch.supervisor.faults import Cause, Fault
from heturun.launch.supervisor.job import End, Job, fault_policy, open_journal
from heturun.launch.supervisor.job_report import ALL_WORKERS
from heturun.launch.supervisor.job_view import JobView
from heturun.launch.supervisor.login_check import warn_if_logins_need_agent
from heturun.launch.supervisor.recovery import JOB, Record
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.saved_progress import SavedProgress
from heturun.launch.supervisor.standbys import with_standbys
from heturun.launch.supervisor.status_server import StatusServer, serve_status
from pipeline.checkpointing.directory import find_latest, head_of
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.launcher_client import FIRST_START
from pipeline.core.extra_arguments import COMPARES
from pipeline.core.resume_rule import CHECKPOINT_DIRECTORY, RESTART_VARIABLE, SHARED_DIRECTORY, Save
from pipeline.errors import UserError


def run_job(
    plan: ProcessPlan,
    *,
    launcher: str,
    identity: Path | None,
    timeout_s: float | None,
    log_dir: Path | None,
    min_replicas: int | None = None,
    max_restarts: int = 0,
    wait_s: float | None = None,
) -> int:
    """Run the job of `plan`; return 0, the exit status of the first failing rank, or 128 + signal."""
    rules = fault_policy(min_replicas, max_restarts, timeout_s)
    if wait_s is not None:
        rules = rules._replace(wait_s=wait_s)
    mpirun = choose(launcher, plan)
    with handling_signals() as signals, contextlib.ExitStack() as stack:
        if max_restarts and not plan.is_ddp:
            plan = stack.enter_context(with_standbys(_with_comparisons(plan), identity=identity))
        restarter = Restarter(plan, rules, mpirun=mpirun, identity=identity, log_dir=log_dir)
        status = run_attempts(restarter, signals)
        if os.environ.get(SAVED_MARK) and restarter.has_saved():
            mark_saved(Path(os.environ[SAVED_MARK]))
        return status


def _with_comparisons(plan: ProcessPlan) -> ProcessPlan:
    """Have each pipeline's first worker on each host check, at a restart, that it still runs the same program."""
    processes = []
    covered = set()
    for process in plan.processes:
        if (process.pipeline, process.host) not in covered:
            covered.add((process.pipeline, process.host))
            process = replace(process, env={**process.env, COMPARES: "1"})
        processes.append(process)
    return replace(plan, processes=tuple(processes))


def _continues(plan: ProcessPlan, rules: FaultPolicy, journal: Journal) -> bool:
    """Return whether the first attempt counts as a restart, as when the launcher's host has booted again."""
    return bool(rules.max_restarts) and not plan.is_ddp and plan.options.resumes and journal.continues


def _earlier_saves(plan: ProcessPlan, rules: FaultPolicy, journal: Journal) -> SavedProgress | None:
    """Return the last checkpoint of a job that continues, unless somebody has removed it."""
    if not _continues(plan, rules, journal):
        return None
    path = journal.kept_checkpoint(plan.directory)
    if path is None:
        return None
    step = re.match(r"step-(\d+)", Path(path).name)
    if step is None:
        return None
    return SavedProgress(last=Save(path, int(step[1])))


class RestartableJob(Job):
    """An attempt that keeps track of what the next one needs.

    Args:
        previous: the failed attempt that this one repeats.
        on_start: is called once the first processes are started, and so may start threads.

    Attributes:
        directories: the checkpoint directories that the workers of this or an earlier attempt have claimed.
        findings: the values that those workers have published for later starts, by key.
    """

    def __init__(
        self,
        plan: ProcessPlan,
        routes: Routes,
        console: Console,
        *,
        mpirun: Mpirun | None,
        folder: Path,
        rules: FaultPolicy,
        previous: RestartableJob | None,
        on_start: Callable[[], None],
    ) -> None:
        super().__init__(
            plan,
            routes,
            console,
            mpirun=mpirun,
            folder=folder,
            rules=rules,
            has_threads=previous is not None,
            saves=_earlier_saves(plan, rules, console.journal) if previous is None else previous.saves,
        )
        self._on_start = on_start
        self.directories: set[str] = set()
        self.findings: dict[str, str] = {}
        if previous is not None:
            self.job_state = self.job_state.following(previous.job_state, time.monotonic())
            self.directories = set(previous.directories)
            self.findings = dict(previous.findings)
        elif _continues(plan, rules, console.journal):
            self.job_state = self.job_state.continuing(time.monotonic())
            if self.checkpoint is not None:  # every host must see the checkpoint, even if its disk is mounted late
                self.findings[SHARED_DIRECTORY] = str(plan.options.checkpoint)
        for key, value in self.findings.items():
            self.control.publish(key, value)

    @override
    def start(self) -> None:
        super().start()
        self._on_start()

    @override
    def _handle_event(self, event: JobEvent) -> None:
        super()._handle_event(event)
        if isinstance(event, Published) and event.key == CHECKPOINT_DIRECTORY:
            self.directories.add(event.value)
        elif isinstance(event, Published) and event.key.startswith((FIRST_START, SHARED_DIRECTORY)):
            self.findings[event.key] = event.value

    def count_failure(self, end: RootCause | TooFewPipelines) -> Record:
        """Tell the recovery policy how this attempt has ended, and return its response."""
        fault = self.job_state.fault(end, self.console.tail)
        if self.fallback_status == USER_STATUS:
            fault = Fault(Cause.USAGE_ERROR)
        elif self.plan.is_ddp and not self.job_state.missing:  # only the program knows its progress
            recovery = self.job_state.recovery.failed(JOB, fault, time.monotonic(), worked_s=0.0, saved=True)
            self.job_state = replace(self.job_state, recovery=recovery)
            return recovery.of(JOB)
        self.job_state = self.job_state.ended_by(fault, time.monotonic(), saved=self.has_progressed)
        return self.job_state.recovery.of(JOB)

    def pause(self, seconds: float) -> None:
        """Wait after the attempt's end, unless a signal comes."""
        self._until(lambda: self.signalled is not None, seconds)

    def close(self) -> None:
        """Release the sockets and pipes of a finished attempt; waiting for a host may take thousands of attempts."""
        for running in self.running:
            running.close()


class Restarter:
    """The `AttemptSeries` in which every attempt runs `plan`."""

    def __init__(
        self,
        plan: ProcessPlan,
        rules: FaultPolicy,
        *,
        mpirun: Mpirun | None,
        identity: Path | None,
        log_dir: Path | None,
    ) -> None:
        self._plan = plan
        self._rules = rules
        self._mpirun = mpirun
        self._identity = identity
        self._log_dir = log_dir
        self._failed: RestartableJob | None = None  # the last failed attempt
        self._job: RestartableJob | None = None  # the running attempt
        self._status: StatusServer | None = None

    @contextlib.contextmanager
    def prepare(self) -> Iterator[RestartableJob]:
        plan = self._plan
        with private_folder() as folder:
            routes = self._routes(folder)
            if self._failed is None:
                journal = open_journal(plan, log_dir=self._log_dir, is_unattended=self._rules.max_restarts > 0)
                console = Console(plan.processes, self._log_dir, journal)
                if _continues(plan, self._rules, journal):
                    plan = replace(plan, env={**plan.env, RESTART_VARIABLE: "[]"})
            else:
                console = self._failed.console
                console.forget_tails()
                if not plan.is_ddp:
                    directories = json.dumps(sorted(self._failed.directories))
                    plan = replace(plan, env={**plan.env, RESTART_VARIABLE: directories})
            if plan.is_ddp:
                plan = replace(plan, env={**plan.env, **self._torchruns_counts()})
            self._job = RestartableJob(
                plan,
                routes,
                console,
                mpirun=self._mpirun,
                folder=folder,
                rules=self._rules,
                previous=self._failed,
                on_start=lambda: self._after_start(folder),
            )
            if self._failed is None:
                console.note(*plan.notes)
            yield self._job

    def _torchruns_counts(self) -> dict[str, str]:
        restarts = 0 if self._failed is None else self._failed.job_state.recovery.of(JOB).restarts
        return {"TORCHELASTIC_RESTART_COUNT": str(restarts), "TORCHELASTIC_MAX_RESTARTS": str(self._rules.max_restarts)}

    def has_saved(self) -> bool:
        """Return whether any attempt has written a checkpoint of a later step than the job began with."""
        job = self._job
        assert job is not None
        if job.saves.advances:
            return True
        # A checkpoint that was written in the background is reported only at the next update.
        for directory in job.directories:
            with contextlib.suppress(OSError):
                latest = find_latest(Path(self._plan.directory, directory))
                if latest is not None and head_of(latest).step > job.saves.steps.get(str(Path(directory)), 0):
                    return True
        return False

    def _after_start(self, folder: Path) -> None:
        assert self._job is not None
        self._serve_status(folder)
        if self._failed is None and self._rules.max_restarts:
            routes = self._job.launch_commands.routes
            remote = [node for node in self._plan.all_nodes if node.host not in routes.here]
            warn_if_logins_need_agent(routes.ssh_config, remote, self._job.console.note)

    def _serve_status(self, folder: Path) -> None:
        """Answer `heturun top` from one server for all attempts, so that top stays attached and keeps its clock."""
        if self._status is None:
            self._status = serve_status(folder, self._plan.command, self._view)
            return
        with contextlib.suppress(OSError):  # the job also runs without a status endpoint
            self._status.announce(folder)

    def _view(self, seconds: float) -> JobView:
        assert self._job is not None
        return self._job.view(seconds)

    def _routes(self, folder: Path) -> Routes:
        """Resolve the hosts. A host that is down may have lost its name or route; a restart then keeps old routes."""
        try:
            return find_routes(self._plan, folder=folder, identity=self._identity)
        except UserError:
            if self._failed is None:
                raise
        routes = self._failed.launch_commands.routes
        if routes.ssh_config is None:
            return routes
        return replace(routes, ssh_config=folder / routes.ssh_config.name)  # `Job.start` writes this file

    def follow_up(self, job: RestartableJob, end: End) -> int | None:
        has_trained = any(pipeline.trained for pipeline in job.job_state.pipelines)
        if not isinstance(end, RootCause | TooFewPipelines) or has_trained:
            return job.conclude(end)
        before = job.job_state.recovery.of(JOB)
        record = job.count_failure(end)
        if record.is_final:
            return job.give_up(end, record.why_not) if record.why_not else job.conclude(end)
        if not self._plan.is_ddp and not job.directories and self._plan.options.checkpoint is None:
            return job.give_up(end, "--max-restarts needs a --checkpoint to resume from")
        is_repeat = before.is_free and record.is_free and before.fault == record.fault
        if job.signalled is None and not is_repeat:
            cause = job.report.describe(end.first if isinstance(end, TooFewPipelines) else end)
            line = f"{cause}; {self._describe(record, job)}"
            if record.is_free:
                job.console.note(line, topic=Topic.WAIT)
            else:
                if isinstance(end, RootCause):  # otherwise each pipeline's loss has its entry
                    job.console.journal.add(Topic.FAULT, cause)
                job.console.note(line, topic=Topic.RESTART, part=ALL_WORKERS, cause=cause)
        job.pause(record.delay_s)
        if job.signalled is not None:
            return job.conclude(job.signalled)
        job.close()
        self._failed = job
        return None

    def _describe(self, record: Record, job: RestartableJob) -> str:
        if record.is_free:
            return (
                f"the job is tried again for up to {self._rules.wait_s:g} s (--wait-for-hosts), which does not count "
                "as a restart"
            )
        times = f"{record.restarts} of {self._rules.max_restarts} restarts"
        origin = "its newest checkpoint, if any" if job.directories else "the beginning"
        if job.checkpoint is not None:  # the workers report a checkpoint only some time after it is complete
            origin = f"{job.checkpoint} or a later checkpoint"
        text = f"the job starts again from {origin} ({times})"
        if self._plan.is_ddp:
            text = f"all ranks start again ({times})"
        if record.delay_s:
            text += f" in {record.delay_s:g} s"
        return text
