"""Single components on the simulated GPU: RNN training, host copies for TCP, decoding, and waits with a deadline."""

import threading
from collections import Counter
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from pipeline.core.actions import Action, Op
from pipeline.errors import PeerOverdue, UserError
from pipeline.hetero.parse import parse_profile
from pipeline.hetero.straggler import make_straggler
from pipeline.hetero.throttled_transport import throttled
from pipeline.loading.loader import MicrobatchFeed
from pipeline.models.layered import Block, LayeredModel
from pipeline.placement import Place
from pipeline.replicas.background import InlineRunner, ThreadRunner
from pipeline.replicas.health import ReplicaHealth
from pipeline.replicas.mixers import Mixer
from pipeline.replicas.p2p import host_copies
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.round_devices import Prefetch
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.stage.cuda_timer import make_cuda_timer
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.per_parameter import PerParameterCodec
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.protocol import Part
from pipeline.sync.timing import MixPoint
from pipeline.transport.device_wait import DeviceWaiter
from pipeline.transport.host_staging import StagedTransport
from pipeline.transport.local import local_transports
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.pipeline_harness import Job, classification_batch, run_threads
from tests.simulated_gpu import counters, streams
from tests.unit.replicas.test_mixer import Room, VirtualNetwork, Weights, step

pytestmark = pytest.mark.xdist_group("simulated_gpu")
GPU = torch.device("cuda", 0)


class Recurrent(nn.Module):
    """Reads (batch, 12) as 3 steps of 4 features, and flattens its weights in every forward, as many models do."""

    def __init__(self, kind):
        super().__init__()
        self.rnn = kind(4, 8, num_layers=2, batch_first=True)

    def forward(self, x):
        self.rnn.flatten_parameters()
        return self.rnn(x.view(-1, 3, 4))[0][:, -1]


def _train_rnn(kind, device, batches):
    def batch(microbatch):
        return tuple((tensor.to(device),) for (tensor,) in classification_batch(microbatch))

    blocks = (Block("rnn", "rnn.", partial(Recurrent, kind)), Block("head", "head.", partial(nn.Linear, 8, 5)))
    model = LayeredModel(name="rnn", blocks=blocks, stem=0, head=0, sample=lambda size: (torch.zeros(size, 12),))
    job = Job(model=model, counts=(1, 1), schedule="pipedream", batches=batches, batch=batch, device=device)
    _, state = run_threads(job, local_transports(2, devices=[device] * 2, timeout_s=15))
    assert all(tensor.device == device for name, tensor in state.items() if "weight" in name)
    return {name: tensor.cpu() for name, tensor in state.items()}


@pytest.mark.integration
@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU])
def test_rnn_updates_match_the_cpu_across_weight_versions(kind):
    early, expected = (_train_rnn(kind, torch.device("cpu"), batches) for batches in (2, 6))
    torch.testing.assert_close(simulated_gpu.run(_train_rnn, kind, GPU, 6), expected, rtol=0, atol=1e-6)
    assert all((early[name] - expected[name]).abs().max() > 1e-4 for name in expected if "weight" in name)


def _copies_per_message(num_parameters):
    found = {}
    x = torch.randn(num_parameters * 64, generator=torch.Generator().manual_seed(0)).to(GPU)
    parts = [Part(f"p{index}", torch.Size((8, 8)), index * 64) for index in range(num_parameters)]
    for name in COMPRESSORS:
        codec = PerParameterCodec(make_compressor(name, SimpleNamespace()), x, parts)
        payload = codec.encode(x)
        expected = codec.decode(payload, x)
        received = tuple(tensor.cpu() for tensor in payload)
        before = counters.copies.total(), counters.waits.total()
        decoded = codec.decode(received, x)
        found[name] = (counters.copies.total() - before[0], counters.waits.total() - before[1], len(payload))
        assert torch.equal(decoded, expected)
    return found


@thorough
@pytest.mark.integration
def test_a_compressed_payload_crosses_pcie_once_however_many_parameters_it_has():
    found = simulated_gpu.run(_copies_per_message, 7)
    assert found == {name: (tensors, 0, tensors) for name, (_, _, tensors) in found.items()}


def _round_over_tcp(operation, max_pinned_bytes=host_copies.MAX_PINNED_BYTES):
    """The PCIe bytes of a round of three replicas, of which the first is on the GPU, and its host waits."""
    host_copies.MAX_PINNED_BYTES = max_pinned_bytes
    replicas = [TcpCommunicator(rank, b"0123456789abcdef", timeout_s=30, pin_memory=rank == 0) for rank in range(3)]
    for replica in replicas:
        replica.set_peers({each.pipeline: each.address for each in replicas}, {}, 0)

    def take_part(rank, x):
        if operation == "average":
            return replicas[rank].average(x, (0, 1, 2), 1)
        theirs = replicas[rank].exchange({peer: (x,) for peer in range(3) if peer != rank}, "test", 1)
        assert rank or all(payload[0].is_pinned() for payload in theirs.values())
        return sum(payload[0] for payload in theirs.values()) / 3

    for rank in (1, 2):
        threading.Thread(target=take_part, args=(rank, torch.full((50_000,), 3.0 * rank)), daemon=True).start()
    result = take_part(0, torch.zeros(50_000, device=GPU))
    found = {key.split(" ", 1)[1]: nbytes for key, nbytes in counters.pcie.items()}, counters.waits.total()
    assert (result == 3).all()
    return found


@pytest.mark.integration
@pytest.mark.parametrize("operation, directions", [("average", ("D2H", "H2D")), ("exchange", ("D2H",))])
def test_tcp_copies_a_tensor_once_with_pinned_memory_on_a_side_stream(operation, directions):
    pcie, waits = simulated_gpu.run(_round_over_tcp, operation)
    assert pcie == {f"{direction} pinned side": 200_000 for direction in directions} and waits == 1


@pytest.mark.integration
def test_large_vectors_do_not_lock_host_memory():
    pcie, _ = simulated_gpu.run(_round_over_tcp, "average", 100_000)
    assert pcie == {"D2H pageable side": 200_000, "H2D pageable side": 200_000}


def _mix_four_slices(timing, overlaps):
    """Return the waits of a round between a GPU and a CPU, by thread, and the PCIe bytes."""
    size = 70_000
    p2ps = [TcpCommunicator(rank, b"0123456789abcdef", timeout_s=30, pin_memory=rank == 0) for rank in range(2)]
    for p2p in p2ps:
        p2p.set_peers({peer.pipeline: peer.address for peer in p2ps}, {}, 0)
    replicas = [Weights(torch.arange(size, dtype=torch.float32).to(GPU)), Weights(torch.full((size,), 2.0))]
    mixers = []
    for rank, weights in enumerate(replicas):
        groups = VirtualNetwork(Room(2), rank)
        context = CommContext(groups, p2ps[rank], MixStats(), 0, rank, min_slice_bytes=size)
        inline = timing == "blocking" and not overlaps
        health = ReplicaHealth(groups, weights=size)
        mixer = Mixer(
            weights,
            PartialReduce(timing=timing),
            context,
            guard=nullcontext(),
            background=InlineRunner() if inline else ThreadRunner("mixing", longest_s=30),
            health=health,
            overlaps=overlaps,
            device=Prefetch(health) if rank == 0 else None,
        )
        mixers.append(mixer)

    def update_and_mix(rank):
        step(mixers[rank], replicas[rank], 1.0)
        mixers[rank].wait_for_staleness(0)
        mixers[rank]._carry_out(MixPoint.DRAIN)

    waiting = Counter()
    host_wait = streams.host_wait

    def note_thread(*arguments):
        waiting[threading.current_thread().name] += 1
        host_wait(*arguments)

    streams.host_wait = note_thread
    counters.pcie.clear()
    threading.Thread(target=update_and_mix, args=(1,), daemon=True).start()
    update_and_mix(0)
    pcie = Counter()
    for key, nbytes in counters.pcie.items():
        pcie[key.split(" ", 1)[1]] += nbytes
    waits = dict(waiting)
    assert torch.equal(replicas[0].x.cpu(), torch.arange(size) / 2 + 2)
    return waits, dict(pcie)


@pytest.mark.integration
@pytest.mark.parametrize(
    "timing, overlaps, thread",
    [("blocking", False, "MainThread"), ("blocking", True, "mixing"), ("background", False, "mixing")],
)
def test_a_sliced_round_waits_twice_for_the_gpu_and_copies_on_side_streams(timing, overlaps, thread):
    waits, pcie = simulated_gpu.run(_mix_four_slices, timing, overlaps)
    assert waits == {thread: 2}
    assert pcie == {"D2H pinned side": 280_000 + 12, "H2D pinned side": 280_000}


def _copy_in_the_background():
    torch.cuda.set_device(1)
    x = torch.ones(4, device="cuda")
    copier = HostCopier(DeviceWaiter("a stage", timeout_s=30))
    copies = []
    ThreadRunner("mixing", longest_s=30).start(lambda: copies.extend(copier.to_host([x]))).result()
    return copies[0].tolist()


@pytest.mark.integration
def test_a_background_round_creates_no_context_on_the_first_gpu():
    assert simulated_gpu.run(_copy_in_the_background) == [1] * 4


def _load_samples_from_the_gpu():
    samples = {(0, index): (torch.full((2,), index, device=GPU), torch.tensor(index)) for index in range(2)}
    sampler = SimpleNamespace(count=1, keys=lambda number: list(samples))
    with pytest.raises(UserError, match="use --workers 0"):
        list(MicrobatchFeed(samples, sampler, workers=1, pin_memory=True))
    ((_, (inputs, labels)),) = MicrobatchFeed(samples, sampler, pin_memory=True)
    return inputs.is_cuda, inputs.tolist(), labels.is_pinned()


@pytest.mark.integration
def test_the_loader_pins_only_what_is_on_the_cpu():
    assert simulated_gpu.run(_load_samples_from_the_gpu) == (True, [[0, 0], [1, 1]], True)


def _send_views_through_the_host():
    sender, receiver = (StagedTransport(transport, GPU) for transport in local_transports(2))
    values = torch.arange(6.0, device=GPU).view(2, 3)
    sender.send(1, "A", 0, (values[:, :1].expand(-1, 2), values.t(), values[:, ::2]))
    sender.flush()
    return [tensor.tolist() for tensor in receiver.recv(0, "A", 0)]


@pytest.mark.integration
def test_expanded_transposed_and_sliced_tensors_cross_between_gpus_through_the_host():
    received = simulated_gpu.run(_send_views_through_the_host)
    assert received == [[[0, 0], [3, 3]], [[0, 3], [1, 4], [2, 5]], [[0, 2], [3, 5]]]


def _errors_behind_a_hanging_kernel():
    waiter = DeviceWaiter("stage 0 of pipeline 3", timeout_s=0.05)
    x = torch.ones(4, device=GPU)
    row = [Place(0, 0, "a"), Place(0, 1, "b")]
    here = local_transports(2)[0]
    link = throttled(here, parse_profile("link:bandwidth=1Gbit"), row, stage=0, device=GPU, waiter=waiter)
    straggler = make_straggler(parse_profile("slow:factor=2"), row[0], seed=0, device=GPU, waiter=waiter)
    timer = make_cuda_timer(GPU, record=print, end_step=print, waiter=waiter)
    staged = StagedTransport(here, GPU, waiter)
    stream = torch.cuda.current_stream(GPU)
    stream.launch()
    streams.Task(stream, "a kernel that never ends")
    waits = {
        "replicas": lambda: HostCopier(waiter).to_host([x]),
        "staged": lambda: (staged.send(1, "A", 7, (x,)), staged.flush()),
        "link": lambda: link.send(1, "A", 0, (x,)),
        "straggler": lambda: straggler.before(Action(Op.FORWARD, 0)),
        "timer": timer.begin,
    }
    errors = {}
    for name, wait in waits.items():
        with pytest.raises(PeerOverdue) as error:
            wait()
        errors[name] = str(error.value)
    return errors


@pytest.mark.integration
def test_waits_for_a_hanging_gpu_time_out_and_name_the_stage():
    errors = simulated_gpu.run(_errors_behind_a_hanging_kernel)
    assert all(error.startswith("stage 0 of pipeline 3 waited 0.05 s for its GPU") for error in errors.values())
    assert "activation 7 for worker 1" in errors["staged"]
