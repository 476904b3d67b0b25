"""Stock DDP with heturun's hook and sampler under torchrun, against plain PyTorch."""

from __future__ import annotations

import copy
import math
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import chain
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from heturun.ddp import HookState, ShareSampler, comm_hook
from pipeline.errors import UserError
from pipeline.replicas.rounding_watch import WINDOW
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.log_capture import logged_lines
from tests.helpers.netns import two_hosts
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.references.codecs import SHAPES, assert_is_mean, gradients_of
from tests.helpers.scripts import ddp_programs
from tests.helpers.scripts.ddp_programs import EPOCHS, SAMPLES, Model, make_data, one_process, sgd

RANKS = 4


@contextmanager
def process_group(hosts):
    """Make the default group, with a letter for each rank's host, and yield this rank."""
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{Path('store').resolve()}", rank=rank, world_size=RANKS)
    with mock.patch.dict(os.environ, GROUP_RANK=hosts[rank]):
        yield rank
    dist.barrier()
    dist.destroy_process_group()


def from_all_ranks(value):
    values = [None] * RANKS
    dist.all_gather_object(values, value)
    return values


class GivenGradients(nn.Module):
    """Its gradients are its inputs. The frozen matrix would pay for sending all others exactly."""

    def __init__(self, shapes):
        super().__init__()
        self.weights = nn.ParameterDict([(name, torch.zeros(shape)) for name, shape in shapes.items()])
        self.frozen = nn.Parameter(torch.zeros(4096, 1024), requires_grad=False)

    def forward(self, gradients):
        return sum((self.weights[name] * gradient).sum() for name, gradient in gradients.items())

    def take_gradients(self):
        gradients = {name: each.grad.clone() for name, each in self.weights.items() if each.grad is not None}
        self.zero_grad()
        return gradients


def hooked(model, *, sampler=None, compressor="int8", **options):
    wrapped = DistributedDataParallel(model, **options)
    wrapped.register_comm_hook(HookState(wrapped, compressor=compressor, sampler=sampler), comm_hook)
    return wrapped


@scenario("2x2")
@pytest.mark.parametrize(("hosts", "as_view"), [("aabb", True), ("abaa", False), ("abcc", True)])
def test_unused_parameters_accumulation_and_an_overflow_behave_as_without_the_hook(hosts, as_view):
    with process_group(hosts) as rank:
        model = GivenGradients(SHAPES)
        model.small = nn.ParameterList(torch.zeros(4, 4) for _ in range(1500))  # too many to travel exactly
        wrapped = hooked(model, find_unused_parameters=True, gradient_as_bucket_view=as_view, bucket_cap_mb=0.01)
        overflowing = gradients_of(rank, 0)
        overflowing["odd"][-1, -1] = math.inf if rank == 1 else 0
        wrapped(overflowing).backward()
        assert [name for name, mean in model.take_gradients().items() if not mean.isfinite().all()] == ["odd"]

        halves = {name: gradient / 2 for name, gradient in gradients_of(rank, 1).items()}
        for context in (wrapped.no_sync(), nullcontext()):
            with context:
                wrapped(halves).backward()
        means = model.take_gradients()
        torch.testing.assert_close(from_all_ranks(means), [means] * RANKS, rtol=0, atol=0)
        assert_is_mean(means, [gradients_of(rank, 1) for rank in range(RANKS)], hosts, "int8")


@scenario("2x2")
def test_rebuilt_buckets_spare_the_small_matrix_and_a_large_one_that_freezes_is_named():
    shapes = {"head": (4, 16), "healthy": (200, 128), "bias": (7,), "frozen": (200, 128)}
    with process_group("aabb") as rank, logged_lines() as lines:
        model = GivenGradients(shapes)
        wrapped = hooked(model, bucket_cap_mb=0.05)
        for _ in range(WINDOW + 1):
            gradients = {name: torch.randn(shape) for name, shape in shapes.items()}
            gradients["head"][0] = gradients["frozen"][:, 0] = 1e5
            wrapped(gradients).backward()
            means = model.take_gradients()
            exact = {name: sum(from_all_ranks(gradient)) / RANKS for name, gradient in gradients.items()}
            torch.testing.assert_close([means["head"], means["bias"]], [exact["head"], exact["bias"]])
            assert 0.003 < (means["healthy"] - exact["healthy"]).norm() / exact["healthy"].norm() < 0.015
        assert copy.deepcopy(wrapped).module.weights.keys() == shapes.keys()
    warnings = [line for line in lines if line.startswith("warning")]
    assert len(warnings) == (rank == 0)
    assert all("% of weights.frozen to zero" in line for line in warnings), warnings


@scenario("2x2")
def test_one_host_gets_the_bits_of_ddp_and_sparse_gradients_are_exact_between_hosts():
    with process_group("aaaa") as rank:
        batch = make_data()[rank::RANKS]
        models = [DistributedDataParallel(Model()), hooked(Model())]
        for model in models:
            model(*batch).backward()
        torch.testing.assert_close(*([each.grad for each in model.parameters()] for model in models), rtol=0, atol=0)

        with mock.patch.dict(os.environ, GROUP_RANK="aabb"[rank]):
            embedding = hooked(nn.Embedding(4, 8192, sparse=True))
            embedding(torch.tensor([rank])).sum().backward()
        assert embedding.module.weight.grad.to_dense().eq(1 / RANKS).all()


@scenario("2x2")
@pytest.mark.parametrize("shares", [[48, 16, 7, 1], [100, 100, 100, 25]], ids=["long tail", "tail of two"])
def test_unequal_shares_equal_one_process_on_each_sample_once(shares):
    with process_group("aabb"):
        data = make_data()
        sampler = ShareSampler(data, shares, shuffle=False)
        model = Model()
        wrapped = hooked(model, sampler=sampler, compressor="none")
        optimizer = sgd(model)
        for _ in range(EPOCHS):
            for batch in DataLoader(data, sampler.batch_size, sampler=sampler):
                optimizer.zero_grad()
                wrapped(*batch).backward()
                optimizer.step()
    torch.testing.assert_close(model.state_dict(), one_process(torch.arange(SAMPLES).split(sum(shares)) * EPOCHS))


@scenario("2x2")
def test_shares_that_no_hook_weights_or_that_differ_between_ranks_are_refused():
    as_in_a_new_process = mock.patch.object(ShareSampler, "_has_served_a_hook", False)
    with process_group("aabb") as rank, as_in_a_new_process:
        data = make_data()
        sampler = ShareSampler(data, [6, 2, 2, 2])
        model = Model()
        state = HookState(model, sampler=sampler)
        batches = iter(DataLoader(data, sampler.batch_size, sampler=sampler))
        DistributedDataParallel(model)(*next(batches)).backward()
        with pytest.raises(UserError, match=r"no hook weights the gradients of the unequal shares \[6, 2, 2, 2\]"):
            sgd(model).step()

        wrapped = DistributedDataParallel(model)
        wrapped.register_comm_hook(state, comm_hook)
        wrapped(*next(batches)).backward()
        sgd(model).step()

        wrapped = hooked(Model(), sampler=ShareSampler(data, [6, 2, 2, 2], seed=rank // 3))
        with pytest.raises(UserError, match=r"with seed 0, but rank 3's .* with seed 1"):
            wrapped(*data[:2]).backward()


@thorough
@pytest.mark.integration
def test_ddp_accelerate_and_lightning_train_with_the_hook_and_the_sampler_on_two_hosts(tmp_path):
    with two_hosts(ssh=False) as net, ExitStack() as stack:
        log = stack.enter_context((tmp_path / "log").open("w"))
        environment = clean_environment(GLOO_SOCKET_IFNAME="e0", OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT))
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", f"--master-addr={net.addresses['w0']}"]
        options = {"cwd": tmp_path, "env": environment, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        agents = []
        for number in range(2):
            agent = net.run_in(f"w{number}", [*torchrun, f"--node-rank={number}", ddp_programs.__file__], **options)
            stack.callback(agent.wait, 60)
            stack.callback(agent.terminate)
            agents.append(agent)
        assert all(agent.wait(600) == 0 for agent in agents), (tmp_path / "log").read_text()[-6000:]

    initial = Model().state_dict()
    gradient_bytes = sum(weight.nbytes for weight in initial.values())
    for program in ddp_programs.PROGRAMS:
        for compressor, share in {"int8": 0.26, "none": 1}.items():
            print(program, compressor)
            large, small = (torch.load(tmp_path / f"{program}-{compressor}-{rank}.pt") for rank in range(2))
            assert [len(batch) for batch in large["batches"]] == [48, 48, 48, 48, 48, 5] * EPOCHS
            assert [len(batch) for batch in small["batches"]] == [16, 16, 16, 16, 16, 2] * EPOCHS
            batches = [first + second for first, second in zip(large["batches"], small["batches"], strict=True)]
            first_epoch = list(chain(*batches[:6]))
            second_epoch = list(chain(*batches[6:]))
            assert sorted(first_epoch) == sorted(second_epoch) == list(range(SAMPLES))
            assert first_epoch != second_epoch

            sent = large["sent_bytes"]
            assert (sent[-1] - sent[1]) / (len(sent) - 2) / gradient_bytes == pytest.approx(share, rel=0.15)
            torch.testing.assert_close(large["weights"], small["weights"], rtol=0, atol=0)
            for name, expected in one_process(batches).items():
                error = (large["weights"][name] - expected).norm() / (expected - initial[name]).norm()
                assert error < (0.02 if compressor == "int8" else 1e-4), name
