"""Seed the samples of a split that a user has made, and keep the training process from reading them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from typing import Any, TypeVar

import torch
from typing_extensions import override

from pipeline.errors import UserError
from pipeline.loading.loader import Batch, Key, Samples
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.seeding import SeededSamples, seeded_for_sample
from pipeline.loading.split import Split
from pipeline.loading.startup_process import StartupProcess
from pipeline.stage.rng import python_and_numpy_states

AnySplit = TypeVar("AnySplit")  # a `Split`, any object with its `inputs`, `targets` and `size`, or None

PARTS = ("inputs", "targets")
_OTHER_READS = ("together", "compared", "unmarked")  # the protocols of loader.py


def seeded_split(data: Split, parts: Iterable[str], loaders: LoaderOptions, *, seed: int, split: int) -> Split:
    """Return `data` with these of its `PARTS` as `SeededSamples`. If it has loader processes, only they read those."""
    loaders = loaders.for_data(data.inputs, seed=seed, split=split)
    startup = StartupProcess(loaders, shared=(data.inputs, data.targets))
    seeded: dict[str, Any] = {part: SeededSamples(getattr(data, part), seed, split, startup) for part in parts}
    return replace(data, loader_options=loaders if loaders.workers else None, startup=startup, **seeded)


def seeded_if_random(data: AnySplit, *, seed: int, split: int) -> AnySplit | Split:
    """Return a `seeded_split`, shuffled by rows, if the first sample draws from a global generator; else `data`."""
    if data is None:
        return data
    given = _as_split(data, names=(*PARTS, "size"))
    if not given.size or not _is_random(given.inputs, given.targets):
        return data
    return seeded_split(given, PARTS, IN_PROCESS, seed=seed, split=split)


def read_by_loaders(
    data: AnySplit, loaders: LoaderOptions, *, seed: int, split: int, hosts_may_differ: bool
) -> AnySplit | Split:
    """Return a `seeded_split` if `data` has parts of a script's own classes and loader processes, and else `data`.

    Args:
        hosts_may_differ: whether another host may have loader processes, with which the first stage reads the targets.
    """
    if data is None or not (loaders.workers or hosts_may_differ):
        return data
    given = _as_split(data, names=[field.name for field in fields(Split)])
    own_parts = [part for part in PARTS if is_own(getattr(given, part))]
    if not own_parts or given.stream:
        return data

    seeded = seeded_split(given, own_parts, loaders, seed=seed, split=split)
    assert seeded.startup is not None
    is_random = given.size > 0 and seeded.startup.call(_is_random, given.inputs, given.targets)
    if is_random:  # as by `seeded_if_random`, so that the weights do not depend on loader processes
        seeded = replace(seeded, order=None, shard_shuffle=None)
    stand_ins: dict[str, Any] = {part: _OwnSamples(getattr(seeded, part), is_random=is_random) for part in own_parts}
    return replace(seeded, **stand_ins)


def as_given(samples: Any) -> Any:
    """Return the script's object behind the inputs or targets of `read_by_loaders`; any other value as it is."""
    return samples.source_data if isinstance(samples, _OwnSamples) else samples


def is_own(samples: Samples) -> bool:
    """Return whether these inputs or targets are of a script's class, and not of heturun's."""
    return not type(samples).__module__.startswith("pipeline.")


def _as_split(data: Any, *, names: Iterable[str]) -> Split:
    return Split(**{name: getattr(data, name) for name in names if hasattr(data, name)})


def _is_random(inputs: Samples, targets: Samples) -> bool:
    """Return whether reading the first sample draws from a global generator."""
    with seeded_for_sample(0, 0, 0):
        before = _generator_states()
        with suppress(UserError):  # a damaged sample is reported by the stage that needs it
            inputs[0, 0]
            targets[0, 0]
        return _generator_states() != before


def _generator_states() -> tuple[object, ...]:
    return torch.default_generator.get_state().tolist(), python_and_numpy_states()


class _OwnSamples:
    """`SeededSamples` that still have the attributes of the script's object.

    Args:
        is_random: whether the split draws random numbers. It is then only read sample by sample, each with its seed.
    """

    read_with_inputs = True
    _seeded: SeededSamples

    def __init__(self, seeded: SeededSamples, *, is_random: bool) -> None:
        vars(self)["_seeded"] = seeded
        for name in _OTHER_READS:
            if hasattr(seeded.samples, name) and not is_random:
                vars(self)[name] = partial(seeded.startup.call, _call_method, seeded.samples, name)

    def __len__(self) -> int:
        return len(self._seeded)

    def __getitem__(self, key: Key) -> Batch:
        return self._seeded[key]

    @property
    def source_data(self) -> Samples:
        return self._seeded.samples

    def __getattr__(self, name: str) -> Any:
        # The samples of `split_normalisation` would be read in the training process.
        if name.startswith("__") or name in ("_seeded", "split_normalisation", *_OTHER_READS):
            raise AttributeError(name)
        return getattr(self._seeded.samples, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._seeded.samples, name, value)
        self._seeded.startup.close()  # that process has the old value


def _call_method(samples: Samples, name: str, argument: Any) -> Any:
    return getattr(samples, name)(argument)
