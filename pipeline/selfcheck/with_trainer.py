"""heturun's Trainer and `--trainer`, against the stock classes of transformers and TRL on the global batch."""

from collections.abc import Mapping
from typing import Any, ClassVar, override

import torch
from tokenizers import Tokenizer, models

from pipeline.api.unchanged import adapting_trainers
from pipeline.core.python_command import TRAINER_ENTRY
from pipeline.hf_trainer.trainer import Trainer
from pipeline.selfcheck.experiment import BATCH_SIZE, STEPS, Experiment, Outcome, trained_weights, updates_between
from pipeline.selfcheck.tiny_model import VOCABULARY_SIZE, four_bits, hf, language_model, token_rows, with_lora
from pipeline.unchanged.following import Follower
from pipeline.unchanged.script_barriers import restart_numbering


class Float32(Experiment):
    """AdamW with clipping. Compares the weights, the logged losses and an evaluation."""

    arguments: ClassVar[Mapping[str, Any]] = {}

    @override
    def reference(self) -> Outcome:
        return _train_and_evaluate(self._trainer(hf.Trainer, self.global_batch_size))

    @override
    def run(self) -> Outcome:
        return _train_and_evaluate(self._trainer(Trainer, BATCH_SIZE))

    def _trainer(self, trainer_class: Any, batch_size: int, **more_arguments: Any) -> Any:
        return trainer_class(
            language_model(self.num_stages),
            hf.TrainingArguments(**self._arguments(batch_size) | more_arguments),
            train_dataset=token_rows(STEPS * self.global_batch_size),
            eval_dataset=token_rows(self.global_batch_size),
        )

    def _arguments(self, batch_size: int) -> dict[str, Any]:
        return {
            "output_dir": "trainer",
            "per_device_train_batch_size": batch_size,
            "per_device_eval_batch_size": BATCH_SIZE,
            "max_steps": STEPS,
            "learning_rate": 0.01,
            "adam_epsilon": 0.01,  # a small epsilon would turn a tiny gradient's rounding error into a whole step
            "logging_steps": 1,
            "save_strategy": "no",
            "report_to": [],
            "disable_tqdm": True,
            "use_cpu": self.device.type == "cpu",
            **self.arguments,
        }


class MixedFp16(Float32):
    """Mixed precision with loss scaling."""

    arguments: ClassVar[Mapping[str, Any]] = {"fp16": True}


class MixedBf16(Float32):
    """Mixed precision with TF32, the default on Ampere; TF32 must not mislead the trials at start-up."""

    flags = f"{Experiment.flags} --tf32 on"
    arguments: ClassVar[Mapping[str, Any]] = {"bf16": True}


class Resume(Float32):
    """A new Trainer continues from a checkpoint in the middle, and must end like a Trainer that never stopped."""

    @override
    def run(self) -> Outcome:
        middle = STEPS // 2
        output_dir = self.host_directory / "resume"
        first = self._trainer(Trainer, BATCH_SIZE, output_dir=str(output_dir), save_strategy="steps", save_steps=middle)
        initial = trained_weights(first.model)
        first.train()
        first.end()

        second = self._trainer(Trainer, BATCH_SIZE)
        for parameter in second.model.parameters():
            parameter.detach().neg_()  # so that training from the start cannot pass
        second.train(resume_from_checkpoint=str(output_dir / f"checkpoint-{middle}"))
        return _evaluate(second, initial)


class QuantisedSft(Float32):
    """One QLoRA program for TRL runs as it is, and then as under `heturun --trainer`.

    It keeps the libraries' defaults, so on a GPU it runs the Hub's kernels and TRL's Triton loss, as a user's job does.
    """

    arguments: ClassVar[Mapping[str, Any]] = {"optim": "paged_adamw_8bit", "bf16": False, "learning_rate": 0.05}
    base = "sft-base"

    @override
    def reference(self) -> Outcome:
        self._save_base()
        return self._program(self.global_batch_size)

    @override
    def run(self) -> Outcome:
        self._save_base()
        restart_numbering()  # rank 0 alone has passed TRL's barriers, in the reference
        with adapting_trainers("the check", [], Follower(TRAINER_ENTRY)):
            return self._program(BATCH_SIZE)

    def _save_base(self) -> None:
        # bitsandbytes pages the state of tensors from 100,000 elements on, which adapters of rank 64 then have.
        language_model(self.num_stages, intermediate_size=1600).save_pretrained(self.base)

    def _program(self, batch_size: int) -> Outcome:
        from trl import SFTConfig, SFTTrainer

        options = {"quantization_config": four_bits(), "device_map": {"": self.device}}
        model = hf.AutoModelForCausalLM.from_pretrained(self.base, **options)
        trainer = SFTTrainer(
            with_lora(model, rank=64, targets=["down_proj"]),
            SFTConfig(**self._arguments(batch_size)),
            train_dataset=_unpadded_texts(STEPS * self.global_batch_size),
            eval_dataset=_unpadded_texts(self.global_batch_size),
            processing_class=_tokenizer(),
        )
        return _train_and_evaluate(trainer)


def _train_and_evaluate(trainer: Any) -> Outcome:
    initial = trained_weights(trainer.model)
    trainer.train()
    return _evaluate(trainer, initial)


def _evaluate(trainer: Any, initial: Mapping[str, torch.Tensor]) -> Outcome:
    """Return the outcome of a Trainer that has trained, and end its job."""
    updates = updates_between(initial, trained_weights(trainer.model))
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    eval_loss = trainer.evaluate()["eval_loss"]
    if isinstance(trainer, Trainer):
        trainer.end()
    return Outcome(updates, {"the logged loss": torch.tensor(losses), "the evaluation loss": torch.tensor(eval_loss)})


def _unpadded_texts(count: int) -> Any:
    from datasets import Dataset

    texts = [row["input_ids"][row["attention_mask"].bool()].tolist() for row in token_rows(count)]
    return Dataset.from_dict({"input_ids": texts})  # type: ignore[attr-defined]


def _tokenizer() -> Any:
    vocabulary = {str(token): token for token in range(VOCABULARY_SIZE)}
    words = Tokenizer(models.WordLevel(vocabulary, unk_token="0"))
    return hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", bos_token="1", eos_token="2")
