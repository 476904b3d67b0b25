"""What a host must share with its job: the version, the model and what it computes, the data and the options.

    the first attempt    rank 0 publishes the job's identity
    every attempt        one worker of each other host, and later of every host, compares its identity with the job's
    a newcomer           its command first runs alone, with `PROBE` set: it compares, measures its devices, and exits
    --max-restarts       without --replan, see `first_start.py`

Paths, weights that a snapshot restores, and whatever depends on the layout are not compared. Stopped jobs store their
identity; see `identity_migrations.py` for those of earlier releases.

Rank 0 adds what the job began from, its initial weights and a stream's first samples. Only a new launcher's first
attempt compares that, so that a command does not adopt the snapshots of another experiment.

An attempt compares in the worker that is about to train, so no edit can come between the check and the training.
A script may derive its optimiser's options from WORLD_SIZE. If a relaunch changes that, the job's stored values win,
and the hosts compare these options with rank 0's instead.
"""

import json
import os
from collections.abc import Callable, Mapping, Sequence, Sized
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Protocol, cast

import torch
from torch import Tensor, nn

from pipeline.checkpointing.frozen_weights import note_built_weights
from pipeline.checkpointing.resume import resume_invariants
from pipeline.checkpointing.weight_files import checkpoint_at, open_files
from pipeline.cluster.launcher_client import DIFFERS, EARLIER_IDENTITY, IDENTITY, SCALED_OPTIONS
from pipeline.cluster.relay.client import is_relayed
from pipeline.cluster.relay.gloo import check_translation
from pipeline.cluster.snapshots.store import FOLDER, SnapshotStore, local_store
from pipeline.cluster.standby.recorder import end_recording, is_recording
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.cluster.version_check import version_string
from pipeline.cluster.world import World
from pipeline.core.attempt import OPTIONS_OF_HOST, current_attempt
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import COMPARES, HOST_DIRECTORY, PROBE
from pipeline.core.log import get_logger
from pipeline.core.named_directory import name_checkpoint
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import is_plugin, split_plugin
from pipeline.errors import PeerLost, UserError
from pipeline.hetero.load import read_profile
from pipeline.loading.damaged import WithStandIns
from pipeline.loading.loader import read_batch
from pipeline.loading.seeding import TRAIN, seeded_for_sample
from pipeline.models.checksums import checksum
from pipeline.models.quantised import prepare_for_training
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.trial import Conditions
from pipeline.replan.computation import (
    GRADIENT,
    BlocksForward,
    Computation,
    Forward,
    ModuleForward,
    describe_computation,
)
from pipeline.replan.last_comparison import Program, read_program, write_program
from pipeline.replan.whole_data import whole_fingerprints
from pipeline.settings import FLAGS, Settings, option
from pipeline.stage.optim.bound import KERNELS, MEMBER_LISTS
from pipeline.torch_internals import import_dynamo
from pipeline.train.attempts.differences import (
    BEGAN_FROM,
    SCALED_FLAGS,
    Identity,
    difference,
    is_resized,
    other_beginning,
    overruled_options,
)
from pipeline.train.attempts.first_start import compare_with_first_start
from pipeline.train.attempts.identity_migrations import comparable_columns, comparable_modules
from pipeline.train.attempts.model_identity import describe_model
from pipeline.train.checks.data import (
    SampleColumns,
    fingerprint,
    stored_fingerprint,
    summarise_samples,
    warn_of_unread_samples,
)
from pipeline.train.decisions import Decided
from pipeline.train.lr.user_scheduler import describe_schedule
from pipeline.train.plan import AMP, Task
from pipeline.train.profiling.benchmark import measure_newcomer
from pipeline.train.saving.initial_weights import initial_weights

logger = get_logger(__name__)

Measure = Callable[..., list[list[float]]]  # (workers=, gpus=) -> the speed and the memory of each worker

FORMAT = 2
COMPARED_SAMPLES = 2  # size of the batch on which hosts compare what their models compute
_OF_LAYOUT = "placement partition microbatches batch_size min_replicas resume emulate_blocks"
_OF_SYNC = "sync preduce adpsgd local_sgd kvstore"  # ways to name the synchroniser
_GIVEN_OR_NOT = ("checkpoint", "init", "export")  # paths that all hosts must have, or none
_COMPARED_WEIGHTS = 4
_TRAINING_ARGUMENTS = (
    "num_train_epochs max_steps gradient_accumulation_steps per_device_eval_batch_size learning_rate "
    "lr_scheduler_type warmup_steps optim weight_decay adam_beta1 adam_beta2 adam_epsilon label_smoothing_factor "
    "data_seed dataloader_drop_last eval_strategy eval_steps save_strategy save_steps load_best_model_at_end "
    "lr_scheduler_kwargs optim_args neftune_noise_alpha metric_for_best_model greater_is_better"
)
_TRL_IGNORED = ("chat_template_path", "dataset_num_proc", "model_init_kwargs", "trust_remote_code")
_identified: list[Identity] = []  # identity of this worker's first run; a later run, such as an evaluation, may differ


def identify_task(settings: Settings, task_of: Callable[[], Task], world: World) -> None:
    """Publish or compare the identity of a script's or `fit`'s run; see `_identify`. All ranks call it."""
    name_checkpoint(settings, world, evaluates=settings.evaluate)
    trains = not (settings.evaluate or settings.measure or settings.dry_run)
    may_restart = trains and COMPARES in os.environ
    if PROBE not in os.environ and HOST_DIRECTORY not in os.environ and not may_restart:
        return
    task = task_of()
    if task.train is None:  # see `identify_trainer` and `identify_loop`
        return
    if isinstance(task.model, CutModel) and settings.init is None:  # else the weights are yet to be built or read
        _note_frozen_weights(task.model.recipe.template)
    if not _identifies(world):
        return

    job = _job_identity() if PROBE in os.environ else None
    held_out = {"validation": task.val, **task.evaluation.named, "test": task.evaluation.test}
    splits = {"training": task.training_data, **held_out}
    parts = {name: (split.inputs, split.targets) for name, split in splits.items() if split is not None}
    processes = {name: getattr(split, "startup", None) for name, split in splits.items()}
    with whole_fingerprints(parts, processes) as values:
        columns = stored_fingerprint(task.training_data)
        if columns is None:
            warn_of_unread_samples()
            columns = []
        if isinstance(task.model, CutModel):
            columns = comparable_columns(job, columns)
        training = [list(fingerprint(task.training_data)), *columns]
        data = {"training": [task.training_data.size, training]}
        for name, split in held_out.items():
            labels = fingerprint(split)
            data[name] = [labels.size, [list(labels)]]

    modules = list(zip((block.prefix for block in task.model.blocks), task.model.skeletons, strict=True))
    code: list[Any] = [task.model.skeletons, task.criterion]
    if isinstance(task.model, CutModel):
        code = [task.model.recipe.template, task.model.recipe.loss]
        modules = comparable_modules(job, task.model)
    options = {}
    if task.optimizer is not None:
        options = _optimizer_options(task.optimizer.optimizer, task.optimizer.scheduler)
    model = describe_model(modules, _init(settings, task))
    identity = _identity(settings, world, **model, data=data, values=values, options=options)

    # Whether the task needs single samples depends on the size of its micro-batches, and so on the layout.
    count = 1 if task.needs_single_samples else min(COMPARED_SAMPLES, task.training_data.size)
    # What a built-in model computes follows from the options.
    is_users_model = isinstance(task.model, CutModel) or settings.task == FIT or is_plugin(settings.model)
    forward_of = partial(_forward_of, task, skip_damaged=settings.skip_damaged)

    def describe(adapt: Callable[[Forward], Forward]) -> Computation | None:
        if not is_users_model and not is_plugin(settings.loss or ""):
            return None
        return describe_computation(lambda: adapt(forward_of(count)), _conditions(settings, world))

    def add_computation(job: Identity) -> None:
        identity["compared_samples"] = job.get("compared_samples", count)
        if is_users_model:
            forward = partial(forward_of, identity["compared_samples"])
            _add_computation(identity, partial(describe_computation, forward), settings, world)

    if may_restart:
        compare_with_first_start(identity, Program.of(code), describe, world)
        return
    if _is_first_of_launcher(world) and not settings.resume:
        identity[BEGAN_FROM] = {"weights": initial_weights(settings.init, task.model).known_record}
    _identify(identity, world, code, add_computation, partial(measure_newcomer, settings, task.model.skeletons))


def identify_loop(settings: Settings, model: CutModel, optimizer: torch.optim.Optimizer, world: World) -> None:
    """Under --max-restarts, compare a `heturun.Pipeline` with its first start.

    The data and the optimiser's hyperparameters are left out: the loop changes them, and its checkpoint stores them.
    """
    if COMPARES not in os.environ or world.control is None:
        return
    recipe = model.recipe
    options = {"the optimiser": type(optimizer).__name__}
    described = describe_model([("", recipe.template)])
    identity = _identity(settings, world, **described, data={}, values={}, options=options)
    forward = ModuleForward(recipe.template, recipe.loss, recipe.batches, recipe.batches.example)

    def describe(adapt: Callable[[Forward], Forward]) -> Computation:
        return describe_computation(lambda: adapt(forward), _conditions(settings, world))

    compare_with_first_start(identity, Program.of([recipe.template, recipe.loss]), describe, world, is_users_loop=True)


class Loaders(Protocol):
    """A Trainer's data loaders; `read` reads samples in the same kind of process as the loaders do."""

    @property
    def are_known_in_constructor(self) -> bool: ...

    def read(self, data: Any, read: Callable[[], list[Any]], *, is_training: bool) -> list[Any]: ...

    def describe_stream(self) -> dict[str, Any] | None: ...


def identify_trainer(
    settings_of: Callable[[], Settings],
    trainer: Any,
    world: World,
    describe: Callable[[Conditions], Computation],
    loaders: Loaders,
) -> Callable[..., None]:
    """Begin to publish or compare the identity of a transformers Trainer, in its constructor.

    Returns:
        A function that does the rest. Call it before training or evaluation: only then has a subclass set
        everything that its loss needs. Its keyword `resumes` says whether the script continues a checkpoint.
    """

    def measure(**host: int) -> list[list[float]]:
        return measure_newcomer(settings_of(), [trainer.model], **host)

    def add_samples() -> None:
        for name, data_set in data_sets.items():
            if name not in data:
                describe_samples = partial(_data_set, data_set)
                if _has_indices(data_set):
                    data[name] = loaders.read(data_set, describe_samples, is_training=name == "training")
                else:
                    data[name] = describe_samples()

    identity = None
    data_sets: dict[str, Any] = {}
    data: dict[str, list[Any]] = {}
    if _identifies(world):
        options = _training_arguments(trainer.args) | _optimizer_options(trainer.optimizer, trainer.lr_scheduler)
        named = trainer.eval_dataset if type(trainer.eval_dataset) is dict else {"validation": trainer.eval_dataset}
        data_sets = {"training": trainer.train_dataset, **named}
        parts = {name: (data_set,) for name, data_set in data_sets.items() if data_set is not None}
        answers_now = PROBE in os.environ and "computation" not in _job_identity()
        with whole_fingerprints(parts) as values:
            if answers_now or loaders.are_known_in_constructor:
                add_samples()
        model = describe_model([("", trainer.model)])
        identity = _identity(settings_of(), world, **model, data=data, values=values, options=options)
        if answers_now:
            _answer_probe(identity, None, measure)

    is_finished = False

    def finish(*, resumes: bool = False) -> None:
        nonlocal is_finished
        if is_finished:
            return
        if identity is not None and _is_first_of_launcher(world) and not resumes:
            weights = initial_weights(settings_of().init, trainer.model).known_record
            identity[BEGAN_FROM] = {"weights": weights, "stream": loaders.describe_stream()}
        compare()
        is_finished = True

    def compare() -> None:
        _note_frozen_weights(trainer.model)
        if identity is not None and _identifies(world):
            add_samples()
            code = [trainer.model, type(trainer), trainer.compute_loss_func, trainer.data_collator]
            if COMPARES in os.environ:
                conditions = _conditions(settings_of(), world)
                compare_with_first_start(identity, Program.of(code), lambda _: describe(conditions), world)
                return
            _identify(
                identity, world, code, lambda _: _add_computation(identity, describe, settings_of(), world), measure
            )

    return finish


def _identifies(world: World) -> bool:
    """Return whether this process is a newcomer's probe, or a worker that has yet to be compared."""
    if PROBE in os.environ:
        return True
    if COMPARES in os.environ:
        return world.control is not None
    return HOST_DIRECTORY in os.environ and world.local_rank == 0 and world.control is not None and not _identified


def _is_first_of_launcher(world: World) -> bool:
    """Return whether this is rank 0 of the attempt that a user's command has started under --replan."""
    attempt = current_attempt(os.environ)
    return PROBE not in os.environ and world.rank == 0 and attempt is not None and not attempt.relaunches


def _probe_request() -> Any:
    return json.loads(Path(os.environ[PROBE]).read_text())


def options_of_earlier_attempts(settings: Settings, world: World) -> Mapping[str, Any]:
    """Return the options, by flag, with which all hosts of a job under --replan must agree; none for a new job."""
    identity: Identity = {}
    if PROBE in os.environ:
        identity = _job_identity()
    elif settings.attempt is not None and world.control is not None:
        (text,) = world.control.peek([EARLIER_IDENTITY])
        identity = json.loads(text or "{}")
    options: Mapping[str, Any] = identity.get("options", {})
    return options


def kept_options(settings: Settings, world: World) -> Decided:
    """Return the job's values of those `SCALED_FLAGS` that the script has changed with WORLD_SIZE, and warn of them."""
    if PROBE in os.environ or settings.attempt is None or world.control is None:
        return Decided()
    (text,) = world.control.peek([EARLIER_IDENTITY])
    job = json.loads(text or "{}")
    if not job or not _is_resized(job, world):
        return Decided()
    kept = {}
    for flag in SCALED_FLAGS:
        field = flag.removeprefix("--").replace("-", "_")
        value = getattr(settings, field)
        stored = job["options"].get(flag, value)
        if stored == value:
            continue
        kept[field] = stored
        if world.rank == 0:
            logger.warning(
                f"warning: with WORLD_SIZE={world.size} the script sets {field}={value}, but the job keeps its stored "
                f"value, {stored}, since a relaunch keeps the global batch"
            )
    return cast(Decided, kept)


def _is_resized(job: Identity, world: World) -> bool:
    attempt = current_attempt(os.environ)
    return attempt is not None and is_resized(job, attempt, world.size)


def _job_identity() -> Identity:
    return json.loads(_probe_request()["identity"]) or {}


def _note_frozen_weights(model: nn.Module) -> None:
    """Record in the host's snapshot store which frozen weights the script of this worker or probe builds."""
    store = local_store(os.environ)
    if PROBE in os.environ:
        directory = _probe_request().get("directory")
        store = None if directory is None else SnapshotStore(Path(directory, FOLDER))
    if store is not None:
        prepare_for_training(model)  # this may convert a quantised layer's tensors
        note_built_weights(store, model)


def _forward_of(task: Task, count: int, *, skip_damaged: int) -> Forward:
    """Return the task's model and loss on its first `count` training samples; damaged samples are replaced."""
    keys = [(0, index) for index in range(count)]
    if getattr(task.training_data, "bucket_size", None):  # neighbours may differ in shape, and the order between hosts
        keys = keys[:1] * count
    if skip_damaged:
        stand_ins = WithStandIns(task.training_data.inputs, skip_damaged)
        distances = [int(stand_ins[key][-1]) for key in keys]
        keys = [(0, (index + distance) % len(stand_ins)) for index, distance in enumerate(distances)]

    inputs = read_batch(task.training_data.inputs, keys)
    if isinstance(task.model, CutModel):
        recipe = task.model.recipe
        return ModuleForward(recipe.template, recipe.loss, recipe.batches, inputs)
    return BlocksForward(task.model, task.criterion, inputs, read_batch(task.training_data.targets, keys))


def _conditions(settings: Settings, world: World) -> Conditions:
    return Conditions(world.device, AMP[settings.amp])


def _add_computation(
    identity: Identity, describe: Callable[[Conditions], Computation], settings: Settings, world: World
) -> None:
    """Add what the model computes to an identity, and note there if the computation is not repeatable."""
    computation = describe(_conditions(settings, world))
    identity["computation"] = computation
    _, samples = identity["data"]["training"]
    if not samples or None in samples:  # a stream, or samples that are drawn without a seed
        computation["is_repeatable"] = False


def _identity(settings: Settings, world: World, *, options: Mapping[str, Any], **model_and_data: Any) -> Identity:
    """Return an identity without its "computation". "data" covers sizes and some samples, "values" all the rest."""
    schedule = None if is_plugin(settings.pipeline) else settings.pipeline
    shared = {**_options(settings, world.num_pipelines), **options}
    return {"format": FORMAT, "version": version_string(), "schedule": schedule, "options": shared, **model_and_data}


def _identify(
    identity: Identity, world: World, code: Any, add_computation: Callable[[Identity], None], measure: Measure
) -> None:
    """Publish `identity` as the job's, or compare it with the job's. A newcomer's probe then answers, and exits.

    Args:
        code: the objects on which the computation depends. While they are unchanged, the model is not run again.
        add_computation: completes `identity`, given as much of the job's identity as is known.

    Raises:
        UserError: this worker's host no longer agrees with the job.
    """
    program = Program.of(code)
    if PROBE in os.environ:
        add_computation(_job_identity())
        _answer_probe(identity, program, measure)
    assert world.control is not None
    _identified.append(identity)
    directory = Path(os.environ[HOST_DIRECTORY])
    (job_text,) = world.control.peek([EARLIER_IDENTITY])
    if not job_text and world.rank == 0:
        add_computation({})
        attempt = current_attempt(os.environ)
        job_text = json.dumps({**identity, "world_size": world.size, "attempt": attempt and attempt.number})
        if is_relayed():
            check_translation()  # fail now, not when the first host joins
        world.control.publish(IDENTITY, job_text)
        _log_limits(identity)
    else:
        earlier = read_program(directory, job_text)
        if not program.computes_as(earlier):
            add_computation(json.loads(job_text or "{}"))
        job_text = job_text or _from_rank_zero(IDENTITY, world)
        _check_agreement(json.loads(job_text), identity, program.edited_since(earlier), world)
    write_program(directory, job_text, program)


def _from_rank_zero(key: str, world: World) -> str:
    """Wait for a value that rank 0 of this attempt publishes."""
    assert world.control is not None
    try:
        return world.control.lookup(key, timeout_s=world.timeout_s)
    except TimeoutError:
        raise PeerLost(
            f"rank 0 has not started training within {world.timeout_s:g} s; use a longer --timeout"
        ) from None


def _check_agreement(job: Identity, identity: Identity, edited: Sequence[str], world: World) -> None:
    """Raise `UserError` if a worker differs from its job; warn if it agrees although the files `edited` changed."""
    assert world.control is not None
    identity["options"][TUNNEL_VARIABLE] = job["options"][TUNNEL_VARIABLE]  # a cluster file sets it per host
    identity = json.loads(json.dumps(identity))
    has_other_size = _is_resized(job, world)
    scaled = {}
    if has_other_size and not edited:
        scaled = overruled_options(job, identity)
    if scaled and world.rank != 0:  # if nothing is saved yet, the hosts train with the values that they have built
        scaled = json.loads(_from_rank_zero(SCALED_OPTIONS, world))
    problem = difference({**job, "options": job["options"] | scaled}, identity) or other_beginning(job, identity)
    changed = f"{', '.join(edited)} changed since the last attempt"
    if problem is not None:
        if edited:
            problem = f"{changed}, and {problem}"
        elif has_other_size:
            problem += f"; the script may depend on WORLD_SIZE, which this relaunch has changed to {world.size}"
        world.control.publish(DIFFERS, problem)
        raise UserError(problem)
    if has_other_size and world.rank == 0:
        world.control.publish(SCALED_OPTIONS, json.dumps(scaled))
    if edited:
        logger.warning(
            f"warning: {changed}; the model, data and options still agree, so the job continues with the new code"
        )


def _log_limits(identity: Identity) -> None:
    """Log which comparisons between the hosts of this job are impossible or incomplete."""
    computation = identity.get("computation", {})
    if "failure" in computation:
        logger.warning(
            f"warning: {computation['failure']}, so a host that joins cannot be checked against the job's model "
            "outputs; use the same script and arguments on every host"
        )
    elif computation and not computation["is_repeatable"]:
        logger.info(
            "a host that joins is checked against the job's model outputs only if it loads the same first samples"
        )
    if "values" in computation and GRADIENT not in computation["values"]:
        logger.info(
            "a host that joins is checked against the job's model outputs and loss, but not against the gradient of "
            "the loss"
        )
    sampled = [name for name, values in identity["values"].items() if not values["is_whole"]]
    if sampled:
        logger.info(f"only a subset of the {' and '.join(sampled)} data is compared across hosts and relaunches")


def _answer_probe(identity: Identity, program: Program | None, measure: Measure) -> NoReturn:
    """Compare a newcomer with the job, and measure its devices."""
    request = _probe_request()
    problem = difference(_job_identity(), json.loads(json.dumps(identity)))
    if request["workers"] and not problem:  # without workers, this host is a member already
        if request.get("relay"):
            problem = _why_not_relayed()
        else:
            problem = _why_in_clear(identity["options"])
    devices: list[list[float]] = []
    if not problem:
        devices = measure(workers=request["workers"], gpus=request["gpus"])
    if not problem and program is not None and request.get("directory"):
        write_program(Path(request["directory"]), request["identity"], program)
    if not problem and is_recording():
        import_dynamo()  # the workers import it for their optimisers, which takes as long as importing torch
        end_recording()
    Path(os.environ[PROBE]).write_text(json.dumps({"problem": problem, "devices": devices}))
    raise SystemExit(0)


def _why_not_relayed() -> str | None:
    """Return why this host's Gloo cannot use the relay, if it cannot."""
    try:
        check_translation()
    except UserError as error:
        return str(error)
    return None


def _why_in_clear(options: Mapping[str, Any]) -> str | None:
    """Return why a job that requires encryption cannot use another host, if it cannot."""
    if options["--require-encryption"] != "given" or options[TUNNEL_VARIABLE] == "given" or options["elastic"]:
        return None
    return (
        f"--require-encryption: all-reduce between hosts needs a tunnel; start all hosts with {TUNNEL_VARIABLE}=wg0, "
        "or the launcher with --relay"
    )


def _options(settings: Settings, pipelines: int) -> dict[str, Any]:
    """Return the options that all hosts must share; plug-ins count by name, and files only as "a file"."""
    values = settings.to_values()
    ignored = [*_OF_LAYOUT.split(), *_OF_SYNC.split(), *OPTIONS_OF_HOST]
    sizes = settings.nominal_batch_sizes or settings.batch_sizes or (settings.batch_size,) * pipelines
    options = {"--sync": settings.synchroniser, "--bert-config": resume_invariants(settings)["bert_config"]}
    options["--batch-size"] = f"{sum(sizes) / len(sizes):.10g}"
    for flag in FLAGS:
        if flag.field in ignored:
            continue
        value = values[flag.field]
        if flag.field in _GIVEN_OR_NOT:
            value = "not given" if value is None else "given"
        elif isinstance(value, str) and is_plugin(value):
            value = value.removeprefix(f"{split_plugin(value)[0]}:")
        elif flag.field == "pipeline":  # the launcher passes it on
            value = "built in"
        elif isinstance(value, str) and flag.file and is_path(value):
            value = "a file"
        options[option(flag.field)] = value
    switches = {"--require-encryption": settings.requires_encryption, "--no-encryption": not settings.encrypts}
    switches[TUNNEL_VARIABLE] = bool(os.environ.get(TUNNEL_VARIABLE))
    # Under this setting the workers form different process groups.
    switches["--hetero between=replicas"] = bool(settings.hetero and read_profile(settings.hetero).replica_links)
    for name, is_given in switches.items():
        options[name] = "given" if is_given else "not given"
    return options | {"elastic": settings.elastic}


def _training_arguments(args: Any) -> dict[str, str]:
    """Return the `TrainingArguments` that all hosts must share, with the fields that a config of TRL adds."""

    def fields_from(package: str) -> set[str]:
        kinds = [kind for kind in type(args).__mro__ if kind.__module__.startswith(f"{package}.")]
        return {name for kind in kinds for name in getattr(kind, "__dataclass_fields__", ())}

    added = sorted(fields_from("trl") - fields_from("transformers") - {*_TRL_IGNORED})
    return {name: str(getattr(args, name, None)) for name in (*_TRAINING_ARGUMENTS.split(), *added)}


def _optimizer_options(optimizer: torch.optim.Optimizer | None, scheduler: Any) -> dict[str, Any]:
    """Return the class of a user's optimiser, the hyperparameters of each parameter group, and their schedule."""
    if optimizer is None:
        return {}
    options: dict[str, Any] = {"the optimiser": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        for name in sorted(group.keys() - {*MEMBER_LISTS, *KERNELS}):
            values = group[name] if isinstance(group[name], list | tuple) else [group[name]]
            values = [value.item() if isinstance(value, Tensor) and value.numel() == 1 else value for value in values]
            if all(isinstance(value, int | float) for value in values):
                options[f"{name} of the optimiser's group {number}"] = ", ".join(f"{value:.9g}" for value in values)
    options["the scheduler"] = None if scheduler is None else describe_schedule(scheduler)
    return options


def _init(settings: Settings, task: Task) -> list[str]:
    """Return a line with a checksum of the smallest matrices of --init; snapshots only refer to its frozen weights."""
    if isinstance(task.model, CutModel) and task.model.recipe.stored:
        stored = task.model.recipe.stored
        parameters = task.model.recipe.template.named_parameters()
        sizes = {name: parameter.shape for name, parameter in parameters if name in stored}
        read: Callable[[str], Tensor] = lambda name: stored[name].value()  # noqa: E731
    elif settings.init is not None and checkpoint_at(settings.init) is None:
        source = open_files(settings.init)
        sizes = dict(source.shapes)
        read = source.read
    else:
        return []
    names = sorted(sizes, key=lambda name: (len(sizes[name]) < 2, sizes[name].numel(), name))[:_COMPARED_WEIGHTS]
    return [f"initial weights with the checksum {checksum({name: read(name) for name in names}):08x}"]


def _has_indices(data: Any) -> bool:
    return isinstance(data, Sized) and not isinstance(data, torch.utils.data.IterableDataset)


def _data_set(data: Any) -> list[Any]:
    """Return the size and a fingerprint of one of Trainer's data sets; a stream has neither."""
    if not _has_indices(data):
        return [0, []]

    def read(index: int) -> SampleColumns:
        with seeded_for_sample(0, TRAIN, index):
            return SampleColumns(data[index])

    return [len(data), summarise_samples(len(data), read)]
