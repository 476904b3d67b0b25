"""The attempts of a job with --replan: what each one runs, and what follows it. `policy.py` decides.

    plan ──► start ──► train ──► a failure, or a drain ──► hand over snapshots ──┐
     ▲ │                 └──► plan meanwhile, if the hosts or speeds change      │
     │ └──► the model does not fit, or a snapshot is missing: wait for hosts     │
     └───────────────────────────────────────────────────────────────────────────┘

The first attempt has the user's layout. If the launcher's hosts lack the workers or the memory for that, one worker
only measures the model, and the first layout is planned like any other. `naming.py` says how the first attempt may
still lead to an earlier job.

This module acts between two attempts, and `review.py` while one runs.
"""

import os
import secrets
import threading
import time
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from heturun.agent.main import LOOPBACK
from heturun.launch.cluster_config import Node
from heturun.launch.console import Console
from heturun.launch.encryption import check_encryption
from heturun.launch.events import JobEvent, Published, Signalled
from heturun.launch.journal import Journal, Topic
from heturun.launch.process_plan import ProcessPlan, plan_job, shown
from heturun.launch.supervisor.attempts import Signals, handling_signals, private_folder, run_attempts
from heturun.launch.supervisor.elastic_policy import FaultPolicy
from heturun.launch.supervisor.faults import Cause
from heturun.launch.supervisor.job import End, fault_policy, open_journal, repeated_advice
from heturun.launch.supervisor.job_report import ALL_WORKERS, LISTED
from heturun.launch.supervisor.job_view import HostView, JobView, with_journal
from heturun.launch.supervisor.recovery import JOB
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.status_server import serve_status
from heturun.replan.admission import Member
from heturun.replan.export_delivery import ExportDelivery
from heturun.replan.findings import Findings
from heturun.replan.host_pool import HostPool
from heturun.replan.host_views import describe_share, send_status
from heturun.replan.member_links import MemberLinks
from heturun.replan.members import Members
from heturun.replan.naming import ENTRY_POINTS, Naming, StartAgain, needs_naming, why_not_replanned
from heturun.replan.policy import (
    Decision,
    HostWait,
    ReplanRules,
    ReplanState,
    Step,
    WaitStep,
)
from heturun.replan.replanned_job import REVIEW_S, ReplannedJob
from heturun.replan.replanner import NAME, Launch, Replanner
from heturun.replan.review import Review
from heturun.replan.saved_work import SavedWork, StartRefused
from heturun.replan.saves import Saves
from heturun.replan.services import HostSurvey
from heturun.replan.snapshot_keeper import SnapshotKeeper
from heturun.replan.speed_trial import SpeedTrials, corrected_proposer
from heturun.replan.start_rule import AFRESH
from heturun.replan.waiting import SUPERSEDED, JobEnds, Waiter, in_background
from pipeline.checkpointing.job_link import newest_checkpoint
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.launcher_client import EARLIER_IDENTITY, IDENTITY
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.config.output import DEFAULT_GRACE_S, GRACE_VARIABLE
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.named_directory import NamedDirectory
from pipeline.core.resume_rule import CHECKPOINT_DIRECTORY, LAST_SAVE, Save
from pipeline.errors import UserError
from pipeline.placement import Device

UNKNOWN_PROGRAM_S = 120.0  # time until a note says that the program has used none of `ENTRY_POINTS`


class Pause(NamedTuple):
    """The gap between two attempts, and its reason.

    Attributes:
        launch: the next layout, if it is known already.
        rejected: whether the layout for the present hosts has failed to start, so that only other hosts can help.
    """

    reason: str
    launch: Launch | None = None
    rejected: bool = False


class Relauncher:
    """The `AttemptSeries` in which every attempt has a layout for the hosts that are present.

    Args:
        first: the plan that the user's options give.
        folder: the job's private temporary directory.
        guessed: whether the first layout is only a guess, to be replaced once the workers have measured the model.
    """

    def __init__(
        self,
        first: ProcessPlan,
        members: Members,
        keeper: SnapshotKeeper,
        console: Console,
        signals: Signals,
        *,
        folder: Path,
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
        self._folder = folder
        self._hosts = HostPool(members, keeper)
        self._findings = Findings({})
        self._saves = Saves(members, keeper)
        grace_s = float(first.env.get(GRACE_VARIABLE) or DEFAULT_GRACE_S)
        self._waiter = Waiter(members, keeper, self._saves, console.note, grace_s=grace_s)
        self._state = ReplanState(rules=rules, paused_at=time.monotonic())
        self._naming = Naming(first, members)
        self._trials = SpeedTrials()
        self._links = MemberLinks(members)
        self._delivery = ExportDelivery(members, console.note)
        self._replanner = Replanner(
            Launch(first.placement), self._links.slow, relay_host=members.relay_host, min_replicas=self._min_replicas
        )
        self._users_launch = self._replanner.launch
        pipelines = first.placement.num_pipelines
        self._attempt = Attempt(number=0, job=secrets.randbits(62), first_pipelines=pipelines, resumes=False)
        self._trained: Launch | None = None  # the last layout that has trained
        self._job: ReplannedJob | None = None  # the running attempt, or the last
        self._review: Review | None = None  # the review of `_job`
        self._snapshot_step = 0  # highest snapshot step when `_job` began
        has_workers = all(len(first.on(node.host)) <= node.workers for node in first.cluster.nodes)
        self._plans_first = not has_workers or pipelines < self._min_replicas  # the user's layout cannot run
        # The pause before the next attempt.
        self._pause = Pause("", None if self._plans_first else self._replanner.launch)
        self._uses_heturun = first.training_script is not None  # otherwise the workers must report using heturun
        self._warn_at = time.monotonic() + UNKNOWN_PROGRAM_S
        self._is_continued = False  # whether the command resumes a stopped job, as it would a checkpoint
        # Whether the workers compare the script with the resumed job's identity.
        self._is_compared = members.is_resumed and members.identity is not None
        self._doing = "starting"  # status text while no attempt runs

    def run(self) -> int:
        """Run the job to its end, and return the exit status."""
        self._signals.send_to(self._waiter.events)
        self._console.journal.file.start()
        serve_status(self._folder, self._first.command, self._view)
        self._adopt()
        started_at = time.monotonic()
        has_ended = threading.Event()
        in_background(lambda: send_status(self._members, lambda: self._view(time.monotonic() - started_at), has_ended))
        try:
            return run_attempts(self, self._signals)
        except JobEnds as end:
            journal = self._console.journal
            outcome = f"{end}; {self._saves.describe()}"
            journal.end(end.status, outcome)
            self._console.finish(*repeated_advice(journal), *self._summary(), f"heturun: {outcome}")
            return end.status
        finally:
            has_ended.set()
            self._delivery.give_up()

    def _adopt(self) -> None:
        """Continue the job of a lost launcher, if the hosts have one."""
        record = self._members.adopted
        is_resumed = self._members.is_resumed or self._members.starts_over
        if record is None or is_resumed:
            self._console.note(*self._first.notes)
            self._recall_training()
        if record is None:
            return
        try:
            self._attempt = Attempt.from_json(record["attempt"])
            if not self._members.starts_over:
                self._replanner.adopt(record)
            self._findings = Findings(record.get("findings", {}))
            checkpoint = record.get("checkpoint")
            if checkpoint is not None and os.path.isdir(checkpoint):  # so a requeue on other hosts need not wait
                self._saves.last_checkpoint = checkpoint
            if is_resumed:
                self._continue(record)
                return
        except (KeyError, TypeError, ValueError) as error:
            raise UserError(f"cannot read the job state saved on the hosts ({error}); pass --start-afresh") from None
        if self._members.has_saved:
            self._state = self._state.continuing()
        self._pause = Pause("this launcher continues the job")

    def _recall_training(self) -> None:
        """Treat the job as one that has trained, if the journal shows that its command has."""
        if not self._members.saved_work.has_trained:
            return
        self._state = self._state.continuing()
        if self._review is not None:
            self._review.state = self._review.state.continuing()
        self._saves.last_checkpoint = self._console.journal.kept_checkpoint(self._first.directory)

    def _settle(self) -> None:
        """Go on as a new job, now that a worker has named the directory; raises as `Naming.settle`."""
        self._naming.settle(self._waiter)
        self._console.journal.file.start()
        self._recall_training()
        self._remember()

    def _continue(self, record: Mapping[str, Any]) -> None:
        """Start with the user's layout or, if the same command had already replaced that, with a planned layout."""
        self._is_continued = True
        self._attempt = replace(self._attempt, relaunches=0)
        newest = None
        if self._members.is_resumed:
            newest = newest_checkpoint(Path(self._members.saved_work.command.directory))
        if newest is not None:  # the checkpoint stands in for a snapshot whose hosts are absent
            self._saves.last_checkpoint = str(newest)
        if self._members.starts_over:
            self._attempt = replace(self._attempt, first_pipelines=self._users_launch.placement.num_pipelines)
            # The user's layout does not use the hosts that have joined.
            self._guessed |= any(not member.starter for member in self._members.alive())
            return
        self._replanner.restore_speeds(record["speeds"])
        if not record["has_users_layout"]:
            self._pause = Pause("")
        if record["planned"] is not None:  # the planner then leaves the workers in their places
            self._replanner.begin(Launch.from_values(record["planned"]))

    def _remember(self) -> None:
        launch = self._replanner.launch
        record = {
            "attempt": self._attempt.to_json(),
            "checkpoint": self._saves.last_checkpoint,
            "findings": self._findings.to_values(),
            "speeds": self._replanner.speeds_to_values(),
            "has_users_layout": launch.placement is self._first.placement,
            "planned": launch.to_values() if launch.placement.name == NAME and launch.layout is not None else None,
        }
        if self._members.saved_work.inputs is not None:
            record["inputs"] = self._members.saved_work.inputs
        self._members.remember(record | self._replanner.to_values())

    # --- between two attempts

    def _next_launch(self, pause: Pause) -> Launch:
        """Return the next layout once there are hosts for it and for the saved state, and number its attempt."""
        wait_s = self._state.rules.wait_s
        wait = HostWait(wait_s=wait_s, tried=self._hosts.availability() if pause.rejected else None)
        reason = pause.reason or "the job cannot start"
        obstacle = "that layout failed to start"  # why the hosts that were last tried do not suffice
        intended = pause.launch
        while True:
            self._waiter.idle(0.0 if wait.tried is None else REVIEW_S)
            self._hosts.refresh(self._waiter)
            wait, step = wait.decide(self._hosts.availability(), time.monotonic(), may_grow=self._members.may_grow)
            if step is WaitStep.TRY:
                if wait.deadline is not None:
                    self._state = self._state.waited(time.monotonic())
                outcome = self._try_hosts(intended)
                if isinstance(outcome, Launch):
                    return outcome
                if wait.deadline is not None and outcome != obstacle:
                    self._console.note(f"still waiting: {outcome}", topic=Topic.WAIT)
                    self._doing = f"waiting for hosts: {outcome}"
                obstacle = outcome
                intended = None  # other hosts get a layout of their own
            elif step is WaitStep.ANNOUNCE:
                self._doing = f"waiting for hosts: {obstacle}"
                waiting = f"waiting up to {wait_s:g} s for hosts"
                self._console.note(f"{reason}; {obstacle}; {waiting}; {self._saves.describe()}", topic=Topic.WAIT)
            elif step is WaitStep.GIVE_UP:
                is_refused = self._is_continued and self._members.awaits_snapshots
                raise JobEnds(USER_STATUS if is_refused else 1, f"{reason}; {obstacle}")
            elif step is WaitStep.TIME_OUT:
                raise JobEnds(1, f"{obstacle}, and no more hosts joined within --wait-for-hosts {wait_s:g}")

    def _try_hosts(self, intended: Launch | None) -> Launch | str:
        """Begin an attempt on the present hosts and return its layout, or return why they do not suffice."""
        names = self._hosts.names()  # before planning, so that a host that joins meanwhile counts as new
        left_out = self._hosts.left_out()
        launch = self._layout(intended)
        with_blocked = self._hosts.with_blocked()
        if with_blocked is not None and self._objection(launch):  # the blocked parts' obstacle may have passed
            launch = self._plan(*with_blocked)
        obstacle = self._objection(launch) or self._begin()
        if obstacle or launch is None:
            return obstacle
        considered = None if self._guessed else names
        self._state = self._state.launched(considered, planned_earlier=launch is intended, left_out=left_out)
        return launch

    def _layout(self, intended: Launch | None) -> Launch | None:
        """Return the intended layout if its hosts can work, else the best layout for the hosts that can."""
        hosts = self._hosts.working()
        if intended is not None and self._hosts.can_run(intended):
            return intended
        with_workers = [member.name for member in hosts if member.node.workers]
        if not with_workers:
            return None
        lacks_hosts = self._members.is_provisional and not self._hosts.can_run(self._users_launch)
        if (self._plans_first or lacks_hosts) and self._replanner.workload is None:
            return Launch.measuring(with_workers[0])
        self._guessed = self._replanner.workload is None
        if self._guessed and self._hosts.can_run(self._users_launch):  # the layout's missing hosts are back
            return self._users_launch
        failed = self._hosts.failed_devices()
        broken = self._hosts.failed_devices(only_broken=True)
        launch = self._plan(hosts, failed)
        if len(broken) < len(failed) and self._objection(launch):  # a doubtful device is better than no job
            launch = self._plan(hosts, broken)
        was_slower = launch is not None and self._trials.trust(launch) < 1
        if was_slower and self._trained is not None and self._hosts.can_run(self._trained):
            return self._trials.better(self._trained, launch)
        return launch

    def _plan(self, hosts: Sequence[Member], without: Sequence[Device]) -> Launch | None:
        planning = in_background(corrected_proposer(self._replanner, self._trials, hosts, without=without))
        return self._waiter.wait_for(planning, "measuring the links and planning")

    def _objection(self, launch: Launch | None) -> str:
        """Return why the job may not run the planner's best layout, or ""."""
        full = [member.name for member in self._hosts.staying() if member.disk_problem]
        if launch is None and full:
            return f"the job needs free disk space on {', '.join(full)}"
        hosts = self._hosts.working()
        if launch is None and not any(member.node.workers for member in hosts):
            return "no host has an available worker"
        failed = sorted(map(str, self._hosts.failed_devices()))
        if launch is None and failed:
            return f"{self._hosts.describe()} cannot fit the model without {', '.join(failed)}"
        if launch is None:
            shortage = self._replanner.memory_shortage(hosts)
            return f"{self._hosts.describe()} cannot fit the model{': ' if shortage else ''}{shortage}"
        if launch.only_measures:
            return ""
        if launch.placement.num_pipelines < self._min_replicas:
            return f"{self._hosts.describe()} cannot fit --min-replicas {self._min_replicas} pipelines"
        try:
            check_encryption(self._process_plan(launch), relay=self._members.relay_host is not None)
        except UserError as error:
            return str(error)
        return ""

    def _begin(self) -> str:
        """Number the next attempt and have the hosts choose its snapshot; return why they cannot, or ""."""
        number = self._members.begin_attempt()
        self._attempt = replace(self._attempt, number=number)
        saved = self._saves.last_checkpoint is not None
        preparing = in_background(lambda: self._keeper.prepare(number, has_checkpoint=saved))
        if self._waiter.wait_for(preparing, "the hosts are checking their snapshots"):
            if self._is_continued and self._job is None and (steps := self._saves.repeated_steps()):
                self._console.note(f"some snapshot data is lost, so steps {steps[0]} to {steps[-1]} are repeated")
            return ""
        self._members.awaits_snapshots = self._job is None
        return f"{self._hosts.describe()} have no complete snapshot"

    @property
    def _min_replicas(self) -> int:
        return self._faults.min_replicas or self._first.default_min_replicas or 1

    # --- an attempt

    def _process_plan(self, launch: Launch) -> ProcessPlan:
        """Return the processes of the next attempt. Until anything is saved, the user's own layout starts afresh."""
        first = self._first
        attempt = replace(self._attempt, only_measures=launch.only_measures)
        layout = launch.layout
        is_users_layout = launch.placement is first.placement and layout is None
        is_new = self._members.adopted is None and not self._has_begun
        is_commands_first_attempt = self._is_continued and self._job is None
        if is_users_layout and (is_new or is_commands_first_attempt):
            attempt = replace(attempt, first_pipelines=None)
        if layout is not None:
            attempt = replace(attempt, partitions=layout.partitions, microbatches=layout.microbatches)
            attempt = replace(attempt, batch_sizes=layout.batch_sizes, depths=layout.depths, schedule=launch.schedule)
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

    @contextmanager
    def prepare(self) -> Iterator[ReplannedJob]:
        launch = self._next_launch(self._pause)
        reason = self._pause.reason
        if reason:
            self._attempt = replace(self._attempt, relaunches=self._attempt.relaunches + 1)
            line = f"relaunch {self._attempt.relaunches}: {reason}; {launch.describe()}"
            self._console.note(line, topic=Topic.RELAUNCH, part=ALL_WORKERS, cause=reason)
            if self._trained is not None and self._keeper.newest is None and self._saves.last_checkpoint is None:
                self._console.note("nothing has been saved, so training restarts from the job's first step")
        elif launch.only_measures:
            self._console.note(f"measuring the model on {launch.placement.hosts[0]}, to plan the first layout")
        elif self._plans_first or launch.placement is not self._first.placement:
            self._console.note(f"starting with {launch.describe()}")
        plan = self._process_plan(launch)
        self._snapshot_step = self._saves.highest_snapshot_step()
        routes = self._members.routes()
        loopbacks = {node.host: LOOPBACK for node in plan.all_nodes}  # for hosts that have only just been lost
        routes = replace(routes, launcher={**loopbacks, **routes.launcher})
        self._replanner.begin(launch)
        self._review = Review(
            self._state,
            self._replanner,
            self._hosts,
            self._keeper,
            objection=self._objection,
            guessed=self._guessed,
            trials=self._trials,
        )
        self._console.add(*plan.processes)
        self._console.forget_tails()
        self._remember()
        self._job = ReplannedJob(
            plan,
            routes,
            self._console,
            mpirun=None,
            folder=self._folder,
            rules=self._faults,
            members=self._members,
            saves=None if self._job is None else self._job.saves,
            observe=self._observe,
            review=self._look,
            last_save=self._saves.describe,
            devices_of=self._replanner.devices_of,
            is_restart=self._replanner.workload is not None,
        )
        self._findings.offer(self._job.control.publish)
        self._delivery.begin(self._job)
        self._naming.begin(self._job)
        if self._members.identity is not None:
            self._job.control.publish(EARLIER_IDENTITY, self._members.identity)
            self._uses_heturun = True
        self._doing = ""
        yield self._job

    def follow_up(self, job: ReplannedJob, end: End) -> int | None:
        has_measured = self._replanner.launch.only_measures and self._replanner.workload is not None
        if end is None and not has_measured:
            return self._finish(job)
        self._signals.send_to(self._waiter.events)
        if job.signalled is not None:
            signalled = self._waiter.stop_on(end if isinstance(end, Signalled) else job.signalled)
            return job.conclude(signalled, summary=self._summary())
        if self._naming.is_deciding:
            self._settle()
        self._saves.record_snapshot()
        self._doing = "planning"
        if end is None:
            self._state = self._state.waited(time.monotonic())
            self._pause = Pause("")
            return None
        outcome = self._after(job, end)
        if not isinstance(outcome, Pause):
            return outcome
        self._pause = outcome
        return None

    def _finish(self, job: ReplannedJob) -> int:
        """End a job whose program has succeeded, and return the exit status."""
        self._members.finished = self._keeper.is_finished()
        self._doing = "finishing"
        self._signals.send_to(self._waiter.events)
        self._waiter.wait_for(in_background(self._delivery.deliver), "sending the trained weights to the hosts")
        if self._uses_heturun:
            return job.conclude(None, summary=self._summary())
        outcome = why_not_replanned(self._first)
        self._console.journal.end(USER_STATUS, outcome)
        self._console.finish(f"heturun: {outcome}")
        return USER_STATUS

    def _after(self, job: ReplannedJob, end: End) -> Pause | int:
        """Find out why an attempt has ended early; return what follows, or the exit status after the final message."""
        review = self._review
        assert review is not None
        review.calibrate(job)
        self._state = review.state
        self._trials = review.trials
        self._guessed = review.guessed
        self._trained = review.trained or self._trained

        now = time.monotonic()
        failure = job.failure(end)
        is_starting = self._is_continued and self._trained is None and job.job_state.began_at is None
        if failure is not None and is_starting and self._is_compared:
            verdict, fault = failure
            if fault.cause is Cause.HOST_DIFFERS:
                difference, _, _ = (verdict.message or "").partition("; ")
                self._members.restore()
                raise StartAgain(self._members.saved_work.named, difference)
        if failure is not None and is_starting and self._members.has_changed:
            verdict, fault = failure
            if fault.cause is Cause.USAGE_ERROR:  # not a passing obstacle, such as a disk that is not mounted
                return self._refuse(job, verdict)
        launch = self._replanner.launch
        attempt_s = max(0.0, now - self._state.training_since)
        trained_s = min(self._attempt.trained_s + attempt_s, MAX_TIMEOUT_S)
        self._attempt = replace(self._attempt, trained_s=trained_s)
        self._members.check()
        self._waiter.idle(0.0)
        cause, reason = job.cause(end, self._hosts.names())
        ending = job.ending(end, cause)
        member = self._hosts.named(ending.host)
        trained_hosts = frozenset(() if self._trained is None else self._trained.placement.hosts)
        ending = ending._replace(
            saved=job.has_progressed or self._saves.highest_snapshot_step() > self._snapshot_step,
            trained_hosts=trained_hosts if trained_hosts <= self._hosts.names() else frozenset(),
            new_layout=self._trained not in (None, launch),
            is_borrowed=member is not None and not member.starter,
            admits_hosts=self._members.admits_hosts and not launch.only_measures,
            is_known=self._members.identity is not None,
        )
        self._state, decision = self._state.ended(ending, now)
        if cause is not Cause.DRAINED and decision.step is not Step.END and not job.job_state.losses:
            self._console.journal.add(Topic.FAULT, reason)
        left_out = self._hosts.follow(self._state.recovery)
        if left_out:
            reason = f"{', '.join(left_out)}: {reason}"
        if decision.delay_s and not left_out:
            plan = f"the job starts again in {decision.delay_s:.0f} s"
            if self._state.recovery.of(JOB).is_free:
                plan += (
                    f", with retries for up to {self._state.rules.wait_s:g} s (--wait-for-hosts), which do not count "
                    "as restarts"
                )
            self._console.note(f"{reason}; {plan}", topic=Topic.WAIT)
            self._waiter.idle(decision.delay_s)
            self._state = self._state.waited(time.monotonic())
        if member is not None:
            pause = self._act_on_host(decision.step, member, cause, reason)
            if pause is not None:
                return pause
        if cause is Cause.HOST_DIFFERS:
            self._members.paused = True  # the joined hosts wait for the same command with the old script
            raise JobEnds(USER_STATUS, reason)
        if decision.step is Step.REVERT and self._trained is not None:
            if self._hosts.names().issuperset(self._trained.placement.hosts):
                return Pause(f"the new layout failed to start: {reason}", self._trained)
            if cause is Cause.USAGE_ERROR and self._members.may_grow:
                return Pause(reason, rejected=True)
        if decision.step in (Step.RELAUNCH, Step.LEAVE_OUT):  # the host to leave out may have gone
            if cause is Cause.DRAINED:
                return Pause(reason, review.proposal)
            return Pause(reason, self._trained if self._state.has_reverted else None)
        if failure is None:
            raise JobEnds(1, f"gave up, since {decision.reason}: {reason}")
        if decision.reason:
            return job.give_up(failure[0], decision.reason, summary=self._summary())
        if is_starting and cause is Cause.USAGE_ERROR:
            return self._refuse(job, failure[0])
        closing = []
        if self._has_begun and cause is not Cause.USAGE_ERROR:
            closing.append(f"heturun: the script itself has failed, so the job ends; {self._saves.describe()}")
        elif self._keeper.newest is not None or self._saves.last_checkpoint is not None:
            closing.append(f"heturun: the job ends; {self._saves.describe()}")
        return job.conclude(failure[0], summary=self._summary(), closing=closing)

    def _refuse(self, job: ReplannedJob, verdict: RootCause) -> int:
        """End a command whose workers cannot resume the job's state, and leave the job as it was."""
        self._members.restore()
        self._members.paused = True
        newest = self._keeper.newest
        if newest is None:
            return job.conclude(verdict)
        kept = f"the job's snapshots of step {newest.step} are kept; correct the command to resume from them, {AFRESH}"
        return job.conclude(verdict, closing=[f"heturun: {kept}"])

    def _act_on_host(self, step: Step, member: Member, cause: Cause, reason: str) -> Pause | None:
        """Carry out a step that concerns the host which has failed; return None for any other step."""
        if step is Step.EXPEL and member.name != self._members.here:
            self._hosts.send_away(member, reason, self._waiter)
            if cause is Cause.HOST_DIFFERS:
                return Pause(f"{reason}; it is removed from the job")
            return Pause(f"host {member.name} is removed from the job: {reason}")
        if step is Step.LEAVE_OUT:
            if not member.starter:  # the host's owner may be using its memory
                self._replanner.give_less(member)
            return Pause(reason)
        if step is Step.SHRINK:
            self._plans_first = True
            self._replanner.give_less(member)
            self._console.note(f"the layout does not fit, so heturun is planning another: {reason}")
            return Pause("")
        return None

    # --- while an attempt runs

    def _observe(self, event: JobEvent) -> None:
        before = self._replanner.workload, self._attempt
        try:
            self._replanner.observe(event)
        except ValueError as error:
            self._console.note(f"--replan: a worker's report is ignored: {error}")
        if isinstance(event, Published) and event.key == LAST_SAVE:
            save = Save.from_json(event.value)
            if not save.is_resumed:
                self._saves.last_checkpoint = save.path
                self._remember()
        elif isinstance(event, Published) and event.key == CHECKPOINT_DIRECTORY:
            self._attempt = replace(self._attempt, resumes=True)
            if self._members.saved_work.named is not None:
                self._console.journal.file.use_checkpoints()
        elif isinstance(event, Published) and event.key == IDENTITY:
            self._uses_heturun = True
        self._naming.observe(event)
        self._delivery.observe(event)
        has_new_finding = self._findings.observe(event)
        if has_new_finding or before != (self._replanner.workload, self._attempt):
            self._remember()

    def _look(self, now: float) -> Decision | None:
        """Review the running attempt; return the decision to drain or to stop it, if there is one."""
        assert self._job is not None and self._review is not None
        if self._members.superseded:
            return Decision(Step.STOP, SUPERSEDED)
        is_new = self._naming.finds_new_job()
        if is_new is False:
            return Decision(Step.STOP, "the first start has been called off")
        if is_new:
            self._settle()
        if not self._uses_heturun and now >= self._warn_at:
            self._warn_at = inf
            self._console.note(f"--replan saves nothing until the program trains through {ENTRY_POINTS}")
        self._saves.record_snapshot()
        self._delivery.ask_workers()
        self._members.drop_silent([node.host for node in self._job.plan.nodes], self._job.plan.lost_s)
        return self._review.decide(self._job, now)

    # --- reports

    def _summary(self) -> list[str]:
        advice = [] if self._keeper.newest is None else self._members.how_to_continue()
        times = self._attempt.relaunches
        if not times:
            return advice
        entries = self._console.journal.about_parts()
        reasons = [entry.cause for entry in entries if entry.topic is Topic.RELAUNCH][-LISTED:]
        if times > len(reasons):
            reasons.insert(0, "...")
        how_often = "once" if times == 1 else f"{times} times"
        return [f"heturun: the job was relaunched {how_often}: {'; '.join(reasons)}", *advice]

    def _view(self, seconds: float) -> JobView:
        """Return what `heturun top` shows. Thread-safe."""
        job = self._job
        doing = self._doing
        if job is not None and not doing:
            view = job.view(seconds)
        else:
            command = shown(self._first.command)
            view = JobView(command=command, seconds=seconds, pipelines=(), workers=(), progress=doing)
            view = with_journal(view, self._console.journal, now=time.time())
        snapshot = self._keeper.newest
        if snapshot is not None:
            age_s = time.monotonic() - self._keeper.newest_since
            view = replace(view, snapshot_step=snapshot.step, snapshot_age_s=age_s)
        hosts = tuple(self._host_view(member, is_running=bool(view.workers)) for member in self._hosts.alive())
        return replace(view, relaunches=self._attempt.relaunches, hosts=hosts)

    def _host_view(self, member: Member, *, is_running: bool) -> HostView:
        work = describe_share(self._replanner.launch, member.name) if is_running else ""
        if not work:
            why = self._hosts.why_unable(member)
            if is_running and self._review is not None:
                why = why or self._review.why_unchanged or "the current layout does not use it"
            work = f"no work: {why}" if why else "ready"
        view = HostView(name=member.name, work=work, is_launcher=member.name == self._members.here)
        link = self._links.slowest_of(member)
        if link is None:
            return view
        latency_s, bytes_per_s = link
        return replace(view, latency_s=latency_s, bytes_per_s=bytes_per_s)


@contextmanager
def _recording_refusal(journal: Journal) -> Iterator[None]:
    try:
        yield
    except UserError as error:
        if not isinstance(error, StartRefused):
            journal.end(USER_STATUS, str(error))
        raise


def _open_journal(plan: ProcessPlan, options: Namespace, *, is_provisional: bool) -> Journal:
    """Return the job's journal. That of a provisional job has no file until a worker has named the directory."""
    if is_provisional:
        plan = replace(plan, options=replace(plan.options, checkpoint=None))
    journal = open_journal(plan, log_dir=options.log_dir, is_unattended=True, may_adopt=options.key_file is not None)
    if is_provisional:
        journal.file.postpone()
    return journal


def relaunch_job(plan: ProcessPlan, options: Namespace, *, guessed: bool) -> int:
    """Run the job of `plan` with --replan and the other `options` of the launcher; return its exit status."""
    faults = fault_policy(options.min_replicas, 0, options.timeout)  # a relaunch takes the place of a restart
    overrides = {
        "wait_s": options.wait_for_hosts,
        "patience_s": options.replan_after,
        "is_wait_fixed": options.replan_after is not None,
        "max_restarts": options.max_restarts,
    }
    rules = ReplanRules()._replace(**{name: value for name, value in overrides.items() if value is not None})
    is_provisional = needs_naming(plan)
    journal = _open_journal(plan, options, is_provisional=is_provisional)
    console = Console((), options.log_dir, journal)
    survey = HostSurvey(plan, identity=options.identity, timeout_s=faults.start_s)

    def run(signals: Signals, named: NamedDirectory | None, difference: str) -> int:
        saved_work = SavedWork(
            plan,
            journal,
            console.note,
            named=named,
            difference=difference,
            afresh=options.start_afresh,
            key_file=options.key_file,
            key_option="--key-file" if options.invite is None else "--invite",
            ask_hosts=survey.ask,
        )
        awaits_name = is_provisional and named is None
        if not awaits_name:
            start = saved_work.find()
            if difference and start.job is not None:
                console.note(f"the job starts again with the command's own layout, since {difference}")
        members = Members(
            plan,
            saved_work,
            listen=options.listen,
            relay=options.relay,
            identity=options.identity,
            timeout_s=faults.start_s,
            note=console.note,
            is_provisional=awaits_name,
            is_ending=lambda: signals.has_arrived,
            invited_at=options.public_address,
            silent=survey.silent,
        )
        with (
            _recording_refusal(journal),
            members,
            SnapshotKeeper(members, console.note, adopted_at=members.attempt, has_saved=members.has_saved) as keeper,
            private_folder() as folder,
        ):
            relauncher = Relauncher(
                plan, members, keeper, console, signals, folder=folder, faults=faults, rules=rules, guessed=guessed
            )
            return relauncher.run()

    named = None
    difference = ""
    with handling_signals() as signals:
        while True:
            try:
                return run(signals, named, difference)
            except StartAgain as again:
                named = again.named
                difference = again.difference or difference
            signals.send_to(None)
