"""A user's own training loop, which validates, stops early and keeps the best weights as the manual says of `fit`."""

from tests.random_jobs.data import validation_rows
from tests.random_jobs.drawing import EPOCHS

CHECKPOINTS = "checkpoints"


class OwnLoop:
    """Drives a `heturun.Pipeline`, or the reference's `PlainPipeline`."""

    def __init__(self, job, pipe, scheduler):
        self.job = job
        self.pipe = pipe
        self.scheduler = scheduler
        self.validations = {}  # step -> metrics
        self.periodic_badness = []  # of the validations that count for early stopping

    def train(self, data_arguments, last_step=None):
        for batch in self._batches(data_arguments):
            self.pipe.step(batch)
            if self.job.scheduler in ("linear", "cosine"):
                self.scheduler.step()
            if self._is_validation_due():
                metrics = self._validate()
                self.periodic_badness.append(self._badness(metrics))
                if self.job.scheduler == "plateau":
                    self.scheduler.step(metrics["eval_loss"])
            elif self.job.stop == "max_steps" and self.pipe.steps == self.job.stop_step:
                self._validate()  # `fit` validates at the end of every run, and counts that for the best model
            if self.pipe.steps == last_step:  # saved here, since leaving the loop drops the rest of the epoch
                self.pipe.save(CHECKPOINTS, scheduler=self.scheduler)
                return
            if self._is_out_of_patience():
                return

    def finish(self):
        """Validate the last weights, load the best ones if the job asks for that, and return the results."""
        if self.pipe.steps not in self.validations:
            self._validate()
        final_metrics = self.validations[self.pipe.steps]
        if self.job.best:
            self.pipe.load_weights("best")
            final_metrics = min(self.validations.values(), key=self._badness)
        losses = [metrics["eval_loss"] for metrics in self.validations.values()]
        return {"steps": self.pipe.steps, "metrics": final_metrics, "validation losses": losses}

    def _batches(self, data_arguments):
        epochs = 1 if self.job.order == "endless" else EPOCHS
        for _ in range(self.pipe.epoch, epochs):
            yield from self.pipe.batches(**data_arguments)

    def _is_validation_due(self):
        if self.job.eval_steps is None:
            return self.pipe.has_ended_epoch
        return self.pipe.steps % self.job.eval_steps == 0

    def _validate(self):
        metrics = {"eval_loss": self.pipe.evaluate(validation_rows(self.job))}
        if self.job.metrics:
            metrics["eval_score"] = self.pipe.metrics["eval_score"]
        is_best = all(self._badness(metrics) < self._badness(earlier) for earlier in self.validations.values())
        if self.job.best and is_best:
            self.pipe.export("best")
        self.validations[self.pipe.steps] = metrics
        return metrics

    def _badness(self, metrics):
        if self.job.best == "score":
            return -metrics["eval_score"]
        return metrics["eval_loss"]

    def _is_out_of_patience(self):
        if not self.job.patience or not self.periodic_badness:
            return False
        best_index = self.periodic_badness.index(min(self.periodic_badness))
        validations_since = len(self.periodic_badness) - 1 - best_index
        return validations_since >= self.job.patience
