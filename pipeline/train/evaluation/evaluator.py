"""Evaluate a whole data set: every live pipeline runs a shard, and the last stages join the results in order.

    pipeline 0   samples 0-4 ──┐
    pipeline 1   samples 5-9 ──┴─► compute_metrics on the first pipeline's last stage ──► metrics on all ranks

If a pipeline is lost meanwhile, the others divide the samples again. Only last stages take part in these decisions, and
pass them on within their pipelines, so the stages of one pipeline never disagree.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from typing import Annotated, Any, NamedTuple

from torch import Tensor

from pipeline.core.agreement import Fold
from pipeline.core.progress import running_users_code
from pipeline.errors import UserError, one_line
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.outputs import Labels, OutputRecorder, concatenated
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.torch_internals import tree_map_only
from pipeline.train.evaluation.last_stages import last_stages, transfer
from pipeline.train.plan import Split, Task

MAX_ATTEMPTS = 20  # most attempts at one evaluation


class EvalPrediction(NamedTuple):
    """What `compute_metrics` takes: NumPy arrays with a row per sample, or tuples of them, padded with -100."""

    predictions: Any
    label_ids: Any


class PredictionOutput(NamedTuple):
    """The outputs and labels of a data set, as in `EvalPrediction`, and its `test_` metrics if it has labels."""

    predictions: Any
    label_ids: Any
    metrics: dict[str, float]


class Shard(NamedTuple):
    """One pipeline's part of an evaluation: `number` of `shards`."""

    data: Split
    shards: int
    number: int
    sums: dict[str, float]
    recorder: OutputRecorder | None


class Evaluated(NamedTuple):
    """The result for a whole data set.

    Attributes:
        sums: the criterion's sums.
        metrics: the criterion's means and the values of `compute_metrics`; empty for data without labels.
        outputs: the predictions and labels, if they were requested.
    """

    sums: dict[str, float]
    metrics: dict[str, float]
    outputs: EvalPrediction = EvalPrediction(None, None)


class _ShardResults(NamedTuple):
    """The last stages' first agreement. Each of `shards` is a pipeline, its shard's number and the number of shards."""

    sums: Annotated[dict[str, float], Fold.SUM]
    shards: Annotated[frozenset[tuple[int, int, int]], Fold.UNION]
    is_unlabelled: Annotated[bool, Fold.ANY] = False
    error: Annotated[str | None, Fold.FIRST] = None


class _ComputedMetrics(NamedTuple):
    """The last stages' second agreement, on the metrics that the first pipeline has computed from all outputs."""

    metrics: Annotated[dict[str, Any] | None, Fold.FIRST] = None
    lacks_outputs: Annotated[bool, Fold.ANY] = False
    error: Annotated[str | None, Fold.FIRST] = None


class _Outcome(NamedTuple):
    """A last stage's message to its pipeline after an attempt; all fields are None if the pipeline is cut off.

    Attributes:
        result: the sums and the metrics.
        next_shard: the number of shards and this pipeline's shard number, if another attempt is needed.
    """

    result: tuple[dict[str, float], dict[str, float]] | None = None
    next_shard: tuple[int, int] | None = None
    error: str | None = None


def prefixed(metrics: Mapping[str, float], *words: str) -> dict[str, float]:
    """Return metrics under the names that transformers' Trainer gives them.

    >>> prefixed({"loss": 1.0, "eval_f1": 0.5}, "eval", ""), prefixed({"loss": 1.0}, "eval", "matched")
    ({'eval_loss': 1.0, 'eval_f1': 0.5}, {'eval_matched_loss': 1.0})
    """
    prefix = "".join(f"{word}_" for word in words if word)
    return {prefix + name.removeprefix(prefix): value for name, value in metrics.items()}


def make_recorder(task: Task, **options: Any) -> OutputRecorder:
    """Return a recorder for the outputs of a task's model; `options` are those of `OutputRecorder`."""
    evaluation = task.evaluation
    model = task.model
    if not isinstance(model, CutModel):
        return OutputRecorder(None, preprocess=evaluation.preprocess_logits_for_metrics)
    batches = model.recipe.batches
    labels = Labels(batches.unflatten(batches.example), evaluation.label_names)
    metrics = model.recipe.plan.metrics
    return OutputRecorder(labels, metrics=metrics, preprocess=evaluation.preprocess_logits_for_metrics, **options)


class Evaluator:
    """Runs evaluations on one rank. All live ranks make the same calls, with the same weights.

    Args:
        task: returns the task.
        validate: runs a shard; see `Worker._validate`.
    """

    def __init__(
        self, task: Callable[[], Task], collectives: Collectives, validate: Callable[..., dict[str, float] | None]
    ) -> None:
        self._task = task
        self._collectives = collectives
        self._validate = validate
        self._world = collectives.world
        self._others = last_stages(collectives)
        self.has_failed = False  # whether `join` has raised on all ranks
        self._error: Exception | None = None  # the error that the user's functions have raised on this rank

    def evaluate(self, data: Split, count: int, number: int, *, predicts: bool = False) -> Evaluated | None:
        """Run shard `number` of `count`, and `join` it with the other shards."""
        shard = self.run(data, count, number, predicts=predicts)
        assert shard is not None
        return self.join(shard, predicts=predicts)

    def run(
        self, data: Split, count: int, number: int, *, predicts: bool = False, interruptible: bool = False
    ) -> Shard | None:
        """Run shard `number` of `count` on this pipeline; None if it is `interruptible`, and a signal has ended it."""
        task = self._task()
        recorder = None
        if predicts or task.evaluation.compute_metrics is not None:
            recorder = make_recorder(task, device=self._world.device)
        recording = nullcontext() if recorder is None else recorder.recording()
        with recording:
            sums = self._validate(data=data, pipelines=count, pipeline=number, interruptible=interruptible)
        if sums is None:
            return None
        return Shard(data, count, number, sums, recorder)

    def join(self, shard: Shard, *, predicts: bool = False) -> Evaluated | None:
        """Return the result for all shards, with the outputs if it `predicts`; None if this pipeline is cut off.

        Raises:
            UserError: on all ranks, if the metrics cannot be computed; the rank where that failed raises the cause.
        """
        world = self._world
        for _ in range(MAX_ATTEMPTS):
            outcome = _Outcome()
            outputs = None
            if world.is_last_stage:
                try:
                    with suppress(*DEFERRED_ERRORS):  # all stages get the error again at their next batch request
                        outcome, outputs = self._exchange(shard, predicts)
                finally:
                    self._others.offer(None)
            outcome = _Outcome(*self._collectives.from_last_stage(outcome) or ())  # None: the last stage is lost
            error = self._error
            self._error = None
            if outcome.error is not None:
                self.has_failed = True
                raise error or UserError(outcome.error)
            if outcome.result is not None:
                sums, metrics = outcome.result
                if not predicts:
                    return Evaluated(sums, metrics)
                outputs = transfer(outputs, world.pipeline_group(), source=world.last_worker)
                return Evaluated(sums, metrics, _as_arrays(outputs or (None, None)))
            if outcome.next_shard is None:
                return None
            count, number = outcome.next_shard
            shard = self.run(shard.data, count, number, predicts=predicts) or shard
        raise UserError(f"the pipelines failed {MAX_ATTEMPTS} times to exchange predictions; check their network")

    def _exchange(self, shard: Shard, predicts: bool) -> tuple[_Outcome, Any]:
        """Return the outcome of an attempt, and the joined outputs if this last stage has them."""
        recorder = shard.recorder
        pipeline = self._world.pipeline
        local = _ShardResults(shard.sums, frozenset({(pipeline, shard.number, shard.shards)}))
        if recorder is not None:
            self._others.offer(recorder.take())
            error = self._failure(recorder.error, "recording the outputs")
            local = local._replace(is_unlabelled=not recorder.has_loss, error=error)

        # The first round sums the criterion's values, and shows whether the live pipelines have run all shards.
        total = self._collectives.agree(local, last_stages=True)
        if total.error is not None:
            return _Outcome(error=total.error), None
        live_pipelines = sorted(owner for owner, _, _ in total.shards)
        if pipeline not in live_pipelines:
            return _Outcome(), None
        retry = _Outcome(next_shard=(len(live_pipelines), live_pipelines.index(pipeline)))
        expected_shards = {(owner, number, len(live_pipelines)) for number, owner in enumerate(live_pipelines)}
        if total.shards != expected_shards:
            return retry, None
        means = {}
        if not total.is_unlabelled:
            means = self._task().criterion.means(total.sums)
        if recorder is None:
            return _Outcome(result=(total.sums, means)), None

        # In the second round, the first pipeline shares the metrics that it has computed from all outputs.
        parts = self._others.collect(live_pipelines, everywhere=predicts)
        is_first = pipeline == live_pipelines[0]
        outputs, computed = self._computed(parts, computes=is_first, labelled=bool(means))
        computed = self._collectives.agree(computed, last_stages=True)
        if computed.error is not None:
            return _Outcome(error=computed.error), None
        if computed.lacks_outputs or computed.metrics is None:
            return retry, None
        return _Outcome(result=(total.sums, computed.metrics | means)), outputs

    def _computed(self, parts: list[Any] | None, *, computes: bool, labelled: bool) -> tuple[Any, _ComputedMetrics]:
        """Return the joined outputs, and this last stage's message to the other last stages."""
        if parts is None:  # a pipeline was lost
            return None, _ComputedMetrics(lacks_outputs=True)
        if not parts:  # another pipeline has collected the outputs
            return None, _ComputedMetrics()
        compute_metrics = self._task().evaluation.compute_metrics
        metrics = {}
        try:
            outputs = concatenated([part for part in parts if part is not None])
            if compute_metrics and computes and labelled:
                with running_users_code(self._world.timeout_s):
                    metrics = _checked(compute_metrics(_as_arrays(outputs)))
        except Exception as error:
            return None, _ComputedMetrics(error=self._failure(error, "compute_metrics"))
        if not computes:
            return outputs, _ComputedMetrics()
        return outputs, _ComputedMetrics(metrics)

    def _failure(self, error: Exception | None, what: str) -> str | None:
        """Keep an error for `join` to raise, and return the message that reports it to the other last stages."""
        self._error = error
        if error is None:
            return None
        return describe_failure(error, what, self._world.rank)


def describe_failure(error: Exception, what: str, rank: int) -> str:
    """Return the line that other ranks raise for an error in a user's function."""
    text = f"{one_line(error):.2000}"
    if isinstance(error, UserError):
        return text
    return f"{what} failed on rank {rank}: {type(error).__name__}: {text}"


def _as_arrays(outputs: tuple[Any, Any]) -> EvalPrediction:
    return EvalPrediction(*tree_map_only(Tensor, Tensor.numpy, outputs))


def _checked(metrics: Any) -> dict[str, Any]:
    """Return the result of `compute_metrics` as JSON values."""

    def plain(value: Any) -> Any:
        if not hasattr(value, "tolist"):
            raise UserError(
                f"compute_metrics returns a metric of type {type(value).__name__}; return a dict of numbers"
            )
        return value.tolist()

    if not isinstance(metrics, Mapping):
        raise UserError(f"compute_metrics returns {metrics!r:.60}; return a dict of numbers, such as {{'f1': 0.9}}")
    by_name = {str(name): value for name, value in metrics.items()}
    values: dict[str, Any] = json.loads(json.dumps(by_name, default=plain))
    return values
