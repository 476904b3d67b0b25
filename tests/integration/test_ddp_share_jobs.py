"""Unequal shares under stock DDP, whose losses the program weights, against one process."""

import copy
import gc

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from heturun.ddp import HookState, ShareSampler, comm_hook
from pipeline.errors import UserError
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import scenario
from tests.integration.test_ddp_hook_jobs import RANKS, from_all_ranks, process_group

SHARES = [9, 4, 2, 1]
TOTAL = sum(SHARES)
# With a last batch of 15, three ranks have their whole share. With one of 2, two repeat a sample.
SIZES = {"whole": 3 * TOTAL, "short": 2 * TOTAL + 15, "tiny": 2 * TOTAL + 2}


def make_data(size):
    inputs = torch.randn(size, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    return TensorDataset(inputs, inputs[:, :3].argmax(dim=1))


def make_model(norm=nn.Identity, outputs=3):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), norm(8), nn.Tanh(), nn.Linear(8, outputs)).double()


def sgd(model, rate=0.1):
    return torch.optim.SGD(model.parameters(), rate)


def loader_of(sampler):
    return DataLoader(sampler.dataset, sampler.batch_size, sampler=sampler)


def read_ahead(loader, epochs):
    """Yield the batches of all epochs two batches late, as a loader that keeps its processes busy does."""
    waiting = []
    for _ in range(epochs):
        for batch in loader:
            waiting.append(batch)
            if len(waiting) > 2:
                yield waiting.pop(0)
    yield from waiting


def train_gan(models, batches, weigh):
    """Make two updates for every two batches. The generator's loss is weighed twice per batch, in two terms."""
    generator, critic = models
    optimizers = [sgd(generator), sgd(critic)]
    for number, (inputs, _) in enumerate(batches, 1):
        real_and_fake = critic(torch.cat([inputs, generator(inputs).detach()])).chunk(2)
        weigh((real_and_fake[1] - real_and_fake[0]).sigmoid().mean(), len(inputs)).backward()
        fake = generator(inputs)
        terms = [-critic(fake).sigmoid().mean(), functional.mse_loss(fake, inputs)]
        sum(weigh(term, len(inputs)) for term in terms).backward()
        if number % 2 == 0:
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()


@scenario("2x2")
@pytest.mark.parametrize("last", SIZES)
def test_the_weighed_losses_of_a_gan_equal_one_process_with_accumulation_and_a_loader_that_reads_ahead(last):
    data = make_data(SIZES[last])
    expected = nn.ModuleList([make_model(outputs=6), make_model(outputs=1)])
    models = copy.deepcopy(expected)
    with process_group("aabb"), logged_lines() as lines:
        sampler = ShareSampler(data, SHARES, shuffle=False)
        train_gan(list(map(DistributedDataParallel, models)), read_ahead(loader_of(sampler), 2), sampler.weigh)
    train_gan(expected, list(DataLoader(data, TOTAL)) * 2, lambda loss, _: loss)
    torch.testing.assert_close(models.state_dict(), expected.state_dict())
    assert not lines


@scenario("2x2")
def test_a_rank_in_doubt_knows_the_last_batch_of_a_long_epoch():
    with process_group("aabb") as rank:
        sampler = ShareSampler(range(300 * TOTAL + 15), SHARES)
        weights = [float(sampler.weigh(torch.ones(()), len(batch))) for batch in read_ahead(loader_of(sampler), 1)]
    assert weights == pytest.approx([SHARES[rank] * RANKS / TOTAL] * 300 + [[8, 4, 2, 1][rank] * RANKS / 15])


@scenario("2x2")
@pytest.mark.parametrize(("last", "weighs"), [("short", False), ("tiny", True)])
def test_a_loss_that_is_divided_by_a_global_count_equals_one_process(last, weighs):
    data = make_data(SIZES[last])
    expected = make_model()
    for inputs, labels in DataLoader(data, TOTAL):
        functional.cross_entropy(expected(inputs), labels).backward()
        sgd(expected).step()
        expected.zero_grad()

    with process_group("aabb"):
        sampler = ShareSampler(data, SHARES, shuffle=False, reduction="sum")
        model = DistributedDataParallel(make_model())
        for inputs, labels in loader_of(sampler):
            count = torch.tensor(len(labels))
            loss = functional.cross_entropy(model(inputs), labels, reduction="sum")
            if weighs:
                count, loss = (sampler.weigh(value, len(labels)) for value in (count, loss))
            dist.all_reduce(count)
            (loss * RANKS / count).backward()
            sgd(model).step()
            model.zero_grad()
    torch.testing.assert_close(model.module.state_dict(), expected.state_dict())


class SumOverRanks(torch.autograd.Function):
    @staticmethod
    def forward(_, own):
        total = own.clone()
        dist.all_reduce(total)
        return total

    backward = forward


class SyncBatchNormOnCpu(nn.SyncBatchNorm):
    """The arithmetic of its base class, which needs a GPU."""

    def forward(self, inputs):
        count = SumOverRanks.apply(torch.tensor(len(inputs)))
        centred = inputs - SumOverRanks.apply(inputs.sum(dim=0)) / count
        variance = SumOverRanks.apply(centred.square().sum(dim=0)) / count
        return centred * (variance + self.eps).rsqrt() * self.weight + self.bias


class DdpOnCpu(DistributedDataParallel):
    def _passing_sync_batchnorm_handle(self, module):
        """torch refuses the module on CPUs."""


@scenario("2x2")
def test_with_sync_batch_norm_a_weighed_loss_has_the_gradient_of_one_process_and_the_hook_refuses_to_weight():
    data = make_data(TOTAL + 15)
    expected = make_model(nn.BatchNorm1d)
    for inputs, labels in DataLoader(data, TOTAL):
        functional.cross_entropy(expected(inputs), labels).backward()

    with process_group("aabb"):
        sampler = ShareSampler(data, SHARES, shuffle=False)
        model = DdpOnCpu(make_model(SyncBatchNormOnCpu))
        model.register_comm_hook(HookState(model), comm_hook)  # its exchange runs beside the layer's collectives
        for inputs, labels in loader_of(sampler):
            sampler.weigh(functional.cross_entropy(model(inputs), labels), len(labels)).backward()

        refused = DdpOnCpu(make_model(SyncBatchNormOnCpu))
        refused.register_comm_hook(HookState(refused, sampler=ShareSampler(data, SHARES)), comm_hook)
        with pytest.raises(UserError, match="after the SyncBatchNorm 1 has already mixed them across ranks"):
            refused(inputs)
    torch.testing.assert_close(*([each.grad for each in either.parameters()] for either in (model, expected)))


@scenario("2x2")
@pytest.mark.parametrize("warm_up", ["none", "scheduler", "by hand"])
@pytest.mark.parametrize("is_global", [False, True])
def test_rates_that_are_derived_from_the_ranks_batch_sizes_get_one_warning(warm_up, is_global):
    with process_group("aabb"), logged_lines() as lines:
        sampler = ShareSampler(make_data(3 * TOTAL), SHARES)
        rate = 0.01 * (sampler.global_batch_size if is_global else sampler.batch_size)
        model = DistributedDataParallel(make_model())
        optimizer = sgd(model, rate)
        if warm_up == "scheduler":
            torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 100)
        for step, (inputs, labels) in enumerate(loader_of(sampler)):
            if warm_up == "by hand":
                optimizer.param_groups[0]["lr"] = rate * step
            sampler.weigh(functional.cross_entropy(model(inputs), labels), len(labels)).backward()
            optimizer.step()
        warnings = sum(from_all_ranks(lines), [])  # noqa: RUF017
    expected = "learning rate of group 0 is 0.09 on rank 0, but 0.04 on rank 1"
    assert [expected in line for line in warnings] == [True] * (not is_global), warnings


@scenario("2x2")
def test_a_rank_whose_sampler_has_another_seed_is_named_without_a_hook():
    gc.collect()
    with process_group("aabb") as rank:
        sampler = ShareSampler(make_data(TOTAL), SHARES, seed=rank // 3)
        model = make_model()
        inputs, labels = next(iter(loader_of(sampler)))
        sampler.weigh(model(inputs).mean(), len(labels)).backward()
        message = ""
        try:
            sgd(model).step()
        except UserError as error:
            message = str(error)
        (message,) = filter(None, from_all_ranks(message))
    assert "with seed 0 on rank 0 but" in message and " on rank 3;" in message
