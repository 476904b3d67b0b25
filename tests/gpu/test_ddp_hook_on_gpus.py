"""The hook for DDP on GPUs: values and races on the simulated one, and torch's own DDP and futures on the stand-in."""

import math
import os
import re
import threading
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from heturun.ddp import HookState, comm_hook
from pipeline.api.ddp_automatic import AutomaticHooks
from pipeline.api.ddp_connection import connect
from pipeline.api.ddp_wrappers import when_wrapping
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.replicas.int8_mean import Int8Exchange
from pipeline.replicas.rounding_watch import WINDOW
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.references.codecs import SHAPES, assert_is_mean, gradients_of
from tests.simulated_gpu import ddp

pytestmark = [thorough, pytest.mark.integration]

EXCHANGES = [("aabb", "gloo"), ("abaa", "nccl"), ("abcc", "nccl"), ("aabb", "nccl")]
BUCKETS = [[list(SHAPES)], [["odd", "bias", "faint"], ["zero"], ["tied", "large", "rare", "never"]]]  # by update


def hooked_model(rank, hosts, shapes):
    os.environ["GROUP_RANK"] = hosts[rank]
    model = nn.ParameterDict([(name, torch.zeros(shape, device="cuda")) for name, shape in shapes.items()])
    return model, HookState(model)


def average(model, state, names_by_bucket, gradients):
    """Return the means by name, and whether the host has waited for the device."""
    buckets = []
    for index, names in enumerate(names_by_bucket):
        values = [gradients.get(name, torch.zeros(model[name].shape)).cuda() for name in names]
        buckets.append(ddp.Bucket(index, [model[name] for name in names], values, is_last=names == names_by_bucket[-1]))
    waits = sum(simulated_gpu.counters.waits.values())
    futures = [comm_hook(state, bucket) for bucket in buckets]
    has_waited = sum(simulated_gpu.counters.waits.values()) > waits
    means = {}
    for names, bucket, future in zip(names_by_bucket, buckets, futures, strict=True):
        assert future.wait() is bucket.buffer()
        pieces = bucket.buffer().cpu().split([model[name].numel() for name in names])
        means |= {name: piece.view(model[name].shape) for name, piece in zip(names, pieces, strict=True)}
    return means, has_waited


def exchange(rank, hosts, backend):
    """Return the means of an update with an overflow, and of one without, after DDP has rebuilt its buckets."""
    # The further matrices use up what may travel exactly.
    model, state = hooked_model(rank, hosts, SHAPES | {f"small{number}": (2, 2) for number in range(6000)})
    results = []
    for update, names_by_bucket in enumerate(BUCKETS):
        gradients = gradients_of(rank, update)
        if (rank, update) == (1, 0):
            gradients["odd"][-1, -1] = math.inf
        means, has_waited = average(model, state, names_by_bucket, gradients)
        assert not (has_waited and update and backend == "nccl")
        assert not means.pop("never").any()
        results.append(means)
    return results


def warnings_of_a_frozen_matrix(rank):
    model, state = hooked_model(rank, "aabb", {"frozen": (256, 128)})
    with logged_lines() as lines:
        for update in range(WINDOW + 2):
            gradient = torch.randn(256, 128)
            gradient[:, 0] = 1e5
            _, has_waited = average(model, state, [["frozen"]], {"frozen": gradient})
            assert not (has_waited and update)
    return [line for line in lines if line.startswith("warning")]


def all_exchanges(folder):
    ddp.install()
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    results = []
    for hosts, backend in EXCHANGES:
        if dist.is_initialized():  # the hook finds the ranks' hosts once for each default group
            dist.barrier()
            dist.destroy_process_group()
        dist.init_process_group(backend, f"file://{folder}/{hosts}-{backend}", rank=rank, world_size=4)
        results.append((hosts, exchange(rank, hosts, backend)))
    return results, warnings_of_a_frozen_matrix(rank)


@pytest.mark.xdist_group("simulated_gpu")
def test_hand_made_buckets_get_the_same_bits_of_the_plainly_computed_mean_without_a_wait(tmp_path):
    machine = simulated_gpu.Machine(gpus=4, serial_nccl=True)
    by_rank, warnings = zip(*simulated_gpu.run_ranks(4, all_exchanges, tmp_path, machine=machine), strict=True)
    for results in zip(*by_rank, strict=True):
        hosts = results[0][0]
        overflowed, means = zip(*(updates for _, updates in results), strict=True)
        assert not any(each["odd"].isfinite().all() for each in overflowed)
        torch.testing.assert_close(means, means[:1] * 4, rtol=0, atol=0)
        assert_is_mean(means[0], [gradients_of(rank, 1) for rank in range(4)], hosts, "int8")
    assert [len(lines) for lines in warnings] == [1, 0, 0, 0]
    assert "of frozen to zero" in warnings[0][0]


def train_on_the_stand_in(compressor):
    """Return the counts of the last update, and whether the compute stream waits for a slow exchange."""
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    dist.init_process_group("cpu:gloo,cuda:nccl")  # the stand-in's collectives move no data
    model = nn.Sequential(*(nn.Linear(2048, 2048, device="cuda") for _ in range(4)))
    # To rebuild its buckets, DDP would read them from the device; it does not if it looks for unused parameters.
    options = {"init_sync": False, "gradient_as_bucket_view": True, "find_unused_parameters": True}
    wrapped = nn.parallel.DistributedDataParallel(model, **options)
    state = HookState(wrapped, compressor=compressor)
    wrapped.register_comm_hook(state, comm_hook)
    inputs = torch.zeros(8, 2048, device="cuda")
    for update in range(WINDOW + 2):
        if update == 1:
            before = cuda_stand_in.counts()
        wrapped(inputs).sum().backward()
    counts = cuda_stand_in.counts().since(before, per=WINDOW + 1)
    assert not any("int8" in thread.name for thread in threading.enumerate())
    assert cuda_stand_in.devices_with_context() == [rank]

    streams = set()
    average = Int8Exchange.average

    def slow_average(*arguments, **keywords):
        streams.add(torch.cuda.current_stream())
        cuda_stand_in.occupy(1)
        average(*arguments, **keywords)

    torch.cuda.synchronize()
    with mock.patch.object(Int8Exchange, "average", slow_average):
        wrapped(inputs).sum().backward()
    assert torch.cuda.current_stream() not in streams
    return counts, not torch.cuda.current_stream().query(), state.bytes_between_hosts / (WINDOW + 3)


@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize("compressor", ["int8", "none"])
def test_under_ddp_the_compute_stream_waits_for_the_exchange_and_the_host_does_not(compressor):
    is_int8 = compressor == "int8"
    for counts, waits, sent in cuda_stand_in.run_ranks(4, train_on_the_stand_in, compressor, env={PRETEND_HOSTS: "2"}):
        assert counts.synchronisations == 0
        assert counts.nccl_launches >= 2 and counts.kernels < 150
        assert waits == is_int8
        assert sent == pytest.approx(is_int8 * 2 * 4 * 2048**2, rel=0.03)


def time_on_the_stand_in():
    """Return the warnings, the NCCL launches of the first pass, and the host's waits after the first update."""
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    dist.init_process_group("cpu:gloo,cuda:nccl")
    when_wrapping(AutomaticHooks().watch)
    model = nn.Linear(512, 512, device="cuda")
    model.register_forward_hook(lambda *_: cuda_stand_in.occupy(0.06 if rank else 0.02))
    wrapped = nn.parallel.DistributedDataParallel(model, init_sync=False, find_unused_parameters=True)
    inputs = torch.zeros(32, 512, device="cuda")
    before = cuda_stand_in.counts()
    wrapped(inputs).sum().backward()
    launches = cuda_stand_in.counts().since(before).nccl_launches

    optimizer = torch.optim.SGD(model.parameters())  # the weights are then sampled after its steps too
    before = cuda_stand_in.counts()
    with logged_lines() as lines:
        for _ in range(55):
            wrapped(inputs).sum().backward()
            optimizer.step()
            time.sleep(0.08)  # for the device, which the host does not wait for
            dist.all_reduce(torch.zeros(1))  # the stand-in's collectives do not hold a rank back
    return lines, launches, cuda_stand_in.counts().since(before).synchronisations


@pytest.mark.xdist_group("cuda_stand_in")
def test_the_first_bucket_warms_nccl_up_and_a_slow_gpu_is_named_without_a_wait_of_the_host():
    lines, launches, waits = zip(
        *cuda_stand_in.run_ranks(2, time_on_the_stand_in, env={PRETEND_HOSTS: "2"}), strict=True
    )
    # The warm-up has two sizes, exact and as int8. Then come the matrix, the bias and DDP's map of used parameters.
    assert launches == (4 + 3, 4 + 3)
    assert waits == (0, 0)
    (warning,) = [line for line in lines[0] + lines[1] if "times as long to compute" in line]
    assert re.match(r"warning: rank 1 \(host .+, GPU 1, .+\) takes .* instead of \[32, 32\]", warning)


def groups_on_other_gpus(is_bound):
    """Return what the hook passes to `new_group` under a torch with `lazy_init`, and the GPUs that have a context."""
    device = torch.device("cuda", 5 - 2 * int(os.environ["RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("cpu:gloo,cuda:nccl", device_id=device if is_bound else None)
    new_group = dist.new_group
    passed = []

    def note_group(ranks, timeout, backend, pg_options=None, device_id=None):
        passed.append((backend, getattr(pg_options, "lazy_init", False), device_id and device_id.index))
        return new_group(ranks, timeout, backend, device_id=device)

    backend = SimpleNamespace(Options=lambda: SimpleNamespace(lazy_init=False))
    with mock.patch.multiple(dist, new_group=note_group, ProcessGroupNCCL=backend):
        connect(dist.group.WORLD, device)
    return passed, cuda_stand_in.devices_with_context()


@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize("is_bound", [False, True], ids=["unbound", "bound"])
def test_the_hooks_groups_are_on_the_models_gpu_whatever_the_local_rank(is_bound):
    if not is_bound and dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None):
        pytest.skip("this torch binds every NCCL group to a GPU")  # and refuses tensors on any other
    results = cuda_stand_in.run_ranks(2, groups_on_other_gpus, is_bound, env={PRETEND_HOSTS: "2"})
    for gpu, (passed, contexts) in zip((5, 3), results, strict=True):
        assert passed == [("nccl", False, None) if is_bound else ("nccl", True, gpu)]
        assert contexts == [gpu]
