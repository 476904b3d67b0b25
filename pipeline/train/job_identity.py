"""What a host must share with a job to join it: the version, the model, the data and the options, but no path.

Under --replan, rank 0 publishes the job's identity. A newcomer's command first runs alone, with `PROBE` set: where it
would begin to train, it compares its own identity with that one, measures its devices, and exits.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pipeline.checkpointing.resume import resume_invariants
from pipeline.checkpointing.weight_files import checkpoint_at, open_files
from pipeline.cluster.launcher_client import IDENTITY
from pipeline.cluster.tunnel import TUNNEL_VARIABLE
from pipeline.cluster.version_check import version_string
from pipeline.cluster.world import World
from pipeline.core.extra_arguments import HOST_DIRECTORY, PROBE
from pipeline.core.options.value_parsers import is_path
from pipeline.core.plugins import is_plugin
from pipeline.datasets.seeding import TRAIN, seeded_for_sample
from pipeline.models.origins import checksum
from pipeline.models.replay.cut import CutModel
from pipeline.settings import FLAGS, Settings, option
from pipeline.stage.optim.bound import MEMBER_LISTS
from pipeline.train.data_check import fingerprint, same_samples, stored_fingerprint, summarise_samples
from pipeline.train.lr.user_scheduler import describe_schedule
from pipeline.train.plan import Task
from pipeline.train.profiling.benchmark import measure_newcomer

Identity = dict[str, Any]  # JSON values: "version", "model", "data", "options", and a built-in "schedule"

_OF_LAYOUT = "placement partition microbatches batch_size min_replicas resume"
_OF_SYNC = "sync preduce adpsgd local_sgd kvstore"  # ways to name the synchroniser
_OF_HOST = (
    "data vocab bert_config device workers profile no_memory_check no_shared_memory timeout tf32 cudnn_benchmark "
    "no_encryption require_encryption hetero checkpoint_every snapshot_every grace keep keep_every name runs "
    "metrics report_to out trace trace_steps disp_batches log_level"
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
    """Publish or compare the identity of a script's or `fit`'s run; see `_identify`."""

    def identity() -> Identity:
        task = task_of()
        splits = {"validation": task.val, **task.evaluation.named, "test": task.evaluation.test}
        data = {name: [(labels := fingerprint(split)).size, [list(labels)]] for name, split in splits.items()}
        training = [list(fingerprint(task.train)), *(stored_fingerprint(task.train) or ())]
        blocks = zip((block.prefix for block in task.model.blocks), task.model.skeletons, strict=True)
        own = {} if task.optimizer is None else _optimizer_options(task.optimizer.optimizer, task.optimizer.scheduler)
        data = {"training": [task.train.size, training], **data}
        return _identity(settings, world, model=_model(blocks) + _init(settings, task), data=data, options=own)

    _identify(identity, world, lambda **host: measure_newcomer(settings, task_of().model.skeletons, **host))


def identify_trainer(settings_of: Callable[[], Settings], trainer: Any, world: World) -> None:
    """Publish or compare the identity of a transformers Trainer; see `_identify`."""

    def identity() -> Identity:
        arguments = _training_arguments(trainer.args) | _optimizer_options(trainer.optimizer, trainer.lr_scheduler)
        named = trainer.eval_dataset if type(trainer.eval_dataset) is dict else {"validation": trainer.eval_dataset}
        data = {name: _data_set(each) for name, each in {"training": trainer.train_dataset, **named}.items()}
        return _identity(settings_of(), world, model=_model([("", trainer.model)]), data=data, options=arguments)

    _identify(identity, world, lambda **host: measure_newcomer(settings_of(), [trainer.model], **host))


def _identity(settings: Settings, world: World, *, options: Mapping[str, Any], **model_and_data: Any) -> Identity:
    schedule = None if is_plugin(settings.pipeline) else settings.pipeline
    shared = {**_options(settings, world.num_pipelines), **options}
    return {"version": version_string(), "schedule": schedule, "options": shared, **model_and_data}


def _identify(identity: Callable[[], Identity], world: World, measure: Callable[..., list[list[float]]]) -> None:
    """Publish the identity on rank 0 of a job that hosts may join. In a newcomer's probe, answer it and exit."""
    if PROBE in os.environ:
        path = Path(os.environ[PROBE])
        asked, own = json.loads(path.read_text()), json.dumps(identity())
        problem = difference(json.loads(asked["identity"]), json.loads(own))
        if asked["workers"]:  # else this host is a member already
            problem = problem or _why_in_clear(json.loads(own)["options"])
        devices = [] if problem else measure(workers=asked["workers"], gpus=asked["gpus"])
        path.write_text(json.dumps({"problem": problem, "devices": devices}))
        raise SystemExit(0)
    if HOST_DIRECTORY in os.environ and world.rank == 0 and world.control is not None:
        world.control.publish(IDENTITY, json.dumps(identity()))


def _why_in_clear(options: Mapping[str, Any]) -> str | None:
    """Return why a job that requires encryption cannot use another host, if it cannot."""
    if options["--require-encryption"] != "given" or options[TUNNEL_VARIABLE] == "given" or options["elastic"]:
        return None
    return f"--require-encryption: all-reduce between hosts needs a tunnel; start all hosts with {TUNNEL_VARIABLE}=wg0"


def difference(job: Identity, own: Identity) -> str | None:
    """Return the first difference between a newcomer and the job, with its remedy; None if there is none."""
    if own["version"] != job["version"]:
        return f"its command has heturun {own['version']}, the job has {job['version']}; install the same"
    for theirs, ours in zip_longest(job["model"], own["model"], fillvalue="nothing"):
        if ours != theirs:
            return f"the model differs: it has {ours} where the job has {theirs}; give the same model"
    for name in {**job["data"], **own["data"]}:
        (size, theirs), (own_size, ours) = (each["data"].get(name, (0, [])) for each in (job, own))
        if own_size != size:
            return f"the data differ: it has {own_size} {name} samples, the job has {size}; give the same data"
        if not same_samples(theirs, ours):
            return f"the data differ: its {name} samples are not the job's; give the same data, in the same order"
    for name in {**job["options"], **own["options"]}:
        if (ours := own["options"].get(name)) != (theirs := job["options"].get(name)):
            return f"the options differ: {name} is {ours} in its command, and {theirs} in the job; give the same"
    return None


def _options(settings: Settings, pipelines: int) -> dict[str, Any]:
    """Return the options that all hosts must share; of a plug-in or a file only the name counts."""
    values, ignored = settings.to_values(), f"{_OF_LAYOUT} {_OF_SYNC} {_OF_HOST}".split()
    sizes = settings.nominal_batch_sizes or settings.batch_sizes or (settings.batch_size,) * pipelines
    found = {"--sync": settings.synchroniser, "--bert-config": resume_invariants(settings)["bert_config"]}
    found["--batch-size"] = f"{sum(sizes) / len(sizes):.10g}"
    for flag in (flag for flag in FLAGS if flag.field not in ignored):
        value = values[flag.field]
        if flag.field in _GIVEN_OR_NOT:
            value = "not given" if value is None else "given"
        elif isinstance(value, str) and is_plugin(value):
            value = value.rpartition(":")[2]
        elif flag.field == "pipeline":  # the launcher passes it on
            value = "built in"
        elif isinstance(value, str) and flag.file and is_path(value):
            value = "a file"
        found[option(flag.field)] = value
    switches = {"--require-encryption": settings.requires_encryption, "--no-encryption": not settings.encrypts}
    switches[TUNNEL_VARIABLE] = bool(os.environ.get(TUNNEL_VARIABLE))
    return (
        found | {name: "given" if on else "not given" for name, on in switches.items()} | {"elastic": settings.elastic}
    )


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
    found: dict[str, Any] = {"the optimiser": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        for name in sorted(group.keys() - {*MEMBER_LISTS, *_KERNELS}):
            values = group[name] if isinstance(group[name], list | tuple) else [group[name]]
            values = [each.item() if isinstance(each, Tensor) and each.numel() == 1 else each for each in values]
            if all(isinstance(each, int | float) for each in values):
                found[f"{name} of the optimiser's group {number}"] = ", ".join(f"{each:.9g}" for each in values)
    return found | {"the scheduler": None if scheduler is None else describe_schedule(scheduler)}


def _model(blocks: Iterable[tuple[str, nn.Module]]) -> list[str]:
    """Return a line for each parameter, and one with a digest of the layers' classes and settings."""
    lines, digest = [], hashlib.sha256()
    for prefix, block in blocks:
        for name, each in block.named_parameters():
            lines.append(f"{prefix}{name} {list(each.shape)} {each.dtype}{'' if each.requires_grad else ' (frozen)'}")
        for name, module in block.named_modules():
            digest.update(
                re.sub(r"0x\w+|\S*/\S*", "", f"{name} {type(module).__name__} {module.extra_repr()}").encode()
            )
    return [*lines, f"layers with the digest {digest.hexdigest()[:12]}"]


def _init(settings: Settings, task: Task) -> list[str]:
    """Return a line with a checksum of the smallest matrices of --init; snapshots only refer to its frozen weights."""
    if isinstance(task.model, CutModel) and (stored := task.model.recipe.stored):
        sizes = {name: each.shape for name, each in task.model.recipe.template.named_parameters() if name in stored}
        read: Callable[[str], Tensor] = lambda name: stored[name].value()  # noqa: E731
    elif settings.init is not None and checkpoint_at(settings.init) is None:
        source = open_files(settings.init)
        sizes, read = dict(source.shapes), source.read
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
    elif isinstance(sample, list | tuple) and not all(isinstance(each, int | float) for each in sample):
        for each in sample:
            yield from _tensors_in(each)
    elif isinstance(sample, str):
        if " " in sample and not os.path.exists(sample):
            yield torch.tensor(list(sample.encode(errors="replace")))
    elif isinstance(sample, Tensor):
        yield sample
    else:
        with suppress(TypeError, ValueError):  # it holds no numbers
            yield torch.tensor(np.array(sample))
