"""Unchanged DDP programs under `--ddp --compressor int8`."""

import copy
import gc
import re
import subprocess
import sys
import threading
import time
import venv
import weakref
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, distribution
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from packaging.requirements import Requirement
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate

from heturun.ddp import HookState, comm_hook
from pipeline.api import ddp_report
from pipeline.api.ddp_automatic import AutomaticHooks
from pipeline.api.ddp_speeds import SpeedReport
from pipeline.api.ddp_wrappers import when_wrapping
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, JOB_LIMIT_S, clean_environment, heturun
from tests.helpers.log_capture import logged_lines
from tests.helpers.netns import two_hosts
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.scripts.ddp_programs import Model, make_data
from tests.integration.test_ddp_hook_jobs import RANKS, from_all_ranks, process_group

OPTION = ("--ddp", "--compressor", "int8")


@contextmanager
def automatic_hooks(hosts="aabb", store="store"):
    """Yield this rank, and its warnings once the body has ended."""
    warnings = []
    with (
        process_group(hosts, store) as rank,
        when_wrapping(AutomaticHooks().watch),
        mock.patch.object(SpeedReport, "_has_reported", False),
        logged_lines() as lines,
    ):
        yield rank, warnings
    warnings += [line for line in lines if line.startswith("warning")]


def error_of_the_mean(model, rank, ranks=range(RANKS), *, forward=None):
    """Return how far a pass leaves a matrix's gradient from the mean over these ranks."""
    data = make_data()
    plain = Model()
    for each in ranks:
        (plain(*data[each::8]) / len(ranks)).backward()
    model.zero_grad()
    (forward or model)(*data[rank::8]).backward()
    found, expected = (each.layers[0].weight.grad for each in (model.module, plain))
    return (found - expected).norm() / expected.norm()


@scenario("2x2")
@pytest.mark.parametrize("habit", ["validates first", "calls forward", "trains in eval mode", "static graph", "copies"])
def test_a_model_gets_the_hook_in_its_first_training_pass(habit):
    with automatic_hooks() as (rank, warnings):
        model = DistributedDataParallel(Model(), static_graph=habit == "static graph")
        model.train(habit != "trains in eval mode")
        if habit == "validates first" and rank == 0:
            with torch.no_grad():
                model(*make_data()[:2])
        for _ in range(3):
            assert (
                0.001
                < error_of_the_mean(model, rank, forward=model.forward if habit == "calls forward" else None)
                < 0.02
            )
        if habit == "copies":
            assert error_of_the_mean(copy.deepcopy(model), rank) < 1e-5
    assert ["is a copy of a DDP wrapper" in line for line in warnings] == [True] * (habit == "copies" and rank == 0)


@scenario("2x2")
def test_one_rank_may_run_a_training_forward_alone_while_the_others_wait_at_a_barrier():
    with automatic_hooks() as (rank, _):
        model = DistributedDataParallel(Model())
        if rank == 0:
            model(*make_data()[:2])
        dist.barrier()
        assert 0.001 < error_of_the_mean(model, rank) < 0.02


@scenario("2x2")
def test_rank_0_may_evaluate_first_while_the_others_begin_to_train():
    with automatic_hooks() as (rank, _):
        model = Model()
        model.register_buffer("broadcast", torch.zeros(1))
        model = DistributedDataParallel(model)
        if rank == 0:
            with torch.no_grad():
                model(*make_data()[:2])
        assert 0.001 < error_of_the_mean(model, rank) < 0.02


@scenario("2x2")
def test_a_model_that_is_frozen_in_its_first_pass_gets_int8_once_it_trains():
    with automatic_hooks() as (rank, _), logged_lines() as lines:
        model = DistributedDataParallel(Model()).requires_grad_(False)
        numbers, inputs, labels = make_data()[:2]
        model(numbers, inputs.clone().requires_grad_(), labels).backward()
        assert 0.001 < error_of_the_mean(model.requires_grad_(True), rank) < 0.02
    assert not any("so small" in line for line in lines)


@scenario("2x2")
def test_models_share_one_connection_and_leave_nothing_behind_and_a_new_default_group_gets_another():
    for hosts in ("aabb", "abcc"):
        with automatic_hooks(hosts, hosts) as (rank, _):
            earlier_threads = set(threading.enumerate())
            with torch.inference_mode():
                DistributedDataParallel(nn.Linear(2, 2))  # the buffers must not depend on this first model
            groups = dist.get_pg_count()
            assert groups > 1
            for _ in range(3):
                model = DistributedDataParallel(Model())
                model.module.owner = [model]
                assert 0.001 < error_of_the_mean(model, rank) < 0.02
                dist.barrier()
                inner = weakref.ref(model.module)
                del model
            gc.collect()
            assert inner() is None
            assert dist.get_pg_count() == groups
            assert len(set(threading.enumerate()) - earlier_threads) == 1


@scenario("2x2")
def test_without_init_sync_one_rank_may_wrap_a_model_alone():
    with automatic_hooks() as (rank, _):
        if rank == 0:
            DistributedDataParallel(Model(), init_sync=False)
        model = DistributedDataParallel(Model(), init_sync=False)
        assert dist.get_pg_count() == 1
        assert 0.001 < error_of_the_mean(model, rank) < 0.02


class Chain(nn.Module):
    """Matrices that are applied one at a time, so that the buckets of two chains can alternate."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.layers = nn.ModuleList(nn.Linear(192, 192, bias=False) for _ in range(3))

    def forward(self):
        return [layer.weight for layer in self.layers]


@scenario("2x2")
@pytest.mark.parametrize("groups", ["default", "own"])
def test_two_models_whose_backward_passes_interleave_get_their_own_means(groups):
    def loss_of(models, rank):
        inputs = torch.randn(4, 192, generator=torch.Generator().manual_seed(rank))
        is_reversed = groups == "own" and rank % 2  # on separate groups, the ranks need not agree on an order
        for pair in zip(*(model() for model in models), strict=True):
            first, second = pair[::-1] if is_reversed else pair
            inputs = inputs + (inputs @ first @ second).tanh()
        return inputs.square().mean()

    plain = [Chain(0), Chain(1)]
    for rank in range(RANKS):
        (loss_of(plain, rank) / RANKS).backward()
    with automatic_hooks() as (rank, warnings):
        models = []
        for seed in range(2):
            group = dist.new_group() if groups == "own" else None
            models.append(DistributedDataParallel(Chain(seed), process_group=group, bucket_cap_mb=0.1))
        for _ in range(3):  # DDP rebuilds its buckets after the first pass
            nn.ModuleList(models).zero_grad()
            loss_of(models, rank).backward()
            for found, expected in zip(*(nn.ModuleList(each).parameters() for each in (models, plain)), strict=True):
                assert 0.001 < (found.grad - expected.grad).norm() / expected.grad.norm() < 0.02
    assert not warnings


@scenario("2x2")
def test_the_hook_by_hand_gets_no_warning():
    with automatic_hooks() as (rank, warnings):
        model = DistributedDataParallel(Model())
        model.register_comm_hook(HookState(model), comm_hook)
        assert 0.001 < error_of_the_mean(model, rank) < 0.02
    assert not warnings


def train_with_a_habit(habit, rank):
    model = DistributedDataParallel(Model())
    weight = model.module.layers[0].weight
    if habit == "one rank resumes" and rank == 2:
        weight.data.mul_(1.5)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with model.join(enable=habit == "join"):
        for update in range(2 if habit == "ends early" else 6):
            rate = {"no update": 0, "warm-up": 0.1 * (update > 2)}.get(habit, 0.1)
            if rank == 2 and (habit == "other rate" or (habit == "parts late" and update > 4)):
                rate *= 2
            optimizer.param_groups[0]["lr"] = rate
            optimizer.zero_grad()
            if habit == "SAM":
                with model.no_sync():
                    model(*make_data()[rank::8]).backward()
                unperturbed = weight.detach().clone()
                weight.data.add_(weight.grad)
            model(*make_data()[rank::8]).backward()
            if habit == "SAM":
                weight.data.copy_(unperturbed)
            optimizer.step()
            if habit == "other rounding" and rank == 2:
                weight.data.copy_(weight.nextafter(torch.randn_like(weight)))
    if habit == "parts late":
        for _ in range(2):  # the job ends with the step that shows it
            model(*make_data()[rank::8]).backward()
            optimizer.step()


VERDICTS = {
    "other rounding": "were equal after 4 exchanges",
    "warm-up": "were equal after 4 exchanges",
    "SAM": "were equal after 4 exchanges",
    "ends early": "were equal after 2 exchanges",
    "no update": "could not be compared",
    "other rate": "differed after 1 exchange",
    "one rank resumes": "differed after 1 exchange",
    "parts late": "were equal after 4 exchanges",
    "join": "could not be compared",
}


@thorough(except_cases=["warm-up", "other rate"])
@scenario("2x2")
@pytest.mark.parametrize("habit", VERDICTS)
def test_the_job_says_once_what_int8_has_sent_and_whether_the_weights_are_equal(habit):
    gc.collect()  # the reports of earlier scenarios
    with mock.patch.object(ddp_report, "_said", set()), logged_lines() as lines:
        with automatic_hooks("abcd") as (rank, _):
            train_with_a_habit(habit, rank)
        gc.collect()
    said = [line for line in lines if line.startswith("int8 has sent")]
    assert len(said) == (rank == 0), lines
    for line in said:
        found = re.fullmatch(r".* ([\d.]+) MB between hosts instead of ([\d.]+) MB, in (\d+) .* weights (.*)", line)
        stock_mb = int(found[3]) * 2 * (RANKS - 1) * sum(each.nbytes for each in Model().parameters()) / 1e6
        assert [float(found[1]), float(found[2])] == pytest.approx([0.26 * stock_mb, stock_mb], rel=0.06)
        assert found[4].partition(", in a sample of those that DDP averages in Model")[0] == VERDICTS[habit]
    warnings = [line for line in lines if line.startswith("warning")]
    has_parted = habit in ("other rate", "one rank resumes", "parts late")
    assert ["differ between rank 0 and rank 2" in line for line in warnings] == [True] * (has_parted and rank == 0)


@scenario("2x2")
@pytest.mark.parametrize("own", ["group", "hook", "late hook", "built-in hook", "reducer"])
def test_a_model_with_its_own_exchange_is_left_alone_with_a_warning(own):
    reducer = "python_reducer" if own == "reducer" else True
    with automatic_hooks() as (rank, warnings), torch._dynamo.config.patch(optimize_ddp=reducer):
        group = dist.new_subgroups(2)[0] if own == "group" else dist.group.WORLD
        model = DistributedDataParallel(Model(), process_group=group)
        if own == "late hook":
            with model.no_sync():
                model(*make_data()[:2])
        if own in ("hook", "late hook"):
            model.register_comm_hook(None, allreduce_hook)
        if own == "built-in hook":
            model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
        for _ in range(2):
            assert error_of_the_mean(model, rank, dist.get_process_group_ranks(group)) < 1e-5
        is_first = group.rank() == 0
    reason = {"group": "has a process group", "reducer": "uses DDP's Python reducer"}.get(own, "has the hook")
    assert [f"leaves the DDP model Model unchanged, since it {reason}" in line for line in warnings] == [
        True
    ] * is_first


class SleepingModel(nn.Module):
    def __init__(self, seconds, *, has_collective):
        super().__init__()
        self.norm = nn.BatchNorm1d(2)
        self.seconds = seconds
        self.has_collective = has_collective
        self.seen_means = []

    def forward(self, inputs):
        self.seen_means.append(self.norm.running_mean.tolist())
        time.sleep(self.seconds)
        if self.has_collective:
            dist.all_reduce(torch.zeros(1))
        return self.norm(inputs).sum()


@thorough
@scenario("2x2")
@pytest.mark.parametrize("slow", ["device", "loader", "loader before a collective"])
def test_a_slow_device_is_named_once_and_no_rank_that_waits_for_a_slow_loader(slow):
    with automatic_hooks() as (rank, warnings):
        seconds = 0.12 if (slow, rank) == ("device", 2) else 0.04
        model = DistributedDataParallel(SleepingModel(seconds, has_collective="collective" in slow))
        for _ in range(53 if slow == "device" else 30):
            if rank == 0 and "loader" in slow:
                time.sleep(0.06)
            model(torch.randn(30, 2) + rank).backward()
        assert from_all_ranks(model.module.seen_means) == [model.module.seen_means] * RANKS  # DDP's broadcast
    assert len(warnings) == (slow == "device" and rank == 0), warnings
    for line in warnings:
        found = re.search(
            r"rank 2 \(host .+, CPU\) takes (.+) times .* of \[(.*)\] instead of \[30, 30, 30, 30\]", line
        )
        shares = list(map(int, found[2].split(",")))
        assert 1.5 < float(found[1]) < 4 and sum(shares) == 120 and shares[2] == min(shares) < 22, line


@thorough
@pytest.mark.integration
def test_unchanged_programs_send_a_quarter_of_the_bytes_and_the_recipes_equal_one_process_on_two_hosts(tmp_path):
    from tests.helpers.scripts import unchanged_ddp as programs

    (tmp_path / "hosts.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]")
    (tmp_path / "train.py").write_text(
        "from tests.helpers.scripts import unchanged_ddp\nunchanged_ddp.main()\n"
        "from tests.helpers.scripts import ddp_recipes\nddp_recipes.main()\n"
        "import torch.distributed as dist\ndist.barrier()\ndist.destroy_process_group()\n"
    )
    with two_hosts() as net:
        words = [*HETURUN, "-c", "hosts.yml", "-i", str(net.key), *OPTION, sys.executable, "train.py"]
        options = {"cwd": tmp_path, "env": clean_environment(), "timeout": 2 * JOB_LIMIT_S}
        done = subprocess.run(net.command("w0", words), capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stderr[-6000:]
    assert done.stdout.count("all recipes equal one process") == 2
    assert not re.findall("warning: (.*)", done.stderr)
    assert len(re.findall("int8 has sent .* the replicas' weights were equal after", done.stdout)) == 1

    data = programs.make_data()
    initial = programs.Model().state_dict()
    gradient_bytes = sum(weight.nbytes for weight in initial.values())
    for program in programs.PROGRAMS:
        print(program.__name__)
        records = [torch.load(tmp_path / f"{program.__name__}-{rank}.pt") for rank in range(2)]
        for record in records:
            sent = record["sent_bytes"]
            assert len(sent) == programs.UPDATES
            assert (sent[-1] - sent[1]) / (len(sent) - 2) / gradient_bytes == pytest.approx(0.27, rel=0.15)
        torch.testing.assert_close(records[0]["weights"], records[1]["weights"], rtol=0, atol=0)

        plain = programs.Model()
        batches = [first + second for first, second in zip(*(record["batches"] for record in records), strict=True)]
        programs.train(plain, programs.sgd(plain), [default_collate([data[n] for n in batch]) for batch in batches])
        for name, expected in plain.state_dict().items():
            assert (records[0]["weights"][name] - expected).norm() < 0.03 * (expected - initial[name]).norm(), name


@thorough
@pytest.mark.integration
def test_a_command_that_is_not_python_with_heturun_is_refused_and_a_job_without_a_model_says_so(tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    bare = tmp_path / "bare/bin/python3"
    (tmp_path / "train.py").write_text("import sys\nsys.exit()")
    (tmp_path / "tool").write_text(f"#!{bare}\n")
    (tmp_path / "tool").chmod(0o755)
    for command, status, message in [
        (["sh", "train.sh"], 2, "--compressor: sh is not a Python program"),
        ([str(bare), "train.py"], 2, f"{bare} cannot import heturun.ddp_int8; install"),
        (["./tool"], 2, f"{bare} cannot import heturun.ddp_int8; install"),
        ([sys.executable, "train.py"], 0, "it needs a DistributedDataParallel model in train.py"),
    ]:
        done = heturun("-w", "1", "--env", "PYTHONPATH=", *OPTION, *command, cwd=tmp_path)
        assert done.returncode == status and message in done.stderr and "Traceback" not in done.stderr, done.stderr


WITH_TORCH_ALONE = """
import importlib.util, torch, torch.distributed as dist
from pipeline.core.patching import Patch
assert not any(map(importlib.util.find_spec, ["numpy", "cryptography", "psutil", "yaml"]))
applied = []
check = Patch.check
Patch.check = lambda patch, *more: (applied.append(patch), check(patch, *more))
from heturun.ddp import HookState, ShareSampler, comm_hook
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
if BY_HAND:
    model.register_comm_hook(HookState(model), comm_hook)
sampler = ShareSampler(torch.ones(8, 256), [3, 1])
for inputs in torch.utils.data.DataLoader(sampler.dataset, sampler.batch_size, sampler=sampler):
    sampler.weigh(model(inputs).mean(), len(inputs)).backward()
    torch.optim.SGD(model.parameters()).step()
torch.testing.assert_close(model.module.weight.grad, torch.full((256, 256), 2 / 256))
assert not applied, applied
dist.barrier()
dist.destroy_process_group()
"""


def link_with_requirements(name, directory, extras=()):
    """Link an installed distribution into a site directory, with all that pip would install for it."""
    try:
        installed = distribution(name)
    except PackageNotFoundError:
        return
    for top in {file.parts[0] for file in installed.files} - {"..", "__pycache__"}:
        if not (directory / top).is_symlink():
            (directory / top).symlink_to(installed.locate_file(top))
    for requirement in map(Requirement, installed.requires or ()):
        if not requirement.marker or any(requirement.marker.evaluate({"extra": extra}) for extra in ("", *extras)):
            link_with_requirements(requirement.name, directory, requirement.extras)


@pytest.mark.integration
@pytest.mark.parametrize(
    "entry", [pytest.param((), marks=thorough), ("-m", "heturun.ddp_int8")], ids=["by hand", "module"]
)
def test_the_hook_and_the_sampler_need_only_torch_and_patch_nothing(tmp_path, entry):
    venv.create(tmp_path / "env", symlinks=True)
    link_with_requirements("torch", next(tmp_path.glob("env/lib/*/site-packages")))
    (tmp_path / "train.py").write_text(WITH_TORCH_ALONE.replace("BY_HAND", str(not entry)))
    torchrun = [tmp_path / "env/bin/python3", "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    options = {"cwd": tmp_path, "env": clean_environment(**{PRETEND_HOSTS: "2"}), "timeout": JOB_LIMIT_S}
    done = subprocess.run([*torchrun, *entry, "train.py"], capture_output=True, text=True, **options)
    assert done.returncode == 0 and "warning: " not in done.stderr, done.stderr
    assert "heturun's hook sends int8 between 2 hosts" in done.stdout
