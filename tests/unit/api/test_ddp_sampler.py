"""`ShareSampler` and the arguments of `HookState`, with torch's fake process group."""

import copy
import gc
import pickle
import threading
from contextlib import contextmanager
from itertools import chain, islice

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import heturun
from heturun.ddp import HookState, ShareSampler, comm_hook
from pipeline.api.ddp_steps import STEPS
from pipeline.errors import UserError
from tests.helpers.log_capture import logged_lines


@pytest.fixture(autouse=True)
def _without_earlier_samplers():
    """A sampler that has trained tells the others that they may be for validation, for as long as it exists."""
    if STEPS._samplers:
        gc.collect()


@contextmanager
def as_rank(rank, size=2, store=None):
    dist.init_process_group("fake", store=store or FakeStore(), rank=rank, world_size=size)
    try:
        yield
    finally:
        dist.destroy_process_group()


@torch.no_grad()
def batches_of(sampler, **options):
    loader = DataLoader(sampler.dataset, **{"batch_size": sampler.batch_size, **options}, sampler=sampler)
    batches = [batch.tolist() for batch in loader]
    assert len(batches) == len(loader)
    return batches


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("shares", [[6, 2], [1, 5, 3], [4, 4]], ids=str)
def test_all_ranks_have_as_many_batches_and_each_sample_has_the_same_weight_in_its_batch(shares, drop_last):
    for size in range(1, 2 * sum(shares) + 1):
        weights = torch.zeros(size)
        counts = set()
        for rank in range(len(shares)):
            sampler = ShareSampler(range(size), shares, shuffle=False, drop_last=drop_last)
            with as_rank(rank, len(shares)):
                batches = batches_of(sampler)
                counts.add(len(batches))
                assert all(len(batch) == shares[rank] for batch in batches[: size // sum(shares)])
                for update, batch in enumerate(batches):
                    weights[batch] += sampler.take_weight(update) / len(shares) / len(batch)
        global_batches = weights.split(sum(shares))
        kept = [batch for batch in global_batches if len(batch) == sum(shares) or not drop_last]
        assert counts == {len(kept)}
        assert all(torch.allclose(batch, torch.tensor(1 / len(batch))) for batch in kept)


def test_two_backwards_per_batch_do_not_give_a_whole_batch_the_weights_of_the_last():
    sampler = ShareSampler(range(8 * 4 + 1), [6, 2])
    with as_rank(1), torch.no_grad():
        batches = iter(DataLoader(sampler.dataset, 2, sampler=sampler))
        for batch in range(4):
            next(batches)
            assert sampler.take_weight(2 * batch) == sampler.take_weight(2 * batch + 1) == 0.5


def test_a_pass_after_training_has_a_new_order_unless_the_program_sets_the_epoch():
    sampler = pickle.loads(pickle.dumps(ShareSampler(range(64), [6, 2])))
    assert isinstance(sampler, DistributedSampler)
    with as_rank(0), torch.no_grad():
        first = batches_of(sampler)
        assert batches_of(sampler) == first  # a pass without training, perhaps on one rank only
        sampler.take_weight(0)
        second = batches_of(sampler)
        sampler.set_epoch(0)
        assert batches_of(sampler) == batches_of(sampler) == first != second
    with as_rank(1):
        assert sorted(chain(*first, *batches_of(sampler))) == list(range(64))


def test_a_loader_that_would_give_the_ranks_unequal_numbers_of_batches_is_refused():
    with as_rank(1):
        with pytest.raises(UserError, match="has batch_size=6, but ShareSampler assigns that rank 2"):
            batches_of(ShareSampler(range(16), [6, 2]), batch_size=6)
        with pytest.raises(UserError, match="drop the last batch on only some ranks"):
            batches_of(ShareSampler(range(15), [6, 2]), drop_last=True)
        assert len(batches_of(ShareSampler(range(12), [6, 2]), drop_last=True)) == 1


def train(sampler, optimizer, *, weighs=True):
    """Return the batches of a pass with a step after each."""
    (parameter,) = optimizer.param_groups[0]["params"]
    batches = []
    for batch in DataLoader(sampler.dataset, sampler.batch_size, sampler=sampler):
        loss = sampler.weigh(parameter.sum(), len(batch)) if weighs else parameter.sum()
        loss.backward()
        optimizer.step()
        batches.append(batch.tolist())
    return batches


def make_optimizer(kind=torch.optim.SGD, **options):
    return kind([nn.Parameter(torch.zeros(1))], **options)


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_epochs_reshuffle_without_a_hook_and_alike_on_a_rank_that_looks_at_the_data(reduction):
    epochs = [[], []]
    for rank in range(2):
        sampler = ShareSampler(range(64), [6, 2], reduction=reduction)
        optimizer = make_optimizer()
        with as_rank(rank), logged_lines() as lines:
            for epoch in epochs:
                looks = [iter(sampler) for _ in range(2 * rank)]
                assert all(next(look) < 64 for look in looks)
                epoch += chain(*train(sampler, optimizer, weighs=reduction == "mean"))
        assert not lines
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(64))
    assert epochs[0] != epochs[1]


@pytest.mark.parametrize("batches", [3, 8])
def test_a_sum_reshuffles_alike_on_a_rank_with_a_further_optimiser_also_if_epochs_end_early(batches):
    for rank in range(2):
        sampler, reference = (ShareSampler(range(64), [6, 2], reduction="sum") for _ in range(2))
        optimizers = [make_optimizer() for _ in range(rank + 1)]
        with as_rank(rank):
            for epoch in range(3):
                seen = []
                for batch in islice(DataLoader(sampler.dataset, sampler.batch_size, sampler=sampler), batches):
                    seen.append(batch.tolist())
                    for optimizer in optimizers:
                        optimizer.step()
                    if rank:
                        next(iter(sampler))
                reference.set_epoch(epoch)
                assert seen == batches_of(reference)[:batches]


def test_shares_without_weights_raise_but_get_one_warning_if_they_may_have_served_a_validation():
    optimizer = make_optimizer()
    sampler = ShareSampler(range(16), [6, 2])
    with as_rank(0), logged_lines() as lines:
        batches_of(sampler)
        optimizer.step()
        assert not lines
        for _ in range(2):
            list(sampler)
            optimizer.step()
        with pytest.raises(UserError, match=r"the loss is not weighted .* sampler.weigh.* reduction="):
            train(sampler, optimizer, weighs=False)
    assert len(lines) == 1 and "the loss is not weighted for the unequal batch sizes [6, 2]" in lines[0]


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_validation_with_gradients_enabled_between_the_epochs_gets_no_warning(reduction):
    optimizer = make_optimizer()
    training = ShareSampler(range(16), [6, 2], reduction=reduction)
    validation = ShareSampler(range(8), [6, 2])
    with as_rank(0), logged_lines() as lines:
        for _ in range(3):
            list(validation)
            train(training, optimizer, weighs=reduction == "mean")
    assert not lines


@pytest.mark.parametrize("options", [{"kind": torch.optim.Adam}, {"momentum": 0.9}], ids=["Adam", "SGD"])
@pytest.mark.parametrize("sets_epoch", [False, True])
def test_a_resume_without_set_epoch_gets_a_warning(options, sets_epoch):
    first = make_optimizer(**options)
    resumed = make_optimizer(**options)
    with as_rank(0), logged_lines() as lines:
        train(ShareSampler(range(16), [6, 2]), first)
        resumed.load_state_dict(first.state_dict())
        sampler = ShareSampler(range(16), [6, 2])
        if sets_epoch:
            sampler.set_epoch(1)
        train(sampler, resumed)
    assert ["call sampler.set_epoch" in line for line in lines] == [True] * (not sets_epoch)


@pytest.mark.parametrize("weighs", [False, True])
def test_a_sum_that_would_count_a_repeated_sample_gets_a_warning(weighs):
    with as_rank(0), logged_lines() as lines:
        train(ShareSampler(range(17), [6, 2], reduction="sum"), make_optimizer(), weighs=weighs)
    assert ["a repeated sample, which counts towards the loss" in line for line in lines] == [True] * (not weighs)


def test_a_loss_cannot_get_the_weight_of_both_the_sampler_and_the_hook():
    loss = torch.ones((), requires_grad=True)
    hooked, weighed = (ShareSampler(range(16), [6, 2]) for _ in range(2))
    with as_rank(0):
        state = HookState(nn.ReLU(), sampler=hooked)
        with pytest.raises(UserError, match="remove sampler="):
            hooked.weigh(loss, 6)
        assert weighed.weigh(loss, 6) == 1.5
        for other in (weighed, ShareSampler(range(16), [6, 2], reduction="sum")):
            with pytest.raises(UserError, match="remove sampler="):
                state.sampler = other


def test_a_copy_of_the_model_holds_no_data():
    data = TensorDataset(torch.zeros(100_000))
    with as_rank(0):
        model = nn.parallel.DistributedDataParallel(nn.Linear(2, 2), init_sync=False)
        model.register_comm_hook(HookState(model, sampler=ShareSampler(data, [6, 2])), comm_hook)
        data.lock = threading.Lock()  # it cannot be copied
        assert len(pickle.dumps(model)) < 20_000
        assert torch.equal(copy.deepcopy(model).module.weight, model.module.weight)


def test_the_optimisers_lose_their_hooks_with_the_last_sampler():
    sampler = ShareSampler(range(16), [6, 2])
    before = STEPS.count
    make_optimizer().step()
    del sampler
    make_optimizer().step()
    assert STEPS.count == before + 1


def step_on_ranks(store, rates):
    """Make one step as each rank in turn. A rank without a rate has died before its step."""
    for rank, rate in reversed(list(enumerate(rates))):
        if rate is not None:
            with as_rank(rank, len(rates), store):
                sampler = ShareSampler(range(24), [4, 2, 2][: len(rates)], reduction="sum")
                next(iter(sampler))
                torch.optim.SGD(nn.Linear(1, 1).parameters(), rate).step()


@pytest.mark.parametrize("second_rate", [0.1, 0.2])
@pytest.mark.parametrize(
    ("earlier_rates", "restarts"),
    [([], 0), ([0.3, 0.3, 0.3], 0), ([0.3, 0.3], 0), ([0.3, None, 0.3], 1)],
    ids=["first attempt", "a host is replaced", "a host joins", "a rank has died"],
)
def test_only_the_rates_of_one_attempt_are_compared(earlier_rates, restarts, second_rate, monkeypatch):
    store = dist.HashStore()  # torchrun's store can outlive an attempt
    with logged_lines() as lines:
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "0")
        step_on_ranks(store, earlier_rates)
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(restarts))  # torchrun counts only failures
        step_on_ranks(store, [0.1, second_rate, 0.1])
    expected = "learning rate of group 0 is 0.1 on rank 0, but 0.2 on rank 1"
    assert [expected in line for line in lines] == [True] * (second_rate == 0.2), lines


def test_the_module_is_an_attribute_of_the_package(monkeypatch):
    monkeypatch.delattr(heturun, "ddp")
    assert heturun.ddp.ShareSampler is ShareSampler


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: ShareSampler(range(8), 4), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), "48,16"), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [4, 0]), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [0.75, 0.25]), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [3, 2, 1]).batch_size, "3 batch sizes for 2 ranks"),
        (lambda: ShareSampler(range(8), [3, 2], reduction="none"), 'pass "mean" or "sum"'),
        (lambda: ShareSampler(range(12), [6, 2]).weigh(torch.ones(()), 8), "8 samples, but .* rank 0 have 6 or 3"),
        (lambda: ShareSampler(range(12), [6, 2]).weigh(torch.ones(()), torch.ones(6)), "a tensor and a number"),
        (lambda: ShareSampler(range(3), [1, 1]).weigh(torch.ones(()), 1), "cannot detect a padded last batch"),
        (lambda: comm_hook(HookState(nn.ReLU()), (None, None)), "python_reducer"),
        (lambda: HookState(None), "pass the model"),
        (lambda: HookState(nn.ReLU(), compressor="bf16"), 'pass "int8", or "none"'),
        (lambda: HookState(nn.ReLU(), sampler=DistributedSampler(range(8))), "pass a ShareSampler"),
        (lambda: comm_hook(None, None), "register it with HookState"),
    ],
)
def test_a_wrong_argument_is_refused_with_its_remedy(call, words):
    with as_rank(0), pytest.raises(UserError, match=words):
        call()
