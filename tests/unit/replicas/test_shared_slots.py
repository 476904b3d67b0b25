"""Pushes and pulls through shared memory: equal to TCP's, safe against frozen and lost peers, and released."""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from pipeline.cluster.secure.pending_connections import hang_up
from pipeline.core.peers import server
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server import shared_slots
from pipeline.replicas.parameter_server.shard_store import ShardStore, serve
from pipeline.replicas.parameter_server.shared_slots import LocalServers, Notice, serve_slots
from pipeline.replicas.sync_driver import CommContext, MixStats, drive_generator
from pipeline.sync.parameter_server.client import ParameterServerClient, SliceHeading
from pipeline.transport import shared_memory
from tests.helpers.scripts.tiny_task import losses
from tests.helpers.threaded_jobs import train_here

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

KEY = b"k" * 32
WAIT_S = 30.0
COUNT = 50_000


def vector(seed):
    return torch.randn(COUNT, generator=torch.Generator().manual_seed(seed))


class WatchedStore(ShardStore):
    """Calls `before` ahead of each request, and counts the adds that came by TCP and by shared memory."""

    def __init__(self):
        super().__init__()
        self.before = lambda stream: None
        self.by_tcp = 0
        self.shared = 0

    def answer(self, stream, peer, payload, *, in_place=None):
        self.before(stream)
        if stream.startswith("add"):
            self.shared += in_place is not None
            self.by_tcp += in_place is None
        return super().answer(stream, peer, payload, in_place=in_place)


class Worker:
    """A client with its connections to the servers, of which `local` are on its host."""

    def __init__(self, stack, servers, *, local, pipeline=0, copies=1):
        self.p2p = stack.enter_context(closing(TcpCommunicator(pipeline, KEY, timeout_s=WAIT_S)))
        self.fallbacks = []
        self.local = LocalServers(self.p2p, [server(number) for number in local], report=self.fallbacks.append)
        self.groups = SimpleNamespace(
            live=(pipeline,), fenced=False, generations={}, lost_servers=frozenset(), has_ended=False
        )
        shares = (1 / len(servers),) * len(servers)
        self._context = CommContext(
            self.groups, self.p2p, MixStats(), 0, pipeline, shares=shares, copies=copies, local_servers=self.local
        )
        self.addresses = {each.pipeline: each.address for each in servers}
        self._announce()
        self.client = ParameterServerClient(slice_bytes=16 << 10)
        self.run(self.client.start(vector(0)))

    def _announce(self):
        self.p2p.set_peers(self.addresses, {}, 0)
        self.local.set_addresses(self.addresses)

    def lose(self, number):
        self.groups.lost_servers |= {number}
        del self.addresses[server(number)]
        self._announce()
        self.p2p.lost(server(number))

    def run(self, generator):
        return drive_generator(generator, self._context)

    def add(self, seed, **options):
        return self.run(self.client.add(vector(seed), factor=0.5, **options))


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def start_servers(stack, count):
    stores = [WatchedStore() for _ in range(count)]
    servers = []
    for number, store in enumerate(stores):
        servers.append(stack.enter_context(closing(TcpCommunicator(server(number), KEY, timeout_s=WAIT_S))))
        serve(servers[-1], store)
        serve_slots(servers[-1], store)
    return stores, servers


def after(*seeds):
    """The weights after these pushes; halving is exact, so a fused multiply-add gives the same."""
    return sum((0.5 * vector(seed) for seed in seeds), vector(0))


def held_by(store):
    return torch.cat([shard.x for _, shard in sorted(store.shards.items())])


def mapped_segments():
    """The inodes of the nameless files of /dev/shm that this process maps."""
    rows = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    return {row[4] for row in rows if len(row) == 7 and row[5].startswith("/dev/shm/")}


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.parametrize(("local", "copies"), [((0, 1), 1), ((1,), 1), ((0, 1), 2), ((0,), 2), ((), 1)])
def test_pushes_and_pulls_give_the_plain_sum_and_count_their_bytes(stack, local, copies):
    stores, servers = start_servers(stack, 2)
    worker = Worker(stack, servers, local=local, copies=copies)
    first = worker.add(1)
    before = worker.p2p.sent.payload
    worker.add(2, reply=False)
    wait_until(lambda: worker.p2p.sent.payload - before >= copies * 4 * COUNT)
    assert torch.equal(worker.run(worker.client.read(first)), after(1, 2))
    assert torch.equal(worker.add(3), after(1, 2, 3))
    assert torch.equal(first, after(1)), "a result is not a view of a slot"
    assert [(each.shared > 0, each.by_tcp > 0) for each in stores] == [(n in local, n not in local) for n in range(2)]


@pytest.mark.parametrize(
    "options",
    [
        {"pipelines": 1, "stages": 2, "pipeline": "hetpipe", "staleness": 0, "partition": "4,4"},
        {"pipelines": 1, "pipeline": "hetpipe", "compressor": "sign"},
        {"pipelines": 2, "kvstore": "dist_sync"},
        {"pipelines": 1, "kvstore": "dist_async"},
    ],
    ids=["hetpipe", "compressed", "dist_sync", "dist_async"],
)
def test_a_job_equals_that_over_tcp_bit_for_bit(tmp_path, options):
    used = []
    for name, off in (("shared", False), ("tcp", True)):
        with mock.patch.object(shared_slots.Slots, "write", autospec=True, side_effect=shared_slots.Slots.write) as spy:
            values = {"epochs": 1, "disp_batches": 1, "slice_bytes": 1024, "heartbeat_timeout": 60.0, **options}
            train_here(tmp_path / name, task={}, no_shared_memory=off, **values)
        used.append(spy.called)
    assert used == [True, False]
    assert losses(tmp_path / "shared") == losses(tmp_path / "tcp") != []


def test_a_server_that_thaws_finds_its_request_unchanged_and_changes_no_result(stack):
    (frozen, other), servers = start_servers(stack, 2)
    worker = Worker(stack, servers, local=(0, 1), copies=2)
    reached = threading.Event()
    thawed = threading.Event()
    stack.callback(thawed.set)
    frozen.before = lambda stream: (reached.set(), thawed.wait(WAIT_S))
    with ThreadPoolExecutor(1) as pool:
        pushing = pool.submit(worker.add, 1)
        assert reached.wait(WAIT_S)
        worker.lose(0)
        assert torch.equal(pushing.result(WAIT_S), after(1))
    results = [worker.add(seed) for seed in (2, 3)]
    thawed.set()
    wait_until(lambda: not servers[0].is_used)
    held = held_by(frozen)
    assert torch.equal(held[:16], after(1)[:16]) and ((held == after(1)) | (held == after())).all()
    assert torch.equal(results[1], after(1, 2, 3)) and torch.equal(held_by(other), after(1, 2, 3))


def test_a_worker_that_is_frozen_while_it_reads_blocks_nobody_and_gets_the_reply_of_its_request(stack):
    _, servers = start_servers(stack, 1)
    slow, fast = (Worker(stack, servers, local=(0,), pipeline=number) for number in range(2))
    question = (server(0), (torch.tensor(SliceHeading(0, 0, 0, 0)), torch.zeros(0, dtype=torch.int64)))

    def keep(answer):
        assert torch.equal(fast.add(1), after(1))
        return (answer[0].clone(),)

    ((first,),) = slow.local.ask([question], "read", reply_bytes=16 << 10, keep=keep)
    assert torch.equal(first, after()[: len(first)])


def test_a_push_whose_connection_breaks_is_applied_once(stack):
    (store,), servers = start_servers(stack, 1)
    worker = Worker(stack, servers, local=(0,))

    def cut_once(stream):
        if store.shared == 4:
            for sock in list(servers[0]._callers):
                hang_up(sock)

    store.before = cut_once
    assert torch.equal(worker.add(1), after(1))
    assert store.shared > len(store.shards) and {row[-1] for row in store.ledger()} == {1}


def test_weights_that_a_reply_over_tcp_refers_to_are_not_changed_in_place(stack):
    (store,), servers = start_servers(stack, 1)
    worker = Worker(stack, servers, local=(0,))
    worker.add(1)
    (unsent,) = store.answer("read", 1, (torch.tensor(SliceHeading(0, 0, 0, 0)), torch.zeros(0, dtype=torch.int64)))
    worker.add(2)
    assert torch.equal(unsent, after(1)[: len(unsent)])


@pytest.mark.parametrize("function", ["create", "attach"])
@pytest.mark.parametrize("on_server", [False, True])
def test_either_end_that_cannot_share_makes_the_worker_use_tcp_and_say_so_once(stack, function, on_server):
    (store,), servers = start_servers(stack, 1)
    worker = Worker(stack, servers, local=(0,))
    real = getattr(shared_memory, function)

    def failing(*arguments):
        if (threading.current_thread().name == "p2p-reader") == on_server:
            raise shared_memory.SharedMemoryUnavailable("no room")
        return real(*arguments)

    with mock.patch.object(shared_memory, function, failing):
        worker.add(1)
        assert torch.equal(worker.add(2), after(1, 2))
    assert worker.fallbacks == ["server 0: no room"]
    assert store.shared == 0


@pytest.mark.parametrize("lost", ["server", "worker"])
def test_the_segments_of_a_lost_peer_are_released(stack, lost):
    _, servers = start_servers(stack, 1)
    before = mapped_segments()
    worker = Worker(stack, servers, local=(0,))
    worker.add(1)
    assert len(mapped_segments() - before) == 2
    if lost == "server":
        worker.lose(0)
    else:
        worker.p2p.close()
        worker.local.set_addresses({})
    wait_until(lambda: mapped_segments() <= before)


def test_scalars_and_matrices_are_read_from_their_own_slot():
    slots = shared_slots.Slots(shared_memory.create(3 * 4096))
    payloads = [(torch.tensor(slot + 1.0), torch.arange(6.0).view(2, 3).t() + slot) for slot in range(3)]
    notices = [slots.write(slot, pack(payload)) for slot, payload in enumerate(payloads)]
    torch.testing.assert_close([unpack(slots.read(each.slot, each.nbytes)) for each in notices], payloads)


def test_an_announcement_outside_the_slots_is_refused(stack):
    _, servers = start_servers(stack, 1)
    worker = Worker(stack, servers, local=(0,))
    segment = shared_memory.create(3 * 4096)
    with pytest.raises(Exception, match="5000 bytes in slot 2: there are 3 slots of 4096 bytes"):
        worker.p2p.ask([(server(0), Notice(segment.handle, 2, 5000, "add").to_payload())], shared_slots.STREAM)
