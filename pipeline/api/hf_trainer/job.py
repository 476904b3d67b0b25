"""The `Pipeline` under a Trainer: steps on Trainer's global batches, the model's methods, and agreement among ranks."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial, wraps
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn
from torch.optim import Optimizer
from typing_extensions import override

from pipeline.api.fit import describe_batch
from pipeline.api.generation import Generation
from pipeline.api.hf_trainer import gradients
from pipeline.api.hf_trainer.batches import Division, GlobalBatch, Part, Step, microbatch, shares
from pipeline.api.hf_trainer.checks import options_of
from pipeline.api.hf_trainer.differing_data import SEED_REMEDY, TrainingData, Verdict, judge
from pipeline.api.hf_trainer.exchange import BatchGroup, combine, digest, sendable
from pipeline.api.hf_trainer.loss import TrainerLoss
from pipeline.api.hf_trainer.loss_mean import Mean, MeanTest
from pipeline.api.hf_trainer.step_report import StepReport, StepSummary, summarise
from pipeline.api.hf_trainer.trl_metrics import Numbers, sizes_of
from pipeline.api.lockstep import checksum
from pipeline.api.loop import Pipeline
from pipeline.api.options import Options
from pipeline.api.own_module import replaced
from pipeline.cluster.signals import current_watch
from pipeline.cluster.world import World
from pipeline.core.log import STDOUT, get_logger, logging_rank
from pipeline.datasets.user_batches import UserData, prepare_own_batches
from pipeline.errors import PeerLost, Preempted, TooFewReplicas, UserError
from pipeline.loading.counting import Count
from pipeline.models.replay.released import Released
from pipeline.models.tensor_access import tensors_in
from pipeline.replan.attempt_settings import for_this_attempt
from pipeline.replan.snapshots import Snapshots
from pipeline.replicas.collectives import StaticCollectives
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.replicas.sync_driver import DEFERRED_ERRORS
from pipeline.settings import Settings
from pipeline.train.evaluation.last_stages import transfer
from pipeline.train.loop.interrupts import Decision, decide, signal_votes
from pipeline.train.plan import AMP

logger = get_logger(__name__, rank_zero_only=True)

_CHECKED_ELEMENTS = 1 << 16


class TrainerJob(Pipeline):
    """One rank of a Trainer's job. Once the model is split, its public methods run through the stages.

    Attributes:
        live: the pipelines that have made the last step.
        was_skipped: whether that step was left out after an overflow.
        batch_group: once started, the ranks that can use one rank's batches: all, or a pipeline of an elastic job.
    """

    _running: ClassVar[list[TrainerJob]] = []  # a process has one process group, and so one running job

    def __init__(self, model: nn.Module, optimizer: Optimizer, loss: TrainerLoss, world: World, args: Any) -> None:
        if any(isinstance(parameter, Released) for parameter in model.parameters()):
            raise UserError(
                "an earlier Trainer has split this model into stages; keep using that one, or call its save_model and "
                "load the model from there"
            )
        self.model = model
        self.optimizer = optimizer
        self.loss = loss
        self.world = world
        self.live = list(range(world.num_pipelines))
        self.was_skipped = False
        self._methods = ExitStack()  # restores the model's methods
        self._depth = 0  # how many calls are under way
        self._has_warned: set[str] = set()
        self._accumulate = args.gradient_accumulation_steps
        self._microbatch_numbers = itertools.count()
        self._compared_data: TrainingData | None = None
        self._verdict: Verdict | None = None  # on those data, if they differ between the ranks
        self._kept_gradients: gradients.Gradients = ()  # of the last update
        self._shown_gradients: gradients.Gradients = ()
        super().__init__(model, optimizer, loss=loss, count=lambda batch: batch["weight"], argv=[], **options_of(args))

    @override
    def _for_attempt(self, settings: Settings) -> Settings:
        self._must_split = settings.microbatches is not None  # a count that the launcher gives changes no loss
        return for_this_attempt(settings, self.world)

    @override
    def _join_job(self, options: Options) -> World:
        return self.world

    @override
    def _describe(self) -> str:
        return describe_batch(self.model, replace(self.settings, accumulate=self._accumulate), self.world)

    @property
    def is_started(self) -> bool:
        return self._started is not None

    @property
    def is_split(self) -> bool:
        return self.is_started and max(self.world.placement.depths) > 1

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    # --- training

    def start(self, batch: GlobalBatch, count_items: Callable[[Any], Any]) -> None:
        """Cut the model on a batch, and find out how batches can be divided. `count_items` is Trainer's."""
        while self._running:
            self._running.pop().close()
        world = self.world
        with self.loss.undoing_records(), self._call():
            test = MeanTest(self.model, self.loss, count_items, world.device)
            mean = test.run(batch)
            has_other_rows = not batch.is_divisible or batch.size > self.settings.global_batch_size(world.num_pipelines)
            if mean is Mean.NONE and has_other_rows and world.num_pipelines > 1:
                raise UserError(
                    "the batches have no row per sample, so they cannot be divided among the pipelines; let the loader "
                    "use the trainer's data_collator, or use one pipeline"
                )
            self._start(self._data_of(batch, test.labels, count_items))
            trainer = self._rank.trainer
            if not hasattr(self.model, "generate"):
                self._rank.generation = Generation(self.model, trainer, for_forward=True)
            trainer.max_microbatches = trainer.settings.num_microbatches * self._accumulate
            self.batch_group = self._make_batch_group()

            self._mean = Mean[self.of_main(mean.name)]
            self._labels = test.labels
            self._division = Division(test.count_of(self._mean), min_samples=trainer.least_samples)
            if self._divides_batches and self.loss.has_labels and self._mean not in (Mean.NONE, Mean.ROUTER):
                logger.info(f"the loss of a batch is {self._mean.value}; if not, set trainer.loss_is_mean_over")
        self._running.append(self)

    def _make_batch_group(self) -> BatchGroup:
        world = self.world
        if world.size == 1 or self._rank.trainer.collectives.is_elastic:
            ranks = tuple(world.placement.ranks_of(world.pipeline))
            return BatchGroup(world, world.pipeline_group(), ranks, source=ranks[0])
        return BatchGroup(world, dist.group.WORLD, tuple(range(world.size)), source=self.of_main(world.rank))

    @property
    def _divides_batches(self) -> bool:
        return self._rank.trainer.settings.num_microbatches * self.num_pipelines > 1

    def _data_of(self, batch: GlobalBatch, count: Count | None, count_items: Callable[[Any], Any]) -> UserData:
        """Return the example to cut the model on, and real micro-batches of any size to measure it with."""

        def as_microbatch(inputs: Mapping[str, Any]) -> dict[str, Any]:
            items = count_items(inputs)
            return microbatch(inputs, items=None if items is None else max(1.0, float(items)))

        data = prepare_own_batches(self.model, [as_microbatch(batch.example(count))], loss=self.loss, count=self._count)
        samples = data.batches.with_samples(
            lambda size: as_microbatch(batch.part(range(size if batch.is_divisible else batch.size)))
        )
        return replace(data, batches=samples)

    def update(self, step: Step, data: TrainingData) -> float:
        """Make one update, and return the loss of the global batches; the same on all ranks.

        Raises:
            UserError: before the first update on `data`, if the ranks' data differ in a way that cannot be trained on.
        """
        with self.loss.undoing_records(), self._call():
            rank = self._rank
            trainer = rank.trainer
            global_batch = self.settings.global_batch_size(self.num_pipelines) * self._accumulate
            self._checkpoints.note_step(rank.trainer, global_batch)
            rank.before_step()
            if data is not self._compared_data:
                self._compare_data(data, step)
            parts = self._own_parts(step)
            weighed = rank.data.weigh([(part.microbatch, part.samples) for part in parts])
            inputs, weights = zip(*weighed, strict=True)
            if self._why_no_gradients() is None:
                trainer.stage.on_gradients = self._keep_gradients
            skipped = trainer.stage.skipped_updates
            trainer.begin_own_batches()
            with self.loss.collecting_metrics() as metrics:
                loss = trainer.step(inputs, weights)["loss"]
            self.was_skipped = trainer.stage.skipped_updates > skipped

        report = self._report(step, parts, loss, metrics)
        summary = StepSummary(*self._combine(report, partial(summarise, trl_metrics=self.loss.trl_metrics)))
        self.live = summary.live
        self._record(summary)
        if summary.batches_differ and not self.data_differ:
            problem = self._judge(data).refusal
            if problem:
                self._warn_once(problem)  # a refusal now would lose the steps so far
        return summary.loss

    def _own_parts(self, step: Step) -> list[Part]:
        """Return this pipeline's micro-batches."""
        splits = self._may_split(step)
        if self._verdict is None or not self._verdict.is_shared:
            return self._parts_of(self.pipeline, step, splits=splits)
        all_parts = [self._parts_of(pipeline, step, splits=splits) for pipeline in range(self.num_pipelines)]
        return list(self.batch_group.share(all_parts)[self.pipeline])

    def _may_split(self, step: Step) -> bool:
        """Whether a pipeline's share of this step's batches runs in several micro-batches; warns if it is no mean."""
        is_mean = self._mean not in (Mean.NONE, Mean.ROUTER)
        if self._mean is Mean.EVEN_BATCHES:
            is_mean = all(map(self._division.is_even, step.batches))
        if not is_mean and self._divides_batches:
            is_split = self._must_split and self._rank.trainer.settings.num_microbatches > 1
            self._warn_once(_not_a_mean(self._mean, self.world, is_split=is_split))
        return is_mean or self._must_split

    def _parts_of(self, pipeline: int, step: Step, *, splits: bool) -> list[Part]:
        settings = self.settings
        sizes = [settings.batch_size_of(index) if index in self.live else 0 for index in range(self.num_pipelines)]
        count = settings.microbatches_of(pipeline) if splits else 1  # a checkpoint may change it

        # The live pipelines take over the samples of the lost ones.
        growth = math.ceil(settings.global_batch_size(self.num_pipelines) / sum(sizes))
        division = replace(self._division, parts=count * growth)
        return division.microbatches(step, lambda size: shares(range(size), sizes)[pipeline], self._microbatch_numbers)

    def _report(self, step: Step, parts: Sequence[Part], loss: float, metrics: Mapping[int, Numbers]) -> StepReport:
        weight = None
        sizes: list[tuple[int, int, Numbers]] = []
        if self.stage == 0:
            weight = sum(float(part.microbatch["weight"]) for part in parts)
            for part in parts:
                if self.loss.trl_metrics is not None and part.batch is not None:
                    part_sizes = sizes_of(part.microbatch["inputs"], part.samples, self._labels)
                    sizes.append((int(part.microbatch["number"]), part.batch, part_sizes))
        return StepReport(
            pipeline=self.pipeline,
            loss=loss,
            weight=weight,
            checksum=checksum(tensors_in(sorted(step.batches[0].inputs.items())), limit=_CHECKED_ELEMENTS),
            left_out=sorted(self.loss.left_out),
            sizes=sizes,
            metrics=list(metrics.items()),
        )

    def _record(self, summary: StepSummary) -> None:
        """Give the trainer what its `compute_loss` would have recorded, and warn of what is missing."""
        if self.loss.trl_metrics is not None:
            for metrics in summary.trl_metrics:
                self.loss.trl_metrics.record(metrics)
        self.loss.left_out.update(summary.left_out)
        if summary.left_out:
            names = ", ".join(f"self.{name}" for name in summary.left_out)
            self._warn_once(
                f"what compute_loss records in training ({names}) is undone, and left out of the log with all else "
                "that the subclass's log() adds in training, since it runs on parts of a batch and ends on the last "
                "stage only"
            )

    # --- data that differ between the ranks

    @property
    def data_differ(self) -> bool:
        """Whether the ranks have loaded different training batches."""
        return self._verdict is not None

    def _compare_data(self, data: TrainingData, step: Step) -> None:
        self._verdict = None
        if self.world.size > 1:
            first_batch = digest(step.batches[0].inputs)
            if not self._is_alike([first_batch, data.describe_loop()]):
                problem = self._judge(data).refusal
                if problem:
                    raise UserError(problem)
        self._compared_data = data

    def _judge(self, data: TrainingData) -> Verdict:
        source = None if self._rank.trainer.collectives.is_elastic else self.batch_group.source
        description = data.describe_loop() | data.describe_samples()
        verdict = Verdict(*self._combine(description, partial(judge, source=source, pipelines=self.num_pipelines)))
        if verdict.warning is not None:
            self._warn_once(verdict.warning)
        self._verdict = verdict
        return verdict

    def compare_evaluation_data(self, own_checksum: int, name: str) -> None:
        """Warn if the ranks have loaded different batches in the evaluation whose metrics have this prefix."""
        with self._call():
            self._rank.agree("evaluate")
            if self._is_alike(own_checksum):
                return
        source = self.batch_group.source
        effect = f"all get the metrics of rank {source}'s samples alone, and the predictions in its order"
        if self._rank.trainer.collectives.is_elastic:
            effect += " or in that of their own pipeline's first stage"
        self._warn_once(
            f"the ranks have different {name} samples, or have them in different orders, so {effect}; {SEED_REMEDY}"
        )

    # --- gradients

    def _why_no_gradients(self) -> str | None:
        if self.is_split:
            return gradients.IN_STAGES
        if self._rank.trainer.collectives.is_elastic and self.num_pipelines > 1:
            return gradients.NOT_AVERAGED
        return None

    def _keep_gradients(self, by_slot: Sequence[Tensor | None]) -> None:
        self._kept_gradients = list(zip(self._rank.trainer.stage.weights.parameters, by_slot, strict=True))

    @contextmanager
    def showing_gradients(self) -> Iterator[None]:
        """Let the body read the last update's gradients, or refuse it when it tries. Trainer's loop clears them."""
        why = self._why_no_gradients()
        if why is not None:
            with gradients.refusing_reads(self.model, "a callback's on_optimizer_step", why):
                yield
            return
        with replaced(self, _shown_gradients=self._kept_gradients):
            self._kept_gradients = ()
            gradients.attach(self._shown_gradients)
            yield

    # --- agreement

    def _warn_once(self, text: str) -> None:
        if text not in self._has_warned:
            self._has_warned.add(text)
            with logging_rank(0 if self.is_main else -1):
                logger.warning(f"warning: {text}")

    def _add_up(self, values: Mapping[str, float]) -> dict[str, float]:
        total = self._rank.trainer.collectives.sum_over_all(dict(values))
        self._check_connected()  # else `total` is this rank's alone
        return total

    def _combine(self, value: Any, reduce: Callable[[list[Any]], Any]) -> Any:
        try:
            return combine(self._rank.trainer.collectives, value, reduce)
        except DEFERRED_ERRORS:
            self._has_failed = True
            self._check_connected()
            raise

    def _check_connected(self) -> None:
        collectives = self._rank.trainer.collectives
        if isinstance(collectives, ElasticCollectives):
            client = collectives.elastic_group.client
            if client.fenced or client.failure is not None:
                self._has_failed = True
                raise client.failure or PeerLost(
                    f"pipeline {self.pipeline} was declared lost, and cannot rejoin a Trainer"
                )

    def _is_alike(self, value: Any) -> bool:
        return bool(self._combine(value, lambda values: all(other == values[0] for other in values)))

    def of_main(self, value: Any) -> Any:
        """Return the main rank's JSON value; the lowest rank's, if that one has just been lost."""

        def choose(rows: list[Any]) -> Any:
            return next((row for row in rows if row["is_main"]), rows[0])["value"]

        return self._combine({"is_main": self.is_main, "value": value}, choose)

    def vote(self, wishes: Mapping[str, bool]) -> tuple[set[str], Decision]:
        """Return what any rank wishes, and what follows from the signals that ranks have received; also a barrier."""
        with self._call():
            self._rank.agree("step")
            votes = {name: 1.0 for name, is_wished in wishes.items() if is_wished}
            votes |= signal_votes(current_watch(), self.world, elastic=self._rank.trainer.collectives.is_elastic)
            total = self._add_up(votes)
        wished = total.keys() & wishes.keys()
        decision = decide(total, live=len(self.live), min_replicas=self.settings.min_replicas or 1)
        return wished, decision

    def main_metrics(self, metrics: Any) -> dict[str, Any]:
        """Return those of the main rank's metrics that can be sent; on that rank itself, none."""
        if self.world.size == 1:
            return {}
        with self._call():
            self._rank.agree("evaluate")
            rank, shared = self.of_main([self.rank, sendable(metrics) if isinstance(metrics, Mapping) else {}])
        return {} if rank == self.rank else shared

    def from_pipeline(self, source: int, value: Any) -> Any:
        """Return the nested host tensors that this stage has in one pipeline of a static job."""
        collectives = self._rank.trainer.collectives
        assert isinstance(collectives, StaticCollectives)
        if not self.world.placement.is_rectangle:  # all stages of a pipeline have the same
            return transfer(value, dist.group.WORLD, source=self.world.rank_of(source, 0))
        return transfer(value, collectives.column(), source=source)

    def synchronise(self) -> None:
        """Give all pipelines the same weights and statistics, which under local SGD they do not have in general."""
        with self._call():
            self._rank.agree("evaluate or pipe.save")
            self._rank.trainer.end_own_batches()

    def use_snapshots(self, snapshots: Snapshots, output_dir: str) -> None:
        """Find out whether the hosts share `output_dir`; if not, `save` collects its checkpoints on the main rank."""
        with self._call():
            self._rank.agree("pipe.save")
            snapshots.connect(self._rank.trainer.collectives, output_dir)
            self._rank.trainer.snapshots = snapshots

    def snapshot(self, values: Mapping[str, Any], *, background: bool) -> None:
        """Take a snapshot with these JSON values, after `synchronise`."""
        with self._call():
            rank = self._between_passes("save")
            rank.agree("save")
            rank.trainer.snapshot(values, background=background)

    def stop(self, decision: Decision, step: int) -> None:
        """Leave the job after the checkpoint that a signal has asked for, if this pipeline is to.

        Raises:
            Preempted: it is.
        """
        if not decision.whole_job and self.pipeline not in decision.leaving:
            self.live = [pipeline for pipeline in self.live if pipeline not in decision.leaving]
            return
        announces = self.is_main if decision.whole_job else self.stage == 0
        if announces:
            who = current_watch().announcement(decision.number, None if decision.whole_job else self.pipeline)
            with logging_rank(0):
                logger.warning(f"{who} after {step} steps", extra=STDOUT)
        replicas = self._rank.trainer.replicas
        if isinstance(replicas, ElasticReplicas) and not decision.whole_job:
            replicas.leave()
        else:
            with suppress(PeerLost, TooFewReplicas):  # the checkpoint is complete, whoever goes away now
                self.close()
        self._has_failed = True
        raise Preempted(decision.number, whole_job=decision.whole_job)

    # --- the model's methods

    @override
    @contextmanager
    def _call(self) -> Iterator[None]:
        if self._is_closed:
            raise UserError("this Trainer's job has ended, by end() or because another has begun; use it before that")
        with self._own_methods(), super()._call():
            yield
        gradients.attach(self._shown_gradients)  # a callback's call has cleared them

    @contextmanager
    def _own_methods(self) -> Iterator[None]:
        """Give the model its own methods in the body, and afterwards those that run through the stages."""
        self._methods.close()
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth and self.is_split:
                methods = {
                    "forward": self._forward,
                    "generate": self._generate,
                    "save_pretrained": self._save_pretrained,
                }
                self._methods.enter_context(self._with_methods(methods))

    def _with_methods(self, methods: Mapping[str, Any]) -> AbstractContextManager[None]:
        """Replace those of these methods that the model has; each gets the model's own as its first argument."""
        replacements: dict[str, Any] = {}
        for name, method in methods.items():
            if hasattr(self.model, name):
                original = getattr(self.model, name)
                replacements[name] = wraps(original)(partial(method, original))
        return replaced(self.model, **replacements)

    def evaluating(self) -> AbstractContextManager[None]:
        """Return the context of an evaluation, in which a whole model also runs in the precision of training."""
        return self._with_methods({} if self.is_split else {"forward": self._forward})

    def _autocast(self) -> AbstractContextManager[Any]:
        dtype = AMP[self.settings.amp]
        return torch.autocast(self.world.device.type, dtype=dtype, enabled=dtype is not None)

    def _forward(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self._own_methods(), self._autocast():
            if self.is_split:
                result = self._rank.generation(args, kwargs, join_export=self._join_export, method=forward)
            else:
                result = forward(*args, **kwargs)
        return convert_to_fp32(result) if AMP[self.settings.amp] else result

    def _generate(self, _: object, /, *args: Any, **kwargs: Any) -> Any:
        with self._own_methods(), self._autocast():
            return self.generate(*args, **kwargs)

    def _save_pretrained(self, _: object, /, save_directory: Any, is_main_process: bool = True, **options: Any) -> None:
        given = [name for name, value in options.items() if value is not None and name != "safe_serialization"]
        if given:
            raise UserError(f"save_pretrained({given[0]}=) of a model that is split into stages; leave it out")
        self.export(save_directory, processing_class=False)


def _not_a_mean(mean: Mean, world: World, *, is_split: bool) -> str:
    clauses = [f"the loss of a batch is {mean.value}"]
    if is_split:
        clauses.append("it is averaged over --microbatches nevertheless")
    else:
        batch = "any other batch" if mean is Mean.EVEN_BATCHES else "a batch"
        clauses.append(f"so each pipeline runs its share of {batch} as one micro-batch, unless you give --microbatches")
    if world.num_pipelines > 1:
        clauses.append("as under DDP, it differs from the loss of the global batch")
    clauses.append("trainer.loss_is_mean_over states what it is a mean of")
    return "; ".join(clauses)
