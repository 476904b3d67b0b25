"""A LoRA script for transformers' Trainer that knows nothing of heturun: `pooled_lora.py BASE`.

Training waits at the step that the file $LAST_STEP names.
"""

import os
import sys
import time
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

VOCABULARY = 20
TOKENS = torch.randint(3, VOCABULARY, (64, 5), generator=torch.Generator().manual_seed(1))


class Waiting(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            print(f"made step {state.global_step}.", flush=True)
        while state.global_step >= int(Path(os.environ["LAST_STEP"]).read_text() or 0):
            time.sleep(0.05)


def train(base, output_dir):
    set_seed(0)
    lora = LoraConfig(task_type="CAUSAL_LM", r=4, target_modules=["q_proj", "v_proj"])
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), lora)
    arguments = TrainingArguments(
        output_dir, per_device_train_batch_size=4, num_train_epochs=1, learning_rate=1e-3, save_steps=4, logging_steps=1
    )
    rows = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Waiting])
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    import tests.helpers.small_pc  # noqa: F401

    train(sys.argv[1], "tuned")
