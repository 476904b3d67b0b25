"""Gradient reduction over the elastic replicas of a stage, by a synchroniser."""

from collections.abc import Callable, Collection
from dataclasses import replace
from math import inf
from time import perf_counter

import torch
from torch import Tensor

from pipeline.core.peers import COUNTS, Group
from pipeline.errors import GroupBroken
from pipeline.replicas.background import BackgroundRunner
from pipeline.replicas.comm_overlap import EarlyGradientsFactory, IncomingVector
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import NO_CHECKS, ReplicaHealth, all_finite
from pipeline.replicas.sync_driver import DEFERRED_ERRORS, CommContext, drive_generator
from pipeline.replicas.unused import UnusedParameters
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.protocols import WeightMixer
from pipeline.stage.weights import Weights
from pipeline.sync.comm_ops import CommGenerator, all_gather
from pipeline.sync.protocol import BaseSynchroniser, Part

OVERFLOWS = "overflows"  # the stream on which replicas say whether their gradients are finite


def averages_gradients(sync: BaseSynchroniser) -> bool:
    """Return whether every update uses the mean of the replicas' gradients, compressed or not, rather than a vote."""
    return sync.acts_on == {"gradients"} and not sync.one_vote_each


class SynchroniserReducer:
    """Combines the gradients of an update by running `BaseSynchroniser.combine`.

        last stage    L0: join a group, average the normalisers ── F0 B0 ── combine in the same group ── U0
        other stages      F0 B0 ── join a group, combine ── U0

    Gradients are laid out like the weights in `vector`. A synchroniser that requests its own group, after pushing its
    gradients to the servers, averages the normalisers in a separate group.

    Args:
        mixer: counts the updates.
        early: builds the object that sends gradients during the backward.
        background_runner: receives the rest of the result during the next forward (`BaseSynchroniser.overlaps_pull`).
        now: the clock for the statistics.
        find_unused_parameters: leave None as the gradient of parameters that no replica used, instead of zeros.
        uneven: whether batches of equal size may have different normalisers (`Criterion.uneven`).
        ends_epoch: whether an update, from 1, is the last of an epoch, whose batches may differ in size.
        health: checks the gradient before other replicas get it.
        scaler: float16 training's loss scaler, if the synchroniser must see neither its scale nor an overflow.
    """

    def __init__(
        self,
        weights: Weights,
        vector: StageVector,
        sync: BaseSynchroniser,
        comm_context: CommContext,
        mixer: WeightMixer,
        early: EarlyGradientsFactory | None = None,
        background_runner: BackgroundRunner | None = None,
        now: Callable[[], float] = perf_counter,
        *,
        find_unused_parameters: bool = False,
        uneven: bool = True,
        ends_epoch: Callable[[int], bool] = lambda step: False,
        health: ReplicaHealth = NO_CHECKS,
        scaler: LossScaler | None = None,
    ) -> None:
        self._scaler = scaler
        self._health = health
        self._parts = vector.parts if find_unused_parameters else ()
        self._uneven = uneven
        self._ends_epoch = ends_epoch
        self._weights = weights
        self._vector = vector
        self._sync = sync
        self._comm_context = comm_context
        self._mixer = mixer
        self._early = None if early is None else early(self._send_early)
        self._background_runner = background_runner
        self._now = now
        self._group: Group | None = None  # group of the current update
        self._combined: Group | None = None  # group that combined the last update's gradients
        self.bytes_sent = 0  # the peer-to-peer transport counts the bytes

    @property
    def _step(self) -> int:
        """The number of the next update, from 1."""
        return self._mixer.step + 1

    def open(self) -> None:
        if self._early is not None:
            self._early.open()

    def _send_early(self, gradient: Tensor, start: int) -> None:
        drive_generator(self._sync.send_early(gradient, start, self._step), self._comm_context)

    def share(self, counts: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Average the loss normalisers (scalars) over the group that will combine the next update's gradients.

        The plain mean of the gradients then weights each replica by its samples. Equal batches need no exchange, but
        batches can differ at the end of an epoch, and in any update once a pipeline has been lost.
        """
        if not averages_gradients(self._sync):
            return self._share_in_team(counts)
        if not (self._uneven or self._ends_epoch(self._step) or any(self._comm_context.groups.generations.values())):
            return counts
        if self._uneven and not self._sync.requests_own_group:
            group = self._group = self._join()
        else:
            group = self._join_for_counts()
        if group is None or len(group.members) == 1 or self._comm_context.groups.fenced:
            return counts
        members = group.members
        generations = group.generations
        flat = torch.stack(counts)
        try:
            return tuple(
                self._comm_context.communicator.average(flat, members, group.round, part=1, generations=generations)
            )
        except GroupBroken:  # the gradients will not be combined either
            return counts

    def _share_in_team(self, counts: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Average the normalisers within the team: if replicas mix weights or vote, only a team averages gradients."""
        if not self._uneven:
            return counts
        mean = drive_generator(self._sync.mean_of_counts(torch.stack(counts)), self._comm_context)
        return counts if mean is None else tuple(mean)

    def _join_for_counts(self) -> Group | None:
        if self._sync.partners != "all":
            return None
        started = self._now()
        try:
            return self._comm_context.groups.ready(self._step, COUNTS).result()
        except DEFERRED_ERRORS:
            return None
        finally:
            self._comm_context.stats.add_time(waiting_s=self._now() - started)

    def finish(self, decay_only: Collection[str] = ()) -> None:
        """Put the combined gradients in `weights.gradients`. Locally, `decay_only` parameters got only weight decay."""
        group = self._group
        self._group = None
        if self._sync.requests_own_group:
            group = None  # the synchroniser joins a group itself, after its push
        elif group is None:
            group = self._join()
        started = self._now()
        self._combined = group
        slots = self._weights.slots
        gradients = self._weights.gradients
        present = {slots[n].name: g for n in self._vector.slot_numbers if (g := gradients[n]) is not None}
        flat = self._health.screen(self._vector.joined(present)) if self._early is None else self._early.finish()
        unused = [part for part in self._parts if part.name not in present or part.name in decay_only]
        if self._scaler is not None:
            self._combine_unscaled(flat, group, unused, self._scaler.scale)
        elif self._background_runner is not None and not unused:  # else the update must first know what to skip
            self._set_gradients(
                self._combine_in_background(self._sync.combine(flat, self._step, group), flat, self._background_runner),
                (),
            )
        else:
            combined, unused = self._combine(flat, group, unused)
            if combined is not None and (combined is not flat or decay_only):
                self._set_gradients(combined, {part.name for part in unused})
        self._comm_context.stats.add_time(mixing_s=self._now() - started)

    def _combine_unscaled(self, flat: Tensor, group: Group | None, unused: list[Part], scale: float) -> None:
        """Combine the true gradients, so that residuals outlast a change of scale, and scale the result again.

        After an overflow on any replica, nothing is combined. All then get an infinite gradient, as from an all-reduce,
        and so skip the update and lower their scales alike.
        """
        if self._overflows_anywhere(flat, group):
            self._set_gradients(flat.fill_(inf), ())
            return
        combined, unused = self._combine(flat.div_(scale), group, unused)
        if combined is not None:
            self._set_gradients(combined * scale, {part.name for part in unused})

    def _overflows_anywhere(self, flat: Tensor, group: Group | None) -> bool:
        overflows = not all_finite(flat)
        if group is None or len(group.members) == 1:
            return overflows
        context = replace(self._comm_context, carrier=None)
        vote = torch.tensor([overflows], dtype=torch.uint8, device="cpu")
        votes = drive_generator(all_gather(group, (vote,), OVERFLOWS, mine=context.pipeline), context)
        if votes is None:  # a member is lost; others may have had its vote, and expect this replica's gradient
            return overflows
        return any(bool(theirs) for (theirs,) in votes)

    def take_group(self) -> Group | None:
        """Return the group that combined the last update's gradients, unless it was taken already."""
        group = self._combined
        self._combined = None
        return group

    def _set_gradients(self, combined: Tensor, unused: Collection[str]) -> None:
        parts = self._vector.parameters(combined)
        weights = self._weights
        for number in self._vector.slot_numbers:
            slot = weights.slots[number]
            weights.gradients[number] = None if slot.name in unused else parts[slot.name].to(slot.dtype)

    def _combine(self, flat: Tensor, group: Group | None, unused: list[Part]) -> tuple[Tensor | None, list[Part]]:
        """Return the combined gradient, and the subset of the locally `unused` parameters that no replica used."""
        sync = self._sync
        if sync.reports_unused and unused:
            return drive_generator(sync.combine_without(flat, self._step, unused), self._comm_context) or (None, unused)
        generator = sync.combine(flat, self._step, group)
        if not self._parts:
            return drive_generator(generator, self._comm_context), unused
        tracker = UnusedParameters(self._parts, {part.name for part in unused})
        gossips = "parameters" in sync.acts_on
        if not gossips:
            tracker.save_state(sync)
        combined = drive_generator(tracker.attach(generator), self._comm_context)
        if not gossips:
            tracker.restore_state(sync)
        elif combined is not None:  # gradient tracking learns of the others' gradients by gossip, not in `combine`
            tracker.keep_zeros_of(combined)
        return combined, tracker.parts

    def _combine_in_background(
        self, generator: CommGenerator[Tensor], flat: Tensor, background_runner: BackgroundRunner
    ) -> Tensor:
        """Return the gradient once its first elements have arrived; the rest is overwritten in the background."""
        arriving = IncomingVector(flat)
        arriving.fill_with(lambda: drive_generator(generator, self._comm_context, arriving), background_runner)
        arriving.wait(1)
        self._weights.pending = self._comm_context.stats.timed(arriving.wait, self._now)
        return flat

    def _join(self) -> Group | None:
        started = self._now()
        step = self._step
        scope = self._sync.scope(step)
        if scope is None or self._sync.partners == "none":
            return None
        try:
            group = self._comm_context.record_group(self._comm_context.groups.ready(step, scope))
        except DEFERRED_ERRORS as error:  # the other stages of this pipeline need this stage to continue
            group = Group(-1, (self._comm_context.pipeline,), str(error))
        self._comm_context.stats.add_time(waiting_s=self._now() - started)
        return group
