"""Push and pull speed of the parameter servers over rate-limited links (network namespaces, `tc tbf`).

    python bench/servers.py                                 all parts; about 4 minutes
    python bench/servers.py --parts link --rounds 9         selected parts
    python bench/servers.py --parts loopback --sizes-mb 10  needs no root

    loopback, link   push and pull against a full-duplex transfer of the same size between plain sockets
    shared           four servers against one, each behind a 100 Mbit/s link
    2bit             2-bit pushes against uncompressed ones, over 100 Mbit/s
    overlap          `--kvstore dist_sync` with communication overlapping computation against without, over
                     100 Mbit/s. The model has VGG-16's proportions (the last 3 of 16 layers hold 89 % of the weights);
                     its emulated device takes as long per iteration as the link takes to transfer the weights
    async            the same for `--kvstore dist_async`

The servers are real processes, each on its own emulated host. One worker with a 1 Gbit/s link talks to them over the
peer-to-peer TCP transport, as a synchroniser does. The two variants of a part are interleaved round by round. Times are
medians. "ratio" is the median of (baseline time / variant time) within a round; it is followed by its interquartile
range and by the ratio of the best times, which other load has disturbed least.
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
WORKER_LINK = "1gbit"
SLOW_LINK = "100mbit"
SLOW_BITS_S = 1e8
TIMEOUT_S = 60.0
LIMIT_S = 280.0  # for one part
THRESHOLD = 0.5  # of 2bit; a fifth of the pushed elements reach it


@dataclass(frozen=True, kw_only=True)
class Variant:
    """One kind of transfer: to `servers` servers, optionally compressed, with or without a pull.

    Attributes:
        servers: 0 sends the bytes to a plain socket instead.
        trains: run training iterations with this kvstore.
        overlaps: overlap their communication with computation.
    """

    name: str
    servers: int = 1
    compressor: str | None = None
    pulls: bool = True
    trains: str = ""
    overlaps: bool = False


@dataclass(frozen=True, kw_only=True)
class Part:
    """A baseline and a variant to compare; `link` is each server's link rate, or None for loopback."""

    variants: tuple[Variant, Variant]
    sizes_mb: tuple[float, ...]
    link: str | None

    @property
    def servers(self) -> int:
        return max(variant.servers for variant in self.variants)


RAW = Variant(name="raw, both ways at once", servers=0)
SERVED = Variant(name="push and pull")
PARTS: Mapping[str, Part] = {
    "loopback": Part(variants=(RAW, SERVED), sizes_mb=(1, 10, 100), link=None),
    "link": Part(variants=(RAW, SERVED), sizes_mb=(1, 10, 100), link="1gbit"),
    "shared": Part(
        variants=(Variant(name="one server"), Variant(name="four servers", servers=4)),
        sizes_mb=(10, 40),
        link=SLOW_LINK,
    ),
    "2bit": Part(
        variants=(
            Variant(name="push", pulls=False),
            Variant(name="2bit push", pulls=False, compressor=f"2bit:{THRESHOLD}"),
        ),
        sizes_mb=(10, 40),
        link=SLOW_LINK,
    ),
    **{
        name: Part(
            variants=(
                Variant(name="no overlap", trains=kvstore),
                Variant(name="overlapped", trains=kvstore, overlaps=True),
            ),
            sizes_mb=(5,),
            link=SLOW_LINK,
        )
        for name, kvstore in (("overlap", "dist_sync"), ("async", "dist_async"))
    },
}
ITERATIONS = 4  # timed together, so that the tail of the last pull matters little


# --- the table


@dataclass(frozen=True)
class Row:
    """The seconds of both variants in each round, for one part and size."""

    part: str
    size_mb: float
    first_s: Sequence[float]
    second_s: Sequence[float]

    @property
    def ratios(self) -> list[float]:
        return [first / second for first, second in zip(self.first_s, self.second_s, strict=True)]


def markdown(rows: Sequence[Row]) -> str:
    """Format the rows as a Markdown table."""
    lines = ["| part | MB | baseline | ms | variant | ms | ratio | interquartile range | ratio of best |"]
    lines += ["|---|---:|---|---:|---|---:|---:|---|---:|"]
    return "\n".join([*lines, *map(_line, rows)])


def _line(row: Row) -> str:
    part = PARTS[row.part]
    cells = [row.part, f"{row.size_mb:g}"]
    for variant, seconds in zip(part.variants, (row.first_s, row.second_s), strict=True):
        cells += [variant.name, f"{statistics.median(seconds) * 1e3:.1f}"]
    low, middle, high = statistics.quantiles(row.ratios, n=4, method="inclusive")
    cells += [f"**{middle:.2f}**", f"{low:.2f} to {high:.2f}", f"{min(row.first_s) / min(row.second_s):.2f}"]
    return f"| {' | '.join(cells)} |"


# --- the worker


class SingleReplicaGroups:
    """The `replicas.sync_driver.Groups` of a replica without peers."""

    live: tuple[int, ...] = (0,)
    fenced = False
    generations: Mapping[int, int] = {}
    lost_servers: frozenset[int] = frozenset()

    def unexpected(self, *_: Any) -> Any:
        raise AssertionError("a push needs no peers")

    clock = pushed = unexpected

    def ready(self, step: int, scope: str = "") -> Any:
        from concurrent.futures import Future

        from pipeline.core.peers import Group

        group: Future[Group] = Future()
        group.set_result(Group(step, self.live))
        return group


def work(part: Part, servers: Sequence[str], raw: str, rounds: int, sizes_mb: Sequence[float]) -> list[list[Any]]:
    """Return [size in MB, the baseline's seconds per round, the variant's] for each size."""
    import torch

    from pipeline.core.peers import server
    from pipeline.replicas.p2p.tcp import TcpCommunicator

    torch.set_num_threads(1)
    p2p = TcpCommunicator(0, bytes.fromhex(os.environ["HETURUN_KEY"]), timeout_s=TIMEOUT_S)
    p2p.set_peers({server(number): address for number, address in enumerate(servers)}, {}, 0)
    found = []
    for number, size_mb in enumerate(sizes_mb):
        x = torch.randn(int(size_mb * 1e6) // 4, generator=torch.Generator().manual_seed(number)) * 0.4
        places = range(2 * number, 2 * number + 2)  # one stage per variant, so that the servers keep them separate
        make = training if part.variants[0].trains else server_transfer
        transfers = [
            make(variant, x, p2p, at) if variant.servers else socket_transfer(x, raw)
            for variant, at in zip(part.variants, places, strict=True)
        ]
        for transfer in transfers:  # warm up connections and buffers
            transfer(), transfer()
        times = [[timed(transfer) for transfer in transfers] for _ in range(rounds)]
        found.append([size_mb, *map(list, zip(*times, strict=True))])
    p2p.close()
    return found


def timed(transfer: Callable[[], object]) -> float:
    begin = time.perf_counter()
    transfer()
    return time.perf_counter() - begin


def server_transfer(variant: Variant, x: Any, p2p: Any, stage: int) -> Callable[[], object]:
    """Return a function that pushes x, which the servers accumulate, and optionally pulls the sum."""
    from pipeline.replicas.parameter_server import sharding
    from pipeline.replicas.sync_driver import CommContext, MixStats, drive_generator
    from pipeline.sync.compression import make_compressor
    from pipeline.sync.parameter_server.client import ParameterServerClient

    comm_context = CommContext(SingleReplicaGroups(), p2p, MixStats(), stage, 0, shares=sharding.even(variant.servers))
    compressor = None if variant.compressor is None else make_compressor(variant.compressor, None)
    weights = ParameterServerClient(compressor=compressor, rules={"compressor": variant.compressor})
    weights.begin(())
    assert drive_generator(weights.start(x), comm_context) is not None, "the servers did not answer"

    def transfer() -> None:
        assert drive_generator(weights.add(x, factor=1e-3, reply=variant.pulls), comm_context) is not None

    return transfer


def training(variant: Variant, x: Any, p2p: Any, stage_number: int) -> Callable[[], object]:
    """Return a function that trains a model with about as many weights as x for some iterations."""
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

    seconds = x.nbytes * 8 / SLOW_BITS_S
    settings = Settings(kvstore=variant.trains)
    blocks = [BlockModule(at, f"{at}.", layer) for at, layer in enumerate(layers(x.numel(), seconds))]
    stage = Stage([Chunk(blocks)], make_optimizer_factory(settings), device=torch.device("cpu"))
    sync = make_synchroniser(settings)
    vector = StageVector(stage, gradients=sync.server_side_optimizer)
    sync.begin(vector.read(), vector.parts)
    comm_context = CommContext(SingleReplicaGroups(), p2p, MixStats(), stage_number, 0, shares=(1.0,))
    runner = ThreadRunner("exchanging gradients", longest_s=TIMEOUT_S)
    watching = partial(EarlyGradients, stage.weights, vector, late=frozenset(), background=runner)
    early = (lambda send: watching(send=send)) if variant.overlaps else None
    mixer = NoMixer()
    reducer = NoReducer()
    if sync.server_side_optimizer:
        kind = ReceivingMixer if variant.overlaps else Mixer
        mixer = kind(vector, sync, comm_context, guard=nullcontext(), background=runner, early=early)
    else:
        reducer = SynchroniserReducer(
            stage.weights, vector, sync, comm_context, mixer, early, runner if variant.overlaps else None
        )

    def transfer() -> None:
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

    return transfer


def socket_transfer(x: Any, address: str) -> Callable[[], object]:
    """Return a function that exchanges x's size in bytes with a `plain_peer`, in both directions at once."""
    from pipeline.cluster.secure.channel import split_address

    sock = socket.create_connection(split_address(address))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    mine = memoryview(x.numpy()).cast("B")
    theirs = memoryview(bytearray(x.nbytes))

    def transfer() -> None:
        sock.sendall(x.nbytes.to_bytes(8, "big"))
        send_and_receive(sock, mine, theirs)
        assert sock.recv(1) == b"!", "the peer did not receive everything"

    return transfer


def send_and_receive(sock: socket.socket, mine: memoryview, theirs: memoryview) -> None:
    """Send `mine` while receiving into `theirs`."""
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
    """Print the listening address, then serve connections until killed."""
    listener = socket.create_server((address, 0))
    print(f"raw {address}:{listener.getsockname()[1]}", flush=True)
    while True:
        sock, _ = listener.accept()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=serve_socket, args=(sock,), daemon=True).start()


def serve_socket(sock: socket.socket) -> None:
    head = bytearray(8)
    mine = bytearray()
    while True:
        try:
            fill(sock, memoryview(head))
        except (EOFError, OSError):
            return
        count = int.from_bytes(head, "big")
        if len(mine) != count:
            mine = bytearray(count)
            theirs = bytearray(count)
        send_and_receive(sock, memoryview(mine), memoryview(theirs))
        sock.sendall(b"!")


# --- processes


@contextmanager
def hosts_of(part: Part) -> Iterator[tuple[Host, list[Host]]]:
    """The worker's host and one for each server."""
    if part.link is None:
        yield Host(), [Host()] * part.servers
        return
    with network() as add_host:
        yield add_host(WORKER_LINK), [add_host(part.link) for _ in range(part.servers)]


def measure(name: str, rounds: int, sizes_mb: Sequence[float] | None) -> list[Row]:
    """Start the processes of one part and return the worker's measurements."""
    part = PARTS[name]
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "HETURUN_KEY": secrets.token_hex(32)}
    with hosts_of(part) as (worker, places), ExitStack() as running:

        def listening(host: Host, *argv: str) -> str:
            """Start a process and return the address that it prints."""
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
