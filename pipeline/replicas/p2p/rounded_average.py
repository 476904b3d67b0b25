"""A `GroupAverage` in which the matrices cross hosts as int8 or bf16, by the rule of `rounded_weights.py`.

                   matrices                                    all other elements
    to a reducer   the host's mean, rounded                    the host's sum
    back from it   that host's correction, rounded             the group's mean

Two hosts swap, so nothing travels back. The routes, the work inside a host and the handling of faults are as in the
exact average. The members of a host get the same bits. Results on different hosts differ by about one rounding step.
"""

from collections.abc import Iterator, Mapping
from typing import override

import torch

from pipeline.replicas.p2p.allreduce import GroupAverage, HostRound, SliceUnderWay, Spans, mean_of
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.replicas.p2p.round import Round
from pipeline.replicas.p2p.routes import Hosts
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.rounded_weights import Run, join_runs, split_runs


class RoundedAverage(GroupAverage):
    """One member's work in one average over two or more hosts, of a vector that has a `rounding`."""

    def __init__(self, vector: SlicedVector, hosts: Hosts, tcp: Round, on_host: HostRound, part: int) -> None:
        super().__init__(vector, hosts, tcp, on_host, part)
        assert vector.rounding is not None
        self._rounding = vector.rounding
        self._members = [len(host) for host in hosts]
        self._own_host = next(number for number, host in enumerate(hosts) if tcp.pipeline in host)
        self._runs: dict[int, dict[tuple[int, int], list[Run]]] = {}  # a slice's part -> span of its share -> runs

    @override
    def _offer(self, current: SliceUnderWay) -> None:
        """Put the host's mean into `share_mean`, where it is corrected later, and send it."""
        torch.div(current.host_sum, self._members[self._own_host], out=current.share_mean)
        self._runs[current.part] = {}
        payloads = {peer: join_runs(runs) for peer, runs in self._runs_by_peer(current, current.routes.sent).items()}
        self._send_payloads(current, payloads, current.part)

    @override
    def _reduce(self, current: SliceUnderWay) -> None:
        routes = current.routes
        received = self._receive_runs(current, routes.received, current.part)
        replies: dict[int, Payload] = dict.fromkeys(routes.received, ())
        for span, senders in routes.reduced:
            for run in self._runs_of(current, span):
                sent = [next(received[sender]) if sender in received else run.sent for sender in senders]
                for host, reply in self._reduce_run(current, run, sent).items():
                    replies[senders[host]] += reply
        if routes.returns_means:
            self._send_payloads(current, replies, current.part + 1)

    def _reduce_run(self, current: SliceUnderWay, run: Run, sent: list[Payload]) -> dict[int, Payload]:
        """Write this host's result, given what each host has sent, and return what may travel back to the others."""
        mean = current.share_mean[run.span]
        if not run.is_rounded:
            mean_of([host_sum for (host_sum,) in sent], mean, divisor=self._num_members)
            return {host: (mean,) for host in range(len(sent)) if host != self._own_host}
        if current.routes.returns_means:
            return self._rounding.correct_for_all(mean, sent, self._members, self._own_host)
        self._rounding.correct(mean, sent, self._members, self._own_host)
        return {}

    @override
    def _take_results(self, current: SliceUnderWay) -> None:
        routes = current.routes
        if routes.returns_means:
            received = self._receive_runs(current, routes.sent, current.part + 1)
            for peer, runs in self._runs_by_peer(current, routes.sent).items():
                for run, result in zip(runs, received[peer], strict=True):
                    if run.is_rounded:
                        self._rounding.add(current.share_mean[run.span], result)
                    else:
                        current.share_mean[run.span].copy_(result[0])
        del self._runs[current.part]

    def _runs_of(self, current: SliceUnderWay, span: slice) -> list[Run]:
        """Return what this host sends of a span of the member's share. It is encoded once, before it is corrected."""
        known = self._runs[current.part]
        key = span.start, span.stop
        if key not in known:
            start = current.start + span.start
            runs = self._rounding.encode(current.share_mean[span], start, exact=current.host_sum[span])
            known[key] = [_moved(run, span.start) for run in runs]
        return known[key]

    def _runs_by_peer(self, current: SliceUnderWay, spans: Spans) -> dict[int, list[Run]]:
        return {peer: [run for span in spans[peer] for run in self._runs_of(current, span)] for peer in spans}

    def _send_payloads(self, current: SliceUnderWay, payloads: Mapping[int, Payload], part: int) -> None:
        self._send_frames(current, {peer: pack(payload) for peer, payload in payloads.items()}, part)

    def _receive_runs(self, current: SliceUnderWay, spans: Spans, part: int) -> dict[int, Iterator[Payload]]:
        """Wait for a frame from each of these peers, and return what it has for each run of its spans."""
        runs = self._runs_by_peer(current, spans)
        frames = zip(runs, self._tcp.collect_bytes(list(runs), part), strict=True)
        return {peer: iter(split_runs(unpack(memory), runs[peer])) for peer, memory in frames}


def _moved(run: Run, offset: int) -> Run:
    return run._replace(span=slice(run.span.start + offset, run.span.stop + offset))
