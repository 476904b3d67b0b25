"""The simulated GPU finds the faults that it claims to find, and accepts the correct form of each program."""

import copy
import os
import re
import threading
import time
from dataclasses import replace
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests import simulated_gpu
from tests.conftest import ROOT, thorough
from tests.helpers.plugins.skips import LISTED_SKIPS, is_listed
from tests.simulated_gpu import Fault, Machine, RankFailed, counters, launch, run, run_ranks, support
from tests.simulated_gpu.faults import WATCHDOG_STATUS


def expect_deadlock():
    """Shorten the deadlock timeout from here on."""
    simulated_gpu.machine.current = replace(simulated_gpu.machine.current, patience_s=0.5)


def add_across(first, second):
    return (torch.ones(2, device=first) + torch.ones(2, device=second)).tolist()


@pytest.mark.integration
def test_tensors_of_two_devices_do_not_mix():
    assert run(add_across, "cuda:1", "cuda:1") == [2, 2]
    for other in ("cpu", "cuda:0"):
        with pytest.raises(RankFailed, match=f"same device, but found {other} and cuda:1"):
            run(add_across, "cuda:1", other)


def copy_and_flatten():
    table = torch.arange(4, device="cuda").view(2, 2)
    twin = copy.deepcopy(table)
    table.zero_()
    with torch.inference_mode():
        return twin.clone().t().reshape(-1).tolist()


@thorough
@pytest.mark.integration
def test_a_deep_copy_can_be_reshaped_in_inference_mode():
    assert run(copy_and_flatten) == [0, 2, 1, 3]


def use_on_side_stream(wait, record):
    side = torch.cuda.Stream()
    tensor = torch.ones(2, device="cuda")
    if wait:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        doubled = tensor * 2
        if record:
            tensor.record_stream(side)
        del tensor
        return doubled.tolist()


@pytest.mark.integration
def test_a_missing_stream_wait_and_a_missing_record_stream_are_found():
    assert run(use_on_side_stream, True, True) == [2, 2]
    with pytest.raises(RankFailed, match=r"RACE: mul at tests/gpu/test_simulated_gpu\.py"):
        run(use_on_side_stream, False, True)
    with pytest.raises(RankFailed, match=r"FREED .* no record_stream"):
        run(use_on_side_stream, True, False)


def pin_device_tensors():
    for pin in (torch.ones(2, device="cuda").pin_memory, lambda: torch.empty(2, device="cuda", pin_memory=True)):
        with pytest.raises(Fault, match="only dense CPU tensors can be pinned"):
            pin()


@pytest.mark.integration
def test_device_tensors_cannot_be_pinned():
    run(pin_device_tensors)


def enter_stream_in_thread(selects):
    def work():
        if selects:
            torch.cuda.set_device(1)
        with torch.cuda.stream(torch.cuda.Stream(1)):
            pass

    torch.cuda.set_device(1)
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


@pytest.mark.integration
def test_a_thread_that_has_not_selected_its_device_is_found():
    run(enter_stream_in_thread, True)
    with pytest.raises(RankFailed, match="CONTEXT on cuda:0: leaving a stream"):
        run(enter_stream_in_thread, False)


def read_pinned():
    host = torch.empty(4, pin_memory=True)
    event = torch.cuda.Event()
    host.copy_(torch.ones(4, device="cuda"), non_blocking=True)
    event.record()
    with pytest.raises(Fault, match="RACE"):
        host.numpy()
    event.synchronize()
    return host.tolist(), counters


@pytest.mark.integration
def test_pinned_memory_is_read_only_after_a_wait_and_both_are_counted():
    values, counted = run(read_pinned)
    assert values == [1, 1, 1, 1]
    assert [(key.split(" ", 1)[1], n) for key, n in counted.pcie.items()] == [("D2H pinned compute", 16)]
    assert [(key.split(" ", 1)[1], n) for key, n in counted.waits.items()] == [("event.synchronize", 1)]


def rnn_on_both_devices(kind):
    on_cpu = getattr(torch.nn, kind)(3, 4)
    inputs = torch.randn(5, 2, 3)
    on_gpu = copy.deepcopy(on_cpu).cuda()
    for module, given in ((on_cpu, inputs), (on_gpu, inputs.cuda())):
        module(given)[0].square().sum().backward()
    for expected, found in zip(on_cpu.parameters(), on_gpu.parameters(), strict=True):
        torch.testing.assert_close(found.grad.cpu(), expected.grad)
    before = {weight.untyped_storage().data_ptr() for weight in on_gpu.parameters()}
    kept = on_gpu.weight_ih_l0.detach()
    on_gpu.flatten_parameters()
    assert torch.equal(kept, on_gpu.weight_ih_l0)
    return before, {weight.untyped_storage().data_ptr() for weight in on_gpu.parameters()}


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
def test_rnns_have_the_gradients_of_the_cpu_and_flattening_moves_their_weights(kind):
    before, after = run(rnn_on_both_devices, kind)
    assert len(before) == len(after) == 1 and before != after


def join():
    """Connect an NCCL group of both ranks; return this rank and the group."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    group = dist.new_group([0, 1], backend="nccl", timeout=timedelta(seconds=60))
    torch.cuda.set_device(rank)
    byte = torch.zeros(1, device="cuda")
    dist.all_reduce(byte, group=group)
    (dist.recv if rank else dist.send)(byte, 1 - rank, group)
    byte.item()
    return rank, group


def cross(how, deadlocks):
    """Both ranks send first and receive second."""
    rank, group = join()
    mine = torch.full((2,), float(rank), device="cuda")
    theirs = torch.empty(2, device="cuda")
    if how == "batched":
        batch = [dist.P2POp(dist.isend, mine, 1 - rank, group), dist.P2POp(dist.irecv, theirs, 1 - rank, group)]
        (work,) = dist.batch_isend_irecv(batch)
    else:
        groups = [group, group]
        if how == "two groups":
            groups[1] = dist.new_group([0, 1], backend="nccl")
            (dist.recv if rank else dist.send)(mine.clone(), 1 - rank, groups[1])
        dist.isend(mine, 1 - rank, groups[rank])
        work = dist.irecv(theirs, 1 - rank, groups[1 - rank])
    work.wait()
    if deadlocks:
        expect_deadlock()
        with pytest.raises(Fault, match="DEADLOCK"):
            theirs.tolist()
    else:
        assert theirs.tolist() == [1 - rank] * 2
    dist.barrier()


@pytest.mark.integration
@pytest.mark.parametrize(
    "how, serial, deadlocks",
    [("batched", True, False), ("one group", False, True), ("two groups", False, False), ("two groups", True, True)],
)
def test_crossing_sends_block_each_other_unless_they_are_batched(how, serial, deadlocks):
    run_ranks(2, cross, how, deadlocks, machine=Machine(serial_nccl=serial))


def compute_behind_a_blocked_send():
    rank, group = join()
    if rank == 0:
        expect_deadlock()
        tensor = torch.ones(2, device="cuda").neg()
        work = dist.isend(tensor, 1, group)
        tensor.neg()  # a loaded kernel runs beside the send
        with pytest.raises(Fault, match=r"DEADLOCK: loading the kernel of exp .* NCCL send to 1"):
            tensor.exp()
        with pytest.raises(Fault, match=r"DEADLOCK: torch\.cuda\.synchronize"):
            torch.cuda.synchronize()
        assert not work.is_completed()
    dist.barrier()


@pytest.mark.integration
def test_a_new_kernel_and_a_device_wait_deadlock_behind_a_blocked_send():
    run_ranks(2, compute_behind_a_blocked_send)


def connect(store, name, timeout_s=60.0):
    options = dist.ProcessGroupNCCL.Options()
    options.config.blocking = 0
    nccl = dist.ProcessGroupNCCL(dist.PrefixStore(name, store), dist.get_rank(), 2, options)
    nccl.eager_connect_single_device(torch.device("cuda", dist.get_rank()))
    total = torch.ones(2, device="cuda")
    nccl.allreduce([total]).wait()
    assert total.tolist() == [2, 2]
    options._timeout = timedelta(seconds=timeout_s)
    return nccl


def abort_and_rebuild():
    rank, _ = join()
    store = dist.group.WORLD.get_group_store()
    received = torch.zeros(2, device="cuda")
    received.add_(0)  # loads the kernel
    nccl = connect(store, "first")
    if rank == 0:
        with torch.cuda.stream(torch.cuda.Stream()):
            nccl.recv([received], 1, 0).wait()
            received.add_(1)  # queued behind the receive; the host does not block
            event = torch.cuda.current_stream().record_event()
        assert not event.query() and not event.query()
        nccl.abort()
        event.synchronize()
        assert received[0].item() == 1 and received[1].item() > 1e30
        with pytest.raises(dist.DistBackendError, match="aborted"):
            nccl.send([received], 1, 0)
    connect(store, "second").shutdown()
    dist.barrier()


@pytest.mark.integration
def test_an_aborted_receive_leaves_garbage_and_a_new_communicator_works():
    run_ranks(2, abort_and_rebuild)


def wait_for_a_lost_peer():
    rank, _ = join()
    nccl = connect(dist.group.WORLD.get_group_store(), "pair", timeout_s=0.3)
    dist.barrier()
    if rank == 0:
        work = nccl.recv([torch.zeros(2, device="cuda")], 1, 0)
        while not work.is_completed():
            time.sleep(0.01)
        return str(work.exception())


@pytest.mark.integration
def test_the_watchdog_ends_the_process_unless_told_to_abort_only():
    assert launch(2, wait_for_a_lost_peer)[0].status == WATCHDOG_STATUS
    assert "timeout" in run_ranks(2, wait_for_a_lost_peer, env={"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2"})[0]


def hang():
    time.sleep(600)


@pytest.mark.integration
def test_a_rank_that_hangs_is_killed():
    assert launch(1, hang, timeout_s=0.5)[0].status is None


def test_unsupported_torch_version_skips_these_tests_but_fails_them_in_ci(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.99.0")
    with pytest.raises(pytest.skip.Exception, match="the simulated GPU") as skipped:
        run(os.getpid)
    assert not any(is_listed(skipped.value.msg, machine) for machine in LISTED_SKIPS)


def test_ci_pins_the_supported_torch_and_requires_the_simulated_gpu():
    assert f"\ntorch=={support.TORCH_RELEASES[0]}." in (ROOT / ".ci/constraints.txt").read_text()
    script = (ROOT / ".ci/run").read_text()
    assert "export TEST_ARGS=--machine=" in script and re.search(r"export PIP_CONSTRAINT=.*constraints\.txt", script)


def test_the_product_does_not_import_the_simulated_gpu():
    folders = ("pipeline", "heturun", "datasets", "examples", "bench")
    sources = [*ROOT.glob("*.py"), *(path for folder in folders for path in (ROOT / folder).rglob("*.py"))]
    importers = [path for path in sources if re.search(r"(import|from) .*simulated_gpu", path.read_text())]
    assert importers == [ROOT / "bench/host_work.py"]  # it counts the host's waits for that GPU
