"""How fast weights travel to servers and back, over links of their own (network namespaces, `tc tbf`).

    python bench/servers.py                                 all parts; about 4 minutes
    python bench/servers.py --parts link --rounds 9         only some
    python bench/servers.py --parts loopback --sizes-mb 10  needs no root

    loopback, link   push and pull against as many bytes sent both ways at once between two plain sockets
    shared           four servers against one, each behind a link of 100 Mbit/s
    2bit             pushes alone, made small, against whole ones, over 100 Mbit/s
    overlap          iterations of `--kvstore dist_sync` whose pushes and pulls go on beside the computing, against
                     those that wait for them, over 100 Mbit/s; of a model with the proportions of VGG-16, whose last
                     three of 16 layers have 89 % of the weights, on a device that needs as long for an iteration as
                     the link for the weights (the worker sleeps meanwhile)
    async            the same of `--kvstore dist_async`

The servers are real ones, in processes and on hosts of their own. A worker, whose link has 1 Gbit/s, talks to them as a
synchroniser does, over the mesh, and does nothing else. Both ways of a part take turns round after round; times are
medians, "x" is the median of (first time / second time) within a round, then come the middle half of these, and the
ratio of the best times of both, which other work on the machine has disturbed least.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.netns import Host, network, why_not

ROOT = Path(__file__).resolve().parent.parent
WORKER_LINK, SLOW_LINK, SLOW_BITS_S = "1gbit", "100mbit", 1e8
TIMEOUT_S = 60.0
LIMIT_S = 280.0  # for one part
THRESHOLD = 0.5  # of 2bit; a fifth of what is pushed reaches it


@dataclass(frozen=True, kw_only=True)
class Way:
    """Weights go to so many servers, small or whole, and come back or not; without servers, bytes to a plain socket.

    trains: iterations with this kvstore, whose messages may travel while it computes (`overlaps`).
    """

    name: str
    servers: int = 1
    compressor: str | None = None
    pulls: bool = True
    trains: str = ""
    overlaps: bool = False


@dataclass(frozen=True, kw_only=True)
class Part:
    """Two ways to be compared; `link` is that of each server, None: all is on one host."""

    ways: tuple[Way, Way]
    sizes_mb: tuple[float, ...]
    link: str | None
    target: float | None = None  # the second way is so many times as fast as the first

    @property
    def servers(self) -> int:
        return max(way.servers for way in self.ways)


RAW, SERVED = Way(name="raw, both ways at once", servers=0), Way(name="push and pull")
PARTS: Mapping[str, Part] = {
    "loopback": Part(ways=(RAW, SERVED), sizes_mb=(1, 10, 100), link=None),
    "link": Part(ways=(RAW, SERVED), sizes_mb=(1, 10, 100), link="1gbit", target=0.85),
    "shared": Part(
        ways=(Way(name="one server"), Way(name="four servers", servers=4)),
        sizes_mb=(10, 40),
        link=SLOW_LINK,
        target=3.5,
    ),
    "2bit": Part(
        ways=(Way(name="push", pulls=False), Way(name="2bit push", pulls=False, compressor=f"2bit:{THRESHOLD}")),
        sizes_mb=(10, 40),
        link=SLOW_LINK,
        target=8.0,
    ),
    **{
        name: Part(
            ways=(
                Way(name="push, pull and computing in turn", trains=kvstore),
                Way(name="at once", trains=kvstore, overlaps=True),
            ),
            sizes_mb=(5,),
            link=SLOW_LINK,
            target=1.25,
        )
        for name, kvstore in (("overlap", "dist_sync"), ("async", "dist_async"))
    },
}
ITERATIONS = 4  # that are timed together, so that what is left of the last pull counts little


# --- the table


@dataclass(frozen=True)
class Row:
    """A size of a part: seconds of both ways in every round."""

    part: str
    size_mb: float
    first_s: Sequence[float]
    second_s: Sequence[float]

    @property
    def ratios(self) -> list[float]:
        return [first / second for first, second in zip(self.first_s, self.second_s, strict=True)]


def markdown(rows: Sequence[Row]) -> str:
    """The table of the documentation."""
    lines = ["| part | MB | | ms | | ms | x | middle half | of the best | target |"]
    lines += ["|---|---:|---|---:|---|---:|---:|---|---:|---:|"]
    return "\n".join([*lines, *map(_line, rows)])


def _line(row: Row) -> str:
    part = PARTS[row.part]
    cells = [row.part, f"{row.size_mb:g}"]
    for way, seconds in zip(part.ways, (row.first_s, row.second_s), strict=True):
        cells += [way.name, f"{statistics.median(seconds) * 1e3:.1f}"]
    low, middle, high = statistics.quantiles(row.ratios, n=4, method="inclusive")
    cells += [f"**{middle:.2f}**", f"{low:.2f} to {high:.2f}", f"{min(row.first_s) / min(row.second_s):.2f}"]
    return f"| {' | '.join([*cells, '' if part.target is None else f'{part.target:g}'])} |"


# --- the worker


class Alone:
    """The groups of a replica that has no others: `replicas.conversation.Groups`."""

    live: tuple[int, ...] = (0,)
    fenced = False
    generations: Mapping[int, int] = {}
    lost_servers: frozenset[int] = frozenset()

    def nobody(self, *_: Any) -> Any:
        raise AssertionError("pushes meet nobody")

    clock = pushed = nobody

    def ready(self, step: int, scope: str = "") -> Any:
        from concurrent.futures import Future

        from pipeline.core.peers import Group

        group: Future[Group] = Future()
        group.set_result(Group(step, self.live))
        return group


def work(part: Part, servers: Sequence[str], raw: str, rounds: int, sizes_mb: Sequence[float]) -> list[list[Any]]:
    """[size in MB, seconds of the first way in every round, of the second] for every size."""
    import torch

    from pipeline.core.peers import server
    from pipeline.replicas.p2p.tcp import TcpCommunicator

    torch.set_num_threads(1)
    p2p = TcpCommunicator(0, bytes.fromhex(os.environ["HETURUN_KEY"]), timeout_s=TIMEOUT_S)
    p2p.set_peers({server(number): address for number, address in enumerate(servers)}, {}, 0)
    found = []
    for number, size_mb in enumerate(sizes_mb):
        x = torch.randn(int(size_mb * 1e6) // 4, generator=torch.Generator().manual_seed(number)) * 0.4
        places = range(2 * number, 2 * number + 2)  # a stage each, so that servers keep them apart
        make = training if part.ways[0].trains else served
        goes = [make(way, x, p2p, at) if way.servers else plain(x, raw) for way, at in zip(part.ways, places)]  # noqa: B905
        for go in goes:  # connections, and memory that is used again
            go(), go()
        times = [[timed(go) for go in goes] for _ in range(rounds)]
        found.append([size_mb, *map(list, zip(*times, strict=True))])
    p2p.close()
    return found


def timed(go: Callable[[], object]) -> float:
    begin = time.perf_counter()
    go()
    return time.perf_counter() - begin


def served(way: Way, x: Any, p2p: Any, stage: int) -> Callable[[], object]:
    """Pushes x, which the servers add to what they have, and may pull the sum."""
    from pipeline.replicas.parameter_server import sharding
    from pipeline.replicas.sync_driver import CommContext, MixStats, drive_generator
    from pipeline.sync.compression import make_compressor
    from pipeline.sync.parameter_server.client import ParameterServerClient

    comm_context = CommContext(Alone(), p2p, MixStats(), stage, 0, shares=sharding.even(way.servers))
    compressor = None if way.compressor is None else make_compressor(way.compressor, None)
    weights = ParameterServerClient(compressor=compressor, rules={"compressor": way.compressor})
    weights.begin(())
    assert drive_generator(weights.start(x), comm_context) is not None, "the servers did not answer"

    def go() -> None:
        assert drive_generator(weights.add(x, factor=1e-3, reply=way.pulls), comm_context) is not None

    return go


def training(way: Way, x: Any, p2p: Any, stage_number: int) -> Callable[[], object]:
    """Iterations of a model with about as many weights as x."""
    import torch

    from bench.emulated_vgg import layers
    from pipeline.replicas.background import ThreadRunner
    from pipeline.replicas.comm_overlap import EarlyGradients
    from pipeline.replicas.flat_params import StageVector
    from pipeline.replicas.mixers import Mixer, ReceivingMixer
    from pipeline.replicas.reducer import SynchroniserReducer
    from pipeline.replicas.sync_driver import CommContext, MixStats
    from pipeline.settings import Settings
    from pipeline.stage.executor import NoMixer, NoReducer
    from pipeline.stage.stage import BlockModule, Chunk, Stage
    from pipeline.sync import make_synchroniser
    from pipeline.train.lr.schedules import make_optimizer_factory

    seconds, settings = x.nbytes * 8 / SLOW_BITS_S, Settings(kvstore=way.trains)
    blocks = [BlockModule(at, f"{at}.", layer) for at, layer in enumerate(layers(x.numel(), seconds))]
    stage, sync = (
        Stage([Chunk(blocks)], make_optimizer_factory(settings), device=torch.device("cpu")),
        make_synchroniser(settings),
    )
    vector = StageVector(stage, gradients=sync.updates_elsewhere)
    sync.begin(vector.read(), vector.parts)
    comm_context = CommContext(Alone(), p2p, MixStats(), stage_number, 0, shares=(1.0,))
    beside = ThreadRunner("exchanging gradients", longest_s=TIMEOUT_S)
    watching = partial(EarlyGradients, stage.weights, vector, late=frozenset(), background=beside)
    early = (lambda send: watching(send=send)) if way.overlaps else None
    mixer, reducer = NoMixer(), NoReducer()
    if sync.updates_elsewhere:
        kind = ReceivingMixer if way.overlaps else Mixer
        mixer = kind(vector, sync, comm_context, guard=nullcontext(), background=beside, early=early)
    else:
        reducer = SynchroniserReducer(
            stage.weights, vector, sync, comm_context, mixer, early, beside if way.overlaps else None
        )

    def go() -> None:
        for iteration in range(ITERATIONS):
            (y,) = stage.forward(iteration, (torch.ones(1),))
            reducer.open()
            mixer.request(0.1)
            stage.backward(iteration, (torch.ones_like(y),))
            reducer.finish()
            stage.update(0.1)
            mixer.updated()
            mixer.wait()
            mixer.mix()
        stage.weights.reach()

    return go


def plain(x: Any, address: str) -> Callable[[], object]:
    """Sends as many bytes to a `plain_peer`, which sends as many meanwhile."""
    from pipeline.cluster.channel import split_address

    sock = socket.create_connection(split_address(address))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    mine, theirs = memoryview(x.numpy()).cast("B"), memoryview(bytearray(x.nbytes))

    def go() -> None:
        sock.sendall(x.nbytes.to_bytes(8, "big"))
        both_ways(sock, mine, theirs)
        assert sock.recv(1) == b"!", "the other end has not everything"

    return go


def both_ways(sock: socket.socket, mine: memoryview, theirs: memoryview) -> None:
    """Sends all of one while the other fills up."""
    sender = threading.Thread(target=sock.sendall, args=(mine,))
    sender.start()
    fill(sock, theirs)
    sender.join()


def fill(sock: socket.socket, view: memoryview) -> None:
    while len(view):
        count = sock.recv_into(view, 0, socket.MSG_WAITALL)
        if not count:
            raise EOFError
        view = view[count:]


def plain_peer(address: str) -> None:
    """Says where it listens, and answers connections one after another until it is killed."""
    listener = socket.create_server((address, 0))
    print(f"raw {address}:{listener.getsockname()[1]}", flush=True)
    while True:
        sock, _ = listener.accept()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=answer_plainly, args=(sock,), daemon=True).start()


def answer_plainly(sock: socket.socket) -> None:
    head, mine = bytearray(8), bytearray()
    while True:
        try:
            fill(sock, memoryview(head))
        except (EOFError, OSError):
            return
        count = int.from_bytes(head, "big")
        if len(mine) != count:
            mine, theirs = bytearray(count), bytearray(count)
        both_ways(sock, memoryview(mine), memoryview(theirs))
        sock.sendall(b"!")


# --- processes


@contextmanager
def hosts_of(part: Part) -> Iterator[tuple[Host, list[Host]]]:
    """The worker's host and one for each server."""
    if part.link is None:
        yield Host(), [Host()] * part.servers
        return
    with network() as cable:
        yield cable(WORKER_LINK), [cable(part.link) for _ in range(part.servers)]


def measure(name: str, rounds: int, sizes_mb: Sequence[float] | None) -> list[Row]:
    """All processes of a part, and what the worker found."""
    part = PARTS[name]
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "HETURUN_KEY": secrets.token_hex(32)}
    with hosts_of(part) as (worker, places), ExitStack() as running:

        def listening(host: Host, *argv: str) -> str:
            """Starts what says where it listens; there."""
            process = host.start([sys.executable, *argv, "--address", host.address], env=env, stdout=subprocess.PIPE)
            running.callback(process.wait)
            running.callback(process.kill)
            return str(process.stdout.readline().split()[1].decode())  # type: ignore[union-attr]

        servers = [listening(host, "-m", "pipeline.replicas.parameter_server.main") for host in places]
        raw = listening(places[0], __file__, "--plain-peer")
        job = [name, servers, raw, rounds, list(sizes_mb or part.sizes_mb)]
        process = worker.start(
            [sys.executable, __file__, "--worker", json.dumps(job)], env=env, stdout=subprocess.PIPE, text=True
        )
        running.callback(process.kill)
        output, _ = process.communicate(timeout=LIMIT_S)
        if process.returncode:
            raise SystemExit(f"the worker of {name} ended with status {process.returncode}")
    return [Row(name, *found) for found in json.loads(output)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--sizes-mb", type=float, nargs="+", help="message sizes (default: each part has its own)")
    parser.add_argument("--output", help="also write the table to this file")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--plain-peer", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--address", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.plain_peer:
        plain_peer(options.address)
    if options.worker:
        name, *job = json.loads(options.worker)
        print(json.dumps(work(PARTS[name], *job)))
        return
    reason = why_not() if any(PARTS[name].link for name in options.parts) else None
    if reason is not None:
        raise SystemExit(f"{reason}; --parts loopback needs none")
    table = markdown([row for name in options.parts for row in measure(name, options.rounds, options.sizes_mb)])
    print(table)
    if options.output:
        Path(options.output).write_text(table + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
