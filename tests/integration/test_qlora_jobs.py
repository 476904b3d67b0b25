"""QLoRA on several stages and pipelines, from a model on the meta device."""

from __future__ import annotations

import sys

import peft
import pytest
import torch

from pipeline.checkpointing import dcp
from tests.conftest import ROOT, thorough
from tests.helpers.qlora_script import adapter, plain_training, pretrained, save_base, with_lora
from tests.integration.test_fit_jobs import heturun

pytestmark = [pytest.mark.forkable, thorough]
SCRIPT = (sys.executable, str(ROOT / "tests/helpers/qlora_script.py"))


def test_frozen_weights_are_neither_stored_nor_sent_and_the_result_is_whole(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_base(tie_word_embeddings=True)
    flags = "--placement 2x2 --partition 2,3 --batch-size 2 --microbatches 2 --local-sgd --local-steps 1"
    heturun("-w", "4", *SCRIPT, *flags.split(), "--epochs", "2", "--checkpoint", "saved", QUANTISATION="nf4")
    expected = dict(plain_training(with_lora(pretrained("nf4")), 2))  # averaging after every step equals all-reduce
    exported = peft.PeftModel.from_pretrained(pretrained("nf4"), "adapter").state_dict()
    torch.testing.assert_close(dict(exported), expected, rtol=0, atol=1e-5)
    del expected["base_model.model.lm_head.weight"]  # tied
    for weights in (torch.load("weights.pt"), dcp.read_weights(dcp.latest("saved"))):
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-5)
    stored = {name.removeprefix("model.") for name in dcp.read_shapes(dcp.latest("saved")) if name.startswith("model.")}
    ranks = [torch.load(f"rank-{rank}.pt") for rank in range(4)]
    sent = {name.removeprefix("model.") for rank in ranks for name in rank["sent"]}
    assert stored == sent & expected.keys() == adapter(expected).keys()
    assert any(name.startswith("base.") for name in sent), "no replica has copied another"
    assert [rank["scales held"] for rank in ranks] == [7] * 4
