"""The features of a job, and how a seed draws them. Does not import torch."""

import math
import random
from dataclasses import dataclass, field, fields, replace
from typing import Any

GLOBAL_BATCH = 12
EPOCHS = 2
ENDLESS_STEPS = 7  # the length of a run on a stream that has none

TASKS = {  # model -> what it predicts
    "llama": "causal",
    "tied": "causal",
    "gpt2": "causal",
    "gemma": "causal",
    "moe": "causal",
    "bart": "unshifted",
    "t5": "seq2seq",
    "bert": "classes",
    "tagger": "tags",
    "vit": "images",
    "cnn": "images",
    "own": "causal",
}
DEPTHS = {  # layout -> the stages of each pipeline
    "1x1": (1,),
    "2x1": (2,),
    "3x1": (3,),
    "1x2": (1, 1),
    "2x2": (2, 2),
    "1+2": (1, 2),
}
LAYOUTS = ("1x1", "2x1", "2x1", "2x1", "2x1", "1x2", "1x2", "3x1", "2x2", "1+2")
TRAINER_LAYOUTS = ("1x1", "2x1", "2x1", "1x2", "1x2", "1x2", "3x1", "2x2", "1+2", "1+2")
INTERLEAVED = {  # a schedule with two stages per worker -> the nearest with one
    "interleaved": "1f1b",
    "zb-interleaved": "zb-h1",
    "1f1b-v": "gpipe",
    "zb-v": "zb-h2",
}
SCHEDULES = (*[None] * 5, "1f1b", "gpipe", "zb-h1", "zb-h2", *INTERLEAVED)
ADAPTERS = ("lora", "lora+head", "lora top", "lora embedding", "dora", "qlora")
ORDERS = ("sampler", "shuffle", "shuffle", "repeats", "drop_last", "stream", "endless")
STOPS = (None, None, None, "crash", "max_steps", "sigterm")


def feature(*values: Any, trainer: tuple[Any, ...] = ()) -> Any:
    """Declare a feature. The first value is the plainest, and a repeated one is drawn more often.

    Args:
        trainer: the values for a Trainer's job, if they are others.
    """
    return field(default=values[0], metadata={"values": values, "trainer": trainer or values})


@dataclass(frozen=True)
class Job:
    """One value of every feature."""

    api: str = feature("fit", "fit", "fit", "loop", "trainer", "trainer", "trainer")

    model: str = feature(*TASKS)
    layers: int = feature(*[2] * 7, 4)  # most of a job's time goes into them
    tune: str = feature(*["all"] * 4, *ADAPTERS, "freeze bottom", "freeze top", "vectors")
    # "init" is a model with random weights, and init=.
    load: str = feature("pretrained", "pretrained", "meta", "init", trainer=(*["pretrained"] * 3, "model_init"))
    gradient_checkpointing: str | None = feature(None, None, None, "plain", "reentrant")
    recompute: bool = feature(False, False, True)
    chunked_loss: bool = feature(False, False, True)

    layout: str = feature(*LAYOUTS, trainer=TRAINER_LAYOUTS)
    # Without a seed, the stages are balanced by timing, so another run may cut elsewhere.
    cut_seed: int | None = feature(*[None] * 3, *range(1, 23))
    schedule: str | None = feature(*SCHEDULES)
    # The pipelines may differ in their "counts" of micro-batches, or in their batch "sizes".
    microbatches: int | str | None = feature(None, None, 1, 2, 3, 4, "counts", "sizes")

    accumulate: int = feature(1, 1, 2, 3)
    clip: float | None = feature(None, 0.5)
    optimizer: str = feature("sgd", "adamw")
    built_in_optimizer: bool = feature(False, True)  # chosen by options, rather than given as an object
    scheduler: str | None = feature(None, "linear", "cosine", "plateau")
    loss: str = feature("default", "default", "own", trainer=(*["default"] * 3, "own", "function", "smoothing"))
    # What an "own" loss is. Only the first is given a count=, and the last three do not add up over pipelines.
    own_loss: str = feature(
        "counted", "tokens", "class weights", "noisy", "sum", "contrastive", "rare positives", trainer=("counted",)
    )

    padding: str | None = feature(None, "right", "right", "left")  # None: all samples are equally long
    ignored_labels: str | None = feature(None, "prompts", "rows")
    samples: int = feature(36, 36, 37, 37, 41, 41, 44, 10)
    order: str = feature(*ORDERS, trainer=(*ORDERS, "by length"))

    eval_steps: int | None = feature(None, 2, 3)  # None: after every epoch
    metrics: str | None = feature(None, "logits", "reduced")
    best: str | None = feature(None, None, "loss", "score")  # the metric of the model that is loaded at the end
    patience: int | None = feature(None, None, 2)
    generate: str | None = feature(None, None, "greedy", "beams")
    export: str = feature("result", "result", "checkpoint", trainer=("result",))  # "checkpoint" is `heturun export`

    logging_steps: int = feature(1, trainer=(1, 1, 2))
    eval_batch: int = feature(4, trainer=(4, 5, 16))
    eval_on_start: bool = feature(False, trainer=(False, False, True))
    saves: str = feature("all", trainer=("all", "all", "newest", "best"))  # the checkpoints that are kept

    # A job that is stopped is then resumed. "stock" is a crash of the stock Trainer, which heturun's takes over from.
    stop: str | None = feature(*STOPS, trainer=(*STOPS, None, "stock"))
    stop_step: int = feature(1, 2, 3, 4, 5)
    resumed_layout: str = feature(*LAYOUTS, trainer=TRAINER_LAYOUTS)
    resumed_schedule: str | None = feature(*SCHEDULES)
    # On another number of pipelines, the resume keeps the global batch, by a number or a list, or that of a pipeline.
    resumed_batch: str = feature("global", "listed", "per pipeline", trainer=("global", "listed"))

    @property
    def task(self) -> str:
        return TASKS[self.model]

    @property
    def is_of_transformers(self) -> bool:
        return self.model not in ("cnn", "own")

    @property
    def has_adapters(self) -> bool:
        return self.tune in ADAPTERS

    @property
    def has_unequal_shares(self) -> bool:
        return self.microbatches in ("counts", "sizes")

    @property
    def steps(self) -> int:
        """The number of updates of the whole run, unless it stops early or changes its global batch."""
        if self.order == "endless":
            return ENDLESS_STEPS
        if self.order == "drop_last":
            batches = self.samples // GLOBAL_BATCH
        else:
            batches = math.ceil(self.samples / GLOBAL_BATCH)
        return EPOCHS * math.ceil(batches / self.accumulate)

    def features(self) -> dict[str, Any]:
        """Return the features that do not have their plainest value."""
        return {name: value for name, value in vars(self).items() if value != getattr(Job, name)}

    def without(self, *names: str) -> Job:
        """Return this job with the plainest values of these features."""
        return replace(self, **{name: getattr(Job, name) for name in names})


def num_pipelines(layout: str) -> int:
    return len(DEPTHS[layout])


def draw(seed: int) -> Job:
    """Return a seed's job. Each feature has its own generator, so that a new one leaves the others as they are."""
    drawn = {}
    for declared in fields(Job):
        values = declared.metadata["values"]
        if drawn.get("api") == "trainer":
            values = declared.metadata["trainer"]
        drawn[declared.name] = random.Random(f"{seed} {declared.name}").choice(values)
    return sensible(Job(**drawn))


def sensible(job: Job) -> Job:
    """Return the job without what means nothing in it, or is refused according to the manual.

    Whatever a user could expect to work stays, so any refusal of the result is a fault.
    """
    if job.best == "score" and not job.metrics:
        job = job.without("best")
    if job.api == "loop":
        job = _for_an_own_loop(job)
    if job.api == "trainer":
        job = _for_a_trainer(job)
    if job.best:
        job = job.without("export")  # the newest checkpoint is not the best
    if job.order == "drop_last" and job.samples < GLOBAL_BATCH:
        job = job.without("samples")
    if job.has_unequal_shares and num_pipelines(job.layout) == 1:
        job = job.without("microbatches")
    job = _for_its_model(job)
    job = _for_its_resume(job)
    job = _for_its_loss(job)
    return _for_its_layouts(job)


def _for_an_own_loop(job: Job) -> Job:
    job = job.without("accumulate", "patience", "built_in_optimizer")
    if job.eval_steps is None:
        job = replace(job, eval_steps=3)
    if job.stop:
        job = replace(job, stop="crash", best=None)  # the loop does not store its best metric
    return job


def _for_a_trainer(job: Job) -> Job:
    """Leave out what the stock class cannot do."""
    if job.model == "cnn":  # its batches are tuples
        job = replace(job, model="vit")
    if job.load == "model_init":
        job = replace(job, built_in_optimizer=True)
    if job.saves == "best" and job.stop:  # there may be no checkpoint to resume
        job = job.without("saves")
    if job.order == "by length" and job.task == "images":
        job = job.without("order")
    if job.ignored_labels == "rows" and job.samples % GLOBAL_BATCH == 1:
        # The last batch may have no label. The stock class logs it as the mean of those since the last log, if any.
        job = job.without("logging_steps", "accumulate")
    if job.loss == "smoothing" and not job.is_of_transformers:  # it needs a config
        job = job.without("loss")
    if job.loss in ("function", "smoothing") and job.task == "seq2seq":  # the decoder's inputs come from the labels
        job = job.without("loss")
    return job


def _for_its_model(job: Job) -> Job:
    if not job.is_of_transformers:
        job = job.without("gradient_checkpointing", "generate")
        if job.has_adapters:
            job = job.without("tune")
    if job.task == "images":
        job = job.without("padding")
        if job.tune == "lora embedding":
            job = job.without("tune")
    if job.task not in ("causal", "unshifted", "seq2seq"):
        job = job.without("chunked_loss", "generate")
    if job.tune == "qlora" and job.load == "init":
        job = job.without("load")
    return job


def _for_its_loss(job: Job) -> Job:
    if job.loss != "own":
        return job.without("own_loss")
    if job.own_loss not in ("sum", "contrastive", "rare positives"):
        return job
    if max(num_pipelines(job.layout), num_pipelines(job.resumed_layout)) > 1:  # replicas behave as under DDP
        return replace(job, own_loss="tokens")
    job = job.without("accumulate")
    if job.own_loss != "sum":  # a typed count is obeyed, and a batch without labels would be NaN
        job = job.without("microbatches", "ignored_labels")
    return job


def _for_its_layouts(job: Job) -> Job:
    schedule = _schedule_on(job.layout, job.schedule)
    resumed_schedule = _schedule_on(job.resumed_layout, job.resumed_schedule)
    job = replace(job, schedule=schedule, resumed_schedule=resumed_schedule)
    stages = max(_num_stages(job.layout, schedule), _num_stages(job.resumed_layout, resumed_schedule))
    return replace(job, layers=max(job.layers, stages - 2))  # the embedding and the head can be stages too


def _num_stages(layout: str, schedule: str | None) -> int:
    workers = max(DEPTHS[layout])
    if schedule in INTERLEAVED:
        return 2 * workers
    return workers


def _schedule_on(layout: str, schedule: str | None) -> str | None:
    """Unequal pipelines refuse interleaved and V schedules (docs/guides/heterogeneity.md, "Unequal pipelines")."""
    if len(set(DEPTHS[layout])) > 1:
        return INTERLEAVED.get(schedule, schedule)
    return schedule


def _for_its_resume(job: Job) -> Job:
    if not job.stop:
        return job.without("stop_step", "resumed_layout", "resumed_schedule", "resumed_batch")
    if job.has_unequal_shares or num_pipelines(job.layout) == num_pipelines(job.resumed_layout):
        job = job.without("resumed_batch")
    if job.resumed_batch == "per pipeline" and job.scheduler != "plateau":
        job = job.without("scheduler")  # its length would change
    if job.stop == "max_steps" and job.order == "endless":
        job = replace(job, stop="crash")  # there, max_steps is also the length of the scheduler
    return replace(job, stop_step=min(job.stop_step, job.steps - 1))
