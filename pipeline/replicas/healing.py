"""Make replicas in lockstep, which all apply the same update, equal again after a fault.

    a loss, a join or a broken exchange ── the coordinator pauses the segment ── all drain ── heal ── it is reopened

The replicas exchange only gradients, so nothing else would fix an update that a replica has missed, or has made alone.
To heal, the pipelines compare checksums, and each pipeline that differs copies a healthy pipeline with the most
updates. The synchroniser's per-replica state and the statistics of norm layers are neither compared nor copied.

After a fault, the batches of an update no longer follow from its number. So all replicas take their learning rate from
one position in the data, which the coordinator gives them (`DataPace`).
"""

from collections.abc import Callable, Collection, Sequence
from itertools import count
from typing import Annotated, Any, NamedTuple

from torch import Tensor

from pipeline.coordination.rpc.messages import SegmentProgress
from pipeline.coordination.rpc.retry import Backoff
from pipeline.core.agreement import Fold
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.protocol import ReplicaState
from pipeline.replicas.state_transfer import PulledState, pull_state, state_checksum, without_sync_keys

StateDict = tuple[dict[str, Tensor], dict[str, Any]]


class _Drained(NamedTuple):
    progress: Annotated[SegmentProgress | None, Fold.FIRST]
    has_broken: Annotated[bool, Fold.ANY]
    step: Annotated[int | None, Fold.SAME]


class _Pulled(NamedTuple):
    on_all_stages: Annotated[bool, Fold.ALL]


class Standings(NamedTuple):
    """By pipeline: the checksum of its state, its updates, whether it has only just joined, and its host."""

    checksums: Annotated[dict[int, int], Fold.SUM]
    steps: Annotated[dict[int, int], Fold.MIN]
    are_new: Annotated[dict[int, bool], Fold.ANY]
    hosts: Annotated[dict[int, str], Fold.MIN]

    @property
    def reference(self) -> int:
        """The pipeline whose state all adopt. New pipelines rank last: their stages copied at different updates."""
        return min(self.steps, key=lambda pipeline: (self.are_new[pipeline], -self.steps[pipeline], pipeline))

    def sources(self) -> dict[int, int]:
        """Return {pipeline: the pipeline that it copies next}, so that the state travels to each host only once.

        >>> Standings(*(dict(enumerate(row)) for row in ([5, 6, 7, 8], [3, 4, 4, 4], [False] * 4, "aabb"))).sources()
        {0: 1, 2: 1}
        """
        reference = self.reference
        holders = [pipeline for pipeline, checksum in self.checksums.items() if checksum == self.checksums[reference]]
        holder_on = {self.hosts[pipeline]: pipeline for pipeline in holders}
        supplied_hosts = set()
        sources = {}
        for pipeline in sorted(self.checksums.keys() - holders):
            host = self.hosts[pipeline]
            if host in holder_on:
                sources[pipeline] = holder_on[host]
            elif host not in supplied_hosts:
                supplied_hosts.add(host)
                sources[pipeline] = reference
        return sources


class Healer:
    """One worker's part in healing. A `key` names one drain of one segment.

    Args:
        own_keys: the synchroniser's `per_replica_keys`.

    Attributes:
        copies: how often this worker has copied a state since it joined.
        offers: during healing, the state of each section; all replicas that pull it get the same copy.
    """

    def __init__(
        self,
        group: ElasticGroup,
        *,
        own_keys: Collection[str],
        now: Callable[[], float],
        pause: Callable[[float], object],
    ) -> None:
        self._group = group
        self._own_keys = own_keys
        self._now = now
        self._pause = pause
        self._broken = 0  # count of broken exchanges at the last drain
        self.copies = 0
        self.offers: list[StateDict] = []

    @property
    def has_broken(self) -> bool:
        """Whether an exchange has broken since the last drain."""
        return self._group.stats.now().broken > self._broken

    def examine(self, key: str, step: int) -> tuple[SegmentProgress, bool]:
        """After the drain, agree on the segment's progress, and on whether a fault may have made replicas differ."""
        group = self._group
        progress = group.client.progress().result() if group.stage == 0 else None
        common = group.agree(_Drained(progress, self.has_broken, step), key=f"drained/{key}")
        self._broken = group.stats.now().broken
        assert common.progress is not None
        # The batches that a fault has left need not divide evenly, so some replicas may have missed the last update.
        is_uneven = common.progress.has_ever_paused and common.step is None
        return common.progress, common.progress.is_paused or common.has_broken or is_uneven

    def heal(
        self,
        key: str,
        state: ReplicaState,
        sections: Sequence[ReplicaState],
        *,
        step: int,
        is_new: bool,
        backoff: Backoff,
    ) -> int:
        """Give all live pipelines one state, and return its step; if the source is lost, they choose another source."""
        group = self._group
        pipeline = group.pipeline
        host = group.p2p.hosts[pipeline] if group.p2p.hosts else ""
        try:
            own_tensors, checksum = self._offer(sections)
            for attempt in count():
                local = Standings({pipeline: checksum}, {pipeline: step}, {pipeline: is_new}, {pipeline: host})
                standings = group.agree(local, key=f"standings/{key}/{attempt}")
                sources = standings.sources()
                reference = standings.reference
                if not sources:
                    return standings.steps[reference]
                if pipeline not in sources:
                    continue
                pulled = self._pull(sources[pipeline], f"{key}/{attempt}")
                if isinstance(pulled, str):
                    self._pause(backoff.pause_s(pulled, self._now()))
                    continue
                state.load_state_dict(pulled.tensors | own_tensors, pulled.values)
                del pulled
                self.copies += 1
                self._offer(sections)
                step = standings.steps[reference]
                is_new = standings.are_new[reference]
                # The checksum is not recomputed, since a user's callback need not save exactly what it has loaded.
                checksum = standings.checksums[reference] if group.stage == 0 else 0
                group.event_log.note("healed", giver=sources[pipeline], step=step)
            raise AssertionError("unreachable: the loop over count() never ends")
        finally:
            self.offers = []

    def _offer(self, sections: Sequence[ReplicaState]) -> tuple[dict[str, Tensor], int]:
        """Renew `offers`; return the tensors that are this replica's own, and the checksum of the rest."""
        self.offers = []
        offers = []
        own_tensors: dict[str, Tensor] = {}
        checksum = 0
        for section in sections:
            tensors, values = section.state_dict()
            offered = without_sync_keys(tensors, self._own_keys)
            offers.append((offered, values))  # the offer includes the statistics, which a joining pipeline needs
            statistics = section.statistics()
            common = {name: tensor for name, tensor in offered.items() if name not in statistics}
            own_tensors |= {name: tensor for name, tensor in tensors.items() if name not in common}
            checksum += state_checksum(common, values)
        self.offers = offers
        return own_tensors, checksum

    def _pull(self, source: int, key: str) -> PulledState | str:
        """Return the source's state if all stages of this pipeline have got their parts of it, or else why not."""
        group = self._group
        pulled = pull_state(group, source, group.client.peers.get(source, ""), self._now)
        if isinstance(pulled, PulledState) and not all(section.get("heals") for section in pulled.descriptions):
            pulled = f"pipeline {source} has since been lost"
        common = group.agree(_Pulled(isinstance(pulled, PulledState)), scope="pipeline", key=f"pulled/{key}")
        if isinstance(pulled, PulledState) and not common.on_all_stages:
            return f"another stage could not reach pipeline {source}"
        return pulled
