"""The start-up check accepts stages that are right."""

import pytest
import torch
import transformers as hf

from pipeline.models.replay.cut import CutOptions, cut
from tests.conftest import thorough


@thorough(except_cases=["t5-False"])
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("kind", ["t5", "mt5", "longt5", "switch_transformers"])
def test_layers_that_pass_on_a_leaf_may_be_cut_anywhere(kind, reentrant):
    """With gradient checkpointing, the position bias of T5's cross-attention is a leaf that requires a gradient."""
    sizes = {"vocab_size": 40, "d_model": 16, "d_kv": 8, "d_ff": 32, "num_heads": 2}
    config = hf.AutoConfig.for_model(kind, **sizes, num_layers=3, num_decoder_layers=3, decoder_start_token_id=0)
    model = hf.AutoModelForSeq2SeqLM.from_config(config)
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    ids = torch.randint(3, 40, (2, 6))
    layered = cut(model, {"input_ids": ids, "labels": ids}, options=CutOptions(in_place=True))
    names = [block.name for block in layered.blocks]
    assert layered.check([0, names.index("decoder.block.2")]) == ""
    assert layered.check(range(len(names))) == ""
