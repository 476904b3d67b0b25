"""`auto_find_batch_size`, `split_batches`, `logging_steps`, and the warning for untested versions."""

from types import SimpleNamespace

import pytest
import torch
import transformers
from torch.testing import assert_close

import heturun
from pipeline.core import tested_versions
from pipeline.errors import UserError

pytest.importorskip("accelerate")

from pipeline.hf_trainer import checks
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.unchanged_program import arguments, llama, rows


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class SmallDevice(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.train_batch_size > 6:
            raise torch.OutOfMemoryError("CUDA out of memory.")


def finding_trainer(kind):
    args = arguments("out", 8, auto_find_batch_size=True, save_strategy="steps", save_steps=1)
    return kind(llama(), args, train_dataset=rows(24), callbacks=[SmallDevice()])


def test_a_resume_keeps_the_batch_size_that_the_stock_class_has_found():
    stock = finding_trainer(transformers.Trainer)
    stock.train()
    assert stock.state.train_batch_size == 6
    resumed = finding_trainer(heturun.Trainer)
    resumed.train("out/checkpoint-1")
    assert_close(resumed.model.state_dict(), stock.model.state_dict())


def test_no_rank_starts_again_alone_when_it_runs_out_of_memory():
    with pytest.raises(UserError, match=r"step 1 needs more memory .* use more --microbatches"):
        finding_trainer(heturun.Trainer).train()


@pytest.mark.parametrize(
    ("batch_size", "in_training", "message"),
    [
        (4, True, r"^step 2 needs more memory than cpu .* use more --microbatches than 1,"),
        (1, True, r"^step 2 needs .* already has only one sample, so use gradient checkpointing"),
        (4, False, r"^the evaluation after step 1 needs .* lower per_device_eval_batch_size"),
    ],
)
def test_a_layer_that_runs_out_of_memory_gets_a_remedy_that_applies(batch_size, in_training, message):
    args = arguments("out", batch_size, auto_find_batch_size=True, eval_strategy="steps")
    trainer = heturun.Trainer(llama(), args, train_dataset=rows(24), eval_dataset=rows(4))

    def allocate_too_much(layer, _):
        if trainer.state.global_step == 1 and layer.training == in_training:
            torch.empty(2**60, dtype=torch.uint8)

    trainer.model.model.norm.register_forward_pre_hook(allocate_too_much)
    with pytest.raises(UserError, match=message):
        trainer.train()


def test_the_first_loss_is_printed_without_being_logged():
    def history_of(kind, logging_steps):
        args = arguments("out", 4, gradient_accumulation_steps=2, logging_steps=logging_steps)
        trainer = kind(llama(), args, train_dataset=rows(24))
        trainer.train()
        return {entry["step"]: entry["loss"] for entry in trainer.state.log_history if "loss" in entry}

    with logged_lines() as lines:
        assert history_of(heturun.Trainer, 3) == pytest.approx(history_of(transformers.Trainer, 3))
    printed = [float(line.removeprefix("step 1: loss ")) for line in lines if line.startswith("step ")]
    assert printed == pytest.approx([history_of(transformers.Trainer, 1)[1]], rel=1e-4)


def test_split_batches_divides_the_batch_among_the_pipelines():
    args = arguments("out", 8, accelerator_config={"split_batches": True})
    assert checks.options_of(args, SimpleNamespace(num_pipelines=2))["batch_size"] == 4
    assert sorted(checks.options_of(args, SimpleNamespace(num_pipelines=3))["batch_size"]) == [2, 3, 3]
    with pytest.raises(UserError, match="among 9 pipelines"):
        checks.options_of(args, SimpleNamespace(num_pipelines=9))


@pytest.mark.parametrize(("version", "count"), [("5.9.0", 1), ("5.27.0", 1), ("5.27.9", 0), ("5.100.0.dev0", 1)])
def test_an_untested_transformers_gets_one_warning(monkeypatch, version, count):
    warnings = []
    monkeypatch.setattr(tested_versions.logger, "warning", warnings.append)
    monkeypatch.setattr("pipeline.hf_trainer.trainer.transformers.__version__", version)
    for _ in range(2):
        heturun.Trainer(llama(), arguments("out", 8))
    assert [version in warning for warning in warnings] == [True] * count
