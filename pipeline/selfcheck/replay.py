"""Repeat a run of PipeDream pipelines that average their weights, in plain PyTorch, from the workers' event logs.

Timing decides which pipeline takes a batch, which replicas form a group, and when its result is applied. The logs give
these decisions and no values. For one stage of one pipeline:

    weights after update n       the initial weights + updates 1 to n + the corrections applied by then
    offer to a round at step n   the initial weights + updates 1 to n + the corrections of all its earlier rounds
    correction                   the mean of the members' offers - its own offer, in the elements that were averaged

That covers partial reduce with and without overlap, AD-PSGD and local SGD, for one segment without faults.
"""

import json
from collections.abc import Mapping, Sequence
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor, nn


class Round(NamedTuple):
    """An average of the weights after update `step`, whose result was applied after update `applied`.

    Attributes:
        number, weights: if the round averaged one part of the weights, its group's number and that part's elements,
            as (parameter, start, stop).
    """

    step: int
    members: list[int]
    applied: int
    number: int | None = None
    weights: list[tuple[str, int, int]] | None = None


class History(NamedTuple):
    """What one worker did: the indices of each update's batches, and its rounds with other replicas."""

    updates: list[list[int]]
    rounds: list[Round]

    @staticmethod
    def parse(event_log: str) -> History:
        history = History([], [])
        for event in map(json.loads, event_log.splitlines()):
            if event["event"] == "update":
                history.updates.append(event["batches"])
            elif event["event"] == "round" and len(event["members"]) > 1:
                part = event.get("round"), event.get("weights")
                history.rounds.append(Round(event["step"], event["members"], event["applied"], *part))
        return history


class Replay:
    """Trains with plain SGD. A stage's weights are one vector, and updates count from 1.

    Args:
        model: has the initial weights, and returns {"loss": ...}; its parameters divide equally among the stages.
        batches: the model's keyword arguments, by batch index.
        histories: each worker's history, by pipeline and stage.
    """

    def __init__(
        self,
        model: nn.Module,
        batches: Sequence[Mapping[str, Tensor]],
        histories: Sequence[Sequence[History]],
        *,
        learning_rate: float,
    ) -> None:
        self.model = model
        self.batches = batches
        self.histories = histories
        self.learning_rate = learning_rate
        self.stages = len(histories[0])
        self._initial = nn.utils.parameters_to_vector(model.parameters()).detach().chunk(self.stages)
        # Each value is computed once, when it is first needed.
        self._updated = cache(self._compute_updated)
        self._correction = cache(self._compute_correction)
        self._batch_gradient = cache(self._compute_batch_gradient)

    def final_weights(self) -> dict[str, Tensor]:
        """Return the replicas' mean at the end, by parameter name."""
        updates = []
        for pipeline, (first_stage, *_) in enumerate(self.histories):
            for update, indices in enumerate(first_stage.updates, start=1):
                updates.append((indices, pipeline, update))
        for _, pipeline, update in sorted(updates):  # in about the order of the run, which keeps the recursion shallow
            self.weights(pipeline, 0, update)

        replicas = []
        for pipeline, (first_stage, *_) in enumerate(self.histories):
            last = len(first_stage.updates)
            replicas.append(torch.cat([self.weights(pipeline, stage, last) for stage in range(self.stages)]))
        return self._by_name(torch.stack(replicas).mean(0))

    def weights(self, pipeline: int, stage: int, update: int) -> Tensor:
        """Return the weights with which a worker continued after an update."""
        weights = self._updated(pipeline, stage, update)
        for number, finished in enumerate(self.histories[pipeline][stage].rounds):
            if finished.applied <= update:
                weights = weights + self._correction(pipeline, stage, number)
        return weights

    def gradient(self, pipeline: int, stage: int, update: int) -> Tensor:
        """Return the mean gradient of an update's batches."""
        indices = self.histories[pipeline][stage].updates[update - 1]
        return torch.stack([self._batch_gradient(pipeline, index)[stage] for index in indices]).mean(0)

    def change(self, pipeline: int, stage: int, update: int) -> Tensor:
        """Return what the optimiser adds to the weights. It is called once for each of a worker's updates, in order."""
        return -self.learning_rate * self.gradient(pipeline, stage, update)

    def _compute_updated(self, pipeline: int, stage: int, update: int) -> Tensor:
        """Return the initial weights plus a worker's own updates."""
        if update == 0:
            return self._initial[stage]
        return self._updated(pipeline, stage, update - 1) + self.change(pipeline, stage, update)

    def _compute_batch_gradient(self, pipeline: int, index: int) -> Sequence[Tensor]:
        """Return each stage's gradient. Stage s of S runs a forward before the last S - 1 - s batches' backwards."""
        updates = self.histories[pipeline][0].updates
        order = [trained for indices in updates for trained in indices]
        stashed = []
        for stage in range(self.stages):
            backwards = max(0, order.index(index) - (self.stages - 1 - stage))
            version = sum(indices[-1] in order[:backwards] for indices in updates)
            stashed.append(self.weights(pipeline, stage, version))
        weights = torch.cat(stashed).requires_grad_()
        loss = torch.func.functional_call(self.model, self._by_name(weights), (), dict(self.batches[index]))["loss"]
        (gradient,) = torch.autograd.grad(loss, weights)
        return gradient.chunk(self.stages)

    def _compute_correction(self, pipeline: int, stage: int, number: int) -> Tensor:
        """Return the correction of a worker's round. All members have their common rounds in the same order."""
        members = self.histories[pipeline][stage].rounds[number].members
        meeting = self._rounds_with(pipeline, stage, members).index(number)
        offers = []
        for member in members:
            their_number = self._rounds_with(member, stage, members)[meeting]
            offers.append(self._offer(member, stage, their_number))
        correction = torch.stack(offers).mean(0) - offers[members.index(pipeline)]
        return correction * self._averaged_elements(stage, self.histories[pipeline][stage].rounds[number])

    def _averaged_elements(self, stage: int, finished: Round) -> Tensor:
        """Return 1 for each of a stage's weights that a round has averaged, and 0 for the others."""
        if finished.weights is None:
            return torch.ones_like(self._initial[stage])
        averaged = torch.zeros_like(torch.cat(self._initial))
        by_name = self._by_name(averaged)
        for name, start, stop in finished.weights:
            by_name[name].view(-1)[start:stop] = 1
        return averaged.chunk(self.stages)[stage]

    def _rounds_with(self, pipeline: int, stage: int, members: list[int]) -> list[int]:
        rounds = self.histories[pipeline][stage].rounds
        return [number for number, finished in enumerate(rounds) if finished.members == members]

    def _offer(self, pipeline: int, stage: int, number: int) -> Tensor:
        offer = self._updated(pipeline, stage, self.histories[pipeline][stage].rounds[number].step)
        for earlier in range(number):
            offer = offer + self._correction(pipeline, stage, earlier)
        return offer

    def _by_name(self, weights: Tensor) -> dict[str, Tensor]:
        parameters = dict(self.model.named_parameters())
        parts = torch.split(weights, [parameter.numel() for parameter in parameters.values()])
        return {name: part.view_as(parameters[name]) for name, part in zip(parameters, parts, strict=True)}


def fault_in(histories: Sequence[Sequence[History]], *, batches: int) -> str:
    """Return what is wrong with the recorded decisions themselves, which a replay would only repeat; or ""."""
    for stage, replicas in enumerate(zip(*histories, strict=True)):
        trained = []
        has_averaged = False
        for history in replicas:
            trained += [index for indices in history.updates for index in indices]
            has_averaged |= any(finished.applied < len(history.updates) for finished in history.rounds)
        if sorted(trained) != list(range(batches)):
            return f"stage {stage} did not train every batch once"
        if not has_averaged:
            return f"the replicas of stage {stage} never averaged during training"
    return ""
