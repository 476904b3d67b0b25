"""A job with a fixed layout. If it is static and saves checkpoints, --max-restarts starts it again after a failure.

An elastic job has one attempt, within which `elastic_policy` restarts single pipelines.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from typing_extensions import override

from heturun.launch.backends.launchers import (
    Routes,
    choose,
    find_routes,
)
from heturun.launch.backends.mpi import Mpirun
from heturun.launch.console import Console
from heturun.launch.events import (
    JobEvent,
    Published,
)
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.supervisor.attempts import handling_signals, private_folder, run_attempts
from heturun.launch.supervisor.elastic_policy import (
    FaultPolicy,
)
from heturun.launch.supervisor.job import End, Job, fault_policy
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.standbys import with_standbys
from heturun.launch.supervisor.status_server import serve_status
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.core.resume_rule import CHECKPOINT_DIRECTORY, RESTART_VARIABLE


def run_job(
    plan: ProcessPlan,
    *,
    launcher: str,
    identity: Path | None,
    timeout_s: float | None,
    log_dir: Path | None,
    min_replicas: int | None = None,
    max_restarts: int = 0,
) -> int:
    """Run the job of `plan`; return 0, the exit status of the first failing rank, or 128 + signal."""
    rules = fault_policy(min_replicas, max_restarts, timeout_s)
    mpirun = choose(launcher, plan)
    with handling_signals() as signals, contextlib.ExitStack() as stack:
        if max_restarts:
            plan = stack.enter_context(with_standbys(plan, identity=identity))
        return run_attempts(Restarter(plan, rules, mpirun=mpirun, identity=identity, log_dir=log_dir), signals)


class RestartableJob(Job):
    """An attempt that keeps track of its checkpoint directories, for the next one to resume from.

    Args:
        previous: the failed attempt that this one repeats.

    Attributes:
        directories: those that the workers of this attempt or of an earlier one have made the job's own.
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
    ) -> None:
        is_restart = previous is not None
        super().__init__(plan, routes, console, mpirun=mpirun, folder=folder, rules=rules, has_threads=is_restart)
        self._folder = folder
        self.directories: set[str] = set()
        if previous is not None:
            self.checkpoint = previous.checkpoint
            self.directories = set(previous.directories)

    @override
    def start(self) -> None:
        super().start()
        serve_status(self._folder, self.plan.command, self.view)  # only now, since it starts a thread

    @override
    def _handle_event(self, event: JobEvent) -> None:
        super()._handle_event(event)
        if isinstance(event, Published) and event.key == CHECKPOINT_DIRECTORY:
            self.directories.add(event.value)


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
        self._failed: RestartableJob | None = None  # the last attempt
        self._restarts = 0

    @contextlib.contextmanager
    def prepare(self) -> Iterator[RestartableJob]:
        plan = self._plan
        with private_folder() as folder:
            routes = find_routes(plan, folder=folder, identity=self._identity)
            if self._failed is None:
                console = Console(plan.processes, self._log_dir)
            else:
                console = self._failed.console
                console.forget_tails()
                plan = replace(plan, env={**plan.env, RESTART_VARIABLE: json.dumps(sorted(self._failed.directories))})
            job = RestartableJob(
                plan, routes, console, mpirun=self._mpirun, folder=folder, rules=self._rules, previous=self._failed
            )
            if self._failed is None:
                console.note(*plan.notes)
            yield job

    def follow_up(self, job: RestartableJob, end: End) -> int | None:
        if not isinstance(end, RootCause) or not self._may_restart(job, end):
            return job.conclude(end)
        if job.signalled is not None:
            return job.conclude(job.signalled)
        self._failed = job
        self._restarts += 1
        origin = job.checkpoint or "the beginning"
        times = f"{self._restarts} of {self._rules.max_restarts} restarts"
        job.console.note(f"{job.report.describe(end)}; the job starts again from {origin} ({times})")
        return None

    def _may_restart(self, job: RestartableJob, cause: RootCause) -> bool:
        """Return whether the job may start again: it is not elastic, saves checkpoints, and had no usage error."""
        usage_error = USER_STATUS in (cause.exited, job.fallback_status)
        if self._restarts >= self._rules.max_restarts or job.started_helpers or usage_error:
            return False
        saves = bool(job.directories) or self._plan.options.checkpoint is not None
        if not saves and self._plan.default_min_replicas is None:
            job.console.note("--max-restarts: the job is not restarted, since it has no --checkpoint to resume from")
        return saves
