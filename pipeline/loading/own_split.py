"""Keep the training process from reading a split whose inputs or targets are of a script's own classes."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any, TypeVar

from typing_extensions import override

from pipeline.loading.loader import Batch, Key, Samples
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.seeding import SeededSamples
from pipeline.loading.split import Split
from pipeline.loading.startup_process import StartupProcess

AnySplit = TypeVar("AnySplit")

_OTHER_READS = ("together", "compared", "unmarked", "split_normalisation")  # the protocols of loader.py


def read_by_loaders(
    data: AnySplit, loaders: LoaderOptions, *, seed: int, split: int, hosts_may_differ: bool
) -> AnySplit | Split:
    """Return a split that only loader processes read; `data` itself if there are none, or if it needs no change.

    Args:
        data: a `Split`, or any object with its `inputs`, `targets` and `size`; or None.
        hosts_may_differ: whether another host may have loader processes, with which the first stage reads the targets.
    """
    values = {field.name: getattr(data, field.name) for field in fields(Split) if hasattr(data, field.name)}
    own = {name: values[name] for name in ("inputs", "targets") if name in values and _is_own(values[name])}
    if not own or values.get("stream"):
        return data
    if not loaders.workers and not hosts_may_differ:
        return data

    loaders = loaders.for_data(values["inputs"], seed=seed, split=split)
    startup = StartupProcess(loaders, shared=(values["inputs"], values["targets"]))
    changes: dict[str, Any] = {"loader_options": loaders if loaders.workers else None, "startup": startup}
    for name, samples in own.items():
        changes[name] = _OwnSamples(SeededSamples(samples, seed, split, startup))
    return replace(data if isinstance(data, Split) else Split(**values), **changes)


def as_given(samples: Any) -> Any:
    """Return the script's object behind the inputs or targets of `read_by_loaders`; any other value as it is."""
    return samples.source_data if isinstance(samples, _OwnSamples) else samples


def _is_own(samples: Samples) -> bool:
    return not type(samples).__module__.startswith("pipeline.")


class _OwnSamples:
    """`SeededSamples` that still have the attributes of the script's object, from which it may build its model."""

    read_with_inputs = True
    _seeded: SeededSamples

    def __init__(self, seeded: SeededSamples) -> None:
        vars(self)["_seeded"] = seeded

    def __len__(self) -> int:
        return len(self._seeded)

    def __getitem__(self, key: Key) -> Batch:
        return self._seeded[key]

    @property
    def source_data(self) -> Samples:
        return self._seeded.samples

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name in ("_seeded", *_OTHER_READS):
            raise AttributeError(name)
        return getattr(self._seeded.samples, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._seeded.samples, name, value)
        self._seeded.startup.close()  # that process has the old value
