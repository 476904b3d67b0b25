"""Which buffers elastic replicas copy from their leader, what that costs, and the loss of a member."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import heturun
from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.replicas.buffers import SharedBuffers
from pipeline.stage.build import make_stage
from tests.unit.stage.test_copy_state import stage_of


def layer(rank):
    module = nn.Linear(2, 2)
    module.register_buffer("constant", torch.ones(1000))
    module.register_buffer("used", torch.tensor([rank == 0, False, True]))
    module.register_buffer("counts", torch.full((2,), rank, dtype=torch.bfloat16), persistent=False)
    module.register_buffer("table", torch.zeros(1 + rank), persistent=False)
    return module


def cut_stage(module):
    blocks = heturun.cut(nn.Sequential(module), (torch.ones(2, 2), torch.tensor([0, 1])))
    return make_stage(blocks, [len(blocks.blocks)], 0, torch.optim.SGD, seed=0, criterion=None)


def exchange(stages, lost=()):
    """Return whether each replica that is not `lost` succeeded, and the bytes of each message with values."""
    queues = defaultdict(Queue)
    sent = []
    group = Group(1, tuple(range(len(stages))))
    for sender in group.members:
        for receiver in group.members:
            queues[sender, receiver]  # made before the threads start

    def run(rank):
        def answer(request, arriving):
            ((peer, payload),) = request.payloads.items()
            if peer in lost:
                raise GroupBroken(peer)
            sent.extend(each.nbytes for each in payload if request.stream == "buffers")
            queues[rank, peer].put(payload)
            return {peer: queues[peer, rank].get(timeout=30)}

        context = SimpleNamespace(pipeline=rank, answer=answer, stats=SimpleNamespace(record_broken=lambda: None))
        return SharedBuffers(stages[rank]).exchange(group, context)

    with ThreadPoolExecutor(len(stages)) as pool:
        return list(pool.map(run, [rank for rank in group.members if rank not in lost])), sent


def values(stage):
    return {name.rpartition(".")[2]: home.buffer.tolist() for name, home in stage.state.homes().items()}


def test_only_what_differs_is_sent_and_caches_of_other_shapes_stay():
    stages = [cut_stage(layer(rank)) for rank in range(2)]
    assert exchange(stages) == ([True, True], [32])
    assert values(stages[1]) == {"constant": [1] * 1000, "used": [True, False, True], "counts": [0, 0], "table": [0, 0]}
    assert exchange(stages) == ([True, True], [])


CHANGES = {
    "in place": lambda module: module.used.logical_not_(),
    "one element, through .data": lambda module: module.constant.data[500:501].fill_(2),
    "not persistent": lambda module: module.counts.add_(1),
    "replaced": lambda module: setattr(module, "constant", torch.zeros(1000)),
    "reshaped": lambda module: setattr(module, "constant", torch.ones(10, 100)),
    "set to None": lambda module: setattr(module, "used", None),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_since_the_last_broadcast_is_noticed_until_the_next(change):
    """Static replicas compare their buffers only if one of them says that its own have changed."""
    stage = cut_stage(layer(0))
    module = next(iter(stage.state.homes().values())).module
    buffers = SharedBuffers(stage)
    assert buffers.has_changed()  # nothing has been compared yet
    buffers.broadcast(None, are_alike=True)
    assert not buffers.has_changed()
    CHANGES[change](module)
    assert buffers.has_changed() and buffers.has_changed()
    buffers.broadcast(None, are_alike=True)
    assert not buffers.has_changed()


def test_hand_written_blocks_keep_their_non_persistent_buffers():
    stages = [stage_of(layer(rank)) for rank in range(2)]
    exchange(stages)
    assert (values(stages[1])["used"], values(stages[1])["counts"]) == ([True, False, True], [1, 1])


def test_a_lost_follower_holds_up_no_other():
    stages = [stage_of(layer(rank)) for rank in range(3)]
    assert exchange(stages, lost={1})[0] == [False, True]
    assert values(stages[2])["used"] == [True, False, True]


def test_a_stage_with_only_norm_layers_exchanges_nothing():
    shared = SharedBuffers(stage_of(nn.BatchNorm1d(2)))
    shared.broadcast(None)
    assert shared.exchange(Group(1, (0, 1)), None)
