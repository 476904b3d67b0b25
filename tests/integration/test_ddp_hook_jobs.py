"""Stock DDP with heturun's hook and sampler under torchrun, against plain PyTorch."""

import copy
import gc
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
from pipeline.core.patching import Patch
from pipeline.errors import UserError
from pipeline.replicas import int8_mean
from pipeline.replicas.int8_mean import Int8Exchange
from pipeline.replicas.rounding_watch import WINDOW
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.log_capture import logged_lines
from tests.helpers.netns import two_hosts
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.references.codecs import SHAPES, assert_is_mean, gradients_of
from tests.helpers.scripts import ddp_programs
from tests.helpers.scripts.ddp_programs import EPOCHS, SAMPLES, Model, make_data, one_process, relative_error, sgd

RANKS = 4


@contextmanager
def process_group(hosts, store="store"):
    """Make the default group, with a letter for each rank's host, and yield this rank."""
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{Path(store).resolve()}", rank=rank, world_size=RANKS)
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

    with process_group("aabb", "second store"):
        embedding = hooked(nn.Embedding(4, 8192, sparse=True))
        embedding(torch.tensor([rank])).sum().backward()
        assert embedding.module.weight.grad.to_dense().eq(1 / RANKS).all()


@scenario("2x2")
@pytest.mark.parametrize(("hosts", "dtype"), [("aabb", torch.float32), ("abcc", torch.float64)])
def test_a_large_bucket_is_copied_in_pieces_which_changes_no_bit(hosts, dtype):
    shapes = {"first": (301, 211), "vector": (5000,), "second": (299, 203), "head": (3, 5)}
    generator = torch.Generator().manual_seed(int(os.environ["RANK"]))
    gradients = {name: torch.randn(shape, generator=generator).round().to(dtype) for name, shape in shapes.items()}
    means = []
    for blocks in (int8_mean.MAX_BLOCKS, 12):
        model = GivenGradients(shapes).to(dtype)
        with (
            process_group(hosts, f"store for {blocks}"),
            mock.patch.object(int8_mean, "MAX_BLOCKS", blocks),
            mock.patch.object(Int8Exchange, "average", autospec=True, side_effect=Int8Exchange.average) as average,
        ):
            wrapped = hooked(model)
            wrapped(gradients).backward()
        means.append(model.take_gradients())
    assert max(call.args[1].untyped_storage().nbytes() for call in average.call_args_list) == 12 * 256 * dtype.itemsize
    torch.testing.assert_close(*means, rtol=0, atol=0)


@scenario("2x2")
def test_fp16_gradients_whose_sum_would_overflow_have_their_mean():
    shapes = {"matrix": (512, 256), "bias": (7,)}
    with process_group("aabb"):
        model = GivenGradients(shapes).half()
        wrapped = hooked(model)
        wrapped({name: torch.full(shape, 40_000).half() for name, shape in shapes.items()}).backward()
    for mean in model.take_gradients().values():
        torch.testing.assert_close(mean, torch.full_like(mean, 40_000), rtol=0.002, atol=0)


@scenario("2x2")
@pytest.mark.parametrize("given", ["wrapper", "model before", "model after", "container"])
def test_the_ranks_connect_at_the_first_bucket_and_a_sub_group_is_refused(given):
    def wrap(**options):
        model = Model()
        state = HookState(model) if given == "model before" else None
        wrapped = DistributedDataParallel(model, **options)
        argument = {"wrapper": wrapped, "container": nn.Sequential(wrapped)}.get(given, model)
        wrapped.register_comm_hook(state or HookState(argument), comm_hook)
        return wrapped

    with process_group("aabb") as rank, logged_lines() as lines, mock.patch.object(Patch, "check") as patching:
        batch = make_data()[:2]
        wrapped = wrap()
        if rank == 0:
            with torch.no_grad():
                wrapped(*batch)
            wrapped(*batch)
        dist.barrier()
        wrapped(*batch).backward()
        assert ("heturun's hook sends int8 between 2 hosts" in lines) == (rank == 0)
        assert not patching.called

        half, _ = dist.new_subgroups(2)
        with pytest.raises(UserError, match="do not pass DDP a process_group that covers only some"):
            wrap(process_group=half)(*batch)
        with pytest.raises(UserError, match="do not pass DDP a process_group that covers only some"):
            wrapped = wrap(process_group=half)
            wrapped.forward(*batch).backward()


@scenario("2x2")
def test_a_state_outlives_its_default_group():
    gradients = torch.randn(RANKS, 300, 128, generator=torch.Generator().manual_seed(0))
    exact = gradients.mean(dim=0)
    model = GivenGradients({"matrix": exact.shape})
    state = HookState(model)
    for hosts in ("aabb", "abcc"):
        with process_group(hosts, hosts) as rank:
            wrapped = DistributedDataParallel(model)
            wrapped.register_comm_hook(state, comm_hook)
            wrapped({"matrix": gradients[rank]}).backward()
            assert 0.001 < (model.take_gradients()["matrix"] - exact).norm() / exact.norm() < 0.02
            del wrapped


@scenario("2x2")
def test_containers_of_one_name_are_told_apart_by_their_node_rank():
    with process_group([""] * RANKS) as rank, logged_lines() as lines:
        os.environ["NODE_RANK"] = str(rank // 2)  # until the group ends
        wrapped = hooked(Model())
        wrapped(*make_data()[:2]).backward()
    assert rank or "heturun's hook sends int8 between 2 hosts" in lines


@scenario("2x2")
@pytest.mark.parametrize(
    ("shares", "compressor"),
    [([48, 16, 7, 1], "none"), ([100, 100, 100, 25], "none"), ([48, 16, 7, 1], "int8")],
    ids=["long tail", "tail of two", "int8"],
)
def test_unequal_shares_equal_one_process_on_each_sample_once(shares, compressor):
    with process_group("aabb") as rank, logged_lines() as lines:
        data = make_data()
        sampler = ShareSampler(data, shares, shuffle=False)
        model = Model()
        wrapped = hooked(model, sampler=sampler, compressor=compressor)
        optimizer = sgd(model)
        for _ in range(EPOCHS):
            for batch in DataLoader(data, sampler.batch_size, sampler=sampler):
                optimizer.zero_grad()
                wrapped(*batch).backward()
                optimizer.step()
    warnings = [line for line in lines if line.startswith("warning")]
    assert ["assumes that the loss is a mean" in line for line in warnings] == [True] * (rank == 0)
    expected = one_process(torch.arange(SAMPLES).split(sum(shares)) * EPOCHS)
    assert relative_error(model.state_dict(), expected) < (0.02 if compressor == "int8" else 1e-4)


@scenario("2x2")
def test_shares_that_no_hook_weights_or_that_differ_between_ranks_are_refused():
    gc.collect()  # the samplers of earlier scenarios
    with process_group("aabb") as rank:
        data = make_data()
        sampler = ShareSampler(data, [6, 2, 2, 2])
        model = Model()
        state = HookState(model, sampler=sampler)
        batches = iter(DataLoader(data, sampler.batch_size, sampler=sampler))
        DistributedDataParallel(model)(*next(batches)).backward()
        with pytest.raises(UserError, match=r"unequal batch sizes \[6, 2, 2, 2\], since the hook .* is not registered"):
            sgd(model).step()

        wrapped = DistributedDataParallel(model)
        wrapped.register_comm_hook(state, comm_hook)
        wrapped(*next(batches)).backward()
        sgd(model).step()

        wrapped = hooked(Model(), sampler=ShareSampler(data, [6, 2, 2, 2], seed=rank // 3))
        with pytest.raises(UserError, match=r"with seed 0 on rank 0 but .* with seed 1 on rank 3"):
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

    gradient_bytes = sum(weight.nbytes for weight in Model().parameters())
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
            assert relative_error(large["weights"], one_process(batches)) < (0.02 if compressor == "int8" else 1e-4)
