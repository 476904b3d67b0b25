"""Two PCs behind NAT fine-tune a model that fits on neither, through a server that has no worker."""

import sys

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.conftest import thorough
from tests.helpers.nat_network import HOSTS
from tests.helpers.relayed_job import three_hosts

pytestmark = pytest.mark.forkable(transformers=True)


@thorough
def test_both_friends_get_the_stock_adapter_although_one_is_killed_and_returns(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    from tests.helpers.scripts import pooled_lora

    sizes = {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 8, "num_attention_heads": 4}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=pooled_lora.VOCABULARY, **sizes))
    with three_hosts(tmp_path, [pooled_lora.__file__]) as job:
        base = job.net.folder / "base"
        model.save_pretrained(base)
        (base / "model.safetensors").chmod(0o644)
        job.script.append(str(base))
        job.variables["PC_BYTES"] = str(int(0.8 * 4 * model.num_parameters()))
        job.allow(6)
        job.launch("--trainer", workers=0)
        job.join("w1", "--trainer", "--export", "received")
        job.launcher.wait_for("a shortfall of")
        job.join("w2", "--trainer", "--export", "received")
        job.launcher.wait_for(r"(?s)starting with layout 2x1.*made step 6\.")
        job.wait_for_copies(4)

        job.net.unplug("w2")
        job.guests["w2"].switch_off()
        job.launcher.wait_for("host w2 is lost; .* cannot fit the model")
        job.net.plug("w2")
        job.join("w2", "--trainer", "--export", "received")
        job.guests["w2"].wait_for("joined the job")
        job.allow(sys.maxsize)
        job.launcher.ends_with(0)
        for guest in job.guests.values():
            guest.ends_with(0, "the trained weights are in received")
        assert [job.net.stray_packets(host) for host in HOSTS] == [0, 0, 0]
        adapters = [load_file(job.net.private(host) / "received/adapter_model.safetensors") for host in job.guests]

        monkeypatch.setenv("LAST_STEP", job.variables["LAST_STEP"])
        pooled_lora.train(base, tmp_path / "stock")
    assert job.launcher.text().count("made step 1.") == 1
    assert "Traceback" not in job.launcher.text()
    for adapter in adapters:
        assert_close(adapter, load_file(tmp_path / "stock/adapter_model.safetensors"), rtol=0, atol=2e-5)
