"""The checkpoint manager of one rank: saves and resumes checkpoints, loads --init and writes --export.

    DIR/step-00000100/              written by one pipeline: the whole state, with the mean of the replicas' weights
    DIR/replica-2/step-00000100/    written by pipeline 2: its per-replica state, if there is any

A run that resumes with the same number of pipelines restores each replica's state. With any other number all start from
the mean, and so does a pipeline that has no checkpoint of its own because it was lost at that sync point. Under
--replan such a pipeline inherits the optimiser's state of one earlier replica. Residuals are restored on all replicas
or on none.
"""

import json
import os
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from pipeline.checkpointing.directory import (
    UNVALIDATED,
    find_replica_checkpoint,
    find_replica_checkpoints,
    find_step,
    run_of,
)
from pipeline.checkpointing.disk import Disk
from pipeline.checkpointing.divergence import DivergenceCheck
from pipeline.checkpointing.emergency import SAVED_BY
from pipeline.checkpointing.export_metadata import (
    MODEL_FILES,
    export_metadata,
    transformers_config,
    write_config_and_tokenizer,
)
from pipeline.checkpointing.frozen_weights import frozen_names
from pipeline.checkpointing.pretrained import load_initial_weights, open_source
from pipeline.checkpointing.rescue import rescue_stage
from pipeline.checkpointing.resume import (
    ResumeState,
    find_resume_state,
    resume_invariants,
    synchroniser_warning,
)
from pipeline.checkpointing.selection import select_checkpoint
from pipeline.checkpointing.store import RECOVERY, SHARED, CheckpointStore
from pipeline.cluster.json_collectives import broadcast_value, gather_values
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.core.progress import running_users_code
from pipeline.core.startup import startup_phase
from pipeline.errors import PeerLost, UserError, attempt, one_line
from pipeline.loading.epochs import DataPosition
from pipeline.loading.user_sampler import SamplerOrder
from pipeline.models.layered import owner_of
from pipeline.models.origins import BASE
from pipeline.replan.snapshots import Contents, Snapshots
from pipeline.replicas.collectives import Collectives, Problem
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.protocol import Replicas
from pipeline.replicas.static import StaticReplicas
from pipeline.report.training_log import NullTrainingLog, TrainingLog
from pipeline.settings import Settings
from pipeline.stage.stage import Stage
from pipeline.stage.weight_average import AVERAGE
from pipeline.train.checks.data import StoredFingerprint, check_resumed_data, note_trained_data, stored_fingerprint
from pipeline.train.decisions import Decisions
from pipeline.train.plan import RunPlan, Task, batching_of, untrimmed_size
from pipeline.train.saving.bare_resume import (
    COMMAND,
    changed_training_options,
    check_same_init,
    command_values,
    is_bare_resume,
    script_world_size,
    ways_out,
)
from pipeline.train.saving.gather import gather_weights, run_on_main_pipeline
from pipeline.train.saving.initial_weights import initial_weights
from pipeline.train.saving.out_recovery import RecoveryInOut
from pipeline.train.saving.script_edits import ScriptEdits
from pipeline.train.saving.stateful import OptimizerState, States, SynchroniserState, kind_of, weights_with_average
from pipeline.train.saving.stream_state import stream_bookmark
from pipeline.train.saving.user_optimizer import check_same_optimizer, without_optimizer

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)


UNAVERAGED = "unaveraged."  # prefix of the tensors of `StaticReplicas.unaveraged`


def broadcast_resume_state(
    decisions: Decisions, collectives: Collectives, *, task: Task | None, fingerprint: StoredFingerprint | None = None
) -> ResumeState | None:
    """Return where the run resumes, or None for a new run. The leader reads it, so that all ranks agree.

    Args:
        task: what the run trains; None for an evaluation.
        fingerprint: the fingerprint of the training data; only the leader needs it.

    Raises:
        UserError: on all ranks, as `select_checkpoint`, `find_resume_state` and `bare_resume.py` raise it.
    """
    settings = decisions.settings
    if settings.resume_directory is None:
        return None
    collectives.connect()
    resume_values: Any = None
    if collectives.is_leader and not collectives.joined_late:
        resume_values = attempt(lambda: _find(decisions, task, collectives.world.num_pipelines, fingerprint))
    resume_values = collectives.broadcast_from_zero(resume_values)
    if resume_values is None:
        return None
    resume = ResumeState.from_values(resume_values)
    if settings.resume and local_snapshot(settings.resume):
        return replace(resume, folder=settings.resume, damaged=())  # each host has its own snapshot
    if settings.attempt is None or collectives.is_leader:
        return resume
    return _at_own_paths(resume, settings, is_own=resume_values["is_own"])


def _at_own_paths(resume: ResumeState, settings: Settings, *, is_own: bool) -> ResumeState:
    """Return the leader's `resume` with paths under this host's --checkpoint or --resume, which may differ by host."""
    from pipeline.checkpointing import dcp

    if not (is_own and settings.checkpoint):
        return replace(resume, folder=str(dcp.latest(settings.resume_directory or "")), damaged=())
    local_directory = Path(settings.checkpoint)
    leader_folder = Path(resume.folder)
    relative_paths = [Path(path).relative_to(leader_folder.parent) for path in resume.damaged]
    damaged = tuple(str(local_directory / path) for path in relative_paths if ".." not in path.parts)
    return replace(resume, folder=str(local_directory / leader_folder.name), damaged=damaged)


def _find(
    decisions: Decisions, task: Task | None, pipelines: int, fingerprint: StoredFingerprint | None
) -> dict[str, Any] | None:
    settings = decisions.settings
    with startup_phase("looking for a checkpoint to resume"):
        path, damaged, warnings = select_checkpoint(settings)
    if path is None:
        logger.info(f"--resume: {settings.checkpoint} has no checkpoint yet, so this run starts from the beginning")
        return None
    for warning in warnings:
        logger.warning(f"warning: {warning}")
    if task is None:
        resume = find_resume_state(path, settings, samples=None)
    else:
        samples = untrimmed_size(task.training_data)
        batching = batching_of(settings, task)
        resume = find_resume_state(path, settings, samples=samples, pipelines=pipelines, batching=batching)
        init_checksum = _check_inputs(resume, decisions, task, fingerprint)
        resume = replace(resume, init_checksum=init_checksum)
    return replace(resume, damaged=damaged).to_values() | {"is_own": _is_own(resume, settings)}


def _is_own(resume: ResumeState, settings: Settings) -> bool:
    return settings.checkpoint is not None and Path(resume.folder).parent == Path(settings.checkpoint)


def _check_inputs(
    resume: ResumeState, decisions: Decisions, task: Task, fingerprint: StoredFingerprint | None
) -> str | None:
    """Compare the training data and the initial weights with the checkpoint's; return `ResumeState.init_checksum`."""
    from pipeline.checkpointing import dcp

    settings = decisions.settings
    asked = decisions.asked
    folder = Path(resume.folder)
    values = dcp.read_values(folder)
    is_bare = is_bare_resume(asked)
    if values["samples"] != untrimmed_size(task.training_data):  # it counts only the samples that drop_last leaves
        fingerprint = stored_fingerprint(task.training_data, values["samples"])
    if all(resume.settings.get(name) == getattr(settings, name) for name in ("image_size", "fast_decode", "vocab")):
        branches_off = bool(asked.resume) and settings.checkpoint is not None and not _is_own(resume, settings)
        check_resumed_data(
            values["fingerprint"],
            fingerprint,
            directory=str(asked.checkpoint) if local_snapshot(folder) and is_bare else resume.folder,
            run="" if branches_off else run_of(folder),
            ways_out=ways_out(asked) if is_bare else "",
        )

    stored: str | None = None if values[COMMAND] is None else values[COMMAND]["init"]
    if not (is_bare or asked.resume):
        return stored
    now = initial_weights(asked.init, task.model)
    if is_bare:
        check_same_init(now, stored=stored, folder=folder, asked=asked)
    return now.known_record or stored


def _is_left_out(name: str, loaded: Mapping[str, torch.Tensor]) -> bool:
    """Whether `loaded` holds the origin of the tensor `name`, a reference that replaces the tensor itself."""
    return name.startswith("model.") and BASE + name.removeprefix("model.") in loaded


def _new_directory(out: Path) -> Path:
    """Create and return the first of out/model, out/model-2 ... that no other run has taken."""
    number = 1
    while True:
        directory = out / ("model" if number == 1 else f"model-{number}")
        try:
            directory.mkdir(parents=True)
            return directory
        except OSError as error:
            if not os.path.lexists(directory):
                raise UserError(f"--out {out}: cannot be written ({error.strerror})") from error
        number += 1


class CheckpointManager:
    """Moves the training state of one rank to and from disk. Unless noted, all ranks call each method.

    `dcp` is imported in the methods because torch.distributed.checkpoint is slow to import.

    Args:
        guard: held while the weights change.
        data_position: batches done -> position in the data.
        order: the sample order of a user's sampler, if there is one.

    Attributes:
        unvalidated: whether the validation at the step of the checkpoint last loaded or saved is outstanding.
        trains_on: whether steps remain. If not, replicas keep the mean of their weights, which is the result.
        best_steps: returns the steps of the best checkpoint, which rotation spares, and of its predecessors.
        ends_run: returns whether the last validation has ended the run.
        snapshots: takes the snapshots of --replan; None without that option.
        collates_parts: whether the run began under a release that gave every collator single micro-batches.
        exports_into_out: whether the export goes into a new directory in --out, in place of --export.
    """

    def __init__(
        self,
        plan: RunPlan,
        task: Task,
        collectives: Collectives,
        *,
        stage: Stage,
        states: States,
        replicas: Replicas,
        log: TrainingLog | NullTrainingLog,
        guard: AbstractContextManager[Any],
        data_position: Callable[[int], DataPosition],
        order: SamplerOrder | None,
        divergence: DivergenceCheck,
    ) -> None:
        self._plan = plan
        self._task = task
        self._collectives = collectives
        self._settings = plan.settings
        self._world = collectives.world
        self._stage = stage
        self._states = states
        self._replicas = replicas
        self._log = log
        self._guard = guard
        self._data_position = data_position
        self._order = order
        self._divergence = divergence
        self._invariants = resume_invariants(plan.settings)  # read now, since the files that it needs may be deleted
        self._config = transformers_config(task.model, plan.settings)  # read now for the same reason
        self._store = CheckpointStore(plan.settings, collectives, plan.resume)
        self._resumed_from: Path | None = None  # set if the checkpoint has as many pipelines as this run
        self.unvalidated = False
        self.trains_on = True
        self.best_steps: Callable[[], tuple[int, ...]] = tuple
        self.ends_run: Callable[[], bool] = bool
        self.snapshots: Snapshots | None = None
        self.collates_parts = False
        self.exports_into_out = False
        self._resumed_has_average = False  # whether the resumed checkpoint has the moving average of --model-ema
        self._export_failure = ""
        self._rescue_note = ""  # says where the weights were rescued to after a failed write
        schedule = plan.step_schedule  # None in a caller's own loop
        self._has_batches_left = schedule is None or schedule.start < schedule.total_batches
        world_size = None if schedule is None else script_world_size(self._world)
        self._edits = ScriptEdits(states.members, world_size=world_size, trains=self._has_batches_left)
        self._command = None
        if schedule is not None:
            self._command = command_values(plan.decisions.asked, self._world, init_checksum=plan.began_from)

    def use_snapshots(self, snapshots: Snapshots | None) -> None:
        """Set `snapshots`; they continue the run that is resumed, as checkpoints do. Needs no other rank."""
        self.snapshots = snapshots
        if snapshots is not None and self._plan.resume is not None:
            snapshots.run = run_of(Path(self._plan.resume.folder))

    @contextmanager
    def open(self) -> Iterator[None]:
        """Lock the checkpoint directory for this job; see `CheckpointStore.open`."""
        with self._store.open():
            note_trained_data(self._store.run, self._plan.fingerprint)
            yield

    # --- loading

    def load(self) -> None:
        """Load the checkpoint that the run resumes, else the weights of --init, if there are any.

        Raises:
            UserError: the weights cannot be read, or do not fit the model; or a bare --resume finds a finished run that
                had other training options.
        """
        if self._plan.resume is not None:
            self._resume(self._plan.resume)
        elif self._settings.init is not None:
            model = self._task.model
            live = self._stage.state.model_state() | self._stage.state.borrowed_state()
            source = open_source(self._settings.init, model.config)
            partial = self._settings.init_partial
            line = load_initial_weights(
                live,
                model,
                source,
                partial=partial,
                evaluates=self._settings.evaluate and self._settings.task == "resnet",
                stage=self._stage,
                before_copy=self._wait_for_threads,
            )
            rank_zero_logger.info(line)
        if self._settings.saves_state:
            self._stage.state.model_state(strict=True)  # refuse now what the first checkpoint could not store

    def _wait_for_threads(self) -> None:
        """Wait for the workers that are threads of this process, which share the memory of frozen weights."""
        if self._world.identity.threads and not self._collectives.joined_late:
            self._collectives.barrier()

    def _resume(self, resume: ResumeState) -> None:
        from pipeline.checkpointing import dcp

        values = dcp.read_values(resume.folder)
        shapes = dcp.read_shapes(resume.folder)
        shapes = {name: shape for name, shape in shapes.items() if not name.startswith(MODEL_FILES)}
        unaveraged = {name: shapes.pop(name) for name in list(shapes) if name.startswith(UNAVERAGED)}
        self.unvalidated = values.get(UNVALIDATED, False)
        self.collates_parts = values["collates_parts"]
        if self.collates_parts and getattr(self._task.train, "by_batch", False) and self._plan.microbatches > 1:
            self._log.info("as before the checkpoint, the collator gets each micro-batch, and not the whole batch")
        self._resumed_has_average = any(name.startswith(AVERAGE) for name in shapes)
        residuals: tuple[str, ...] = ()  # kinds of state to skip: the writer's residuals would count once per replica
        if self._settings.attempt is not None:
            residuals = tuple(kind for kind in self._replicas.per_replica_kinds if kind.startswith("sync."))
        elif isinstance(self._replicas, ElasticReplicas) and values["pipelines"] != self._world.num_pipelines:
            residuals = tuple(f"sync.{key}" for key in self._replicas.sync.residual_keys)
        shapes = {name: shape for name, shape in shapes.items() if not kind_of(name).startswith(residuals)}
        if self._settings.evaluate:  # only the weights have to fit
            values["states"] = without_optimizer(values["states"])
        else:
            check_same_optimizer(values["states"], self._task.optimizer, directory=resume.folder)
        targets = self._states.load_targets(shapes, dcp.read_dtypes(resume.folder))
        dcp.load(resume.folder, targets, live=self._stage.state.model_state() | self._stage.state.borrowed_state())
        self._states.load(targets, values["states"])
        self._edits.after_load(reports=True)
        self._check_finished_run(values)
        self._stage.updater.updates = resume.updates - self._stage.updater.skipped_updates
        if values["pipelines"] == self._world.num_pipelines:
            self._resumed_from = Path(resume.folder)
            self._load_unaveraged(self._resumed_from, unaveraged)
        self._log.restore(values["journal"])
        report = self._states.load_report(shapes, values["states"])
        origin = "a snapshot" if local_snapshot(resume.folder) else resume.folder
        self._log.info(f"resumed from {origin} after {resume.updates} updates, {report}")
        if SAVED_BY in values:
            self._log.info(
                f"pipeline {values[SAVED_BY]} wrote that checkpoint alone, without averaging with the other replicas"
            )
        sync_warning = synchroniser_warning(values["settings"], self._settings, origin=origin)
        if sync_warning and not self._settings.evaluate:
            rank_zero_logger.warning(sync_warning)
        threads = torch.get_num_threads()
        stored_threads = values["threads"] or threads
        if self._world.device.type == "cpu" and stored_threads != threads:
            self._log.warning(
                f"the checkpoint was written with {plural(stored_threads, 'thread')} per process, but this run has "
                f"{threads}, so results agree up to rounding, not bit for bit; set OMP_NUM_THREADS={stored_threads} "
                "for exact results"
            )

    def _check_finished_run(self, values: Mapping[str, Any]) -> None:
        """Refuse to return the weights of a finished run to a command that has changed its training options."""
        asked = self._plan.decisions.asked
        if self._command is None or self._settings.evaluate or not is_bare_resume(asked):
            return
        if self._has_batches_left and not self.ends_run():
            return
        changes = changed_training_options(values, self._plan, self._world) + self._edits.of_optimizer
        if values["pipelines"] == self._plan.pipelines:  # else a scheduler may have been sized for the layout
            changes += self._edits.of_scheduler
        if changes:
            raise UserError(
                f"the run in {asked.checkpoint} has nothing left to train, so {', '.join(changes)} would have no "
                f"effect; {ways_out(asked)}"
            )

    def load_weights(self, folder: str) -> None:
        """Replace the stage's weights by those of a checkpoint of this run; needs no other rank."""
        from pipeline.checkpointing import dcp

        weights = weights_with_average(self._stage, self._states.weight_average)
        shapes = dcp.read_shapes(folder)
        with self._guard:
            targets = weights.load_targets(shapes, dcp.read_dtypes(folder))
            dcp.load(folder, targets)
            weights.load(targets, dcp.read_values(folder)["states"])

    def _load_unaveraged(self, directory: Path, shapes: Mapping[str, torch.Size]) -> None:
        """Give this replica of a static job the running statistics that it had when the run was interrupted."""
        from pipeline.checkpointing import dcp

        trains = not self._settings.evaluate and self._has_batches_left
        if shapes and trains and isinstance(self._replicas, StaticReplicas):
            live = {UNAVERAGED + name: tensor for name, tensor in self._stage.state.model_state().items()}
            rows = {name: torch.empty(shapes[name], dtype=live[name].dtype) for name in shapes if name in live}
            if rows:
                dcp.load(directory, rows)
                self._replicas.restore_statistics({name.removeprefix(UNAVERAGED): rows[name] for name in rows})

    def load_replica_checkpoint(self) -> bool:
        """Load this replica's own state, stored next to the resumed checkpoint; return whether there was any.

        Raises:
            UserError: the replica's checkpoint exists, but cannot be read.
        """
        kinds = self._replicas.per_replica_kinds
        states = self._states
        folder = None
        if kinds and self._resumed_from is not None:
            folder = find_replica_checkpoint(self._resumed_from, self._world.pipeline)
        if kinds and self._settings.attempt is not None and self._plan.resume is not None:
            earlier = find_replica_checkpoints(Path(self._plan.resume.folder))
            if folder is None or len(earlier) < self._world.num_pipelines:
                kinds = tuple(kind for kind in kinds if kind == "optim")
            if folder is None and earlier:  # inherit the optimiser's state of an earlier replica
                folder = earlier[self._world.pipeline % len(earlier)]
        if not self.trains_on:
            kinds = tuple(kind for kind in kinds if kind != "model")
        if folder is None or not kinds:
            return False
        from pipeline.checkpointing import dcp

        shapes = dcp.read_shapes(folder)
        replica_shapes = {name: size for name, size in shapes.items() if kind_of(name).startswith(kinds)}
        targets = states.load_targets(replica_shapes, dcp.read_dtypes(folder))
        loaded = {name: torch.empty_like(target) for name, target in targets.items() if name in shapes}
        dcp.load(folder, loaded)
        with self._guard:
            others = {name: tensor for name, tensor in states.tensors().items() if not _is_left_out(name, loaded)}
            tensors = {**self._stage.state.copy_state(others), **loaded}
            states.copy_from(tensors, self._replica_values(dcp.read_values(folder)))
            self._edits.after_load(reports=False)
        return True

    def _replica_values(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Return a replica's `stored` values; if they predate a validation, keep the live values that it may change."""
        values = dict(stored.get("states", {}))
        if stored.get(UNVALIDATED):
            for member in self._states.members:
                is_common = member.shared and member.name != SynchroniserState.name
                if is_common or member.name == OptimizerState.name:  # a user's optimiser holds the learning rates
                    values[member.name] = member.values()
        return values

    # --- saving

    def save(self, batches: int, *, stopping: bool = False, unvalidated: bool = False) -> None:
        """Write the shared checkpoint and the per-replica ones at the sync point after `batches` batches.

        They are written in the background, except at the end of the run, if pipelines are `stopping` on a signal, and
        for a task with `make_writer`, whose writer may read the checkpoint at its next event.

        Raises:
            UserError: writing failed before the end of the run, and --checkpoint-errors is stop.
            Fenced: this pipeline was declared lost.
        """
        background = not stopping and not self._plan.ends_after(batches) and self._task.make_writer is None
        self._store.wait_for_writes(background=background)
        with self._deferring_failure(batches):
            self.poll()
        self.unvalidated = unvalidated
        if stopping:  # time may run out, and a resume can do without the per-replica state
            self._save_shared(batches, last=True)
            self._save_replica(batches, background=False)
        else:
            self._save_replica(batches, background=background)
            self._save_shared(batches, background=background)
        if self.snapshots is not None:
            self.snapshots.recovery.postpone()

    def save_recovery(self, batches: int, *, unvalidated: bool) -> None:
        """Write the shared state as a recovery checkpoint; a failure only warns.

        Raises:
            UserError, Fenced: as `save`, for an earlier checkpoint that was written in the background.
        """
        self.unvalidated = unvalidated
        self._store.wait_for_writes(background=True)
        self.poll()
        log_state = self._log.gather_state()
        self._run_on_writer(batches, lambda: self._write_shared(batches, log_state, background=True, kind=RECOVERY))
        if self.snapshots is not None:
            self.snapshots.recovery.restart()

    def save_into_out(self, recovery: RecoveryInOut, batches: int, *, stopping: bool, unvalidated: bool) -> None:
        """Write the shared state as the recovery checkpoint of a run without --checkpoint; a failure only warns."""
        from pipeline.checkpointing import dcp

        self.unvalidated = unvalidated
        log_state = self._log.gather_state()

        def check() -> None:  # start-up has not checked this, since the run has asked for no checkpoint
            self._stage.state.model_state(strict=True)
            for name, tensor in self._states.tensors().items():
                if tensor.layout is not torch.strided:
                    raise TypeError(f"{name} is a sparse tensor")
            json.dumps(self._states.values())

        def write() -> None:
            stages = dcp.WriterGroup(self._world.pipeline_group())
            try:
                with stages.reporting("the training state"):
                    stages.each(check)
                recovery.write(self._contents(batches, log_state))
            except UserError as error:
                recovery.warn(error)

        self._run_on_writer(batches, write, last=stopping)

    def finish_save(self, batches: int) -> None:
        """Wait until the last checkpoint is complete on all ranks, or its disk times out. Raises like `save`."""
        self._store.wait_for_writes(background=True)
        with self._deferring_failure(batches):
            self.poll()
        self._collectives.barrier()

    def save_validated(self, batches: int) -> None:
        """Write the shared checkpoint of the resumed step, before elastic replicas load their own state."""
        self.unvalidated = False
        self._save_shared(batches, last=True)

    @property
    def save_s(self) -> float:
        """The duration of the last shared checkpoint that this rank has written, in seconds; 0 if there is none."""
        return self._store.save_s

    def snapshot(self, batches: int, *, background: bool, unvalidated: bool = False) -> None:
        """Take a snapshot at the sync point after `batches` batches; see `Snapshots.take`."""
        self.unvalidated = unvalidated
        log_state = self._log.gather_state()

        def take() -> None:
            assert self.snapshots is not None
            contents = self._contents(batches, log_state)
            # Only `heturun export` reads the model's files, and a tokenizer may be larger than an adapter.
            tensors = {name: tensor for name, tensor in contents.tensors.items() if not name.startswith(MODEL_FILES)}
            frozen = frozen_names(self._stage, tensors, contents.finite)
            self.snapshots.take(contents._replace(tensors=tensors), frozen=frozen, background=background)

        self._run_on_writer(batches, take, last=not background)

    def save_collected(self, batches: int, directory: Path) -> Path | None:
        """Write a checkpoint on the main rank's host and return its path there. `raise_if_failed` raises a failure."""
        snapshots = self.snapshots
        log_state = self._log.gather_state()
        self.unvalidated = False
        assert snapshots is not None
        self._run_on_writer(batches, lambda: snapshots.send(self._contents(batches, log_state)), last=True)
        saved = attempt(lambda: snapshots.collect(directory, keep=self._settings.keep))
        if isinstance(saved, UserError):
            self._store.failure = str(saved)
            return None
        return saved

    def _deferring_failure(self, batches: int) -> AbstractContextManager[None]:
        """At the end of the run, leave a failed write to `rescue` and `raise_if_failed`, which save the weights."""
        if self._plan.ends_after(batches):
            return suppress(UserError)
        return nullcontext()

    def poll(self) -> None:
        """Report a background write that has finished. Needs no other rank, and does not block.

        Raises:
            UserError: the write has failed, and --checkpoint-errors is stop.
        """
        self._store.collect()

    def find(self, batches: int) -> Path | None:
        """Return the checkpoint after `batches` batches; None if it is missing or its disk hangs. Not a collective."""
        directory = self._settings.checkpoint
        if directory is None or self._store.failure:
            return None
        with suppress(UserError):
            return self._store.disk.call(lambda: find_step(Path(directory), self._plan.updates_after(batches)))
        return None

    def save_emergency(self, *, may_be_cut_off: bool, validated: int) -> bool:
        """Have one whole pipeline save its own state, when an elastic job cannot continue; needs no other pipeline.

        Args:
            may_be_cut_off: whether the job may be continuing without this pipeline.
            validated: the batch count at the last validation.

        Returns:
            Whether no other pipeline has anything left to save.
        """
        replicas = self._replicas
        if self._settings.checkpoint is None or not isinstance(replicas, ElasticReplicas) or replicas.is_fenced:
            return False
        try:
            batches = self._emergency_batches(replicas)
            if batches is None:
                return False
            self._store.wait_for_writes(background=False)
            with suppress(UserError):  # only the first stage would raise the error
                self.poll()
            self.unvalidated = batches > validated and self._plan.steps.validates(batches)
            return batches == self._plan.steps.start or self._save_alone(replicas, batches, may_be_cut_off)
        except (PeerLost, UserError) as error:  # the job's own failure is the one to raise
            logger.warning(f"warning: pipeline {self._world.pipeline} cannot save: {one_line(error)}")
            return False

    def _emergency_batches(self, replicas: ElasticReplicas) -> int | None:
        """Return the batch count to save this pipeline's state under; None if its stages' states are inconsistent."""
        from pipeline.checkpointing import dcp

        stages = dcp.WriterGroup(self._world.pipeline_group())
        with stages.reporting("an emergency checkpoint"):
            offers = stages.each(replicas.emergency_offer)
            if None in offers or len({tuple(version) for _, version in offers}) > 1:
                return None
            stages.each(lambda: dcp.check_finite(self._stage.state.model_state(), self._divergence.must_be_finite()))
        return max(int(batches) for batches, _ in offers)

    def _save_alone(self, replicas: ElasticReplicas, batches: int, may_be_cut_off: bool) -> bool:
        """Save if this pipeline wins the turn to save; return False if the write fails."""
        pipeline = self._world.pipeline
        step = self._plan.updates_after(batches)
        size_bytes = sum(tensor.nbytes for tensor in self._states.tensors().values())
        with self._store.turn_to_save_alone(step, may_be_cut_off=may_be_cut_off, size_bytes=size_bytes) as has_won:
            if not has_won:
                return True
            replicas.write_alone()
            self._write_shared(batches, self._log.gather_state(), background=False, saved_by=pipeline)
        if not self._store.failure and self._world.stage == 0:
            logger.warning(
                f"pipeline {pipeline} has saved its own weights after {step} updates, without averaging with the "
                "other replicas"
            )
        return not self._store.failure

    def call_epoch_hook(self, batches: int) -> None:
        """Pass the weights to `Task.on_epoch_end` on the writer pipeline, at the end of an epoch."""
        on_epoch_end = self._task.on_epoch_end
        epochs = batches // self._plan.steps.batches_per_epoch
        if on_epoch_end is None:
            return

        def call() -> None:
            with running_users_code(self._world.timeout_s):
                on_epoch_end(epochs, self._stage.state.model_state())

        self._run_on_writer(batches, call)

    def _run_on_writer(self, batches: int, write: Callable[[], None], *, last: bool = False) -> None:
        self._replicas.run_on_writer(write, last=last or self._plan.ends_after(batches))

    def _save_replica(self, batches: int, *, background: bool) -> None:
        kinds = self._replicas.per_replica_kinds
        if not kinds or self._settings.checkpoint is None:
            return
        with self._replicas.local_weights():
            self._store.save_replica(
                self._plan.updates_after(batches),
                tensors={
                    name: tensor for name, tensor in self._states.tensors().items() if kind_of(name).startswith(kinds)
                },
                values={"states": self._states.values(), **({UNVALIDATED: True} if self.unvalidated else {})},
                group=self._world.pipeline_group(),
                check_may_write=self._replicas.check_may_write,
                background=background,
            )

    def _save_shared(self, batches: int, *, background: bool = False, last: bool = False) -> None:
        log_state = self._log.gather_state()
        if self._settings.checkpoint is not None:
            self._run_on_writer(batches, lambda: self._write_shared(batches, log_state, background), last=last)
            if self._replicas.writer_pipeline != self._world.pipeline:
                self._store.failure = ""  # another pipeline has written a newer checkpoint, or reports its own failure

    def _contents(self, batches: int, log_state: dict[str, Any] | None) -> Contents:
        updates = self._plan.updates_after(batches)
        world = self._world
        position = self._data_position(batches)
        model = self._task.model
        order = self._order
        samples = None  # a caller's loop may change its data at any time
        if order is not None:
            samples = order.untrimmed_size
        elif self._task.train is not None:
            samples = self._task.train.size
        values: dict[str, Any] = {"position": position.to_values()}
        if order is not None and position.samples:
            values["order"] = order.stored(position.epoch)
        values |= {
            "ties": {name: owner_of(model, name) for name in model.ties},
            "config": self._config,
            "updates": updates,
            "states": self._states.values(),
            "settings": self._settings.to_values() | {"init": self._stage.origins.source},
            "same": self._invariants,
            "samples": samples,
            "global_batch": self._plan.global_batch,
            "fingerprint": self._plan.fingerprint,
            "stream": stream_bookmark(self._task.train, position),
            "threads": torch.get_num_threads(),
            "partition": list(self._plan.counts),
            "partitions": [list(counts) for counts in self._plan.unequal],
            "pipelines": world.num_pipelines,
            "collates_parts": self.collates_parts,
            COMMAND: self._command,
        }
        if self.unvalidated:
            values[UNVALIDATED] = True
        values["journal"] = self._collectives.from_last_stage(log_state)

        unaveraged = self._replicas.unaveraged if isinstance(self._replicas, StaticReplicas) else {}
        tensors = self._states.tensors() | {UNAVERAGED + name: rows for name, rows in unaveraged.items()}
        if self._task.model_files is not None and world.stage == 0:
            tensors |= {MODEL_FILES + name: data for name, data in self._task.model_files().items()}
        return Contents(updates, tensors, values, self._replicas.check_may_write, self._divergence.must_be_finite())

    def _write_shared(
        self,
        batches: int,
        log_state: dict[str, Any] | None,
        background: bool,
        saved_by: int | None = None,
        kind: str = SHARED,
    ) -> None:
        contents = self._contents(batches, log_state)
        values = dict(contents.values)
        if saved_by is not None:
            values[SAVED_BY] = saved_by
        with self._deferring_failure(batches):
            self._store.save(
                contents.step,
                tensors=contents.tensors,
                values=values,
                group=self._world.pipeline_group(),
                check_may_write=contents.ask,
                background=background,
                best=self.best_steps(),
                finite=contents.finite,
                kind=kind,
            )

    # --- at the end of a run

    def export(self, batches: int) -> None:
        """Write the whole model to --export, if that is set. A failure is raised later, by `raise_if_failed`."""
        has_path = self._settings.export is not None
        if self.snapshots is not None:  # under --replan the results belong on the chief's host
            run_on_main_pipeline(self._collectives, self._export, is_candidate=has_path)
            # The writer pipeline must not let the hosts delete their snapshots after a failure.
            failure = Problem(self._export_failure or None)
            self._export_failure = self._collectives.agree(failure, if_cut_off=failure).text or ""
        elif self.exports:
            self._run_on_writer(batches, lambda: self._export(0))

    def _export(self, receiver: int) -> None:
        """Export the moving average of the weights if there is one; called by the stages of one pipeline."""
        average = self._states.weight_average
        if average is None or not average.has_begun:
            if self._resumed_has_average and self._settings.evaluate and self._world.stage == receiver:
                logger.info(
                    "exporting the trained weights, not their moving average; pass --model-ema to export the average"
                )
            self._export_stage(receiver)
            return
        if self._world.stage == receiver:
            logger.info("exporting the moving average of the weights")
        with average.swapped_in():
            self._export_stage(receiver)

    def _export_stage(self, receiver: int) -> None:
        """Gather the weights on the stage `receiver`, which writes them."""
        from pipeline.checkpointing import dcp

        world = self._world
        is_receiver = world.stage == receiver
        state = self._stage.state.model_state()
        stages = dcp.WriterGroup(world.pipeline_group())
        target = "the final weights" if self.exports_into_out else f"--export {self._settings.export}"

        def check() -> None:
            if not self.exports_into_out:  # an export into --out replaces no good weights
                stages.each(lambda: dcp.check_finite(state, self._divergence.must_be_finite()))

        def write(live: Mapping[str, torch.Tensor], received: Mapping[str, torch.Tensor]) -> UserError | None:
            stages.check_all(self._replicas.check_may_write)
            if not is_receiver:
                return None
            size_bytes = sum(tensor.nbytes for tensor in (*live.values(), *received.values()))
            disk = Disk(world.timeout_s, name=f"the disk of {target}")
            return attempt(lambda: disk.call(lambda: self._write_export(live, received), size_bytes=size_bytes))

        # Both branches end by raising the receiver's failure on all stages.
        try:
            with stages.reporting(target):
                threads = world.stage_threads
                if threads is None:
                    check()
                    received = dict(gather_weights(state, world, wants=lambda _: is_receiver))
                    broadcast_value(write(state, received), stages.group, source=receiver)
                else:
                    threads.gather(world.stage, attempt(check))
                    states = threads.gather(world.stage, state)
                    threads.gather(world.stage, attempt(lambda: write(ChainMap(*states), {})))
        except UserError as error:
            self._export_failure = str(error)

    def _write_export(self, state: Mapping[str, torch.Tensor], received: Mapping[str, torch.Tensor]) -> None:
        from pipeline.checkpointing import dcp

        path = self._settings.export or str(_new_directory(Path(self._settings.out)) / "model.safetensors")
        tensors = dict(received)
        for name, tensor in state.items():  # views of the stage's flat buffers, which safetensors refuses
            tensors[name] = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
        weights = {name.removeprefix("model."): tensor for name, tensor in tensors.items()}
        dcp.write_export(weights, path, ties=self._task.model.ties, settings=self._settings.to_values())
        place = f" on {self._world.host}" if self.exports_into_out and len(self._world.placement.hosts) > 1 else ""
        note = ""
        model_files = {} if self._task.model_files is None else self._task.model_files()
        if self._config or model_files:  # a BERT
            files = {name: data.numpy().tobytes() for name, data in model_files.items()}
            note = write_config_and_tokenizer(self._config, files, Path(path))
        logger.info("exported %s%s%s", path, place, note)

    def rescue(self) -> None:
        """Write the weights of an export to a temporary directory, if the export or the last checkpoint has failed."""
        world = self._world
        if is_switched_on(os.environ, TRIAL):  # a finished trial needs no checkpoint, and has warned of the failure
            self._store.failure = ""
        failed = self._store.failure or self._export_failure  # the same on all stages of a pipeline
        if not failed or world.pipeline != self._replicas.writer_pipeline:
            return
        average = self._states.weight_average
        with nullcontext() if average is None else average.swapped_in():
            note = rescue_stage(
                self._stage.state.model_state(),
                self._task.model.ties,
                stage=world.stage,
                stages=world.num_stages,
                metadata=export_metadata(self._settings.to_values()),
                what="averaged weights" if average is not None and average.has_begun else "weights",
            )
        notes = [note]  # only one rank's error is printed, so it must name all parts
        if world.stage_threads is not None:
            notes = world.stage_threads.gather(world.stage, note)
        else:
            with suppress(PeerLost, RuntimeError):  # a lost stage must not hide where the other parts are
                notes = gather_values(note, world.pipeline_group())
        self._rescue_note = "; ".join(notes)

    @property
    def exports(self) -> bool:
        """Whether `export` writes the weights."""
        return self._settings.export is not None or self.exports_into_out

    def raise_if_failed(self) -> None:
        """Raise `UserError` if the last checkpoint or the export is missing."""
        self._store.raise_if_failed(self._export_failure, note=self._rescue_note)
