"""Start-up says which layers it cannot put on different stages, if they exceed a stage's share."""

import pytest
import torch
import transformers

import heturun
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario


@scenario("2x1")
@pytest.mark.parametrize("shared", [0, 6])
def test_the_layers_that_shared_keys_keep_on_one_stage_are_named(shared):
    sizes = {"vocab_size": 32, "vocab_size_per_layer_input": 32, "hidden_size": 16, "hidden_size_per_layer_input": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 8, "global_head_dim": 8}
    layers = {"num_hidden_layers": 8, "layer_types": ["sliding_attention", "full_attention"] * 4, "use_cache": False}
    config = transformers.Gemma4TextConfig(
        intermediate_size=64, num_kv_shared_layers=shared, **sizes, **heads, **layers
    )
    ids = torch.arange(48).view(4, 12) % 32
    with logged_lines() as lines:
        model = transformers.Gemma4ForCausalLM(config)
        heturun.fit(model, {"input_ids": ids, "labels": ids}, learning_rate=0.1, batch_size=4, pipeline="1f1b")
    warning = "must stay on one stage (model.layers.0 to model.layers.7 cannot be split apart, because"
    assert sum(warning in line for line in lines) == (shared > 0 and is_first_rank())
