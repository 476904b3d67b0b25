"""The policy "all": a round waits for every replica of its scope, the whole stage or one host.

A round of scope `COUNTS` has the replicas that request it. It closes when every replica waits for some round, so a
replica that has just joined, and counts its labels while the others already wait with their gradients, blocks nobody.
"""

from collections.abc import Iterable

from pipeline.coordination.groups.events import Form, Ready
from pipeline.coordination.groups.policy import SharedState, StageMembers
from pipeline.core.peers import COUNTS


class AllReplicasPolicy:
    """Group formation at one stage, where a round has every replica of its scope."""

    deadline: float | None = None

    def __init__(self, stage: StageMembers, job: SharedState) -> None:
        self.waiting: dict[int, str] = {}  # pipeline -> scope
        self._stage = stage
        self._job = job

    def ready(self, event: Ready, now: float) -> list[Form]:
        stage = self._stage
        left_out = stage.newcomers if event.scope == "host" else stage.late
        if event.scope and event.pipeline in left_out:
            return [self._job.form(stage.number, [event.pipeline], "it has not met all others since it joined")]
        self.waiting[event.pipeline] = event.scope
        return self._settle({stage.hosts[event.pipeline]})

    def absent(self, pipeline: int, now: float) -> list[Form]:
        self.waiting.pop(pipeline, None)
        return self._settle({self._stage.hosts[pipeline]})

    def left(self, pipeline: int, now: float) -> list[Form]:
        return []

    def present(self, pipeline: int) -> None:
        """Do nothing: the stage's members already include the pipeline."""

    def restarted(self) -> None:
        """Do nothing: this policy keeps no history."""

    def tick(self, now: float) -> list[Form]:
        return []

    def _settle(self, hosts: Iterable[str]) -> list[Form]:
        """Close the round of all replicas, and the rounds of these hosts, where they are complete."""
        stage = self._stage
        waiting = self.waiting
        forms = []
        if len(waiting) >= len(stage.working) - len(stage.late):
            meeting = [pipeline for pipeline in stage.working if pipeline not in stage.late]
            if meeting and all(waiting.get(pipeline) == "" for pipeline in meeting):
                stage.meet(meeting)
                forms.append(self._form(meeting, "everybody is here"))
            elif all(pipeline in waiting for pipeline in meeting):
                counting = [pipeline for pipeline in meeting if waiting[pipeline] == COUNTS]
                if counting:
                    forms.append(self._form(counting, "all who count labels are here"))
        if "host" not in waiting.values():
            return forms
        for host in hosts:
            expected = [
                pipeline
                for pipeline in stage.working
                if stage.hosts[pipeline] == host and pipeline not in stage.newcomers and waiting.get(pipeline) != ""
            ]  # a replica that waits for the global round cannot come
            if expected and all(pipeline in waiting for pipeline in expected):
                forms.append(self._form(expected, f"everybody of {host} is here"))
        return forms

    def _form(self, members: list[int], reason: str) -> Form:
        for member in members:
            del self.waiting[member]
        return self._job.form(self._stage.number, members, reason)
