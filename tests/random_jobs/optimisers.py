"""A job's optimiser and scheduler: as objects, as options of `fit`, and as a Trainer's arguments."""

import transformers
from torch import optim

LEARNING_RATES = {"sgd": 0.05, "adamw": 0.01}
MOMENTUM = 0.5
WEIGHT_DECAY = 0.1
ADAM_EPS = 0.01  # a smaller one would magnify rounding errors


def build_optimizer(job, model, lr_error=0.0):
    learning_rate = LEARNING_RATES[job.optimizer] * (1 + lr_error)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if job.optimizer == "sgd":
        return optim.SGD(trained, learning_rate, momentum=MOMENTUM)
    matrices = [parameter for parameter in trained if parameter.dim() > 1]
    vectors = [parameter for parameter in trained if parameter.dim() <= 1]
    groups = [{"params": matrices, "weight_decay": WEIGHT_DECAY}, {"params": vectors, "weight_decay": 0.0}]
    return optim.AdamW(groups, learning_rate, eps=ADAM_EPS)


def build_scheduler(job, optimizer):
    if job.scheduler == "linear":
        return transformers.get_linear_schedule_with_warmup(optimizer, 1, job.steps)
    if job.scheduler == "cosine":
        return optim.lr_scheduler.CosineAnnealingLR(optimizer, job.steps)
    if job.scheduler == "plateau":
        return optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    return None


def optimizer_options(job):
    """Return the options of `fit` that should equal the objects."""
    options = {"optimizer": job.optimizer, "learning_rate": LEARNING_RATES[job.optimizer], "lr_schedule": job.scheduler}
    if job.optimizer == "sgd":
        options.update(momentum=MOMENTUM)
    else:
        options.update(adam_eps=ADAM_EPS, weight_decay=WEIGHT_DECAY, no_decay_norm_bias=True)
    if job.scheduler == "linear":
        options.update(warmup_steps=1)
    if job.scheduler == "plateau":
        options.update(lr_patience=0, lr_factor=0.5)
    return options


def optimizer_arguments(job, lr_error=0.0):
    """Return the `TrainingArguments` from which a Trainer builds what it is not given as an object."""
    arguments = {
        "learning_rate": LEARNING_RATES[job.optimizer] * (1 + lr_error),
        "adam_epsilon": ADAM_EPS,
        "weight_decay": WEIGHT_DECAY,
        "lr_scheduler_type": job.scheduler or "constant",
    }
    if job.optimizer == "sgd":
        arguments.update(optim="sgd")
    if job.scheduler == "linear":
        arguments.update(warmup_steps=1)
    if job.scheduler == "plateau":
        arguments.update(lr_scheduler_type="reduce_lr_on_plateau", lr_scheduler_kwargs={"factor": 0.5, "patience": 0})
    return arguments
