"""What a host must share with a job to join it: the version, the model and what it computes, the data and the options.

Under --replan, rank 0 publishes the job's identity. A newcomer's command first runs alone, with `PROBE` set: where it
would begin to train, it compares its own identity with that one, measures its devices, and exits. No path is
compared, and no weight that a snapshot restores. Stopped jobs store their identity; that of 0.2.0 has no computation.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import cache, partial
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.checkpointing.frozen_weights import note_built_weights
from pipeline.checkpointing.resume import resume_invariants
from pipeline.checkpointing.weight_files import checkpoint_at, open_files
from pipeline.cluster.launcher_client import HAS_IDENTITY, IDENTITY
from pipeline.cluster.relay.client import is_relayed
from pipeline.cluster.relay.gloo import check_translation
from pipeline.cluster.snapshots.store import FOLDER, SnapshotStore, local_store
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.cluster.version_check import version_string
from pipeline.cluster.world import World
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import HOST_DIRECTORY, PROBE
from pipeline.core.log import get_logger
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError
from pipeline.loading.loader import Batch, BatchReadable, Samples
from pipeline.loading.seeding import TRAIN, seeded_for_sample
from pipeline.models.origins import checksum
from pipeline.models.quantised import prepare_for_training
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.trial import Conditions
from pipeline.replan.computation import (
    BlocksForward,
    Computation,
    Forward,
    ModuleForward,
    computation_difference,
    describe_computation,
)
from pipeline.settings import FLAGS, Settings, option
from pipeline.stage.optim.bound import MEMBER_LISTS
from pipeline.train.checks.data import fingerprint, same_samples, stored_fingerprint, summarise_samples
from pipeline.train.lr.user_scheduler import describe_schedule
from pipeline.train.plan import AMP, Task
from pipeline.train.profiling.benchmark import measure_newcomer

logger = get_logger(__name__)

Identity = dict[str, Any]  # JSON values: "version", "model", "computation", "data", "options", a built-in "schedule"
Measure = Callable[..., list[list[float]]]  # (workers=, gpus=) -> the speed and the memory of each worker

COMPARED_SAMPLES = 2  # in the batch on which hosts compare what their models compute
_OF_LAYOUT = "placement partition microbatches batch_size min_replicas resume"
_OF_SYNC = "sync preduce adpsgd local_sgd kvstore"  # ways to name the synchroniser
_OF_HOST = (
    "data vocab bert_config device workers profile no_memory_check no_shared_memory timeout tf32 cudnn_benchmark "
    "no_encryption require_encryption hetero checkpoint_every snapshot_every grace keep keep_every name runs "
    "metrics report_to out no_plots trace trace_steps disp_batches log_level stay_split"
)
_GIVEN_OR_NOT = ("checkpoint", "init", "export")  # paths that all hosts must have, or none
_COMPARED_WEIGHTS = 4
_TRAINING_ARGUMENTS = (
    "num_train_epochs max_steps gradient_accumulation_steps per_device_eval_batch_size learning_rate "
    "lr_scheduler_type warmup_steps optim weight_decay adam_beta1 adam_beta2 adam_epsilon label_smoothing_factor "
    "data_seed dataloader_drop_last eval_strategy eval_steps save_strategy save_steps load_best_model_at_end "
    "lr_scheduler_kwargs optim_args neftune_noise_alpha metric_for_best_model greater_is_better"
)
_TRL_IGNORED = ("chat_template_path", "dataset_num_proc", "model_init_kwargs", "trust_remote_code")
_KERNELS = ("fused", "foreach", "capturable")  # options of an optimiser that scripts choose by the device


def identify_task(settings: Settings, task_of: Callable[[], Task], world: World) -> None:
    """Publish or compare the identity of a script's or `fit`'s run; see `_identify`. All ranks call it."""
    if PROBE not in os.environ and HOST_DIRECTORY not in os.environ:
        return
    task = task_of()
    if task.train is None:  # a Trainer has `identify_trainer`
        return
    if isinstance(task.model, CutModel) and settings.init is None:  # else the weights are yet to be built or read
        _note_frozen_weights(task.model.recipe.template)
    if not _identifies(world):
        return

    columns = stored_fingerprint(task.training_data) or []
    job = _job_identity() if PROBE in os.environ else None
    if job and "computation" not in job and isinstance(task.model, CutModel):
        # Release 0.2.0 has stopped the job. The last column counts labels, which it guessed on the meta device.
        columns = columns[:-1]
    training = [list(fingerprint(task.training_data)), *columns]
    data = {"training": [task.training_data.size, training]}
    for name, split in {"validation": task.val, **task.evaluation.named, "test": task.evaluation.test}.items():
        labels = fingerprint(split)
        data[name] = [labels.size, [list(labels)]]
    blocks = zip((block.prefix for block in task.model.blocks), task.model.skeletons, strict=True)
    options = {}
    if task.optimizer is not None:
        options = _optimizer_options(task.optimizer.optimizer, task.optimizer.scheduler)
    identity = _identity(settings, world, model=_model(blocks) + _init(settings, task), data=data, options=options)
    is_users_model = isinstance(task.model, CutModel) or settings.task == FIT or is_plugin(settings.model)
    if is_users_model:  # a built-in one follows from the options
        _add_computation(identity, partial(describe_computation, partial(_forward_of, task)), settings, world)
    _identify(identity, world, partial(measure_newcomer, settings, task.model.skeletons))


def identify_trainer(
    settings_of: Callable[[], Settings], trainer: Any, world: World, describe: Callable[[Conditions], Computation]
) -> Callable[[], None]:
    """Begin to publish or compare the identity of a transformers Trainer, in its constructor.

    Returns:
        The rest, to call before it trains or evaluates: only then has a subclass set all that its loss needs.
    """

    def measure(**host: int) -> list[list[float]]:
        return measure_newcomer(settings_of(), [trainer.model], **host)

    identity = None
    if _identifies(world):
        options = _training_arguments(trainer.args) | _optimizer_options(trainer.optimizer, trainer.lr_scheduler)
        named = trainer.eval_dataset if type(trainer.eval_dataset) is dict else {"validation": trainer.eval_dataset}
        data = {name: _data_set(data_set) for name, data_set in {"training": trainer.train_dataset, **named}.items()}
        identity = _identity(settings_of(), world, model=_model([("", trainer.model)]), data=data, options=options)
        if PROBE in os.environ and "computation" not in _job_identity():
            _identify(identity, world, measure)

    @cache
    def finish() -> None:
        _note_frozen_weights(trainer.model)
        if identity is not None:
            _add_computation(identity, describe, settings_of(), world)
            _identify(identity, world, measure)

    return finish


def _identifies(world: World) -> bool:
    """Return whether this process is a newcomer's probe, or rank 0 of a job whose launcher lacks its identity."""
    if PROBE in os.environ:
        return True
    if HOST_DIRECTORY not in os.environ or world.rank != 0 or world.control is None:
        return False
    (has_identity,) = world.control.peek([HAS_IDENTITY])
    return not has_identity


def _probe_request() -> Any:
    return json.loads(Path(os.environ[PROBE]).read_text())


def _job_identity() -> Identity:
    return json.loads(_probe_request()["identity"]) or {}


def _note_frozen_weights(model: nn.Module) -> None:
    """Tell the host of a worker or of a probe which frozen weights its script builds."""
    store = local_store(os.environ)
    if PROBE in os.environ:
        directory = _probe_request().get("directory")
        store = None if directory is None else SnapshotStore(Path(directory, FOLDER))
    if store is not None:
        prepare_for_training(model)  # which may convert a quantised layer's tensors
        note_built_weights(store, model)


def _forward_of(task: Task) -> Forward:
    """Return the task's model and loss on its first training samples."""
    count = 1 if task.needs_single_samples else min(COMPARED_SAMPLES, task.training_data.size)
    keys = [(0, index) for index in range(count)]

    def read(samples: Samples) -> Batch:
        if isinstance(samples, BatchReadable):
            return samples.together(keys)
        return tuple(map(torch.stack, zip(*(samples[key] for key in keys), strict=True)))

    if isinstance(task.model, CutModel):
        recipe = task.model.recipe
        return ModuleForward(recipe.template, recipe.loss, recipe.batches, read(task.training_data.inputs))
    return BlocksForward(task.model, task.criterion, read(task.training_data.inputs), read(task.training_data.targets))


def _add_computation(
    identity: Identity, describe: Callable[[Conditions], Computation], settings: Settings, world: World
) -> None:
    """Add what the model computes to an identity, and warn if newcomers cannot be compared by that."""
    computation = describe(Conditions(world.device, AMP[settings.amp]))
    identity["computation"] = computation
    if "failure" in computation:
        logger.warning(
            f"warning: {computation['failure']}, so a host that joins is not compared by what its model computes; "
            "give all hosts the same script and arguments"
        )
        return
    _, samples = identity["data"]["training"]
    if not samples or None in samples:  # a stream, or samples that are drawn without a seed
        computation["is_repeatable"] = False
    if not computation["is_repeatable"]:
        logger.info("a host that joins is compared by what its model computes only if it reads the same first samples")


def _identity(settings: Settings, world: World, *, options: Mapping[str, Any], **model_and_data: Any) -> Identity:
    schedule = None if is_plugin(settings.pipeline) else settings.pipeline
    shared = {**_options(settings, world.num_pipelines), **options}
    return {"version": version_string(), "schedule": schedule, "options": shared, **model_and_data}


def _identify(identity: Identity, world: World, measure: Measure) -> None:
    """Publish the identity of a job. In a newcomer's probe, compare it with the job's, answer and exit."""
    text = json.dumps(identity)
    if PROBE not in os.environ:
        assert world.control is not None
        if is_relayed():
            check_translation()  # now, and not when the first host joins
        world.control.publish(IDENTITY, text)
        return
    request = _probe_request()
    problem = difference(_job_identity(), json.loads(text))
    if request["workers"] and not problem:  # without workers, this host is a member already
        if request.get("relay"):
            problem = _why_not_relayed()
        else:
            problem = _why_in_clear(identity["options"])
    devices: list[list[float]] = []
    if not problem:
        devices = measure(workers=request["workers"], gpus=request["gpus"])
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


def difference(job: Identity, own: Identity) -> str | None:
    """Return the first difference between a newcomer and the job, with its remedy; None if there is none."""
    if own["version"] != job["version"]:
        return f"its command has heturun {own['version']}, the job has {job['version']}; install the same"
    for theirs, ours in zip_longest(job["model"], own["model"], fillvalue="nothing"):
        if ours != theirs:
            return f"the model differs: it has {ours} where the job has {theirs}; give the same model"
    for name in {**job["data"], **own["data"]}:
        size, theirs = job["data"].get(name, (0, []))
        own_size, ours = own["data"].get(name, (0, []))
        if own_size != size:
            return f"the data differ: it has {own_size} {name} samples, the job has {size}; give the same data"
        if not same_samples(theirs, ours):
            return f"the data differ: its {name} samples are not the job's; give the same data, in the same order"
    for name in {**job["options"], **own["options"]}:
        ours = own["options"].get(name)
        theirs = job["options"].get(name)
        if ours != theirs:
            return f"the options differ: {name} is {ours} in its command, and {theirs} in the job; give the same"
    return computation_difference(job.get("computation"), own.get("computation"))


def _options(settings: Settings, pipelines: int) -> dict[str, Any]:
    """Return the options that all hosts must share; of a plug-in or a file only the name counts."""
    values = settings.to_values()
    ignored = f"{_OF_LAYOUT} {_OF_SYNC} {_OF_HOST}".split()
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
            value = value.rpartition(":")[2]
        elif flag.field == "pipeline":  # the launcher passes it on
            value = "built in"
        elif isinstance(value, str) and flag.file and is_path(value):
            value = "a file"
        options[option(flag.field)] = value
    switches = {"--require-encryption": settings.requires_encryption, "--no-encryption": not settings.encrypts}
    switches[TUNNEL_VARIABLE] = bool(os.environ.get(TUNNEL_VARIABLE))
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
    """Return the class of a user's optimiser, the numbers of each of its groups, and their schedule."""
    if optimizer is None:
        return {}
    options: dict[str, Any] = {"the optimiser": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        for name in sorted(group.keys() - {*MEMBER_LISTS, *_KERNELS}):
            values = group[name] if isinstance(group[name], list | tuple) else [group[name]]
            values = [value.item() if isinstance(value, Tensor) and value.numel() == 1 else value for value in values]
            if all(isinstance(value, int | float) for value in values):
                options[f"{name} of the optimiser's group {number}"] = ", ".join(f"{value:.9g}" for value in values)
    options["the scheduler"] = None if scheduler is None else describe_schedule(scheduler)
    return options


def _model(blocks: Iterable[tuple[str, nn.Module]]) -> list[str]:
    """Return a line for each parameter, and one with a digest of the layers' classes and settings."""
    lines = []
    digest = hashlib.sha256()
    for prefix, block in blocks:
        for name, parameter in block.named_parameters():
            frozen = "" if parameter.requires_grad else " (frozen)"
            lines.append(f"{prefix}{name} {list(parameter.shape)} {parameter.dtype}{frozen}")
        for name, module in block.named_modules():
            description = f"{name} {type(module).__name__} {module.extra_repr()}"
            # Memory addresses and paths differ between hosts.
            description = re.sub(r"0x\w+|\S*/\S*", "", description)
            digest.update(description.encode())
    return [*lines, f"layers with the digest {digest.hexdigest()[:12]}"]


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


def _data_set(data: Any) -> list[Any]:
    """Return the size and a fingerprint of one of Trainer's data sets; a stream has neither."""
    if not isinstance(data, Sized) or isinstance(data, torch.utils.data.IterableDataset):
        return [0, []]

    def read(index: int) -> list[Tensor]:
        with seeded_for_sample(0, TRAIN, index):
            return list(_tensors_in(data[index]))  # type: ignore[index]

    return [len(data), summarise_samples(len(data), read)]


def _tensors_in(sample: Any) -> Iterator[Tensor]:
    """Yield the numbers and the text of a sample. A single word is left out, since it may be a path."""
    if isinstance(sample, Mapping):
        for key in sorted(sample, key=str):
            yield from _tensors_in(sample[key])
    elif isinstance(sample, list | tuple) and not all(isinstance(item, int | float) for item in sample):
        for item in sample:
            yield from _tensors_in(item)
    elif isinstance(sample, str):
        if " " in sample and not os.path.exists(sample):
            yield torch.tensor(list(sample.encode(errors="replace")))
    elif isinstance(sample, Tensor):
        yield sample
    else:
        with suppress(TypeError, ValueError):  # it holds no numbers
            yield torch.tensor(np.array(sample))
