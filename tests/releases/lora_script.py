"""A user's script that trains LoRA on a tiny GPT-2 with tied weights, for make_fixtures.py and the tests of its files.

    python lora_script.py fit|trainer|trainer_with_dropout      heturun's flags go into HETURUN_ARGS

It appends each step to steps.txt, and exports the adapter to tuned/. It waits after step `STOP` while a file `hold`
exists. The stored jobs know its model, data and options, so these must not change. A further argument `other_alpha` or
`other_weights` makes it a command that differs from theirs.
"""

import sys
import time
from pathlib import Path

import torch
import transformers
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict

import heturun

STOP = 4
END = 12
BATCH_SIZE = 4
TOKENS = torch.randint(16, (7 * BATCH_SIZE, 6), generator=torch.Generator().manual_seed(1))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]


def make_model(dropout=0.0):
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "n_positions": 6, "n_embd": 8, "n_inner": 8, "n_layer": 2, "n_head": 2}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    config = transformers.GPT2Config(bos_token_id=0, eos_token_id=0, use_cache=False, **sizes, **dropouts)
    lora = LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=dropout, target_modules=["c_attn"], fan_in_fan_out=True)
    if "other_alpha" in sys.argv:
        lora.lora_alpha = 16
    model = get_peft_model(transformers.GPT2LMHeadModel(config), lora)
    # These values do not depend on how a version of transformers or peft initialises a model.
    generator = torch.Generator().manual_seed(3 if "other_weights" in sys.argv else 2)
    for _, parameter in sorted(model.named_parameters()):
        parameter.data.copy_(torch.randint(-32, 33, parameter.shape, generator=generator) / 64)
    return model


def make_optimizer(model):
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=0.02, eps=1e-4)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def plain_adapter(kind):
    """Return the adapter that a plain loop trains for "fit" or "trainer"."""
    # transformers' Trainer divides GPT-2's loss by all labels, although the first of each row is not predicted.
    scale = 5 / 6 if kind == "trainer" else 1
    model = make_model()
    optimizer, scheduler = make_optimizer(model)
    for tokens in (TOKENS.split(BATCH_SIZE) * 2)[:END]:
        optimizer.zero_grad()
        loss = scale * model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        scheduler.step()
    return get_peft_model_state_dict(model)


class Steps(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, **_):
        if state.is_world_process_zero:
            with open("steps.txt", "a") as file:
                print(state.global_step, file=file)
        while state.global_step == STOP and Path("hold").exists():
            time.sleep(0.05)


def fit():
    model = make_model()
    optimizer, scheduler = make_optimizer(model)
    result = heturun.fit(
        model,
        ROWS,
        val=ROWS[:BATCH_SIZE],
        sampler=range(len(ROWS)),
        optimizer=optimizer,
        scheduler=scheduler,
        callbacks=[Steps],
        batch_size=BATCH_SIZE,
        max_steps=END,
        eval_steps=1,
        device="cpu",
        argv=[],
    )
    result.export("tuned")


def train_with_trainer(dropout=0.0, checkpoint=None):
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH_SIZE,
        max_steps=END,
        max_grad_norm=0,
        train_sampling_strategy="random" if dropout else "sequential",
        eval_strategy="steps",
        logging_steps=1,
        save_steps=STOP if dropout else END,
        disable_tqdm=True,
        use_cpu=True,
    )
    model = make_model(dropout)
    trainer = heturun.Trainer(
        model,
        arguments,
        train_dataset=ROWS,
        eval_dataset=ROWS[:BATCH_SIZE],
        optimizers=make_optimizer(model),
        callbacks=[Steps],
    )
    trainer.train(checkpoint)
    trainer.save_model("tuned")


def main(kind, checkpoint=None):
    if kind == "fit":
        fit()
    elif kind == "trainer":
        train_with_trainer()
    else:
        train_with_trainer(dropout=0.1, checkpoint=checkpoint)


if __name__ == "__main__":
    main(sys.argv[1])
