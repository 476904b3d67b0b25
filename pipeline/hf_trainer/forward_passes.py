"""Forward passes through one pipeline between a Trainer's updates: for evaluations, and for DPO's reference."""

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from pipeline.cluster.json_collectives import gather_values
from pipeline.errors import UserError, one_line
from pipeline.frontend.generation import Call
from pipeline.frontend.own_module import replaced
from pipeline.hf_trainer.side_effects import SideEffects
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.function_recorder import FunctionRecorder
from pipeline.stepped.job import SteppedJob
from pipeline.train.evaluation.last_stages import transfer
from pipeline.transport.gloo_wait import GlooWait


class NotInStages(UserError):
    """A function cannot run through the stages; all stages of the pipeline raise it. Its text completes "since"."""


class HasSideEffects(NotInStages):
    """The function has run, but has done more than return its result."""


class StoresObjects(HasSideEffects):
    """The function has stored an object, such as a library's running mean, whose later changes may go unnoticed."""


class ForwardPasses:
    """Runs functions of the model in evaluation mode and without gradients. All stages call each method.

    Attributes:
        storing_objects: the purposes for which an evaluation's function has raised `StoresObjects`.
    """

    def __init__(self, loop: SteppedJob) -> None:
        self.storing_objects: set[Hashable] = set()
        self._loop = loop
        self._world = loop.world
        self._are_fixed = False  # whether the weights are fixed
        self._has_current_ties = False  # whether the copies of tied weights are known to equal their owners'

    @contextmanager
    def with_fixed_weights(self) -> Iterator[None]:
        """Send the tied weights once for all passes in the body, which must not change a weight."""
        with self._loop.keeping_borrowed_weights(), replaced(self, _are_fixed=True, _has_current_ties=False):
            yield

    def are_alike(self, value: Any) -> bool:
        """Wait for the other stages after the script's code has run, and return whether all give this JSON value."""
        self._loop.generation.announce(Call.OTHER)
        return all(other == value for other in self._gather(value))

    def run(
        self,
        function: Loss,
        microbatches: Sequence[Mapping[str, Any]],
        *,
        needs_outputs: bool,
        effects: SideEffects | None = None,
    ) -> list[Any]:
        """Return `function(model, microbatch)` for the first stage's micro-batches, in host memory.

        Call this method inside `SteppedJob.call`.

        Args:
            function: runs to its end on the last stage only, and returns nested tensors.
            needs_outputs: whether `function` may return the logits, or read model outputs that the loss does not read.
            effects: the side effects that `function` must not have. They are undone if it has any, or fails.

        Raises:
            NotInStages: `function` fails, or has such side effects.
        """
        world = self._world
        recorder = FunctionRecorder(function, world.device, needs_outputs=needs_outputs)
        self._loop.run_forwards(microbatches, recorder, shares_ties=not self._has_current_ties)
        self._has_current_ties = self._are_fixed

        local_effect = None if effects is None else effects.describe()
        stores_objects = effects is not None and local_effect is not None and effects.has_stored_an_object()
        reports = self._gather([self._describe(recorder.error), local_effect, stores_objects])
        problems: list[NotInStages] = [NotInStages(failure) for failure, _, _ in reports if failure]
        kind = StoresObjects if any(stores for _, _, stores in reports) else HasSideEffects
        problems += [kind(effect) for _, effect, _ in reports if effect]
        if problems:
            if effects is not None:
                effects.undo()
            raise problems[0] from recorder.error
        return list(transfer(recorder.results, world.pipeline_group(), source=world.last_worker))

    def _describe(self, error: Exception | None) -> str | None:
        if error is None:
            return None
        if isinstance(error, UserError):  # omit the error's remedy, which is meant for training
            return error.problem
        reason = one_line(error)
        return f"stage {self._world.stage} failed with {type(error).__name__}: {reason:.300}"

    def _gather(self, value: Any) -> list[Any]:
        world = self._world
        group = world.pipeline_group()
        ranks = world.placement.ranks_of(world.pipeline)
        with world.waiting("a forward pass", ranks), GlooWait(group, world.timeout_s):
            return gather_values(value, group)
