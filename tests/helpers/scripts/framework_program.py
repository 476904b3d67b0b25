"""A program with the habits of the frameworks that are built on Trainer. It does not import heturun.

    python framework_program.py DIR SCENARIO,SCENARIO

Every rank writes what it has seen in a scenario to DIR/SCENARIO-RANK.pt.
"""

import copy
import os
import sys
import time
from collections import defaultdict
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F

RANK = int(os.environ.get("RANK", 0))
WORLD_SIZE = int(os.environ.get("WORLD_SIZE", 1))
HEAD_START_S = 0.3  # of the other ranks, which would then miss a file if a barrier did not wait
FEATURES = torch.randn(16, 6, generator=torch.Generator().manual_seed(0))
ROWS = [{"x": x, "labels": torch.tensor(index % 3)} for index, x in enumerate(FEATURES)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 3))

    def forward(self, x, labels):
        logits = self.layers(x)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def build(kind, folder, callbacks=None, collator=None, **more):
    values = {"optim": "sgd", "learning_rate": 0.1, "num_train_epochs": 2, "logging_steps": 1, "save_strategy": "no"}
    values |= {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2 // WORLD_SIZE}
    args = transformers.TrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, **values | more)
    return kind(Net(), args, collator, train_dataset=ROWS, eval_dataset=ROWS[:4], callbacks=callbacks)


def results(trainer, *names):
    """Train, and return the weights and these values of the log."""
    trainer.train()
    history = trainer.state.log_history
    logged = {name: [entry[name] for entry in history if name in entry] for name in ("loss", *names)}
    return {"weights": trainer.model.state_dict(), **logged}


def asks_for_its_world(folder):
    """A sampler and a loss ask torch.distributed. Then rank 0 saves, a guarded barrier follows, and all read."""

    class OwnShare(torch.utils.data.Sampler):
        def __len__(self):
            return len(ROWS)

        def __iter__(self):
            try:
                return iter(range(dist.get_rank(), len(ROWS), dist.get_world_size()))
            except ValueError:
                return iter(range(len(ROWS)))

    class Asking(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return OwnShare()

        def compute_loss(self, *more, **named):
            if dist.is_initialized():
                dist.all_reduce(torch.ones(()))
            return super().compute_loss(*more, **named)

        def evaluate(self, *more, **named):
            return super().evaluate(*more, **named) | {"has_group": dist.is_initialized()}

    trainer = build(Asking, folder)
    seen = results(trainer)
    assert not trainer.evaluate()["has_group"]
    if RANK == 0:
        time.sleep(HEAD_START_S)
        trainer.save_model()
    if dist.is_initialized():
        dist.barrier()
    return seen | {"saved": load_file(folder / "model.safetensors")}


def records_metrics(folder):
    """The loss stores values for `log` in the trainer and in its state, and logs others itself."""

    class Recording(transformers.Trainer):
        def __init__(self, *more, **named):
            super().__init__(*more, **named)
            self.stored = defaultdict(list)
            self.samples = 0

        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            self.samples += len(inputs["x"])
            outputs = model(**inputs)
            if not hasattr(self.state, "counts"):
                self.state.counts = {"rows": 0}
            self.state.counts["rows"] += len(inputs["x"])
            self.stored["size"].append(outputs["logits"].abs().mean().item())
            self.log({"inner": outputs["loss"].item()})
            return outputs["loss"]

        def log(self, logs, start_time=None):
            if "loss" in logs:
                sizes = self.stored.pop("size")
                logs = logs | {"size": sum(sizes) / len(sizes)}
                logs["samples"] = self.samples * WORLD_SIZE  # each pipeline counts its own
                logs["rows"] = self.state.counts["rows"] * WORLD_SIZE
            super().log(logs, start_time)

    return results(build(Recording, folder), "size", "inner", "samples", "rows")


def counts_in_its_state(folder):
    """The loss counts in the trainer's state, before and after the model's call. A callback reads and resets counts."""
    seen = []

    class Counting(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            self.state.rows = getattr(self.state, "rows", 0) + len(inputs["x"])
            outputs = model(**inputs)
            if not hasattr(self.state, "sums"):
                self.state.sums = {"logits": torch.zeros(())}
            self.state.sums["logits"] += outputs["logits"].detach().sum()
            return outputs["loss"]

    class Reading(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            seen.append((state.rows, state.sums["logits"].item()))
            if state.is_world_process_zero:
                state.rows = 0

    return results(build(Counting, folder, callbacks=[Reading()])) | {"seen": seen}


def averages_weights(folder):
    """Callbacks read the weights on all ranks and on one, change them as they read, and swap them to evaluate."""
    seen = defaultdict(list)

    class Average(transformers.TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            self.average = [weight.detach().clone() for weight in model.parameters()]

        def on_step_end(self, args, state, control, model, **_):
            for average, weight in zip(self.average, model.parameters(), strict=True):
                average.lerp_(weight.data, 0.5)
                weight.data.lerp_(average, 0.2)

        def on_epoch_end(self, *_, model, **__):
            backup = copy.deepcopy(model)
            self.on_train_end(model=model)
            seen["average's loss"].append(trainer.evaluate()["eval_loss"])
            model.load_state_dict(backup.state_dict())

        def on_train_end(self, *_, model, **__):
            for average, weight in zip(self.average, model.parameters(), strict=True):
                weight.data.copy_(average)

    class Norm(transformers.TrainerCallback):
        def on_log(self, args, state, control, model, **_):
            if state.is_world_process_zero:
                with (folder / "norms").open("a") as file:
                    print(sum(weight.norm() for weight in model.parameters()).item(), file=file)

    trainer = build(transformers.Trainer, folder, callbacks=[Average(), Norm()])
    result = results(trainer)
    trainer.accelerator.wait_for_everyone()
    return result | dict(seen) | {"norms": list(map(float, (folder / "norms").read_text().split()))}


def has_own_plumbing(folder):
    """As sentence-transformers: a collator with attributes, DDP's settings, its own files, an unused override."""

    class Collator:
        columns = ("x", "labels")

        def __call__(self, rows):
            return {name: torch.stack([row[name] for row in rows]) for name in self.columns}

    class Plumbed(transformers.Trainer):
        def get_train_dataloader(self):
            self.data_collator.columns += self.data_collator.columns[:1]
            return super().get_train_dataloader()

        def _save(self, output_dir=None, state_dict=None):
            os.makedirs(output_dir, exist_ok=True)
            weights = {name: weight.clone() for name, weight in self.model.state_dict().items()}
            save_file(weights, Path(output_dir, "model.safetensors"))

        def _load_best_model(self):
            raise NotImplementedError

    collator = Collator()
    stamped = folder / f"run-{RANK}"  # as with the time of day in its name
    trainer = build(Plumbed, stamped, collator=collator, ddp_broadcast_buffers=False, save_strategy="epoch")
    seen = results(trainer) | {"columns": len(collator.columns)}
    return seen | {"checkpoint": load_file(folder / "run-0/checkpoint-2/model.safetensors")}


def calls_the_model_twice(folder):
    class Paired(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return model(**inputs)["loss"] + model(-inputs["x"], inputs["labels"])["loss"]

    return results(build(Paired, folder))


def has_weights_in_its_loss(folder):
    """The loss has a layer and a scale, which the optimiser trains and Trainer does not clip. A second run resumes."""

    class Scaled(transformers.Trainer):
        def __init__(self, *more, **named):
            super().__init__(*more, **named)
            self.classifier = nn.Linear(3, 3)
            self.scale = nn.Parameter(torch.ones(()))

        def create_optimizer(self, *_):
            if self.optimizer is None:
                weights = [*self.model.parameters(), *self.classifier.parameters(), self.scale]
                self.optimizer = torch.optim.SGD(weights, 0.1, momentum=0.9)
            return self.optimizer

        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            outputs = model(**inputs)
            loss = F.cross_entropy(self.scale * self.classifier(outputs["logits"]), inputs["labels"])
            return (loss, outputs) if return_outputs else loss

    class Clearing(transformers.TrainerCallback):
        def on_step_end(self, *_, optimizer, **__):
            optimizer.zero_grad()

    best = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    trainer = build(Scaled, folder, callbacks=[Clearing()], max_grad_norm=0.05, **best)
    seen = results(trainer, "grad_norm", "eval_loss")
    seen["of the loss"] = [weight.detach().clone() for weight in (trainer.scale, *trainer.classifier.parameters())]
    seen["saved"] = load_file(folder / "checkpoint-2/model.safetensors")
    if "RANK" in os.environ:  # the stock class's checkpoints lack these weights
        trainer = build(Scaled, folder, callbacks=[Clearing()], max_grad_norm=0.05)
        trainer.train(resume_from_checkpoint=str(folder / "checkpoint-2"))
    return seen | {"resumed": trainer.classifier.weight.detach().clone()}


def gathers_negatives(folder):
    class Contrastive(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            queries = model(**inputs)["logits"]
            keys = inputs["x"][:, :3]
            if dist.is_initialized():
                gathered = [torch.empty_like(keys) for _ in range(dist.get_world_size())]
                dist.all_gather(gathered, keys.contiguous())
                keys = torch.cat([keys, *gathered[:RANK], *gathered[RANK + 1 :]])
            return F.cross_entropy(queries @ keys.T, torch.arange(len(queries)))

    return results(build(Contrastive, folder, train_sampling_strategy="sequential"))


def _of_trl(folder, kind, config, rows, names, **more):
    from datasets import Dataset
    from tests.helpers.scripts.trainer_scripts import llama, tokenizer

    transformers.set_seed(0)
    values = {"optim": "sgd", "learning_rate": 0.1, "max_steps": 2, "logging_steps": 1, "save_strategy": "no"}
    args = config(str(folder), per_device_train_batch_size=4, use_cpu=True, bf16=False, disable_tqdm=True, **values)
    data = Dataset.from_list(rows)
    trainer = kind(llama(), args=args, train_dataset=data, eval_dataset=data, processing_class=tokenizer(), **more)
    return results(trainer, *names) | {"eval_loss": trainer.evaluate()["eval_loss"]}


def orpo(folder):
    from trl.experimental.orpo import ORPOConfig, ORPOTrainer

    rows = [{"prompt": f"w{n} w1", "chosen": f" w2 w{n + 3}", "rejected": f" w{n + 9} w4"} for n in range(8)]
    return _of_trl(folder, ORPOTrainer, ORPOConfig, rows, ["rewards/margins", "nll_loss", "logps/chosen"])


def kto(folder):
    import peft
    import trl

    rows = [{"prompt": f"w{n} w1", "completion": f" w2 w{n + 3}", "label": bool(n % 2)} for n in range(8)]
    adapter = peft.LoraConfig(task_type="CAUSAL_LM")
    return _of_trl(folder, trl.KTOTrainer, trl.KTOConfig, rows, ["kl", "rewards/chosen"], peft_config=adapter)


if __name__ == "__main__":
    output = Path(sys.argv[1])
    for scenario in sys.argv[2].split(","):
        print(f"scenario {scenario}", file=sys.stderr, flush=True)
        (output / scenario).mkdir(parents=True, exist_ok=True)
        torch.save(globals()[scenario](output / scenario), output / f"{scenario}-{RANK}.pt")
