"""The reference for `fit` and `Pipeline`: plain PyTorch on whole batches, in one process and without a stop.

It takes two things from heturun, both random by design: the permutation of the default shuffle, and the first adapters
of a model on the meta device.
"""

from typing import NamedTuple

import torch
from torch.nn.utils import clip_grad_norm_

from pipeline.loading.sampler import epoch_order
from tests.random_jobs import models, outputs
from tests.random_jobs.data import collate, sampled_order, training_rows
from tests.random_jobs.drawing import GLOBAL_BATCH, num_pipelines
from tests.random_jobs.layouts import mean_batch_size
from tests.random_jobs.optimisers import build_optimizer, build_scheduler
from tests.random_jobs.own_loop import OwnLoop


class PlainResults(NamedTuple):
    of_rank: dict  # what every rank should return
    of_export: dict
    trained_names: set[str]
    largest_change: float  # of a weight, by the training


class PlainPipeline:
    """Has those methods of `heturun.Pipeline` that `OwnLoop` calls."""

    def __init__(self, job, model, optimizer, resumed_step):
        self.job = job
        self.model = model
        self.optimizer = optimizer
        self.resumed_step = resumed_step
        self.steps = 0
        self.epoch = 0
        self.has_ended_epoch = False
        self.metrics = {}
        self.exports = {}

    def batches(self, data):
        """Yield one batch for each update of the next epoch."""
        remaining = self._order()
        self.epoch += 1
        while size := self._update_size(len(remaining)):
            rows = [data[index] for index in remaining[:size]]
            remaining = remaining[size:]
            self.has_ended_epoch = not self._update_size(len(remaining))
            yield collate(self.job, rows)

    def _order(self):
        if self.job.order == "shuffle":
            return epoch_order(self.job.samples, epoch=self.epoch, seed=0).tolist()
        if self.job.order in ("sampler", "repeats"):
            return sampled_order(self.job, self.epoch)
        if self.job.order == "endless":
            return list(range(self.job.samples)) * 100  # more than any job reads
        return list(range(self.job.samples))

    def _update_size(self, remaining_samples):
        if self.job.order == "endless" and self.steps == self.job.steps:
            return 0
        global_batch = GLOBAL_BATCH
        if self.job.stop and self.steps >= self.resumed_step:
            global_batch = mean_batch_size(self.job, "resumed") * num_pipelines(self.job.resumed_layout)
        if self.job.order == "drop_last":
            remaining_samples -= remaining_samples % global_batch
        return min(remaining_samples, global_batch * self.job.accumulate)

    def step(self, batch):
        self.model.train()
        self.optimizer.zero_grad()
        outputs.loss_of(self.job, self.model, batch).backward()
        if self.job.clip:
            clip_grad_norm_(self.model.parameters(), self.job.clip)
        self.optimizer.step()
        self.steps += 1

    @torch.no_grad()
    def evaluate(self, rows):
        self.model.eval()
        batch = collate(self.job, rows)
        logits = outputs.logits_of(self.model, batch)
        self.metrics = {"eval_score": outputs.score(self.job, logits, outputs.labels_of(batch))}
        return float(outputs.loss_of(self.job, self.model, batch))

    def export(self, name):
        self.exports[name] = models.weights_of(self.model)

    def load_weights(self, name):
        self.model.load_state_dict(self.exports[name])


def plain_results(job, *, resumed_step, adapters, lr_error, with_noise):
    """Train as the job does, and return the results that it should have."""
    model = models.tuned(job, models.float_model(job))
    model.load_state_dict(adapters, strict=False)
    if with_noise:
        models.add_rounding_noise(model)
    initial_weights = models.weights_of(model)
    optimizer = build_optimizer(job, model, lr_error)
    loop = OwnLoop(job, PlainPipeline(job, model, optimizer, resumed_step), build_scheduler(job, optimizer))
    loop.train({"data": training_rows(job)})

    of_rank = loop.finish()
    if job.api == "loop":  # a resumed loop knows only its own validations
        earlier_validations = sum(step <= resumed_step for step in loop.validations)
        del of_rank["validation losses"][:earlier_validations]
    logits = outputs.predicted_logits(job, model)
    of_rank["predictions"] = logits
    if job.metrics == "reduced":
        of_rank["predictions"] = outputs.reduced_logits(logits)
    of_rank["tokens"] = outputs.generated_tokens(job, model)
    of_export = {"weights": models.weights_of(model), "predictions": logits}
    trained = {name for name, parameter in model.named_parameters() if parameter.requires_grad}
    return PlainResults(of_rank, of_export, trained, models.largest_change(initial_weights, model))
