"""QLoRA on several stages and pipelines, from a model on the meta device."""

import json
import sys
from pathlib import Path

import peft
import pytest
import torch

from pipeline.checkpointing import dcp
from tests.conftest import ROOT, thorough
from tests.helpers.scripts import finetune_script
from tests.helpers.scripts.qlora_script import adapter, plain_training, pretrained, save_base, with_lora
from tests.integration.test_fit_jobs import heturun

pytestmark = pytest.mark.forkable(transformers=True)
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/scripts/qlora_script.py"))


@thorough
def test_frozen_weights_are_neither_stored_nor_sent_and_the_result_is_whole(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_base(tie_word_embeddings=True)
    flags = "--placement 2x2 --partition 2,3 --batch-size 2 --microbatches 2 --local-sgd --local-steps 1"
    heturun("-w", "4", *SCRIPT, *flags.split(), "--epochs", "2", "--checkpoint", "saved", QUANTISATION="nf4")
    expected = dict(plain_training(with_lora(pretrained("nf4")), 2))  # averaging after every step equals all-reduce
    exported = peft.PeftModel.from_pretrained(pretrained("nf4"), "adapter").state_dict()
    torch.testing.assert_close(dict(exported), expected, rtol=0, atol=1e-5)
    torch.testing.assert_close(torch.load("weights.pt"), expected, rtol=0, atol=1e-5)
    del expected["base_model.model.lm_head.weight"]  # a checkpoint has a tied weight once
    torch.testing.assert_close(dcp.read_weights(dcp.latest("saved")), expected, rtol=0, atol=1e-5)
    stored = {name.removeprefix("model.") for name in dcp.read_shapes(dcp.latest("saved")) if name.startswith("model.")}
    ranks = [torch.load(f"rank-{rank}.pt") for rank in range(4)]
    sent = {name.removeprefix("model.") for rank in ranks for name in rank["sent"]}
    assert stored == sent & expected.keys() == adapter(expected).keys()
    assert any(name.startswith("base.") for name in sent), "no replica has copied another"
    assert [rank["scales held"] for rank in ranks] == [7] * 4


@thorough(except_cases=["-w 4-*"])
@pytest.mark.parametrize(
    ("launcher", "flags", "kills"),
    [
        ("-w 4", "--placement 1+3 --batch-size 4", ""),
        ("-w 2 --replan", "--placement 2x1 --batch-size 8 --snapshot-every 1s", "7"),
        ("-w 3 --replan", "--placement 1+2 --batch-size 4 --checkpoint saved --checkpoint-every 3", "5 10"),
    ],
)
def test_a_real_fine_tune_equals_a_plain_loop_on_unequal_pipelines_and_across_relaunches(
    tmp_path, monkeypatch, launcher, flags, kills
):
    monkeypatch.chdir(tmp_path)
    save_base(tie_word_embeddings=True, num_hidden_layers=3)
    command = [*launcher.split(), sys.executable, finetune_script.__file__, *flags.split()]
    heturun(*command, KILL_AT=kills)
    assert len(list(tmp_path.glob("killed-*"))) == len(kills.split())
    weights, metrics = finetune_script.plain_run()
    exported = peft.PeftModel.from_pretrained(pretrained("nf4"), "adapter").state_dict()
    torch.testing.assert_close(adapter(exported), weights, rtol=0, atol=1e-5)
    found = json.loads(Path("metrics.json").read_text())
    assert {name: found[name] for name in metrics} == pytest.approx(metrics, abs=1e-4)
