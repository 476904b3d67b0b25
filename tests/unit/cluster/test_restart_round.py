"""Ranks agree on a fresh key prefix in a store that outlives torchrun's restarts."""

import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from torch.distributed import HashStore  # type: ignore[attr-defined]

from pipeline.cluster.world import agree_on_round
from pipeline.errors import PeerLost
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.helpers.ports import free_port


def attempt(store: HashStore, ranks: Sequence[int], timeout_s: float = 30.0) -> set[str]:
    with ThreadPoolExecutor(len(ranks)) as pool:
        return set(pool.map(lambda rank: agree_on_round(store, rank, 3, timeout_s=timeout_s, name=str), ranks))


def test_every_attempt_has_one_round_of_its_own_whatever_earlier_ones_left_behind() -> None:
    store = HashStore()
    (first,) = attempt(store, [0, 1, 2])
    with pytest.raises(PeerLost, match=r"\[1, 2\] have not joined after 0.05 s"):
        attempt(store, [0], 0.05)
    with pytest.raises(PeerLost, match=r"\[0\] has not joined after 0.05 s"):
        attempt(store, [1], 0.05)
    (second,) = attempt(store, [0, 1, 2])
    assert first != second


CRASHES_ONCE = """
import os, sys, time
from pathlib import Path
from pipeline.cluster.world import join_world
from pipeline.replicas.collectives import StaticCollectives
folder = Path(sys.argv[1])
restarted = (folder / "crashed").exists()
world = join_world("1x2", timeout_s=40, directory=folder)
others = StaticCollectives(world)
others.connect()
others.barrier()
if not restarted and world.rank == 1:
    (folder / "crashed").touch()
    os._exit(9)
if not restarted:
    time.sleep(60)  # its agent restarts it without counting a failure
(folder / f"count-{os.environ['TORCHELASTIC_RESTART_COUNT']}").touch()
others.barrier()
others.close()
"""


@thorough
@pytest.mark.integration
def test_two_torchrun_agents_with_different_restart_counts_meet_again(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(CRASHES_ONCE)
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--max-restarts=1", "--rdzv-backend=c10d"]
    command += [f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--local-addr=127.0.0.1", "script.py", str(tmp_path)]
    agents = [subprocess.Popen(command, cwd=tmp_path, env=clean_environment(PYTHONPATH=str(ROOT))) for _ in range(2)]
    try:
        assert [agent.wait(150) for agent in agents] == [0, 0]
    finally:
        for agent in agents:
            agent.terminate()
            agent.wait(40)
    assert sorted(path.name for path in tmp_path.glob("count-*")) == ["count-0", "count-1"]
