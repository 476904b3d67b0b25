"""When a pair of replicas gives up NCCL: the real carrier and its deadlines on a virtual clock."""

from functools import partial

import pytest
import torch

from pipeline.replicas.nccl.carrier import NcclCarrier
from pipeline.simulation.events.engine import Engine, Machine
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork
from tests.fuzz.nccl import VirtualNccl, VirtualPair

TIMEOUT_S = 2.0
LATENCY_S = 0.002
FREEZE_S = 0.7 * TIMEOUT_S
RETRY = "falling back to TCP for one round"


class Replicas:
    """Replicas whose weights are their numbers. NCCL needs `transfer_s` for a transfer."""

    def __init__(self, count):
        self.engine = Engine()
        self.transfer_s = LATENCY_S
        self.nccl = VirtualNccl(self.engine, lambda: self.transfer_s, [])
        self.members = tuple(range(count))
        self.generations = dict.fromkeys(self.members, 0)
        self.machines = [Machine(str(member)) for member in self.members]
        self.reports = []
        self.carriers = []
        self.round = 0
        network = VirtualNetwork(self.engine, lambda *_: LATENCY_S)
        addresses = {member: str(member) for member in self.members}
        for member, machine in enumerate(self.machines):
            p2p = VirtualCommunicator(network, machine, member, addresses[member], timeout_s=TIMEOUT_S)
            p2p.set_peers(addresses, self.generations, 0)
            make_pair = partial(VirtualPair, self.nccl, machine)
            self.carriers.append(NcclCarrier(p2p, torch.device("cpu"), make_pair, report=self.reports.append))

    def freeze(self, member, *, after_s, seconds=FREEZE_S):
        begins = self.engine.now + after_s
        self.engine.at(begins, partial(self.engine.freeze, self.machines[member]))
        self.engine.at(begins + seconds, partial(self.engine.thaw, self.machines[member]))

    def average(self):
        """Run one round, check every member's mean, and return how many transfers NCCL has completed in it."""
        self.round += 1
        transfers_before = self.nccl.transfers
        means = []

        def take_part(member):
            x = torch.full((6,), float(member))
            mean = self.carriers[member].average(x, self.members, self.round, generations=self.generations)
            means.append(mean.tolist())

        for member, machine in enumerate(self.machines):
            self.engine.spawn(machine, partial(take_part, member))
        self.engine.run()
        assert means == [[sum(self.members) / len(self.members)] * 6] * len(self.members)
        return self.nccl.transfers - transfers_before


@pytest.mark.parametrize("frozen", [(0,), (2,), (0, 1, 2)], ids=["first", "last", "all"])
def test_a_freeze_while_connecting_does_not_end_nccl(frozen, capsys):
    for moment in range(16):
        replicas = Replicas(3)
        for member in frozen:
            replicas.freeze(member, after_s=(moment + 0.5) * LATENCY_S)
        replicas.average()
        assert replicas.average() == 12  # two phases, three pairs, both directions
        assert replicas.reports == []
    assert "(no connection after 0.5 s) while a replica was stalled" in capsys.readouterr().err


@pytest.mark.parametrize("count", [2, 3])
def test_repeated_freezes_of_a_peer_before_its_transfer_cost_one_round_each(count, capsys):
    replicas = Replicas(count)
    transfers = replicas.average()
    for _ in range(3):
        replicas.freeze(1, after_s=LATENCY_S / 2)
        assert replicas.average() < transfers
        assert "(a transfer took over 1 s) while a replica was stalled" in capsys.readouterr().err
        assert replicas.average() == transfers
    assert replicas.reports == []


def test_a_transfer_that_hangs_without_a_freeze_ends_nccl_at_once(capsys):
    replicas = Replicas(2)
    replicas.transfer_s = 10 * TIMEOUT_S
    replicas.average()
    assert len(replicas.reports) == 2
    assert RETRY not in capsys.readouterr().err
    replicas.transfer_s = LATENCY_S
    assert replicas.average() == 0


def test_a_second_failure_in_a_row_ends_nccl_despite_a_freeze():
    replicas = Replicas(2)
    replicas.transfer_s = 10 * TIMEOUT_S
    for num_reports in (0, 2):
        replicas.freeze(1, after_s=0.1, seconds=TIMEOUT_S / 4)
        replicas.average()
        assert len(replicas.reports) == num_reports
    replicas.transfer_s = LATENCY_S
    assert replicas.average() == 0
