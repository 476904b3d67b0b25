"""One rank of `heturun.Pipeline` once its model is cut: start-up, agreement between the ranks, export and shutdown.

All ranks run the user's loop, and would wait for each other until the timeout if they took different paths through it.
So they tell each other what they are about to do (`LoopRank.agree`), wherever all of them have to do the same.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from itertools import chain
from pathlib import Path

from torch import Tensor, nn

from pipeline.api.cut import cut
from pipeline.api.final_weights import collect_weights, put_weights, release_weights, stage_weights, values_by_id
from pipeline.api.initial_weights import share_initial_weights
from pipeline.api.loop_data import placeholder_split
from pipeline.api.result import Result
from pipeline.api.task import is_on_meta
from pipeline.cluster.world import World
from pipeline.datasets.user_batches import UserData
from pipeline.errors import PeerLost, UserError, attempt
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.shared import with_all_ties
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.settings import Settings
from pipeline.stage.optim.user import UserOptimizer
from pipeline.train.legacy_arguments import drop_ignored_options
from pipeline.train.plan import Task
from pipeline.train.run import prepare_process, prepare_rank, train, write_trace
from pipeline.train.run_hooks import RunHooks
from pipeline.train.stepped import SteppedTrainer
from pipeline.train.user_optimizer import check_synchroniser

EXPORT = "export "  # the start of the action that also names the path


class _ShareWeights(RunHooks):
    def __init__(self, task: Task) -> None:
        self._task = task

    def before_build(self, collectives: Collectives) -> None:
        if collectives.joined_late:
            raise _cannot_rejoin(collectives.world)
        share_initial_weights(self._task.model, collectives)


class LoopRank:
    """Cuts the model on `data.batches`, connects to the other ranks, and builds this rank's trainer.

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
        settings: Settings,
        world: World,
    ) -> None:
        self.data, self._model, self._world, self._on_meta = data, model, world, is_on_meta(model)
        self.cut = cut(model, data.batches, loss=loss, init=settings.init if self._on_meta else None)
        settings = replace(drop_ignored_options(settings), init=None if self._on_meta else settings.init)
        criterion = WeightedMean(self.cut.recipe.plan.metrics)
        task = Task(model=self.cut, criterion=criterion, train=placeholder_split(), val=None, optimizer=optimizer)
        if settings.dry_run or settings.measure:
            train(settings, task, world)
            raise SystemExit(0)
        if world.incarnation:
            raise _cannot_rejoin(world)
        prepare_process(settings, world)
        check_synchroniser(settings, optimizer)
        task = replace(task, model=with_all_ties(task.model))
        elastic = settings.elastic and world.num_pipelines > 1
        collectives = ElasticCollectives(world, settings) if elastic else StaticCollectives(world)
        rank = prepare_rank(settings, task, collectives, hooks=_ShareWeights(task))
        self.trainer = SteppedTrainer(rank.plan, rank.task, collectives, rank.transport, rank.slowdowns)
        if world.num_stages > 1 and not self._on_meta:
            release_weights(model, self.cut)
        self._cleanup = ExitStack()
        self._cleanup.enter_context(rank.machine.until_preempted())

    def show_weights(self) -> None:
        """Make the stage's live weights those of the user's model, which then follows every update."""
        state = self.trainer.stage.model_state().items()
        live = {name.removeprefix("model."): each.detach() for name, each in state if isinstance(each, Tensor)}
        values = values_by_id(self._model, live)
        for tensor in chain(self._model.parameters(), self._model.buffers()):
            if id(tensor) in values and not tensor.is_meta:
                tensor.data = values[id(tensor)]  # on the stage's device
        put_weights(self._model, live)
        if self._world.num_stages == 1 and not is_on_meta(self._model):
            self._model.to(self._world.device)

    def agree(self, action: str) -> None:
        """Wait until all live ranks are about to take this action, such as "save", or have exported.

        Ranks that do not call `export` take part in another rank's here, at their next call.

        Raises:
            UserError: on all ranks, if they differ otherwise, or the export fails.
        """
        while True:
            actions = self.trainer.collectives.sum_over_all({action: 1.0})
            exports = sorted(each for each in actions if each.startswith(EXPORT))
            if len(exports) > 1 or (len(actions) > 1 and not exports):
                calls = " while ".join(f"{ranks:g} call pipe.{each}" for each, ranks in sorted(actions.items()))
                raise UserError(
                    f"of the ranks, {calls}; all must make the same calls, so do not branch on is_main or on the loss "
                    "of a step, and under all-reduce give every pipeline the same number of batches"
                )
            if action != "step" or exports:
                self.trainer.average_statistics()
            if exports:
                self._export(Path(exports[0].removeprefix(EXPORT)))
            if not exports or action in exports:
                return

    def _export(self, path: Path) -> None:
        trainer = self.trainer
        weights = stage_weights(trainer.stage, copy=self._world.size == 1)
        whole = weights if self._world.size == 1 else collect_weights(trainer, weights, on_disk=self._on_meta)
        result = Result(settings=trainer.settings, weights=whole, _model=self._model)
        trainer.raise_on_all(attempt(lambda: result.export(path)))

    def close(self) -> None:
        """Write the trace, if one was asked for, and leave the job."""
        trainer = self.trainer
        self._cleanup.close()
        trainer.replicas.close()
        failure = write_trace(trainer)
        trainer.transport.close()
        trainer.progress.close()
        trainer.collectives.close()
        if failure:
            raise UserError(failure)


def _cannot_rejoin(world: World) -> PeerLost:
    """Return the error of a restarted pipeline; a `UserError` would end the whole job."""
    return PeerLost(
        f"pipeline {world.pipeline} cannot join a running loop of your own, so the others continue without it; "
        "heturun.fit lets pipelines rejoin"
    )
