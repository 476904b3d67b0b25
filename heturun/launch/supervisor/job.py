"""Runs one job: starts it, listens to it, and ends it, whatever happens.

start ---> events ---> over, or a verdict, or a signal ---> "stop" to all agents ---> (STOP_S) "kill" ---> last words
            |    ^
            +----+  orders of an elastic job: end one pipeline, start it again; and helpers, when they are wanted
One Ctrl-C is a signal; a second one goes to "kill" at once.
"""

from __future__ import annotations

import contextlib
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
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from heturun.agent.main import die_with_parent
from heturun.launch.backends.launchers import (
    LaunchCommand,
    LaunchCommands,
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
from heturun.launch.supervisor.elastic_policy import (
    AbandonPipeline,
    CleanUpPipeline,
    DropServer,
    FaultPolicy,
    NotifyHelpers,
    PipelineLoss,
    RestartHelper,
    SupervisorAction,
    SupervisorState,
    TooFewPipelines,
)
from heturun.launch.supervisor.hang_report import format_hang_report
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.snapshot import build_snapshot
from heturun.launch.supervisor.status_server import StatusServer
from pipeline.cluster.channel import ControlMessage
from pipeline.cluster.exit_handler import USER_STATUS

START_S = 60.0  # for all processes to check in, unless --timeout says otherwise
STOP_S = 3.5  # from "stop" to "kill"; agents themselves send SIGKILL 2 s after SIGTERM
KILL_S = 1.0  # from "kill" to leaving
LEAVE_S = 0.5  # for mpirun or ssh to end after its agents, unless the way to their host is cut
FINISH_S = 10.0  # for mpirun to end after its processes did
CHECKPOINT = "last checkpoint"  # under this key the workers publish its path
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Job:
    """The events of one job and what follows from them.

    Args:
        mpirun: None for plain processes. folder: a private directory.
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
    ) -> None:
        self.plan, self.console, self.rules = plan, console, rules
        self.key = secrets.token_bytes(32)
        told = start_message(plan, routes, {} if mpirun is None else mpi_environment())
        ignored = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_IGN]

        def start(ranks: Sequence[int], incarnation: int) -> ControlMessage:
            return {**told(ranks, incarnation), "ignored": ignored}

        self.control = ControlServer(
            self.key, local_only=routes.local_only, lost_s=plan.lost_s, start=start, deliver=self.deliver
        )
        self.launch_commands = LaunchCommands(plan, routes, mpirun, self.control.port, folder)
        self.events: SimpleQueue[JobEvent | LaunchEnded] = SimpleQueue()
        ranks = [[process.rank for process in pipeline] for pipeline in plan.pipelines()]
        self.job_state = SupervisorState.of(
            ranks, helpers=plan.helpers, rules=rules, least=plan.default_min_replicas, server_copies=plan.server_copies
        )
        console.on_broken = self._nobody_reads
        self.running: list[LaunchedProcess] = []
        self.speaking: set[tuple[int, int]] = set()  # ranks and incarnations whose agents may have more to say
        self.ended: list[LaunchEnded] = []  # starters that are believed when these have said it
        self.helping: set[int] = set()  # ranks of helpers that were started
        self.stopping = False
        self.otherwise = 1  # the exit status after a failure that has none
        self.checkpoint: str | None = None

    def deliver(self, event: JobEvent) -> None:
        """Takes an event from the hub, on any thread."""
        if isinstance(event, RankOutput):
            self.console.output(event)
        elif isinstance(event, ProgressUpdate):
            self.console.progress(event)
        else:
            self.events.put(event)

    def _nobody_reads(self) -> None:
        if not self.stopping:
            self.events.put(Signalled(signal.SIGPIPE))

    def start(self) -> None:
        """Starts the workers, and helpers that begin with them.

        On the main thread and before any other exists, as `die_with_parent` needs.
        """
        helpers = [helper for helper in self.plan.helpers if not helper.role.asked]
        for starter in [*self.launch_commands.first(), *map(self._expect, helpers)]:
            self._spawn(starter, starter.argv, die_with_parent)

    def _expect(self, helper: Helper) -> LaunchCommand:
        self.helping.add(helper.rank)
        self.console.add(helper)
        return self.launch_commands.helper(helper, 0)

    def _start_more(self, *more: LaunchCommand) -> None:
        """Starts something when the launcher has threads; on the main thread, whose end the kernel watches."""
        for starter in more:
            running = self._spawn(starter, tied(starter.argv), None)
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()

    def _spawn(
        self, starter: LaunchCommand, argv: Sequence[str], preexec: Callable[[], None] | None
    ) -> LaunchedProcess:
        process = subprocess.Popen(
            argv,
            env=environment(os.environ, self.key.hex()),
            stdin=subprocess.PIPE if starter.key_on_stdin else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # so that Ctrl-C reaches the launcher alone
            preexec_fn=preexec,
        )
        running = LaunchedProcess(starter, process)
        self.running.append(running)
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # its exit tells
                process.stdin.write(f"{self.key.hex()}\n".encode())
                process.stdin.flush()
        return running

    def serve_status(self, folder: Path) -> None:
        """Answer `heturun top` until this process exits. The job also runs if the status server cannot start."""
        command, started_at = shlex.join(self.plan.command), time.monotonic()

        def snapshot() -> dict[str, Any]:
            replies, now, bar = self.control.poller.poll(), time.monotonic(), self.console.bar
            return build_snapshot(
                self.plan.processes,
                self.job_state,
                replies,
                now=now,
                command=command,
                seconds=now - started_at,
                progress="" if bar is None else f"{bar.text}, {bar.done} of {bar.total} batches",
                notes=list(self.console.notes),
            ).to_values()

        with contextlib.suppress(OSError):
            StatusServer(folder, {"pid": os.getpid(), "command": command}, snapshot)

    def run(self) -> int:
        """From the first event to the last word; the exit status."""
        for running in self.running:
            threading.Thread(target=self._watch, args=(running,), daemon=True).start()
        self.control.serve()
        end = self._until_something_ends_it()
        if end is None:
            self.stopping = True
            self.control.order("stop")  # the helpers, for everybody else has ended
            self._until(lambda: all(self._is_lost(running) for running in self._alive()), FINISH_S)
        else:
            self._stop()
        self.kill_all()
        return self._conclude(end)

    def _watch(self, running: LaunchedProcess) -> None:
        """Keeps what a starter itself has to say, for it matters only if the start fails, and tells that it ended."""
        assert running.process.stdout is not None
        for raw in running.process.stdout:
            line = raw.decode(errors="replace").rstrip().strip("\0")
            running.output.append(line)
        self.events.put(LaunchEnded(running, running.process.wait()))

    def _until_something_ends_it(self) -> RootCause | TooFewPipelines | Signalled | None:
        """None when every process ended well."""
        deadline = time.monotonic() + self.rules.start_s
        while True:
            now = time.monotonic()
            self.job_state, orders = self.job_state.orders(now)
            for order in orders:
                self._carry_out(order)
            verdict = self.job_state.verdict(now)
            if verdict is not None:
                return verdict
            if self.job_state.over:
                return None
            if self.job_state.missing and now >= deadline:
                return self._late()
            signalled = self._take(self._next_look(now, deadline))
            if signalled is not None:
                return signalled

    def _next_look(self, now: float, deadline: float) -> float | None:
        """When to look again, though nothing may have happened."""
        times = [self.job_state.next_deadline(now), deadline if self.job_state.missing else None]
        known = [when for when in times if when is not None]
        return min(known) if known else None

    def _take(self, until: float | None) -> Signalled | None:
        """Waits for one event, at most `until`, and notes it; a signal is returned."""
        wait_s = None if until is None else max(0.0, until - time.monotonic())
        try:
            event = self.events.get(timeout=wait_s)
        except Empty:
            return None
        if isinstance(event, Signalled):
            return event
        if isinstance(event, LaunchEnded):
            self.ended.append(event)
        else:
            self._note(event)
        self._believe_what_ended()
        return None

    def _note(self, event: JobEvent) -> None:
        if isinstance(event, AgentJoined):
            self.speaking.update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Lost):
            self.speaking.difference_update((rank, event.incarnation) for rank in event.ranks)
        elif isinstance(event, Published) and event.key == CHECKPOINT:
            self.checkpoint = event.value
        elif isinstance(event, HangReport) and not self.stopping:
            self.console.note(*format_hang_report(event, self.plan.processes))
        elif isinstance(event, KeyRequested) and not self.stopping:
            roles = [each.role for each in self.plan.helpers if each.name == event.key]
            wanted = [each for each in self.plan.helpers if each.role in roles and each.rank not in self.helping]
            self._start_more(*map(self._expect, wanted))
        self.job_state = self.job_state.after(event, time.monotonic())

    def _believe_what_ended(self) -> None:
        """Starters whose agents have said all they had to say; this launcher may have slept, and not yet read it."""
        for event in list(self.ended):
            starter = event.running.starter
            if not any((rank, starter.incarnation) in self.speaking for rank in starter.ranks):
                self.ended.remove(event)
                self.job_state = self.job_state.after(self._left_alone(event), time.monotonic())

    def _carry_out(self, order: SupervisorAction) -> None:
        """Does what an elastic job's losses ask for; helpers are told first, for the other pipelines wait."""
        if isinstance(order, RestartHelper):
            self._help_again(order)
            return
        if isinstance(order, DropServer):
            self.console.note(
                f"{self._why(order.verdict)}; the job goes on, for others have copies of all that it kept"
            )
            return
        pipeline = self.plan.pipelines()[order.pipeline]
        number, ranks = pipeline[0].pipeline, [process.rank for process in pipeline]
        if isinstance(order, NotifyHelpers):
            told = {"type": "lost", "pipeline": number, "incarnation": order.incarnation, "message": order.message}
            for helper in self.plan.helpers:
                self.control.push(helper.rank, told)
        elif isinstance(order, AbandonPipeline):
            self.console.note(f"pipeline {number} is lost: {self._why(order.verdict)}; {_go_on(order.left)}")
            self.control.give_up(ranks, order.incarnation)
            self._dismiss(lambda starter: bool(self.job_state.unstarted(starter.ranks, starter.incarnation)), ranks)
        elif isinstance(order, CleanUpPipeline):
            self._dismiss(lambda starter: not self.job_state.open(starter.ranks, starter.incarnation), ranks)
        else:
            allowed = self.rules.max_restarts
            self.console.note(f"pipeline {number} starts again ({order.incarnation} of {allowed} restarts)")
            self._start_more(*self.launch_commands.again(pipeline, order.incarnation))

    def _help_again(self, order: RestartHelper) -> None:
        helper = next(helper for helper in self.plan.helpers if helper.rank == order.rank)
        times = f"{order.incarnation} of {helper.role.restarts or self.rules.max_restarts} restarts"
        self.console.note(f"{self._why(order.verdict)}; it starts again ({times})")
        self._start_more(self.launch_commands.helper(helper, order.incarnation))

    def _dismiss(self, condition: Callable[[LaunchCommand], bool], ranks: Sequence[int]) -> None:
        """Ends starters of these ranks: they may still be on their way to the host, or not notice that it is gone."""
        for running in self._alive():
            if set(running.starter.ranks) & set(ranks) and condition(running.starter):
                running.signal(signal.SIGTERM)

    def _why(self, verdict: RootCause) -> str:
        """A failure in one line, for example "rank 4 (w0, stage 0, pipeline 2) exited with status 1 (KeyError: 7)"."""
        words = [line for line in self._words(verdict) if line.strip()]
        return f"{self._who(verdict)} {_how(verdict.exited)}" + (f" ({words[-1].strip()})" if words else "")

    def _who(self, verdict: RootCause) -> str:
        return str(self.plan.who(verdict.rank))

    def _words(self, verdict: RootCause) -> list[str]:
        return verdict.message.splitlines() if verdict.message is not None else self.console.tail(verdict.rank)

    def _left_alone(self, ended: LaunchEnded) -> JobEvent:
        """A starter that ended before its processes did: its own words are the error.

        One that a signal ended, and not ours, has taken its processes along, even if its agents still ended them.
        """
        starter, words = ended.running.starter, ssh_errors_last(ended.running.output)
        status = _shell_status(ended.status)
        taken = ended.status < 0 and not ended.running.signalled
        ranks = starter.ranks if taken else self.job_state.open(starter.ranks, starter.incarnation)
        unstarted = self.job_state.unstarted(ranks, starter.incarnation)
        when = "before its processes had started" if unstarted else "before its processes"
        first = f"{starter.name} {_how(status)} {when}"
        if words and unstarted and not taken:
            words[-1] = self._with_remedy(words[-1], ranks)
        if words and self.job_state.elastic is not None:  # a line will do, for the job goes on
            first, words = f"{first}: {words[-1]}", []
        text = "\n".join([f"{first}:", *words] if words else [first])
        return Lost(ranks, text, starter.incarnation, status if taken else None)

    def _with_remedy(self, said: str, ranks: Sequence[int]) -> str:
        """What a starter said of one of these ranks' hosts, and what helps; if that is known, it is the user's turn."""
        hosts = [self.plan.who(rank).host for rank in ranks]
        about = next((host for host in hosts if re.search(rf"\b{re.escape(host)}\b", said)), hosts[0])
        remedy = hint_for(said, self.plan.node(about))
        if remedy is None:
            return said
        self.otherwise = USER_STATUS
        return f"{said.rstrip('.')}; {remedy}"

    def _late(self) -> RootCause:
        missing = [str(self.plan.who(rank)) for rank in self.job_state.missing]
        named = ", ".join(missing[:4]) + (f" and {len(missing) - 4} more" if len(missing) > 4 else "")
        first = (
            f"not started within {self.rules.start_s:g} s: {named}; check those hosts, or give more time with --timeout"
        )
        late = [running for running in self.running if set(running.starter.ranks) & set(self.job_state.missing)]
        words = [f"{running.starter.name}: {word}" for running in late for word in ssh_errors_last(running.output)]
        return RootCause(self.job_state.missing[0], None, "\n".join([*words, first]))

    def _alive(self) -> list[LaunchedProcess]:
        return [running for running in self.running if running.process.poll() is None]

    def _stop(self) -> None:
        """Asks everything to end; returns when it has, after STOP_S, or at a second signal."""
        self.stopping = True
        self.control.order("stop")
        for running in self._alive():
            if self.job_state.unstarted(running.starter.ranks, running.starter.incarnation):
                running.signal(signal.SIGTERM)  # it may still be on its way to the host
        if self._until(lambda: self.job_state.closed and not self.control.has_agents(), STOP_S):
            self._until(self._ended, LEAVE_S)

    def kill_all(self) -> None:
        """Ends what is still there, at once; harmless when nothing is, or done twice."""
        self.stopping = True
        if not self._ended():
            self.control.order("kill")
            for running in self._alive():
                running.signal(signal.SIGTERM)
            self._until(self._ended, KILL_S)
        for running in self._alive():
            running.kill()
        self.control.close()

    def _is_lost(self, running: LaunchedProcess) -> bool:
        """Whether nobody waits for a starter: it may be on a host that is gone."""
        return self.job_state.has_lost(running.starter.ranks, running.starter.incarnation)

    def _ended(self) -> bool:
        """Whether nothing is left, here or on another host: agents leave when all of theirs has ended."""
        return not self._alive() and not self.control.has_agents()

    def _until(self, done: Callable[[], bool], within_s: float) -> bool:
        """Handles events until `done()`, the deadline, or a signal; whether it is done."""
        deadline = time.monotonic() + within_s
        while not done() and time.monotonic() < deadline:
            if self._take(deadline) is not None:
                break
        return done()

    def _conclude(self, end: RootCause | TooFewPipelines | Signalled | None) -> int:
        """The last words, and the exit status."""
        if end is None:
            self.console.finish(*self._summary(), give_up=self._interrupted)
            return 128 + signal.SIGPIPE if self.console.broken else 0
        if isinstance(end, Signalled):
            self.console.finish(
                f"heturun: ended by {signal.Signals(end.number).name}", idle_s=LEAVE_S, give_up=self._interrupted
            )
            return 128 + end.number
        verdict = end.first if isinstance(end, TooFewPipelines) else end
        words = self._words(verdict)
        first = f"heturun: {self._who(verdict)} {_how(verdict.exited)}"
        last = [f"{first}:" if words else first, *words, *self._what_remains(end)]
        self.console.finish(*last, give_up=self._interrupted)
        if isinstance(end, TooFewPipelines):
            return 1 if end.left else verdict.exited or self.otherwise
        return 1 if isinstance(self.plan.who(end.rank), Helper) else end.exited or self.otherwise

    def _interrupted(self) -> bool:
        """Whether a signal came since the job has ended; nothing else is of interest any more."""
        with contextlib.suppress(Empty):
            while True:
                if isinstance(self.events.get_nowait(), Signalled):
                    return True
        return False

    def _what_remains(self, end: RootCause | TooFewPipelines) -> list[str]:
        """The sentence with which a job ends that has lost too many pipelines, or weights that were on a server."""
        checkpoint = f"last checkpoint: {self.checkpoint or 'none was written'}"
        if isinstance(end, RootCause):
            who = self.plan.who(end.rank)
            lost = isinstance(who, Helper) and who.role.keeps_weights
            return [f"heturun: nobody else had the weights that it kept; {checkpoint}"] if lost else []
        if end.left == 0:
            return [f"heturun: all replicas of stage 0 are gone; {checkpoint}"]
        left = f"{end.left} pipeline{'s are' if end.left > 1 else ' is'} left"
        return [f"heturun: {left}, --min-replicas asks for {end.wanted}; {checkpoint}"]

    def _summary(self) -> list[str]:
        """What an elastic job that ended well has lost on the way."""
        helpers = [each for each in self.job_state.helpers if each.helper.role.keeps_weights]
        servers = [str(each.helper) for each in helpers if each.dropped]
        servers += [f"{each.helper}, and started it again" for each in helpers if each.incarnation and not each.dropped]
        lost = "; ".join([*(self._summary_of(loss) for loss in self.job_state.losses), *servers])
        return [f"heturun: the job ended well, though it lost {lost}"] if lost else []

    def _summary_of(self, loss: PipelineLoss) -> str:
        again = (
            ", and started it again" if self.job_state.pipelines[loss.pipeline].incarnation > loss.incarnation else ""
        )
        number = self.plan.pipelines()[loss.pipeline][0].pipeline
        return f"pipeline {number} ({self._why(loss.verdict)}){again}"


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
    """Starts the processes of a plan and returns the exit status: 0, the first failing rank's, or 128 + signal."""
    rules = FaultPolicy(min_replicas, max_restarts, START_S if timeout_s is None else timeout_s)
    mpirun = choose(launcher, plan)
    with _private_folder() as folder, _signals() as signals:
        routes = find_routes(plan, folder=folder, identity=identity)
        console = Console(plan.processes, log_dir)
        job = Job(plan, routes, console, mpirun=mpirun, folder=folder, rules=rules)
        console.note(*plan.notes)
        try:
            signals.forward = job.events
            job.start()
            job.serve_status(folder)
            return job.run()
        finally:
            job.kill_all()


def _shell_status(status: int) -> int:
    """The exit status as a shell has it: 128 + number for a signal."""
    return 128 - status if status < 0 else status


def _go_on(left: int) -> str:
    return f"{left or 'no'} pipeline{' goes' if left == 1 else 's go'} on"


def _how(status: int | None) -> str:
    if status is None:
        return "failed"
    with contextlib.suppress(ValueError):
        return f"was ended by signal {status - 128} ({signal.Signals(status - 128).name})"
    return f"exited with status {status}"


class _Signals:
    """Where signals go: into the queue of the job, once there is one."""

    forward: SimpleQueue[JobEvent | LaunchEnded] | None = None

    def handle(self, number: int, _: object) -> None:
        if self.forward is None:
            raise SystemExit(128 + number)
        self.forward.put(Signalled(number))


@contextlib.contextmanager
def _signals() -> Iterator[_Signals]:
    """Those that are ignored, as SIGHUP is under nohup, stay ignored; Python calls a handler of C's None."""
    signals = _Signals()
    heard = [number for number in SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, signals.handle) for number in heard}
    try:
        yield signals
    finally:
        for number, handler in before.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)


@contextlib.contextmanager
def _private_folder() -> Iterator[Path]:
    """Of this job, for files; where the user's temporary directory has a name that mpirun would cut in two, in /tmp."""
    simple = re.fullmatch(r"[\w./+-]*", tempfile.gettempdir(), re.ASCII)
    folder = Path(tempfile.mkdtemp(prefix="heturun-", dir=None if simple else "/tmp"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
