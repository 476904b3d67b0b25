"""A parameter-server process: `python -m pipeline.replicas.parameter_server.main`, with the key in HETURUN_KEY.

If the synchroniser uses servers, heturun starts one for every server in the cluster file, and ends them after the
workers. Without heturun, rank 0 starts one on its host. Replicas connect over p2p TCP, as they do to each other;
those of this host push and pull through shared memory.
"""

import argparse
import os
import re
import sys
import threading
from functools import partial
from types import FrameType

import torch

from pipeline.cluster.launcher_client import LauncherClient
from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.cluster.secure.pending_connections import raise_file_limit
from pipeline.cluster.signals import HelperSignals
from pipeline.core.peers import server
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.parameter_server.shard_store import ShardStore, serve
from pipeline.replicas.parameter_server.shared_slots import serve_slots
from pipeline.report.event_log import EventLog
from pipeline.torch_internals import import_dynamo

TIMEOUT_S = 300.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--address", default=os.environ.get("HETURUN_ADDRESS") or "127.0.0.1", help="IP address to listen on"
    )
    parser.add_argument("--until-eof", action="store_true", help="exit once stdin is closed and no peer is connected")
    options = parser.parse_args()
    import_dynamo()  # the first optimiser would import it, and keep a request waiting for seconds
    raise_file_limit()
    keep_freed_memory()
    torch.set_num_threads(1)  # each connection already has its own thread
    name = os.environ.get("HETURUN_HELPER", "server")
    number = re.search(r"\d*$", name)
    assert number is not None
    timeout_s = float(os.environ.get("HETURUN_TIMEOUT") or TIMEOUT_S)
    p2p = TcpCommunicator(
        server(int(number[0] or 0)),
        bytes.fromhex(os.environ["HETURUN_KEY"]),
        address=options.address,
        timeout_s=timeout_s,
    )
    store = ShardStore()
    event_log = EventLog.named(f"{name}.i{os.environ.get('HETURUN_INCARNATION', '0')}")
    serve(p2p, store)
    serve_slots(p2p, store)
    ended = threading.Event()
    control = LauncherClient.from_environment(on_push=_end_on_signals(p2p, ended).on_push)
    if control is not None:
        control.on_lost = partial(_end_with_workers, p2p, ended)
        control.publish(name, p2p.address)
    else:
        print(f"{name} {p2p.address}", flush=True)
    if options.until_eof:
        sys.stdin.buffer.read()
        p2p.wait_until_unused()
    else:
        ended.wait()
    p2p.close()
    if event_log.open:
        event_log.note("ledger", rows=store.ledger())
    if control is not None:
        control.close()


def _end_with_workers(p2p: TcpCommunicator, ended: threading.Event) -> None:
    """Serve workers that have lost their launcher until they have saved."""
    p2p.wait_until_unused()
    ended.set()


def _end_on_signals(p2p: TcpCommunicator, ended: threading.Event) -> HelperSignals:
    """Exit on SIGTERM or SIGINT: cleanly if no worker is connected, and otherwise with a failure status."""

    def end(number: int, frame: FrameType | None) -> None:
        if p2p.is_used:
            os._exit(128 + number)  # threads may be in the middle of anything
        ended.set()

    return HelperSignals(end)


if __name__ == "__main__":
    main()
