"""The policy "partial": groups of whichever replicas are ready, constrained to connect all replicas over time.

                      0.0 ms          0.4 ms            0.7 ms
    pipeline 0   ───────R───────────────┆─────────────────M
    pipeline 1   ───────┆───────────────R─────────────────M        R: Ready, M: its group {0, 1} is formed
    pipeline 2   ───────────────────────────────────────────────   expected in 9 ms: not worth waiting for

Partial reduce (Miao et al., SDPipe, PVLDB 16(9), 2023): a round closes when all working replicas of the stage wait, or
at a deadline. For the models to reach consensus, the groups must connect all replicas of the stage, directly or
indirectly, within `connect_within` rounds. A stage that is about to miss this bound *holds*: it forms only groups that
join separate components, and keeps other replicas waiting.

Only one stage holds at a time, since two could each wait for a pipeline that the other holds back. Every pipeline can
reach the holding stage: other stages keep a pipeline only until their deadline, and a replica requests a group only
after it has computed its part.
"""

from array import array
from math import ceil

from pipeline.coordination.groups.events import Form, Ready
from pipeline.coordination.groups.policy import ROUNDS_PER_REPLICA, SharedState, StageMembers
from pipeline.coordination.groups.wait_policies import WAITS
from pipeline.core.topologies.matchings import Components


class PartialReducePolicy:
    """Group formation at one stage under partial reduce."""

    def __init__(self, stage: StageMembers, job: SharedState) -> None:
        rules = job.rules
        pipelines = job.pipelines
        self.deadline: float | None = None
        self.waiting: dict[int, None] = {}  # the ready pipelines, in the order of their arrival
        self._stage = stage
        self._job = job
        self._max_group = rules.max_group
        self._wait = WAITS[rules.wait](pipelines)
        self._limit = ROUNDS_PER_REPLICA * pipelines if rules.connect_within is None else rules.connect_within
        # Start holding early enough to allow for waiting while other stages hold.
        self._spare = min(self._limit // 2, pipelines * (job.stages - 1))
        self._rounds = 0  # rounds since all replicas were last connected
        self._components = Components(stage.working)
        self._held = False
        self._splits = pipelines > rules.max_group
        # [a][b]: the last round that a and b shared; [a][a]: a's last round in a group of several
        self._met = [array("q", [0]) * pipelines for _ in range(pipelines)] if self._splits else []

    def hide_waits(self) -> None:
        """Switch an adaptive wait to the longer wait of overlapped rounds, which blocks no replica."""
        if self._job.rules.wait == "adaptive":
            self._wait = WAITS["hidden"](self._job.pipelines)

    def ready(self, event: Ready, now: float) -> list[Form]:
        self.waiting[event.pipeline] = None
        self._wait.arrived(event.pipeline, now, event.elapsed_s)
        return self._settle(now)

    def absent(self, pipeline: int, now: float) -> list[Form]:
        self.waiting.pop(pipeline, None)
        self._components.remove(pipeline)
        self._wait.absent(pipeline)
        self._restart_if_connected()
        return self._settle(now)

    def left(self, pipeline: int, now: float) -> list[Form]:
        return []

    def present(self, pipeline: int) -> None:
        self._components.add(pipeline)
        self._rounds = 0

    def restarted(self) -> None:
        """Reset the components after a final average, which connects all replicas."""
        self._wait.restarted(self._stage.working)
        self._components = Components(self._stage.working)
        self._rounds = 0

    def tick(self, now: float) -> list[Form]:
        return self._settle(now) if self.deadline is not None and now >= self.deadline else []

    def _settle(self, now: float) -> list[Form]:
        """Form every group that need not wait."""
        forms: list[Form] = []
        self.deadline = None
        closing = ""
        while self.waiting:
            if self._must_connect():
                members = self._connecting()
                reason = f"connects replicas that had not met in {self._rounds} rounds"
                if not members:
                    self._held = True
                    return forms
            else:
                closing = closing or self._closing(now)
                if not closing:
                    return forms
                members = self._pick(list(self.waiting))
                reason = closing
            forms.append(self._form(members, reason, now))
        self._must_connect()  # releases the right to hold
        self._held = False
        return forms

    def _closing(self, now: float) -> str:
        """Return why the round closes now, or "" after setting `deadline` to when it will."""
        missing = len(self._stage.working) - len(self.waiting)
        if self._held:
            return "released: all are connected again"
        if not missing:
            return "all who work are here"
        deadline = self._wait.deadline(now, missing=missing, full=len(self.waiting) >= self._max_group)
        if now >= deadline.time:
            return deadline.reason
        self.deadline = deadline.time
        return ""

    def _must_connect(self) -> bool:
        """Return whether only connecting groups may be formed, acquiring or releasing the right to hold."""
        job = self._job
        number = self._stage.number
        apart = self._components.count - 1
        due = apart > 0 and bool(self.waiting) and self._rounds + apart + self._spare >= self._limit
        if due and job.holder is None:
            job.holder = number
        elif not due and job.holder == number:
            job.holder = None
        return due and job.holder == number

    def _needed(self) -> int:
        """Return how many components a group must join for the remaining rounds to suffice."""
        apart = self._components.count - 1
        left = max(1, self._limit - self._rounds)
        return min(1 + ceil(apart / left), self._max_group)

    def _connecting(self) -> list[int]:
        """Return a group that joins enough components, or [] if the waiting replicas cannot form one."""
        ones: dict[int, int] = {}  # component -> its first waiting replica
        for pipeline in self.waiting:
            ones.setdefault(self._components.find(pipeline), pipeline)
        if len(ones) < self._needed():
            return []
        firsts = list(ones.values())
        taken = set(firsts)
        others = [pipeline for pipeline in self.waiting if pipeline not in taken]
        size = max(self._even_size(), self._needed())
        if len(firsts) >= size:
            return firsts[:size]
        return self._pick([*firsts, *others], size=size, start=len(firsts))

    def _even_size(self) -> int:
        """Return the size that splits the waiting replicas evenly into as few groups as possible."""
        count = len(self.waiting)
        num_groups = ceil(count / self._max_group)
        return ceil(count / num_groups)

    def _pick(self, candidates: list[int], *, size: int = 0, start: int = 0) -> list[int]:
        """Return a group of the replicas that have been apart the longest, including the first `start` candidates."""
        if len(candidates) <= self._max_group:
            return candidates
        size = size or self._even_size()
        pool = candidates[: max(16, 2 * self._max_group)]
        never = self._job.rounds + 1
        group = pool[:start]
        if not group:  # start with the replica that has been alone the longest
            group = [min(pool, key=lambda pipeline: self._met[pipeline][pipeline])]
        rows = [self._met[member] for member in group]
        if start:
            last_met = [max(row[other] for row in rows) for other in pool]
        else:
            last_met = [rows[0][other] for other in pool]
        for member in group:
            last_met[pool.index(member)] = never
        while len(group) < size:
            best = last_met.index(min(last_met))
            group.append(pool[best])
            row = self._met[pool[best]]
            for index, other in enumerate(pool):
                if row[other] > last_met[index]:  # `max` would slow the coordinator of a large job
                    last_met[index] = row[other]
            last_met[best] = never
        return group

    def _form(self, members: list[int], reason: str, now: float) -> Form:
        form = self._job.form(self._stage.number, members, reason)
        size = len(members)
        for member in members:
            del self.waiting[member]
            self._wait.answered(member, now, size=size, held=self._held)
        if size > 1:
            self._components.connect(members)
            if self._splits:
                for member in members:
                    row = self._met[member]
                    for other in members:
                        row[other] = form.round
        self._rounds += 1
        self._restart_if_connected()
        return form

    def _restart_if_connected(self) -> None:
        if self._components.count <= 1:
            self._rounds = 0
            if len(self._stage.working) > 1:
                self._components = Components(self._stage.working)
