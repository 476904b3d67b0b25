"""The coordinator and its clients over real sockets."""

import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, NamedTuple

import pytest
import zmq

from pipeline.cluster.exit_handler import is_secondary
from pipeline.coordination.rpc.client import Client
from pipeline.coordination.rpc.curve_keys import curve_keys
from pipeline.coordination.rpc.errors import JobOver, Replaced, Welcome
from pipeline.coordination.rpc.future import DeadlineFuture
from pipeline.coordination.rpc.messages import (
    FRAME_BYTES,
    REQUESTS,
    Hello,
    JobRules,
    NextBatch,
    Refusal,
    RequestKind,
)
from pipeline.coordination.rpc.session import Resolved, Session
from pipeline.coordination.server import ORPHAN_S, Coordinator, spawn_coordinator
from pipeline.coordination.state.handlers import HANDLERS
from pipeline.coordination.state.job import JobState
from pipeline.coordination.state.membership import Requester
from pipeline.errors import CoordinatorLost, Fenced, PeerLost, PeerTimeout, TooFewReplicas, UserError
from tests.conftest import thorough
from tests.unit.coordination.test_state_machine import record

KEY = bytes(range(32))
SOON_S = 20.0  # far longer than anything here takes
NEVER_S = 1e6


@contextmanager
def coordinator(key: bytes = KEY) -> Iterator[Coordinator]:
    """Run a coordinator in a thread of this process."""
    serving = Coordinator(key, "127.0.0.1")
    failures: list[BaseException] = []

    def run() -> None:
        try:
            serving.run()
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield serving
    finally:
        serving.end()
        thread.join(SOON_S)
        serving.close()
    assert not failures, failures


class Job:
    """The clients of one job; `lost` and `joined` hold the notifications that each rank received."""

    def __init__(self, address: str, rules: JobRules) -> None:
        self.address = address
        self.rules = rules
        self.clients: list[Client] = []
        self.lost: dict[int, SimpleQueue[tuple[int, int]]] = {}
        self.joined: dict[int, SimpleQueue[tuple[int, int]]] = {}

    def client(self, pipeline: int, stage: int = 0, **options: Any) -> Client:
        rank = pipeline * self.rules.stages + stage
        lost = self.lost[rank] = SimpleQueue()
        joined = self.joined[rank] = SimpleQueue()
        client = Client(
            self.address,
            options.pop("key", KEY),
            options.pop("rules", self.rules),
            stage=stage,
            pipeline=pipeline,
            mesh_address=f"host{pipeline}:{stage}",
            on_lost=lambda *notification: lost.put(notification),
            on_joined=lambda *notification: joined.put(notification),
            **options,
        )
        self.clients.append(client)
        return client

    def start(self) -> list[Client]:
        """Return the clients of all workers in rank order, after the start barrier."""
        ranks = range(self.rules.stages * self.rules.pipelines)
        clients = [self.client(*divmod(rank, self.rules.stages)) for rank in ranks]
        hello(clients)
        return clients


def hello(clients: Sequence[Client]) -> list[Welcome]:
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(Client.hello, clients))


@contextmanager
def job(address: str, **rules: Any) -> Iterator[Job]:
    known = {"stages": 1, "pipelines": 2, "policy": "all", "heartbeat_timeout_s": NEVER_S}
    working = Job(address, JobRules(**{**known, **rules}))
    try:
        yield working
    finally:
        for client in working.clients:
            client.close()


def results(futures: Sequence[Future[Any]]) -> list[Any]:
    return [future.result(SOON_S) for future in futures]


def wait_until(what: Callable[[], bool]) -> None:
    """Poll until the condition holds; fail after `SOON_S`."""
    deadline = time.monotonic() + SOON_S
    while not what():
        assert time.monotonic() < deadline
        time.sleep(0.005)


# --- one job


def test_two_workers_form_a_group() -> None:
    with coordinator() as server, job(server.address) as work:
        first, second = work.start()
        assert first.live == (0, 1) and first.peers == {0: "host0:0", 1: "host1:0"}
        one, two = results([first.ready(1), second.ready(1)])
        assert one == two and one.members == (0, 1) and one.reason


@pytest.mark.integration
def test_a_whole_job_from_hello_to_bye() -> None:
    process, address = spawn_coordinator(KEY, "127.0.0.1")
    with job(address, stages=2, pipelines=2, even=True) as work:
        clients = work.start()
        for client in clients:
            client.begin(0, 0, 4)
        assert results([client.batch_index(0, 0) for client in clients]) == [0, 0, 1, 1]
        assert results([client.batch_index(0, 1) for client in clients]) == [2, 2, 3, 3]
        assert results([client.batch_index(0, 2) for client in clients]) == [None] * 4
        clients[0].done(0)
        one, two = results([client.final(0) for client in clients[::2]])
        assert one == two and one.members == (0, 1)
        assert results(
            [client.gather("loss", client.pipeline / 2, "stage", "rows to first") for client in clients]
        ) == [{0: 0, 2: 0.5}, {1: 0, 3: 0.5}, None, None]
        assert [client.first("name", client.stage).result(SOON_S) for client in clients[1::-1]] == [1, 1]
        for client in clients:
            client.bye()
    assert process.wait(SOON_S) == 0


def test_mismatched_job_rules_raise_user_error() -> None:
    with coordinator() as server, job(server.address) as work:
        first = work.client(0)
        second = work.client(1, rules=JobRules(stages=1, pipelines=2, max_group=4))
        waiting = ThreadPoolExecutor(1).submit(first.hello)
        wait_until(lambda: server._state_machine.met)
        with pytest.raises(UserError, match="pass the same flags to every process"):
            second.hello()
        third = work.client(1)
        third.hello()
        assert waiting.result(SOON_S) == Welcome(0, False, -1, 0)


def test_invalid_request_raises_in_the_caller() -> None:
    with coordinator() as server, job(server.address) as work:
        first, _ = work.start()
        first.ready(1)
        with pytest.raises(ValueError, match="is already waiting"):
            first.ready(2).result(SOON_S)
        with pytest.raises(ValueError, match="the coordinator accepts at most"):
            first.gather("x", "y" * FRAME_BYTES, "all", "given")


def test_timeout_names_the_missing_worker() -> None:
    with coordinator() as server, job(server.address) as work:
        lone = work.client(0, timeout_s=0.1)
        with pytest.raises(PeerTimeout, match=r"waited 0.1 s \(hello\) for stage 0 of pipeline 1") as late:
            lone.hello()
        assert is_secondary(late.value)  # the missing worker is the cause, not the waiting one
        assert isinstance(late.value, TimeoutError)


def test_many_clients_in_one_process() -> None:
    with coordinator() as server, job(server.address, stages=4, pipelines=8) as work:
        clients = work.start()
        groups = results([client.ready(1) for client in clients])
        assert {group.members for group in groups} == {tuple(range(8))}
        rows = results([client.gather("x", n, "all", "rows to first") for n, client in enumerate(clients)])
        assert rows == [dict(enumerate(range(32))), *[None] * 31]
        sums = results([client.gather("x", record("sum", n), "all", "record") for n, client in enumerate(clients)])
        assert sums == [[sum(range(32))]] * 32


class Sing(NamedTuple):
    """A request type defined by this test."""

    word: str
    times: int


class Sung(NamedTuple):
    """The reply to `Sing`."""

    song: str
    listeners: tuple[int, ...]


def sing(job: JobState, requester: Requester, request: Sing, now: float) -> Sung | Refusal:
    if request.times > 9:
        return Refusal("refused", "nobody listens that long")
    return Sung(request.word * request.times, job.membership.live)


def test_new_request_type_needs_only_a_class_a_table_entry_and_a_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(REQUESTS, "sing", RequestKind(Sing, Sung, stages="first"))
    monkeypatch.setitem(HANDLERS, Sing, sing)
    with coordinator() as server, job(server.address, stages=2) as work:
        first, last, *_ = work.start()
        assert first.ask(Sing("la", 3)).result(SOON_S) == Sung("lalala", (0, 1))
        with pytest.raises(ValueError, match="nobody listens"):
            first.ask(Sing("la", 10)).result(SOON_S)
        with pytest.raises(ValueError, match=r"stage 1 sent a request \(sing\) that only the first stage may"):
            last.ask(Sing("la", 3)).result(SOON_S)


def test_prefetched_batch_index_resolves_without_a_request() -> None:
    session = Session(Hello(0, 0, 0, "", 9.0, JobRules(stages=1, pipelines=2)))
    first = session.ask(NextBatch(0, 0))
    assert session.has_unsent_requests and len(session.payloads()) == 1 and not session.has_unsent_requests
    session.take(json.dumps({"n": first, "batch_index": 5, "more": [8]}).encode(), 0.0)
    second = session.ask(NextBatch(0, 1))
    assert session.events() == [Resolved(first, 5), Resolved(second, 8)]
    assert not session.has_unsent_requests and session.payloads() == []
    session.ask(NextBatch(0, 2))
    assert session.has_unsent_requests


# --- unauthenticated clients and malformed messages


def send_raw(address: str, prepare: Callable[[zmq.Socket[bytes]], None], frames: Sequence[bytes]) -> bytes | None:
    """Send frames from a raw socket; return the reply, or None after half a second."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as sock:
        sock.linger = 0
        prepare(sock)
        sock.connect(f"tcp://{address}")
        sock.send_multipart(frames)
        return sock.recv() if sock.poll(500) else None


def with_keys(server: bytes, client: bytes) -> Callable[[zmq.Socket[bytes]], None]:
    def prepare(sock: zmq.Socket[bytes]) -> None:
        sock.identity = b"stranger"
        sock.curve_serverkey = curve_keys(server, "server").public
        sock.curve_publickey, sock.curve_secretkey = curve_keys(client, "client")

    return prepare


PING = [b'{"type":"ping","g":0}']


def test_client_without_the_key_gets_no_reply(capfd: pytest.CaptureFixture[str]) -> None:
    other = b"x" * 32
    with coordinator() as server:
        assert send_raw(server.address, with_keys(KEY, KEY), PING) is not None
        assert send_raw(server.address, with_keys(other, other), PING) is None  # no handshake
        assert send_raw(server.address, with_keys(KEY, other), PING) is None  # right server key, unknown client key
        assert send_raw(server.address, lambda sock: None, PING) is None  # no CURVE at all
        assert send_raw(server.address, with_keys(KEY, KEY), PING) is not None
    assert capfd.readouterr().err.count("rejected a client") == 1


def test_client_with_the_wrong_key_gets_a_clear_error() -> None:
    with coordinator() as server, job(server.address) as work:
        stranger = work.client(0, key=b"x" * 32)
        with pytest.raises(CoordinatorLost, match="rejected this job's key"):
            stranger.hello()


def test_malformed_messages_are_dropped_and_logged_once(capfd: pytest.CaptureFixture[str]) -> None:
    with coordinator() as server, job(server.address) as work:
        first, second = work.start()
        for frames in (
            [b"{"],
            [b"{"],
            [b"\xff\xfe"],
            [b"[" * 100_000],
            [b"17"],
            [b"{}", b"{}", b"{}"],
            [b'"' + b"x" * FRAME_BYTES + b'"'],
            [json.dumps({"type": "hello", "n": 1, "g": 0}).encode()],
            [b""],
        ):
            send_raw_and_ping(server.address, frames)
        assert (
            send_raw(server.address, with_keys(KEY, KEY), [b"y" * 3 * FRAME_BYTES]) is None
        )  # the connection is closed
        assert results([first.ready(1), second.ready(1)])[0].members == (0, 1)
    stderr = capfd.readouterr().err
    assert stderr.count("dropped a message: not JSON\n") == 1
    for complaint in (
        "not a JSON object",
        "more than one frame",
        f"longer than {FRAME_BYTES} bytes",
        "hello: stage",
    ):
        assert complaint in stderr, stderr


def send_raw_and_ping(address: str, frames: Sequence[bytes]) -> None:
    """Send frames and then a ping, whose reply shows that the frames have been handled."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as sock:
        sock.linger = 0
        with_keys(KEY, KEY)(sock)
        sock.connect(f"tcp://{address}")
        sock.send_multipart(frames)
        sock.send_multipart(PING)
        assert sock.poll(SOON_S * 1000)


# --- unreachable coordinator


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.1:x", "a b:4711", ""])
def test_invalid_address_fails_immediately(address: str) -> None:
    with job(address) as work:
        client = work.client(0)
        with pytest.raises(CoordinatorLost, match=r"cannot connect to the coordinator at .*: "):
            client.hello()
        with pytest.raises(CoordinatorLost):
            client.ready(1).result()


NO_FILES_LEFT = """
import os, resource, sys
from pipeline.coordination.rpc.future import DeadlineFuture
from pipeline.coordination.rpc.client import Client
from pipeline.coordination.rpc.messages import JobRules
from pipeline.errors import CoordinatorLost
client = Client(sys.argv[1], bytes(32), JobRules(stages=1, pipelines=1), stage=0, pipeline=0)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
try:
    while True:
        os.dup(0)
except OSError:
    pass
try:
    client.hello()
except CoordinatorLost as error:
    print(error)
client.close()
"""


@pytest.mark.integration
def test_hello_reports_running_out_of_file_descriptors() -> None:
    command = [sys.executable, "-c", NO_FILES_LEFT, "127.0.0.1:4711"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SOON_S)
    assert "cannot connect to the coordinator at 127.0.0.1:4711: Too many open files" in done.stdout, done


def test_future_times_out_if_the_client_thread_never_resolves_it() -> None:
    stuck: DeadlineFuture[int] = DeadlineFuture(0.05, "the coordinator's reply (ready)")
    for wait in (stuck.result, stuck.exception):
        with pytest.raises(PeerLost, match=r"waited 0.05 s for the coordinator's reply \(ready\)"):
            wait()
    stuck.set_exception(PeerTimeout("waited 300 s for stage 1"))
    with pytest.raises(PeerTimeout, match="for stage 1"):
        stuck.result()


# --- losses


def test_silent_pipeline_is_lost_and_the_others_continue() -> None:
    with coordinator() as server, job(server.address, pipelines=3, heartbeat_timeout_s=2.0) as work:
        clients = work.start()
        clients[0].begin(0, 0, 100)
        waiting = [clients[0].ready(1), clients[2].ready(1)]
        clients[1].close()  # without sending bye
        assert [group.members for group in results(waiting)] == [(0, 2), (0, 2)]
        assert work.lost[0].get(timeout=SOON_S) == (1, 1) == work.lost[2].get(timeout=SOON_S)
        assert clients[0].live == (0, 2) and clients[0].generations[1] == 1 and 1 not in clients[0].peers


def test_launcher_can_declare_a_pipeline_lost() -> None:
    with coordinator() as server, job(server.address, pipelines=2) as work:
        first, _ = work.start()
        waiting = first.ready(1)
        server.lost(1, "killed by signal 9")
        assert waiting.result(SOON_S).members == (0,)


def freeze(client: Client) -> Callable[[], None]:
    """Block a client's thread in a callback, as SIGSTOP would; return a function that resumes it."""
    resume = threading.Event()
    frozen = threading.Event()

    def hold(_: Future[Any]) -> None:
        frozen.set()
        assert resume.wait(SOON_S)

    client.first("anything", 0).add_done_callback(hold)
    assert frozen.wait(SOON_S)
    return resume.set


def test_frozen_pipeline_is_fenced_and_rejoins() -> None:
    with coordinator() as server, job(server.address, stages=2, pipelines=2, heartbeat_timeout_s=2.0) as work:
        clients = work.start()
        for client in clients:
            client.begin(0, 0, 100)
        assert results([client.batch_index(0, 0) for client in clients[:2]]) == [0, 0]
        assert results([client.batch_index(0, 0) for client in clients[2:]]) == [1, 1]
        waiting = clients[2].ready(1)
        resume = freeze(clients[3])
        with pytest.raises(Fenced, match="stage 1 was silent"):
            waiting.result(SOON_S)
        assert clients[2].fenced and work.lost[2].get(timeout=SOON_S) == (1, 1)
        assert clients[2].ready(1).result(SOON_S).reason == "pipeline 1 is incomplete"
        assert [group.members for group in results([client.ready(1) for client in clients[:2]])] == [(0,), (0,)]
        late = clients[3].ready(1)  # it has not learnt of the fencing yet
        resume()
        with pytest.raises(Fenced):
            late.result(SOON_S)
        assert results([client.batch_index(0, 0) for client in clients[2:]]) == [1, 1]
        assert results([client.state_source() for client in clients[2:]]) == [(0, "host0:0"), (0, "host0:1")]
        welcomes = results([client.refreshed() for client in clients[2:]])
        assert welcomes == [Welcome(1, False, 0, 1, step=1)] * 2 and not clients[2].fenced
        assert work.joined[0].get(timeout=SOON_S) == (1, 1) and clients[0].peers[1] == "host1:0"
        assert clients[2].live == clients[0].live == (0, 1)
        assert [group.members for group in results([clients[1].ready(2), clients[3].ready(2)])] == [(0, 1), (0, 1)]


def test_restarted_process_replaces_the_old_incarnation() -> None:
    with coordinator() as server, job(server.address, pipelines=2) as work:
        first, old = work.start()
        for client in (first, old):
            client.begin(0, 0, 100)
            client.first("begun", True).result(SOON_S)
        new = work.client(1, incarnation=1)
        assert new.hello() == Welcome(1, True, 0, 0)
        assert new.state_source().result(SOON_S) == (0, "host0:0")
        assert new.refreshed().result(SOON_S) == Welcome(1, False, 0, 0)
        assert [group.members for group in results([first.ready(1), new.ready(1)])] == [(0, 1), (0, 1)]
        with pytest.raises(Replaced):
            old.ready(1).result(SOON_S)


def test_rejoining_after_the_end_raises_job_over() -> None:
    with coordinator() as server, job(server.address, pipelines=2) as work:
        first, second = work.start()
        first.suspect(1)
        assert work.lost[1].get(timeout=SOON_S) == (1, 1)
        first.bye()
        with pytest.raises(JobOver):
            second.state_source().result(SOON_S)


def test_too_few_replicas_end_the_job() -> None:
    with coordinator() as server, job(server.address, pipelines=2, min_replicas=2) as work:
        first, _ = work.start()
        waiting = first.ready(1)
        server.lost(1, "killed by signal 9")
        with pytest.raises(TooFewReplicas, match=r"1 of 2 pipelines is left, and --min-replicas is 2: .*signal 9"):
            waiting.result(SOON_S)
        with pytest.raises(TooFewReplicas):
            first.ready(2).result(SOON_S)


# --- coordinator failure and exit


@pytest.mark.integration
def test_a_killed_coordinator_fails_everything_at_once() -> None:
    process, address = spawn_coordinator(KEY, "127.0.0.1")
    with job(address, heartbeat_timeout_s=60.0) as work:
        first, _ = work.start()
        waiting = first.ready(1)
        process.kill()
        with pytest.raises(CoordinatorLost, match="has exited"):  # missing heartbeats would give "silent for"
            waiting.result(SOON_S)
        with pytest.raises(CoordinatorLost):
            first.ready(2).result(SOON_S)
        first.bye()
    assert process.wait(SOON_S) == -signal.SIGKILL


@pytest.mark.integration
def test_clients_tolerate_a_briefly_frozen_coordinator() -> None:
    process, address = spawn_coordinator(KEY, "127.0.0.1")
    try:
        with job(address, heartbeat_timeout_s=2.0) as work:
            clients = [work.client(pipeline, max_silence_s=NEVER_S) for pipeline in (0, 1)]
            hello(clients)
            waiting = clients[0].ready(1)
            os.kill(process.pid, signal.SIGSTOP)
            other = clients[1].ready(1)
            with pytest.raises(TimeoutError):
                other.result(5.0)  # meanwhile the clients have made new connections
            os.kill(process.pid, signal.SIGCONT)
            assert [group.members for group in results([waiting, other])] == [(0, 1), (0, 1)]
            assert clients[0].live == (0, 1)
    finally:
        process.kill()
        process.wait()


@pytest.mark.integration
def test_a_silent_coordinator_is_lost() -> None:
    process, address = spawn_coordinator(KEY, "127.0.0.1")
    try:
        with job(address, heartbeat_timeout_s=0.4) as work:
            clients = [work.client(pipeline, max_silence_s=1.0) for pipeline in (0, 1)]
            hello(clients)
            waiting = clients[0].ready(1)
            os.kill(process.pid, signal.SIGSTOP)
            with pytest.raises(CoordinatorLost, match="silent for"):
                waiting.result(SOON_S)
    finally:
        process.kill()
        process.wait()


def test_callback_error_reaches_pending_requests() -> None:
    def fail(pipeline: int, generation: int) -> None:
        raise RuntimeError("no such peer")

    with coordinator() as server, job(server.address, pipelines=2) as work:
        clients = [work.client(0), work.client(1)]
        hello(clients)
        clients[0]._on_lost = fail
        waiting = clients[0].ready(1)
        server.lost(1, "killed")
        with pytest.raises(CoordinatorLost, match="no such peer"):
            waiting.result(SOON_S)


@pytest.mark.integration
def test_unused_coordinator_exits_when_stdin_closes() -> None:
    process, _ = spawn_coordinator(KEY, "127.0.0.1")
    assert process.stdin is not None
    process.stdin.close()
    assert process.wait(SOON_S) == 0


KILLED_WORKER = """
import os, signal, sys
from pipeline.coordination.rpc.client import Client
from pipeline.coordination.rpc.messages import JobRules
from pipeline.coordination.server import spawn_coordinator
process, address = spawn_coordinator(bytes(32), "127.0.0.1")
if not os.fork():
    os.close(2)
    sys.stdin.read()
    os._exit(0)
Client(address, bytes(32), JobRules(stages=1, pipelines=1), stage=0, pipeline=0).hello()
os.kill(os.getpid(), signal.SIGKILL)
"""


@thorough
@pytest.mark.integration
def test_a_coordinator_ends_soon_after_its_job_is_killed_even_if_a_fork_survives() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", KILLED_WORKER], stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as worker:
        assert worker.wait(SOON_S) == -signal.SIGKILL
        closed = select.poll()
        closed.register(worker.stderr, select.POLLHUP)  # only the coordinator still has it
        assert closed.poll(1000 * 0.8 * ORPHAN_S)


@pytest.mark.integration
def test_sigterm_exits_an_idle_coordinator_with_status_0() -> None:
    process, _ = spawn_coordinator(KEY, "127.0.0.1")
    process.terminate()
    assert process.wait(SOON_S) == 0


@pytest.mark.integration
def test_sigterm_with_active_workers_exits_with_a_failure() -> None:
    process, address = spawn_coordinator(KEY, "127.0.0.1")
    with job(address, pipelines=1) as work:
        work.start()
        process.terminate()
        assert process.wait(SOON_S) == 128 + signal.SIGTERM


@pytest.mark.integration
def test_server_and_client_do_not_import_torch() -> None:
    code = (
        "import sys, pipeline.coordination.server, pipeline.coordination.rpc.client; sys.exit('torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60).returncode == 0
