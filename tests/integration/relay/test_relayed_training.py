"""Unprivileged hosts behind NAT train through one mapped port: their results, and what the network sees."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import ROOT, thorough
from tests.helpers.local_hosts import RESUMED
from tests.helpers.nat_network import HOSTS, INNER_PORT, NOBODY
from tests.helpers.netns import PacketCapture
from tests.helpers.relayed_job import script_of, three_hosts
from tests.helpers.scripts.relay_script import (
    ACTIVATION_MARKER,
    PROMPT,
    TOKENS,
    WEIGHT_MARKER,
    make_model,
    plain_training,
)

pytestmark = pytest.mark.forkable
shares_the_pipeline = pytest.mark.xdist_group("relayed_pipeline")


def captured(job, shape, *options, meanwhile=lambda: None, joins_with=()):
    """Run a job to its end; return its weights, and all packets on the launcher's link."""
    capture = PacketCapture(job.net)
    try:
        job.spread(shape, *options, joins_with=joins_with)
        meanwhile()
        weights = job.finish()
    finally:
        packets = capture.cut()
    assert len(packets) > 100_000
    if job.is_relayed:
        assert [job.net.stray_packets(host) for host in HOSTS] == [0, 0, 0]
    return weights, packets


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory):
    seen = SimpleNamespace()

    def look():
        seen.ports = {host: job.net.open_ports(host) for host in HOSTS}
        seen.users = {Path(f"/proc/{pid}").stat().st_uid for host in HOSTS for pid in job.workers(host)}
        files = [path for host in job.guests for path in job.net.private(host).glob("heturun.*/snapshots/*/*")]
        seen.copied_snapshots = b"".join(path.read_bytes() for path in files if path.is_file())

    with three_hosts(tmp_path_factory.mktemp("relay"), script_of("marked")) as job:
        seen.weights, seen.packets = captured(
            job, "stages", "--require-encryption", meanwhile=look, joins_with=["--export", "received"]
        )
        seen.received = [load_file(job.net.private(host) / "received/model.safetensors") for host in job.guests]
    return seen


@shares_the_pipeline
def test_a_relayed_pipeline_across_three_hosts_equals_a_plain_loop(pipeline):
    assert_close(pipeline.weights, plain_training("marked").state_dict(), rtol=0, atol=1e-6)
    assert_close(pipeline.received, [pipeline.weights] * 2, rtol=0, atol=0)


@shares_the_pipeline
def test_the_hosts_need_no_root_and_only_the_launcher_opens_a_port(pipeline):
    assert pipeline.users == {NOBODY}
    assert pipeline.ports == {"w0": {INNER_PORT}, "w1": set(), "w2": set()}


@shares_the_pipeline
def test_activations_and_snapshots_cross_encrypted(pipeline):
    assert pipeline.copied_snapshots.count(WEIGHT_MARKER) > 0
    assert pipeline.packets.count(WEIGHT_MARKER) == 0
    assert pipeline.packets.count(ACTIVATION_MARKER) == 0


@thorough
def test_without_the_relay_gloo_shows_the_activations(tmp_path):
    with three_hosts(tmp_path, script_of("marked"), behind_nat=False) as job:
        _, packets = captured(job, "stages")
    assert packets.count(ACTIVATION_MARKER) > 0


@thorough
@pytest.mark.parametrize("shape", ["stages", "replicas"])
@pytest.mark.parametrize(("kind", "options"), [("llama", []), ("trainer", ["--trainer"])], ids=["fit", "trainer"])
@pytest.mark.forkable(transformers=True)
def test_a_language_model_trains_exports_and_generates_as_in_a_plain_loop(tmp_path, kind, options, shape):
    with three_hosts(tmp_path, script_of(kind)) as job:
        weights, _ = captured(job, shape, *options)
    model = plain_training(kind).eval()
    assert_close(weights, model.state_dict(), rtol=0, atol=1e-6)
    assert job.launcher.text().count(f"generated {model.generate(**PROMPT).tolist()}") == len(HOSTS)


@thorough
def test_local_sgd_equals_its_direct_run_and_is_encrypted_despite_no_encryption(tmp_path):
    script = script_of("resting", "--local-sgd", "--local-steps", "2", "--no-encryption")
    with three_hosts(tmp_path, script) as job:
        weights, packets = captured(job, "replicas")
    with three_hosts(tmp_path, script, behind_nat=False) as job:
        direct_weights, direct_packets = captured(job, "replicas")
    assert_close(weights, direct_weights, rtol=0, atol=1e-6)
    assert (weights["head.weight"] - make_model("resting").head.weight).abs().max() > 1e-3
    assert direct_packets.count(WEIGHT_MARKER) > 0
    assert packets.count(WEIGHT_MARKER) == 0


@thorough
def test_partial_reduce_finishes_with_a_lower_loss(tmp_path):
    with three_hosts(tmp_path, script_of("marked", "--preduce")) as job:
        weights, packets = captured(job, "replicas")
    model = make_model("marked")
    first_loss = model(TOKENS, TOKENS)["loss"]
    model.load_state_dict(weights)
    assert model(TOKENS, TOKENS)["loss"] < first_loss - 0.1
    assert "relaunch 2" not in job.launcher.text()
    assert packets.count(WEIGHT_MARKER) == 0


@thorough
def test_a_built_in_script_continues_with_a_relayed_host(tmp_path):
    emulated = "--emulate 1,2,0.1 --emulate-blocks 12 --pipeline 1f1b --batch-size 12 --microbatches 12 --epochs 1"
    script = [str(ROOT / "train_resnet.py"), *emulated.split(), "--max-steps", "100000", "--disp-batches", "1"]
    with three_hosts(tmp_path, [*script, "--placement", "1x1"]) as job:
        job.launch()
        job.join("w1")
        first_batch = job.launcher.wait_for(r"(?s)relaunch 1: host w1 joined.*?Batch \[(\d+)\]")[1]
        assert int(first_batch) == int(job.launcher.wait_for(RESUMED)[1]) + 1
        assert len(job.workers("w1")) == 1
        assert [job.net.stray_packets(host) for host in HOSTS] == [0, 0, 0]
