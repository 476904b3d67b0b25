"""A real LoRA job on two stages: two hosts ask to join, it stops, and a script with another base continues it."""

import signal
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from heturun.replan.host.state import SNAPSHOTS
from pipeline.cluster.snapshots.store import SnapshotStore
from tests.conftest import thorough
from tests.helpers.local_hosts import LIMIT_S, local_hosts, wait_until
from tests.releases import lora_script

pytestmark = [
    thorough,
    pytest.mark.forkable(transformers=True),
    pytest.mark.xdist_group("lora_hosts"),
]


@pytest.fixture(scope="module", params=["fit", "trainer"])
def job(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("lora_hosts")
    steps = folder / "steps.txt"
    steps.touch()
    (folder / "hold").touch()
    flags = "--placement 2x1 --microbatches 2 --snapshot-every 0.001s"
    with local_hosts(folder, [lora_script.__file__, request.param], HETURUN_ARGS=flags) as hosts:
        script = hosts.script
        first_launcher = hosts.launcher("first", "-w", "2")
        wait_until(lambda: str(lora_script.STOP) in steps.read_text() or first_launcher.process.poll() is not None)
        assert first_launcher.process.poll() is None, first_launcher.text()

        hosts.script = [*script, "other_alpha"]
        mistyped_host = hosts.join("mistyped")
        mistyped_host.wait_for("refused|joined the job")
        hosts.script = script
        guest = hosts.join("guest")
        guest.wait_for("joined the job")
        guest_store = SnapshotStore(hosts.states("guest")[0] / SNAPSHOTS)
        wait_until(lambda: {0, 1} in guest_store.inventory().values())

        first_launcher.process.terminate()
        first_launcher.wait_for("SIGTERM")
        (folder / "hold").unlink()
        first_launcher.ends_with(128 + signal.SIGTERM)
        guest.end()
        first_store = SnapshotStore(hosts.states("first")[0] / SNAPSHOTS)
        stored_by_writer = first_store.stored_frozen()
        tensor_lists = b"".join(path.read_bytes() for path in first_store.directory.glob("*/part-*.index"))

        hosts.script = [*script, "other_weights"]
        second_launcher = hosts.launcher("first", "-w", "2")
        second_launcher.process.wait(LIMIT_S)
        yield SimpleNamespace(
            kind=request.param,
            folder=folder,
            mistyped_host=mistyped_host,
            guest_store=guest_store,
            stored_by_writer=stored_by_writer,
            tensor_lists=tensor_lists,
            second_launcher=second_launcher,
        )


def test_a_host_with_another_lora_alpha_is_refused(job):
    job.mistyped_host.ends_with(2, "the model's results differ")


def test_the_snapshots_hold_no_frozen_weight_and_each_is_stored_once(job):
    assert b"lora_A" in job.tensor_lists
    assert not any(name in job.tensor_lists for name in (b"base_layer", b"wte", b"lm_head"))
    frozen = [weight for weight in lora_script.make_model().parameters() if not weight.requires_grad]
    assert len(job.stored_by_writer) == len(frozen)


def test_a_host_with_the_same_base_keeps_a_copy_of_the_snapshot_without_it(job):
    assert job.guest_store.built() == job.stored_by_writer
    assert job.guest_store.stored_frozen() == set()


def test_a_script_with_another_base_gets_the_job_s_and_reaches_the_adapter_of_a_plain_loop(job):
    job.second_launcher.ends_with(0)
    assert "this host's model differs from the job's in" in job.second_launcher.text()
    adapter = load_file(job.folder / "tuned/adapter_model.safetensors")
    assert_close(adapter, lora_script.plain_adapter(job.kind), rtol=0, atol=1e-5)
