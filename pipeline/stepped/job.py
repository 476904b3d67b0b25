"""One process's part in a job whose loop is the caller's: a loop around `heturun.Pipeline`, or a Trainer's loop.

    the model is whole ── start ──► it is cut, and the ranks are connected (`SteppedRank`) ── close ──► it has ended

The model can be cut only when the first data arrive. A checkpoint that is loaded earlier waits until then.
"""

import atexit
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from pipeline.checkpointing.pretrained import fill_module
from pipeline.checkpointing.resume import ResumeState
from pipeline.cluster.world import World
from pipeline.core.log import logging_rank
from pipeline.errors import PeerLost, Preempted, TooFewReplicas, UserError
from pipeline.export.final_weights import Weights, copy_weights, stage_weights
from pipeline.export.model_files import ModelFiles, checked_processing_class, load_exported
from pipeline.frontend.cut import prepare_for_trials, stored_weights
from pipeline.frontend.earlier_jobs import abandon, end_earlier_jobs, forget_open, keep_open
from pipeline.frontend.generation import MIN_PATIENCE_S, Generation, main_stage, patience_s
from pipeline.frontend.job import check_may_run_again, chief_host
from pipeline.frontend.own_module import replaced
from pipeline.frontend.result import Result
from pipeline.frontend.start import check_start
from pipeline.loading.user_batches import UserData
from pipeline.models.global_rng import kept_torch_generators
from pipeline.models.modes import training_mode
from pipeline.models.origins import Origin
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.function_recorder import FunctionRecorder
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.plan import Plan
from pipeline.replan.snapshots import Snapshots
from pipeline.settings import Settings
from pipeline.stage.optim.user import UserOptimizer
from pipeline.stepped.calls import JobCall, Wording
from pipeline.stepped.checkpoints import LoopCheckpoints, kept_group_options
from pipeline.stepped.data_passes import DataPasses
from pipeline.stepped.optional_calls import Board, CallVote
from pipeline.stepped.options import check_loop_launcher
from pipeline.stepped.peers import Peers
from pipeline.stepped.rank import SteppedRank
from pipeline.train.choices.microbatches import kept_microbatches
from pipeline.train.decisions import Decisions
from pipeline.train.loop.session import LOOP_STATE as LOOP_STATE
from pipeline.train.loop.session import Vote as Vote
from pipeline.train.loop.stepped import SteppedWorker
from pipeline.train.plan import BatchPlan, Evaluation


class SteppedJob:
    """Starts, steps, saves and ends the job. Unless noted, all ranks call each method, inside `call`.

    Args:
        check: whether to compare the cut model with the whole model.
        close: the caller's function that closes the job, for the end of the script.
        wording: the caller's words for the calls.
        compares_restarts: whether to compare a restarted worker with its first start; a Trainer does that itself.

    Attributes:
        given: the options of the user and the launcher.
        resume: the checkpoint that was loaded last.
        peers, data_passes: the other ranks, and the passes over data sets; both exist once the job has started.
        has_failed: whether the other ranks must not be waited for any more; the caller may set it.
        script_has_model: set by the caller while the model is whole again; calls then leave its weights as they are.

    Raises:
        UserError: the model or the launcher does not fit such a loop.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: UserOptimizer,
        given: Decisions,
        world: World,
        *,
        files: ModelFiles,
        check: bool,
        close: Callable[[], None],
        wording: Wording,
        compares_restarts: bool = False,
    ) -> None:
        check_loop_launcher(world)
        check_start(model, given.settings, world)
        self.model = model
        self.given = given
        self.world = world
        self.files = files
        self._checkpoints = LoopCheckpoints(optimizer, given.settings)
        self.resume: ResumeState | None = None
        self.is_closed = False
        self.has_failed = False
        self.script_has_model = False
        self._optimizer = optimizer
        self._check = check
        self._close_caller = close
        self._wording = wording
        self._compares_restarts = compares_restarts
        self.peers: Peers
        self.data_passes: DataPasses
        self._started: SteppedRank | None = None
        self._stored: Stored | None = None  # the weights of a model on the meta device, until the start

    @property
    def settings(self) -> Settings:
        return self.given.settings

    @property
    def batch(self) -> BatchPlan:
        """The plan's batch and micro-batches, once the job has started."""
        return self._worker.plan.batch

    @property
    def is_started(self) -> bool:
        return self._started is not None

    @property
    def is_split(self) -> bool:
        """Whether the job has started, and any pipeline has several stages."""
        return self.is_started and max(self.world.placement.depths) > 1

    @property
    def is_running(self) -> bool:
        """Whether the job has started, and has neither ended nor failed."""
        return self.is_started and not self.is_closed and not self.has_failed

    @property
    def _rank(self) -> SteppedRank:
        assert self._started is not None
        return self._started

    @property
    def _worker(self) -> SteppedWorker:
        return self._rank.worker

    @property
    def decisions(self) -> Decisions:
        """The options that were given, and what start-up has decided so far."""
        if not self.is_started:
            return self.given
        return replace(self.given, by_startup=self._worker.plan.decisions.by_startup)

    @property
    def data(self) -> UserData:
        """The data that the model was cut on, which give the form of its batches."""
        return self._rank.data

    @property
    def num_ties(self) -> int:
        """How many weights this rank's stage shares with other stages."""
        return len(self._worker.stage.tied.ties)

    @property
    def skipped_steps(self) -> int:
        """How many steps were skipped after an overflow."""
        return self._worker.stage.updater.skipped_updates

    @property
    def cut_plan(self) -> Plan:
        """How the model was cut."""
        return self._rank.cut.recipe.plan

    @property
    def generation(self) -> Generation:
        return self._rank.generation

    @property
    def checks_batches(self) -> bool:
        """As in a `Task`."""
        return self._worker.task.checks_batches

    @property
    def least_samples(self) -> int:
        """The smallest micro-batch that the model accepts."""
        return self._worker.least_samples

    @property
    def grad_norm(self) -> float | None:
        """The gradient's norm in the last step, before clipping, if it was computed."""
        norm = self._worker.stage.updater.grad_norm if self.is_started else None
        return None if norm is None else float(norm)

    @property
    def steps(self) -> int:
        """The number of optimiser steps so far. Between two passes over the data it is the same on all ranks."""
        if self._started is not None:
            return self._worker.steps
        return 0 if self.resume is None else self.resume.updates

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should print, the lowest live rank on the chief's host."""
        world = self.world
        chief = chief_host(self.world)
        live: Iterable[int] = range(world.num_pipelines)
        if self._started is not None:
            live = self._worker.replicas.participants().live
        ranks = (rank for pipeline in live for rank in world.placement.ranks_of(pipeline))
        return world.rank == min(ranks, key=lambda rank: (world.places[rank].host != chief, rank), default=None)

    @contextmanager
    def call(self, *, runs_model: bool = True) -> Iterator[None]:
        """Context of a method of the caller; after any error but a `UserError`, no other rank is waited for.

        Args:
            runs_model: whether the body needs the model in training mode; setting the mode visits all modules.
        """
        if self.is_closed:
            raise UserError(
                "this Pipeline was closed by close(), its `with` block or the start of another job; "
                "call its methods before it is closed"
            )
        mode = training_mode(self.model) if runs_model else nullcontext()
        try:
            with logging_rank(self.world.rank), kept_torch_generators(self.world.device), mode:
                if self._started is not None and not self.script_has_model:
                    self._worker.stage.weights.accept_changes()
                yield
                if self._started is not None and not self.script_has_model:
                    self._started.hide_borrowed_weights()
        except UserError:
            raise
        except BaseException:
            self.has_failed = True
            raise

    # --- the start

    def prepare_for_trials(self) -> None:
        """Let a model on the meta device run trial forwards; needs no other rank."""
        if self._stored is None:
            self._stored = prepare_for_trials(self.model, self.settings)

    def start(
        self, prepared: UserData, *, loss: Loss | None, evaluation: Evaluation, plan_file: Path | None = None
    ) -> None:
        """Cut the model on the example of `prepared`, connect the ranks, and load the state to start from."""
        check_may_run_again(self.settings, self.world)
        end_earlier_jobs(self.world)
        abandon(self.world)  # `keep_open` below undoes this if the start succeeds

        decisions = self.given
        if self.resume is not None:
            microbatches = kept_microbatches(decisions, self.resume.settings, workers=max(self.world.placement.depths))
            if microbatches is not None:
                decisions = decisions.add(microbatches=microbatches)
        self.prepare_for_trials()
        self._started = SteppedRank(
            self.model,
            self._optimizer,
            prepared,
            loss=loss,
            stored=self._stored,
            check=self._check,
            evaluation=evaluation,
            files=self.files,
            plan_file=plan_file,
            decisions=decisions,
            world=self.world,
            wording=self._wording,
            compares_restarts=self._compares_restarts,
        )
        self.peers = Peers(self._worker.collectives, is_main=lambda: self.is_main, on_failure=self._note_failure)
        self.data_passes = DataPasses(self._rank, self._checkpoints, is_main=lambda: self.is_main)
        self._stored = None
        self._load_state()
        keep_open(self.world, self._close_caller)
        if self.world.size > 1 or self.settings.trace:
            atexit.register(self._close_at_exit)

    def _note_failure(self) -> None:
        self.has_failed = True

    def _load_state(self) -> None:
        # `load` has set the groups' options, and the user may have changed them since.
        with kept_group_options(self._optimizer.optimizer):
            self._worker.load(self.resume)

    def fill_whole_model(self) -> None:
        """Give the model that is not cut yet the weights that it is to start from."""
        if self.resume is not None:
            copy_weights(self.model, self._checkpoints.weights(self.resume))
        elif self.settings.init is not None:
            stored = stored_weights(self.model, self.settings.init, partial=self.settings.init_partial)
            fill_module(self.model, stored)

    def connect_for_forwards(self) -> None:
        """Let `generation` run the forward of a model that has no `generate`."""
        if not hasattr(self.model, "generate"):
            self._rank.generation = Generation(self.model, self._worker, for_forward=True)

    # --- a step

    def allow_accumulation(self, batches: int) -> None:
        """Let a step have the micro-batches of this many batches."""
        self._worker.max_microbatches = self.batch.max_microbatches * batches

    def before_step(self, global_batch: int, record: Any = None) -> Any:
        """Agree on a step, which has `global_batch` samples on all pipelines if it is a full one.

        Returns:
            The ranks' `record`s, folded into one; see `SteppedRank.before_step`.
        """
        self._checkpoints.note_step(self._worker, global_batch)
        return self._rank.before_step(record)

    def step(self, parts: Sequence[tuple[Any, int]], *, begins_pass: bool = False) -> dict[str, float]:
        """Train on micro-batches, each with its number of samples, after `before_step`; return the loss and metrics.

        Args:
            begins_pass: whether to begin a pass over the caller's own batches, unless one is under way.
        """
        inputs, weights = zip(*self._rank.data.weigh(parts), strict=True)
        if begins_pass:
            self._worker.begin_own_batches()
        return self._worker.step(inputs, weights)

    def note_loading(self, waited_s: float, reads: Iterable[tuple[float, int]], *, processes: int) -> None:
        """Tell --replan how the next step's batches were loaded; needs no other rank.

        Args:
            waited_s: how long the loop has waited for the batches.
            reads: the seconds and the samples of each read of this pipeline's own rows.
            processes: the number of loader processes; 0 if the loader reads in this process.
        """
        live_stats = self._worker.live_stats
        live_stats.prepared(waited_s)
        for seconds, samples in reads:
            live_stats.read(seconds, samples, processes=processes)

    def pass_gradients_to(self, receive: Callable[[list[tuple[nn.Parameter, Tensor | None]]], None]) -> None:
        """Call `receive` in each step from now on, with this stage's parameters and their clipped gradients."""
        stage = self._worker.stage
        stage.updater.on_gradients = lambda gradients: receive(
            list(zip(stage.weights.parameters, gradients, strict=True))
        )

    # --- this rank's weights; these need no other rank

    def local_weights(self) -> Weights:
        """Return the weights and buffers of this rank's stage, not copies."""
        return stage_weights(self._worker.stage, copy=False)

    def origins(self) -> dict[str, Origin]:
        """Return the location in the --init files of each weight that this rank's stage has loaded from them."""
        return {name: loaded.origin for name, loaded in self._worker.stage.origins.loaded.items()}

    # --- calls of the model that a rank may make alone

    def serve_lone_calls(self, serve: Callable[[], object]) -> None:
        """Set what this rank does when another stage calls the split model alone."""
        self.generation.serve_lone_call = serve

    def make_call_vote(self) -> CallVote:
        """Return this stage's part in the votes on calls of the model while it is whole."""
        world = self.world
        is_main_stage = world.stage == main_stage(world)
        return CallVote(
            Board.of_pipeline(world),
            world.stage,
            world.num_stages,
            patience_s=patience_s(self._worker),
            later_patience_s=0.0 if is_main_stage else min(MIN_PATIENCE_S, world.timeout_s),
        )

    # --- forward passes

    @contextmanager
    def keeping_borrowed_weights(self) -> Iterator[None]:
        """Keep the copies of tied weights between the calls in the body, which must not change a weight."""
        try:
            with replaced(self._rank, keeps_borrowed_weights=True):
                yield
        finally:
            self._rank.hide_borrowed_weights()

    def run_forwards(self, microbatches: Sequence[Any], recorder: FunctionRecorder, *, shares_ties: bool) -> None:
        """Run the recorder's function through the stages of this pipeline, which all call this method."""
        inputs = [self._rank.data.batches.flatten(part) for part in microbatches]
        with torch.inference_mode(False):  # a script may be in inference mode; the stages' buffers outlive that mode
            if shares_ties:
                self._worker.share_tied_weights()
            self._worker.run_forwards(inputs, (torch.ones(1),) * len(inputs), recorder)

    # --- between two steps

    def _check_started(self, call: JobCall) -> None:
        if not self.is_started:
            method = self._wording.calls[call].removeprefix("call ")
            raise UserError(f"{method} was called before the model was split; train or evaluate first")

    def agree(self, call: JobCall) -> None:
        """Wait until all live ranks are about to make this call; see `SteppedRank.agree`."""
        self._check_started(call)
        self._rank.agree(call)

    def vote(self, wishes: Iterable[str], record: Any = None, call: JobCall = JobCall.STEP) -> Vote:
        """Return what any rank requests between two steps, with the job's signals and clocks; also a barrier."""
        vote = self._rank.agree(call, Vote(wishes=frozenset(wishes), record=record))
        self.peers.check_connected()  # else the vote is this rank's alone
        return vote

    def synchronise(self) -> None:
        """Give all pipelines the same weights and statistics, which under local SGD they do not have in general."""
        self.agree(JobCall.SYNCHRONISE)
        self._worker.end_own_batches()

    def stop_if_signalled(self, vote: Vote, *, live: int, step: int) -> None:
        """Leave the job if a signal has asked this pipeline to; `live` counts the live pipelines. Not inside `call`.

        Raises:
            Preempted: a signal has asked this pipeline to leave.
        """
        try:
            with logging_rank(self.world.rank):
                self._worker.session.stop_if_signalled(vote, live=live, progress=f"{step} steps")
        except Preempted as stop:
            if stop.whole_job:
                with suppress(PeerLost, TooFewReplicas):  # the checkpoint is complete, whichever rank is lost now
                    self._close_caller()
            self.has_failed = True
            raise

    def use_snapshots(self, snapshots: Snapshots, directory: str) -> None:
        """Find out whether the hosts share `directory`; if not, `save` collects its checkpoints on the main rank."""
        self.agree(JobCall.BEGIN_SNAPSHOTS)
        snapshots.connect(self._worker.collectives, directory)
        self._worker.session.start_clocks(snapshots)

    def snapshot(self, values: Mapping[str, Any], *, background: bool) -> None:
        """Take a snapshot with these JSON values, after `synchronise`."""
        self.agree(JobCall.SAVE)
        self._worker.session.snapshot(self.steps, background=background, values=values)

    def save(self, directory: str | os.PathLike[str], scheduler: LRScheduler | None = None) -> None:
        """Add a checkpoint to a directory."""
        self.agree(JobCall.SAVE)
        self._checkpoints.save(self._worker, Path(directory).expanduser(), scheduler)

    def load(self, directory: str | os.PathLike[str], scheduler: LRScheduler | None = None) -> ResumeState:
        """Continue from the newest checkpoint in a directory, and return its resume state."""
        if self.is_started:
            self.agree(JobCall.LOAD)
        self.resume = self._checkpoints.read(Path(directory).expanduser(), scheduler)
        if self.is_started:
            self._load_state()
        return self.resume

    def load_weights(self, path: str | os.PathLike[str]) -> None:
        """Read this stage's weights from an export."""
        if self.is_started:
            self.agree(JobCall.LOAD_WEIGHTS)
        elif self.resume is not None or self.settings.init is not None:
            raise UserError(
                "pipe.load_weights was called too early: the weights from init= or pipe.load would overwrite its "
                "weights at the first step; call it after training or evaluation has begun"
            )
        load_exported(self.model, Path(path).expanduser())

    def export(self, path: str | os.PathLike[str], processing_class: Any = None, *, merge: bool = False) -> None:
        """Write the weights. Ranks that do not call `export` take part at their next call."""
        if checked_processing_class(processing_class) is not None:
            self.files.processing_class = processing_class
        if not self.is_started and self.resume is not None:
            weights = self._checkpoints.weights(self.resume) if self.is_main else None
            result = Result(settings=self.settings, _weights=weights, _model=self.model)
            result.export(path, processing_class=self.files.processing_class, merge=merge)
        else:
            self._check_started(JobCall.EXPORT)
            self._rank.agree(JobCall.EXPORT, Vote(exports=frozenset({os.fspath(path)}), merge=bool(merge)))

    def join_export(self) -> None:
        """Take part in another rank's export, on a rank that waits to generate."""
        self._rank.agree(JobCall.GENERATE)

    # --- the end

    def close(self) -> None:
        """Wait for the other ranks and leave the job; not inside `call`."""
        atexit.unregister(self._close_at_exit)
        forget_open(self.world)
        if self.is_running:
            with self.call():
                self.agree(JobCall.CLOSE)
                self._rank.close()
        elif self.has_failed:
            abandon(self.world)
        self.is_closed = True

    def _close_at_exit(self) -> None:
        if getattr(sys, "last_value", None) is None:  # else the script has failed
            with suppress(UserError):  # the ranks that are still running raise it
                self._close_caller()
