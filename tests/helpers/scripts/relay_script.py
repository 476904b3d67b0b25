"""A user's script for jobs with --relay, and the plain loop that it must equal.

    python relay_script.py KIND [heturun's flags]

marked    `fit`, on a model with markers in its weights and activations
resting   the same, but the first epoch's rate is 0, so that it does not matter at which of its steps hosts join
large     the same as `marked`, with 32 MB of further weights
llama     `fit`, on a tiny Llama, which then generates
trainer   the same with transformers' Trainer, for `heturun --trainer`

Training waits at the step that the file $LAST_STEP names.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

WEIGHT_MARKER = b"WGT?" * 8
ACTIVATION_MARKER = b"ACT?" * 8
WIDTH = 8  # the floats in a marker
VOCABULARY = 20
BATCH_SIZE = 6
EPOCHS = 2
STEPS_PER_EPOCH = 16
TOKENS = torch.randint(3, VOCABULARY, (STEPS_PER_EPOCH * BATCH_SIZE, 5), generator=torch.Generator().manual_seed(1))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
PROMPT = {"input_ids": TOKENS[:1], "max_new_tokens": 4, "do_sample": False}


def as_floats(marker):
    return torch.frombuffer(bytearray(marker), dtype=torch.float32)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        hidden = x[..., :WIDTH] + self.linear(x).tanh()
        return torch.cat([hidden, as_floats(ACTIVATION_MARKER).expand_as(hidden)], dim=-1)


class Marked(nn.Module):
    def __init__(self, rows):
        super().__init__()
        self.embedding = nn.Embedding(rows, 2 * WIDTH)
        self.embedding.weight.data[0, :WIDTH] = as_floats(WEIGHT_MARKER)  # no sample has token 0
        self.blocks = nn.Sequential(*(Block() for _ in range(4)))
        self.head = nn.Linear(2 * WIDTH, VOCABULARY)

    def forward(self, input_ids, labels):
        logits = self.head(self.blocks(self.embedding(input_ids)))
        return {"loss": F.cross_entropy(logits.flatten(0, 1), labels.flatten())}


def make_model(kind):
    if kind in ("llama", "trainer"):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2}
        torch.manual_seed(0)
        return LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, initializer_range=0.1, **sizes))
    torch.manual_seed(0)
    return Marked(500_000 if kind == "large" else VOCABULARY)


def make_optimizer(model, kind):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    first_step = STEPS_PER_EPOCH if kind == "resting" else 0
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.95**step * (step >= first_step))


def plain_training(kind):
    model = make_model(kind)
    optimizer, scheduler = make_optimizer(model, kind)
    for tokens in TOKENS.split(BATCH_SIZE) * EPOCHS:
        optimizer.zero_grad()
        model(input_ids=tokens, labels=tokens)["loss"].backward()
        optimizer.step()
        scheduler.step()
    return model


class Waiting:
    def on_log(self, args, state, control, **_):
        if state.is_world_process_zero:
            print(f"made step {state.global_step}.", flush=True)
        while state.global_step >= int(Path(os.environ["LAST_STEP"]).read_text() or 0):
            time.sleep(0.05)


def fit(model, kind):
    import heturun

    optimizer, scheduler = make_optimizer(model, kind)
    result = heturun.fit(
        model,
        ROWS,
        sampler=range(len(ROWS)),
        optimizer=optimizer,
        scheduler=scheduler,
        callbacks=[Waiting],
        batch_size=BATCH_SIZE,
        epochs=EPOCHS,
        disp_batches=1,
    )
    result.export("tuned" if kind == "llama" else "tuned/model.safetensors")
    if kind == "llama":
        print("generated", result.generate(**PROMPT).tolist(), flush=True)


def train_with_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class WaitingCallback(Waiting, TrainerCallback):
        pass

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH_SIZE,
        num_train_epochs=EPOCHS,
        max_grad_norm=0,
        train_sampling_strategy="sequential",
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    optimizers = make_optimizer(model, "trainer")
    trainer = Trainer(model, arguments, train_dataset=ROWS, optimizers=optimizers, callbacks=[WaitingCallback])
    trainer.train()
    trainer.save_model("tuned")
    print("generated", model.eval().generate(**PROMPT).tolist(), flush=True)


if __name__ == "__main__":
    kind = sys.argv.pop(1)
    if kind == "trainer":
        train_with_trainer(make_model(kind))
    else:
        fit(make_model(kind), kind)
