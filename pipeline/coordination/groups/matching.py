"""The policy "matching": random pairs of replicas, drawn for each step. A pair waits for nobody else."""

from collections.abc import Iterable

from pipeline.coordination.groups.events import Form, Ready
from pipeline.coordination.groups.policy import SharedState, StageMembers
from pipeline.core.topologies.matchings import matching


class MatchingPolicy:
    """Group formation at one stage by a random matching per step."""

    deadline: float | None = None
    HISTORY_SIZE = 64  # number of steps whose matchings are cached

    def __init__(self, stage: StageMembers, job: SharedState) -> None:
        self.waiting: dict[int, int] = {}  # pipeline -> step
        self._stage = stage
        self._job = job
        self._steps = dict.fromkeys(stage.working, -1)  # the last step of each replica that can be matched
        self._matchings: dict[int, dict[int, int | None]] = {}
        self._awaited: dict[int, set[int]] = {}  # pipeline -> the replicas that wait for it

    def ready(self, event: Ready, now: float) -> list[Form]:
        pipeline = event.pipeline
        known = pipeline in self._steps
        self._steps[pipeline] = self.waiting[pipeline] = event.step
        if not known:  # the pipeline has just joined, and is matched from this step on
            return self._rematch()
        return self._settle([pipeline, *self._awaited.get(pipeline, ())])

    def absent(self, pipeline: int, now: float) -> list[Form]:
        self.waiting.pop(pipeline, None)
        # a drained replica keeps its place for the next segment
        return self._settle(list(self._awaited.get(pipeline, ())))

    def left(self, pipeline: int, now: float) -> list[Form]:
        self._steps.pop(pipeline, None)
        return self._rematch()

    def present(self, pipeline: int) -> None:
        """Do nothing: a new replica is matched from its first request on."""

    def restarted(self) -> None:
        """Do nothing: steps continue across segments."""

    def tick(self, now: float) -> list[Form]:
        return []

    def _rematch(self) -> list[Form]:
        """Draw new pairs for the coming steps, after the set of replicas has changed."""
        self._matchings.clear()
        self._awaited.clear()
        return self._settle(list(self.waiting))

    def _partner(self, pipeline: int, step: int) -> int | None:
        if step not in self._matchings:
            if len(self._matchings) >= self.HISTORY_SIZE:
                del self._matchings[min(self._matchings)]
            self._matchings[step] = matching(self._steps, self._job.rules.seed, step)
        return self._matchings[step][pipeline]

    def _settle(self, pipelines: Iterable[int]) -> list[Form]:
        forms = []
        for pipeline in pipelines:
            step = self.waiting.get(pipeline)
            if step is None:
                continue
            partner = self._partner(pipeline, step)
            if partner is None:
                forms.append(self._form([pipeline], f"the odd one of step {step}"))
            elif self.waiting.get(partner) == step:
                forms.append(self._form([pipeline, partner], f"the pair of step {step}"))
            elif partner in self._stage.drained or self._steps[partner] >= step:
                forms.append(self._form([pipeline], f"pipeline {partner} has no step {step} to come"))
            else:
                self._awaited.setdefault(partner, set()).add(pipeline)
        return forms

    def _form(self, members: list[int], reason: str) -> Form:
        for member in members:
            step = self.waiting.pop(member)
            partner = self._partner(member, step)
            if partner is not None and partner in self._awaited:
                self._awaited[partner].discard(member)
        return self._job.form(self._stage.number, members, reason)
