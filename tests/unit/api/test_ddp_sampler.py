"""`ShareSampler` and the arguments of `HookState`, with torch's fake process group."""

import pickle
from contextlib import contextmanager
from itertools import chain

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, DistributedSampler

from heturun.ddp import HookState, ShareSampler, comm_hook
from pipeline.errors import UserError
from tests.helpers.log_capture import logged_lines


@contextmanager
def as_rank(rank, size=2):
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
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
        with pytest.raises(UserError, match="has batch_size=6, but its share is 2"):
            batches_of(ShareSampler(range(16), [6, 2]), batch_size=6)
        with pytest.raises(UserError, match="drop the last batch on only some ranks"):
            batches_of(ShareSampler(range(15), [6, 2]), drop_last=True)
        assert len(batches_of(ShareSampler(range(12), [6, 2]), drop_last=True)) == 1


def test_shares_without_weights_that_may_have_served_a_validation_get_one_warning():
    optimizer = torch.optim.SGD(nn.Linear(2, 2).parameters())
    sampler = ShareSampler(range(16), [6, 2])
    with as_rank(0), logged_lines() as lines:
        batches_of(sampler)
        optimizer.step()
        assert not lines
        list(sampler)
        optimizer.step()
        optimizer.step()
        sampler.take_weight(0)
    assert len(lines) == 1 and "no hook weights the gradients of the unequal shares [6, 2]" in lines[0]


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: ShareSampler(range(8), 4), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), "48,16"), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [4, 0]), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [0.75, 0.25]), "a positive batch size per rank"),
        (lambda: ShareSampler(range(8), [3, 2, 1]).batch_size, "3 batch sizes for 2 ranks"),
        (lambda: HookState(None), "give it the model"),
        (lambda: HookState(nn.ReLU(), compressor="bf16"), 'give "int8", or "none"'),
        (lambda: HookState(nn.ReLU(), sampler=DistributedSampler(range(8))), "give a ShareSampler"),
        (lambda: comm_hook(None, None), "register it with HookState"),
    ],
)
def test_a_wrong_argument_is_refused_with_its_remedy(call, words):
    with as_rank(0), pytest.raises(UserError, match=words):
        call()
