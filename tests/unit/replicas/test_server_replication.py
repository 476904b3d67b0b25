"""Replication of shards across parameter servers, without processes: losing a server loses no update."""

from collections.abc import Sequence
from itertools import combinations
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from pipeline.core.peers import RETURNING, SERVERS, Group, Peer, server
from pipeline.core.server_ring import ServerRing, check_server_replicas
from pipeline.errors import UserError
from pipeline.replicas.parameter_server import sharding
from pipeline.replicas.parameter_server.recovery import fill
from pipeline.replicas.parameter_server.shard_store import ShardStore
from pipeline.sync.comm_ops import AskServers, Payload, ReplicaContext
from pipeline.sync.parameter_server.client import ParameterServerClient, Slice, fan_out
from tests.unit.replicas.test_parameter_server import COUNT, RULES, Kept, Paused, sync_of, trained, weights


@pytest.mark.parametrize(("servers", "copies"), [(1, 1), (2, 1), (2, 2), (5, 2), (5, 3)])
def test_every_shard_survives_fewer_losses_than_copies(servers: int, copies: int) -> None:
    for lost in combinations(range(servers), copies - 1):
        assert ServerRing(servers, copies, frozenset(lost)).whole
    neighbours = frozenset(number % servers for number in range(servers - 1, servers - 1 + copies))
    assert not ServerRing(servers, copies, neighbours).whole
    kept = [number for own in range(servers) for number in ServerRing(servers, copies).live_copies(own)]
    assert {kept.count(number) for number in range(servers)} == {copies}, "all keep as much"


def test_request_goes_to_every_copy_and_only_one_replies() -> None:
    kept = Kept(3, copies=2)
    client = ParameterServerClient(slice_bytes=64)
    client.begin(())
    kept.talk(client.start(weights()))
    talk = client.add(torch.ones(COUNT), factor=1.0)
    answer = None
    while not isinstance(request := talk.send(answer), AskServers):
        answer = ReplicaContext(0, 0, (0,), shares=sharding.even(3))
    questions, first = fan_out(request.questions, kept.ring)
    answers = [kept.stores[peer - SERVERS].answer(request.stream, 0, question) for peer, question in questions]
    assert len(questions) == 2 * len(request.questions) and {peer for peer, _ in questions} == set(
        map(server, range(3))
    )
    assert [bool(answer) for answer in answers] == [at in first for at in range(len(questions))]


@pytest.mark.parametrize("name", RULES)
@pytest.mark.parametrize("lost", range(3))
def test_losing_a_server_does_not_change_training(name: str, lost: int) -> None:
    """With one pipeline the result is bitwise equal, so the servers' optimiser state survives too."""
    options = ("--kvstore", "dist_async", "--slice-bytes", "400", *RULES[name])
    whole = trained(Kept(3), sync=sync_of(*options), steps=6)
    kept = Kept(3, copies=2, again=True)
    sync = sync_of(*options)
    x = trained(kept, sync=sync, steps=3)
    kept.ring = kept.ring.without(lost)
    for step in range(4, 7):
        x = kept.talk(sync.mix(torch.cat([x, weights(step)]), step, None, learning_rate=0.1 / step))[:COUNT]
    assert torch.equal(x, whole)


def refill_server(kept: Kept, number: int, slices: Sequence[Slice]) -> None:
    """Replace a lost server with an empty one and fill it from the other copies."""

    def asked(questions: Sequence[tuple[Peer, Payload]], stream: str) -> list[Payload | None]:
        (peer, question), *_ = questions
        return [kept.stores[peer - (RETURNING if peer >= RETURNING else SERVERS)].answer(stream, 0, question)]

    kept.stores[number] = ShardStore()
    context = ReplicaContext(0, 0, kept.live, shares=sharding.even(len(kept.stores)), generations=kept.lives)
    comm_context: Any = SimpleNamespace(
        communicator=SimpleNamespace(ask=asked), replica_context=context, ring=kept.ring
    )
    assert fill(number, slices, comm_context)
    kept.ring = kept.ring.with_restored(number)


@pytest.mark.parametrize("name", [*RULES, "dc-asgd-adaptive", "staleness-lr"])
def test_refilled_server_gives_the_result_of_a_run_without_faults(name: str) -> None:
    """Each server in turn is lost and refilled; the second of two pipelines skips every third push."""
    options = RULES.get(name, ("--async-rule", name, "--momentum", "0.9"))
    found = []
    for faults in (False, True):
        kept = Kept(3, pipelines=2, copies=2)
        syncs = [sync_of("--kvstore", "dist_async", "--slice-bytes", "400", *options) for _ in range(2)]
        x = weights()
        for step in range(1, 13):
            for pipeline in (0, 1) if step % 3 else (0,):
                x = torch.cat([x, weights(step + 50 * pipeline)])
                x = kept.talk(syncs[pipeline].mix(x, step, None, learning_rate=0.1 / step), pipeline)[:COUNT]
            if step % 4 == 0:
                for pipeline, sync in enumerate(syncs):
                    kept.talk(sync.final_average(x, Group(step, (0, 1))), pipeline)
                if faults:
                    refill_server(kept, step // 4 - 1, syncs[0].slices)
            elif step % 4 == 2 and faults:
                kept.ring = kept.ring.without(step // 4)
        found.append(x)
    assert torch.equal(*found)


def test_slow_pipeline_gets_its_mean_from_a_copy_after_the_others_moved_on() -> None:
    """The others have by then overwritten their gradients there with those of the next step."""
    kept = Kept(2, pipelines=2, copies=2)
    syncs = [sync_of("--kvstore", "dist_sync") for _ in range(2)]
    first = [Paused(kept, sync.combine(weights(n), 1, None), n) for n, sync in enumerate(syncs)]
    mean = (weights(0) + weights(1)) / 2
    assert torch.equal(first[0].go_on(Group(1, (0, 1))), mean)
    Paused(kept, syncs[0].combine(weights(7), 2, None), 0)
    kept.ring = kept.ring.without(0)
    assert torch.equal(first[1].go_on(Group(1, (0, 1))), mean)


def test_more_copies_than_servers_are_rejected_with_a_remedy() -> None:
    check_server_replicas(2, 2)
    with pytest.raises(UserError, match=r"--server-replicas 2: .* has 1 server; pass -s 2"):
        check_server_replicas(2, 1)
