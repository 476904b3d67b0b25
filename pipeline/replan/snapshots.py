"""A worker's snapshots under --replan: resume from a snapshot, take new ones, and collect checkpoints through them.

    start       the hosts share --checkpoint?  yes: saves recovery checkpoints too   no: only the final checkpoint
                resume from the launcher's snapshot, or from a newer checkpoint that all hosts see
    training    the writer pipeline's stages each write a part to their own host; the launcher has them copied
    end         the main rank fetches all parts of the final state, and publishes them as a checkpoint

The modules that need torch.distributed.checkpoint are imported in the methods, because that package is slow to import.
"""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypedDict

from torch import Tensor

from pipeline.checkpointing.directory import find_latest, head_of, is_recovery, next_number
from pipeline.checkpointing.frozen_weights import FrozenWriter
from pipeline.checkpointing.last_save import check_visible, last_save_before_start
from pipeline.checkpointing.manifest import Manifest
from pipeline.checkpointing.recovery import RecoveryClock
from pipeline.checkpointing.selection import find_damage, select_checkpoint
from pipeline.checkpointing.sharing import hosts_without
from pipeline.checkpointing.store import check_empty
from pipeline.cluster.snapshots.frozen import FrozenTensor, left_out_of
from pipeline.cluster.snapshots.plan import KEPT, TRANSIENT, SnapshotId
from pipeline.cluster.snapshots.store import FINISHED, SnapshotOrders, SnapshotStore, local_store
from pipeline.core.agreement import Fold
from pipeline.core.device_thread import DeviceThread
from pipeline.core.extra_arguments import ATTEMPT, started_for
from pipeline.core.log import get_logger
from pipeline.core.resume_rule import Resume, Save, choose_resume
from pipeline.errors import PeerLost, UserError, attempt, one_line
from pipeline.replicas.collectives import Collectives, main_rank, text_of_one_rank
from pipeline.settings import Settings

if TYPE_CHECKING:
    from pipeline.checkpointing.background import StagingBuffers

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)

DEFAULT_INTERVAL = "2m"


class Contents(NamedTuple):
    """One stage's share of a checkpoint; `ask` and `finite` are as in `dcp.save`."""

    step: int
    tensors: Mapping[str, Tensor]
    values: Mapping[str, Any]
    ask: Callable[[], object]
    finite: Collection[str]


class StorageOptions(TypedDict, total=False):
    """The options that snapshots decide for a run, under their names in `Settings`."""

    checkpoint: str | None
    checkpoint_every: int
    resume: str | None


class _SeenOnDisk(NamedTuple):
    description: Annotated[str | None, Fold.SAME]


class _SentParts(NamedTuple):
    """What `send` has written: each part as (snapshot name, stage), or why the write failed."""

    parts: Annotated[frozenset[tuple[str, int]], Fold.UNION] = frozenset()
    failure: Annotated[str | None, Fold.MIN] = None


class _Collected(NamedTuple):
    is_published: Annotated[bool, Fold.ANY] = False
    failure: Annotated[str | None, Fold.MIN] = None


def snapshots_for(settings: Settings) -> Snapshots | None:
    """Return the snapshots of a training that begins now; None without --replan.

    Raises:
        UserError: --snapshot-every is given without --replan.
        PeerLost: the launcher has not prepared this host for the attempt.
    """
    store = local_store(os.environ)
    if store is None:
        if settings.snapshot_every is not None:
            raise UserError(
                f"--snapshot-every {settings.snapshot_every} needs heturun --replan; "
                "pass --replan to heturun, or remove --snapshot-every"
            )
        return None
    begun = store.attempt()
    if begun is None:
        return None
    if str(begun.number) != os.environ.get(ATTEMPT):
        raise PeerLost(f"this host does not know which snapshot to resume for launch {os.environ.get(ATTEMPT)}")
    return Snapshots(store, begun, settings.snapshot_every or DEFAULT_INTERVAL)


def frozen_to_be_restored() -> set[str]:
    """Return the names, in the model, of the frozen weights that this attempt's snapshot will verify and replace."""
    store = local_store(os.environ)
    if store is None:
        return set()
    begun = store.attempt()
    if begun is None or begun.resumes is None:
        return set()
    try:
        left_out = left_out_of(store.folder(begun.resumes))
    except OSError, ValueError:  # the snapshot is not assembled yet, or has been deleted since
        return set()
    return {name.removeprefix("model.") for name in left_out or ()}


class Snapshots:
    """One rank's snapshots. Unless noted, all ranks call each method.

    Attributes:
        interval: the time between two snapshots.
        is_shared: whether all ranks see the same checkpoint directory.
        final_directory: where `fit` and the scripts collect the final checkpoint if that directory is not shared.
        run: the id of the run in the manifests; by default the job's id.
        recovery: times the recovery checkpoints of `fit` and the scripts.
    """

    def __init__(self, store: SnapshotStore, begun: SnapshotOrders, interval: str) -> None:
        self._store = store
        self._attempt = begun
        self.interval = interval
        self.is_shared = False
        self.final_directory = Path()
        self.run = ""
        self.recovery = RecoveryClock()
        self._collectives: Collectives
        self._directory: Path | None = None  # the checkpoint directory, if it is shared
        self._frozen = FrozenWriter(store)
        self._buffers: StagingBuffers | None = None
        self._writing: DeviceThread | None = None
        self._sent = _SentParts()

    # --- the start

    def resumed(self) -> Path | None:
        """Return the snapshot that this attempt resumes, as a checkpoint on this host; needs no other rank."""
        if self._attempt.resumes is None:
            return None
        return self._assemble(self._attempt.resumes)

    def _assemble(self, snapshot: SnapshotId, *, tensors: bool = False) -> Path:
        from pipeline.replan.snapshot_parts import assemble

        folder = assemble(self._store, snapshot, self._attempt.peers, tensors=tensors)
        if snapshot == self._attempt.resumes:
            self._frozen = FrozenWriter(self._store, left_out_of(folder))
        return folder

    def connect(self, collectives: Collectives, directory: str | None) -> None:
        """Find out whether all ranks see the same `directory`."""
        self._collectives = collectives
        self.is_shared = not hosts_without(directory, collectives)
        self._directory = Path(directory) if directory is not None and self.is_shared else None

    def _alike(self, value: object) -> str | None:
        """Return `value` as text if it is equal on all ranks, else None; a late joiner gets the start-up result."""
        unanimous = None
        if not self._collectives.joined_late:
            seen = _SeenOnDisk(str(value))
            unanimous = self._collectives.agree(seen, if_cut_off=seen).description
        alike: str | None = self._collectives.broadcast_from_zero(unanimous)
        return alike

    def start(self, settings: Settings, collectives: Collectives) -> StorageOptions:
        """Decide what `fit` or a script resumes, and disable saving to a --checkpoint that is not shared.

        Raises:
            UserError: on all ranks, if the checkpoints cannot be resumed or belong to another run.
        """
        self.connect(collectives, settings.checkpoint)
        self.final_directory = Path(settings.checkpoint or Path(settings.out, "checkpoint"))
        save = last_save_before_start(collectives.world)
        self._check_last_checkpoint(settings, save)
        if self._directory is not None:
            last_saved = None
            if save is not None and not save.is_resumed:
                last_saved = self._directory / Path(save.path).name
            self.recovery.start(last_saved, repeats=not settings.checkpoint_every)
        snapshot = self._attempt.resumes or self._distribute(settings)
        decided = StorageOptions()
        if not self.is_shared:
            if settings.checkpoint is not None:
                rank_zero_logger.warning(
                    f"warning: the hosts do not share --checkpoint {settings.checkpoint}, so only the final "
                    "checkpoint is written there; during training the hosts save local snapshots, from which you can "
                    "resume by repeating the command with --resume"
                )
            decided = StorageOptions(checkpoint=None, checkpoint_every=0, resume=None)
        if snapshot is not None:
            if collectives.joined_late:
                directory = self._store.folder(snapshot)
            else:
                directory = self._assemble(snapshot)
            is_outdated = collectives.is_leader and self._is_outdated(directory)
            is_outdated = collectives.broadcast_from_zero(is_outdated)
            source = choose_resume(has_snapshot=True, has_later_checkpoint=is_outdated)
            # An empty --resume stands for the newest checkpoint in --checkpoint.
            decided["resume"] = str(directory) if source is Resume.SNAPSHOT else ""
        return decided

    def _check_last_checkpoint(self, settings: Settings, save: Save | None) -> None:
        """Raise `UserError` on all ranks if the job must resume `save`, its last checkpoint, and cannot see it."""
        collectives = self._collectives
        snapshot = self._attempt.resumes
        if save is None or settings.checkpoint is None or (save.is_resumed and settings.resume):
            return
        if snapshot is not None and (snapshot.step >= save.step or not self.is_shared):
            return
        problem = None
        if self._is_main_rank():
            own_path = Path(settings.checkpoint, Path(save.path).name)  # hosts may have other paths
            problem = attempt(lambda: check_visible(save._replace(path=str(own_path)), collectives.world.host))
        text = collectives.first_problem(None if problem is None else str(problem))
        if text is not None:
            raise UserError(text)

    def _is_outdated(self, snapshot: Path) -> bool:
        """Return whether the shared directory has a checkpoint of this run that was written after the snapshot."""
        latest = None if self._directory is None else find_latest(self._directory)
        if latest is None or self._attempt.resumes is None:
            return False
        if is_recovery(latest) and head_of(latest).step == head_of(snapshot).step:  # a copy of the snapshot
            return False
        return head_of(latest).follows(head_of(snapshot)) and not find_damage(latest)

    def _distribute(self, settings: Settings) -> SnapshotId | None:
        """Make a snapshot of the checkpoint that the main rank would resume, unless all ranks can read it."""
        collectives = self._collectives
        resume_directory = settings.resume_directory
        latest = None if resume_directory is None else find_latest(resume_directory)
        if self._alike(latest and head_of(latest)) is not None and self.is_shared:
            return None
        outcome: Any = None  # the snapshot's name, or a `UserError`
        if not collectives.joined_late:
            imported = None
            if self._is_main_rank():
                imported = attempt(lambda: self._import(settings))
            outcome = attempt(lambda: text_of_one_rank(collectives, imported))
        name = collectives.broadcast_from_zero(outcome)  # also reaches ranks that join later
        return None if name is None else SnapshotId.parse(name)

    def _import(self, settings: Settings) -> str | None:
        from pipeline.checkpointing import dcp
        from pipeline.replan import snapshot_parts

        if settings.checkpoint is not None and settings.resume_directory is None:
            check_empty(Path(settings.checkpoint))
        path = select_checkpoint(settings).path
        if path is None:
            return None
        checkpoint = dcp.latest(path)
        snapshot = SnapshotId(self._attempt.number, dcp.read_values(checkpoint)["step"], 1, secrets.token_hex(4))
        snapshot_parts.from_checkpoint(self._store, snapshot, checkpoint)
        return str(snapshot)

    # --- writing; called by the stages of the writer pipeline

    def take(self, contents: Contents, *, background: bool, frozen: Collection[str]) -> None:
        """Write this stage's part of a snapshot, without the `frozen` tensors that are unchanged; a failure only warns.

        With `background`, the call returns once the state is copied, if memory allows. A background snapshot is skipped
        while a host has too many snapshots, because the launcher cannot copy them fast enough.

        Raises:
            PeerLost, Fenced: as `dcp.save`.
        """
        from pipeline.checkpointing.background import StagingBuffers, has_memory_for

        self.wait()
        is_wanted = not background or len(self._store.snapshots()) <= KEPT
        snapshot = self._name(contents, "", is_wanted=is_wanted)
        if snapshot is None:
            return
        warning = f"WARNING: NO SNAPSHOT after {snapshot.step} updates"
        try:
            left_out = self._frozen.leave_out({name: contents.tensors[name] for name in frozen})
        except UserError as error:
            logger.warning(f"{warning}: {error}")
            return
        tensors = {name: tensor for name, tensor in contents.tensors.items() if name not in left_out}
        manifest = self._manifest(contents)

        def write(tensors: Mapping[str, Tensor]) -> None:
            problem = self._write(snapshot, tensors, manifest, contents.finite, left_out if frozen else None)
            if problem:
                logger.warning(f"{warning}: {problem}")

        buffers = self._buffers or StagingBuffers()
        workers = self._collectives.world.local_size
        if background and has_memory_for(buffers.missing_bytes(tensors), workers=workers):
            self._buffers = buffers
            self._writing = DeviceThread(target=write, args=(buffers.take(tensors),), name="snapshot writer")
            self._writing.start()
        else:
            write(tensors)

    def send(self, contents: Contents) -> None:
        """Write this stage's part of the checkpoint that `collect` will publish. Raises the same errors as `take`."""
        self.wait()
        snapshot = self._name(contents, TRANSIENT)
        assert snapshot is not None
        problem = self._write(snapshot, contents.tensors, self._manifest(contents), contents.finite)
        if problem:
            self._sent = _SentParts(failure=problem)
        else:
            part = (str(snapshot), self._collectives.world.stage)
            self._sent = _SentParts(frozenset({part}))

    def wait(self) -> None:
        """Wait for this rank's background write, if there is one; needs no other rank."""
        if self._writing is not None:
            self._writing.join(self._collectives.world.timeout_s)
            if self._writing.is_alive():
                raise TimeoutError(f"a snapshot was not written to {self._store.directory} within --timeout")

    def _name(self, contents: Contents, prefix: str, *, is_wanted: bool = True) -> SnapshotId | None:
        """Agree with the other stages on a new snapshot's name; None unless all stages want a snapshot."""
        from pipeline.checkpointing.dcp import WriterGroup

        ranks = WriterGroup(self._collectives.world.pipeline_group())
        with ranks.reporting(f"the snapshot of step {contents.step}"):
            ranks.check_all(contents.ask)
            tokens = ranks.each(lambda: secrets.token_hex(4) if is_wanted else None)
        if not all(tokens):
            return None
        return SnapshotId(self._attempt.number, contents.step, len(tokens), prefix + tokens[0])

    def _manifest(self, contents: Contents) -> Manifest:
        job = self._collectives.job
        number = 0 if self._directory is None else next_number(self._directory)
        return Manifest(contents.step, deepcopy(dict(contents.values)), {}, self.run or job, job, number)

    def _write(
        self,
        snapshot: SnapshotId,
        tensors: Mapping[str, Tensor],
        manifest: Manifest,
        finite: Collection[str],
        left_out: Mapping[str, FrozenTensor] | None = None,
    ) -> str:
        """Write this stage's part; return why that failed, or ""."""
        from pipeline.replan.snapshot_parts import write_part

        stage = self._collectives.world.stage
        try:
            write_part(self._store, snapshot, stage, tensors, manifest, finite=finite, left_out=left_out)
        except UserError as error:
            return one_line(error)
        return ""

    # --- collecting

    def collect(self, directory: Path | None, *, keep: int) -> Path | None:
        """Publish what `send` wrote as a checkpoint; return its path on the main rank of the ranks with `directory`.

        Raises:
            UserError: on all ranks, if the checkpoint could not be written.
            PeerLost: a part was lost.
        """
        from pipeline.replan.snapshot_parts import to_checkpoint

        collectives = self._collectives
        saved: Path | UserError | None = None
        is_main = self._is_main_rank(is_candidate=directory is not None)
        sent = collectives.agree(self._sent, if_cut_off=self._sent)
        self._sent = _SentParts()
        written = Counter(SnapshotId.parse(name) for name, _ in sorted(sent.parts))
        whole = next((snapshot for snapshot, stages in written.items() if stages == snapshot.parts), None)
        outcome = _Collected(failure=sent.failure)
        try:
            if is_main and whole is not None and directory is not None:
                saved = attempt(lambda: to_checkpoint(self._assemble(whole, tensors=True), directory, keep=keep))
                if isinstance(saved, UserError):
                    outcome = _Collected(failure=str(saved))
                else:
                    outcome = _Collected(is_published=True)
            outcome = collectives.agree(outcome, if_cut_off=outcome)
        finally:
            for snapshot in written:
                self._store.delete(snapshot)
        if outcome.is_published:
            return saved if isinstance(saved, Path) else None
        if outcome.failure is not None:
            raise UserError(outcome.failure)
        raise PeerLost("a pipeline was lost while a checkpoint was being collected from the hosts")

    def _is_main_rank(self, *, is_candidate: bool = True) -> bool:
        chief = started_for(os.environ).get("chief")
        return main_rank(self._collectives, chief, is_candidate=is_candidate) == self._collectives.world.rank

    def finish(self) -> None:
        """Record that the final weights are written, so that hosts may delete the snapshots; needs no other rank."""
        self.wait()
        self._buffers = None
        self._store.mark(FINISHED)
