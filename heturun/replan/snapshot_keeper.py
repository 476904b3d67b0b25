"""The launcher's part in snapshots: it has second copies made, deletes old snapshots, and picks the one to resume.

It knows only the hosts' inventories, so a launcher that adopts the hosts continues where the last launcher stopped.
`pipeline.cluster.snapshots.plan` makes the decisions.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Protocol

from heturun.replan.admission import in_parallel
from pipeline.cluster.secure.channel import ControlMessage
from pipeline.cluster.snapshots import plan
from pipeline.cluster.snapshots.frozen import total_bytes
from pipeline.cluster.snapshots.handlers import BEGIN, DELETE, FETCH, FROZEN_INVENTORY, INVENTORY, VERIFY
from pipeline.cluster.snapshots.plan import Copy, Inventories, Inventory, SnapshotId
from pipeline.cluster.snapshots.store import FINISHED, WAS_SAFE
from pipeline.core.deadlines import DEADLINES

ROUND_S = 0.3  # shortest interval between two polls of the inventories
PER_HOST_S = 0.03  # shortest interval per host, for jobs with many hosts
ANSWER_S = DEADLINES.member_answer_s
WORK_S = 3600.0  # time limit for a host to fetch or verify a part


class Hosts(Protocol):
    """What the keeper needs of `Members`; a member has a `name` and an `id`, and may be `leaving`."""

    def alive(self) -> Sequence[Any]: ...
    def ask(self, name: str, message: ControlMessage, *, timeout_s: float) -> ControlMessage: ...


class SnapshotKeeper:
    """Keeps the snapshots of a job's hosts safe, in a thread that runs inside `with`. Silent hosts are skipped.

    Args:
        adopted_at: the attempt number with which this launcher has adopted the job; 0 for a new job.
        has_saved: whether the job has taken a snapshot under an earlier launcher.

    Attributes:
        newest: the complete snapshot that an attempt would have resumed at the last poll.
        newest_since: when `newest` was first seen.
    """

    def __init__(
        self, hosts: Hosts, note: Callable[[str], None], *, adopted_at: int = 0, has_saved: bool = False
    ) -> None:
        self._hosts = hosts
        self._note = note
        self._adopted_at = adopted_at
        self._has_saved = has_saved
        self._has_prepared = False
        self._resumed_step = 0
        self._completed: set[Copy] = set()  # the copies whose hosts have fetched their frozen weights too
        self.newest: SnapshotId | None = None
        self.newest_since = 0.0
        self._last_seen: dict[str, Inventory] = {}  # last inventory of every host, even if it is gone
        self._was_safe = False
        self._warned: set[str] = set()  # the hosts whose last copy has failed
        self._unmigrated: set[str] = set()  # the hosts that could not convert their old snapshots
        self._closed = threading.Event()

    def __enter__(self) -> SnapshotKeeper:
        threading.Thread(target=self._run, name="snapshots", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.wait(max(ROUND_S, PER_HOST_S * len(self._alive()))):
            try:
                self.tend()
            except RuntimeError:  # no thread can start once the launcher exits
                if not self._closed.is_set():
                    raise

    def tend(self) -> None:
        """Delete what is obsolete, and make the next snapshot safe."""
        inventories = self._inventories()
        for snapshot in plan.obsolete(inventories) - self._not_yet_passed(inventories):
            self._ask_all([host for host, inventory in inventories.items() if snapshot in inventory], DELETE, snapshot)
        self._copy(inventories, plan.COPIES)
        self._complete_newest(inventories)

    def _to_resume(self, inventories: Inventories) -> SnapshotId | None:
        """Return the newest complete snapshot, or an earlier launcher's that got further and whose host came late."""
        complete = plan.complete(inventories)
        inherited = [snapshot for snapshot in complete if snapshot.attempt < self._adopted_at]
        return max([*complete[:1], *inherited], key=lambda snapshot: snapshot.step, default=None)

    def _not_yet_passed(self, inventories: Inventories) -> set[SnapshotId]:
        """Return the snapshot to resume, and an earlier launcher's furthest snapshot, whose parts may yet arrive."""
        resumable = self._to_resume(inventories)
        if resumable is None:
            return set()
        inherited = [
            snapshot
            for inventory in inventories.values()
            for snapshot in inventory
            if snapshot.attempt < self._adopted_at
        ]
        return {resumable, max([resumable, *inherited], key=lambda snapshot: snapshot.step)}

    def brought_late(self) -> SnapshotId | None:
        """Return a snapshot of an earlier launcher that is ahead of what the running attempt has resumed and saved."""
        newest = self.newest
        if newest is not None and newest.attempt < self._adopted_at and newest.step > self._resumed_step:
            return newest
        return None

    def hand_over(self) -> None:
        """Copy the parts that only leaving hosts hold to hosts that stay, as far as that is possible."""
        for _ in range(2):  # the newest snapshot, then the one before
            self._copy(self._inventories(), 1)
        self._complete_newest(self._inventories())

    def _complete_newest(self, inventories: Inventories) -> None:
        """Have the holders of the newest snapshot fetch the frozen weights that they lack.

        A part counts as held once its trained state has arrived. The rest of its copy may be under way or have failed,
        and workers take only their own stage's frozen weights.
        """
        snapshot = self.newest
        if snapshot is None:
            return
        held = {Copy(snapshot, part, host) for host in inventories for part in inventories[host].get(snapshot, ())}
        self._completed &= held
        incomplete = list(held - self._completed)
        if incomplete and self.lacking_frozen():  # otherwise the job has no frozen weights
            in_parallel(partial(self._make, inventories), incomplete)
        else:
            self._completed |= held

    def lacking_frozen(self, first_host: str = "") -> dict[str, float]:
        """Return the share of the job's frozen weights that each host is known neither to store nor to build.

        Before the first snapshot, the job's frozen weights are those built by `first_host`, the host of rank 0.
        """
        replies = self._ask_all(self._alive(), FROZEN_INVENTORY)
        job_files = {file for reply in replies.values() for file in reply["stored"]}
        if not job_files and first_host in replies:
            job_files = set(replies[first_host]["built"] or ())
        shares = {}
        for host, reply in replies.items():
            if job_files and (reply["built"] is not None or reply["stored"]):
                lacking = job_files.difference(reply["stored"], reply["built"] or ())
                shares[host] = total_bytes(lacking) / total_bytes(job_files)
        return shares

    def prepare(self, attempt: int, *, has_checkpoint: bool = False) -> bool:
        """Tell the hosts which snapshot `attempt` resumes: the newest that is complete and passes its checksums.

        Returns:
            False, without telling the hosts, if no snapshot is left, hosts that are gone may have the missing parts,
            and the job has no checkpoint to resume instead.
        """
        if self._adopted_at and not self._has_prepared:  # a host may have brought a higher number since the adoption
            self._adopted_at = attempt
        inventories = self._inventories()
        verified: set[SnapshotId] = set()
        newest = self._to_resume(inventories)
        while newest is not None and newest not in verified:
            verified.add(newest)
            self._ask_all(inventories, VERIFY, newest)
            inventories = self._inventories()  # now without the damaged parts
            newest = self._to_resume(inventories)
        if newest is None and not has_checkpoint and self._may_return():
            return False
        known = {snapshot for inventory in inventories.values() for snapshot in inventory}
        lost = max(known, default=None)
        if lost is not None and lost not in plan.complete(inventories):
            instead = "no complete snapshot exists" if newest is None else f"using the snapshot of step {newest.step}"
            self._note(f"the snapshot of step {lost.step} is incomplete or damaged; {instead}")
        self._has_prepared = True
        self._completed = set()
        self._resumed_step = 0 if newest is None else newest.step
        self._ask_all(self._alive(), BEGIN, newest, begins=attempt, peers=self._ids(self._alive()))
        return True

    def _may_return(self) -> bool:
        if self._has_saved:  # this launcher cannot know what the absent hosts hold
            return True
        if self._was_safe:
            return plan.newest_complete(dict(self._last_seen)) is not None
        return self._is_marked(WAS_SAFE)  # marked under an earlier launcher

    def is_finished(self) -> bool:
        """Return whether a worker has recorded that the final weights are written, so that no snapshot is needed."""
        return self._is_marked(FINISHED)

    def _is_marked(self, mark: str) -> bool:
        return any(reply.get(mark) for reply in self._ask_all(self._alive(), INVENTORY).values())

    def _inventories(self) -> dict[str, Inventory]:
        inventories: dict[str, Inventory] = {}
        for host, reply in self._ask_all(self._alive(), INVENTORY, None, **{WAS_SAFE: self._was_safe}).items():
            failure = reply.get("migration_failure")
            if failure and host not in self._unmigrated:
                self._unmigrated.add(host)
                self._note(
                    f"{host} cannot convert its snapshots from heturun 0.2.0: {failure}; "
                    "they are kept, so fix that and restart heturun on that host"
                )
            with suppress(AttributeError, KeyError, TypeError, ValueError):  # no inventory: the host counts as silent
                inventories[host] = {SnapshotId.parse(name): set(parts) for name, parts in reply["held"].items()}
        self._last_seen |= inventories
        newest = self._to_resume(inventories)
        if newest != self.newest:
            self.newest_since = monotonic()
        self.newest = newest
        self._was_safe = self._was_safe or bool(plan.safe(inventories))
        return inventories

    def _copy(self, inventories: Inventories, times: int) -> None:
        """Make the missing copies of the newest snapshot that lacks any; if a copy fails, try the other hosts."""
        leaving = [member.name for member in self._hosts.alive() if member.leaving]
        failed = set[Copy]()
        planned = plan.copies(inventories, leaving, times=times)
        if not planned:
            return
        snapshot = planned[0].snapshot
        lacking_frozen = self.lacking_frozen()
        while True:
            planned = plan.copies(inventories, leaving, times=times, failed=failed, lacking_frozen=lacking_frozen)
            planned = [copy for copy in planned if copy.snapshot == snapshot]
            if not planned:
                return
            succeeded = in_parallel(partial(self._make, inventories), planned)
            if all(succeeded):
                return
            failed.update(planned)
            inventories = self._inventories()

    def _make(self, inventories: Inventories, copy: Copy) -> bool:
        holders = plan.holders(inventories, copy.snapshot, copy.part)
        others = sorted(inventories.keys() - {*holders, copy.target})  # these hosts may have its frozen weights
        sources = self._ids([*holders, *others])
        try:
            self._ask(copy.target, {"type": FETCH, "snapshot": str(copy.snapshot), "part": copy.part, "peers": sources})
        except OSError as error:
            if copy.target not in self._warned and not self._closed.is_set():
                self._note(f"{copy.target} cannot store a copy of the snapshot of step {copy.snapshot.step}: {error}")
            self._warned.add(copy.target)
            return False
        self._warned.discard(copy.target)
        self._completed.add(copy)
        return True

    def _alive(self) -> list[str]:
        return [member.name for member in self._hosts.alive()]

    def _ids(self, hosts: Iterable[str]) -> list[str]:
        """Return the ids by which requests name these hosts, skipping hosts that are gone."""
        ids = {member.name: member.id for member in self._hosts.alive()}
        return [ids[host] for host in hosts if host in ids]

    def _ask_all(
        self, hosts: Iterable[str], kind: str, snapshot: SnapshotId | None = None, **fields: Any
    ) -> Mapping[str, ControlMessage]:
        """Send a request to these hosts, and return the replies of the hosts that answer."""

        def ask(host: str) -> ControlMessage | None:
            with suppress(OSError):
                return self._ask(host, {"type": kind, "snapshot": snapshot and str(snapshot), **fields})
            return None

        names = list(hosts)
        return {host: reply for host, reply in zip(names, in_parallel(ask, names), strict=True) if reply is not None}

    def _ask(self, host: str, message: ControlMessage) -> ControlMessage:
        deadline = monotonic() + WORK_S
        while True:
            reply = self._hosts.ask(host, message, timeout_s=ANSWER_S)
            if not reply.get("busy"):
                return reply
            if self._closed.is_set() or monotonic() > deadline:
                raise TimeoutError(f"{host} did not complete the snapshot request within {WORK_S:g} s")
