"""The peer-to-peer TCP transport between replicas: averages, requests, state transfer and lost peers."""

import contextlib
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from queue import Queue
from time import monotonic
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from pipeline.cluster.secure.channel import admit, split_address
from pipeline.core.stateless_rng import shuffled
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.allreduce import mean_of
from pipeline.replicas.p2p.frames import FrameKind, Header
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.replicas.p2p.packing import pack
from pipeline.replicas.p2p.rpc_connection import Credit
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.p2p.wire import Hello, Wire, server_wire
from pipeline.sync.comm_ops import SWAP, Payload
from tests.conftest import thorough

KEY = b"0123456789abcdef"
SOON_S = 5.0  # "immediately" on a loaded machine; an idle one takes under 0.1 s
PATIENCE_S = 30.0  # timeout for operations that take milliseconds, with room for a loaded machine
Results = dict[int, Any]


@contextlib.contextmanager
def communicators(
    count: int, *, timeout_s: float = PATIENCE_S, address: str = "127.0.0.1", **options: Any
) -> Iterator[list[TcpCommunicator]]:
    """Yield `count` communicators that know each other's addresses."""
    with contextlib.ExitStack() as stack:
        made = [
            TcpCommunicator(pipeline, KEY, timeout_s=timeout_s, address=address, **options) for pipeline in range(count)
        ]
        for p2p in made:
            stack.callback(p2p.close)
        share_addresses(made)
        yield made


def share_addresses(
    made: Sequence[TcpCommunicator], generations: Mapping[int, int] | None = None, without: Sequence[int] = ()
) -> None:
    peers = {p2p.pipeline: p2p.address for p2p in made if p2p.pipeline not in without}
    known = dict.fromkeys(peers, 0) | dict(generations or {})
    for p2p in made:
        p2p.set_peers(peers, known, known.get(p2p.pipeline, 0))


def run_concurrently(work: Mapping[int, Callable[[], Any]], *, limit_s: float = 2 * PATIENCE_S) -> Results:
    """Run the calls concurrently and return their results or exceptions."""
    results: Results = {}

    def run(name: int, call: Callable[[], Any]) -> None:
        try:
            results[name] = call()
        except Exception as error:
            results[name] = error

    threads = [threading.Thread(target=run, args=item, daemon=True) for item in work.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(limit_s)
    assert len(results) == len(work), f"only {sorted(results)} of {sorted(work)} came back"
    for result in results.values():
        if isinstance(result, Exception) and not isinstance(result, GroupBroken | PeerLost):
            raise result
    return results


def averages(made: Sequence[TcpCommunicator], xs: Mapping[int, Tensor], round: int, **options: Any) -> Results:
    members = sorted(xs)
    return run_concurrently(
        {p: lambda p=p: made[p].average(xs[p], members, round, **options) for p in members}  # type: ignore[misc]
    )


def random_models(members: Sequence[int], size: int, dtype: torch.dtype = torch.float32) -> dict[int, Tensor]:
    return {p: torch.randn(size, generator=torch.Generator().manual_seed(p)).to(dtype) for p in members}


# averages


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("size", [1, 1001, 100_003])
def test_all_members_get_the_same_mean_bit_for_bit(dtype: torch.dtype, size: int) -> None:
    with communicators(5) as made:
        for round, members in enumerate([(0, 1), (1, 2, 4), (0, 1, 2, 3, 4)]):
            xs = random_models(members, size, dtype)
            kept = {p: x.clone() for p, x in xs.items()}
            means = averages(made, xs, round)
            assert all(torch.equal(means[p], means[members[0]]) for p in members)
            assert all(means[p].dtype == dtype and means[p] is not xs[p] for p in members)
            assert all(torch.equal(xs[p], kept[p]) for p in members), "x is not written"
            exact = torch.stack([x.double() for x in xs.values()]).mean(0)
            eps = torch.finfo(dtype).eps
            torch.testing.assert_close(means[members[0]].double(), exact, rtol=2 * eps, atol=2 * eps)


def test_half_precision_is_summed_in_float32() -> None:
    parts = [torch.tensor([value], dtype=torch.float16) for value in (2048.0, 1.0, 1.0, 2.0)]
    assert mean_of(parts, torch.empty_like(parts[0])) == 513


def test_group_of_one_returns_a_copy() -> None:
    with communicators(1) as (p2p,):
        x = torch.ones(3)
        mean = p2p.average(x, (0,), 0)
        assert torch.equal(mean, x) and mean.data_ptr() != x.data_ptr()


def test_non_flat_tensor_is_rejected() -> None:
    with communicators(2) as made, pytest.raises(ValueError, match=r"shape \(2, 2\) cannot be averaged: flatten it"):
        made[0].average(torch.ones(2, 2), (0, 1), 0)


def test_rounds_of_random_groups_do_not_interfere() -> None:
    with communicators(5) as made:
        rounds = []
        for step in range(40):
            order = shuffled(range(5), step)
            cut = 1 + step % 4
            rounds += [tuple(sorted(group)) for group in (order[:cut], order[cut:])]

        def live(pipeline: int) -> list[float]:
            return [
                float(made[pipeline].average(torch.full((20_000,), float(10**pipeline)), members, round)[-1])
                for round, members in enumerate(rounds)
                if pipeline in members
            ]

        got = run_concurrently({p: lambda p=p: live(p) for p in range(5)})  # type: ignore[misc]
        for p in range(5):
            means = [sum(10.0**q for q in members) / len(members) for members in rounds if p in members]
            assert got[p] == pytest.approx(means)


def test_several_tensors_are_averaged_in_one_round() -> None:
    with communicators(3) as made:

        def both(p: int) -> tuple[Tensor, Tensor]:
            weights = made[p].average(torch.full((50_000,), float(p)), (0, 1, 2), 0)
            return weights, made[p].average(torch.full((7,), 10.0 * p), (0, 1, 2), 0, part=1)

        for weights, momentum in run_concurrently({p: lambda p=p: both(p) for p in range(3)}).values():  # type: ignore[misc]
            assert weights.unique() == 1 and momentum.unique() == 10


def test_broadcast_gives_all_members_the_roots_weights() -> None:
    with communicators(3) as made:
        xs = random_models(range(3), 5000)
        got = run_concurrently(
            {p: lambda p=p: made[p].broadcast_from(xs[p], (0, 1, 2), 0, 1) for p in range(3)}  # type: ignore[misc]
        )
        assert all(torch.equal(x, xs[1]) for x in got.values())


def test_size_mismatch_error_names_both_sizes() -> None:
    with (
        communicators(2) as made,
        pytest.raises(ValueError, match=r"pipeline [01] sent .* bytes in round 0, expected .*: the replicas' models"),
    ):
        run_concurrently(
            {
                0: lambda: made[0].average(torch.ones(2), (0, 1), 0),
                1: lambda: made[1].average(torch.ones(3), (0, 1), 0),
            }
        )


def test_reader_thread_error_is_raised_in_the_waiting_call_and_disconnects_peers() -> None:
    def out_of_memory(header: Header, *connection: object) -> None:
        raise MemoryError(f"{header.nbytes} bytes")

    with communicators(3, timeout_s=10 * PATIENCE_S) as made:  # longer than `averages` waits for its threads
        made[1]._take = out_of_memory  # type: ignore[method-assign]
        with pytest.raises(
            RuntimeError, match=r"pipeline 1 could not read a message from another replica: MemoryError"
        ):
            # chunked: 0 and 2 wait for the chunk that 1 reduces
            made_of_three = {p: torch.ones(100_000) for p in range(3)}
            averages(made, made_of_three, 0)


def test_failed_receive_does_not_corrupt_the_next_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    def out_of_memory(nbytes: int) -> Tensor:
        raise MemoryError(f"{nbytes} bytes")

    with communicators(2) as made:
        made[1].serve(SWAP, lambda peer, theirs: (torch.full((4,), 2.0),))
        with monkeypatch.context() as patch, pytest.raises(MemoryError):
            patch.setattr(made[0].memory, "take", out_of_memory)
            swap(made[0], 1, torch.ones(4))
        theirs = swap(made[0], 1, torch.ones(4))
        assert theirs is not None and torch.equal(theirs, torch.full((4,), 2.0))


@pytest.mark.parametrize(
    "header", [Header(99, 0, 0), Header(FrameKind.PART, 0, 0, nbytes=1 << 63), Header(FrameKind.REPLY, 0, 0)]
)
def test_invalid_frame_closes_only_its_connection(header: Header) -> None:
    with communicators(2) as made:
        host, _, port = made[1].address.rpartition(":")
        sock = frames.connect_to(
            f"{host}:{port}", frames.p2p_key(KEY), timeout_s=PATIENCE_S, keep=lambda sock: None, hello=Hello()
        ).sock
        sock.sendall(frames._HEADER.pack(*header))
        assert sock.recv(1) == b""
        sock.close()
        share_addresses(made, {0: 1})  # the sender is suspected, and rejoins with a new generation
        xs = random_models((0, 1), 3)
        torch.testing.assert_close(averages(made, xs, 5), dict.fromkeys(xs, (xs[0] + xs[1]) / 2))


@pytest.mark.parametrize(
    "data", [b"", b"\0" * 8, b"\x08" + b"\0" * 7 + b"not JSON", (9).to_bytes(8, "little") + b"{" * 100]
)
def test_malformed_state_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match="bytes as the state of a replica"):
        frames.unpack_state(data)


def test_payload_and_frame_bytes_are_counted_separately() -> None:
    with communicators(2) as made:
        averages(made, random_models((0, 1), 1000), 0)
        assert all(p2p.sent.payload == 4000 and 4000 < p2p.sent.frames < 4100 for p2p in made)
    x = torch.ones(5, dtype=torch.uint8), torch.ones(3)
    assert frames.tensor_bytes(pack(x)) == 5 + 12 < sum(map(len, pack(x)))


@pytest.mark.skipif(not socket.has_ipv6, reason="no IPv6")
def test_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("IPv6 is switched off")
    with communicators(2, address="::1") as made:
        assert made[0].address.startswith("[::1]:")
        assert averages(made, {0: torch.zeros(1), 1: torch.ones(1)}, 0)[0] == 0.5


# lost, slow and unauthenticated peers


def test_a_lost_member_breaks_the_average_that_waits_for_it() -> None:
    with communicators(2) as made:
        got = run_concurrently({0: lambda: made[0].average(torch.ones(4), (0, 1), 0), 9: lambda: made[0].lost(1, 1)})
        assert isinstance(got[0], GroupBroken) and got[0].pipeline == 1


def test_abort_reaches_the_other_members() -> None:
    with communicators(4) as made:
        calls: dict[int, Callable[[], Any]] = {
            p: lambda p=p: made[p].average(torch.ones(50_000), (0, 1, 2, 3), 0)  # type: ignore[misc]
            for p in (0, 1, 2)
        }
        got = run_concurrently({**calls, 9: lambda: made[0].lost(3, 1)})
        assert all(isinstance(got[p], GroupBroken) and got[p].pipeline == 3 for p in (0, 1, 2))


def test_a_group_formed_before_a_member_was_lost_is_broken_even_if_it_is_back() -> None:
    with communicators(2) as made:
        formed = {0: 0, 1: 0}
        made[0].lost(1, 1)
        share_addresses(made, {1: 1})
        with pytest.raises(GroupBroken):
            made[0].average(torch.ones(1), (0, 1), 5, generations=formed)
        with pytest.raises(GroupBroken):
            made[0].exchange({1: (torch.ones(1),)}, "x", 5, generations=formed)


def test_loss_of_the_local_pipeline_ends_every_wait() -> None:
    with communicators(2) as made:
        got = run_concurrently({0: lambda: made[0].average(torch.ones(4), (0, 1), 0), 9: lambda: made[0].lost(0, 1)})
        assert isinstance(got[0], GroupBroken) and got[0].pipeline == 0


@pytest.mark.parametrize("news_first", [True, False])
def test_lost_peer_rejoins_after_a_membership_update(news_first: bool) -> None:
    with communicators(3) as made:
        averages(made, random_models((0, 1, 2), 4), 0)
        for p2p in made[:2]:
            steps = [lambda m=p2p: m.lost(2, 1), lambda: share_addresses(made[:2], {2: 1})]
            for step in steps if news_first else reversed(steps):
                step()
            with pytest.raises(GroupBroken):
                p2p.average(torch.ones(1), (p2p.pipeline, 2), 1)
        made[2].lost(2, 1)
        share_addresses(made, {2: 1})
        xs = random_models((0, 1, 2), 4)
        means = averages(made, xs, 2)
        assert all(torch.equal(means[p], mean_of(list(xs.values()), torch.empty_like(xs[0]))) for p in range(3))


def test_a_restarted_pipeline_takes_part_at_its_new_address() -> None:
    with communicators(2) as made:
        averages(made, random_models((0, 1), 4), 0)
        made[1].close()
        made[0].lost(1, 1)
        made[1] = TcpCommunicator(1, KEY, timeout_s=PATIENCE_S)
        with contextlib.closing(made[1]):
            share_addresses(made, {1: 1})
            assert averages(made, {0: torch.zeros(1), 1: torch.ones(1)}, 1)[0] == 0.5


def test_timeout_names_the_missing_peers() -> None:
    expected = r"pipeline 0 waited 1 s for the weights of pipeline 1, pipeline 2 in round 7"
    with communicators(3) as made:
        averages(made, {pipeline: torch.ones(3) for pipeline in range(3)}, 6)  # connects them, which may take long
        made[0].timeout_s = 1
        with pytest.raises(PeerLost, match=expected):
            made[0].average(torch.ones(3), (0, 1, 2), 7)


def test_clean_shutdown_breaks_groups_without_a_failure_report() -> None:
    with communicators(2) as made:
        broken: list[int] = []
        made[0].on_broken = broken.append
        averages(made, random_models((0, 1), 4), 0)
        made[1].close()
        with pytest.raises(GroupBroken):
            made[0].average(torch.ones(1), (0, 1), 1)
        assert not broken


@contextlib.contextmanager
def frozen_peer() -> Iterator[str]:
    """Yield the address of a peer that authenticates and then reads nothing."""
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as stack:

        def welcome() -> None:
            sock, _ = server.accept()
            stack.callback(sock.close)
            with contextlib.suppress(EOFError, OSError):  # the test may be over already
                keys = admit(sock, frames.p2p_key(KEY))
                if keys is not None:
                    server_wire(sock, keys)

        threading.Thread(target=welcome, daemon=True).start()
        yield f"127.0.0.1:{server.getsockname()[1]}"


def test_send_to_a_frozen_peer_ends_when_it_is_declared_lost() -> None:
    with communicators(1) as (p2p,), frozen_peer() as address:
        p2p.set_peers({0: p2p.address, 1: address}, {}, 0)
        got = run_concurrently(
            {
                0: lambda: p2p.average(torch.ones(20_000_000), (0, 1), 0),
                9: lambda: wait_until_sending(p2p) or p2p.lost(1, 1),
            }
        )
        assert isinstance(got[0], GroupBroken) and got[0].pipeline == 1


def test_a_loss_at_any_moment_of_connecting_and_sending_ends_the_average() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel accepts; nothing ever replies
        for moment in range(40):
            with communicators(1) as (p2p,):
                p2p.set_peers({0: p2p.address, 1: f"127.0.0.1:{silent.getsockname()[1]}"}, {}, 0)
                pause = threading.Event()
                got = run_concurrently(
                    {
                        0: lambda m=p2p: m.average(torch.ones(10), (0, 1), 0),  # type: ignore[misc]
                        9: lambda m=p2p, p=pause, n=moment: p.wait(n * 2e-5) or m.lost(1, 1),  # type: ignore[misc]
                    }
                )
                assert isinstance(got[0], GroupBroken)


def wait_until_sending(p2p: TcpCommunicator) -> None:
    deadline = monotonic() + PATIENCE_S
    while not any(link._wire is not None and link._using.locked() for link in p2p._links.values()):
        assert monotonic() < deadline
        threading.Event().wait(0.001)


def test_a_frozen_receiver_does_not_delay_the_payloads_of_other_peers() -> None:
    with communicators(3, parallel_sends=True) as made, frozen_peer() as address:
        made[0].set_peers({0: made[0].address, 1: address, 2: made[2].address}, {}, 0)

        def receive_then_declare_lost() -> Any:
            try:
                return made[2].exchange({0: ()}, "large", 0)[0]
            finally:
                made[0].lost(1, 1)

        payloads = dict.fromkeys((1, 2), (torch.ones(5_000_000),))
        got = run_concurrently({0: lambda: made[0].exchange(payloads, "large", 0), 2: receive_then_declare_lost})
        assert isinstance(got[0], GroupBroken) and torch.equal(got[2][0], payloads[2][0])


def test_chunks_that_are_sent_in_parallel_give_the_same_mean() -> None:
    with communicators(3, parallel_sends=True) as made:
        xs = random_models((0, 1, 2), 1_000_000)
        expected = mean_of(list(xs.values()), torch.empty_like(xs[0]))
        assert all(torch.equal(mean, expected) for mean in averages(made, xs, 0).values())
        assert all(replica._senders for replica in made)


@pytest.mark.parametrize(("ip", "fixed"), [("127.0.0.1", True), ("::1", True), ("192.0.2.1", False)])
def test_socket_buffers_are_fixed_on_loopback_and_autotuned_elsewhere(ip: str, fixed: bool) -> None:
    sock = Mock()
    frames.tune(sock, ip)
    options = {call.args[:2] for call in sock.setsockopt.call_args_list}
    assert (socket.IPPROTO_TCP, socket.TCP_NODELAY) in options
    assert [(socket.SOL_SOCKET, name) in options for name in (socket.SO_SNDBUF, socket.SO_RCVBUF)] == [fixed] * 2


def test_blocked_send_times_out() -> None:
    with communicators(1, timeout_s=0.2) as (p2p,), frozen_peer() as address:
        p2p.set_peers({0: p2p.address, 1: address}, {}, 0)
        with pytest.raises(PeerLost, match=r"waited 0\.2 s for pipeline 1 to receive its part of round 3"):
            p2p.average(torch.ones(20_000_000), (0, 1), 3)


def test_unauthenticated_clients_are_rejected_without_disrupting_peers() -> None:
    with communicators(2) as made:
        for p2p in made:
            with pytest.raises(PermissionError):
                frames.connect_to(
                    p2p.address, b"another key", timeout_s=PATIENCE_S, keep=lambda sock: None, hello=Hello()
                )
            with socket.create_connection(split_address(p2p.address)) as sock:
                sock.sendall(b"GET / HTTP/1.1\r\n\r\n" + bytes(1000))
        assert averages(made, {0: torch.zeros(1), 1: torch.ones(1)}, 0)[0] == 0.5


def test_job_key_is_not_accepted_as_the_p2p_key() -> None:
    with communicators(1) as (p2p,), pytest.raises(PermissionError):
        frames.connect_to(p2p.address, KEY, timeout_s=PATIENCE_S, keep=lambda sock: None, hello=Hello())


# the mailbox


def make_mailbox(generations: Mapping[int, int]) -> Mailbox:
    mailbox = Mailbox(0)
    mailbox.update({0, *generations}, generations, 0)
    return mailbox


def has_arrived(mailbox: Mailbox, key: PartKey) -> bool:
    """Return whether a part has arrived, and remove it."""
    try:
        mailbox.collect(
            [key], {0: 0, key.sender: mailbox.generation_of(key.sender)}, deadline=0.0, probe=lambda p: False
        )
    except PeerLost:
        return False
    return True


def test_parts_of_older_generations_are_dropped_and_of_newer_ones_kept() -> None:
    mailbox = make_mailbox({1: 2})
    for generation, expected in ((1, False), (2, True), (3, True)):
        mailbox.put(PartKey(1, 0, 0), torch.ones(1), generation)
        assert has_arrived(mailbox, PartKey(1, 0, 0)) == expected


def test_aborted_rounds_are_freed() -> None:
    mailbox = make_mailbox({1: 0})
    for round in range(100):
        with mailbox.round(round):
            mailbox.put(PartKey(1, round, 0), torch.ones(1), 0)
            mailbox.put_abort(1, round, 1)
            mailbox.post(PartKey(1, round, 1), torch.ones(1))
        mailbox.put(PartKey(1, round - 1, 0), torch.ones(1), 0)
    assert len(mailbox._parts) == len(mailbox._gave_up) == len(mailbox._posted) == 1


def test_older_round_in_progress_is_kept() -> None:
    mailbox = make_mailbox({1: 0})
    with mailbox.round(3):
        mailbox.put(PartKey(1, 3, 0), torch.ones(1), 0)
        with mailbox.round(4):
            assert has_arrived(mailbox, PartKey(1, 3, 0))


def test_part_from_a_disconnected_peer_is_still_delivered() -> None:
    mailbox = make_mailbox({1: 0})
    mailbox.put(PartKey(1, 0, 0), torch.ones(1), 0)
    mailbox.cut(1, 0, 0)
    assert has_arrived(mailbox, PartKey(1, 0, 0))


def test_disconnect_of_an_older_connection_is_ignored() -> None:
    mailbox = make_mailbox({1: 1})
    assert not mailbox.cut(1, 0, 0) and not mailbox.is_gone(1)
    assert mailbox.cut(1, 1, 0) and mailbox.is_gone(1)
    mailbox.update({0, 1}, {1: 1}, 1)
    assert not mailbox.is_gone(1), "it was we who were away"
    assert not mailbox.cut(1, 1, 0) and not mailbox.is_gone(1), "and that connection was made before"
    mailbox.lose(1)
    assert not mailbox.cut(1, 1, 1), "it was declared lost already"


# requests and state transfer


def swap(p2p: TcpCommunicator, peer: int, x: Tensor) -> Tensor | None:
    """Swap a tensor with a peer as `pipeline.sync.comm_ops.swap` does."""
    theirs = p2p.exchange({peer: (x,)}, SWAP)[peer]
    return None if theirs is None else theirs[0]


def test_two_replicas_swap() -> None:
    with communicators(2) as made:
        made[1].serve(SWAP, lambda peer, theirs: (theirs[0] + 1,))
        for size in (1, 100_000):
            theirs = swap(made[0], 1, torch.full((size,), 5.0))
            assert theirs is not None and theirs.shape == (size,) and theirs.unique() == 6


def test_swaps_of_many_threads_in_both_directions() -> None:
    with communicators(3) as made:
        for p2p in made:
            p2p.serve(SWAP, lambda peer, theirs: (theirs[0] * 2,))

        def swaps(me: int, peer: int) -> bool:
            return all(swap(made[me], peer, torch.full((300_000,), float(n))).unique() == 2 * n for n in range(5))  # type: ignore[union-attr]

        pairs = [(me, peer) for me in range(3) for peer in range(3) if me != peer]
        got = run_concurrently({at: lambda pair=pair: swaps(*pair) for at, pair in enumerate(pairs)})  # type: ignore[misc]
        assert all(got.values())


def test_a_swap_may_be_declined() -> None:
    with communicators(2) as made:
        assert swap(made[0], 1, torch.ones(1)) is None, "nobody there swaps"
        made[1].serve(SWAP, lambda peer, theirs: None)
        assert swap(made[0], 1, torch.ones(1)) is None


def test_server_keeps_reading_requests_while_its_replies_are_blocked() -> None:
    """The client reads nothing until the second request has arrived, and the replies exceed all socket buffers."""
    with communicators(2) as made:
        arrived = threading.Semaphore(0)

        def answer(peer: int, theirs: Payload) -> Payload:
            arrived.release()
            return (torch.ones(10_000_000),)

        made[1].serve("many", answer)
        take = made[0].memory.take

        def late(nbytes: int) -> torch.Tensor:
            if nbytes > 1_000_000 and not read:
                read.append(all(arrived.acquire(timeout=PATIENCE_S) for _ in range(2)))
            return take(nbytes)

        read: list[bool] = []
        made[0].memory.take = late  # type: ignore[method-assign]
        answers = made[0].ask([(1, (torch.ones(1),))] * 3, "many")
        assert read == [True] and [len(each[0]) for each in answers if each] == [10_000_000] * 3


def test_replies_of_several_peers_are_in_request_order() -> None:
    with communicators(3) as made:
        for p2p in made[1:]:
            p2p.serve("many", lambda peer, theirs, own=p2p.pipeline: (theirs[0] + 10 * own,))  # type: ignore[misc]
        requests = [(1 + at % 2, (torch.full((300_000,), float(at)),)) for at in range(6)]
        answers = made[0].ask(requests, "many")
        assert [int(each[0].unique()) for each in answers if each] == [10, 21, 12, 23, 14, 25]


def test_error_in_the_peers_handler_is_reported_to_the_caller() -> None:
    with communicators(2) as made:
        made[1].serve(SWAP, lambda peer, theirs: (theirs[0] + torch.ones(5),))
        with pytest.raises(PeerLost, match=r"pipeline 1 refused: RuntimeError: The size of tensor"):
            swap(made[0], 1, torch.ones(2))


def test_a_lost_peer_breaks_the_swap_that_waits_for_it() -> None:
    with communicators(2) as made:
        asked = threading.Event()
        over = threading.Event()

        def never(peer: int, theirs: Payload) -> Payload:
            asked.set()
            over.wait(PATIENCE_S)
            return theirs

        made[1].serve(SWAP, never)
        got = run_concurrently(
            {0: lambda: swap(made[0], 1, torch.ones(1)), 9: lambda: asked.wait(PATIENCE_S) and made[0].lost(1, 1)}
        )
        over.set()
        assert isinstance(got[0], GroupBroken)
        with pytest.raises(GroupBroken):
            swap(made[0], 1, torch.ones(1))


def test_a_joiner_gets_the_state_bit_for_bit() -> None:
    state = {
        "weights": torch.randn(1000),
        "half": torch.randn(3, 5).bfloat16(),
        "steps": torch.tensor(7),
        "none": torch.empty(0),
        "view": torch.arange(10)[::2],
    }
    values = {"k": 41, "order": [1, 2], "nan": None, "text": "é"}
    with communicators(2) as made:
        made[0].serve_state(lambda: (state, values))
        tensors, got = made[1].pull_state(0, made[0].address)
        assert got == values and tensors.keys() == state.keys()
        assert all(torch.equal(tensors[n], state[n]) and tensors[n].dtype == state[n].dtype for n in state)


def test_state_is_packed_and_unpacked_without_copies() -> None:
    weights = torch.randn(1000)
    pieces = frames.pack_state({"bias": torch.ones(3), "weights": weights}, {"k": 1})
    body = next(piece for piece in pieces if len(piece) == weights.nbytes)
    weights[0] = 7
    assert torch.frombuffer(body, dtype=torch.float32)[0] == 7, "what is sent is the tensor itself"
    data = bytearray(b"".join(pieces))
    tensors, values = frames.unpack_state(data)
    assert values == {"k": 1} and torch.equal(tensors["weights"], weights)
    data[-weights.nbytes - (-weights.nbytes % frames.ALIGNED) :] = bytes(len(data))[: weights.nbytes + 32]
    assert not tensors["weights"].any(), "what was received is the tensor itself"


def test_a_joiner_leaves_the_filling_of_its_memory_to_the_socket_which_releases_the_gil(monkeypatch) -> None:
    weights = torch.ones(16 << 20)
    receive_into = Wire.receive_into
    faults_at_receiving = []

    def page_faults():
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt

    def receiving(wire, view):
        if len(view) >= weights.nbytes:
            faults_at_receiving.append(page_faults())
        receive_into(wire, view)

    monkeypatch.setattr(Wire, "receive_into", receiving)
    with communicators(2) as made:
        made[0].serve_state(lambda: ({"weights": weights}, {}))
        faults_before = page_faults()
        tensors, _ = made[1].pull_state(0, made[0].address)
    pages = weights.nbytes // resource.getpagesize()
    assert faults_at_receiving[0] - faults_before < pages / 4
    assert torch.equal(tensors["weights"], weights)


def test_state_can_be_pulled_before_a_membership_update() -> None:
    with communicators(1) as (source,), contextlib.closing(TcpCommunicator(1, KEY, timeout_s=PATIENCE_S)) as joiner:
        source.serve_state(lambda: ({}, {"k": 1}))
        assert joiner.pull_state(0, source.address) == ({}, {"k": 1})


def test_state_source_reports_why_it_has_no_state() -> None:
    with communicators(2) as made:
        with pytest.raises(PeerLost, match="pipeline 0 refused: it has nothing to give yet"):
            made[1].pull_state(0, made[0].address)
        made[0].serve_state(lambda: {}["gone"])  # type: ignore[arg-type, return-value]
        with pytest.raises(PeerLost, match="pipeline 0 refused: KeyError: 'gone'"):
            made[1].pull_state(0, made[0].address)


def test_closed_state_source_is_named_in_the_error() -> None:
    with communicators(2) as made:
        made[0].close()
        with pytest.raises(GroupBroken, match="pipeline 0"):
            made[1].pull_state(0, made[0].address)


# processes


@contextlib.contextmanager
def averaging_process(made: Sequence[TcpCommunicator], size: int) -> Iterator[subprocess.Popen[str]]:
    """Run pipeline `len(made)` in a subprocess that averages with all of `made` in an endless loop."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    members = list(range(len(made) + 1))
    with subprocess.Popen(
        [sys.executable, "-m", "tests.helpers.scripts.p2p_worker"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        env=environment,
    ) as process:  # fmt: skip
        assert process.stdin is not None and process.stdout is not None
        try:
            job = {"pipeline": len(made), "members": members, "size": size, "key": KEY.hex()}
            print(json.dumps(job), file=process.stdin, flush=True)
            peers = {p2p.pipeline: p2p.address for p2p in made} | {len(made): process.stdout.readline().strip()}
            for p2p in made:
                p2p.set_peers(peers, dict.fromkeys(peers, 0), 0)
            print(json.dumps(peers), file=process.stdin, flush=True)
            yield process
        finally:
            process.kill()


def average_until_broken(p2p: TcpCommunicator, members: Sequence[int], size: int) -> tuple[int, float]:
    """Average until the group breaks; return the pipeline that broke it and the time.

    Another survivor may have finished the broken round and be waiting for this one in the next. So this one enters the
    next round too, as a replica enters every group that it is a member of.
    """
    try:
        for round in count():
            p2p.average(torch.ones(size), members, round)
    except GroupBroken as broken:
        with contextlib.suppress(GroupBroken):
            p2p.average(torch.ones(size), members, round + 1)
        return broken.pipeline, monotonic()
    raise AssertionError


@thorough(except_cases=["1"])
@pytest.mark.integration
@pytest.mark.parametrize("others", [1, 2])
def test_survivors_detect_a_killed_member_immediately(others: int) -> None:
    size = 500_000
    with communicators(others, timeout_s=60) as made, averaging_process(made, size) as process:
        reported: Queue[int] = Queue()
        for p2p in made:
            p2p.on_broken = reported.put

        def kill() -> float:
            assert process.stdout is not None
            process.stdout.readline()
            process.send_signal(signal.SIGKILL)
            return monotonic()

        members = range(others + 1)
        calls = {p: lambda p=p: average_until_broken(made[p], members, size) for p in range(others)}  # type: ignore[misc]
        got = run_concurrently({**calls, 9: kill})
        for p in range(others):
            who, when = got[p]
            assert who == others and when - got[9] < SOON_S
        assert reported.get(timeout=PATIENCE_S) == others


@pytest.mark.integration
def test_survivors_continue_once_a_frozen_member_is_declared_lost() -> None:
    size = 500_000
    with communicators(2, timeout_s=60) as made, averaging_process(made, size) as process:

        def freeze() -> float:
            assert process.stdout is not None
            process.stdout.readline()
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
            for p2p in made:
                p2p.lost(2, 1)
            return monotonic()

        calls = {p: lambda p=p: average_until_broken(made[p], (0, 1, 2), size) for p in (0, 1)}  # type: ignore[misc]
        got = run_concurrently({**calls, 9: freeze})
        for p in (0, 1):
            who, when = got[p]
            assert who == 2 and when - got[9] < SOON_S
        share_addresses(made)
        assert averages(made, {0: torch.zeros(1), 1: torch.ones(1)}, 1 << 40)[0] == 0.5


# --- credit-based flow control


@pytest.mark.parametrize(
    ("round_trip_s", "nbytes", "most"),
    [(0.0, 1 << 20, 3), (0.0, 1 << 10, 256), (0.04, 1 << 20, 48)],
    ids=["large ones", "small ones", "a long way"],
)
def test_credit_allows_enough_requests_to_fill_the_link(round_trip_s: float, nbytes: int, most: int) -> None:
    credit = Credit(round_trip_s)
    left = 0
    while not credit.exhausted:
        left += credit.take(nbytes)
    assert left == most
    credit.answered()
    assert credit.take(nbytes) and credit.exhausted


def test_closing_the_credit_releases_a_waiting_sender() -> None:
    credit = Credit(0.0)
    while not credit.exhausted:
        credit.take(1 << 20)
    assert run_concurrently({0: lambda: credit.take(1), 1: credit.close})[0] is False


@pytest.mark.skipif(sys.platform != "linux", reason="other kernels are not asked")
def test_round_trip_time_is_read_from_the_kernel() -> None:
    with socket.create_server(("127.0.0.1", 0)) as there, socket.create_connection(there.getsockname()) as sock:
        assert 0 < frames.round_trip_s(sock) < PATIENCE_S
