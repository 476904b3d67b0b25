"""Throughput and latency of the coordinator's group decisions.

    python bench/coordinator.py                                  1,024 workers: 4 stages x 256 pipelines, about 10 s
    python bench/coordinator.py --stages 16 --pipelines 64       another job shape
    python bench/coordinator.py --wait adaptive --rate 2000 6000 another waiting rule, other loads

A decision is the reply to one `ready` request: it names the worker's averaging group. Each simulated worker is a DEALER
socket with CURVE keys and one request in flight. After the reply it computes for a random time around workers / rate,
then sends the next request. The coordinator is the real process, pinned to one core with its I/O thread; the other
cores drive the workers.

Latency runs from request to reply. It includes the time for which a group deliberately waits for more members: up to 10
ms with SDPipe's rule (--wait reference), and as long as it pays off with the adaptive rule. The row "scheduler alone"
isolates this part: it applies the same load on a virtual clock, without sockets. In the row "saturated" workers do not
compute, so all of them queue and the latency is workers / rate. "CPU" is CPU time over wall-clock time.
"""

import argparse
import heapq
import multiprocessing
import os
import random
import select
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import zmq

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from pipeline.cluster.launcher_client import JOURNAL_VARIABLE
from pipeline.coordination.groups.events import Form, Ready, Tick
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from pipeline.coordination.rpc.codec import Message
from pipeline.coordination.rpc.curve_keys import curve_keys
from pipeline.coordination.rpc.messages import Bye, Hello, JobRules, RequestHeader, name_of
from pipeline.coordination.rpc.serializer import JSON_SERIALIZER
from pipeline.coordination.server import spawn_coordinator

WARM_UP_S = 1.0


class Measured(NamedTuple):
    """One driver's measurements: request latencies, group sizes and the duration."""

    latencies_s: list[float]
    sizes: list[int]
    seconds: float


# --- the scheduler alone


def measure_scheduler(stages: int, pipelines: int, rules: Rules, rate: float, decisions: int) -> Measured:
    """Benchmark the scheduler without I/O; `seconds` is its CPU time, and latencies are on the virtual clock."""
    scheduler = GroupScheduler(stages, pipelines, rules)
    think_s = stages * pipelines / rate
    rng = random.Random(0)
    arrivals = [
        (rng.uniform(0.0, think_s), stage, pipeline) for stage in range(stages) for pipeline in range(pipelines)
    ]
    heapq.heapify(arrivals)
    delays = [think_s * rng.uniform(0.8, 1.2) for _ in range(4096)]
    wake = float("inf")
    spent = 0.0
    asked = {}
    latencies: list[float] = []
    sizes: list[int] = []
    while len(latencies) < decisions:
        if arrivals and arrivals[0][0] <= wake:
            now, stage, pipeline = heapq.heappop(arrivals)
            event: Ready | Tick = Ready(stage, pipeline, 0)
            asked[stage, pipeline] = now
        else:
            now = wake
            event = Tick()
            wake = float("inf")
        begin = time.thread_time()
        commands = scheduler.handle(event, now)
        spent += time.thread_time() - begin
        for command in commands:
            if isinstance(command, Form):
                sizes += [len(command.members)] * len(command.members)
                for member in command.members:
                    latencies.append(now - asked[command.stage, member])
                    heapq.heappush(arrivals, (now + delays[len(latencies) % 4096], command.stage, member))
            else:
                wake = command.time
    return Measured(latencies, sizes, spent)


# --- simulated workers


class SimulatedWorkers:
    """Many DEALER sockets, driven by one thread."""

    def __init__(self, address: str, key: bytes, rules: JobRules, workers: Sequence[tuple[int, int]]) -> None:
        self._context = zmq.Context(io_threads=1)
        self._context.set(zmq.MAX_SOCKETS, len(workers) + 64)
        server = curve_keys(key, "server").public
        mine = curve_keys(key, "client")
        self._sockets = []
        self._epoll = select.epoll()
        self._by_fd: dict[int, int] = {}
        self._steps = [0] * len(workers)
        self._asked = 0
        self._early = list[int]()
        self._asked_at: dict[int, float] = {}  # worker -> send time of its pending request
        for number, (stage, pipeline) in enumerate(workers):
            sock = self._context.socket(zmq.DEALER)
            sock.identity = b"p%d.s%d" % (pipeline, stage)
            sock.curve_serverkey = server
            sock.curve_publickey = mine.public
            sock.curve_secretkey = mine.secret
            sock.linger = 0
            sock.connect(f"tcp://{address}")
            self._sockets.append(sock)
            fd = sock.get(zmq.FD)
            self._by_fd[fd] = number
            self._epoll.register(fd, select.EPOLLIN)
            self._send(number, 0, Hello(stage, pipeline, 0, "here:1", 300.0, rules))

    def _send(self, number: int, count: int, request: Message) -> None:
        header = RequestHeader(name_of(type(request)), count, generation=0)
        self._send_bytes(number, JSON_SERIALIZER.add_header(header, JSON_SERIALIZER.encode_request(request)))

    def _send_bytes(self, number: int, text: bytes) -> None:
        sock = self._sockets[number]
        sock.send(text, zmq.NOBLOCK)
        if int(sock.get(zmq.EVENTS)) & zmq.POLLIN:  # the edge-triggered descriptor will not signal this message
            self._early.append(number)

    def receive(self, timeout_s: float) -> list[tuple[int, bytes]]:
        """Return (worker, message) for every message received."""
        found = []
        early = self._early
        self._early = []
        ready = [self._by_fd[fd] for fd, _ in self._epoll.poll(0.0 if early else timeout_s, 64)]
        for number in {*early, *ready}:
            sock = self._sockets[number]
            while sock.get(zmq.EVENTS) & zmq.POLLIN:
                found.append((number, sock.recv(zmq.NOBLOCK)))
        return found

    def wait_for_welcome(self) -> None:
        """Wait until the coordinator has welcomed every worker."""
        missing = set(range(len(self._sockets)))
        deadline = time.monotonic() + 60
        while missing:
            assert time.monotonic() < deadline, f"{len(missing)} workers were not admitted within 60 s"
            for number, data in self.receive(0.1):
                assert b'"late":false' in data, data
                missing.discard(number)

    def drive(self, think_s: float, seconds: float) -> Measured:
        """Run every worker's loop of request, reply and computation.

        Requests still pending at the end carry over to the next call: their group may need a worker that only asks
        then.
        """
        clock = time.perf_counter
        rng = random.Random(os.getpid())
        asked = self._asked_at
        begin = clock()
        counted = begin + min(WARM_UP_S, seconds)
        end = begin + min(WARM_UP_S, seconds) + seconds
        free = [number for number in range(len(self._sockets)) if number not in asked]
        due = [(begin + rng.uniform(0.0, think_s), number) for number in free]
        heapq.heapify(due)
        latencies: list[float] = []
        sizes: list[int] = []
        while (now := clock()) < end:
            for _ in range(64):
                if not due or due[0][0] > now:
                    break
                _, number = heapq.heappop(due)
                asked[number] = clock()
                self._send_ready(number)
            pause_s = 0.1 if not due else max(0.0, due[0][0] - clock())
            for number, data in self.receive(min(pause_s, 0.1)):
                now = clock()
                if b'"members"' not in data:
                    assert b'"error"' not in data, data
                    continue
                began = asked.pop(number)
                if counted <= now < end:
                    latencies.append(now - began)
                    sizes.append(data.count(b",", data.index(b"["), data.index(b"]")) + 1)
                heapq.heappush(due, (now + think_s * rng.uniform(0.8, 1.2), number))
        return Measured(latencies, sizes, seconds)

    def _send_ready(self, number: int) -> None:
        self._steps[number] += 1
        self._asked += 1
        text = b'{"type":"ready","n":%d,"a":%d,"g":0,"step":%d,"scope":""}'
        self._send_bytes(number, text % (self._asked, self._asked, self._steps[number]))

    def close(self) -> None:
        for number in range(len(self._sockets)):
            self._send(number, 1 << 40, Bye())
        deadline = time.monotonic() + 20
        missing = len(self._sockets)
        while missing and time.monotonic() < deadline:
            missing -= sum(b'"n":%d' % (1 << 40) in data for _, data in self.receive(0.1))
        self._context.destroy(linger=0)


def driver(address: str, key: bytes, rules: JobRules, workers: Sequence[tuple[int, int]], orders: Connection) -> None:
    """Run some of the workers in this process. An order is (compute seconds, duration); None ends the process."""
    simulated = SimulatedWorkers(address, key, rules, workers)
    simulated.wait_for_welcome()
    orders.send("met")
    while (order := orders.recv()) is not None:
        orders.send(simulated.drive(*order))
    simulated.close()


# --- the benchmark


def percentile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process, over all its threads."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def show(name: str, measured: Sequence[Measured], busy: float | None = None) -> None:
    latencies = [latency for one in measured for latency in one.latencies_s]
    sizes = [size for one in measured for size in one.sizes]
    rate = len(latencies) / max(one.seconds for one in measured)
    p50, p99 = (percentile(latencies, share) * 1e3 for share in (0.5, 0.99))
    participants = sum(size > 1 for size in sizes) / len(sizes)
    core = "" if busy is None else f"{busy:.0%}"
    print(
        f"{name:20} {rate:12,.0f} {p50:8.2f} {p99:8.2f} {statistics.mean(sizes):10.2f} {participants:11.1%} {core:>6}"
    )
    sys.stdout.flush()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stages", type=int, default=4, help="default: 4")
    parser.add_argument("--pipelines", type=int, default=256, help="default: 256")
    parser.add_argument("--max-group", type=int, default=8, help="default: 8")
    parser.add_argument("--wait", choices=("reference", "adaptive"), default="reference", help="default: reference")
    parser.add_argument(
        "--rate", type=float, nargs="+", default=[6000.0], help="offered load, decisions/s (default: 6000)"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="duration per row (default: 3)")
    parser.add_argument("--drivers", type=int, default=1, help="processes that simulate the workers (default: 1)")
    arguments = parser.parse_args()
    stages = arguments.stages
    pipelines = arguments.pipelines
    count = stages * pipelines

    print(f"{count} workers: {stages} stages of {pipelines} pipelines, groups of at most {arguments.max_group}\n")
    print(f"{'':20} {'decisions/s':>12} {'p50 ms':>8} {'p99 ms':>8} {'group size':>10} {'in a group':>11} {'CPU':>6}")
    alone = Rules(max_group=arguments.max_group, wait=arguments.wait)
    show("scheduler alone", [measure_scheduler(stages, pipelines, alone, max(arguments.rate), 100_000)])

    key = os.urandom(32)
    rules = JobRules(
        stages=stages, pipelines=pipelines, max_group=arguments.max_group, wait=arguments.wait, heartbeat_timeout_s=60.0
    )
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[:1])
    process, address = spawn_coordinator(key, "127.0.0.1")
    os.sched_setaffinity(0, cores[1:] or cores)
    workers = [(stage, pipeline) for pipeline in range(pipelines) for stage in range(stages)]
    drivers = []
    orders = []
    context = multiprocessing.get_context("spawn")
    for number in range(arguments.drivers):
        ours, theirs = context.Pipe()
        part = workers[number :: arguments.drivers]
        drivers.append(context.Process(target=driver, args=(address, key, rules, part, theirs), daemon=True))
        drivers[-1].start()
        theirs.close()  # otherwise the driver's exit would not give EOF
        orders.append(ours)
    for pipe in orders:
        assert pipe.recv() == "met"
    for rate in [*arguments.rate, float("inf")]:
        for pipe in orders:
            pipe.send((count / rate, arguments.seconds))
        time.sleep(min(WARM_UP_S, arguments.seconds))
        before = cpu_time_s(process.pid)
        begin = time.perf_counter()
        time.sleep(0.9 * arguments.seconds)
        busy = (cpu_time_s(process.pid) - before) / (time.perf_counter() - begin)
        name = "saturated" if rate == float("inf") else f"{rate:g} asked for"
        show(name, [pipe.recv() for pipe in orders], busy)
    for pipe in orders:
        pipe.send(None)
    for one in drivers:
        one.join(30)
    status = process.wait(30)
    assert status == 0, f"the coordinator ended with status {status}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as journal:
        os.environ[JOURNAL_VARIABLE] = journal  # the coordinator keeps one, as under heturun
        main()
