"""Restores lost parameter servers from their replicas' copies, at a sync point, when no shard changes.

    lost ── replies to a ping ──► reachable ── next sync point: the first replica of each stage ─┐
                live again once all stages are done ◄── "fill" to it ◄── "copy" from a live one ─┘

The server may have been frozen, disconnected, or restarted at another address; whatever it still holds is replaced.
"""

from collections.abc import Callable, Sequence

import torch

from pipeline.core.peers import returning_server, server
from pipeline.errors import GroupBroken, PeerLost
from pipeline.replicas.elastic_group import ElasticGroup, Endpoint
from pipeline.replicas.sync_driver import CommContext
from pipeline.sync.parameter_server.client import SliceHeading
from pipeline.sync.protocol import Slice


class ServerRecovery:
    """One replica's view of lost servers; a `health_check.HealthListener`.

    Args:
        find: returns the current address of the server with this number.
    """

    def __init__(self, elastic_group: ElasticGroup, find: Callable[[int], str]) -> None:
        self._elastic_group = elastic_group
        self._find = find
        self._reachable: set[int] = set()

    def is_live(self, number: int) -> bool:
        return number not in self._elastic_group.client.lost_servers

    def should_probe(self, number: int) -> bool:
        """Only the first pipeline, which restores servers, probes them. It looks up the current address first."""
        elastic_group = self._elastic_group
        if min(elastic_group.client.live, default=-1) != elastic_group.pipeline:
            return False
        elastic_group.set_server_candidate(number, self._find(number))
        return True

    def on_unreachable(self, number: int, why: str) -> None:
        self._reachable.discard(number)
        if self.is_live(number):
            self._elastic_group.client.suspect_server(number, why)
        else:
            self._elastic_group.set_server_candidate(number, None)

    def on_reply(self, number: int) -> None:
        if not self.is_live(number):
            self._reachable.add(number)

    def fill(self, endpoint: Endpoint, slices: Sequence[Slice]) -> None:
        """At a sync point, restore a section's shards on the reachable lost servers, and tell the coordinator."""
        for number in sorted(self._reachable):
            address = self._elastic_group.sought.get(number)
            if (
                address is not None
                and not self.is_live(number)
                and fill(number, slices, self._elastic_group.context_of(endpoint))
            ):
                self._elastic_group.client.server_filled(number, address, endpoint.section)


def fill(number: int, slices: Sequence[Slice], comm_context: CommContext) -> bool:
    """Copy the slices of this stage that belong on server `number` to it, and return whether all copies succeeded."""
    to_copy = [piece for piece in slices if number in comm_context.ring.places(piece.server)]
    try:
        return bool(slices) and all(_copy_slice(piece, number, comm_context) for piece in to_copy)
    except GroupBroken, PeerLost:
        return False


def _copy_slice(slice: Slice, number: int, comm_context: CommContext) -> bool:
    """Copy one slice from a live server to server `number`. Returns False if the servers have fenced this pipeline."""
    context = comm_context.replica_context
    source = comm_context.ring.live_copies(slice.server)[0]
    generation = context.generations.get(context.pipeline, 0)
    generation_table = torch.tensor([*context.generations.items()], dtype=torch.int64)
    heading = torch.tensor(SliceHeading(context.stage, slice.start, generation, 0))
    (contents,) = comm_context.communicator.ask([(server(source), (heading,))], "copy")
    if contents is None:
        return False
    return comm_context.communicator.ask(
        [(returning_server(number), (heading, generation_table, *contents))], "fill"
    ) != [None]
