"""One rank of a `SteppedJob` once its model is cut: start-up, agreement between the ranks, export and shutdown.

All ranks run the user's loop, and would wait for each other until the timeout if they took different paths through it.
So they tell each other what they are about to do (`SteppedRank.agree`), wherever all of them have to do the same.
"""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any, override

from torch import nn

from pipeline.cluster.world import World
from pipeline.errors import PeerLost, UserError, attempt
from pipeline.export.final_weights import Weights, collect_weights, stage_weights
from pipeline.export.model_files import ModelFiles, without_base_matrices
from pipeline.frontend.cut import cut_for_run
from pipeline.frontend.generation import Call, Generation
from pipeline.frontend.initial_weights import share_initial_weights
from pipeline.frontend.kept_weights import KeptWeights
from pipeline.frontend.loss.weighting import DataLossTest
from pipeline.frontend.own_module import redirect_dispatch_hooks
from pipeline.frontend.result import Result
from pipeline.loading.user_batches import UserData
from pipeline.models.modes import all_modules, training_mode
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.meta import Stored
from pipeline.models.replay.released import release
from pipeline.models.shared import with_all_ties
from pipeline.replicas.collectives import Collectives
from pipeline.stage.optim.user import UserOptimizer
from pipeline.stepped.calls import JobCall, Wording
from pipeline.train.attempts.job_identity import identify_loop
from pipeline.train.decisions import Decisions
from pipeline.train.loop.session import Vote
from pipeline.train.loop.stepped import SteppedWorker
from pipeline.train.plan import Evaluation, Task
from pipeline.train.run import train, write_trace
from pipeline.train.run_hooks import RunHooks
from pipeline.train.startup import join_replicas, open_worker, prepare_run
from pipeline.unchanged.trainer_program import is_trainer_program

NO_DETAILS = Vote()


class _ShareWeights(RunHooks):
    def __init__(self, task: Task) -> None:
        self._task = task

    @override
    def before_build(self, collectives: Collectives) -> None:
        if collectives.joined_late:
            raise _cannot_rejoin(collectives.world)
        share_initial_weights(self._task.model, collectives)


class SteppedRank:
    """Cuts the model on `data.batches`, connects to the other ranks, and builds this rank's worker.

    Raises:
        UserError: the model cannot be cut, or does not fit the layout.
        SystemExit: with status 0 after --dry-run or --measure.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: UserOptimizer,
        data: UserData,
        *,
        loss: Loss | None,
        stored: Stored | None,
        check: bool,
        evaluation: Evaluation,
        files: ModelFiles,
        plan_file: Path | None,
        decisions: Decisions,
        world: World,
        wording: Wording,
        compares_restarts: bool,
    ) -> None:
        settings = decisions.settings
        self.data = data
        self.keeps_borrowed_weights = False  # set while no weight changes, so that tied weights are not sent again
        self._model = model
        self._world = world
        self._wording = wording
        self._on_meta = stored is not None
        self._cleanup = ExitStack()
        redirect_dispatch_hooks(model, world.device, self._cleanup)
        self._optimizer = optimizer
        self._files = files
        self._kept = KeptWeights()
        self._cut = partial(cut_for_run, model, data.batches, settings, world, loss=loss, evaluates=True, check=check)
        self.cut = self._cut(stored=stored)
        self._cleanup.enter_context(self.cut.recipe.cleanup)
        if self._on_meta:  # the blocks of a meta-device model read the weights themselves
            decisions = decisions.add(init=None, init_partial=False)
        criterion = WeightedMean(self.cut.recipe.plan.metrics)
        task = Task(model=self.cut, criterion=criterion, train=None, val=None, optimizer=optimizer)
        task = replace(task, evaluation=evaluation, model_files=files.as_tensors, own_batch_size=data.own_batch_size)
        task = replace(task, has_count=data.count is not None, plan_file=plan_file, own_accumulate=data.own_accumulate)
        task = replace(task, coupling=data.coupling, loss_test=None if data.coupling else DataLossTest(data))
        if settings.dry_run or settings.measure:
            train(decisions, task, world)
            raise SystemExit(0)
        if world.incarnation:
            raise _cannot_rejoin(world)
        if compares_restarts:
            identify_loop(settings, self.cut, optimizer.optimizer, world)
        decisions = decisions.add(snapshot_every=None)  # the caller decides when to take snapshots
        decisions, task = prepare_run(decisions, task, world)
        decisions, collectives = join_replicas(decisions, world)
        self.worker, machine = open_worker(SteppedWorker, decisions, task, collectives, hooks=_ShareWeights(task))
        self._cleanup.enter_context(machine.until_preempted())
        self.generation = Generation(model, self.worker)
        self._note_parameters()

    def _note_parameters(self) -> None:
        self._parameters = {
            id(parameter): (parameter, parameter.requires_grad) for parameter in self._model.parameters()
        }
        self._optimised = self._count_optimised()

    def _count_optimised(self) -> int:
        return sum(len(group["params"]) for group in self._optimizer.optimizer.param_groups)

    def before_step(self, record: Any = None) -> Any:
        """Agree on a step, and rebuild if the loop has unfrozen, added or replaced parameters since the last step.

        Returns:
            The ranks' `Vote.record`s, folded into one; in an elastic job, which does not vote here, this rank's own.

        Raises:
            UserError: the loop has changed parameters where the stages cannot be built again.
        """
        if self._optimised != self._count_optimised():
            self._optimizer.find_parameters()
        known = self._parameters

        def is_new_or_unfrozen(parameter: nn.Parameter) -> bool:
            if id(parameter) not in known:
                return True
            _, was_trained = known[id(parameter)]
            return parameter.requires_grad and not was_trained

        changed = {
            id(parameter)
            for module in all_modules(self._model)
            for parameter in module._parameters.values()
            if parameter is not None and is_new_or_unfrozen(parameter)
        }
        if changed:
            for name, parameter in self._model.named_parameters():
                if id(parameter) in changed:
                    self._check_may_change(name, is_new=id(parameter) not in known)
        if self.worker.collectives.is_elastic:
            self.generation.announce(Call.OTHER)
            return record
        buffers_changed = self.worker.static_replicas.have_buffers_changed()
        started = perf_counter()
        vote = self.agree(JobCall.STEP, Vote(rebuild=bool(changed), buffers_changed=buffers_changed, record=record))
        waited_s = perf_counter() - started
        self.worker.live_stats.prepared(waited_s)
        if self.worker.world.stage == 0:  # the other stages end a step earlier, and wait here for the first
            self.worker.live_stats.voted(waited_s)
        if vote.rebuild:
            self.worker.rebuild(self._new_task)
            self._note_parameters()
        # Buffers are shared as late as in DDP, so that the caller has seen this replica's own buffers.
        self.worker.static_replicas.share_buffers(are_alike=not (vote.buffers_changed or vote.rebuild))
        return vote.record

    def _check_may_change(self, name: str, is_new: bool) -> None:
        what = f"{name} was {'added or replaced' if is_new else 'unfrozen'} after the first batch"
        remedy = (
            "make this change before the first batch, and put the parameter in a group whose learning rate is 0 for as "
            "long as it should stay frozen"
        )
        ties = self.worker.plan.all_ties
        if self.worker.collectives.is_elastic:
            raise UserError(f"{what}, which --sync {self.worker.settings.synchroniser} does not support; {remedy}")
        if is_new and self.cut.recipe.plan.is_traced:
            raise UserError(f"{what}, but the model is already split into stages; {remedy}")
        if any(self._model.get_parameter(name) is self._model.get_parameter(tie.owner_name) for tie in ties):
            raise UserError(f"{what}, and several stages use it; {remedy}")

    def _new_task(self) -> Task:
        self._optimizer.find_parameters()
        if self.cut.recipe.plan.is_traced:
            return self.worker.task
        self.cut = self._cut()
        self._cleanup.enter_context(self.cut.recipe.cleanup)
        share_initial_weights(self.cut, self.worker.collectives)
        return replace(self.worker.task, model=with_all_ties(self.cut))

    def hide_borrowed_weights(self) -> None:
        """Release the tied weights that another stage trains: their owner sends them again before they are used."""
        if self.keeps_borrowed_weights:
            return
        stage = self.worker.stage
        owners = {tie.owner_name: tie.owner for tie in stage.tied.ties if not tie.frozen}
        for loan in stage.tied.borrowed:
            if loan.owner_name in owners:
                release(loan.leaf, f"{loan.owner_name} is on stage {owners[loan.owner_name]}", stage.device)

    def agree(self, call: JobCall, details: Vote = NO_DETAILS) -> Vote:
        """Wait until all live ranks are about to make this call, and return their vote.

        Ranks that do not call `export` take part in another rank's export here, at their next call.

        Args:
            details: the rest of this rank's vote, such as the path of its export.

        Raises:
            UserError: on all ranks, if their calls differ otherwise, or the export fails.
        """
        local_vote = details._replace(calls={call.name: 1})
        while True:
            if call is not JobCall.GENERATE:
                self.generation.announce(Call.EXPORT if call is JobCall.EXPORT else Call.OTHER)
            vote = self.worker.session.vote(local_vote)
            if problem := self._wording.mismatch(vote.calls, vote.exports):
                raise UserError(problem)
            if call is not JobCall.STEP or vote.exports:
                self.worker.average_statistics()
            if not vote.exports:
                return vote
            (path,) = vote.exports
            with training_mode(self._model):  # needed even in a call that does not run the model
                self._export(Path(path), merge=vote.merge)
            if call in (JobCall.EXPORT, JobCall.GENERATE):
                return vote

    def _export(self, path: Path, *, merge: bool) -> None:
        worker = self.worker
        weights = stage_weights(worker.stage, copy=self._world.size == 1)
        whole: Weights | None = weights
        if self._world.size != 1:
            needs_base = merge or path.suffix == ".safetensors"
            if is_trainer_program() and not self._on_meta and not needs_base:
                weights = without_base_matrices(self._model, weights)
            whole = collect_weights(worker, weights, on_disk=self._on_meta, model=self._model)
        result = Result(settings=worker.plan.decisions.reported, _weights=whole, _model=self._model, _kept=self._kept)
        worker.session.raise_on_all(
            attempt(lambda: result.export(path, processing_class=self._files.processing_class, merge=merge))
        )

    def close(self) -> None:
        """Write the trace, if one was asked for, and leave the job."""
        worker = self.worker
        self._cleanup.close()
        worker.warn_of_long_rounds(has_ended=True)
        worker.replicas.close()
        write_trace(worker)
        worker.transport.close()
        worker.progress.close()
        worker.collectives.close()


def _cannot_rejoin(world: World) -> PeerLost:
    """Return the error of a restarted pipeline; a `UserError` would end the whole job."""
    return PeerLost(
        f"pipeline {world.pipeline} cannot join a custom training loop that is already running, so the others continue "
        "without it; heturun.fit lets pipelines rejoin"
    )
