"""`heturun.Trainer` loads checkpoints whose weights transformers renames or peft computes, and ends its job."""

import random
from unittest.mock import patch

import pytest
import torch
import transformers
from torch.testing import assert_close

import heturun
from pipeline.errors import PeerLost
from pipeline.hf_trainer.job import TrainerJob
from pipeline.stepped.job import SteppedJob

pytest.importorskip("accelerate")

SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}


def vit():
    config = transformers.ViTConfig(image_size=4, patch_size=2, initializer_range=0.2, **SIZES)
    rows = [{"pixel_values": torch.randn(3, 4, 4), "labels": index % 2} for index in range(16)]
    return transformers.ViTForImageClassification(config), rows


def mixtral():
    config = transformers.MixtralConfig(vocab_size=16, num_key_value_heads=1, initializer_range=0.2, **SIZES)
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (16, 5))]
    return transformers.MixtralForCausalLM(config), rows


@pytest.mark.parametrize("build", [vit, mixtral])
def test_a_resumed_checkpoint_of_the_stock_class_ends_like_the_uninterrupted_run(tmp_path, monkeypatch, build):
    monkeypatch.chdir(tmp_path)

    def final_weights(trainer_class, output_dir, checkpoint=None):
        transformers.set_seed(0)
        model, rows = build()
        args = transformers.TrainingArguments(
            output_dir, max_steps=2, save_steps=1, optim="sgd", learning_rate=0.1, use_cpu=True, disable_tqdm=True
        )
        trainer_class(model, args, train_dataset=rows).train(checkpoint)
        return model.state_dict()

    uninterrupted = final_weights(transformers.Trainer, "stock")
    assert_close(final_weights(heturun.Trainer, "resumed", "stock/checkpoint-1"), uninterrupted)


class CountingStream(torch.utils.data.IterableDataset):
    """Seeds each shuffle with the number of its passes."""

    def __init__(self, rows):
        self.rows = rows
        self.passes = 0

    def __len__(self):
        return len(self.rows)

    def __iter__(self):
        self.passes += 1
        yield from random.Random(self.passes).sample(self.rows, len(self.rows))


def test_a_stream_that_counts_its_passes_is_resumed_in_the_order_of_the_uninterrupted_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def final_weights(trainer_class, output_dir, checkpoint=None):
        transformers.set_seed(0)
        model, rows = vit()
        args = transformers.TrainingArguments(
            output_dir, save_steps=5, optim="sgd", learning_rate=0.1, use_cpu=True, disable_tqdm=True
        )
        trainer_class(model, args, train_dataset=CountingStream(rows)).train(checkpoint)
        return model.state_dict()

    uninterrupted = final_weights(transformers.Trainer, "stock")
    assert_close(final_weights(heturun.Trainer, "resumed", "stock/checkpoint-5"), uninterrupted)


@pytest.mark.parametrize("method", ["PromptTuningConfig", "PromptEncoderConfig"])
def test_the_best_prompt_encoder_is_loaded_at_the_end(tmp_path, method):
    peft = pytest.importorskip("peft")
    transformers.set_seed(0)
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, initializer_range=0.2, **SIZES))
    options = {"encoder_hidden_size": 8} if method == "PromptEncoderConfig" else {}
    model = peft.get_peft_model(base, getattr(peft, method)(task_type="CAUSAL_LM", num_virtual_tokens=2, **options))
    rows = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (8, 5))]
    evaluated = []

    def encoder_weights():
        return torch.cat([weight.detach().flatten() for weight in model.prompt_encoder.parameters()])

    def falling_score(_):
        evaluated.append(encoder_weights())
        return {"score": -len(evaluated)}

    every_step = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 1}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "score"}
    args = transformers.TrainingArguments(str(tmp_path), max_steps=2, use_cpu=True, **every_step, **best)
    heturun.Trainer(model, args, train_dataset=rows, eval_dataset=rows, compute_metrics=falling_score).train()
    assert torch.equal(encoder_weights(), evaluated[0])
    assert not torch.equal(encoder_weights(), evaluated[1])


def test_end_does_not_fail_for_a_rank_that_is_still_uploading(tmp_path):
    model, rows = vit()
    args = transformers.TrainingArguments(str(tmp_path), max_steps=1, save_strategy="no", use_cpu=True)
    trainer = heturun.Trainer(model, args, train_dataset=rows)
    trainer.train()
    with patch.object(SteppedJob, "agree", side_effect=PeerLost("rank 0 has not come within --timeout")):
        trainer.end()
    assert TrainerJob.running().is_closed
