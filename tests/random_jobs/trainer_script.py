"""A job's script for `heturun.Trainer`, and for the stock class in one process on the same global batch.

The stock class is stopped and resumed wherever the job is, since a resume shows in its log.
"""

import json
import os
import re
import signal
from functools import partial
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file

import heturun
from tests.random_jobs import data, layouts, models, outputs
from tests.random_jobs.drawing import EPOCHS, GLOBAL_BATCH
from tests.random_jobs.optimisers import build_optimizer, build_scheduler, optimizer_arguments

OUTPUT = Path("out")
TIMES = re.compile(r"runtime|per_second|preparation_time")


class Recorder(transformers.TrainerCallback):
    """Keeps every log, and on the main rank every checkpoint, which a later one may delete."""

    def __init__(self):
        self.logs = []
        self.checkpoints = {}

    def on_log(self, args, state, control, logs, **_):
        self.logs.append(_without_times(logs) | {"step": state.global_step})

    def on_save(self, args, state, control, **_):
        if not state.is_world_process_zero:
            return
        directory = OUTPUT / f"checkpoint-{state.global_step}"
        stored_state = json.loads((directory / "trainer_state.json").read_text())
        stored_state["log_history"] = [_without_times(log) for log in stored_state["log_history"]]
        del stored_state["train_batch_size"]  # that of one device
        del stored_state["stateful_callbacks"]["TrainerControl"]["args"]["should_save"]  # a signal saves without it
        self.checkpoints[directory.name] = {
            "weights": _stored_weights(directory),
            "state": stored_state,
            "scheduler": torch.load(directory / "scheduler.pt"),
        }


class Crash(transformers.TrainerCallback):
    """Saves after a step, and exits."""

    def __init__(self, step, *, skips_evaluation):
        self.step = step
        self.skips_evaluation = skips_evaluation

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.step:
            control.should_save = True
            if self.skips_evaluation:
                control.should_evaluate = False

    def on_save(self, args, state, control, **_):
        if state.global_step == self.step:
            raise SystemExit


class Preemption(transformers.TrainerCallback):
    def __init__(self, step):
        self.step = step

    def on_step_end(self, args, state, control, **_):
        if state.global_step == self.step:
            signal.raise_signal(signal.SIGTERM)


class LargestChange(transformers.TrainerCallback):
    """Measures how far the training moves a weight at most."""

    value = 0.0

    def on_train_begin(self, args, state, control, model, **_):
        self.initial_weights = models.weights_of(model)

    def on_save(self, args, state, control, model, **_):
        self.value = max(self.value, models.largest_change(self.initial_weights, model))


class ReloadingTrainer(transformers.Trainer):
    """The stock class for models whose weights `save_pretrained` renames, which it would leave out when it loads."""

    def _load_from_checkpoint(self, resume_from_checkpoint, model=None):
        stored_model = type(self.model).from_pretrained(resume_from_checkpoint)
        self.model.load_state_dict(stored_model.state_dict())

    def _load_best_model(self):
        self._load_from_checkpoint(self.state.best_model_checkpoint)


def run(job, phase):
    """Run one rank of `heturun.Trainer`, and return its results."""
    os.environ["HETURUN_ARGS"] = layouts.layout_flags(job, phase)
    layouts.use_random_cuts(job, phase)

    def build_model():
        return models.tuned(job, models.pretrained_model(job))

    trainer = _build_trainer(job, phase, heturun.Trainer, build_model, layouts.mean_batch_size(job, phase))
    if job.stop == "sigterm":
        return _train(job, phase, trainer, Preemption(job.stop_step))
    return _train(job, phase, trainer, Crash(job.stop_step, skips_evaluation=False))


def run_stock(job, phase, *, lr_error=0.0, with_noise=False):
    """Run the stock class; return its results, and how far it has moved a weight at most."""

    def build_model():
        model = models.tuned(job, models.float_model(job))
        if with_noise:
            models.add_rounding_noise(model)
        return model

    stock_class = transformers.Trainer
    if job.model in ("vit", "moe") and not job.has_adapters:
        stock_class = ReloadingTrainer
    trainer = _build_trainer(job, phase, stock_class, build_model, GLOBAL_BATCH, lr_error)
    largest_change = LargestChange()
    trainer.add_callback(largest_change)
    results = _train(job, phase, trainer, Crash(job.stop_step, skips_evaluation=job.stop == "sigterm"))
    return results, largest_change.value


def _train(job, phase, trainer, interruption):
    recorder = Recorder()
    trainer.add_callback(recorder)
    if phase == "stopped" and job.stop != "max_steps":
        trainer.add_callback(interruption)
    results = {"logs": recorder.logs, "has exited": False}
    files = recorder.checkpoints
    try:
        trainer.train(resume_from_checkpoint=phase == "resumed")
    except SystemExit:
        results["has exited"] = True
    results["steps"] = trainer.state.global_step
    results["best checkpoint"] = trainer.state.best_model_checkpoint

    if phase != "stopped":
        prediction = trainer.predict(data.prediction_rows(job))
        results["predictions"] = prediction.predictions
        results["labels"] = prediction.label_ids
        results["metrics"] = _without_times(prediction.metrics)
        results["tokens"] = outputs.generated_tokens(job, trainer.model)
        trainer.save_model()
        if trainer.is_world_process_zero():
            files["model"] = {"weights": _stored_weights(OUTPUT)}
    if trainer.is_world_process_zero():
        files["kept"] = sorted(path.name for path in OUTPUT.glob("checkpoint-*"))
        results["files"] = files
    return results


def _build_trainer(job, phase, base_class, build_model, batch_size, lr_error=0.0):
    arguments = _arguments(job, phase) | optimizer_arguments(job, lr_error)
    options = outputs.metric_options(job)
    if job.load == "model_init":
        options["model_init"] = build_model
    else:
        options["model"] = build_model()
    if not job.built_in_optimizer:
        optimizer = build_optimizer(job, options["model"], lr_error)
        options["optimizers"] = (optimizer, build_scheduler(job, optimizer))
    if job.loss == "function":
        options["compute_loss_func"] = partial(_loss_function, job)
    if job.patience:
        options["callbacks"] = [transformers.EarlyStoppingCallback(job.patience)]
    return _subclass(job, base_class)(
        args=transformers.TrainingArguments(per_device_train_batch_size=batch_size, **arguments),
        train_dataset=data.training_set(job),
        eval_dataset=data.validation_rows(job),
        data_collator=partial(data.collate, job),
        **options,
    )


def _subclass(job, base_class):
    """Return the class with only the overrides that the job needs, since they change how heturun evaluates."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        model_outputs = model(**inputs)
        loss = outputs.own_loss(job, model_outputs.logits, inputs["labels"])
        return (loss, model_outputs) if return_outputs else loss

    overrides = {}
    if job.loss == "own":
        overrides["compute_loss"] = compute_loss
    if job.order in ("sampler", "repeats"):
        overrides["_get_train_sampler"] = lambda self, dataset=None: data.SizedSampler(job)
    if not overrides:
        return base_class
    return type("OwnTrainer", (base_class,), overrides)


def _loss_function(job, model_outputs, labels, num_items_in_batch):
    return outputs.own_loss(job, model_outputs.logits, labels, reduction="sum") / max(num_items_in_batch, 1e-9)


def _arguments(job, phase):
    arguments = {
        "output_dir": str(OUTPUT),
        "use_cpu": True,
        "disable_tqdm": True,
        "report_to": "none",
        "num_train_epochs": EPOCHS,
        "gradient_accumulation_steps": job.accumulate,
        "max_grad_norm": job.clip or 0.0,
        "logging_steps": job.logging_steps,
        "include_num_input_tokens_seen": "all",
        "per_device_eval_batch_size": job.eval_batch,
        "eval_on_start": job.eval_on_start,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
        "load_best_model_at_end": bool(job.best),
    }
    if job.eval_steps:
        arguments.update(eval_strategy="steps", eval_steps=job.eval_steps)
        arguments.update(save_strategy="steps", save_steps=job.eval_steps)
    if job.saves == "newest":
        arguments.update(save_total_limit=1)
    if job.saves == "best":
        arguments.update(save_strategy="best")
    if job.best or job.patience or job.saves == "best":
        arguments.update(metric_for_best_model=job.best or "loss")
    if job.order == "endless":
        arguments.update(max_steps=job.steps)
    if job.order == "drop_last":  # it applies to evaluations too, which must keep a batch
        arguments.update(dataloader_drop_last=True, per_device_eval_batch_size=4)
    if job.order == "by length":
        arguments.update(train_sampling_strategy="group_by_length")
    if job.loss == "smoothing":
        arguments.update(label_smoothing_factor=0.1)
    if job.gradient_checkpointing:
        is_reentrant = job.gradient_checkpointing == "reentrant"
        arguments.update(activation_checkpointing=True, activation_checkpointing_kwargs={"use_reentrant": is_reentrant})
    if phase == "stopped" and job.stop == "max_steps":
        arguments.update(max_steps=job.stop_step)
    return arguments


def _without_times(log):
    return {name: value for name, value in log.items() if not TIMES.search(name)}


def _stored_weights(directory):
    (path,) = directory.glob("*.safetensors")
    return {name: tensor.clone() for name, tensor in load_file(path).items()}  # the file is mapped, and may change
