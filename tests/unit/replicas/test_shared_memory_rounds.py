"""Rounds of elastic replicas through shared memory: equal to TCP's, and safe when a member is killed or frozen."""

import contextlib
import gc
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial, reduce
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from pipeline.errors import GroupBroken, PeerOverdue
from pipeline.replicas.p2p import allreduce
from pipeline.replicas.p2p.allreduce import mean_of
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.shm import carrier as carrier_module
from pipeline.replicas.shm import outbox as outbox_module
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.transport import shared_memory
from pipeline.transport.shared_memory import Handle, Segment, SharedMemoryUnavailable
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import ROOT
from tests.unit.replicas.test_p2p import (
    KEY,
    PATIENCE_S,
    Results,
    averages,
    communicators,
    random_models,
    run_concurrently,
    share_addresses,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

ONE_PHASE, TWO_PHASES = 20_001, 60_001  # elements, with the limit that `small_limits` sets


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carrier_module, "SMALL_ON_HOST_BYTES", 100_000)
    monkeypatch.setattr(carrier_module, "WINDOW_BYTES", 1000)


class Members:
    """Replicas on the given hosts. One that is alone on its host has no carrier, as in a job."""

    def __init__(self, p2ps: Sequence[TcpCommunicator], hosts: str) -> None:
        self.p2ps = p2ps
        self.reports = list[str]()
        self.carriers: list[Any] = []
        for p2p, host in zip(p2ps, hosts, strict=True):
            p2p.hosts = hosts
            local = {other for other, theirs in enumerate(hosts) if theirs == host} - {p2p.pipeline}
            self.carriers.append(SharedMemoryCarrier(p2p, "x", local, report=self.reports.append) if local else p2p)

    def average(self, pipeline: int, x: Tensor, members: Sequence[int], round: int) -> Tensor:
        return self.carriers[pipeline].average(x, members, round)

    def lose(self, pipeline: int, *, told: Sequence[int]) -> None:
        """Tell some members that a pipeline was declared lost, as `ElasticGroup.on_lost` does."""
        for member in told:
            self.p2ps[member].set_peers(
                {p2p.pipeline: p2p.address for p2p in self.p2ps if p2p.pipeline != pipeline}, {pipeline: 1}, 0
            )
            self.p2ps[member].lost(pipeline, 1)
            if self.carriers[member] is not self.p2ps[member]:
                self.carriers[member].forget(pipeline)


@contextlib.contextmanager
def members_on(hosts: str, **options: Any) -> Iterator[Members]:
    with communicators(len(hosts), **options) as p2ps:
        members = Members(p2ps, hosts)
        yield members
        for carrier in members.carriers:
            carrier.close()


def exact_mean(xs: dict[int, Tensor], hosts: str = "") -> Tensor:
    """The mean in NumPy: summed in at least float32 within each host and then over them, divided, and rounded once."""
    dtype = next(iter(xs.values())).dtype
    sums = {}
    for member in sorted(xs):
        array = xs[member].to(torch.promote_types(dtype, torch.float32)).numpy()
        host = hosts[member] if hosts else ""
        sums[host] = sums[host] + array if host in sums else array
    total = reduce(np.add, sums.values())
    return torch.from_numpy(np.divide(total, total.dtype.type(len(xs)))).to(dtype)


def all_equal(results: Results, expected: Tensor) -> bool:
    return all(isinstance(result, Tensor) and torch.equal(result, expected) for result in results.values())


def mappings() -> set[tuple[str, str]]:
    """Return the permissions and the inode of each nameless file in /dev/shm that this process has mapped."""
    gc.collect()
    rows = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if "/dev/shm/#" in line]
    return {(row[1], row[4]) for row in rows}


def tcp_parts(members: Members, monkeypatch: pytest.MonkeyPatch) -> set[tuple[int, int]]:
    """Return a set that collects the (sender, receiver) of every frame of a round."""
    pairs: set[tuple[int, int]] = set()

    def send(original: Callable[..., None], sender: int, peer: int, *frame: Any) -> None:
        pairs.add((sender, peer))
        original(peer, *frame)

    for p2p in members.p2ps:
        monkeypatch.setattr(p2p, "send", partial(send, p2p.send, p2p.pipeline))
    return pairs


# --- results


@pytest.mark.parametrize("hosts", ["aaaaa", "aabba", "abaca"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_means_equal_those_of_tcp_and_only_remote_members_use_it(
    hosts: str, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = iter(range(1000))
    with members_on(hosts) as members:
        pairs = tcp_parts(members, monkeypatch)
        for size in (1, ONE_PHASE, TWO_PHASES):
            for group in [(0, 1), (0, 4), (0, 2, 4), (0, 1, 2, 3), (0, 1, 2, 3, 4)]:
                xs = random_models(group, size, dtype)
                expected = exact_mean(xs, hosts)
                assert all_equal(averages(members.p2ps, xs, next(rounds)), expected)
                pairs.clear()
                assert all_equal(averages(members.carriers, xs, next(rounds)), expected)
                assert all(hosts[a] != hosts[b] for a, b in pairs)
                assert {hosts[a] for a, _ in pairs} in (set(), {hosts[member] for member in group})
        assert not members.reports


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("count", [2, 3, 4, 7])
def test_mean_has_the_same_bits_with_one_thread_and_with_several(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    parts = list(random_models(range(count), 140_001).values())
    for number, part in enumerate(parts):
        part[:1000] *= 1e-42  # subnormal
        part[-2:] = torch.tensor([3e38, (-1) ** number * torch.inf])
    means = []
    for threads in (1, 2):
        monkeypatch.setattr(torch, "get_num_threads", lambda threads=threads: threads)
        means.append(mean_of(parts, torch.empty_like(parts[0])))
    assert torch.equal(*(mean[:-1].view(torch.int32) for mean in means)) and all(mean[-1].isnan() for mean in means)


@pytest.mark.parametrize("size", [10, ONE_PHASE, TWO_PHASES])
def test_traffic_is_counted_as_over_tcp(size: int) -> None:
    with members_on("aaaa") as members:
        xs = random_models(range(4), size - size % 4)
        averages(members.carriers, xs, 0)  # with the handshakes
        sent = [members.p2ps[0].sent.payload]
        for round, carriers in enumerate((members.carriers, members.p2ps), 1):
            averages(carriers, xs, round)
            sent.append(members.p2ps[0].sent.payload)
        assert sent[1] - sent[0] == sent[2] - sent[1] > 0


def test_back_to_back_rounds_of_changing_groups_and_sizes_never_break() -> None:
    """A member that is ahead must not overwrite what a slower one has yet to read."""
    groups = [(0, 1), (1, 2), (0, 1, 2, 3), (0, 3), (0, 2, 3), (2, 3)] * 25

    def size(round: int) -> int:
        return (TWO_PHASES if round % 5 == 0 else 100) + round

    def live(members: Members, p: int) -> list[list[float]]:
        mine = [(round, group) for round, group in enumerate(groups) if p in group]
        means = [members.average(p, torch.full((size(r),), 12.0 * (r + p)), group, r) for r, group in mine]
        return [mean.unique().tolist() for mean in means]

    with members_on("aaaa") as members:
        for p, got in run_concurrently({p: partial(live, members, p) for p in range(4)}).items():
            assert got == [[12 * r + 12 * sum(group) / len(group)] for r, group in enumerate(groups) if p in group]


@pytest.mark.parametrize("hosts", ["aaaa", "aaab"])
def test_exchanged_payloads_of_unequal_lengths_arrive_in_private_memory(hosts: str) -> None:
    def payload(sender: int, receiver: int, round: int) -> tuple[Tensor, ...]:
        values = torch.arange(333 * sender + 250 * receiver * round, dtype=torch.float32) + round
        return () if sender == 2 else (values, torch.full((3, 2), receiver).t(), torch.empty(0))

    def live(carrier: Any, p: int) -> list[Any]:
        ring = [(p - 1) % 4, (p + 1) % 4]
        return [carrier.exchange({peer: payload(p, peer, r) for peer in ring}, "ring", r) for r in range(3)]

    with members_on(hosts) as members:
        results = run_concurrently({p: partial(live, members.carriers[p], p) for p in range(4)})
    for p, rounds in results.items():
        for round, got in enumerate(rounds):
            expected = {peer: payload(peer, p, round) for peer in ((p - 1) % 4, (p + 1) % 4)}
            torch.testing.assert_close(got, expected, rtol=0, atol=0)


def test_size_mismatch_error_names_both_sizes() -> None:
    def average(p: int) -> Tensor:
        try:
            return members.carriers[p].average(torch.ones(2 + p), [0, 1], 0)
        except ValueError:
            members.lose(p, told=[1 - p])  # as when its process exits; the other member would wait for it
            raise

    sizes = r"(8 bytes in round \d+, expected 12|12 bytes in round \d+, expected 8): the replicas' models differ"
    with members_on("aa") as members, pytest.raises(ValueError, match=sizes):
        run_concurrently({p: partial(average, p) for p in range(2)})


# --- fallbacks and memory


@pytest.mark.parametrize("fails", ["every segment", "data segments", "one data segment", "attaching one"])
def test_members_without_shared_memory_fall_back_and_report_once(fails: str, monkeypatch: pytest.MonkeyPatch) -> None:
    create = shared_memory.create
    attach = shared_memory.attach
    made: list[Handle] = []
    allowed = iter({"every segment": [], "data segments": range(3), "one data segment": range(5)}.get(fails, range(99)))

    def scarce(nbytes: int) -> Segment:
        if next(allowed, None) is None:
            raise SharedMemoryUnavailable("no room")
        made.append((segment := create(nbytes)).handle)
        return segment

    def picky(handle: Handle) -> Segment:
        if fails == "attaching one" and handle == made[1]:
            raise SharedMemoryUnavailable("another container")
        return attach(handle)

    monkeypatch.setattr(shared_memory, "create", scarce)
    monkeypatch.setattr(shared_memory, "attach", picky)
    with members_on("aaa") as members:
        for round, size in enumerate((ONE_PHASE, TWO_PHASES)):
            xs = random_models(range(3), size)
            assert all_equal(averages(members.carriers, xs, round), exact_mean(xs))
        swaps = {
            p: partial(members.carriers[p].exchange, {q: (xs[p][:999],) for q in xs if q != p}, "all", 0) for p in xs
        }
        for got in run_concurrently(swaps).values():
            assert len(got) == 2 and all(torch.equal(theirs, xs[q][:999]) for q, (theirs,) in got.items())
        assert members.reports == ["another container" if fails == "attaching one" else "no room"] * 3


def test_peers_are_mapped_read_only_and_all_segments_are_released() -> None:
    before = mappings()
    with members_on("aa") as members:
        averages(members.carriers, random_models((0, 1), ONE_PHASE), 0)
        assert sorted(permissions for permissions, _ in mappings() - before) == ["r--s"] * 4 + ["rw-s"] * 4
        for carrier in members.carriers:
            carrier.release()
        assert len(mappings() - before) == 4, "the control segments"
        xs = random_models((0, 1), 7)
        assert all_equal(averages(members.carriers, xs, 1), exact_mean(xs))
    assert mappings() <= before


# --- frozen and killed members


class Freezer:
    """Stops the thread that calls or enters it, until `thaw` is set."""

    def __init__(self) -> None:
        self.frozen = threading.Event()
        self.thaw = threading.Event()

    def __enter__(self) -> None:
        self.frozen.set()
        assert self.thaw.wait(PATIENCE_S)

    def __exit__(self, *error: object) -> None:
        return None

    def stop_in(self, monkeypatch: pytest.MonkeyPatch, module: Any, name: str, thread: list[threading.Thread]) -> None:
        """Stop a thread before its first call of a module's function."""
        original = getattr(module, name)

        def stopping(*values: Any, **options: Any) -> Any:
            with self if threading.current_thread() in thread else nullcontext():
                return original(*values, **options)

        monkeypatch.setattr(module, name, stopping)


@pytest.mark.parametrize("place", [0, 2])
@pytest.mark.parametrize("size", [ONE_PHASE, TWO_PHASES])
def test_reader_that_thaws_after_its_peers_have_moved_on_keeps_its_weights(
    size: int, place: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has not heard that it was declared lost, so only the peers' outboxes can tell it."""
    xs = random_models(range(3), size)
    freezer = Freezer()
    thread = list[threading.Thread]()
    others = [p for p in xs if p != place]
    weights = xs[place].clone()
    later = {p: torch.full((size // 2,), float(p)) for p in others}
    freezer.stop_in(monkeypatch, carrier_module if size == ONE_PHASE else allreduce, "mean_of", thread)

    def frozen() -> Tensor:
        thread.append(threading.current_thread())
        return members.average(place, weights, (0, 1, 2), 0)

    def survivor(p: int) -> Tensor:
        with contextlib.suppress(GroupBroken):  # a second phase needs the frozen member
            members.average(p, xs[p], (0, 1, 2), 0)
        return members.average(p, later[p], others, 1)

    def survivors() -> Results:
        def declare_lost() -> None:
            assert freezer.frozen.wait(PATIENCE_S)
            members.lose(place, told=others)

        results = run_concurrently({**{p: partial(survivor, p) for p in others}, -1: declare_lost})
        freezer.thaw.set()
        return {p: results[p] for p in others}

    with members_on("aaa") as members:
        results = run_concurrently({0: frozen, 1: survivors})
    assert isinstance(results[0], GroupBroken) and torch.equal(weights, xs[place])
    assert all_equal(results[1], exact_mean(later))


def test_writer_that_is_declared_lost_during_the_read_is_not_adopted(monkeypatch: pytest.MonkeyPatch) -> None:
    xs = random_models((0, 1), ONE_PHASE)
    freezer = Freezer()
    weights = xs[0].clone()
    thread = list[threading.Thread]()
    freezer.stop_in(monkeypatch, carrier_module, "mean_of", thread)

    def reader() -> Tensor:
        thread.append(threading.current_thread())
        return members.average(0, weights, (0, 1), 0)

    def declare_lost() -> None:
        assert freezer.frozen.wait(PATIENCE_S)
        members.lose(1, told=[0])
        freezer.thaw.set()

    with members_on("aa") as members:
        results = run_concurrently({0: reader, 1: partial(members.average, 1, xs[1], (0, 1), 0), 2: declare_lost})
    assert isinstance(results[0], GroupBroken) and results[0].pipeline == 1 and torch.equal(weights, xs[0])


def test_writer_that_thaws_disturbs_no_later_round_and_rejoins(monkeypatch: pytest.MonkeyPatch) -> None:
    xs = random_models(range(3), ONE_PHASE)
    freezer = Freezer()
    thread = list[threading.Thread]()
    weights = {p: x.clone() for p, x in xs.items()}
    freezer.stop_in(monkeypatch, outbox_module, "copy_pieces", thread)

    def member(p: int) -> Tensor:
        if p == 2:
            thread.append(threading.current_thread())
        return members.average(p, weights[p], (0, 1, 2), 1)

    def declare_lost() -> None:
        assert freezer.frozen.wait(PATIENCE_S)
        members.lose(2, told=(0, 1))
        freezer.thaw.set()

    with members_on("aaa") as members:
        averages(members.carriers, xs, 0)
        results = run_concurrently({**{p: partial(member, p) for p in xs}, 3: declare_lost})
        assert all(isinstance(results[p], GroupBroken) and torch.equal(weights[p], xs[p]) for p in (0, 1))
        assert isinstance(results[2], GroupBroken) or torch.equal(results[2], exact_mean(xs))
        pair = {p: xs[p] for p in (0, 1)}
        assert all_equal(averages(members.carriers, pair, 2), exact_mean(pair))
        share_addresses(members.p2ps, {2: 1})
        pairs = tcp_parts(members, monkeypatch)
        assert all_equal(averages(members.carriers, xs, 3), exact_mean(xs)) and not pairs


def test_wait_for_a_member_that_never_comes_ends_at_the_deadline() -> None:
    with members_on("aa") as members:
        averages(members.carriers, random_models((0, 1), 3), 0)
        members.p2ps[0].timeout_s = 0.05
        with pytest.raises(PeerOverdue, match=r"waited 0\.05 s for the weights of pipeline 1 in round 1"):
            members.average(0, torch.ones(3), (0, 1), 1)


@contextlib.contextmanager
def stopped_process(p2p: TcpCommunicator, carrier: SharedMemoryCarrier, where: str) -> Iterator[subprocess.Popen[str]]:
    """Start pipeline 1 as a process, average round 0 with it, and let it stop itself in round 1."""
    command = [sys.executable, "-m", "tests.helpers.scripts.shared_memory_worker", KEY.hex(), p2p.address, where]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            p2p.set_peers({0: p2p.address, 1: process.stdout.readline().strip()}, {0: 0, 1: 0}, 0)
            assert carrier.average(torch.zeros(ONE_PHASE), (0, 1), 0).unique() == 0.5
            yield process
        finally:
            process.kill()


@thorough
@pytest.mark.integration
def test_process_that_is_killed_while_it_writes_breaks_the_round_and_leaves_nothing() -> None:
    with communicators(1, timeout_s=2 * PATIENCE_S) as (p2p,):
        carrier = SharedMemoryCarrier(p2p, "x", {1}, report=pytest.fail)
        weights = torch.full((ONE_PHASE,), 5.0)
        before = mappings()
        with stopped_process(p2p, carrier, "writing") as process:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            theirs = [inode for permissions, inode in mappings() - before if permissions == "r--s"]
            assert len(theirs) == 2
            process.kill()
            with pytest.raises(GroupBroken):  # nobody has told it: the connection has closed
                carrier.average(weights, (0, 1), 1)
        assert weights.unique() == 5
        assert not {inode for _, inode in mappings()}.intersection(theirs)
        assert not {str(entry.inode()) for entry in os.scandir("/dev/shm")}.intersection(theirs)


@thorough
@pytest.mark.integration
def test_process_that_is_frozen_while_it_reads_drops_the_mean_when_it_thaws() -> None:
    with communicators(3, timeout_s=2 * PATIENCE_S) as (p2p, _, third):
        carrier = SharedMemoryCarrier(p2p, "x", {1, 2}, report=pytest.fail)
        carriers = {0: carrier, 2: SharedMemoryCarrier(third, "x", {0, 1}, report=pytest.fail)}
        with stopped_process(p2p, carrier, "reading") as process:
            assert carrier.average(torch.zeros(ONE_PHASE), (0, 1), 1).unique() == 0.5
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            p2p.set_peers({0: p2p.address, 2: third.address}, {1: 1}, 0)
            xs = {0: torch.full((ONE_PHASE,), 100.0), 2: torch.zeros(ONE_PHASE)}
            means = run_concurrently({p: partial(carriers[p].average, xs[p], (0, 2), 2) for p in xs})
            assert all_equal(means, xs[0] / 2)
            process.send_signal(signal.SIGCONT)
            assert json.loads(process.communicate(timeout=PATIENCE_S)[0]) == {"broken": True, "weights": [1.0]}
