"""Jobs of the tiny task under heturun, slowed to a step per `STEP_S`, for tests that kill and freeze their workers."""

import json
import sys
from pathlib import Path
from typing import Any

from tests.helpers.scripts.tiny_task import even_cut

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from bench.fault_injection import Entry as Entry  # noqa: E402
from bench.fault_injection import FaultyJob  # noqa: E402
from pipeline.core.options.flags import option  # noqa: E402
from pipeline.sync.registry import SWITCHES  # noqa: E402

PAUSE_S = 0.01  # before every forward and every backward
STEP_S = 2 * PAUSE_S
BATCH = 8
HEARTBEAT_S = 2.0
LAUNCHER_SETTINGS = ("sync", "server_replicas")  # settings that the launcher reads, too


def tiny_job(
    folder: Path,
    *,
    stages: int = 1,
    pipelines: int = 3,
    depths: tuple[int, ...] = (),
    epochs: int = 1,
    epoch_s: float = 5.0,
    faults: dict[int, str] | None = None,
    launcher: str = "auto",
    restarts: int = 0,
    more: tuple[str, ...] = (),
    **settings: Any,
) -> FaultyJob:
    """Return a job that lasts `epochs` * `epoch_s` seconds on an idle machine without faults.

    `faults` maps a pipeline to the point at which fault_script.py injects its fault.
    """
    steps = int(epoch_s / STEP_S)
    if depths:
        stages = max(depths)
        pipelines = len(depths)
        settings["placement"] = "+".join(map(str, depths))
    values = {
        "placement": f"{folder / 'layout.py'}:grid", "pipeline": "pipedream" if stages > 1 else "dp", "epochs": epochs,
        "microbatches": None, "batch_size": BATCH, "hetero": f"random:probability=1,seconds={PAUSE_S}",
        "heartbeat_timeout": HEARTBEAT_S, "learning_rate": 0.01, "warmup_epochs": 0.0, "disp_batches": 20,
        "partition": even_cut(stages), **settings,
    }  # fmt: skip
    task = {"train_size": steps * pipelines * BATCH, "batchnorm": True}
    program = [str(ROOT / "tests/helpers/scripts/tiny_task.py")]
    if faults is not None:
        program = [str(ROOT / "tests/helpers/scripts/fault_script.py"), json.dumps(faults)]
    command = [*program, str(folder), json.dumps(values), json.dumps(task)]
    command += [option(name) for name in SWITCHES if settings.get(name)]  # for the launcher to see
    command += [word for name in LAUNCHER_SETTINGS if name in settings for word in (option(name), str(settings[name]))]
    return FaultyJob(
        folder,
        stages=stages,
        pipelines=pipelines,
        depths=depths,
        command=command,
        launcher=launcher,
        restarts=restarts,
        more=more,
    )


def check_final_average(job: FaultyJob, segment: int) -> dict[int, list[Entry]]:
    """Return the entries of a segment's final average by stage, asserting that all replicas ended bit-identical."""
    found: dict[int, list[Entry]] = {stage: [] for stage in range(job.stages)}
    for entry in job.entries("averaged"):
        if entry.values["segment"] == segment:
            found[entry.stage].append(entry)
    for entries in found.values():
        assert entries, f"nobody averaged at the end of segment {segment}"
        assert len({entry.values["state"] for entry in entries}) == 1, entries
    return found


def check_state_transfers(job: FaultyJob) -> int:
    """Assert that each state that a joining replica loaded is exactly what its source sent. Return their number."""
    given = {(entry.pipeline, entry.stage, entry.values["state"]) for entry in job.entries("gave")}
    taken = job.entries("took")
    for entry in taken:
        assert (entry.values["giver"], entry.stage, entry.values["state"]) in given, entry
    return len(taken)
