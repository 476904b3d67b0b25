"""Real jobs with parameter servers: equivalence to serverless training, staleness bounds and server failure."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from pipeline.checkpointing.directory import checkpoints, head_of
from tests.conftest import thorough
from tests.helpers.faulty_jobs import tiny_job
from tests.helpers.scripts.tiny_task import losses
from tests.integration.test_jobs import TINY, assert_close, final, heturun

pytestmark = pytest.mark.forkable

OPTIONS: dict[str, Any] = {
    "heartbeat_timeout": 60.0,
    "task": {"train_size": 96},
    "pipeline": "pipedream",
    "microbatches": None,
    "epochs": 1,
}


@thorough
@pytest.mark.parametrize("clip", [None, 0.5])
def test_synchronous_servers_are_an_all_reduce(tmp_path: Path, clip: float | None) -> None:
    """Uses two replicas, and three servers requested from the launcher."""
    more = {"launcher": "local", "batch_size": 4, "accumulate": 2, "clip_grad_norm": clip, **OPTIONS}
    served = heturun(
        tmp_path / "a", "2x2", checkpoint=str(tmp_path / "one"), servers=3, words=("--kvstore", "dist_sync"),
        kvstore="dist_sync", **more,
    )  # fmt: skip
    heturun(tmp_path / "b", "2x2", checkpoint=str(tmp_path / "two"), **more)
    assert "servers: 3 in the cluster run as parameter servers" in served
    # the norm is summed in another order
    assert_close(final(tmp_path / "one"), final(tmp_path / "two"), 1e-7 if clip else 0)


@pytest.mark.parametrize("name", ["dist_async", "hetpipe"])
@thorough
def test_one_pipeline_with_servers_trains_as_without(tmp_path: Path, name: str) -> None:
    """The launcher cannot see that servers are needed, so rank 0 starts one."""
    more = {"launcher": "local", **OPTIONS}
    heturun(tmp_path / "a", "2x1", checkpoint=str(tmp_path / "one"), sync=name, **more)
    heturun(tmp_path / "b", "2x1", checkpoint=str(tmp_path / "two"), **more)
    one = final(tmp_path / "one")
    two = final(tmp_path / "two")
    kept = {key: tensor for key, tensor in one.items() if key.startswith("model.")}
    assert_close(kept, {key: two[key] for key in kept}, 1e-6)


@thorough
def test_single_hetpipe_pipeline_equals_pipedream_bitwise_until_it_pulls(tmp_path: Path) -> None:
    """Uses D = 0 and a wave as long as the epoch."""
    more = {"launcher": "local", **OPTIONS, "disp_batches": 1}
    heturun(tmp_path / "a", "2x1", sync="hetpipe", staleness=0, wave=12, **more)
    heturun(tmp_path / "b", "2x1", **more)
    assert len(losses(tmp_path / "a")) == 12 and losses(tmp_path / "a") == losses(tmp_path / "b")


@thorough
def test_under_torchrun_rank_0_starts_a_server(tmp_path: Path) -> None:
    settings = {"placement": "1x2", "sync": "hetpipe", "checkpoint": str(tmp_path / "a"), "pipeline": "hetpipe"}
    values = {**settings, "microbatches": None}
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command += [str(TINY), str(tmp_path), json.dumps(values), "{}"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=150, cwd=tmp_path)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert final(tmp_path / "a")


@pytest.mark.parametrize(("overlap", "accumulate"), [(False, 1), (True, 1), (False, 2)])
@thorough
def test_staleness_reaches_but_never_exceeds_the_bound(tmp_path: Path, overlap: bool, accumulate: int) -> None:
    """A fast pipeline runs ahead of a slowed one."""
    more = {**OPTIONS, "pipeline": "hetpipe", "task": {"train_size": 320}, "hetero": "slow:pipeline=1,factor=5"}
    output = heturun(
        tmp_path, "2x2", launcher="local", servers=1, words=("--sync", "hetpipe"), staleness=1, check_staleness=True,
        overlap_sync=overlap, accumulate=accumulate, **more,
    )  # fmt: skip
    assert "waves of 2 updates, with a staleness of at most 4 updates per other pipeline" in output
    assert "the largest staleness was 4 updates from another pipeline; the bound is 4" in output


@thorough
def test_losing_the_only_server_ends_the_job_and_names_the_last_checkpoint(tmp_path: Path) -> None:
    saves = {"checkpoint": str(tmp_path / "ck"), "checkpoint_every": "1h"}
    with tiny_job(tmp_path, pipelines=2, sync="hetpipe", epoch_s=250.0, heartbeat_timeout=1.0, **saves) as job:
        job.wait_for_updates(30, within_s=60)  # a resume repeats the last few
        assert checkpoints(tmp_path / "ck") == []
        (server,) = job.running("pipeline.replicas.parameter_server.main")
        os.kill(server, signal.SIGKILL)
        status = job.finish(within_s=60)
        assert status != 0 and "the server (localhost) was ended by signal 9" in job.text(), job.text()
        assert f"no other server had a replica of its weights; last checkpoint: {tmp_path / 'ck'}" in job.text()
        assert "no other server has its weights" in job.text()  # the workers were told, and so had time to save
        assert not job.processes(), job.text()
        (saved,) = checkpoints(tmp_path / "ck")
        assert head_of(saved).step >= 20, job.text()
