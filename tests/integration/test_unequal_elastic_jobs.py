"""Elastic jobs whose pipelines differ in depth: against a plain PyTorch loop, across checkpoints, and with kills."""

import json
import sys
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.faulty_jobs import tiny_job
from tests.helpers.scripts import local_steps_script, unequal_script
from tests.helpers.scripts.local_steps_script import UPDATES, check, dispatched
from tests.integration.test_fit_jobs import heturun, in_empty_directory  # noqa: F401

pytestmark = pytest.mark.forkable

DILOCO = "--local-sgd --local-steps 3 --outer diloco"
WAIT_S = 120.0


def launch(name, workers, flags, **options):
    script = (sys.executable, local_steps_script.__file__, json.dumps({"name": name, "epochs": 2, **options}))
    return heturun("-w", str(workers), *script, *flags.split(), HETURUN_EVENT_LOG=str(Path(name).resolve()))


@thorough(except_cases=["1+3-*"])
@pytest.mark.parametrize(
    ("layout", "flags", "recurrence"),
    [
        ("1+3", "--preduce --no-overlap-sync", {"every": 1}),
        ("2+3 --partition 3,4/2,3,2", "--preduce --no-overlap-sync --no-shared-memory", {"every": 1}),
        ("2+3 --partition 3,4/2,3,2", DILOCO, {"every": 3, "diloco": True}),
    ],
)
def test_replicas_are_equal_and_follow_a_plain_loop(layout, flags, recurrence):
    workers = sum(map(int, layout[:3].split("+")))
    launch("run", workers, f"--placement {layout} --pipeline 1f1b {flags}")
    batches = dispatched("run")
    assert [len(each) for each in batches] == [2 * UPDATES] * 2
    check("run", workers, batches, **recurrence)


@thorough
def test_the_outer_optimiser_resumes_between_unequal_pipelines_and_a_rectangle():
    layouts = {"one": "1+3", "two": "2x2", "three": "1+3"}
    for epochs, (name, layout) in enumerate(layouts.items(), 1):
        flags = f"--placement {layout} --pipeline 1f1b {DILOCO} --checkpoint saved" + " --resume" * (epochs > 1)
        printed = launch(name, 4, flags, epochs=epochs)
        assert ("the synchroniser's anchor" in printed) == (epochs > 1) and "reinitialised" not in printed
    check("three", 4, dispatched(*layouts), every=3, diloco=True)


@thorough
@pytest.mark.parametrize("flags", ["--preduce --sync-momentum average --consensus-every 2", "--pipeline hetpipe"])
def test_buffers_and_a_frozen_tied_weight_end_equal(flags):
    norm = "--preduce" in flags  # a norm layer counts its batches, of which HetPipe's pipelines take unequal numbers
    launch("run", 4, f"--placement 1+3 {flags}", model={"norm": norm, "frozen": True}, microbatches=1)
    unequal_script.check("run", 4, None)


@thorough
def test_each_pipeline_is_killed_and_rejoins(tmp_path):
    options = {"local_sgd": True, "outer": "diloco", "momentum": 0.9, "partition": "8/3,3,2", "restarts": 2}
    with tiny_job(tmp_path, depths=(1, 3), epochs=1000, epoch_s=0.5, **options) as job:
        job.wait_for_updates(5, within_s=WAIT_S)
        for pipeline, depth in enumerate((1, 3)):
            killed = job.kill(pipeline)
            joined = job.wait_for("joined", depth, pipeline=pipeline, after=killed, within_s=WAIT_S)[-1].time
            job.wait_for_updates(5, after=joined, within_s=WAIT_S)
        segment = job.wait_for("averaged", pipeline=1, after=joined, within_s=WAIT_S)[0].values["segment"]

        def averages():
            found = [each.values for each in job.entries("averaged") if each.values["segment"] == segment]
            return found if len(found) == 6 else []

        found = job.wait_until(averages, within_s=WAIT_S, what="a final average of all")
        assert len({(each["section"], each["state"]) for each in found}) == 3
        given = {each.values["state"] for each in job.entries("gave", pipeline=0, after=killed)}
        taken = {each.values["state"] for each in job.entries("took", pipeline=1, after=killed)}
        assert len(taken) >= 3 and taken <= given  # weights, statistics and momenta of each section, bit for bit
