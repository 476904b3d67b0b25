"""The relaunch loop of --replan, which carries out the decisions of `replan_policy`.

    plan ──► start ──► train ──► a failure, or a drain ──► hand over snapshots ──┐
     ▲ │                 └──► plan meanwhile, if the hosts or speeds change      │
     │ └──► the model does not fit, or a snapshot is away: wait for hosts        │
     └───────────────────────────────────────────────────────────────────────────┘

Every attempt has its own processes, ports and key, so nothing of an earlier one can reach it.
"""

from __future__ import annotations

import os
import secrets
import signal
import threading
import time
from argparse import Namespace
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NamedTuple, TypeVar

from heturun.agent.main import LOOPBACK
from heturun.launch.backends.launchers import LaunchEnded
from heturun.launch.cluster_config import Node
from heturun.launch.console import Console
from heturun.launch.encryption import check_encryption
from heturun.launch.events import JobEvent, Published, Signalled
from heturun.launch.process_plan import ProcessPlan, plan_job, shown
from heturun.launch.supervisor.elastic_policy import FaultPolicy
from heturun.launch.supervisor.grace_period import SAVING_SIGNALS
from heturun.launch.supervisor.job import (
    CHECKPOINT,
    End,
    Signals,
    fault_policy,
    handling_signals,
    private_folder,
    serve_status,
)
from heturun.launch.supervisor.job_view import JobView
from heturun.replan.admission import Member
from heturun.replan.member_links import MemberLinks
from heturun.replan.members import Members
from heturun.replan.policy import Cause, Decision, Ending, ReplanRules, ReplanState, Step
from heturun.replan.replanned_job import REVIEW_S, ReplannedJob
from heturun.replan.replanner import Launch, Replanner
from heturun.replan.snapshot_keeper import SnapshotKeeper
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.launcher_client import IDENTITY
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE
from pipeline.core.job_restart import CHECKPOINT_DIRECTORY
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.errors import UserError

T = TypeVar("T")
MEASURE_S = 1.0  # between two polls of the workers' speeds
LISTED = 10  # relaunches in the summary
SUPERSEDED = "another launcher has taken over this job's hosts; if that one has ended, run this command again"


class Pause(NamedTuple):
    """Why no attempt runs.

    Attributes:
        launch: the next layout, if it is known already.
        rejected: whether the layout for the present hosts has failed to start, so that only others can help.
    """

    reason: str
    launch: Launch | None = None
    rejected: bool = False


class _Proposal(NamedTuple):
    """The best layout, if the model fits, and the share of the frozen weights that each host would have to fetch."""

    launch: Launch | None
    lacking_frozen: dict[str, float]


class _JobEnds(Exception):
    """The job ends between two attempts, with this exit status and message."""


class Relauncher:
    """Runs a job as a series of attempts.

    Args:
        first: the plan that the user's options give.
        guessed: whether its layout is only a guess, to be replaced once the workers have measured the model.
    """

    def __init__(
        self,
        first: ProcessPlan,
        members: Members,
        keeper: SnapshotKeeper,
        console: Console,
        signals: Signals,
        *,
        faults: FaultPolicy,
        rules: ReplanRules,
        guessed: bool = False,
    ) -> None:
        assert first.placement is not None
        self._first = first
        self._members = members
        self._keeper = keeper
        self._console = console
        self._signals = signals
        self._faults = faults
        self._guessed = guessed
        self._events: SimpleQueue[JobEvent | LaunchEnded] = SimpleQueue()  # the signals between two attempts
        self._state = ReplanState(rules=rules, paused_at=time.monotonic())
        self._replanner = Replanner(Launch(first.placement), MemberLinks(members).slow)
        pipelines = first.placement.num_pipelines
        self._attempt = Attempt(number=0, job=secrets.randbits(62), first_pipelines=pipelines, resumes=False)
        self._job: ReplannedJob | None = None
        self._trained: Launch | None = None  # the last layout that has trained
        self._planning: tuple[str, Future[_Proposal]] | None = None  # the reason, and the proposal
        self._proposal: Launch | None = None  # for which the running attempt is drained
        self._releasing: Future[None] | None = None
        self._reasons: list[str] = []  # of the relaunches so far
        self._checkpoints: dict[str, None] = {}  # the paths, in the order of writing
        self._highest_step = 0
        self._uses_heturun = first.training_script is not None  # otherwise its workers must report that it does
        self._doing = "starting"  # while no attempt runs
        self._measure_at = 0.0
        self._batches_left: list[tuple[float, int]] = []  # the attempt's first and newest (time, batches)

    def run(self) -> int:
        """Run the job to its end, and return the exit status."""
        self._signals.forward = self._events
        with private_folder() as directory:
            serve_status(directory, self._first.command, self._snapshot)
            outcome: Pause | int = self._adopt()
            try:
                while isinstance(outcome, Pause):
                    outcome = self._run_attempt(self._next_launch(outcome), outcome.reason, directory)
            except _JobEnds as end:
                outcome, message = end.args
                self._console.finish(*self._summary(), f"heturun: {message}; {self._last_save()}")
        assert isinstance(outcome, int)
        return outcome

    def _adopt(self) -> Pause:
        """Continue the job of a lost launcher, if the hosts have one."""
        record = self._members.adopted
        if record is None:
            self._console.note(*self._first.notes)
            return Pause("", self._replanner.launch)
        try:
            self._attempt = Attempt.from_json(record["attempt"])
            self._replanner.adopt(record)
            checkpoint = record.get("checkpoint")
            if checkpoint is not None and os.path.isdir(checkpoint):  # so a requeue on other hosts need not wait
                self._checkpoints[checkpoint] = None
        except (KeyError, TypeError, ValueError) as error:
            raise UserError(f"the hosts' record of the job cannot be read ({error}); give --start-afresh") from None
        return Pause("this launcher continues the job")

    def _remember(self) -> None:
        checkpoint = next(reversed(self._checkpoints), None)
        self._members.remember(
            {"attempt": self._attempt.to_json(), "checkpoint": checkpoint, **self._replanner.to_values()}
        )

    # --- between two attempts

    def _hosts(self) -> list[Member]:
        return [member for member in self._members.alive() if not member.leaving]

    def _working_hosts(self) -> list[Member]:
        """Return the hosts that may get workers. One with a full disk only serves the snapshots that it has."""
        return [member for member in self._hosts() if not member.disk_problem]

    def _availability(self) -> frozenset[tuple[str, bool]]:
        """Return a value that changes when a host comes or goes, or its disk fills or is freed."""
        return frozenset((member.id, bool(member.disk_problem)) for member in self._hosts())

    def _next_launch(self, pause: Pause) -> Launch:
        """Return the next layout once there are hosts for it and for the saved state, and number its attempt."""
        wait_s = self._state.rules.wait_s
        deadline = inf
        tried = self._availability() if pause.rejected else None
        obstacle = "that layout does not start"
        reason = pause.reason or "the job cannot start"
        while True:
            self._idle(0.0 if tried is None else REVIEW_S)
            for _ in range(2):  # a release may be under way that began during the attempt
                self._release([member.name for member in self._members.alive() if member.leaving])
                if self._releasing is not None:
                    self._wait_for(self._releasing)
            self._wait_for(_in_background(self._members.check_disks))
            availability = self._availability()
            if availability != tried:
                if deadline < inf:
                    self._state = self._state.waited(time.monotonic())
                names = self._names()
                launch = self._layout(pause.launch if tried is None else None)
                tried = availability
                obstacle = self._objection(launch) or self._begin()
                if not obstacle and launch is not None:
                    self._state = self._state.launched(None if self._guessed else names)
                    return launch
            elif not self._members.may_grow or not wait_s:
                raise _JobEnds(1, f"{reason}; {obstacle}")
            elif deadline == inf:
                deadline = time.monotonic() + wait_s
                self._doing = "waiting for hosts"
                self._console.note(f"{reason}; {obstacle}; waiting up to {wait_s:g} s for hosts; {self._last_save()}")
            elif time.monotonic() >= deadline:
                raise _JobEnds(1, f"{obstacle}, and no more came within --wait-for-hosts {wait_s:g}")

    def _layout(self, intended: Launch | None) -> Launch | None:
        """Return the intended layout if its hosts can work, else the best one for those that can."""
        hosts = self._working_hosts()
        if intended is not None and {member.name for member in hosts}.issuperset(intended.placement.hosts):
            return intended
        if not hosts:
            return None
        self._guessed = self._replanner.workload is None
        return self._wait_for(_in_background(self._replanner.proposer(hosts)))

    def _names(self) -> frozenset[str]:
        return frozenset(member.name for member in self._hosts())

    def _those_left(self) -> str:
        names = [member.name for member in self._hosts() if member.node.workers]
        return f"the hosts that are left ({', '.join(names)})"

    def _objection(self, launch: Launch | None) -> str:
        """Return why the job may not run the planner's best layout, or ""."""
        full = [member.name for member in self._hosts() if member.disk_problem]
        if launch is None and full:
            return f"the job needs free disk space on {', '.join(full)}"
        if launch is None:
            return f"{self._those_left()} cannot hold the model"
        if launch.placement.num_pipelines < self._min_replicas:
            return f"{self._those_left()} cannot hold --min-replicas {self._min_replicas} pipelines"
        try:
            check_encryption(self._process_plan(launch))
        except UserError as error:
            return str(error)
        return ""

    def _begin(self) -> str:
        """Number the next attempt and have the hosts choose its snapshot; return why they cannot, or ""."""
        number = self._members.begin_attempt()
        self._attempt = replace(self._attempt, number=number)
        saved = bool(self._checkpoints)
        is_ready = self._wait_for(_in_background(lambda: self._keeper.prepare(number, has_checkpoint=saved)))
        if is_ready:
            return ""
        self._members.awaits_snapshots = self._job is None
        return f"{self._those_left()} have no complete snapshot"

    @property
    def _min_replicas(self) -> int:
        return self._faults.min_replicas or self._first.default_min_replicas or 1

    def _idle(self, seconds: float) -> None:
        """Wait; raise `_JobEnds` on a signal, or if this launcher has lost its hosts."""
        with suppress(Empty):
            event = self._events.get(timeout=seconds)
            if isinstance(event, Signalled):
                number = self._stop_on(event).number
                raise _JobEnds(128 + number, f"ended by {signal.Signals(number).name}")
        if self._members.superseded:
            raise _JobEnds(1, SUPERSEDED)

    def _stop_on(self, signalled: Signalled) -> Signalled:
        """Prepare the hosts for a new launcher, unless the signal is Ctrl-C; return the signal that ends the job.

        This host may be about to go with its disk, so the last snapshot gets its second copy first.
        """
        if signalled.number not in SAVING_SIGNALS:
            return signalled
        copy_s = float(self._first.env.get(GRACE_VARIABLE) or DEFAULT_GRACE_S)
        deadline = time.monotonic() + copy_s
        copying = _in_background(self._keeper.tend)
        while not copying.done():
            if time.monotonic() >= deadline:
                self._console.note(f"the last snapshot was not copied within {copy_s:g} s; --grace S gives more time")
                break
            with suppress(Empty):
                if self._events.get(timeout=0.02) == Signalled(signal.SIGINT):
                    return Signalled(signal.SIGINT)
        self._record_snapshot()
        self._members.paused = True
        return signalled

    def _record_snapshot(self) -> None:
        if self._keeper.newest is not None:
            self._members.mark_saved()

    def _wait_for(self, future: Future[T]) -> T:
        while not future.done():
            self._idle(0.02)
        return future.result()

    def _release(self, leaving: list[str]) -> None:
        """Have these hosts hand over their snapshots and exit, unless others are still doing so."""

        def release() -> None:
            self._keeper.hand_over()
            for name in leaving:
                self._members.release(name)

        if leaving and (self._releasing is None or self._releasing.done()):
            self._releasing = _in_background(release)

    # --- an attempt

    def _process_plan(self, launch: Launch) -> ProcessPlan:
        """Return the processes of the next attempt. Until anything is saved, the user's own layout starts afresh."""
        first = self._first
        attempt = self._attempt
        layout = launch.layout
        is_users_layout = launch.placement is first.placement and layout is None and self._members.adopted is None
        if is_users_layout and not self._has_begun:
            attempt = replace(attempt, first_pipelines=None)
        if layout is not None:
            attempt = replace(attempt, partitions=layout.partitions, microbatches=layout.microbatches)
            attempt = replace(attempt, depths=layout.depths, schedule=launch.schedule)
        cluster = self._members.cluster()
        present = {node.host for node in cluster.nodes}  # a host that has only just been lost fails the attempt
        lost = [
            Node(host=host, workers=launch.placement.size, chief=not present)
            for host in launch.placement.hosts
            if host not in present
        ]
        cluster = replace(cluster, nodes=(*cluster.nodes, *lost))
        env = {**first.env, VARIABLE: attempt.to_json()}
        return plan_job(
            cluster,
            launch.placement,
            first.command,
            directory=first.directory,
            env=env,
            launching_host=self._members.here,
        )

    @property
    def _has_begun(self) -> bool:
        return self._attempt.resumes or self._trained is not None or self._keeper.newest is not None

    def _run_attempt(self, launch: Launch, reason: str, directory: Path) -> Pause | int:
        """Run one attempt; return what follows it, or the exit status once the final message is printed."""
        if reason:
            self._reasons.append(reason)
            self._attempt = replace(self._attempt, relaunches=self._attempt.relaunches + 1)
            self._console.note(f"relaunch {self._attempt.relaunches}: {reason}; {launch.describe()}")
            if self._trained is not None and self._keeper.newest is None and not self._checkpoints:
                self._console.note("nothing is saved, so training repeats from the job's first step")
        plan = self._process_plan(launch)
        saved = self._progress()
        routes = self._members.routes()
        loopbacks = {node.host: LOOPBACK for node in plan.all_nodes}  # for hosts that have only just been lost
        routes = replace(routes, launcher={**loopbacks, **routes.launcher})
        self._replanner.begin(launch)
        self._planning = None
        self._proposal = None
        self._batches_left = []
        self._console.add(*plan.processes)
        self._remember()
        job = ReplannedJob(
            plan,
            routes,
            self._console,
            mpirun=None,
            folder=directory,
            rules=self._faults,
            members=self._members,
            observe=self._observe,
            review=self._review,
            last_save=self._last_save,
        )
        self._job = job
        try:
            self._doing = ""
            _forward_signals(self._signals, self._events, job.events)
            job.start()
            end = job.run_to_end()
        finally:
            job.kill_all()
        if end is None:
            self._members.finished = self._keeper.is_finished()
            if not self._uses_heturun:
                self._console.finish(
                    f"heturun: --replan: {shown(self._first.command):.80} has ended without training through "
                    "heturun.fit, heturun.Trainer or a built-in script; use one of them, or leave out --replan"
                )
                return USER_STATUS
            return job.conclude(end, summary=self._summary())
        _forward_signals(self._signals, job.events, self._events)
        if job.signalled is not None:
            signalled = self._stop_on(end if isinstance(end, Signalled) else job.signalled)
            return job.conclude(signalled, summary=self._summary())
        self._record_snapshot()
        self._doing = "planning"
        return self._after(job, end, saved)

    def _after(self, job: ReplannedJob, end: End, saved: tuple[int, int]) -> Pause | int:
        """Find out why an attempt has ended, and decide what follows. `saved` is what was saved before it."""
        now = time.monotonic()
        failure = job.failure(end)
        launch = self._replanner.launch
        attempt_s = max(0.0, now - self._state.training_since)
        trained_s = min(self._attempt.trained_s + attempt_s, MAX_TIMEOUT_S)
        self._attempt = replace(self._attempt, trained_s=trained_s)
        self._calibrate(job)
        self._members.check()
        self._idle(0.0)
        host = None if failure is None else job.plan.who(failure[0].rank).host
        cause, reason = self._cause(job, end)
        new_layout = self._trained not in (None, launch)
        ending = Ending(cause, host, saved=self._progress() != saved, new_layout=new_layout)
        self._state, decision = self._state.ended(ending, now)
        if decision.step is Step.EXPEL and host not in (None, self._members.here):
            self._members.release(str(host), reason)
            return Pause(f"host {host} is sent away: {reason}")
        if decision.step is Step.REVERT and self._trained is not None:
            if self._names().issuperset(self._trained.placement.hosts):
                return Pause(f"the new layout does not start: {reason}", self._trained)
            if cause is Cause.USAGE_ERROR and self._members.may_grow:
                return Pause(reason, rejected=True)
        if decision.step is Step.RELAUNCH:
            return Pause(reason, self._proposal if cause is Cause.DRAINED else None)
        if failure is None:
            raise _JobEnds(1, f"{reason}; {decision.reason}")
        why = decision.reason or "the script has failed by itself, so the job ends"
        closing = []
        if self._has_begun or decision.reason:
            closing.append(f"heturun: {why}; {self._last_save()}")
        return job.conclude(failure[0], summary=self._summary(), closing=closing)

    def _cause(self, job: ReplannedJob, end: End) -> tuple[Cause, str]:
        """Return why an attempt has ended, also in words."""
        failure = job.failure(end)
        hosts = self._names()
        if job.decision is not None and failure is None:
            if job.decision.step is Step.DRAIN:
                return Cause.DRAINED, job.decision.reason
            return Cause.HOST_LOST, job.decision.reason
        gone = [node.host for node in job.plan.nodes if node.host not in hosts]
        if len(gone) == 1:
            return Cause.HOST_LOST, f"host {gone[0]} is lost"
        if gone:
            return Cause.HOST_LOST, f"hosts {', '.join(gone)} are lost"
        if failure is not None:
            verdict, cause = failure
            if cause is Cause.WORKER_LOST and verdict.message is None:  # its last output explains nothing
                verdict = verdict._replace(message="")
            return cause, job.describe(verdict)
        assert isinstance(end, Signalled)
        return Cause.WORKER_LOST, f"a worker has received {signal.Signals(end.number).name}"

    # --- while an attempt runs

    def _observe(self, event: JobEvent) -> None:
        before = self._replanner.workload, self._attempt
        try:
            self._replanner.observe(event)
        except ValueError as error:
            self._console.note(f"--replan: a worker's report is ignored: {error}")
        if isinstance(event, Published) and event.key == CHECKPOINT:
            self._checkpoints[event.value] = None
            self._remember()
        elif isinstance(event, Published) and event.key == CHECKPOINT_DIRECTORY:
            self._attempt = replace(self._attempt, resumes=True)
        elif isinstance(event, Published) and event.key == IDENTITY:
            self._uses_heturun = True
        if before != (self._replanner.workload, self._attempt):
            self._remember()

    def _review(self, now: float) -> Decision | None:
        """Look at the hosts and the workers, and return whether to drain or to stop the attempt."""
        job = self._job
        members = self._members.alive()
        assert job is not None
        if self._members.superseded:
            return Decision(Step.STOP, SUPERSEDED)
        self._record_snapshot()
        job.drop_others([member.name for member in members])
        leaving = [member.name for member in members if member.leaving]
        situation = job.situation([member.name for member in members if not member.leaving], leaving)
        self._release([name for name in leaving if name not in (*situation.used, situation.coordinator)])
        if now >= self._measure_at:
            self._measure(job, situation.used, now)
        if self._trained is not None and self._state.training_since < inf and not job.grace.saves:
            return None  # training has finished
        state, decision = self._state.decide(situation, now)
        if decision is not None and decision.step is not Step.PLAN:
            self._state = state.draining(now, optional=False)
            self._proposal = None
            return decision
        if job.grace.number is not None:
            return None
        if job.grace.saves:
            brought = self._keeper.brought_late()
            if brought is not None:
                self._state = self._state.draining(now, optional=False)
                self._proposal = None
                return Decision(Step.DRAIN, f"a host has brought the snapshot of step {brought.step}")
        if self._planning is not None:
            return self._judge(situation.lost, now)
        self._state = state
        if decision is not None and self._replanner.forecast() is not None:
            self._calibrate(job)
            propose = self._replanner.proposer(self._working_hosts(), afresh=self._guessed)
            first_host = job.plan.who(0).host
            proposal = _in_background(lambda: _Proposal(propose(), self._keeper.lacking_frozen(first_host)))
            self._planning = decision.reason, proposal
        return None

    def _measure(self, job: ReplannedJob, used: frozenset[str], now: float) -> None:
        self._measure_at = now + MEASURE_S
        rows = job.statuses(now)
        if not job.grace.saves or not any(row["updates"] for row in rows.values()):
            return
        forecast = self._replanner.forecast()
        self._state = self._state.training(used, now)
        self._trained = self._replanner.launch
        left = [row["batches_left"] for row in rows.values() if row["batches_left"] is not None]
        if left:
            self._batches_left = [*self._batches_left[:1], (now, min(left))]
        if forecast is None:
            return
        compute_s = job.compute_times(rows)
        if compute_s:
            ratios = {rank: forecast.slowdown(rank, compute_s[rank]) / forecast.slowdowns[rank] for rank in compute_s}
            self._state = self._state.measured({str(job.plan.who(rank)): ratios[rank] for rank in ratios}, now)

    def _calibrate(self, job: ReplannedJob) -> None:
        ratios = self._state.ratios
        self._replanner.calibrate(
            {process.rank: ratios[str(process)] for process in job.plan.processes if str(process) in ratios}
        )
        self._state = self._state.planned()

    def _judge(self, lost: frozenset[int], now: float) -> Decision | None:
        """Decide to drain if planning has finished, and its layout is worth the pause."""
        if self._planning is None or not self._planning[1].done():
            return None
        reason, future = self._planning
        self._planning = None
        self._guessed = False
        error = future.exception()
        if error is not None:  # the job can go on without another layout
            self._console.note(f"{reason}; the layout stays, since planning has failed: {error!r}")
            return None
        launch, lacking_frozen = future.result()
        current = self._replanner.speed_without(lost)
        if launch is None or self._objection(launch):
            self._console.note(f"{reason}; the layout stays: {self._objection(launch)}")
            return None
        proposed = launch.samples_per_s or 0.0
        transfer_s = self._replanner.transfer_s(launch, lacking_frozen, lost)
        if not self._state.repays(current, proposed, left_s=self._left_s(), transfer_s=transfer_s):
            why = f"{proposed:.1f} samples/s in place of {current:.1f} would not repay the pause"
            if proposed <= current:
                why = "none is faster"
            elif transfer_s >= 1:
                why += f", with {transfer_s:.0f} s to transfer the state"
            self._console.note(f"{reason}; the layout stays, since {why}")
            return None
        self._state = self._state.draining(now, optional=True, transfer_s=transfer_s)
        self._proposal = launch
        return Decision(Step.DRAIN, reason)

    def _left_s(self) -> float:
        """Estimate how much longer the running attempt would train."""
        if len(self._batches_left) < 2:
            return inf
        (began, first), (now, left) = self._batches_left
        batches_done = first - left
        if batches_done <= 0:
            return inf
        return left * (now - began) / batches_done

    # --- reports

    def _progress(self) -> tuple[int, int]:
        """Return how far the job has ever saved: the highest step of a snapshot, and the number of checkpoints."""
        newest = self._keeper.newest
        if newest is not None:
            self._highest_step = max(self._highest_step, newest.step)
        return self._highest_step, len(self._checkpoints)

    def _last_save(self) -> str:
        saves = []
        newest = self._keeper.newest
        if newest is not None:
            saves.append(f"last snapshot: step {newest.step}")
        if self._checkpoints:
            last_checkpoint = list(self._checkpoints)[-1]
            saves.append(f"last checkpoint: {last_checkpoint}")
        if not saves and self._members.has_saved:
            return "run heturun join on the hosts that have its snapshots, or give --start-afresh for a new job"
        return "; ".join(saves) or "nothing is saved"

    def _summary(self) -> list[str]:
        kept = [] if self._keeper.newest is None else self._members.how_to_continue()
        times = self._attempt.relaunches
        if not times:
            return kept
        reasons = self._reasons[-LISTED:]
        if times > len(reasons):
            reasons.insert(0, "...")
        how_often = "once" if times == 1 else f"{times} times"
        return [f"heturun: the job was relaunched {how_often}: {'; '.join(reasons)}", *kept]

    def _snapshot(self, seconds: float) -> JobView:
        job = self._job
        doing = self._doing
        if job is not None and not doing:
            return replace(job.view(seconds), relaunches=self._attempt.relaunches)
        notes = tuple((time.monotonic() - when, line) for when, line in list(self._console.notes))
        return JobView(
            command=shown(self._first.command),
            seconds=seconds,
            pipelines=(),
            workers=(),
            progress=doing,
            notes=notes,
            relaunches=self._attempt.relaunches,
        )


def relaunch_job(plan: ProcessPlan, options: Namespace, *, guessed: bool) -> int:
    """Run the job of `plan` with --replan and the other `options` of the launcher; return its exit status."""
    faults = fault_policy(options.min_replicas, 0, options.timeout)  # a relaunch takes the place of a restart
    given = {"wait_s": options.wait_for_hosts, "patience_s": options.replan_after, "max_restarts": options.max_restarts}
    rules = ReplanRules()._replace(**{name: value for name, value in given.items() if value is not None})
    console = Console((), options.log_dir)
    members = Members(
        plan,
        listen=options.listen,
        key_file=options.key_file,
        identity=options.identity,
        timeout_s=faults.start_s,
        note=console.note,
        afresh=options.start_afresh,
    )
    with (
        handling_signals() as signals,
        members,
        SnapshotKeeper(members, console.note, adopted_at=members.attempt, has_saved=members.has_saved) as keeper,
    ):
        return Relauncher(plan, members, keeper, console, signals, faults=faults, rules=rules, guessed=guessed).run()


def _in_background(call: Callable[[], T]) -> Future[T]:
    """Call a function on a thread that, unlike an executor's, does not delay the launcher's exit."""
    future = Future[T]()

    def work() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return future


def _forward_signals(
    signals: Signals, old: SimpleQueue[JobEvent | LaunchEnded], new: SimpleQueue[JobEvent | LaunchEnded]
) -> None:
    """Send signals to another queue, including those that wait in the old one."""
    signals.forward = new
    while not old.empty():
        event = old.get()
        if isinstance(event, Signalled):
            new.put(event)
