"""Jobs with --replan on hosts that share no disk: lost and leaving hosts, truncated snapshots, final weights."""

import os
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from bench.fault_injection import ROOT
from bench.replan import BATCH, LIMIT_S, ReplanJob
from pipeline.checkpointing import dcp
from pipeline.cluster.snapshots import plan
from pipeline.cluster.snapshots.plan import SnapshotId
from pipeline.cluster.snapshots.store import SnapshotStore
from tests.conftest import thorough
from tests.helpers.deadlines import QUICK_HOST_LOSS, set_deadlines
from tests.helpers.netns import TwoHosts, two_hosts
from tests.helpers.plugins.forking.proxy import script_pid
from tests.helpers.scripts import replan_script
from tests.helpers.scripts.replan_script import FAST, FEWER_STEPS, GLOBAL_BATCH, plain_weights

pytestmark = [thorough, pytest.mark.forkable]
RESUMED = r"resumed from a snapshot after (\d+) updates"


@pytest.fixture(autouse=True)
def switch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FAST, str(tmp_path / FAST))
    monkeypatch.setenv(FEWER_STEPS, "120")


def stores(net: TwoHosts, *hosts: str) -> dict[str, SnapshotStore]:
    return {host: SnapshotStore(path) for host in hosts for path in net.private(host).glob("heturun.*/snapshots")}


def inventories(net: TwoHosts, *hosts: str) -> plan.Inventories:
    return {host: store.inventory() for host, store in stores(net, *hosts).items()}


def freeze_with_two_snapshots(job: ReplanJob, net: TwoHosts, *hosts: str) -> list[SnapshotId]:
    """Stop the workers once they have taken two snapshots; return the newest two when both have their copies."""
    before = max(plan.complete(inventories(net, *hosts)), default=SnapshotId(0, 0, 1))
    job.wait_until(lambda: sum(each > before for each in plan.safe(inventories(net, *hosts))) > 1, within_s=LIMIT_S)
    for pid in job.ranks().values():
        os.kill(script_pid(pid), signal.SIGSTOP)

    def settled() -> list[SnapshotId]:
        held = inventories(net, *hosts)
        return [] if plan.copies(held) else plan.complete(held)[:2]

    return job.wait_until(settled, within_s=LIMIT_S)


def truncate(net: TwoHosts, snapshot: SnapshotId, *hosts: str) -> None:
    for store in stores(net, *hosts).values():
        os.truncate(store.folder(snapshot) / "__0_0.safetensors", 100)


def kill_workers(job: ReplanJob) -> None:
    for pid in job.ranks().values():
        os.kill(pid, signal.SIGKILL)


def test_a_pipeline_survives_a_lost_host_truncated_snapshots_and_a_leaving_host(tmp_path: Path) -> None:
    with two_hosts("w2", private=True) as net:
        command = [replan_script.__file__, "--batch-size", str(GLOBAL_BATCH), "--microbatches", "12"]
        command += ["--pipeline", "1f1b", "--snapshot-every", "0.5s", "--out", str(net.local / "out")]
        with ReplanJob(tmp_path, command, [["w0"], ["w1"], ["w2"]], net=net, more=["--env", FEWER_STEPS]) as job:
            job.wait_for_training(0)
            newest, previous = freeze_with_two_snapshots(job, net, "w0", "w1", "w2")
            truncate(net, newest, "w0")  # w1 has the other copy of this part
            net.switch_off("w2")
            job.wait_for_training(1)
            assert job.numbers(RESUMED, 1) == [newest.step]
            assert newest.step - previous.step < 30  # an update takes 0.1 s at least

            newest, previous = freeze_with_two_snapshots(job, net, "w0", "w1")
            job.process.send_signal(signal.SIGSTOP)  # else the launcher might repair one copy from the other
            truncate(net, newest, "w0", "w1")
            job.process.send_signal(signal.SIGCONT)
            kill_workers(job)
            job.wait_for_training(2, 2)
            assert job.numbers(RESUMED, 2) == [previous.step]

            service = max(pid for pid, line in net.processes_in("w1").items() if "heturun.replan.host.service" in line)
            os.kill(service, signal.SIGTERM)
            job.wait_for_training(3)
            assert job.numbers(RESUMED, 3) == job.numbers(BATCH, 2)[-1:]  # nothing is repeated
            (tmp_path / FAST).touch()
            assert job.finish(within_s=3 * LIMIT_S) == 0, job.tail()
        assert not stores(net, "w0") and not net.wait_until_empty()
        found = dcp.read_weights(dcp.latest(net.private("w0") / "out/checkpoint"))
        expected = plain_weights()
    assert len(found) == len(expected) - 1  # the tied weight comes once
    torch.testing.assert_close(found, {name: expected[name] for name in found}, rtol=0, atol=1e-5)


def test_a_script_collects_its_checkpoint_and_export_on_the_chief_and_resumes_from_there(tmp_path: Path) -> None:
    with two_hosts(private=True) as net:
        command = [str(ROOT / "train_resnet.py"), "--model", "resnet20", "--dataset", "digits", "--batch-size", "8"]
        command += ["--local-sgd", "--snapshot-every", "0.2s", "--resume", "--checkpoint", str(net.local / "ck")]
        command += ["--export", str(net.local / "weights.safetensors"), "--validate-every", "0"]
        for steps in (10, 16):
            options = {"net": net, "node_options": {"w0": "", "w1": "chief: true"}}
            with ReplanJob(tmp_path, [*command, "--max-steps", str(steps)], [["w0", "w1"]], **options) as job:
                assert job.finish(within_s=2 * LIMIT_S) == 0, job.tail()  # includes the start of every process
            assert "the hosts do not share --checkpoint" in job.text() and not stores(net, "w0", "w1")
        assert job.numbers(RESUMED, 0)[0] == 10
        last = dcp.latest(net.private("w1") / "ck")
        assert last.name == "step-00000016" and not list(net.private("w0").glob("ck/*"))
        torch.testing.assert_close(load_file(net.private("w1") / "weights.safetensors"), dcp.read_weights(last))


@pytest.mark.forkable(transformers=True)
def test_a_trainer_survives_a_lost_host_with_the_weights_of_the_stock_class(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_deadlines(monkeypatch, **QUICK_HOST_LOSS)
    transformers = pytest.importorskip("transformers")
    from tests.helpers.scripts import snapshot_trainer

    stock = snapshot_trainer.make(transformers.Trainer, str(tmp_path / "stock"))
    stock.train()
    with two_hosts(private=True) as net:
        command = [snapshot_trainer.__file__, str(net.local / "out"), "--snapshot-every", "0.001s"]
        with ReplanJob(tmp_path, command, [["w0"], ["w1"]], net=net) as job:
            job.wait_for_text("made step 5")
            job.wait_until(
                lambda: any(each.step == 4 for each in plan.safe(inventories(net, "w0", "w1"))), within_s=LIMIT_S
            )
            net.switch_off("w1")
            job.wait_until(job.relaunches, within_s=LIMIT_S)
            (tmp_path / FAST).touch()
            assert job.finish(within_s=3 * LIMIT_S) == 0, job.tail()
        assert job.numbers(r"made step (\d+)", 1) == [5, 6, 7, 8, 9] and not stores(net, "w0")
        for step in (3, snapshot_trainer.STEPS):
            found = dcp.read_weights(dcp.latest(net.private("w0") / f"out/checkpoint-{step}/heturun"))
            expected = load_file(tmp_path / f"stock/checkpoint-{step}/model.safetensors")
            torch.testing.assert_close({name: found[name] for name in expected}, expected, rtol=0, atol=1e-4)
