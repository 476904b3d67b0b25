"""The links of `--hetero link:between=replicas` on the virtual clock, on top of the links between the hosts."""

from functools import partial
from typing import override

from pipeline.core.replica_link import ReplicaLink
from pipeline.simulation.events.engine import Engine
from pipeline.simulation.perf.job import TimedJob
from pipeline.simulation.perf.network import HostLinks


class ReplicaLinks(HostLinks):
    """`HostLinks` for the names in `job.replica_hosts` too. A message takes both its worker's link and its host's."""

    def __init__(self, engine: Engine, job: TimedJob) -> None:
        super().__init__(engine, job.peak_speed)
        self._job = job
        self._links = {
            name: ReplicaLink(partial(job.hetero.replica_bandwidth, place), engine.time)
            for name, place in job.linked_workers.items()
        }

    @override
    def due(self, source: str, to: str, nbytes: float) -> float:
        arrival = super().due(self._job.real_host(source), self._job.real_host(to), nbytes)
        if source in self._links:
            queue = self._links[source].outgoing
        elif to in self._links:  # the message comes from a server
            queue = self._links[to].incoming
        else:
            return arrival
        self._engine.catch_up()
        return max(arrival, self._engine.now + queue.enqueue(nbytes) + self._latency_s(source, to))
