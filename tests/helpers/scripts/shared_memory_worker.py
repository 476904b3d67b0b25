"""Pipeline 1 of two, which stops itself with SIGSTOP in its second round: `python -m ... KEY ADDRESS writing|reading`.

It prints its address, averages ones with pipeline 0 twice, and prints how the second round ended.
"""

import json
import signal
import sys
from typing import Any
from unittest import mock

import torch

from pipeline.errors import GroupBroken
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.shm import carrier as carrier_module
from pipeline.replicas.shm import outbox as outbox_module

SIZE = 20_001


def main() -> None:
    key, address, where = sys.argv[1:]
    p2p = TcpCommunicator(1, bytes.fromhex(key), timeout_s=60)
    p2p.set_peers({0: address, 1: p2p.address}, {0: 0, 1: 0}, 0)
    carrier = carrier_module.SharedMemoryCarrier(p2p, "x", {0}, report=sys.exit)
    print(p2p.address, flush=True)
    weights = torch.ones(SIZE)
    broken = False
    carrier.average(weights, (0, 1), 0)
    module, name = {"writing": (outbox_module, "copy_pieces"), "reading": (carrier_module, "mean_of")}[where]
    original = getattr(module, name)

    def stopping(*values: Any) -> Any:
        signal.raise_signal(signal.SIGSTOP)
        return original(*values)

    with mock.patch.object(module, name, stopping):
        try:
            weights = carrier.average(weights, (0, 1), 1)
        except GroupBroken:
            broken = True
    print(json.dumps({"broken": broken, "weights": weights.unique().tolist()}))


if __name__ == "__main__":
    main()
