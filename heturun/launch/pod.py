"""The main process of a Kubernetes pod: runs the pod's workers, and ends together with the job's other pods.

    python3 -m heturun.launch.pod --leader NAME-0.NAME:29400 --ranks 0,2 1,3 -- python3 train_resnet.py ...

    pod 0                          pod i
      <------------------ hello ---            retried until pod 0 resolves and listens
      --- start ------------------>            when all pods are there; each starts its workers
      <---------------- preempted -->          a pod got SIGTERM: all workers get it, and the grace to save
      <------------------- done ---            its workers have exited with 0
      --- finished --------------->            all pods are done: only now does any exit with 0

Kubernetes replaces a failed pod, but never one that has succeeded. So a pod fails as soon as one of its workers or its
connection does, which fails all the others, and their replacements resume from the last checkpoint. Workers get the
variables of torchrun, which cannot be used itself: it gives a host consecutive ranks, and lets hosts succeed alone.
"""

import argparse
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import NamedTuple

from pipeline.cluster.malloc_tuning import malloc_variables
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.secure.pending_connections import PendingConnections, raise_file_limit
from pipeline.core.config.output import DEFAULT_GRACE_S
from pipeline.core.deadlines import DEADLINES
from pipeline.core.io.formatting import numbered, plural

JOIN_S = 1800.0  # other pods may still wait for a node, or pull their image
REPORT_S = 30.0  # interval between "waiting for" messages
RETRY_S = 0.5
STOP_S = 2.0  # time from SIGTERM to SIGKILL after a failure; also added to the workers' grace period
LOST_S = DEADLINES.pod_lost_s
STORE_PORT = 29500
FAILED = 1
USAGE_ERROR = 2
SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT)
PR_SET_PDEATHSIG = 1
# Kubernetes replaces a pod only once it has ended, which an unreachable node never reports.
DEAD_NODE_REMEDY = (
    "if a pod stays Terminating on a dead node, make sure that the node is off, and only then run kubectl taint nodes "
    "NODE node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
)


class Event(NamedTuple):
    """A signal or a worker's exit with its `number`, or a message or "closed" from the pod at the end of `channel`."""

    kind: str
    number: int = 0
    channel: wire.Channel | None = None


class PodFailed(Exception):
    """The job cannot continue; the pod exits with `status`."""

    def __init__(self, reason: str, status: int = FAILED) -> None:
        super().__init__(reason)
        self.status = status


def worker_environment(rank: int, ranks: Sequence[Sequence[int]], pod: int, *, master: str) -> dict[str, str]:
    """Return the variables that torchrun would give a worker; `ranks` lists the ranks of each pod."""
    values = {
        "RANK": rank,
        "WORLD_SIZE": sum(map(len, ranks)),
        "LOCAL_RANK": ranks[pod].index(rank),
        "LOCAL_WORLD_SIZE": len(ranks[pod]),
        "GROUP_RANK": pod,
        "MASTER_ADDR": master,
    }
    return {name: str(value) for name, value in values.items()}


class Pod:
    """One start of one pod. Threads and signal handlers only queue events; `run` handles them."""

    def __init__(self, options: argparse.Namespace, index: int, key: bytes) -> None:
        self._options = options
        self._index = index
        self._key = key
        self._events: SimpleQueue[Event] = SimpleQueue()
        self._peers: dict[wire.Channel, int] = {}  # pod number by channel; the other pods connect only to pod 0
        self._workers: list[subprocess.Popen[bytes]] = []

    def on_signal(self, number: int, _frame: object) -> None:
        self._events.put(Event("signal", number))

    def run(self, environ: Mapping[str, str]) -> int:
        """Meet the other pods, run the workers and return the pod's exit status."""
        try:
            master = self._join_leader() if self._index else self._gather_pods()
            self._start_workers(environ, master)
            self._supervise()
        except PodFailed as failure:
            self._log(str(failure))
            return failure.status
        finally:
            for channel in self._peers:
                channel.close()
            self._stop_workers()
        return 0

    # --- meeting

    def _gather_pods(self) -> str:
        """Wait, as pod 0, until all other pods are connected; return the address at which they reach this one."""
        others = set(range(1, len(self._options.ranks)))
        if not others:
            return "127.0.0.1"
        pending = PendingConnections(wire.listen(local_only=False, port=wire.split_address(self._options.leader)[1]))
        _in_background(self._accept, pending)
        began = time.monotonic()
        try:
            while missing := others - set(self._peers.values()):
                event = self._next_while_joining(numbered("pod", sorted(missing)), began)
                if event.channel is None:
                    continue
                self._peers.pop(event.channel, None)
                if event.kind == "hello" and event.number in others:  # may replace a pod whose loss is unnoticed
                    self._peers = {peer: pod for peer, pod in self._peers.items() if pod != event.number}
                    self._peers[event.channel] = event.number
        finally:
            pending.close()  # replacements of lost pods must wait for the replacement of this one
        self._announce("start")
        return next(iter(self._peers)).local_address

    def _accept(self, pending: PendingConnections) -> None:
        def serve(sock: socket.socket) -> None:
            if (keys := pending.admit(sock, self._key)) is not None:
                self._read(wire.accepted(sock, keys, lost_s=LOST_S))

        for sock in pending.arrivals():
            _in_background(serve, sock)

    def _join_leader(self) -> str:
        """Wait until pod 0 starts the job; return its IP address, since DNS may still point to an earlier pod 0."""
        began = time.monotonic()
        started = threading.Event()

        def connect() -> None:
            while not started.is_set():
                with suppress(OSError):  # pod 0 has no DNS name yet, or does not listen
                    channel = wire.connect(self._options.leader, self._key, timeout_s=5.0, lost_s=LOST_S)
                    channel.send({"kind": "hello", "number": self._index})
                    self._read(channel)
                time.sleep(RETRY_S)

        _in_background(connect)
        while True:
            event = self._next_while_joining(f"pod 0 at {self._options.leader} to start the job", began)
            if event.kind == "start" and event.channel is not None:
                started.set()
                self._peers[event.channel] = 0
                try:
                    return event.channel.peer_address
                except OSError:
                    raise PodFailed("lost the connection to pod 0; the job has to restart") from None

    def _next_while_joining(self, awaited: str, began: float) -> Event:
        while (left_s := began + self._options.join_timeout - time.monotonic()) > 0:
            try:
                event = self._events.get(timeout=min(left_s, REPORT_S))
            except Empty:
                self._log(f"waiting for {awaited}; {DEAD_NODE_REMEDY}")
                continue
            if event.kind == "signal":
                raise PodFailed(f"received {signal.Signals(event.number).name} during startup", 128 + event.number)
            return event
        raise PodFailed(f"waited {self._options.join_timeout:g} s for {awaited}; see kubectl describe pods")

    def _read(self, channel: wire.Channel) -> None:
        while (message := channel.receive()) is not None:
            self._events.put(Event(message["kind"], message["number"], channel))
        self._events.put(Event("closed", channel=channel))

    def _announce(self, kind: str, number: int = 0) -> None:
        for channel in self._peers:
            with suppress(OSError):  # the channel's reader thread reports the loss
                channel.send({"kind": kind, "number": number})

    # --- running

    def _start_workers(self, environ: Mapping[str, str], master: str) -> None:
        options = self._options
        prctl = ctypes.CDLL(None).prctl
        raise_file_limit()
        for rank in options.ranks[self._index]:
            env = {"PYTHONUNBUFFERED": "1", "TORCH_CPP_LOG_LEVEL": "ERROR", "MASTER_PORT": str(STORE_PORT), **environ}
            env |= worker_environment(rank, options.ranks, self._index, master=master)
            env |= {"HETURUN_REQUIRE_GPU": "1"} if rank in options.gpu_ranks else malloc_variables(env)
            try:
                worker = subprocess.Popen(
                    options.command,
                    env=env,
                    start_new_session=True,
                    preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0),
                )
            except OSError as error:
                problem = f"cannot start {options.command[0]!r}: {error.strerror}; is it in the image?"
                raise PodFailed(problem, USAGE_ERROR) from None
            self._workers.append(worker)
        for worker in self._workers:
            _in_background(self._wait_for, worker)

    def _wait_for(self, worker: subprocess.Popen[bytes]) -> None:
        status = worker.wait()
        self._events.put(Event("exit", 128 - status if status < 0 else status))

    def _supervise(self) -> None:
        """Return when the workers of all pods have succeeded; else raise `PodFailed`."""
        running = len(self._workers)
        done = 0
        while running or self._index or done < len(self._peers):
            kind, number, channel = self._events.get()
            if channel is not None and channel not in self._peers:
                continue
            if kind in ("signal", "preempted"):
                raise self._preempt(number)
            if kind == "closed" and channel is not None:
                raise PodFailed(f"pod {self._peers[channel]} has failed or disconnected; the job has to restart")
            if kind == "exit" and number:
                raise PodFailed(f"a worker exited with status {number}", number)
            if kind == "finished":
                return
            running = running - (kind == "exit")
            done = done + (kind == "done")
            if kind == "exit" and not running and self._index:
                self._announce("done")
        self._announce("finished")

    def _preempt(self, number: int) -> PodFailed:
        """Pass a signal to the workers of all pods, and give this pod's workers the grace period to save."""
        self._announce("preempted", number)
        self._signal_workers(number)
        self._wait_for_workers(self._options.grace + STOP_S)
        return PodFailed(f"stopped by {signal.Signals(number).name}", 128 + number)

    def _stop_workers(self) -> None:
        self._signal_workers(signal.SIGTERM)
        self._wait_for_workers(STOP_S)
        self._signal_workers(signal.SIGKILL)

    def _signal_workers(self, number: int) -> None:
        for worker in self._workers:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, number)

    def _wait_for_workers(self, limit_s: float) -> None:
        deadline = time.monotonic() + limit_s
        for worker in self._workers:
            with suppress(subprocess.TimeoutExpired):
                worker.wait(max(0.0, deadline - time.monotonic()))

    def _log(self, line: str) -> None:
        print(f"heturun: pod {self._index}: {line}", file=sys.stderr, flush=True)


def _in_background(work: Callable[..., None], *args: object) -> None:
    threading.Thread(target=work, args=args, daemon=True).start()


def _numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def parser() -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(prog="python3 -m heturun.launch.pod", description="Run one pod's workers.")
    add = result.add_argument
    add("--leader", required=True, metavar="HOST:PORT", help="address at which pod 0 listens")
    add("--ranks", required=True, nargs="+", type=_numbers, metavar="R,R", help="the ranks of each pod")
    add("--gpu-ranks", type=_numbers, default=[], metavar="R,R", help="ranks that must not fall back to a CPU")
    add("--grace", type=float, default=DEFAULT_GRACE_S, metavar="S", help="seconds for saving after SIGTERM")
    add("--join-timeout", type=float, default=JOIN_S, metavar="S", help="seconds to wait for the other pods")
    add("command", nargs="+", help="the workers' command, after --")
    return result


def main(argv: Sequence[str]) -> int:
    arguments = parser()
    options = arguments.parse_args(argv)
    try:
        index = int(os.environ["JOB_COMPLETION_INDEX"])
        key = bytes.fromhex(os.environ["HETURUN_KEY"])
    except KeyError, ValueError:
        arguments.error("expected JOB_COMPLETION_INDEX and HETURUN_KEY, as in the pods of heturun --print k8s")
    if not 0 <= index < len(options.ranks):
        arguments.error(
            f"this is pod {index}, but --ranks lists {plural(len(options.ranks), 'pod')}; print the manifest again"
        )
    pod = Pod(options, index, key)
    for number in SIGNALS:
        signal.signal(number, pod.on_signal)
    return pod.run(os.environ)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
