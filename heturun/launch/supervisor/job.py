"""The supervisor's event loop: starts a job, reacts to its events and always shuts it down.

    start ──► events ──► success, failure or signal ──► "stop" to all agents ──► (STOP_S) "kill" ──► final message
               │  ▲
               └──┘  actions of `elastic_policy`: abandon or restart a pipeline; start helpers on demand

A job that is not elastic and saves checkpoints is started again after a failure, up to --max-restarts times.
The first Ctrl-C stops the job; a second one kills it at once. SIGTERM, SIGUSR1 and a closed terminal or pipe first let
a job that writes checkpoints save one (`grace_period`).
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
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
    choose,
    environment,
    find_routes,
    start_message,
    tied,
)
from heturun.launch.backends.mpi import Mpirun, ssh_errors_last
from heturun.launch.backends.mpi import environment as mpi_environment
from heturun.launch.console import Console
from heturun.launch.error_hints import hint_for
from heturun.launch.events import (
    AgentJoined,
    HangReport,
    JobEvent,
    KeyRequested,
    Lost,
    ProgressUpdate,
    Published,
    RankOutput,
    Signalled,
)
from heturun.launch.process_plan import ProcessPlan
from heturun.launch.roles import Helper
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.coordinator_monitor import CoordinatorMonitor
from heturun.launch.supervisor.elastic_policy import (
    AbandonPipeline,
    CleanUpPipeline,
    DropServer,
    FaultPolicy,
    HelperState,
    NotifyHelpers,
    PipelineLoss,
    RestartHelper,
    SupervisorAction,
    SupervisorState,
    TooFewPipelines,
)
from heturun.launch.supervisor.grace_period import GracePeriod
from heturun.launch.supervisor.hang_report import format_hang_report
from heturun.launch.supervisor.job_view import JobView, build_view
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.status_server import StatusServer
from heturun.replan.members import Members
from pipeline.cluster.channel import ControlMessage
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.cluster.launcher_client import COORDINATOR, JOURNAL_VARIABLE
from pipeline.cluster.signals import PREEMPTION_SIGNALS
from pipeline.core import job_restart

START_S = 60.0  # for all processes to start, unless --timeout is given
STOP_S = 3.5  # from "stop" to "kill"; agents themselves send SIGKILL 2 s after SIGTERM
KILL_S = 1.0  # from "kill" to the launcher's exit
LEAVE_S = 0.5  # for mpirun or ssh to exit after its agents, unless their host is unreachable
FINISH_S = 10.0  # for mpirun to end after its processes did
CHECKPOINT = "last checkpoint"  # key under which the workers publish the latest checkpoint's path
EXIT_S = 5.0  # for the workers to exit by themselves after they have saved on a signal
SIGNALS = (signal.SIGINT, signal.SIGHUP, *PREEMPTION_SIGNALS)
End = RootCause | TooFewPipelines | Signalled | None  # why a job ends; None is success


class Job:
    """Supervisor of one job: feeds events to `SupervisorState` and carries out its actions.

    Args:
        mpirun: None for plain processes.
        folder: the job's private temporary directory.
        previous: the failed job that this one restarts.
        members: under --replan, the hosts whose services start the agents.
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
        previous: Job | None = None,
        members: Members | None = None,
    ) -> None:
        self.plan, self.console, self.rules, self.members = plan, console, rules, members
        self.key = secrets.token_bytes(32)
        base_message = start_message(plan, routes, {} if mpirun is None else mpi_environment())
        ignored = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
        coordinator = next(helper for helper in plan.helpers if helper.name == COORDINATOR)
        journal = folder / COORDINATOR if coordinator.host in routes.here else REMOTE_TMP / f"{folder.name}.coordinator"

        def start(ranks: Sequence[int], incarnation: int) -> ControlMessage:
            if members is not None:  # each host has its own command and environment
                return {"type": "start", "processes": [{"rank": rank} for rank in ranks]}
            message = {**base_message(ranks, incarnation), "ignored": ignored}
            if previous is not None:
                message["env"] = {**message["env"], job_restart.VARIABLE: json.dumps(previous.directories)}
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
        self.fallback_status = 1  # exit status for a failure that has none
        self.checkpoint: str | None = None if previous is None else previous.checkpoint
        self.directories: dict[str, bool] = {} if previous is None else dict(previous.directories)  # see `job_restart`
        self.restarts: int = 0 if previous is None else previous.restarts + 1
        self.signalled: Signalled | None = None  # the first signal, even if it came while the job was stopping
        self.monitor = CoordinatorMonitor(self.control, coordinator.rank, self.events.put)
        self.grace = GracePeriod(self.control, lambda line: console.note(line))

    @property
    def _coordinator(self) -> HelperState:
        return next(state for state in self.job_state.helpers if state.helper.name == COORDINATOR)

    def deliver(self, event: JobEvent) -> None:
        """Accept an event from the control server. Thread-safe."""
        if isinstance(event, RankOutput):
            self.console.output(event)
        elif isinstance(event, ProgressUpdate):
            self.console.progress(event)
        else:
            self.events.put(event)

    def _on_broken_pipe(self) -> None:
        if not self.stopping:
            self.events.put(Signalled(signal.SIGPIPE))

    def start(self) -> None:
        """Start the workers and the helpers that are not on demand.

        Call it on the main thread; for the first start before any other thread exists, as `die_with_parent` requires.
        """
        helpers = [helper for helper in self.plan.helpers if not helper.role.on_demand]
        for launch in [*self.launch_commands.first(), *map(self._register_helper, helpers)]:
            if self.restarts:
                self._spawn(launch, tied(launch.argv), None)
            else:
                self._spawn(launch, launch.argv, die_with_parent)

    def _register_helper(self, helper: Helper) -> LaunchCommand:
        self.started_helpers.add(helper.rank)
        self.console.add(helper)
        return self.launch_commands.helper(helper, 0)

    def _start_more(self, *more: LaunchCommand) -> None:
        """Start launch commands once the launcher has threads. Call it on the main thread, to which they are tied."""
        for launch in more:
            running = self._spawn(launch, tied(launch.argv), None)
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()

    def _spawn(self, launch: LaunchCommand, argv: Sequence[str], preexec: Callable[[], None] | None) -> Launched:
        if self.members is not None:
            routes = self.launch_commands.routes
            self.running.append(self.members.launch(launch, self.plan, routes, self.control.port, self.key))
            return self.running[-1]
        process = subprocess.Popen(
            argv,
            env=environment(os.environ, self.key.hex()),
            stdin=subprocess.PIPE if launch.key_on_stdin else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # so that Ctrl-C reaches the launcher alone
            preexec_fn=preexec,
        )
        running = LaunchedProcess(launch, process)
        self.running.append(running)
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # its exit status will show the failure
                process.stdin.write(f"{self.key.hex()}\n".encode())
                process.stdin.flush()
        return running

    def view(self, seconds: float) -> JobView:
        """Poll the workers, and return what `heturun top` shows of a job that has run for `seconds`. Thread-safe."""
        replies, now, bar = self.control.poller.poll(), time.monotonic(), self.console.bar
        return build_view(
            self.plan.processes,
            self.job_state,
            replies,
            now=now,
            command=shlex.join(self.plan.command),
            seconds=seconds,
            progress="" if bar is None else f"{bar.text}, {bar.done} of {bar.total} batches",
            notes=list(self.console.notes),
        )

    def run_to_end(self) -> End:
        """Supervise the job until all its processes have ended, and return why they have."""
        for running in self.running:
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()
        self.control.serve()
        end = self._end_grace_period(self._supervise())
        if end is None:
            self.stopping = True
            self.control.broadcast_stop("stop")  # only helpers are left
            self._until(lambda: all(self._is_lost(running) for running in self._alive()), FINISH_S)
        else:
            self._stop()
        self.kill_all()
        return end

    def run(self) -> int | None:
        """Supervise the job until it ends; return the exit status, or None if the whole job is to start again."""
        end = self.run_to_end()
        if not isinstance(end, RootCause) or not self._may_restart(end):
            return self.conclude(end)
        if self.signalled is not None:
            return self.conclude(self.signalled)
        origin = "the beginning" if self.checkpoint is None else self.checkpoint
        times = f"{self.restarts + 1} of {self.rules.max_restarts} restarts"
        self.console.note(f"{self.describe(end)}; the job starts again from {origin} ({times})")
        return None

    def _may_restart(self, cause: RootCause) -> bool:
        """Return whether the job may start again: it is not elastic, saves checkpoints, and had no usage error."""
        usage_error = USER_STATUS in (cause.exited, self.fallback_status)
        if self.restarts >= self.rules.max_restarts or self.started_helpers or usage_error:
            return False
        saves = bool(self.directories) or self.plan.options.checkpoint is not None
        if not saves and self.plan.default_min_replicas is None:
            self.console.note("--max-restarts: the job is not restarted, since it has no --checkpoint to resume from")
        return saves

    def _end_grace_period(self, end: End) -> End:
        """Return the reason for ending the job: after a pre-emption it is the signal, whatever else has happened."""
        grace, losses = self.grace, self.job_state.losses
        if isinstance(end, TooFewPipelines) and grace.number is None and self.checkpoint is not None and losses:
            number = (losses[-1].verdict.exited or 0) - 128  # the workers do not know heturun's --min-replicas
            grace.number = number if number in PREEMPTION_SIGNALS else None
        if grace.number is None or end == Signalled(signal.SIGINT):
            return end
        if isinstance(end, RootCause | TooFewPipelines):
            self.console.note(self.describe(end.first if isinstance(end, TooFewPipelines) else end))
        elif grace.finished:
            self._until(lambda: self.job_state.closed, EXIT_S)
        elif end is not None:
            self.console.note("the grace period has ended before the checkpoint was written; --grace S gives more time")
        self.console.note(self._last_save())
        return Signalled(grace.number)

    def _last_save(self) -> str:
        return f"last checkpoint: {self.checkpoint or 'none was written'}"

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
            self.job_state, orders = self.job_state.orders(now)
            for action in orders:
                self._execute(action)
            self.monitor.check(self._coordinator, now)
            verdict = self.job_state.verdict(now)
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
        known = [when for when in (*times, self.monitor.deadline) if when is not None and when < inf]
        return min(known) if known else None

    def _handle_next_event(self, until: float | None) -> Signalled | None:
        """Wait for one event, at the latest until `until`, and handle it. A signal is returned instead."""
        wait_s = None if until is None else max(0.0, until - time.monotonic())
        try:
            event = self.events.get(timeout=wait_s)
        except Empty:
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

    def _handle_event(self, event: JobEvent) -> None:
        self.grace.observe(event)
        if self.members is not None:
            self.members.observe(event, self.plan)
        if isinstance(event, AgentJoined):
            self.connected.update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Lost):
            self.connected.difference_update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Published) and event.key == CHECKPOINT:
            self.checkpoint = event.value
            self.directories |= dict.fromkeys(list(self.directories)[-1:], True)
        elif isinstance(event, Published) and event.key == job_restart.CHECKPOINT_DIRECTORY:
            self.directories[event.value] = self.directories.pop(event.value, False)  # the one in use comes last
        elif isinstance(event, HangReport) and not self.stopping:
            self.console.note(*format_hang_report(event, self.plan.processes))
        elif isinstance(event, KeyRequested) and not self.stopping:
            roles = [each.role for each in self.plan.helpers if each.name == event.key]
            wanted = [
                each for each in self.plan.helpers if each.role in roles and each.rank not in self.started_helpers
            ]
            self._start_more(*map(self._register_helper, wanted))
        self.monitor.handle(event, self._coordinator, time.monotonic())
        self.job_state = self.job_state.after(event, time.monotonic())

    def _handle_launch_exits(self) -> None:
        """Handle the exits of launch commands whose agents have disconnected.

        Until then, events may be unread, for example because the launcher was suspended.
        """
        for event in list(self.ended):
            launch = event.running.launch
            if not any((rank, launch.incarnation) in self.connected for rank in launch.ranks):
                self.ended.remove(event)
                self.job_state = self.job_state.after(self._launch_failure(event), time.monotonic())

    def _execute(self, action: SupervisorAction) -> None:
        """Carry out one action of the elastic policy."""
        if isinstance(action, RestartHelper):
            self._restart_helper(action)
            return
        if isinstance(action, DropServer):
            self.console.note(f"{self.describe(action.verdict)}; the job continues on the replicas of its shards")
            return
        pipeline = self.plan.pipelines()[action.pipeline]
        number, ranks = pipeline[0].pipeline, [process.rank for process in pipeline]
        if isinstance(action, NotifyHelpers):
            notice = {"type": "lost", "pipeline": number, "incarnation": action.incarnation, "message": action.message}
            self.monitor.remember(notice)
            for helper in self.plan.helpers:
                self.control.push(helper.rank, notice)
        elif isinstance(action, AbandonPipeline):
            self.console.note(
                f"pipeline {number} is lost: {self.describe(action.verdict)}; {_pipelines_left(action.left)}"
            )
            self.control.abandon(ranks, action.incarnation)
            self._terminate(lambda launch: bool(self.job_state.unstarted(launch.ranks, launch.incarnation)), ranks)
        elif isinstance(action, CleanUpPipeline):
            self._terminate(lambda launch: not self.job_state.open(launch.ranks, launch.incarnation), ranks)
        else:
            allowed = self.rules.max_restarts
            self.console.note(f"pipeline {number} starts again ({action.incarnation} of {allowed} restarts)")
            self._start_more(*self.launch_commands.again(pipeline, action.incarnation))

    def _restart_helper(self, action: RestartHelper) -> None:
        helper = next(helper for helper in self.plan.helpers if helper.rank == action.rank)
        times = f"{action.incarnation} of {helper.role.restarts or self.rules.max_restarts} restarts"
        remedy = "a new one takes over" if helper.role.replacements else f"it starts again ({times})"
        self.console.note(f"{self.describe(action.verdict)}; {remedy}")
        self._start_more(self.launch_commands.helper(helper, action.incarnation))

    def _terminate(self, condition: Callable[[LaunchCommand], bool], ranks: Sequence[int]) -> None:
        """Terminate launch commands of `ranks` that meet `condition`; they may be stuck on a dead host."""
        for running in self._alive():
            if set(running.launch.ranks) & set(ranks) and condition(running.launch):
                running.signal(signal.SIGTERM)

    def describe(self, verdict: RootCause) -> str:
        """Describe a failure in one line: "rank 4 (w0, stage 0, pipeline 2) exited with status 1 (KeyError: 7)"."""
        lines = [line for line in self._error_lines(verdict) if line.strip()]
        return f"{self._rank_name(verdict)} {_describe_exit(verdict.exited)}" + (
            f" ({lines[-1].strip()})" if lines else ""
        )

    def _rank_name(self, verdict: RootCause) -> str:
        return str(self.plan.who(verdict.rank))

    def _error_lines(self, verdict: RootCause) -> list[str]:
        return verdict.message.splitlines() if verdict.message is not None else self.console.tail(verdict.rank)

    def _launch_failure(self, ended: LaunchEnded) -> JobEvent:
        """Turn the exit of a launch command into a `Lost` event for its unfinished ranks, with its output as the error.

        If a signal from elsewhere killed it, it is the cause for all its ranks, even those that their agents then
        stopped.
        """
        launch, lines = ended.running.launch, ssh_errors_last(ended.running.output)
        status = _shell_status(ended.status)
        killed = ended.status < 0 and not ended.running.signalled
        ranks = launch.ranks if killed else self.job_state.open(launch.ranks, launch.incarnation)
        unstarted = self.job_state.unstarted(ranks, launch.incarnation)
        when = "before its processes had started" if unstarted else "before its processes"
        first = f"{launch.name} {_describe_exit(status)} {when}"
        if lines and unstarted and not killed:
            lines[-1] = self._with_remedy(lines[-1], ranks)
        if lines and self.job_state.elastic is not None:  # one line suffices, since the job continues
            first, lines = f"{first}: {lines[-1]}", []
        text = "\n".join([f"{first}:", *lines] if lines else [first])
        return Lost(ranks, text, launch.incarnation, status if killed else None)

    def _with_remedy(self, message: str, ranks: Sequence[int]) -> str:
        """Append the remedy, if one is known, to an error about a host of `ranks`; the job then exits with status 2."""
        hosts = [self.plan.who(rank).host for rank in ranks]
        about = next((host for host in hosts if re.search(rf"\b{re.escape(host)}\b", message)), hosts[0])
        remedy = hint_for(message, self.plan.node(about))
        if remedy is None:
            return message
        self.fallback_status = USER_STATUS
        return f"{message.rstrip('.')}; {remedy}"

    def _start_timeout(self) -> RootCause:
        missing = [str(self.plan.who(rank)) for rank in self.job_state.missing]
        named = ", ".join(missing[:4]) + (f" and {len(missing) - 4} more" if len(missing) > 4 else "")
        first = (
            f"not started within {self.rules.start_s:g} s: {named}; check those hosts, or give more time with --timeout"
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
                running.signal(signal.SIGTERM)  # it may still be connecting
        if self._until(lambda: self.job_state.closed and not self.control.has_agents(), STOP_S):
            self._until(self._ended, LEAVE_S)

    def kill_all(self) -> None:
        """Kill whatever is still running. Idempotent."""
        self.stopping = True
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
        """Print the final message, after `summary` and if it is an error before `closing`; return the exit status."""
        if end is None:
            self.console.finish(*summary, *self._summary(), give_up=self._interrupted)
            return 128 + signal.SIGPIPE if self.console.broken else 0
        if isinstance(end, Signalled):
            self.console.finish(
                *summary,
                f"heturun: ended by {signal.Signals(end.number).name}",
                idle_s=LEAVE_S,
                give_up=self._interrupted,
            )
            return 128 + end.number
        verdict = end.first if isinstance(end, TooFewPipelines) else end
        lines = self._error_lines(verdict)
        first = f"heturun: {self._rank_name(verdict)} {_describe_exit(verdict.exited)}"
        last = [*summary, f"{first}:" if lines else first, *lines, *(closing or self._closing_lines(end))]
        self.console.finish(*last, give_up=self._interrupted)
        if isinstance(end, TooFewPipelines):
            return 1 if end.left else verdict.exited or self.fallback_status
        return 1 if isinstance(self.plan.who(end.rank), Helper) else end.exited or self.fallback_status

    def _interrupted(self) -> bool:
        """Return whether a signal has arrived since the job ended, discarding all other events."""
        with contextlib.suppress(Empty):
            while True:
                event = self.events.get_nowait()
                if isinstance(event, Signalled) and not self.grace.absorbs(event.number, 0.0, stopping=True):
                    return True
        return False

    def _closing_lines(self, end: RootCause | TooFewPipelines) -> list[str]:
        """Return the closing line, with the last checkpoint, of a job that lost too many pipelines or a server."""
        checkpoint = self._last_save()
        if isinstance(end, RootCause):
            who = self.plan.who(end.rank)
            if who is self._coordinator.helper and self._coordinator.attempts:
                return [f"heturun: {self._coordinator.attempts} new coordinators in a row have failed; {checkpoint}"]
            lost = isinstance(who, Helper) and who.role.keeps_weights
            return [f"heturun: no other server had a replica of its weights; {checkpoint}"] if lost else []
        if end.left == 0:
            return [f"heturun: all replicas of stage 0 are gone; {checkpoint}"]
        left = f"{end.left} pipeline{'s are' if end.left > 1 else ' is'} left"
        return [f"heturun: {left}, --min-replicas asks for {end.wanted}; {checkpoint}"]

    def _summary(self) -> list[str]:
        """Return a line that lists what a successful elastic job lost on the way."""
        helpers = [each for each in self.job_state.helpers if each.helper.role.keeps_weights]
        servers = [str(each.helper) for each in helpers if each.dropped]
        servers += [f"{each.helper}, and started it again" for each in helpers if each.incarnation and not each.dropped]
        if replaced := self._coordinator.incarnation:
            servers.append(f"{self._coordinator.helper}, and replaced it{f' {replaced} times' if replaced > 1 else ''}")
        lost = "; ".join([*(self._summary_of(loss) for loss in self.job_state.losses), *servers])
        return [f"heturun: the job succeeded, but lost {lost}"] if lost else []

    def _summary_of(self, loss: PipelineLoss) -> str:
        again = (
            ", and started it again" if self.job_state.pipelines[loss.pipeline].incarnation > loss.incarnation else ""
        )
        number = self.plan.pipelines()[loss.pipeline][0].pipeline
        return f"pipeline {number} ({self.describe(loss.verdict)}){again}"


def fault_policy(min_replicas: int | None, max_restarts: int, timeout_s: float | None) -> FaultPolicy:
    """Return the rules that these options of the launcher give."""
    rules = FaultPolicy(min_replicas, max_restarts, START_S if timeout_s is None else timeout_s)
    return rules._replace(stop_s=timeout_s or rules.stop_s)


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
    job: Job | None = None
    status: int | None = None
    with handling_signals() as signals:
        while status is None:
            with private_folder() as directory:
                routes, previous = find_routes(plan, folder=directory, identity=identity), job
                console = Console(plan.processes, log_dir) if previous is None else previous.console
                job = Job(plan, routes, console, mpirun=mpirun, folder=directory, rules=rules, previous=previous)
                status = _run_attempt(job, previous, signals, directory)
    return status


def _run_attempt(job: Job, previous: Job | None, signals: Signals, directory: Path) -> int | None:
    """Start a job and supervise it; return what `Job.run` returns."""
    try:
        signals.forward = job.events
        if previous is None:
            job.console.note(*job.plan.notes)
        else:
            job.console.forget_tails()
        while previous is not None and not previous.events.empty():  # a signal may have come between the two jobs
            if isinstance(event := previous.events.get(), Signalled):
                job.events.put(event)
        job.start()
        serve_status(directory, job.plan.command, job.view)
        return job.run()
    finally:
        job.kill_all()


def serve_status(directory: Path, command: Sequence[str], view: Callable[[float], JobView]) -> None:
    """Answer `heturun top` until this process exits. The job also runs if the status server cannot start."""
    about, started_at = {"pid": os.getpid(), "command": shlex.join(command)}, time.monotonic()
    with contextlib.suppress(OSError):
        StatusServer(directory, about, lambda: view(time.monotonic() - started_at).to_values())


def _shell_status(status: int) -> int:
    """Convert a Popen status to a shell's: 128 + number for a signal."""
    return 128 - status if status < 0 else status


def _pipelines_left(left: int) -> str:
    return f"{left or 'no'} pipeline{' continues' if left == 1 else 's continue'}"


def _describe_exit(status: int | None) -> str:
    if status is None:
        return "failed"
    with contextlib.suppress(ValueError):
        return f"was ended by signal {status - 128} ({signal.Signals(status - 128).name})"
    return f"exited with status {status}"


class Signals:
    """Signal handler that forwards to the job's event queue, or exits if there is no job yet."""

    forward: SimpleQueue[JobEvent | LaunchEnded] | None = None

    def handle(self, number: int, _: object) -> None:
        if self.forward is None:
            raise SystemExit(128 + number)
        self.forward.put(Signalled(number))


@contextlib.contextmanager
def handling_signals() -> Iterator[Signals]:
    """Install the handler, except for ignored signals such as SIGHUP under nohup, and restore the old ones after."""
    signals = Signals()
    handled = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, signals.handle) for number in handled}
    try:
        yield signals
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


@contextlib.contextmanager
def private_folder() -> Iterator[Path]:
    """Create the job's temporary directory; in /tmp if mpirun would split the name of the user's TMPDIR."""
    simple = re.fullmatch(r"[\w./+-]*", tempfile.gettempdir(), re.ASCII)
    directory = Path(tempfile.mkdtemp(prefix="heturun-", dir=None if simple else "/tmp"))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)
