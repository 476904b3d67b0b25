"""The supervisor's event loop for one attempt: starts its processes, reacts to their events and shuts them down.

    start ──► events ──► success, failure or signal ──► "stop" to all agents ──► (STOP_S) "kill" ──► final message
               │  ▲
               └──┘  actions of `elastic_policy`: abandon or restart a pipeline; start helpers on demand

The first Ctrl-C stops the job; a second one kills it at once. SIGTERM, SIGUSR1 and a closed terminal or pipe first let
a job that writes checkpoints save one (`grace_period`). Under --ddp and --split, the program gets these signals first.
"""

import contextlib
import os
import re
import secrets
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from queue import Empty, SimpleQueue

from heturun.agent.main import die_with_parent
from heturun.launch.backends.launchers import (
    REMOTE_TMP,
    LaunchCommand,
    LaunchCommands,
    Launched,
    LaunchedProcess,
    LaunchEnded,
    Routes,
    environment,
    start_message,
    tied,
)
from heturun.launch.backends.mpi import Mpirun, ssh_errors_last
from heturun.launch.backends.mpi import environment as mpi_environment
from heturun.launch.console import Console
from heturun.launch.error_hints import hint_for
from heturun.launch.events import (
    AgentJoined,
    Exited,
    Failed,
    HangReport,
    JobEvent,
    KeyRequested,
    Lost,
    ProgressUpdate,
    Published,
    RankOutput,
    Signalled,
)
from heturun.launch.journal import Journal, Topic, check_no_twin
from heturun.launch.journal_file import JournalFile
from heturun.launch.process_plan import ProcessPlan, shown
from heturun.launch.roles import Helper
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.coordinator_monitor import CoordinatorMonitor
from heturun.launch.supervisor.ddp_program import DdpGracePeriod
from heturun.launch.supervisor.elastic_policy import (
    AbandonPipeline,
    CleanUpPipeline,
    DropServer,
    FaultPolicy,
    HelperState,
    NotifyHelpers,
    RestartHelper,
    SupervisorAction,
    SupervisorState,
    TooFewPipelines,
)
from heturun.launch.supervisor.grace_period import GracePeriod
from heturun.launch.supervisor.hang_report import StandstillWatch, format_hang_report
from heturun.launch.supervisor.hangs import diagnose
from heturun.launch.supervisor.job_report import JobReport, describe_exit, describe_losses
from heturun.launch.supervisor.job_view import JobView, build_view, with_journal
from heturun.launch.supervisor.program_files import program_digest
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.saved_progress import SavedProgress
from heturun.launch.supervisor.split_program import ProgramGracePeriod, forward_input
from heturun.launch.supervisor.straggler_watch import StragglerWatch
from heturun.replan.members import Members
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.launcher_client import (
    COORDINATOR,
    EXPORTING,
    FIRST_STEP,
    JOURNAL_VARIABLE,
    OWN_LOOP,
    RECOVERY_IN_OUT,
    SERVER_LOST,
    SERVER_RETURNED,
    STEP,
)
from pipeline.cluster.secure.channel import ControlMessage
from pipeline.cluster.signals import PREEMPTION_SIGNALS
from pipeline.core.deadlines import DEADLINES
from pipeline.core.io.formatting import plural
from pipeline.core.named_directory import OUTPUT_DIR
from pipeline.core.resume_rule import ADVICE, CHECKPOINT_DIRECTORY, KEPT_FOR_ADVICE, LAST_SAVE, Save
from pipeline.core.system_calls import current_umask

START_S = 60.0  # time for all processes to start, unless --timeout is given
STOP_S = DEADLINES.terminate_s + 1.5  # time from "stop" to "kill"; the agents' own SIGKILL comes first
KILL_S = 1.0  # time from "kill" to the launcher's exit
LEAVE_S = 0.5  # time for mpirun or ssh to exit after its agents, unless their host is unreachable
FINISH_S = 10.0  # time for mpirun to exit after its processes have
EXIT_S = 5.0  # time for the workers to exit by themselves after they have saved on a signal
SIGNALS = (signal.SIGINT, signal.SIGHUP, *PREEMPTION_SIGNALS)
End = RootCause | TooFewPipelines | Signalled | None  # why a job ends; None is success


class Job:
    """Supervisor of one attempt: feeds events to `SupervisorState` and carries out its actions.

    Args:
        mpirun: None for plain processes.
        folder: the job's private temporary directory.
        has_threads: whether an earlier attempt has left the launcher with other threads.
        members: under --replan, the hosts whose services start the agents.
        saves: the checkpoints of the earlier attempts; None for the first attempt.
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
        has_threads: bool = False,
        members: Members | None = None,
        saves: SavedProgress | None = None,
    ) -> None:
        self.plan = plan
        self.console = console
        self.rules = rules
        self.members = members
        self._has_threads = has_threads
        self.key = secrets.token_bytes(32)
        base_message = start_message(plan, routes, {} if mpirun is None else mpi_environment())
        ignored = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        coordinator = next(helper for helper in plan.helpers if helper.name == COORDINATOR)
        journal = folder / COORDINATOR if coordinator.host in routes.here else REMOTE_TMP / f"{folder.name}.coordinator"

        def start(ranks: Sequence[int], incarnation: int) -> ControlMessage:
            if members is not None:  # each host has its own command and environment
                return {"type": "start", "processes": [{"rank": rank} for rank in ranks]}
            message = {**base_message(ranks, incarnation), "ignored": ignored, "may_outlive_launcher": True}
            message["umask"] = current_umask()
            if ranks[0] == coordinator.rank:
                message |= {"env": {**message["env"], JOURNAL_VARIABLE: str(journal)}, "remove_at_end": str(journal)}
            return message

        self.control = ControlServer(
            self.key, local_only=routes.local_only, lost_s=plan.lost_s, start=start, deliver=self.deliver
        )
        self.launch_commands = LaunchCommands(plan, routes, mpirun, self.control.port, folder)
        self.events: SimpleQueue[JobEvent | LaunchEnded] = SimpleQueue()
        ranks = [[process.rank for process in pipeline] for pipeline in plan.pipelines()]
        self.job_state = SupervisorState.of(
            ranks,
            helpers=plan.helpers,
            rules=rules,
            default_min_replicas=plan.default_min_replicas,
            server_copies=plan.server_copies,
        )
        console.on_broken = self._on_broken_pipe
        self.running: list[Launched] = []
        self.connected: set[tuple[int, int]] = set()  # (rank, incarnation) pairs whose agents are connected
        self.ended: list[LaunchEnded] = []  # handled once their agents have disconnected
        self.started_helpers: set[int] = set()  # ranks of helpers that were started
        self.stopping = False
        self._program = ""  # digest of the program that was last started, if the job may be tried again
        self.fallback_status = 1  # exit status for a failure that has none
        self._earlier_saves = saves
        self._recovery = ""  # as published under RECOVERY_IN_OUT
        self._exports: dict[int, tuple[float, float]] = {}  # rank -> when its export is overdue, and after how long
        self.saves = saves or SavedProgress()
        if self.saves.last is not None:
            self.control.publish(LAST_SAVE, self.saves.last.to_json())
        self.signalled: Signalled | None = None  # the first signal, even if it came while the job was stopping
        self.monitor = CoordinatorMonitor(self.control, coordinator.rank, self.events.put)
        self._stragglers = StragglerWatch(plan.processes, self.control.poller, lambda *advice: console.advise(*advice))
        self._standstill = StandstillWatch(self.control.poller, self.events.put)
        self.grace = GracePeriod(self.control, lambda line: console.note(line))
        if plan.program_rank is not None:
            self.grace = ProgramGracePeriod(self.control, console.note, plan)
        elif plan.is_ddp:
            self.grace = DdpGracePeriod(self.control, console.note, plan)

    @property
    def _coordinator(self) -> HelperState:
        return next(state for state in self.job_state.helpers if state.helper.name == COORDINATOR)

    @property
    def checkpoint(self) -> str | None:
        """The path of the last checkpoint that the workers have reported."""
        return None if self.saves.last is None else self.saves.last.path

    @property
    def has_progressed(self) -> bool:
        """Whether this attempt has reported a checkpoint at a later step than any earlier checkpoint."""
        return self.saves.advances > (self._earlier_saves or SavedProgress()).advances

    @property
    def report(self) -> JobReport:
        """A `JobReport` that describes the failures so far."""
        return JobReport(self.plan, self.job_state, self._coordinator, self.console.tail)

    def deliver(self, event: JobEvent) -> None:
        """Accept an event from the control server. Thread-safe."""
        if isinstance(event, RankOutput):
            self.console.output(event)
        elif isinstance(event, ProgressUpdate):
            self.console.progress(event)
        elif isinstance(event, Published) and event.key == STEP:
            self.console.journal.reach(int(event.value))
            self._standstill.stepped(int(event.value))
        else:
            if isinstance(event, Exited):
                self.console.exited(event.rank)
            self.events.put(event)

    def _on_broken_pipe(self) -> None:
        if not self.stopping:
            self.events.put(Signalled(signal.SIGPIPE))

    def start(self) -> None:
        """Start the workers and the helpers that are not on demand.

        Call it on the main thread; for the first start before any other thread exists, as `die_with_parent` requires.
        """
        self._restore_files()
        self._look_for_edits()
        helpers = [helper for helper in self.plan.helpers if not helper.role.on_demand]
        for launch in [*self.launch_commands.first(), *map(self._register_helper, helpers)]:
            if self._has_threads:
                self._spawn(launch, tied(launch.argv, launch.death_signal), None)
            else:
                self._spawn(launch, launch.argv, partial(die_with_parent, launch.death_signal))

    def _look_for_edits(self) -> None:
        if self.rules.max_restarts or self.members is not None:
            self._program = program_digest(self.plan)
            is_edited = self.console.journal.trained_program not in ("", self._program)
            self.job_state = replace(self.job_state, is_edited=is_edited)

    def _register_helper(self, helper: Helper) -> LaunchCommand:
        self.started_helpers.add(helper.rank)
        self.console.add(helper)
        return self.launch_commands.helper(helper, 0)

    def _start_more(self, *more: LaunchCommand) -> None:
        """Start launch commands once the launcher has threads. Call it on the main thread, to which they are tied."""
        self._restore_files()
        for launch in more:
            running = self._spawn(launch, tied(launch.argv, launch.death_signal), None)
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()

    def _restore_files(self) -> None:
        if self.members is None:
            with contextlib.suppress(OSError):  # ssh then says what is missing
                self.launch_commands.restore_files()

    def _spawn(self, launch: LaunchCommand, argv: Sequence[str], preexec: Callable[[], None] | None) -> Launched:
        if self.members is not None:
            self.running.append(self.members.launch(launch, self.plan, self.control, self.key))
            return self.running[-1]
        stdin = None if self._runs_program(launch) else subprocess.DEVNULL
        process = subprocess.Popen(
            argv,
            env=environment(os.environ, self.key.hex()),
            stdin=subprocess.PIPE if launch.key_on_stdin else stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # so that Ctrl-C reaches the launcher alone
            preexec_fn=preexec,
        )
        running = LaunchedProcess(launch, process)
        self.running.append(running)
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # the command's exit status will show the failure
                process.stdin.write(f"{self.key.hex()}\n".encode())
                process.stdin.flush()
        return running

    def _runs_program(self, launch: LaunchCommand) -> bool:
        """Whether a launch command gets the launcher's standard input. mpirun would pass it to the wrong rank."""
        return self.plan.program_rank in launch.ranks and self.launch_commands.mpirun is None

    def view(self, seconds: float) -> JobView:
        """Poll the workers, and return what `heturun top` shows of a job that has run for `seconds`. Thread-safe."""
        replies = self.control.poller.poll()
        bar = self.console.bar
        view = build_view(
            self.plan.processes,
            self.job_state,
            replies,
            now=time.monotonic(),
            command=shown(self.plan.command),
            seconds=seconds,
            progress="" if bar is None else f"{bar.text}, {bar.done}/{bar.total}",
        )
        return with_journal(view, self.console.journal, now=time.time())

    def run_to_end(self) -> End:
        """Supervise the job until all its processes have ended, and return why they ended."""
        self.console.journal.file.start()
        hosts = ", ".join(node.host for node in self.plan.nodes)
        self.console.journal.add(Topic.START, f"{plural(len(self.plan.processes), 'worker')} on {hosts}")
        for running in self.running:
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()
            if isinstance(running, LaunchedProcess) and running.process.stdin and self._runs_program(running.launch):
                threading.Thread(target=forward_input, args=(running.process.stdin,), daemon=True).start()
        self.control.serve()
        self._standstill.start()
        end = self._end_grace_period(self._supervise())
        if end is None:
            self.stopping = True
            self.control.broadcast_stop("stop")  # only helpers are left
            self._until(lambda: all(self._is_lost(running) for running in self._alive()), FINISH_S)
        else:
            self._stop()
        self.kill_all()
        return end

    def _end_grace_period(self, end: End) -> End:
        """Return the reason for ending the job: after a pre-emption it is the signal, whatever else has happened."""
        grace = self.grace
        if isinstance(grace, ProgramGracePeriod):
            if grace.is_overdue(time.monotonic()):
                self.console.note(
                    "the grace period expired before the program exited; raise --grace to allow more time"
                )
            return end
        losses = self.job_state.losses
        if isinstance(end, TooFewPipelines) and grace.number is None and self.checkpoint is not None and losses:
            number = (losses[-1].verdict.exited or 0) - 128  # the workers do not know heturun's --min-replicas
            grace.number = number if number in PREEMPTION_SIGNALS else None
        is_second_ctrl_c = end == Signalled(signal.SIGINT) and grace.verdict(time.monotonic()) != end
        if grace.number is None or is_second_ctrl_c:
            return end
        if isinstance(grace, DdpGracePeriod):  # one rank may still be saving when the signal has ended another
            assert grace.deadline is not None
            self._until(lambda: self.job_state.closed, grace.deadline - time.monotonic())
            if not self.job_state.closed and time.monotonic() >= grace.deadline:
                self.console.note(
                    "the grace period expired before the program exited; raise --grace to allow more time"
                )
            return Signalled(grace.number)
        if isinstance(end, RootCause | TooFewPipelines):
            verdict = end.first if isinstance(end, TooFewPipelines) else end
            self.console.note(self.report.describe(verdict), topic=Topic.FAULT)
        elif grace.finished:
            self._until(lambda: self.job_state.closed, EXIT_S)
        elif end is not None:
            self.console.note(
                "the grace period expired before the checkpoint was written; raise --grace to allow more time"
            )
        self.console.note(self._last_save())
        return Signalled(grace.number)

    def _last_save(self) -> str:
        return f"last checkpoint: {self.checkpoint or self._recovery or 'none was written'}"

    def _watch(self, running: Launched) -> None:
        """Collect a launch command's output, which is shown only if it fails, and emit an event when it exits."""
        self.events.put(LaunchEnded(running, running.wait()))

    def _supervise(self) -> End:
        """Run the event loop; return the reason for ending the job, or None on success."""
        deadline = time.monotonic() + self.rules.start_s
        while True:
            now = time.monotonic()
            if (interrupted := self._interruption(now)) is not None:
                return interrupted
            self.job_state, orders = self.job_state.orders(now, self.console.tail)
            for action in orders:
                self._execute(action)
            self.monitor.check(self._coordinator, now)
            if self.job_state.saves_without_server:
                self.monitor.release_workers("a parameter server is lost, and no other server has its weights")
            verdict = self.job_state.verdict(now)
            if isinstance(verdict, RootCause):
                return self.job_state.with_hang(verdict, now, self.console.tail)
            if verdict is not None:
                return verdict
            if self.job_state.over:
                return None
            if self.job_state.missing and now >= deadline:
                return self._start_timeout()
            signalled = self._handle_next_event(self._wake_time(now, deadline))
            if signalled is not None:
                return signalled

    def _interruption(self, now: float) -> Signalled | None:
        """Return the signal on which the job ends although nothing has failed, if that is due."""
        return self.grace.verdict(now)

    def _wake_time(self, now: float, deadline: float) -> float | None:
        """Return when the event loop must wake up even without an event."""
        times = [self.grace.deadline, self.job_state.next_deadline(now), deadline if self.job_state.missing else None]
        times += [due_at for due_at, _ in self._exports.values()]
        known = [when for when in (*times, self.monitor.deadline) if when is not None and when < inf]
        return min(known) if known else None

    def _handle_next_event(self, until: float | None) -> Signalled | None:
        """Wait for one event, at the latest until `until`, and handle it. A signal is returned instead."""
        wait_s = None if until is None else max(0.0, until - time.monotonic())
        try:
            event = self.events.get(timeout=wait_s)
        except Empty:
            self._fail_overdue_exports()
            return None
        if isinstance(event, Signalled):
            self.signalled = self.signalled or event
            if not self.grace.absorbs(event.number, time.monotonic(), stopping=self.stopping):
                return event
            self.job_state = replace(self.job_state, stopped=True)  # no pipeline is restarted any more
            return None
        if isinstance(event, LaunchEnded):
            self.ended.append(event)
        else:
            self._handle_event(event)
        self._handle_launch_exits()
        return None

    def _fail_overdue_exports(self) -> None:
        for rank, (due_at, allowed_s) in list(self._exports.items()):
            if time.monotonic() >= due_at:
                del self._exports[rank]
                text = (
                    f"TimeoutError: the export has not finished within {allowed_s:.0f} s, since the process is frozen "
                    "or its disk hangs; if it is only slow, raise --timeout"
                )
                incarnation = max((number for of_rank, number in self.connected if of_rank == rank), default=0)
                self._handle_event(Failed(rank, text, secondary=False, incarnation=incarnation, status=1))

    def _handle_event(self, event: JobEvent) -> None:
        self.grace.observe(event)
        self._stragglers.observe(event)
        if self.members is not None:
            self.members.observe(event, self.plan)
        if isinstance(event, AgentJoined):
            self.connected.update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Lost):
            self.connected.difference_update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Published) and event.key == LAST_SAVE:
            self._note_save(Save.from_json(event.value))
        elif isinstance(event, Published) and event.key == RECOVERY_IN_OUT:
            self._recovery = event.value
        elif isinstance(event, Published) and event.key == EXPORTING and event.value:
            self._exports[event.rank] = time.monotonic() + float(event.value), float(event.value)
        elif isinstance(event, Exited) or (isinstance(event, Published) and event.key == EXPORTING):
            self._exports.pop(event.rank, None)
        elif isinstance(event, Published) and event.key == OWN_LOOP:
            self.job_state = replace(self.job_state, has_own_loop=True)
        elif isinstance(event, KeyRequested) and not self.stopping:
            roles = [helper.role for helper in self.plan.helpers if helper.name == event.key]
            unstarted = [helper for helper in self.plan.helpers if helper.rank not in self.started_helpers]
            wanted = [helper for helper in unstarted if helper.role in roles]
            self._start_more(*map(self._register_helper, wanted))
        self.monitor.handle(event, self._coordinator, time.monotonic())
        before = self.job_state
        self.job_state = self.job_state.after(event, time.monotonic())
        if isinstance(event, Published):
            self._write_journal(event, before)
        elif isinstance(event, HangReport) and not self.stopping:
            self._print_hang_report(event)

    def _note_save(self, save: Save) -> None:
        advances = self.saves.advances
        self.saves = self.saves.after(save, is_restart=self._earlier_saves is not None)
        if self.saves.advances > advances:
            self.job_state = replace(self.job_state, recovery=self.job_state.recovery.without_timeouts())

    def _print_hang_report(self, report: HangReport) -> None:
        if report.rank is not None:  # the failure that follows names the cause
            self.console.note(*format_hang_report(report, self.plan.processes))
        elif report.still_s is not None and self.grace.number is None:
            hang = diagnose(report.statuses)
            limit = "for a multiple of its --timeout" if hang.users_code else "until its --timeout"
            advice = f"warning: {self.report.describe_hang(hang)}; the job keeps waiting, {limit}"
            self.console.note(*format_hang_report(report, self.plan.processes), advice)

    def _write_journal(self, event: Published, before: SupervisorState) -> None:
        """Record a worker's report in the journal. It is not printed, since the worker has printed it."""
        journal = self.console.journal
        if event.key == CHECKPOINT_DIRECTORY and self._is_checkpoint_option(event.value):
            journal.file.use_checkpoints()
        elif event.key == OUTPUT_DIR and journal.file.output_dir is None:
            journal.file.output_dir = Path(event.value)
        elif event.key == LAST_SAVE:
            save = Save.from_json(event.value)
            if save.is_resumed:
                journal.add_resume(save.path)
            else:
                journal.add(Topic.SAVE, save.path)
        elif event.key == ADVICE:
            journal.advice.append(event.value)
            journal.add_output(Topic.WARNING, event.value, where=self.plan.who(event.rank).where)
        elif event.key in (SERVER_LOST, SERVER_RETURNED):
            servers = [str(helper) for helper in self.plan.helpers if helper.name == event.value]
            for server in servers:
                if event.key == SERVER_LOST:
                    journal.add(Topic.FAULT, f"{server} is lost", part=server)
                else:
                    journal.add(Topic.NOTE, f"{server} is back", part=server)
        elif event.key == FIRST_STEP:
            journal.file.settle()
            if before.began_at is None and self.job_state.began_at is not None:
                journal.add_training("the first step is done", program=self._program)
            for old, new in zip(before.pipelines, self.job_state.pipelines, strict=True):
                if new.incarnation and old.began_at != new.began_at:
                    part = self._part(new.number)
                    journal.add_training(f"{part} trains again", program=self._program, part=part)

    def _is_checkpoint_option(self, directory: str) -> bool:
        given = self.plan.options.checkpoint
        return given is not None and Path(given) == Path(directory)

    def _part(self, pipeline: int) -> str:
        """Return the name of one of the supervisor's pipelines."""
        return f"pipeline {self.plan.pipelines()[pipeline][0].pipeline}"

    def _handle_launch_exits(self) -> None:
        """Handle the exits of launch commands whose agents have disconnected.

        Until then, events may be unread, for example because the launcher was suspended.
        """
        for event in list(self.ended):
            launch = event.running.launch
            if not any((rank, launch.incarnation) in self.connected for rank in launch.ranks):
                self.ended.remove(event)
                self.job_state = self.job_state.after(self._launch_failure(event), time.monotonic())
                if launch.incarnation:  # the pipes of endless retries would use up the launcher's descriptors
                    self.running.remove(event.running)
                    event.running.close()

    def _execute(self, action: SupervisorAction) -> None:
        """Carry out one action of the elastic policy."""
        if isinstance(action, RestartHelper):
            self._restart_helper(action)
            return
        if isinstance(action, DropServer):
            line = f"{self.report.describe(action.verdict)}; the job continues with other servers' copies of its shards"
            self.console.note(line, topic=Topic.FAULT, part=str(self.plan.who(action.rank)))
            return
        pipeline = self.plan.pipelines()[action.pipeline]
        number = pipeline[0].pipeline
        ranks = [process.rank for process in pipeline]
        if isinstance(action, NotifyHelpers):
            notice = {"type": "lost", "pipeline": number, "incarnation": action.incarnation, "message": action.message}
            self.monitor.remember(notice)
            self.console.journal.known_losses[number] = action.message
            for helper in self.plan.helpers:
                self.control.push(helper.rank, notice)
        elif isinstance(action, AbandonPipeline):
            if not action.is_repeat:
                is_failed_try = action.incarnation > 0 and self.job_state.record_of(action.pipeline).is_free
                self.console.note(
                    self.report.lost_pipeline(action, replans=self.members is not None),
                    topic=Topic.WAIT if is_failed_try else Topic.FAULT,
                    part=self._part(action.pipeline),
                    cause=self.report.describe(action.verdict),
                )
            self.control.abandon(ranks, action.incarnation)
            self._terminate(lambda launch: bool(self.job_state.unstarted(launch.ranks, launch.incarnation)), ranks)
        elif isinstance(action, CleanUpPipeline):
            self._terminate(lambda launch: not self.job_state.open(launch.ranks, launch.incarnation), ranks)
        else:
            record = self.job_state.record_of(action.pipeline)
            if not record.is_free:
                times = f"{record.restarts} of {self.rules.max_restarts} restarts"
                part = self._part(action.pipeline)
                self.console.note(f"{part} starts again ({times})", topic=Topic.RESTART, part=part)
            self.console.forget_tails(ranks)
            self._look_for_edits()
            self._start_more(*self.launch_commands.again(pipeline, action.incarnation))

    def _restart_helper(self, action: RestartHelper) -> None:
        helper = next(helper for helper in self.plan.helpers if helper.rank == action.rank)
        times = f"{action.incarnation} of {helper.role.restarts or self.rules.max_restarts} restarts"
        remedy = "a new one takes over" if helper.role.replacements else f"it starts again ({times})"
        topic = Topic.TAKEOVER if helper.role.replacements else Topic.RESTART
        self.console.note(f"{self.report.describe(action.verdict)}; {remedy}", topic=topic, part=str(helper))
        self._start_more(self.launch_commands.helper(helper, action.incarnation))

    def _terminate(self, condition: Callable[[LaunchCommand], bool], ranks: Sequence[int]) -> None:
        """Terminate launch commands of `ranks` that meet `condition`; they may be stuck on a dead host."""
        for running in self._alive():
            if set(running.launch.ranks) & set(ranks) and condition(running.launch):
                running.signal(signal.SIGTERM)

    def _launch_failure(self, ended: LaunchEnded) -> JobEvent:
        """Turn the exit of a launch command into a `Lost` event for its unfinished ranks, with its output as the error.

        If an external signal killed the command, that is the cause for all its ranks, even for ranks that their agents
        then stopped.
        """
        launch = ended.running.launch
        lines = ssh_errors_last(ended.running.output)
        status = _shell_status(ended.status)
        killed = ended.status < 0 and not ended.running.signalled
        ranks = launch.ranks if killed else self.job_state.open(launch.ranks, launch.incarnation)
        unstarted = self.job_state.unstarted(ranks, launch.incarnation)
        when = "before its processes had started" if unstarted else "before its processes did"
        first = f"{launch.name} {describe_exit(status)} {when}"
        is_restart = self.job_state.is_restart or launch.incarnation > 0
        if lines and unstarted and not killed and not is_restart:
            lines[-1] = self._with_remedy(lines, ranks)
        if lines and self.job_state.elastic is not None:  # one line suffices, since the job continues
            first = f"{first}: {lines[-1]}"
            lines = []
        text = "\n".join([f"{first}:", *lines] if lines else [first])
        return Lost(ranks, text, launch.incarnation, status if killed else None)

    def _with_remedy(self, lines: Sequence[str], ranks: Sequence[int]) -> str:
        """Return the last line of an error about a host of `ranks`, with any known remedy; the status is then 2."""
        message = lines[-1]
        hosts = [self.plan.who(rank).host for rank in ranks]
        about = next((host for host in hosts if re.search(rf"\b{re.escape(host)}\b", message)), hosts[0])
        remedy = hint_for(message, self.plan.node(about), output="\n".join(lines))
        if remedy is None:
            return message
        self.fallback_status = USER_STATUS
        return f"{message.rstrip('.')}; {remedy}"

    def _start_timeout(self) -> RootCause:
        missing = [str(self.plan.who(rank)) for rank in self.job_state.missing]
        named = ", ".join(missing[:4]) + (f" and {len(missing) - 4} more" if len(missing) > 4 else "")
        first = (
            f"not started within {self.rules.start_s:g} s: {named}; "
            "check those hosts, or allow more time with --timeout"
        )
        late = [running for running in self.running if set(running.launch.ranks) & set(self.job_state.missing)]
        lines = [f"{running.launch.name}: {line}" for running in late for line in ssh_errors_last(running.output)]
        return RootCause(self.job_state.missing[0], None, "\n".join([*lines, first]))

    def _alive(self) -> list[Launched]:
        return [running for running in self.running if running.is_alive()]

    def _stop(self) -> None:
        """Ask all processes to stop; return when they have, after `STOP_S`, or on a second signal."""
        self.stopping = True
        self.control.broadcast_stop("stop")
        for running in self._alive():
            if self.job_state.unstarted(running.launch.ranks, running.launch.incarnation):
                running.signal(signal.SIGTERM)  # the command may still be connecting
        if self._until(lambda: self.job_state.closed and not self.control.has_agents(), STOP_S):
            self._until(self._ended, LEAVE_S)

    def kill_all(self) -> None:
        """Kill whatever is still running. Idempotent."""
        self.stopping = True
        self._stragglers.close()
        self._standstill.close()
        if not self._ended():
            self.control.broadcast_stop("kill")
            for running in self._alive():
                running.signal(signal.SIGTERM)
            self._until(self._ended, KILL_S)
        for running in self._alive():
            running.kill()
        self.control.close()

    def _is_lost(self, running: Launched) -> bool:
        """Return whether a launch command belongs to a lost pipeline; its host may be down, so it is not waited for."""
        return self.job_state.has_lost(running.launch.ranks, running.launch.incarnation)

    def _ended(self) -> bool:
        """Return whether nothing runs on any host; an agent disconnects once all its processes have exited."""
        return not self._alive() and not self.control.has_agents()

    def _until(self, done: Callable[[], bool], within_s: float) -> bool:
        """Handle events until `done()`, the timeout or a signal; return `done()`."""
        deadline = time.monotonic() + within_s
        while not done() and time.monotonic() < deadline:
            if self._handle_next_event(deadline) is not None:
                break
        return done()

    def conclude(self, end: End, *, summary: Sequence[str] = (), closing: Sequence[str] = ()) -> int:
        """Print `summary`, the final message and, after an error, `closing`; return the exit status."""
        journal = self.console.journal
        summary = [*repeated_advice(journal), *summary]
        if end is None:
            losses = describe_losses(journal.about_parts())
            outcome = "the job succeeded"
            if losses:
                outcome += f", but lost {losses}"
                summary.append(f"heturun: {outcome}")
            journal.end(0, outcome)
            self.console.finish(*summary, give_up=self._interrupted)
            return 128 + signal.SIGPIPE if self.console.broken else 0
        if isinstance(end, Signalled):
            outcome = f"ended by {signal.Signals(end.number).name}"
            journal.end(128 + end.number, outcome)
            self.console.finish(*summary, f"heturun: {outcome}", idle_s=LEAVE_S, give_up=self._interrupted)
            return 128 + end.number

        verdict = end.first if isinstance(end, TooFewPipelines) else end
        status = verdict.exited or self.fallback_status
        if isinstance(end, TooFewPipelines) and end.left:
            status = 1
        if isinstance(end, RootCause) and isinstance(self.plan.who(end.rank), Helper):
            status = 1
        closing = closing or self.report.closing_lines(end, self._last_save())
        journal.add(Topic.FAULT, self.report.describe(verdict))
        journal.end(status, closing[-1].removeprefix("heturun: ") if closing else "the job has failed")
        self.console.finish(*summary, *self.report.failure(verdict), *closing, give_up=self._interrupted)
        return status

    def give_up(self, end: RootCause | TooFewPipelines, why: str, *, summary: Sequence[str] = ()) -> int:
        """Conclude a job that the recovery policy does not try again, for the reason `why`."""
        verdict = end.first if isinstance(end, TooFewPipelines) else end
        return self.conclude(end, summary=summary, closing=[self.report.giving_up(verdict, why, self._last_save())])

    def _interrupted(self) -> bool:
        """Return whether a signal has arrived since the job ended, discarding all other events."""
        with contextlib.suppress(Empty):
            while True:
                event = self.events.get(timeout=0)
                if isinstance(event, Signalled) and not self.grace.absorbs(event.number, 0.0, stopping=True):
                    return True
        return False


def open_journal(plan: ProcessPlan, *, log_dir: Path | None, is_unattended: bool, may_adopt: bool = False) -> Journal:
    """Return the journal of a job. A job that may be restarted or replanned gets a file even without --checkpoint.

    Args:
        may_adopt: whether this launcher may take over the job of a launcher that is still running.

    Raises:
        UserError: another launcher of this host runs the same command.
    """
    options = plan.options
    checkpoints = None
    if options.checkpoint:
        checkpoints = Path(plan.directory, options.checkpoint)
    out = None
    if is_unattended:
        out = Path(plan.directory, options.outputs.get("--out", "out"))
    command = shlex.join(plan.command)
    file = JournalFile(checkpoints, log_dir, out)
    if checkpoints is not None and not may_adopt:
        check_no_twin(file, checkpoints, command)
    return Journal(command, file)


def repeated_advice(journal: Journal) -> list[str]:
    """Return the warnings whose checkpoints are still kept: the first and the latest."""
    later = journal.advice[1:]
    return [f"heturun: {line}" for line in [*journal.advice[:1], *later[1 - KEPT_FOR_ADVICE :]]]


def fault_policy(min_replicas: int | None, max_restarts: int, timeout_s: float | None) -> FaultPolicy:
    """Return the `FaultPolicy` for these options of the launcher."""
    rules = FaultPolicy(min_replicas, max_restarts, START_S if timeout_s is None else timeout_s)
    return rules._replace(stop_s=timeout_s or rules.stop_s)


def _shell_status(status: int) -> int:
    """Convert a Popen status to a shell's: 128 + number for a signal."""
    return 128 - status if status < 0 else status
