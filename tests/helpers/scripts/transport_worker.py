"""The contract of a transport, as scenarios that all stages of a world run together.

Each scenario is a function of a `World`; it raises if the transport violates the contract. The threads of
test_transport.py call `run_scenarios`, and so does every process of a real MPI or Gloo world, started as

    mpirun -np 3 python -m mpi4py transport_worker.py mpi FOLDER [NAME ...]
    RANK=0 WORLD_SIZE=3 python transport_worker.py gloo FOLDER [NAME ...]

Stage s leaves FOLDER/s.json: scenario -> "passed", or the error.
"""

import json
import os
import random
import re
import signal
import sys
import time
import traceback
import weakref
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

STAGES = 3
HOSTS = ("w0", "w1", "w2")
DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.bool, torch.uint8)
Tensors = tuple[Tensor, ...]


@dataclass(frozen=True)
class World:
    """One stage's view of the world: how to create a transport, wait at a barrier, and read its CPU time."""

    stage: int
    make: Callable[..., Any]  # (timeout_s=, oversubscribed=, laps=) -> transport; all stages together
    barrier: Callable[[], object]
    cpu_time: Callable[[], float]


# --- tensors


def tensor_of(seed: int, *shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).mul(8).to(dtype)


def any_tensor(rng: random.Random) -> Tensor:
    shape = [rng.choice([0, 1, 3, 7, 33]) for _ in range(rng.randint(0, 4))]
    tensor = tensor_of(rng.randrange(1 << 30), *shape, dtype=rng.choice(DTYPES))
    if len(shape) == 4 and rng.random() < 0.5:
        return tensor.to(memory_format=torch.channels_last)
    if len(shape) == 2 and rng.random() < 0.3:
        return tensor.t()
    return tensor


def any_message(seed: int) -> Tensors:
    rng = random.Random(seed)
    return tuple(any_tensor(rng) for _ in range(rng.choice([0, 1, 1, 1, 2, 3])))


def check_same(sent: Tensors, received: Tensors) -> None:
    assert isinstance(received, tuple)
    assert len(sent) == len(received), f"{len(sent)} tensors were sent, {len(received)} received"
    for here, there in zip(sent, received, strict=True):
        assert (here.dtype, here.shape) == (there.dtype, there.shape), f"{here.dtype} {here.shape} became {there.dtype}"
        assert torch.equal(here, there), "the values changed"
        if here.is_contiguous() or (here.dim() == 4 and here.is_contiguous(memory_format=torch.channels_last)):
            assert here.stride() == there.stride(), f"strides {here.stride()} became {there.stride()}"
        assert not there.requires_grad


@contextmanager
def lost(pattern: str) -> Any:
    """Expect the body to raise a PeerLost that matches `pattern`."""
    from pipeline.errors import PeerLost

    try:
        yield
    except PeerLost as error:
        assert re.search(pattern, str(error)), f"the message is {error}"
    else:
        raise AssertionError("no PeerLost was raised")


# --- scenarios


def random_messages_arrive_as_they_were(world: World) -> None:
    transport = world.make()
    rng = random.Random(5)
    for microbatch in range(300):
        source, to = rng.sample(range(STAGES), 2)
        channel = rng.choice("AAAGGTWN")
        message = any_message(rng.randrange(12))
        early = rng.random() < 0.5
        if world.stage == source:
            transport.send(to, channel, microbatch, message)
        if world.stage == to:
            if early:
                transport.post(source, channel, microbatch)
                transport.post(source, channel, microbatch)
            check_same(message, transport.recv(source, channel, microbatch))
    transport.flush()
    transport.close()


def host_data_keep_their_place_among_the_tensors(world: World) -> None:
    from pipeline.models.boundary import to_host_data

    transport = world.make()
    for microbatch, (size, words) in enumerate([(3, 1), (3, 1), (3, 9), (9000, 9), (9000, 9), (3, 9000)]):
        tape = to_host_data([microbatch] * words)
        tensor = tensor_of(microbatch, size)
        for number, message in enumerate([(tape, tensor), (tensor, tape, tensor, tape), (tape,)], 3 * microbatch):
            if world.stage == 0:
                transport.send(1, "A", number, message)
            if world.stage == 1:
                check_same(message, transport.recv(0, "A", number))
    transport.flush()
    transport.close()


def a_short_last_batch_and_back(world: World) -> None:
    transport = world.make()
    s = world.stage
    for microbatch, size in enumerate([8, 8, 8, 3, 8, 8, 1, 1, 8]):
        activations = (tensor_of(microbatch, size, 16, 9, 9), tensor_of(microbatch, size, dtype=torch.int64))
        gradients = (tensor_of(-microbatch, size, 16, 9, 9),)
        if s > 0:
            check_same(activations, transport.recv(s - 1, "A", microbatch))
        if s < STAGES - 1:
            transport.send(s + 1, "A", microbatch, activations)
            check_same(gradients, transport.recv(s + 1, "G", microbatch))
        if s > 0:
            transport.send(s - 1, "G", microbatch, gradients)
    transport.flush()
    transport.close()


def small_messages_change_shape_while_earlier_ones_are_in_flight(world: World) -> None:
    transport = world.make()
    s = world.stage
    for first, sizes in ((0, (4, 4, 3)), (3, (3, 3, 4))):
        messages = {microbatch: (tensor_of(microbatch, size, 9),) for microbatch, size in enumerate(sizes, first)}
        for microbatch, message in messages.items():
            if s > 0:
                check_same(message, transport.recv(s - 1, "A", microbatch))
            if s < STAGES - 1:
                transport.send(s + 1, "A", microbatch, message)
        for microbatch, message in messages.items():
            if s < STAGES - 1:
                check_same(message, transport.recv(s + 1, "G", microbatch))
            if s > 0:
                transport.send(s - 1, "G", microbatch, message)
    transport.flush()
    transport.close()


def compressed_messages_change_shape_and_format(world: World) -> None:
    """Large, small and non-finite activations alternate, so packed and plain messages do too."""
    from pipeline.sync.compression.activations import ActivationCodec
    from pipeline.transport.compressed import CompressedTransport

    codec = ActivationCodec("bf16", device=torch.device("cpu"))
    s = world.stage
    transport = CompressedTransport(world.make(), codec, peers=range(STAGES))
    for microbatch, size in enumerate([8, 8, 8, 1, 1, 4, 4, 40, 8, 8, 8]):
        x = tensor_of(microbatch, size, 16, 9, 9)
        mask = tensor_of(microbatch, size, dtype=torch.bool)
        x[0, 0, 0, 0] = -torch.inf if microbatch == 9 else 0.5
        rounded = x if size == 1 or microbatch == 9 else x.bfloat16().float()
        if s > 0:
            check_same((rounded, mask), transport.recv(s - 1, "A", microbatch))
        if s < STAGES - 1:
            transport.send(s + 1, "A", microbatch, (x, mask))
            check_same((rounded, torch.empty(0)), transport.recv(s + 1, "G", microbatch))
        if s > 0:
            transport.send(s - 1, "G", microbatch, (x, torch.empty(0)))
    transport.flush()
    transport.close()


def messages_of_several_stages_do_not_mix(world: World) -> None:
    """Workers that hold two stages each send and receive the messages of both in any order."""
    transport = world.make(stages_per_worker=2)
    sizes = {"A": 7, "A1": 70_000, "G": 70_000, "G1": 7}

    def any_order(seed: int) -> list[tuple[str, int]]:
        """25 messages of each channel, numbered by channel."""
        channels = [*sizes] * 25
        random.Random(seed).shuffle(channels)
        return [(channel, channels[:place].count(channel)) for place, channel in enumerate(channels)]

    if world.stage < 2:
        there = 1 - world.stage
        for channel, microbatch in any_order(world.stage):
            transport.send(there, channel, microbatch, (tensor_of(microbatch, sizes[channel]),))
        for channel, microbatch in any_order(7 + world.stage):
            transport.post(there, channel, microbatch)
            check_same((tensor_of(microbatch, sizes[channel]),), transport.recv(there, channel, microbatch))
    if world.stage == 2:  # the ends of a message are workers here, not stages
        transport.send(0, "A1", 5, (tensor_of(5, 3),))
    if world.stage == 0:
        with lost("^worker 0 of pipeline 4 expected activation 6 from worker 2( \\(w2\\))?, got 5$"):
            transport.recv(2, "A1", 6)
    world.barrier()
    transport.close()


def large_messages_pass_each_other(world: World) -> None:
    """50 MB in both directions at once, as in the steady state of 1F1B: no end may wait for the other's receive."""
    transport = world.make()
    if world.stage < 2:
        there = 1 - world.stage
        mine, theirs = (torch.full((12_500_000,), float(stage)) for stage in (world.stage, there))
        for microbatch in range(3):
            transport.post(there, "AG"[there], microbatch)
            transport.send(there, "AG"[world.stage], microbatch, (mine,))
            check_same((theirs,), transport.recv(there, "AG"[there], microbatch))
    transport.flush()
    transport.close()


def sends_do_not_wait_for_the_receiver(world: World) -> None:
    """Everything is sent before the receiver makes its first call."""
    transport = world.make()
    messages = [(tensor_of(n, 1 << 18),) for n in range(20)] + [(tensor_of(n, 3),) for n in range(500)]
    if world.stage == 0:
        for microbatch, message in enumerate(messages):
            transport.send(1, "A", microbatch, message)
    world.barrier()
    if world.stage == 1:
        for microbatch, message in enumerate(messages):
            check_same(message, transport.recv(0, "A", microbatch))
    transport.flush()
    world.barrier()
    assert transport.bytes_sent == (sum(m[0].nbytes for m in messages) if world.stage == 0 else 0)
    transport.close()


def a_sent_tensor_may_be_let_go_at_once(world: World) -> None:
    """The caller may drop its reference to a tensor right after `send`."""
    transport = world.make()
    if world.stage == 0:
        for microbatch in range(50):
            transport.send(1, "A", microbatch, (torch.full((50_000,), float(microbatch)),))
            torch.full((50_000,), -1.0)  # would reuse the sent tensor's memory
    if world.stage == 1:
        for microbatch in range(50):
            assert float(transport.recv(0, "A", microbatch)[0].min()) == microbatch
    transport.flush()
    transport.close()


def tensors_of_a_graph_can_be_sent(world: World) -> None:
    transport = world.make()
    inputs = tensor_of(1, 4, 300).requires_grad_()
    for microbatch, output in enumerate(
        [inputs * 2, (inputs * 2)[:, :1], inputs.exp().t(), inputs.sum().expand(70, 70)]
    ):
        if world.stage == 0:
            transport.send(1, "A", microbatch, (output,))
        if world.stage == 1:
            check_same((output,), transport.recv(0, "A", microbatch))
    transport.flush()
    transport.close()


def received_tensors_never_share_memory(world: World) -> None:
    transport = world.make()
    sizes = [1, 1, 5, 5, 50_000, 50_000, 300_000, 300_000] * 4
    if world.stage == 0:
        for microbatch, size in enumerate(sizes):
            transport.send(
                1, "A", microbatch, (torch.full((size,), float(microbatch)), torch.full((2,), -float(microbatch)))
            )
    if world.stage == 1:
        kept = [transport.recv(0, "A", microbatch) for microbatch in range(len(sizes))]
        places = sorted((t.data_ptr(), t.data_ptr() + t.nbytes) for message in kept for t in message)
        assert all(stop <= start for (_, stop), (start, _) in pairwise(places))
        for microbatch, (first, second) in enumerate(kept):
            first += 1  # the receiver may modify it
            assert bool((first == microbatch + 1).all()) and bool((second == -microbatch).all())
    transport.flush()
    transport.close()


def another_microbatch_than_expected_is_an_error(world: World) -> None:
    transport = world.make()
    for channel, word, wrong in (("A", "activation", 20006), ("G", "gradient", 20004)):
        for microbatch in (20000, wrong):
            if world.stage == 0:
                transport.send(1, channel, microbatch, (tensor_of(0, 3),))
        if world.stage == 1:
            transport.recv(0, channel, 20000)
            with lost(f"^stage 1 of pipeline 4 expected {word} 20005 from stage 0( \\(w0\\))?, got {wrong}$"):
                transport.recv(0, channel, 20005)
    world.barrier()
    transport.close()


def waiting_ends_at_the_deadline_and_names_the_peer(world: World, *, oversubscribed: bool = True) -> None:
    """Also checks that waiting does not keep a core busy."""
    transport = world.make(timeout_s=1.5, oversubscribed=oversubscribed)
    source = (world.stage + 1) % STAGES
    transport.send((world.stage - 1) % STAGES, "G", 6, (tensor_of(1, 3),))
    transport.recv(source, "G", 6)
    world.barrier()
    clock = time.perf_counter()
    cpu = world.cpu_time()
    with lost(
        f"^stage {world.stage} of pipeline 4 waited 1.5 s for gradient 7 from stage {source} \\({HOSTS[source]}\\)"
    ):
        transport.recv(source, "G", 7)
    waited = time.perf_counter() - clock
    burnt = world.cpu_time() - cpu
    assert waited >= 1.4, f"the deadline of 1.5 s came after {waited:.2f} s"
    assert burnt / waited < 0.25, f"waiting {waited:.2f} s took {burnt:.2f} s of CPU"
    world.barrier()
    transport.close()


def waiting_with_cores_to_spare_spins_only_at_first(world: World) -> None:
    waiting_ends_at_the_deadline_and_names_the_peer(world, oversubscribed=False)


def a_killed_peer_is_missed(world: World) -> None:
    """Stage 1 dies between two messages; run alone, since it ends the world."""
    transport = world.make(timeout_s=3600.0)  # longer than the test may take, so only the death ends the wait
    if world.stage == 1:
        transport.send(0, "A", 0, (tensor_of(1, 3),))
        transport.flush()
    if world.stage == 0:
        transport.recv(1, "A", 0)
    world.barrier()
    if world.stage == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if world.stage == 0:
        with lost("^stage 0 of pipeline 4 waited .* s for activation 1 from stage 1 \\(w1\\)"):
            transport.recv(1, "A", 1)


def headers_and_carried_tensors_keep_step(world: World) -> None:
    """Runs the NCCL transport over Gloo groups, where every exchange blocks the host until it completes."""
    transport = world.make(carried=True, stages_per_worker=2)
    peer = 1 - world.stage

    def message(sender: int, number: int) -> tuple[Tensor, ...]:
        images = torch.full((number + 1, 3, 2, 2), float(sender)).to(memory_format=torch.channels_last)
        return (images, torch.arange(12).view(3, 4)[:, ::2], torch.empty(0), torch.tensor(True))[: number % 5]

    for number in range(12 if world.stage < 2 else 0):
        senders = ((0,), (1,), (0, 1))[number % 3]
        channels = ("A", "W", "G1")[: 1 + number // 4]
        for channel in channels if world.stage in senders else ():
            transport.send(peer, channel, number, message(world.stage, number))
        transport.exchange(peer, sends=world.stage in senders, receives=peer in senders)
        for channel in reversed(channels) if peer in senders else ():
            got = transport.recv(peer, channel, number)
            assert all(torch.equal(*pair) for pair in zip(got, message(peer, number), strict=True))
            assert not got or got[0].is_contiguous(memory_format=torch.channels_last)
        transport.send(peer, "N", number, (torch.tensor([number]),))  # needs no exchange
        assert transport.recv(peer, "N", number)[0].tolist() == [number]
    transport.flush()
    world.barrier()
    transport.close()


def heavy_messages_are_let_go_when_the_answer_has_come(world: World) -> None:
    """A large sent tensor is freed once the peer replies.

    Otherwise the owner of BERT's tied embeddings would keep copies that the borrower has long received.
    """
    transport = world.make()
    kept = []
    for number in range(6):
        if world.stage == 0:
            heavy = torch.ones(1 << 20)
            memory = weakref.ref(heavy.untyped_storage())
            transport.send(1, "A", number, (heavy,))
            del heavy
            transport.recv(1, "G", number)
            kept.append(memory() is not None)
        elif world.stage == 1:
            transport.send(0, "G", number, transport.recv(0, "A", number))
    transport.flush()
    world.barrier()
    transport.close()
    assert not any(kept), kept


def targets_are_let_go_once_a_gradient_shows_that_they_have_arrived(world: World) -> None:
    """The last stage of three sends the first nothing, and so cannot acknowledge its messages."""
    transport = world.make()
    alive = []
    if world.stage == 0:
        memories = []
        for number in range(3):
            labels = torch.ones(1 << 20)
            memories.append(weakref.ref(labels.untyped_storage()))
            transport.send(2, "L", number, (labels,))
            del labels
        for keep in (2, 1):
            transport.recv(1, "G", 2 - keep)
            transport.release(2, "L", keep=keep)
            alive.append([memory() is not None for memory in memories])
        assert alive == [[False, True, True], [False, False, True]], alive
    for number in range(3):
        if world.stage == 2:
            transport.recv(0, "L", number)
        if world.stage > 0 and number < 2:
            if world.stage == 1:
                transport.recv(2, "G", number)
            transport.send(world.stage - 1, "G", number, ())
    transport.flush()
    world.barrier()
    transport.close()


def tensors_may_travel_in_pieces(world: World) -> None:
    """MPI sends tensors above 1 GiB in chunks."""
    chunked = replace(world, make=lambda: world.make(piece_bytes=100))
    random_messages_arrive_as_they_were(chunked)
    a_short_last_batch_and_back(chunked)
    another_microbatch_than_expected_is_an_error(chunked)
    received_tensors_never_share_memory(replace(world, make=lambda: world.make(piece_bytes=100_000)))


ALONE = ("a_killed_peer_is_missed",)
SCENARIOS: dict[str, Callable[[World], object]] = {
    scenario.__name__: scenario
    for scenario in (
        random_messages_arrive_as_they_were,
        host_data_keep_their_place_among_the_tensors,
        a_short_last_batch_and_back,
        small_messages_change_shape_while_earlier_ones_are_in_flight,
        compressed_messages_change_shape_and_format,
        messages_of_several_stages_do_not_mix,
        large_messages_pass_each_other,
        sends_do_not_wait_for_the_receiver,
        a_sent_tensor_may_be_let_go_at_once,
        tensors_of_a_graph_can_be_sent,
        received_tensors_never_share_memory,
        another_microbatch_than_expected_is_an_error,
        waiting_ends_at_the_deadline_and_names_the_peer,
        waiting_with_cores_to_spare_spins_only_at_first,
        headers_and_carried_tensors_keep_step,
        heavy_messages_are_let_go_when_the_answer_has_come,
        targets_are_let_go_once_a_gradient_shows_that_they_have_arrived,
        tensors_may_travel_in_pieces,
        a_killed_peer_is_missed,
    )
}
OF_ONE_BACKEND = {
    "headers_and_carried_tensors_keep_step": "gloo",
    "heavy_messages_are_let_go_when_the_answer_has_come": "gloo",
    "targets_are_let_go_once_a_gradient_shows_that_they_have_arrived": "gloo",
    "tensors_may_travel_in_pieces": "mpi",
}
TOGETHER = tuple(name for name in SCENARIOS if name not in (*ALONE, *OF_ONE_BACKEND))


def run_scenarios(world: World, names: tuple[str, ...]) -> dict[str, str]:
    """Run scenarios in order until one fails. Return name -> "passed" or the error."""
    results: dict[str, str] = {}
    for name in names:
        try:
            world.barrier()
            SCENARIOS[name](world)
            results[name] = "passed"
        except Exception:
            results[name] = traceback.format_exc()
            break
    return results


# --- real worlds


def mpi_world() -> World:
    from mpi4py import MPI

    from pipeline.transport.mpi import MpiTransport
    from pipeline.transport.protocol import WorkerId

    world = MPI.COMM_WORLD

    def make(
        *, timeout_s: float = 30.0, oversubscribed: bool = True, stages_per_worker: int = 1, piece_bytes: int = 1 << 30
    ) -> Any:
        return MpiTransport(
            world,
            who=WorkerId(world.rank, 4, HOSTS, stages_per_worker),
            timeout_s=timeout_s,
            oversubscribed=oversubscribed,
            piece_bytes=piece_bytes,
        )

    return World(world.rank, make, world.Barrier, time.process_time)


def gloo_world(folder: Path) -> World:
    import torch.distributed as dist

    from pipeline.transport.nccl import NcclPeer, NcclTransport
    from pipeline.transport.protocol import WorkerId
    from pipeline.transport.torch_dist import TorchTransport

    stage = int(os.environ["RANK"])
    stages = int(os.environ["WORLD_SIZE"])
    store = dist.FileStore(str(folder / "store"), stages)
    dist.init_process_group("gloo", store=store, rank=stage, world_size=stages)
    rounds = iter(range(1 << 30))

    def make(
        *, timeout_s: float = 30.0, oversubscribed: bool = True, stages_per_worker: int = 1, carried: bool = False
    ) -> Any:
        group = dist.new_group(list(range(stages)))
        who = WorkerId(stage, 4, HOSTS, stages_per_worker)
        host = TorchTransport(group, who=who, timeout_s=timeout_s)
        if not carried:
            return host
        peers = {}
        for pair in combinations(range(stages), 2):
            group = dist.new_group(list(pair))
            if stage in pair:
                peer = sum(pair) - stage
                peers[peer] = NcclPeer(peer, group)
        transport = NcclTransport(host, peers, who=who, device=torch.device("cpu"), timeout_s=timeout_s)
        transport.warm_up()
        return transport

    def barrier() -> None:
        """Over the store, since a scenario may have broken connections."""
        turn = next(rounds)
        store.set(f"barrier/{turn}/{stage}", "here")
        store.wait([f"barrier/{turn}/{each}" for each in range(stages)])

    return World(stage, make, barrier, time.process_time)


def main(backend: str, folder: Path, *names: str) -> None:
    torch.set_num_threads(1)
    world = mpi_world() if backend == "mpi" else gloo_world(folder)
    results = run_scenarios(world, names or TOGETHER)
    (folder / f"{world.stage}.json").write_text(json.dumps(results))
    if set(results.values()) != {"passed"}:
        raise SystemExit(f"stage {world.stage}: {results}")  # under `-m mpi4py` this ends the whole world


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
    main(sys.argv[1], Path(sys.argv[2]), *sys.argv[3:])
