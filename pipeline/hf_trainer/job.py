"""The job under a Trainer: the collective operations that the Trainer's loop needs, from the first batch to the end."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer

from pipeline.cluster.world import World
from pipeline.core.agreement import decode_inner_record, encode_record
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import PeerLost, UserError
from pipeline.export.model_files import ModelFiles
from pipeline.frontend.loss.mean import Finding, Mean
from pipeline.frontend.loss.weighting import log_replicas_as_in_ddp
from pipeline.frontend.options import resolve_options
from pipeline.frontend.start import describe_batch
from pipeline.hf_trainer.batches import ROWS_REMEDY, Batch, Step, microbatch
from pipeline.hf_trainer.checks import options_of
from pipeline.hf_trainer.differing_data import SEED_REMEDY, TrainingData
from pipeline.hf_trainer.exchange import sendable
from pipeline.hf_trainer.forward_passes import ForwardPasses
from pipeline.hf_trainer.gradients import UpdateGradients
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.hf_trainer.loss_mean import LossKind, TrainerMeanTest, coupling_of
from pipeline.hf_trainer.loss_weights import loss_weights_of, without_loss_weights
from pipeline.hf_trainer.model_methods import ModelMethods
from pipeline.hf_trainer.step_report import StepReport
from pipeline.hf_trainer.step_totals import StepTotals
from pipeline.hf_trainer.updates import Updates, listed
from pipeline.hf_trainer.whole.saving import Saving
from pipeline.hf_trainer.whole.state import ModelState
from pipeline.loading.collator_traits import UNDIVIDED
from pipeline.loading.counting import Count
from pipeline.loading.user_batches import UserData, prepare_own_batches
from pipeline.models.offloading import stop_offloading
from pipeline.models.replay.plan import Plan
from pipeline.models.replay.released import Released
from pipeline.replan.snapshots import Snapshots
from pipeline.settings import Settings
from pipeline.stage.optim.user import UserOptimizer, check_no_optimizer_options
from pipeline.stepped.calls import JobCall, Wording
from pipeline.stepped.job import SteppedJob, Vote
from pipeline.stepped.options import check_loop_options
from pipeline.stepped.peers import Peers
from pipeline.train.attempts.attempt_settings import attempt_decisions
from pipeline.train.choices.graphs import describe_eager
from pipeline.train.plan import BatchPlan, Evaluation
from pipeline.train.startup import set_up_device
from pipeline.unchanged.script_barriers import ending_with_the_group
from pipeline.unchanged.trainer_program import SPLIT_REMEDY

logger = get_logger(__name__, rank_zero_only=True)

# Not in `output_dir`: many scripts refuse to start or restart unless that directory is empty or has a checkpoint.
PLAN_FILE = Path("heturun-plan.txt")
WHOLE_MODEL_SHARE = 0.9  # a stage with this share of the parameters counts as holding the whole model
_WORDING = Wording(
    calls={
        JobCall.STEP: "train or wait for everyone",
        JobCall.EVALUATE: "evaluate",
        JobCall.SAVE: "save a checkpoint",
        JobCall.LOAD: "load a checkpoint",
        JobCall.LOAD_WEIGHTS: "load weights",
        JobCall.EXPORT: "save the model to",
        JobCall.GENERATE: "generate",
        JobCall.SYNCHRONISE: "evaluate, save a checkpoint or end training",
        JobCall.COMPARE_MODELS: "call evaluate, predict or train",
        JobCall.BEGIN_SNAPSHOTS: "start training",
        JobCall.BARRIER: "wait at a barrier",
        JobCall.CLOSE: "call end or have exited",
    },
    remedy="call train, evaluate and predict on every rank, and branch on the rank only to print or write",
)


class TrainerJob:
    """One rank of a Trainer's job. Unless noted, all ranks call each method.

    Attributes:
        loss_kind: what start-up has found out about the loss; exists once the job has started.
        is_mid_training: whether an update has been made since the last training ended.
    """

    _running: ClassVar[list[TrainerJob]] = []  # a process has one process group, and so one running job
    _trained_in_stages: ClassVar[WeakSet[nn.Module]] = WeakSet()  # the modules of earlier jobs

    def __init__(self, model: nn.Module, optimizer: Optimizer, loss: TrainerLoss, world: World, args: Any) -> None:
        if any(isinstance(parameter, Released) for parameter in model.parameters()):
            raise UserError(
                "an earlier Trainer has split this model into stages; keep using that Trainer, or call its save_model "
                "and load the saved model"
            )
        self.model = model
        self.optimizer = optimizer
        self.loss = loss
        self.world = world
        self.pipeline = world.pipeline
        self.num_pipelines = world.num_pipelines

        options = resolve_options(options_of(args, world), [])
        check_no_optimizer_options(options.given)
        check_loop_options(options)
        user_optimizer = UserOptimizer(model, optimizer, unclipped=loss_weights_of(model))
        given = attempt_decisions(options.settings, world)
        if given.settings.init is not None and any(part in self._trained_in_stages for part in model.modules()):
            given = given.add(init=None, init_partial=False)  # --init would undo the earlier training
        asks_for_graphs = given.settings.cuda_graphs == "on"
        given = given.add(cuda_graphs="off")
        settings = given.settings
        self._must_split = options.settings.microbatches is not None  # a count that the launcher gives changes no loss
        self._accumulate = args.gradient_accumulation_steps
        self._loop = SteppedJob(
            model, user_optimizer, given, world, files=ModelFiles(model), check=True, close=self.end, wording=_WORDING
        )
        self.state = ModelState(self._loop)
        self.saving = Saving(world, settings)
        self.methods = ModelMethods(self._loop, self.state, self.saving, self.call)
        self.is_mid_training = False
        self._until_closed = ExitStack()
        self.passes = ForwardPasses(self._loop)
        self.gradients = UpdateGradients(self._loop)
        with logging_rank(world.rank):
            logger.info(describe_batch(model, settings, world, accumulate=self._accumulate))
            if asks_for_graphs:
                logger.info(describe_eager("a Trainer's loss keeps records of every batch in Python"))
            set_up_device(settings, world)

    @classmethod
    def running(cls) -> TrainerJob | None:
        """Return the job that this process has started last."""
        return next(iter(cls._running), None)

    @property
    def settings(self) -> Settings:
        return self._loop.settings

    @property
    def peers(self) -> Peers:
        return self._loop.peers

    @property
    def batch(self) -> BatchPlan:
        return self._loop.batch

    @property
    def batch_sizes(self) -> tuple[int, ...]:
        """The batch size of each pipeline; known before the job starts."""
        return self.batch.sizes if self.is_started else BatchPlan.of(self.settings, self.num_pipelines).sizes

    @property
    def least_samples(self) -> int:
        return self._loop.least_samples

    @property
    def cut_plan(self) -> Plan:
        return self._loop.cut_plan

    @property
    def is_started(self) -> bool:
        return self._loop.is_started

    @property
    def is_split(self) -> bool:
        return self._loop.is_split

    @property
    def is_closed(self) -> bool:
        return self._loop.is_closed

    @property
    def is_running(self) -> bool:
        return self._loop.is_running

    @property
    def is_whole(self) -> bool:
        """Whether the script has the whole model, as it does between the Trainer's calls."""
        return self._loop.script_has_model

    @property
    def is_main(self) -> bool:
        return self._loop.is_main

    @contextmanager
    def call(self, *, runs_model: bool = True) -> Iterator[None]:
        """Run the body as `SteppedJob.call` does, with the model's original methods restored."""
        if self.is_closed:
            raise UserError(
                "this Trainer's job has ended, because end() was called or another job started; "
                "finish using the Trainer before its job ends"
            )
        self.state.stop_being_awaited()
        with self.methods.originals(), self._loop.call(runs_model=runs_model):
            yield
        self.gradients.attach()  # a call from a callback has cleared the gradients

    def close(self) -> None:
        """Wait for the other ranks and leave the job."""
        self.state.stop_being_awaited()
        self._until_closed.close()
        with self.methods.originals():
            self._loop.close()

    def end(self) -> None:
        """Close the job when the script asks for it, or exits."""
        try:
            self.close()
        except PeerLost:
            # With a whole model no rank needs another, and a rank may merge or upload beyond --timeout.
            if not self.is_whole:
                raise
            with self.methods.originals():
                self._loop.close()  # the job has failed, so this call waits for no rank

    # --- training

    def start(
        self, batch: Batch, count_items: Callable[[Any], Any], *, for_training: bool, collator_needs_batch: bool
    ) -> None:
        """Cut the model on a batch, and find out how to divide batches. `count_items` gives `num_items_in_batch`."""
        while self._running:
            self._running.pop().close()
        world = self.world
        stop_offloading(self.model)
        with self.loss.undoing_records(), self.call(), self.state.cutting(for_training=for_training):
            test = TrainerMeanTest(self.model, self.loss, count_items, world.device)
            found = test.run(batch)
            has_other_rows = not batch.is_divisible or batch.size > self.settings.global_batch_size(world.num_pipelines)
            if found.mean in (Mean.NONE, Mean.RANDOM) and has_other_rows and world.num_pipelines > 1:
                raise UserError(
                    "the batches do not have one row per sample, so they cannot be divided among the pipelines; "
                    f"make the loader use the trainer's data_collator, or {ROWS_REMEDY}, or use one pipeline"
                )
            may_keep_records = self._may_keep_records(test, batch, for_training=for_training)
            data = self._data_of(batch, test.labels, count_items)
            coupling = coupling_of(found)
            if collator_needs_batch and not batch.has_rows and not coupling.reason:
                coupling = UNDIVIDED
            data = replace(data, coupling=coupling)
            if for_training:
                data = replace(data, own_accumulate=self._accumulate)
            self._loop.start(data, loss=self.loss, evaluation=Evaluation(), plan_file=PLAN_FILE)
            self._loop.connect_for_forwards()
            self.state.connect()
            self.peers.form_batch_group()
            of_main = self.peers.of_main([found.to_values(), may_keep_records, batch.has_rows])
            values, self.loss.keeps_records, has_rows = of_main
            found = Finding.from_values(values)
            self._warn_of_whole_last_stage()
            self.loss_kind = LossKind(
                mean=found.mean, counts=found.counts, count=test.count_of(found), labels=test.labels, has_rows=has_rows
            )
            log_replicas_as_in_ddp(found, pipelines=world.num_pipelines)
            self._updates = Updates(
                self._loop,
                self.loss,
                self.passes,
                self.loss_kind,
                accumulate=self._accumulate,
                must_split=self._must_split,
                first_pipelines=len(self.settings.nominal_batch_sizes or range(world.num_pipelines)),
            )
        self._running.append(self)
        self._until_closed.enter_context(ending_with_the_group(self.end))
        if self.is_split:
            self._until_closed.enter_context(self.methods.serving_at_barriers())

    def _may_keep_records(self, test: TrainerMeanTest, batch: Batch, *, for_training: bool) -> bool:
        """Return whether the loss's records can stay for a subclass's `log`.

        Raises:
            UserError: the loss depends on records, which training would discard.
        """
        loss = self.loss
        may_record = loss.is_custom and loss.has_labels and (loss.has_own_log or bool(loss.recorded_in))
        if not (may_record and test.depends_on_records(batch)):
            return loss.has_own_log and loss.is_custom
        if for_training and not loss.recorded_in_state:
            raise UserError(
                f"the loss depends on values that compute_loss stores ({listed(loss.recorded_in)}), which a pipeline "
                f"cannot keep; read self.state.global_step instead, or {SPLIT_REMEDY}"
            )
        return False

    def _warn_of_whole_last_stage(self) -> None:
        parameters = list(self.model.parameters())
        total = sum(parameter.numel() for parameter in parameters)
        local = sum(parameter.numel() for parameter in parameters if not isinstance(parameter, Released))
        shares_layers = self._loop.num_ties > 1  # tied embeddings may be most of a small model
        if self.peers.on_any_rank(self.world.is_last_stage and shares_layers and local >= WHOLE_MODEL_SHARE * total):
            self.peers.warn_once(
                "the last stage holds the whole model, since the loss calls the model more than once or reads its "
                "weights; training is still correct, but the pipeline saves no memory; to save memory, combine the "
                "inputs into one call, or replace --trainer with --split, which keeps the model split across "
                "several calls"
            )

    def _data_of(self, batch: Batch, count: Count | None, count_items: Callable[[Any], Any]) -> UserData:
        """Return the example on which to cut the model, and real micro-batches of any size for profiling."""

        def as_microbatch(inputs: Mapping[str, Any]) -> dict[str, Any]:
            items = count_items(inputs)
            return microbatch(inputs, items=None if items is None else max(1.0, float(items)))

        reference = self.loss.reference

        def sample(size: int) -> dict[str, Any]:
            inputs = batch.part(range(size if batch.is_divisible else batch.size))
            return as_microbatch(inputs if reference is None else reference.for_measuring(inputs))

        example = batch.example(count)
        if reference is not None:
            example = reference.for_example(example, self.world.device)
        data = prepare_own_batches(
            self.model, [as_microbatch(example)], loss=self.loss, count=lambda part: part["weight"]
        )
        return replace(data, batches=data.batches.with_samples(sample))

    def update(self, step: Step, data: TrainingData) -> StepTotals:
        """Make one update, and return the totals that the ranks have agreed on before it. Its report is then due."""
        undoing_records = nullcontext() if self.loss.keeps_records else self.loss.undoing_records(keeps_state=True)
        with undoing_records, self.call():
            update = self._updates.run(step, data, self.gradients)
        self.is_mid_training = True
        self._updates.prepare_report(update)
        return update.totals

    def report(self) -> None:
        """Agree on the last update's report if it is due, after which `last_loss` and `log_calls` are known."""
        if self.is_started and self._updates.due_report is not None:
            self._updates.take_report(self.peers.agree(self._updates.due_report))

    @property
    def last_loss(self) -> float:
        """The loss of the last update's global batches; the same on all ranks."""
        return self._updates.loss

    @property
    def was_skipped(self) -> bool:
        """Whether the last update was skipped after an overflow."""
        return self._updates.was_skipped

    @property
    def log_calls(self) -> list[dict[str, Any]]:
        """What `compute_loss` has passed to `self.log` in the last update, once for each batch."""
        return self._updates.log_calls

    @property
    def grad_norm(self) -> float | None:
        """The gradient's norm in the last update, before clipping."""
        return self._loop.grad_norm

    @property
    def data_differ(self) -> bool:
        """Whether the ranks have loaded different training batches."""
        return self._updates.data_differ

    @property
    def uses_one_ranks_batches(self) -> bool:
        """Whether one rank sends all pipelines their rows, because the ranks have loaded different batches."""
        return self._updates.uses_one_ranks_batches

    @property
    def why_one_ranks_batches(self) -> str:
        """The reason for `uses_one_ranks_batches`; the text completes "since"."""
        return self._updates.why_one_ranks_batches

    # --- between two updates

    def note_loading(self, waited_s: float, reads: Iterable[tuple[float, int]], *, processes: int) -> None:
        """See `SteppedJob.note_loading`."""
        self._loop.note_loading(waited_s, reads, processes=processes)

    def vote(self, wishes: Iterable[str] = ()) -> Vote:
        """Return what any rank's callbacks request, with the job's signals and clocks; also a barrier."""
        with self.call(runs_model=False):
            return self._loop.vote(wishes)

    def vote_after_update(self, wishes: Iterable[str]) -> Vote:
        """Like `vote`, but also do the work of `report` in the same agreement."""
        report = self._updates.due_report
        if report is None:
            return self.vote(wishes)
        with self.call(runs_model=False):
            vote = self._loop.vote(wishes, encode_record(report))
        self._updates.take_report(decode_inner_record(StepReport, vote.record))
        return vote

    def synchronise(self) -> None:
        """Give all pipelines the same weights and statistics, and the records of all updates."""
        with self.call():
            self._loop.synchronise()
        self.report()

    def stop(self, vote: Vote, step: int) -> None:
        """Leave the job after the checkpoint that a signal has asked for, if this pipeline has to leave.

        Raises:
            Preempted: this pipeline leaves.
        """
        live = self._updates.live
        self._loop.stop_if_signalled(vote, live=len(live), step=step)
        self._updates.live = [pipeline for pipeline in live if pipeline not in vote.leaving]

    # --- between the Trainer's calls

    def note_training(self) -> None:
        """Record that a training has ended; needs no other rank."""
        self.is_mid_training = False
        if self.is_split:
            self._trained_in_stages.update(self.model.modules())

    def fits_the_stages(self) -> bool:
        """Return whether the stages can run the whole model as the script has left it.

        Raises:
            UserError: the stages would run a mixture of different models.
        """
        if not self.is_split:
            return True
        with self.call():
            self._loop.agree(JobCall.COMPARE_MODELS)
            changes = self.state.compare_changes()
        if changes.is_as_cut is None or None in changes.parameters.values():
            raise UserError(
                "the model's weights or adapters were changed on some ranks only, so the stages would run a mix of old "
                "and new weights; change or merge them on all ranks, or modify a copy of the model"
            )
        if None in changes.values.values():  # a GPU and a CPU may only have rounded differently
            self.peers.warn_once(
                "the ranks changed the model's weights in different ways; "
                "each layer keeps the values from the stage that runs it"
            )
        return changes.is_as_cut

    def make_whole(self) -> None:
        """Give every rank the whole model, unless --stay-split is given; if one rank cannot have it, no rank does."""
        if self.state.stays_split:
            return
        problem = None
        if self.is_split:
            with self.call():
                self._loop.agree(JobCall.SYNCHRONISE)
                problem = self.state.fetch()
        if problem is None:
            self.state.make_whole()
        else:
            self.peers.warn_once(
                f"the model stays split, since {problem}; evaluate, save_model and generate (on all ranks) still work"
            )

    # --- evaluation

    def vote_in_evaluation[Record: tuple[Any, ...]](self, record: Record) -> tuple[Vote, Record]:
        """Return the job's signals, and the ranks' records folded into one."""
        with self.call(runs_model=False):
            vote = self._loop.vote((), encode_record(record), JobCall.EVALUATE)
        return vote, decode_inner_record(type(record), vote.record)

    def compare_evaluation_data(self, own_checksum: int, name: str) -> None:
        """Warn if the ranks have loaded different batches in the evaluation whose metrics have the prefix `name`."""
        with self.call():
            self._loop.agree(JobCall.EVALUATE)
            if self.peers.are_alike(own_checksum):
                return
        source = self.peers.batch_group.source
        effect = f"metrics cover only rank {source}'s samples, and predictions are in that rank's order"
        if self.peers.is_elastic:
            effect += " or in the order of each pipeline's first stage"
        self.peers.warn_once(
            f"the ranks have different {name} samples, or have them in different orders, so {effect}; {SEED_REMEDY}"
        )

    def main_metrics(self, metrics: Any) -> dict[str, Any]:
        """Return the main rank's metrics, as far as they can be sent; {} on the main rank itself."""
        if self.world.size == 1:
            return {}
        with self.call():
            self._loop.agree(JobCall.EVALUATE)
            rank, shared = self.peers.of_main(
                [self.world.rank, sendable(metrics) if isinstance(metrics, Mapping) else {}]
            )
        return {} if rank == self.world.rank else shared

    # --- saving and loading; see `SteppedJob`

    def save(self, directory: str | os.PathLike[str]) -> None:
        with self.call():
            self._loop.save(directory)

    def load(self, directory: str | os.PathLike[str]) -> None:
        with self.call():
            self._loop.load(directory)

    def load_weights(self, path: str | os.PathLike[str]) -> None:
        with self.call(), without_loss_weights(self.model):
            self._loop.load_weights(path)

    def export(self, path: str | os.PathLike[str], *, processing_class: Any = None) -> None:
        with self.call():
            self._loop.export(path, processing_class)
        self.saving.has_saved = True

    def use_snapshots(self, snapshots: Snapshots, output_dir: str) -> None:
        with self.call():
            self._loop.use_snapshots(snapshots, output_dir)

    def snapshot(self, values: Mapping[str, Any], *, background: bool) -> None:
        with self.call():
            self._loop.snapshot(values, background=background)
