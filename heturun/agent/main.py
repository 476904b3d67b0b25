"""The per-host agent: runs the job's processes, forwards their output to the launcher and cleans up after them.

    launcher <=== control channel ===> agent ----> the command, in its own session; maybe a fork of the standby

There is one agent per host with the local and ssh launchers, and one per rank under mpirun. If the connection breaks,
the launcher sends "stop" or mpirun sends SIGTERM, each process group gets SIGTERM and, after a grace period, SIGKILL.

While the workers would save a checkpoint on SIGTERM or SIGUSR1, the agent reports those signals and keeps running.
If it then loses the launcher, it sends SIGTERM and grants the job's whole grace period. It suspends mpirun's daemon,
which would cut that period short.

The agent needs only the standard library and `cryptography`. It spawns from its main thread, because PR_SET_PDEATHSIG
fires when the spawning thread exits.
"""

import argparse
import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, NamedTuple

from heturun.agent import mpi_cleanup
from heturun.agent.output import open_terminal, read_lines
from heturun.agent.send_queue import SendQueue
from pipeline.cluster.addresses import resolve
from pipeline.cluster.hardware import cpu_limits
from pipeline.cluster.hardware.gpus import count_gpus
from pipeline.cluster.malloc_tuning import malloc_variables
from pipeline.cluster.process_tree import PR_SET_CHILD_SUBREAPER, PR_SET_PDEATHSIG, kill_orphans, prctl
from pipeline.cluster.relay.client import connect_channel, local_gateway
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import raise_file_limit
from pipeline.cluster.signals import HOLD, PREEMPT, PREEMPTION_SIGNALS
from pipeline.cluster.standby.client import ForkedProcess, fork_worker, with_recorder
from pipeline.cluster.standby.protocol import Declined
from pipeline.cluster.version_check import version_info
from pipeline.core.deadlines import DEADLINES
from pipeline.core.extra_arguments import STANDBY
from pipeline.core.io.tmp_cleaners import spared_by_cleaners

GRACE_S = DEADLINES.terminate_s
MPIRUN_GRACE_S = 0.4  # mpirun itself sends SIGKILL a second after its SIGTERM
ABORT_GRACE_S = 0.3  # time for a rank that called MPI_Abort to exit with its own status
DRAIN_S = 0.5  # time to drain output after an exit; a grandchild may keep the pipe open
LAST_WORDS_S = 0.1  # time to queue a crashed process's output before its exit is reported
LOOPBACK = "127.0.0.1"  # the advertised address of a single-host job
CONNECT_S = 20.0
CLOSE_S = 5.0
PASS_SIGNAL = "pass signal"  # type of the launcher's message: send the "signal" to the processes of "ranks"
# torch logs this as an error when rank 0 of --ddp finds the store that `worker/ddp_rank.py` has started.
STORE_IS_SERVED = "TORCHELASTIC_USE_AGENT_STORE is enabled so ignoring the error"


class Ended(NamedTuple):
    """A process has exited (`status` as from Popen), or all its output has been queued (`status` is None)."""

    rank: int
    status: int | None


class StopRequest(NamedTuple):
    """Request to end processes: "stop" or "kill" from the launcher, "lost" connection, or "signal" from the parent."""

    what: str
    ranks: frozenset[int] | None = None  # None: all
    number: int = 0  # signal number


class Child:
    """One rank's process and its termination state."""

    def __init__(
        self, rank: int, process: subprocess.Popen[bytes] | ForkedProcess, terminals: Mapping[str, IO[bytes]]
    ) -> None:
        self.rank = rank
        self.process = process
        self.streams = {"stdout": process.stdout, "stderr": process.stderr, **terminals}
        self.killed = False
        self.kill_at: float | None = None

    def signal(self, number: int) -> None:
        """Signal the whole process group, even if its leader has exited."""
        for signum in (number, signal.SIGCONT):  # a suspended process would not handle SIGTERM
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, signum)

    def pass_signal(self, number: int) -> None:
        """Deliver a signal as a shell would: SIGINT and SIGHUP to the process group, others to the process alone."""
        if number in (signal.SIGINT, signal.SIGHUP):
            self.signal(number)
        elif self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.process.pid, number)


class Agent:
    """Runs the processes of one start message; `run` returns when all have exited and been reported."""

    def __init__(self, channel: wire.Channel, address: str, key: str, *, lost_s: int) -> None:
        self.channel = channel
        self.address = address
        self.key = key
        self.lost_s = lost_s
        self.send_queue = SendQueue(channel.send)
        self.events: SimpleQueue[Ended | StopRequest] = SimpleQueue()
        self.children: dict[int, Child] = {}
        self.open: set[int] = set()  # ranks not yet reported as closed
        self.disconnected = threading.Event()  # set when the launcher disconnects
        self.abandoned = False  # the launcher disconnected before the processes had exited
        self.job_ended = False  # the launcher has ended the whole job
        self.held = False  # whether the workers save on a signal
        self.saving_s = 0.0  # the workers' grace period for saving
        self.may_outlive_launcher = False  # whether the workers may still save after the launcher is lost
        self.preempted = threading.Event()  # set when the launcher has asked the workers to save
        self.parent_pid = os.getppid()
        self.program_rank: int | None = None  # rank that runs the user's program under --split

    def run(self, start: wire.ControlMessage) -> None:
        changes = {
            **start["env"],
            "HETURUN_CONTROL": self.address,
            "HETURUN_KEY": self.key,
            "HETURUN_LOST_AFTER": str(self.lost_s),
            "HETURUN_ADDRESS": advertised_address(start["address"], start["interface"], self.channel.local_address),
        }
        self.program_rank = start.get("program_rank")
        self.may_outlive_launcher = bool(start.get("may_outlive_launcher"))
        if "umask" in start:  # use the launcher's umask, so that all hosts set the same permissions
            os.umask(start["umask"])
        for process in start["processes"]:
            self._spawn(process, start["directory"], changes, start.get("ignored", ()))
        self.send_queue.start()
        for child in self.children.values():  # start threads only now: forking with running threads is unsafe
            threading.Thread(target=self._follow, args=(child,), daemon=True).start()
        listener = threading.Thread(target=self._receive_requests, daemon=True)
        listener.start()
        while self.open:
            self._handle(self._next_event())
        self.send_queue.finish(self.disconnected)
        self.abandoned = self.disconnected.is_set()
        self.channel.finish()
        listener.join(CLOSE_S)  # closing with unread data would discard what was just sent

    def _next_event(self) -> Ended | StopRequest:
        """Return the next event, or a "kill" request for the processes whose grace period has expired."""
        ends = {rank: child.kill_at for rank, child in self._living().items() if child.kill_at is not None}
        first = min(ends.values(), default=None)
        try:
            return self.events.get(timeout=None if first is None else max(0.0, first - time.monotonic()))
        except Empty:
            return StopRequest("kill", frozenset(rank for rank, end in ends.items() if end == first))

    def _handle(self, event: Ended | StopRequest) -> None:
        if isinstance(event, StopRequest) and self._sits_out(event.number):
            for rank in self._living():
                self.send_queue.put({"type": "signalled", "rank": rank, "signal": int(event.number)})
        elif isinstance(event, StopRequest) and event.what == "lost" and self._lets_save:
            self._save_without_launcher()
        elif isinstance(event, StopRequest):
            self._end(event)
        elif event.status is None:
            self.open.discard(event.rank)
            self.send_queue.put({"type": "closed", "rank": event.rank})
        else:
            status = 128 - event.status if event.status < 0 else event.status
            killed = self.children[event.rank].killed
            self.send_queue.put({"type": "exit", "rank": event.rank, "status": status, "killed": killed})

    def _sits_out(self, number: int) -> bool:
        """Return whether the workers get to save after this signal.

        The parent's death also arrives as SIGTERM. That ends the workers, unless the parent died from a signal to the
        whole job or from the launcher's death.
        """
        if not self.held or number not in PREEMPTION_SIGNALS:
            return False
        if os.getppid() == self.parent_pid or self.preempted.wait(ABORT_GRACE_S):
            return True
        return self._lets_save and self.disconnected.is_set()

    @property
    def _lets_save(self) -> bool:
        """Whether the workers get to save if the launcher is lost."""
        return self.held and self.may_outlive_launcher and not self.job_ended

    def _save_without_launcher(self) -> None:
        """Send SIGTERM to the processes that are not being ended already. Helpers stay while workers need them."""
        mpi_cleanup.suspend_daemon(self.parent_pid)
        for child in self._living().values():
            if not child.killed:
                child.pass_signal(signal.SIGTERM)
                child.kill_at = time.monotonic() + self.saving_s + GRACE_S

    def _living(self) -> dict[int, Child]:
        """Return the started processes that are not yet closed, by rank."""
        return {rank: child for rank, child in self.children.items() if rank in self.open}

    def _end(self, request: StopRequest) -> None:
        """Send SIGTERM and schedule SIGKILL; for "kill", send SIGKILL at once."""
        self.job_ended |= request.ranks is None and request.what in ("stop", "kill")
        if request.what == "signal":
            self._wait_for_abort()
        # After a dropped ssh session, workers that save on SIGTERM would take it for a pre-emption.
        is_orphaned = request.what == "signal" and self.held and os.getppid() != self.parent_pid
        grace_s = MPIRUN_GRACE_S if request.what == "signal" else GRACE_S
        for rank, child in self._living().items():
            if request.ranks is None or rank in request.ranks:
                child.killed = child.killed or child.process.poll() is None
                # Under --split, a handler would begin to overwrite a checkpoint, without the time to finish.
                is_at_once = request.what == "kill" or self.program_rank is not None or is_orphaned
                child.signal(signal.SIGKILL if is_at_once else signal.SIGTERM)
                child.kill_at = None if is_at_once else time.monotonic() + grace_s

    def _wait_for_abort(self) -> None:
        deadline = time.monotonic() + ABORT_GRACE_S
        while time.monotonic() < deadline and any(c.process.poll() is None for c in self.children.values()):
            time.sleep(0.01)

    def _spawn(
        self, spec: wire.ControlMessage, directory: str, changes: dict[str, str | None], ignored: Sequence[int]
    ) -> None:
        rank = int(spec["rank"])
        self.open.add(rank)
        env = with_host_defaults(_merged({**changes, **spec["env"]}))
        if "HETURUN_HELPER" in env:
            env.pop(STANDBY, None)
        reading_ends: dict[str, IO[bytes]] = {}
        writing_ends: dict[str, IO[bytes]] = {}
        with contextlib.suppress(OSError):  # a host without pseudo-terminals gives pipes
            for stream, columns in spec.get("terminals", {}).items():
                reading_ends[stream], writing_ends[stream] = open_terminal(columns)
        try:
            process = self._fork(rank, spec["command"], directory, env, ignored) or subprocess.Popen(
                spec["command"],
                cwd=directory,
                env=with_recorder(spec["command"], env),
                stdin=None if rank == self.program_rank else subprocess.DEVNULL,
                stdout=writing_ends.get("stdout", subprocess.PIPE),
                stderr=writing_ends.get("stderr", subprocess.PIPE),
                start_new_session=True,
                preexec_fn=partial(prepare_worker, ignored),
            )
        except OSError as error:
            self._report_spawn_error(rank, f"heturun: {explain_spawn_error(error, spec['command'], directory)}")
            return
        finally:
            for end in writing_ends.values():
                end.close()
        self.children[rank] = Child(rank, process, reading_ends)
        self.send_queue.put({"type": "started", "rank": rank, "pid": process.pid})

    def _fork(
        self, rank: int, command: Sequence[str], directory: str, env: dict[str, str], ignored: Sequence[int]
    ) -> ForkedProcess | None:
        """Return a fork of this host's standby, if that is ready and can stand in for a fresh process."""
        try:
            return fork_worker(command, directory, env, ignored)
        except Declined as reason:
            line = f"heturun: this worker starts as a fresh process, since {reason}"
            self.send_queue.put({"type": "output", "rank": rank, "stream": "stderr", "lines": [line]})
            return None

    def _report_spawn_error(self, rank: int, why: str) -> None:
        """Report a command that could not be started, with status 127 as a shell does."""
        self.send_queue.put({"type": "output", "rank": rank, "stream": "stderr", "lines": [why]})
        self.send_queue.put({"type": "exit", "rank": rank, "status": 127, "killed": False})
        self.events.put(Ended(rank, None))

    def _follow(self, child: Child) -> None:
        """Forward a process's output, wait for its exit, then kill the rest of its process group."""
        readers = [
            threading.Thread(target=self._forward_output, args=(child.rank, *item), daemon=True)
            for item in child.streams.items()
        ]
        for reader in readers:
            reader.start()
        status = child.process.wait()
        if status not in (0, -signal.SIGKILL) and not child.killed:
            readers[-1].join(LAST_WORDS_S)
        self.events.put(Ended(child.rank, status))
        deadline = time.monotonic() + DRAIN_S
        for reader in readers:
            reader.join(max(0.0, deadline - time.monotonic()))
        child.signal(signal.SIGKILL)
        for reader in readers:
            reader.join(DRAIN_S)
        self.events.put(Ended(child.rank, None))

    def _forward_output(self, rank: int, stream: str, pipe: IO[bytes]) -> None:
        for lines in read_lines(pipe):
            if shown := [line for line in lines if STORE_IS_SERVED not in line]:
                self.send_queue.put({"type": "output", "rank": rank, "stream": stream, "lines": shown})

    def _receive_requests(self) -> None:
        while (message := self.channel.receive()) is not None:
            if message["type"] == "output_ack":
                self.send_queue.acknowledge()
            elif message["type"] == HOLD:
                self.held = bool(message["on"])
                self.saving_s = float(message.get("grace_s", 0.0))
            elif message["type"] == PREEMPT:
                self.preempted.set()
            elif message["type"] == PASS_SIGNAL:
                for rank in self.children.keys() & set(message["ranks"]):
                    self.children[rank].pass_signal(int(message["signal"]))
            elif message["type"] in ("stop", "kill"):
                ranks = message.get("ranks")
                self.events.put(StopRequest(str(message["type"]), None if ranks is None else frozenset(ranks)))
        self.disconnected.set()
        self.events.put(StopRequest("lost"))


def _merged(changes: dict[str, str | None]) -> dict[str, str]:
    """Return this host's environment with `changes` applied; None removes a variable."""
    return {name: value for name, value in {**os.environ, **changes}.items() if value is not None}


def with_host_defaults(env: dict[str, str]) -> dict[str, str]:
    """Return `env` with the defaults that only this host knows: a worker's share of its cores, and malloc's tuning.

    Helpers such as the coordinator get one thread.
    """
    workers = env.get("LOCAL_WORLD_SIZE")
    threads = 1 if workers is None else cpu_limits.threads_per_worker(int(workers))
    for_malloc = malloc_variables(env)
    if for_malloc and count_gpus(env):  # a GPU's host makes many small allocations, which the cache speeds up
        for_malloc = {}
    return {"OMP_NUM_THREADS": str(threads), **for_malloc, **env}


def advertised_address(address: str | None, interface: str | None, connected: str) -> str:
    """Return the address to advertise to other hosts: the address of `interface`, else `address`, else `connected`.

    `connected` is the local address of the connection to the launcher.
    """
    if interface is not None:
        return interface_address(interface)
    resolved = resolve(address) if address is not None else None
    # A host's own name may map to 127.0.1.1.
    if resolved is not None and (address == LOOPBACK or not resolved.is_loopback):
        return str(resolved)
    return connected


def interface_address(interface: str) -> str:
    """Return an interface's first IPv4 address, else its first IPv6 address that is not link-local."""
    import fcntl

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
        answer = fcntl.ioctl(sock.fileno(), 0x8915, struct.pack("256s", interface.encode()[:15]))  # SIOCGIFADDR
        return socket.inet_ntoa(answer[20:24])
    for line in Path("/proc/net/if_inet6").read_text().splitlines():
        digits, _, _, scope, _, name = line.split()
        if name == interface and scope == "00":
            return socket.inet_ntop(socket.AF_INET6, bytes.fromhex(digits))
    names = ", ".join(name for _, name in socket.if_nameindex())
    raise ValueError(
        f"interface {interface}: no address on {socket.gethostname()}, whose interfaces are {names}; use another one"
    )


def explain_spawn_error(error: OSError, command: Sequence[str], directory: str) -> str:
    """Explain why the command could not be started on this host, with the remedy."""
    host = socket.gethostname()
    if not os.path.isdir(directory):
        return f"{host} has no directory {directory}; make the working directory the same on every host"
    return f"cannot start {command[0]!r} on {host}: {error.strerror}; is it on the PATH of every host?"


def die_with_parent(number: int = signal.SIGTERM) -> None:
    """Have the kernel send a signal to this process when the thread that started it exits. For `preexec_fn`."""
    prctl(PR_SET_PDEATHSIG, number)


def prepare_worker(ignored: Sequence[int]) -> None:
    """Tie a new process's life to its parent's, and have it ignore these signals. For `preexec_fn`."""
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    for number in ignored:
        signal.signal(number, signal.SIG_IGN)


def _arguments(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m heturun.agent.main", description=__doc__)
    parser.add_argument("--connect", required=True, help="address of the launcher")
    parser.add_argument("--ranks", required=True, help="ranks to run here, e.g. 0,3")
    parser.add_argument(
        "--lost-after", type=int, default=wire.LOST_S, help="seconds of silence before a connection is closed"
    )
    parser.add_argument("--incarnation", type=int, default=0, help="number of restarts of these ranks so far")
    parser.add_argument("--folder", help="the job's temporary directory, removed if the launcher dies")
    parser.add_argument("--key-on-stdin", action="store_true", help="read the job's key from stdin, not HETURUN_KEY")
    parser.add_argument("--key-file", help="read the job's key from this file, then delete the file")
    parser.add_argument("--start-on-stdin", action="store_true", help="read the workers' commands from stdin")
    return parser.parse_args(argv)


def main(argv: list[str] | None = None) -> int:
    """Connect to the launcher and run the assigned processes. Their exit statuses go to the launcher."""
    options = _arguments(argv)
    parent_pid = os.getppid()
    raise_file_limit()  # the workers inherit it; their loaders take several descriptors each
    own_start = json.load(sys.stdin) if options.start_on_stdin else None
    gateway = local_gateway()
    try:
        key = _key(options)
        channel = connect_channel(
            options.connect, bytes.fromhex(key), gateway, timeout_s=CONNECT_S, lost_s=options.lost_after
        )
    except OSError as error:
        problem = f"{socket.gethostname()} cannot reach the launcher at {options.connect}: {error}"
        if gateway is None:
            problem += "; open that port in the firewall, or set `interface` of the launching host in the cluster file"
        print(f"heturun: {problem}", file=sys.stderr)
        return 1
    agent = Agent(channel, options.connect, key, lost_s=options.lost_after)
    for number in (*PREEMPTION_SIGNALS, signal.SIGINT, signal.SIGHUP):
        if number == signal.SIGTERM or signal.getsignal(number) is not signal.SIG_IGN:  # PDEATHSIG needs SIGTERM
            signal.signal(number, lambda number, _: agent.events.put(StopRequest("signal", number=number)))
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM)  # mpirun or the ssh session may die silently
    ranks = [int(rank) for rank in options.ranks.split(",")]
    channel.send({"type": "agent", "ranks": ranks, "incarnation": options.incarnation, **version_info()})
    start = channel.receive()
    if start is None or start["type"] != "start":
        return 1  # the launcher has exited or is stopping the job
    if own_start is not None:
        wanted = [process["rank"] for process in start["processes"]]
        start = {**own_start, "processes": [entry for entry in own_start["processes"] if entry["rank"] in wanted]}
    try:
        with spared_by_cleaners(options.folder) if options.folder else contextlib.nullcontext():
            _run(agent, start, options, parent_pid)
    except ValueError as error:
        channel.send({"type": "broken", "message": f"heturun: {error}"})
        channel.finish()
        return 1
    finally:
        if (agent.job_ended or agent.abandoned) and "remove_at_end" in start:
            mpi_cleanup.remove(start["remove_at_end"])
        if agent.abandoned and options.folder is not None and not mpi_cleanup.is_needed():
            mpi_cleanup.remove(options.folder)
    return 0


def _key(options: argparse.Namespace) -> str:
    """Return the job's key. A key file is deleted after reading; each rank has its own.

    Raises:
        OSError: the key file does not exist.
    """
    if options.key_file is not None:
        key = Path(options.key_file).read_text().strip()
        os.unlink(options.key_file)
        return key
    if not options.key_on_stdin:
        return os.environ["HETURUN_KEY"]
    with open(0, "rb", buffering=0, closefd=False) as unbuffered:  # the rest of stdin is the program's input
        return unbuffered.readline().decode().strip()


def _run(agent: Agent, start: wire.ControlMessage, options: argparse.Namespace, parent_pid: int) -> None:
    """Run the processes, then remove their descendants and Open MPI's leftovers."""
    if not mpi_cleanup.is_needed():
        _run_as_subreaper(agent, start)
        return
    leftovers = mpi_cleanup.track_leftovers(parent_pid, options.folder, far=options.key_file is not None)
    cleaner = mpi_cleanup.CleanupProcess(leftovers.clean_up)  # runs even if this agent is killed or raises
    _run_as_subreaper(agent, {**start, "env": {**leftovers.variables, **start["env"]}})
    if not agent.abandoned:
        leftovers.remove_segments()
        cleaner.dismiss()


def _run_as_subreaper(agent: Agent, start: wire.ControlMessage) -> None:
    prctl(PR_SET_CHILD_SUBREAPER, 1)  # adopt orphans from now on, but not the cleanup process
    try:
        agent.run(start)
    finally:
        kill_orphans()


if __name__ == "__main__":
    sys.exit(main())
