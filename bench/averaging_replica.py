"""One replica of `encryption.py`: it averages a vector as a job does, with the checkout that PYTHONPATH names.

It prints its addresses, reads those of all replicas, and then runs a round for each line of its input.
"""

import json
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import torch

from pipeline.core.peers import Group
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.sync.comm_ops import Average
from pipeline.sync.compression.rounded_weights import WeightRounding

KEY = b"a key for this benchmark"
MATRIX, VECTOR = 768 * 1536, 2048  # elements; they alternate in the weights, much as in BERT-base


def make_context(p2p: TcpCommunicator, hosts: str) -> CommContext:
    p2p.hosts = hosts
    local = {pipeline for pipeline, host in enumerate(hosts) if host == hosts[p2p.pipeline]} - {p2p.pipeline}
    carrier = SharedMemoryCarrier(p2p, "weights", local, report=sys.exit) if local else None
    groups: Any = SimpleNamespace(fenced=False)
    return CommContext(groups, p2p, MixStats(), 0, p2p.pipeline, carrier=carrier)


def rounding_of(codec: str | None, numel: int) -> WeightRounding | None:
    if codec is None:
        return None
    starts = range(0, numel, MATRIX + VECTOR)
    return WeightRounding(codec, [slice(start, min(numel, start + MATRIX)) for start in starts])


def main(pipeline: int, hosts: str, address: str, megabytes: int) -> None:
    torch.set_num_threads(1)
    x = torch.randn(megabytes * 250_000)
    with ExitStack() as stack:
        endpoints = [  # unencrypted, encrypted
            stack.enter_context(
                closing(TcpCommunicator(pipeline, KEY, address=address, timeout_s=120, encrypt=encrypt))
            )
            for encrypt in (False, True)
        ]
        contexts = [make_context(p2p, hosts) for p2p in endpoints]
        print(json.dumps([p2p.address for p2p in endpoints]), flush=True)
        for p2p, addresses in zip(endpoints, json.loads(input()), strict=True):
            p2p.set_peers(dict(enumerate(addresses)), {}, 0)
        for line in sys.stdin:
            encrypt, number, codec = json.loads(line)
            context = replace(contexts[encrypt], rounding=rounding_of(codec, len(x)))
            began = time.perf_counter()
            cpu_began = time.process_time()
            context.answer(Average(Group(number, tuple(range(len(hosts)))), x))
            print(json.dumps([time.perf_counter() - began, time.process_time() - cpu_began]), flush=True)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
