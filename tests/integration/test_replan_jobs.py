"""Jobs with --replan under real faults: lost workers and hosts, a slow stage, and a script that fails by itself."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from bench.fault_injection import FaultyJob
from bench.replan import BATCH, LIMIT_S, LISTEN, SPEED, ReplanJob, emulated, replicas_command
from tests.conftest import quick, thorough
from tests.helpers.deadlines import QUICK_HOST_LOSS, set_deadlines
from tests.helpers.heturun_jobs import HETURUN, ROOT, clean_environment, heturun
from tests.helpers.netns import two_hosts
from tests.helpers.replayed_jobs import largest_difference
from tests.helpers.scripts import replan_script
from tests.helpers.scripts.replan_script import FAST, FEWER_STEPS, GLOBAL_BATCH, RAISES, plain_weights

pytestmark = pytest.mark.forkable
HERE = "localhost"
WAIT_S = 40


def script(folder: Path, pipelines: int, *options: str) -> list[str]:
    sizes = ["--batch-size", str(GLOBAL_BATCH // pipelines), "--microbatches", str(12 // pipelines)]
    return [replan_script.__file__, *sizes, "--export", str(folder / "weights.safetensors"), *options]


@pytest.fixture(autouse=True)
def switches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (FAST, RAISES):
        monkeypatch.setenv(name, str(tmp_path / name))


def finish_like_a_plain_loop(job: ReplanJob) -> None:
    (job.folder / FAST).touch()
    assert job.finish(within_s=3 * LIMIT_S) == 0, job.tail()
    torch.testing.assert_close(load_file(job.folder / "weights.safetensors"), plain_weights(), rtol=0, atol=1e-5)


def top(job: ReplanJob, prefix: Sequence[str] = ()) -> str:
    argv = [*prefix, *HETURUN, "top", "--once"]
    environment = clean_environment(TMPDIR=str(job.folder / "tmp"))
    return subprocess.check_output([*argv, str(job.process.pid)], env=environment, text=True, timeout=60)


@quick
def test_workers_killed_while_training_and_during_the_relaunch_change_no_weight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FEWER_STEPS, "45")
    command = script(tmp_path, 1, "--checkpoint", "ck", "--checkpoint-every", "5")
    with ReplanJob(tmp_path, command, [[HERE]] * 2, more=["--log-dir", "logs"]) as job:
        job.wait_for_training(0, 13)
        first = job.ranks()
        os.kill(first[1], signal.SIGKILL)
        os.kill(job.wait_until(lambda: job.relaunches() and job.ranks().get(0), within_s=LIMIT_S), signal.SIGKILL)
        job.wait_for_training(2)
        shown = top(job)
        finish_like_a_plain_loop(job)
        assert not job.processes() and not list((tmp_path / "tmp").rglob("heturun*"))
    assert len(job.relaunches()) == 2
    assert all("SIGKILL" in line and "; layout " in line and line.endswith(" samples/s") for line in job.relaunches())
    assert job.numbers(BATCH, 2)[0] > 5
    assert "relaunched 2 times" in shown and job.relaunches()[1] in shown
    assert "heturun: the job was relaunched 2 times: rank 1" in job.text()
    assert re.search(r"the whole job has trained .* [23] attempts", (tmp_path / "out/summary.txt").read_text())
    assert "Batch [2]" in "".join(path.read_text() for path in (tmp_path / "logs").iterdir())


@thorough
def test_a_relaunch_on_two_hosts_keeps_the_compressed_all_reduce(tmp_path, monkeypatch):
    monkeypatch.setenv(FEWER_STEPS, "45")
    monkeypatch.setenv(replan_script.OTHER_WIDTH, "64")  # a narrower model would travel exactly
    flags = f"--pipeline dp --compressor int8 --batch-size {GLOBAL_BATCH // 3} --export {tmp_path}/weights.safetensors"
    command = [replan_script.__file__, *flags.split()]
    variables = ["--env", FEWER_STEPS, "--env", FAST, "--env", replan_script.OTHER_WIDTH]
    with two_hosts() as net, ReplanJob(tmp_path, command, [["w0", "w0", "w1"]], net=net, more=variables) as job:
        job.wait_for_training(0, 10)
        os.kill(job.ranks()[1], signal.SIGKILL)
        job.wait_for_training(1)
        (tmp_path / FAST).touch()
        assert job.finish(within_s=3 * LIMIT_S) == 0, job.tail()
    assert job.numbers(r"all-reduce sends int8 between (\d) hosts", 1) == [2], job.text()
    assert 1e-5 < largest_difference(load_file(tmp_path / "weights.safetensors"), plain_weights()) < 0.01


@thorough
def test_the_same_command_continues_from_the_snapshots_of_two_hosts(tmp_path, monkeypatch):
    monkeypatch.setenv(FEWER_STEPS, "70")
    command = script(tmp_path, 1, "--checkpoint", "ck", "--resume", "--snapshot-every", "1s")
    variables = ["--env", FEWER_STEPS, "--env", FAST]
    with two_hosts(private=True) as net:
        with ReplanJob(tmp_path, command, [["w0"], ["w1"]], net=net, more=variables) as first:
            first.wait_for_training(0, 20)
            for pid in [first.process.pid, *first.processes()]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        (recovery,) = tmp_path.glob("ck/step-*")  # of the first snapshot
        with ReplanJob(tmp_path, command, [["w0"], ["w1"]], net=net, more=variables) as second:
            finish_like_a_plain_loop(second)
    assert second.numbers(BATCH, 0)[0] > int(recovery.name.removeprefix("step-")) + 1, second.text()
    assert not (tmp_path / "ck/replan-job.json").exists()


@thorough
def test_a_failing_script_ends_the_job_after_its_restarts(tmp_path: Path) -> None:
    with ReplanJob(tmp_path, script(tmp_path, 1), [[HERE]], more=["--max-restarts", "1"]) as job:
        job.wait_for_training(0)
        (tmp_path / RAISES).touch()
        assert job.finish(within_s=LIMIT_S) != 0
        assert not job.processes()
    assert len(job.relaunches()) == 1 and "the script's own fault" in job.tail(4)


def test_a_stage_that_turns_slow_gets_fewer_blocks(tmp_path: Path) -> None:
    """A busy machine may slow down a stage too. So test_slow_spells.py counts the relaunches, on a virtual clock."""
    command = [*emulated(microbatches=12, ms=1.0), "--hetero", "window:stage=1,factor=3,start=3,stop=1e9"]
    with ReplanJob(tmp_path, command, [[HERE]] * 3, more=["--replan-after", "4"]) as job:
        job.wait_for_training(1)
        job.process.terminate()
        assert job.finish(within_s=LIMIT_S) == 128 + signal.SIGTERM, job.tail()
    assert "rank 1 " in job.relaunches()[0] and "layout 3x1" in job.relaunches()[0]
    before, after = (job.numbers(r"blocks per stage \d+,(\d+),", attempt)[0] for attempt in (0, 1))
    assert after < before  # by how many depends on measured times
    assert job.numbers(BATCH, 1)[0] == job.numbers(BATCH, 0)[-1] + 1


@thorough
def test_pauses_for_garbage_collection_cause_no_relaunch(tmp_path: Path) -> None:
    command = [*emulated(microbatches=12, ms=1.0), "--hetero", "gc"]
    with ReplanJob(tmp_path, command, [[HERE]] * 3, more=["--replan-after", "4"]) as job:
        job.wait_for_training(0, 30)  # at least three times the patience
        job.process.terminate()
        assert job.finish(within_s=LIMIT_S) == 128 + signal.SIGTERM, job.tail()
    assert not job.relaunches()


def replicas(batch_size: int, hetero: str, *flags: str) -> list[str]:
    """Return the command of emulated replicas, each with one pass of 0.12 s per update."""
    options = f"--emulate 40,80,0.01 --epochs 1 --max-steps 100000 --disp-batches 1 --batch-size {batch_size}"
    return [str(ROOT / "train_resnet.py"), *options.split(), "--hetero", hetero, *flags]


@thorough
def test_a_slow_replica_with_one_micro_batch_gets_fewer_samples(tmp_path: Path) -> None:
    command = replicas(100, "slow:pipeline=1,factor=9", "--pipeline", "1f1b", "--microbatches", "1")
    with ReplanJob(tmp_path, command, [[HERE] * 2], more=["--replan-after", "4"]) as job:
        job.wait_for_training(1, 5)
    fast, slow = map(int, re.search(r"batch sizes (\d+),(\d+)", job.relaunches()[0]).groups())
    assert fast + slow == 200 and fast > 4 * slow
    assert f"{fast},{slow}" in job.text().partition(job.relaunches()[0])[2]


SLOW_READS = {
    "in processes": "--loaders 2 --read-s 0.003 --loader-factor 6",
    "in the training process": "--read-s 0.001 --loader-factor 9",
    "under a Trainer": "--loaders 2 --read-s 0.003 --loader-factor 6 --with-trainer",
}


@thorough
@pytest.mark.parametrize("flags", SLOW_READS.values(), ids=SLOW_READS)
def test_a_replica_that_loads_slowly_gets_and_keeps_a_smaller_share(tmp_path: Path, flags: str) -> None:
    """Another load on the machine may change the best shares a little. test_slow_spells.py counts the relaunches."""
    if "--with-trainer" in flags:
        pytest.importorskip("transformers")
    command = replicas_command("--replicas", "2", *flags.split())
    with ReplanJob(tmp_path, command, [[HERE] * 2], more=["--replan-after", "4"]) as job:

        def has_trained_with_shares() -> bool:
            attempts = range(1, len(job.relaunches()) + 1)
            return any(len(job.numbers(SPEED, attempt)) >= 45 for attempt in attempts)  # three times the patience

        job.wait_until(has_trained_with_shares, within_s=2 * LIMIT_S, what="45 updates in a row with other shares")
    assert re.match(r"rank 1 .* loads its data slowly, and is \d\.\d times slower", job.relaunches()[0])
    for relaunch in job.relaunches():
        fast, slow = map(int, re.search(r"(?:micro-batches|batch sizes) (\d+),(\d+)", relaunch).groups())
        assert fast > 1.5 * slow, relaunch
    fast, slow = map(int, re.search(r"global batch 128 \((\d+),(\d+) on", job.text()).groups())
    assert fast > 1.5 * slow


@thorough
def test_without_replan_the_job_names_a_replica_that_loads_slowly(tmp_path: Path) -> None:
    command = replicas_command("--replicas", "2", *SLOW_READS["in the training process"].split())
    with FaultyJob(tmp_path, stages=1, pipelines=2, command=command) as job:
        job.wait_until(lambda: "a slow replica is the cause" in job.text(), within_s=2 * LIMIT_S)
    assert re.search(r"waits for its all-reduce \d+% .*: pipeline 1 on \S+ loads its data slowly", job.text())


@thorough
def test_a_replica_that_was_left_out_as_slow_is_taken_back(tmp_path: Path) -> None:
    command = replicas(2, "window:pipeline=1,factor=12,start=0,stop=15", "--pipeline", "dp")
    with ReplanJob(tmp_path, command, [[HERE] * 2], more=["--replan-after", "2"]) as job:
        job.wait_until(lambda: len(job.relaunches()) == 2, within_s=3 * LIMIT_S)  # about four pauses after the first
        job.wait_for_training(2)
    left_out, taken_back = job.relaunches()
    assert "times slower" in left_out and "layout 1x1" in left_out
    assert "may no longer be slow; layout 1x2" in taken_back


@thorough
def test_without_replan_the_job_names_the_replica_that_it_waits_for(tmp_path: Path) -> None:
    command = replicas(8, "slow:pipeline=1,factor=3", "--pipeline", "dp", "--placement", "1x2", "--max-steps", "130")
    done = heturun("-w", "2", sys.executable, *command, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    (line,) = [line for line in done.stderr.splitlines() if "--replan" in line]
    assert re.search(r"waits for its all-reduce \d+% of the time; a slow replica is the cause: rank 1 ", line)


@thorough
def test_a_host_is_switched_off_and_another_joins_and_the_weights_equal_a_plain_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    command = script(tmp_path, 2, "--pipeline", "1f1b", "--snapshot-every", "2s")
    rows = [["w0", "w0"], ["w0", "w1"]]
    with two_hosts("w2", private=True) as net, ReplanJob(tmp_path, command, rows, net=net, more=LISTEN) as job:
        job.wait_for_training(0, 15)
        net.switch_off("w1")
        job.wait_for_training(1)
        with job.joined(net, "w2", command, "-w", "3") as joined:
            job.wait_for_training(2, 3)
            finish_like_a_plain_loop(job)
            assert joined.wait(60) == 0
    lost, came = job.relaunches()
    assert lost.startswith("host w1 is lost; ") and came.startswith("host w2 joined; ")
    assert job.numbers(BATCH, 1)[0] > 1


@thorough
def test_an_elastic_job_waits_for_hosts_after_losing_its_coordinator_and_gives_up_in_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    command = [*emulated(microbatches=4), "--preduce", "--min-replicas", "2", "--checkpoint", str(tmp_path / "ck")]
    command += ["--checkpoint-every", "10"]
    options = {"node_options": {"w1": "servers: 1"}, "more": [*LISTEN, "--wait-for-hosts", str(WAIT_S)]}
    with two_hosts("w2") as net, ReplanJob(tmp_path, command, [["w0", "w1"]], net=net, **options) as job:
        job.wait_until(lambda: list(tmp_path.glob("ck/step-*")), within_s=LIMIT_S)
        net.switch_off("w1")
        job.wait_for_text(f"cannot fit --min-replicas 2 pipelines; waiting up to {WAIT_S} s for hosts")
        assert "waiting for hosts" in top(job, net.command("w0", []))
        with job.joined(net, "w2", command) as joined:
            job.wait_for_training(1, 3)
            joined.terminate()
            assert joined.wait(LIMIT_S) == 0
        assert job.finish(within_s=LIMIT_S) == 1
        assert not net.wait_until_empty()
    assert len(job.relaunches()) == 1 and job.numbers(BATCH, 1)[0] > 10 and job.numbers(SPEED, 1)
    assert (
        "host w2 leaves" in job.text()
        and f"no more hosts joined within --wait-for-hosts {WAIT_S}; last snapshot" in job.tail(3)
    )


@thorough
def test_an_elastic_job_trains_on_while_it_plans_and_then_takes_back_a_lost_pipeline(tmp_path: Path) -> None:
    with ReplanJob(tmp_path, [*emulated(microbatches=4), "--local-sgd"], [[HERE, HERE]]) as job:
        job.wait_for_training(0, 3)
        os.kill(job.ranks()[1], signal.SIGKILL)
        job.wait_for_training(1, 3)
    assert [line.partition(" on ")[0] for line in job.relaunches()] == ["pipeline 1 is lost; layout 1x2"]
    assert job.numbers(BATCH, 1)[0] >= job.numbers(BATCH, 0)[-1]
