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
from pipeline.loading.loader import Batch, Key, Samples, read_batch
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.seeding import SeededSamples, seeded_for_sample
from pipeline.loading.split import Split
from pipeline.loading.startup_process import StartupProcess
from pipeline.stage.rng import python_and_numpy_states

AnySplit = TypeVar("AnySplit")  # a `Split`, any object with its `inputs`, `targets` and `size`, or None

PARTS = ("inputs", "targets")


def seeded_split(data: Split, parts: Iterable[str], loaders: LoaderOptions, *, seed: int, split: int) -> Split:
    """Return `data` with these of its `PARTS` as `SeededSamples`. If it has loader processes, only they read those."""
    loaders = loaders.for_data(data.inputs, seed=seed, split=split)
    startup = StartupProcess(loaders, shared=(data.inputs, data.targets))
    seeded: dict[str, Any] = {part: SeededSamples(getattr(data, part), seed, split, startup) for part in parts}
    return replace(data, loader_options=loaders if loaders.workers else None, startup=startup, **seeded)


def seeded_if_random(data: AnySplit, *, seed: int, split: int) -> AnySplit | Split:
    """Return a `seeded_split` if the first sample draws from a global generator, and else `data`."""
    if data is None:
        return data
    given = _as_split(data)
    if not given.size or not _is_random(given.inputs, given.targets):
        return data
    return _shuffled_by_rows(seeded_split(given, PARTS, IN_PROCESS, seed=seed, split=split))


def read_by_loaders(
    data: AnySplit, loaders: LoaderOptions, *, seed: int, split: int, hosts_may_differ: bool
) -> AnySplit | Split:
    """Return a `seeded_split` if `data` has parts of a script's own classes and loader processes, and else `data`.

    Args:
        hosts_may_differ: whether another host may have loader processes, with which the first stage reads the targets.
    """
    if data is None or not (loaders.workers or hosts_may_differ):
        return data
    given = _as_split(data)
    own_parts = [part for part in PARTS if _is_own(getattr(given, part))]
    if not own_parts or given.stream:
        return data

    seeded = seeded_split(given, own_parts, loaders, seed=seed, split=split)
    assert seeded.startup is not None
    if given.shard_shuffle is not None and seeded.startup.call(_is_random, given.inputs, given.targets):
        seeded = _shuffled_by_rows(seeded)
    stand_ins: dict[str, Any] = {part: _OwnSamples(getattr(seeded, part)) for part in own_parts}
    return replace(seeded, **stand_ins)


def as_given(samples: Any) -> Any:
    """Return the script's object behind the inputs or targets of `read_by_loaders`; any other value as it is."""
    return samples.source_data if isinstance(samples, _OwnSamples) else samples


def _as_split(data: Any) -> Split:
    if isinstance(data, Split):
        return data
    return Split(**{field.name: getattr(data, field.name) for field in fields(Split) if hasattr(data, field.name)})


def _is_own(samples: Samples) -> bool:
    return not type(samples).__module__.startswith("pipeline.")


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


def _shuffled_by_rows(data: Split) -> Split:
    """Return a split without its shard shuffle. Scripts that augment shards at random have always had this order."""
    return replace(data, shard_shuffle=None)


class _OwnSamples:
    """`SeededSamples` with the class and the attributes of the script's object, from which it may build its model."""

    read_with_inputs = True
    _seeded: SeededSamples

    def __init__(self, seeded: SeededSamples) -> None:
        vars(self)["_seeded"] = seeded

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return _OwnSamples, (self._seeded,)

    @property  # type: ignore[misc]
    @override
    def __class__(self) -> type:
        return type(self._seeded.samples)

    def __len__(self) -> int:
        return len(self._seeded)

    def __getitem__(self, key: Key) -> Batch:
        return self._seeded[key]

    @property
    def source_data(self) -> Samples:
        return self._seeded.samples

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        value = getattr(self._seeded.samples, name)
        # The protocols of loader.py read samples too.
        if name == "together":
            return partial(read_batch, self._seeded)
        if name in ("compared", "unmarked"):
            return partial(self._seeded.startup.call, value)
        if name == "split_normalisation":  # its samples would not be seeded
            return lambda device: None
        return value

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._seeded.samples, name, value)
        self._seeded.startup.close()  # that process has the old value
