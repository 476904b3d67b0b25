"""A program for transformers' own Trainer, with the habits of scripts for torchrun. It does not import heturun.

    python unchanged_program.py --output DIR --per-device 8 --scenarios best_model,own_classes

Every rank writes what it has seen in a scenario to DIR/SCENARIO-RANK.pt.
"""

import argparse
import inspect
import os
import random
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, PartialState
from transformers.integrations import DVCLiveCallback
from transformers.trainer import Trainer

RANK = int(os.environ.get("RANK", 0))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", 1))
HEAD_START_S = 0.3  # of the other ranks, which would then miss a file if a barrier did not wait


@dataclass
class Arguments(transformers.TrainingArguments):
    """Checkpoints pickle it as a class of `__main__`."""

    weight: float = 2.0


def llama():
    transformers.set_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, initializer_range=0.2, **sizes))


def rows(count):
    draw = random.Random(count)
    sequences = [draw.choices(range(32), k=6) for _ in range(count)]
    return [{"input_ids": ids, "labels": ids} for ids in sequences]


def arguments(folder, batch_size, **more):
    values = {"max_steps": 3, "optim": "sgd", "learning_rate": 0.5, "logging_steps": 1, "save_strategy": "no"}
    return Arguments(
        str(folder), per_device_train_batch_size=batch_size, use_cpu=True, disable_tqdm=True, **values | more
    )


def train(trainer):
    trainer.train()
    trainer.save_model()
    return {"losses": [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]}


def barriers(folder, batch_size):
    """The main rank prepares files, which the others read after each kind of barrier."""

    def prepare(name, rank=RANK):
        if rank == 0:
            time.sleep(HEAD_START_S)
            (folder / name).touch()

    exists = []
    prepare("accelerator")
    Accelerator(cpu=True).wait_for_everyone()
    exists.append((folder / "accelerator").exists())
    with PartialState().local_main_process_first():
        prepare("state", rank=int(os.environ.get("LOCAL_RANK", 0)))  # every host has a local main rank
        exists.append((folder / "state").exists())
    with arguments(folder, batch_size).main_process_first(local=False):
        prepare("arguments")
        exists.append((folder / "arguments").exists())
    prepare("torch")
    if WORLD_SIZE > 1:
        dist.barrier()
    exists.append((folder / "torch").exists())
    return {"exists": exists}


def own_group(folder, batch_size):
    count = torch.ones(1)
    if WORLD_SIZE > 1:
        dist.init_process_group("gloo")
        dist.all_reduce(count)
    return {"mean": float(count) / WORLD_SIZE}


def best_model(folder, batch_size):
    """An adapter whose best checkpoint is not the last."""
    import peft

    if RANK == 0:
        llama().save_pretrained(folder)  # saving the adapter there must not remove it
    model = peft.get_peft_model(llama(), peft.LoraConfig(task_type="CAUSAL_LM"))
    every_step = {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 1, "save_steps": 1}
    best = {"load_best_model_at_end": True, "save_total_limit": 1, "metric_for_best_model": "score"}

    def score(_):
        return {"score": -abs(trainer.state.global_step - 2)}

    args = arguments(folder, batch_size, **every_step, **best)
    trainer = Trainer(model, args, train_dataset=rows(24), eval_dataset=rows(5), compute_metrics=score)
    seen = train(trainer)

    # A tracker builds a Trainer on the main rank alone. The ranks must still meet in the next scenario.
    DVCLiveCallback.on_train_end(Mock(_log_model=True), args, trainer.state, trainer.control, model=model)
    assert RANK != 0 or (folder / "best" / "adapter_model.safetensors").exists()
    best_step = int(trainer.state.best_model_checkpoint.rpartition("-")[2])
    return seen | {"best": best_step, "loss": trainer.evaluate()["eval_loss"]}


def own_classes(folder, batch_size):
    class Weighted(Trainer):
        def __init__(self, **named):
            Trainer.__init__(self, **named)

        def compute_loss(self, *more, **named):
            return self.args.weight * super().compute_loss(*more, **named)

    assert "train_dataset" in inspect.signature(Trainer).parameters
    args = arguments(folder, batch_size, ddp_backend="gloo" if WORLD_SIZE > 1 else None)
    trainer = Weighted(model=llama(), args=args, train_dataset=rows(24))
    assert isinstance(trainer, Weighted)
    return train(trainer)


def batch_options(folder, batch_size, callbacks=None):
    args = arguments(folder, 7, accelerator_config={"split_batches": True}, auto_find_batch_size=True)
    return train(transformers.Trainer(llama(), args, train_dataset=rows(24), callbacks=callbacks))


def changing_hosts(folder, batch_size):
    """As `batch_options`. A signal ends the first attempt after one step, and the next waits for the file `go`."""

    class Changes(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if RANK == 1 and state.global_step == 1:
                signal.raise_signal(signal.SIGUSR1)
            if state.global_step == 2:
                print("waiting for a host", flush=True)
                while not Path("go").exists():
                    time.sleep(0.05)

    return batch_options(folder, batch_size, callbacks=[Changes])


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--output", type=Path)
    parser.add_argument("--per-device", type=int, default=8)
    parser.add_argument("--scenarios")
    options = parser.parse_args()
    for scenario in options.scenarios.split(","):
        (options.output / scenario).mkdir(parents=True, exist_ok=True)
        result = globals()[scenario](options.output / scenario, options.per_device)
        torch.save(result, options.output / f"{scenario}-{RANK}.pt")
    if dist.is_initialized():
        dist.destroy_process_group()
