"""What a user of `heturun.fit` or `heturun.Pipeline` would write for a job."""

import re
import signal
from functools import partial

import peft
import torch
from torch.utils.data import DataLoader

import heturun
from tests.random_jobs import data, layouts, models, outputs
from tests.random_jobs.drawing import EPOCHS
from tests.random_jobs.optimisers import build_optimizer, build_scheduler, optimizer_options
from tests.random_jobs.own_loop import CHECKPOINTS, OwnLoop

EXPORT = "export"


class Interruption:
    """A callback that notes the first step of a run, and ends it by a crash or by SIGTERM."""

    def __init__(self, stop, stop_step):
        self.stop = stop
        self.stop_step = stop_step
        self.first_step = None

    def on_train_begin(self, args, state, control, **_):
        self.first_step = state.global_step

    def on_log(self, args, state, control, **_):
        if self.stop == "sigterm" and state.global_step == self.stop_step:
            self.stop = None  # a validation logs again
            signal.raise_signal(signal.SIGTERM)

    def on_save(self, args, state, control, **_):
        if self.stop == "crash" and state.global_step >= self.stop_step:
            raise SystemExit


def run(job, phase):
    """Run one rank, and return its results unless it is stopped."""
    layouts.use_random_cuts(job, phase)
    if job.api == "loop":
        return _run_loop(job, phase)
    try:
        return _run_fit(job, phase)
    except SystemExit:
        if phase != "stopped":
            raise
        return None


def _run_fit(job, phase):
    model = _build_model(job)
    options = _common_options(job, phase)
    if job.built_in_optimizer:
        options.update(optimizer_options(job))
    else:
        optimizer = build_optimizer(job, model)
        options.update(optimizer=optimizer, scheduler=build_scheduler(job, optimizer))
    if job.stop or job.export == "checkpoint":
        options.update(checkpoint=CHECKPOINTS, resume=True)

    stop = job.stop if phase == "stopped" else None
    if stop == "crash":
        options.update(checkpoint_every=job.stop_step)
    elif stop == "sigterm":
        options.update(disp_batches=1)
    elif stop == "max_steps":
        options.update(max_steps=job.stop_step)
    interruption = Interruption(stop, job.stop_step)

    result = heturun.fit(
        model,
        **_data_arguments(job, phase),
        val=data.validation_rows(job),
        test=data.prediction_rows(job),
        accumulate=job.accumulate,
        eval_steps=job.eval_steps,
        metric_for_best_model=job.best,
        load_best_model_at_end=bool(job.best),
        early_stopping_patience=job.patience,
        callbacks=[interruption],
        **options,
    )
    if job.export == "result":
        result.export(EXPORT)
    return {
        "first step": interruption.first_step,
        "steps": result.steps,
        "metrics": {name: value for name, value in result.metrics.items() if name in ("eval_loss", "eval_score")},
        "validation losses": result.val_losses,
        "predictions": outputs.without_padding(job, result.predictions),
        "tokens": outputs.generated_tokens(job, result),
        "weights": dict(result.weights or {}),
    }


def _run_loop(job, phase):
    model = _build_model(job)
    optimizer = build_optimizer(job, model)
    scheduler = build_scheduler(job, optimizer)
    with heturun.Pipeline(model, optimizer, **_common_options(job, phase)) as pipe:
        loop = OwnLoop(job, pipe, scheduler)
        if phase == "stopped":
            loop.train(_data_arguments(job, phase), last_step=job.stop_step)
            return None
        if phase == "resumed":
            pipe.load(CHECKPOINTS, scheduler=scheduler)
        results = {"first step": pipe.steps}
        loop.train(_data_arguments(job, phase))
        results.update(loop.finish())
        if job.export == "result":
            pipe.export(EXPORT)
        else:
            pipe.save(CHECKPOINTS, scheduler=scheduler)
        results["predictions"] = outputs.without_padding(job, pipe.predict(data.prediction_rows(job)).predictions)
        results["tokens"] = outputs.generated_tokens(job, pipe)
        return results


def _build_model(job):
    if job.load == "pretrained":
        model = models.pretrained_model(job)
    elif job.load == "init":
        model = models.new_model(job)
    else:
        with torch.device("meta"):
            model = models.new_model(job)
        if job.tune == "qlora":
            model = heturun.quantize(model, models.four_bits(job))
    if job.gradient_checkpointing:
        model.gradient_checkpointing_enable({"use_reentrant": job.gradient_checkpointing == "reentrant"})
        if job.tune == "qlora":
            # As prepare_model_for_kbit_training does. Re-entrant checkpoints of frozen inputs give no gradients.
            model.enable_input_require_grads()
    return models.tuned(job, model)


def _common_options(job, phase):
    options = layouts.layout_options(job, phase) | outputs.metric_options(job)
    options.update(clip_grad_norm=job.clip, collate=partial(data.collate, job), argv=[])
    if job.load != "pretrained":
        options.update(init=models.BASE)
    if job.order == "endless":
        options.update(max_steps=job.steps)
    else:
        options.update(epochs=EPOCHS)
    if job.order == "drop_last":  # a DataLoader takes no list
        options.update(batch_size=layouts.mean_batch_size(job, phase))
    if job.loss == "own":
        options.update(loss=partial(outputs.loss_of, job))
    if job.loss == "own" and job.own_loss == "counted":
        options.update(count=partial(outputs.count_targets, job))
    return options


def _data_arguments(job, phase):
    dataset = data.training_set(job)
    if job.order == "drop_last":
        batch_size = layouts.mean_batch_size(job, phase)
        return {"data": DataLoader(dataset, batch_size, drop_last=True, collate_fn=partial(data.collate, job))}
    if job.order in ("sampler", "repeats"):
        return {"data": dataset, "sampler": data.OwnSampler(job)}
    return {"data": dataset}


def first_adapters(job):
    """Return the adapters that heturun gives a model on the meta device."""
    rows = data.training_rows(job)
    collate = partial(data.collate, job)
    result = heturun.fit(
        _build_model(job), rows, val=rows[:1], collate=collate, init=models.BASE, evaluate=True, argv=[]
    )
    return {name: tensor for name, tensor in result.weights.items() if re.search(r"\.lora_(embedding_)?[AB]", name)}


def read_export(job):
    """Load the export with the model's own library, and return its weights and predictions."""
    if job.has_adapters:
        model = peft.PeftModel.from_pretrained(models.float_model(job), EXPORT)
    else:
        model = models.load_model(job, EXPORT)
    return {"weights": models.weights_of(model), "predictions": outputs.predicted_logits(job, model)}
