"""Parameter servers on a virtual clock: the real shard stores, each on a machine of its own."""

from pipeline.core.peers import Peer, server
from pipeline.replicas.parameter_server.shard_store import ShardStore, serve
from pipeline.simulation.events.engine import Machine
from pipeline.simulation.events.p2p import VirtualCommunicator, VirtualNetwork


def machine_of(number: int, incarnation: int = 0) -> str:
    """Return the name, and network address, of a server's machine."""
    return f"server{number}.i{incarnation}"


class VirtualServers:
    """A job's parameter servers.

    Attributes:
        stores: each server's shard store.
        addresses: where each server listens, or last did.
    """

    def __init__(self, links: VirtualNetwork, count: int, *, timeout_s: float) -> None:
        self._links = links
        self._timeout_s = timeout_s
        self.alive: dict[str, ShardStore] = {}  # the live servers' stores, by address
        self.stores = [ShardStore() for _ in range(count)]
        self._machines = [Machine("") for _ in range(count)]
        self.addresses: dict[Peer, str] = {}
        for number in range(count):
            self._start(number, 0)

    def _start(self, number: int, incarnation: int) -> None:
        store = ShardStore()
        machine = Machine(machine_of(number, incarnation))
        p2p = VirtualCommunicator(self._links, machine, server(number), machine.name, timeout_s=self._timeout_s)
        serve(p2p, store)
        self.stores[number] = store
        self._machines[number] = machine
        self.addresses[server(number)] = p2p.address
        self.alive[p2p.address] = store
