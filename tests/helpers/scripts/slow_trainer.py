"""A healthy Trainer whose first rank outlasts $HETURUN_TIMEOUT in a callback, and again in `compute_metrics`."""

import os
import time

import torch
import transformers

import heturun

TIMEOUT_S = float(os.environ.get("HETURUN_TIMEOUT", 0))


def sleep_on_first_rank():
    if os.environ["RANK"] == "0":
        time.sleep(1.3 * TIMEOUT_S)


class Callback(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 2:
            sleep_on_first_rank()


def compute_metrics(found):
    sleep_on_first_rank()
    return {"samples": len(found.label_ids)}


def main():
    sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1, "intermediate_size": 8}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=8, **sizes))
    rows = [{"input_ids": torch.full((4,), number % 8), "labels": number % 2} for number in range(16)]
    args = transformers.TrainingArguments(
        "out", per_device_train_batch_size=2, max_steps=4, eval_strategy="epoch", save_strategy="no", report_to=[]
    )
    data = {"train_dataset": rows, "eval_dataset": rows}
    heturun.Trainer(model, args, **data, compute_metrics=compute_metrics, callbacks=[Callback()]).train()


if __name__ == "__main__":
    main()
