"""A replica in its own process, for tests that kill and freeze it. It averages until a group breaks.

Reads one line, {"pipeline", "members", "size", "key"}, and prints its address; reads the addresses of all; prints
"averaging" after the first round.
"""

import json
import sys
from itertools import count

import torch

from pipeline.errors import GroupBroken
from pipeline.replicas.p2p.tcp import TcpCommunicator


def main() -> None:
    torch.set_num_threads(1)
    job = json.loads(sys.stdin.readline())
    p2p = TcpCommunicator(job["pipeline"], bytes.fromhex(job["key"]), timeout_s=60)
    print(p2p.address, flush=True)
    peers = {int(pipeline): address for pipeline, address in json.loads(sys.stdin.readline()).items()}
    p2p.set_peers(peers, dict.fromkeys(peers, 0), 0)
    x = torch.full((job["size"],), float(job["pipeline"]))
    try:
        for round in count():
            p2p.average(x, job["members"], round)
            if round == 0:
                print("averaging", flush=True)
    except GroupBroken:
        p2p.close()


if __name__ == "__main__":
    main()
