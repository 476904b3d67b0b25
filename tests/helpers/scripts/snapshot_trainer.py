"""A Trainer that stalls in its fifth step until the file `FAST` exists: python snapshot_trainer.py OUTPUT_DIR."""

import sys
import time

import transformers

import heturun
from tests.helpers.scripts.replan_script import FAST, exists
from tests.helpers.scripts.trainer_scripts import llama, sequences, tokenizer

STEPS = 9


class Stall(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(f"made step {state.global_step}", flush=True)
        while state.global_step == 5 and not exists(FAST):
            time.sleep(0.05)


def make(kind, output_dir, callbacks=()):
    transformers.set_seed(0)
    values = {"per_device_train_batch_size": 4, "max_steps": STEPS, "learning_rate": 0.01, "adam_epsilon": 1e-4}
    return kind(
        model=llama(),
        args=transformers.TrainingArguments(output_dir, save_steps=3, disable_tqdm=True, use_cpu=True, **values),
        train_dataset=[{"input_ids": ids} for ids in sequences(24, 0)],
        data_collator=transformers.DataCollatorForLanguageModeling(tokenizer(), mlm=False),
        callbacks=list(callbacks),
    )


if __name__ == "__main__":
    make(heturun.Trainer, sys.argv[1], [Stall()]).train()
