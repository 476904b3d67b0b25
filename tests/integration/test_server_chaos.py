"""Seeded chaos tests with replicated parameter servers: each push is applied once despite kills and freezes.

HETURUN_CHAOS_S is the training time of each job on an idle machine (default 20), and
HETURUN_CHAOS_SEED seeds the faults. `make search` does the same to thousands of short simulated jobs.
"""

import json
import os
import re
import signal
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tests.conftest import search, thorough
from tests.helpers.faulty_jobs import HEARTBEAT_S, FaultyJob, check_final_average, check_state_transfers, tiny_job
from tests.integration.test_chaos import CALM_S, PATIENCE_S, SEED, SLOWER, Chaos

pytestmark = pytest.mark.forkable

LENGTH_S = float(os.environ.get("HETURUN_CHAOS_S", "20"))
EPOCH_S = 3.0  # a lost server rejoins at the end of an epoch
SERVERS = 3
MAX_UNLOGGED_PUSHES = 2  # pushes that a pipeline may have made but not logged before it was lost
SERVER = "pipeline.replicas.parameter_server.main"
SERVER_STATUS_PATTERN = r"coordinator: server (\d+) (was declared lost|has recovered all its shards)"


class ServerChaos(Chaos):
    """Also injects server faults, each once the previous victim has restored its copies."""

    struck = 0.0
    servers = 0  # number of servers killed or frozen

    def strike(self) -> None:
        if self.random.random() < 0.5 and self.servers_are_well():
            with suppress(ProcessLookupError):  # the job has ended
                self.strike_a_server()
        else:
            super().strike()

    def servers_are_well(self) -> bool:
        calm = time.time() > self.struck + HEARTBEAT_S + CALM_S  # long enough for a heartbeat timeout
        return calm and not lost_servers(self.job) and len(self.job.running(SERVER)) == SERVERS

    def strike_a_server(self) -> None:
        running = self.job.running(SERVER)
        if not running:
            return
        pid = self.random.choice(sorted(running))
        self.servers += 1
        if self.random.random() < 0.5:
            os.kill(pid, signal.SIGKILL)
        else:
            os.kill(pid, signal.SIGSTOP)
            self.goes_on(self.random.uniform(0.2, 2 * HEARTBEAT_S))
            os.kill(pid, signal.SIGCONT)
        self.struck = time.time()


def lost_servers(job: FaultyJob) -> frozenset[int]:
    last = dict(re.findall(SERVER_STATUS_PATTERN, job.text()))
    return frozenset(int(number) for number, what in last.items() if what == "was declared lost")


def acknowledged_pushes(job: FaultyJob) -> dict[tuple[int, int], int]:
    """Map (pipeline, generation) to the number of acknowledged pushes in its last event log entry."""
    known: defaultdict[tuple[int, int], int] = defaultdict(int)
    lives: dict[int, int] = {}
    before_healing = defaultdict(int)  # loading a state restarts the count
    for entry in job.entries():
        whose = entry.pipeline, lives.get(entry.pipeline, 0)
        if entry.event == "joined":
            lives[entry.pipeline] = entry.values["generation"]
        elif entry.event == "healed" and whose in known:
            before_healing[whose] = known[whose]
        elif "changes" in entry.values:
            known[whose] = before_healing[whose] + entry.values["changes"]
    return known


def ledgers(job: FaultyJob) -> dict[int, dict[int, dict[tuple[int, int], int]]]:
    """Return live server -> slice offset -> (pipeline, generation) -> number of pushes applied."""
    found: dict[int, dict[int, dict[tuple[int, int], int]]] = {}
    for path in (job.folder / "diary").glob("server*.jsonl"):
        for entry in map(json.loads, path.read_text().splitlines()):
            if entry["event"] == "ledger":
                slices = found[int(path.name[len("server")])] = defaultdict(dict)
                for _, start, pipeline, life, changes in entry["rows"]:
                    slices[start][pipeline, life] = changes
    return {number: slices for number, slices in found.items() if number not in lost_servers(job)}


@thorough
@search(except_cases=["hetpipe"])
@pytest.mark.timeout(SLOWER * LENGTH_S + 3 * PATIENCE_S)
@pytest.mark.parametrize("name", ["hetpipe", "dist_async", "dist_sync"])
def test_chaos_among_servers_loses_no_push_and_repeats_none(tmp_path: Path, name: str) -> None:
    epochs = max(2, round(LENGTH_S / EPOCH_S))
    options: dict[str, Any] = {"sync": name, "server_replicas": 2, "more": ("-s", str(SERVERS)), "restarts": 99}
    with tiny_job(tmp_path, pipelines=3, epochs=epochs, epoch_s=EPOCH_S, **options) as job:
        chaos = ServerChaos(job, SEED, length_s=LENGTH_S)
        job.wait_for_updates(3, within_s=PATIENCE_S)
        chaos.run()
        output = f"killed {chaos.killed}, frozen {chaos.frozen}, and {chaos.servers} servers\n{job.text()}"
        print(output)
        assert job.finish(within_s=1.0) == 0, output
        assert not job.processes(), output
        check_state_transfers(job)
        members = check_final_average(job, epochs - 1)[0][0].values["members"]
        known = acknowledged_pushes(job)
        found = ledgers(job)
        last = {(pipeline, max(life for other, life in known if other == pipeline)) for pipeline in members}
        assert set(found) == set(range(SERVERS)) - lost_servers(job), output
        for made in (made for slices in found.values() for made in slices.values()):
            for whose, changes in known.items():
                if whose in last:
                    assert made[whose] == changes, (whose, known, made, output)
                elif name != "dist_sync":  # dist_sync may discard a lost pipeline's gradients
                    assert changes <= made.get(whose, 0) <= changes + MAX_UNLOGGED_PUSHES, (whose, known, made, output)
