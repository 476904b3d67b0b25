"""Seed the samples of a split that a user has made, and keep the training process from reading them.

A script's `make_task` gets its own objects, which it may copy or change. They are wrapped only in the finished task.
Until then, `read_example` makes each of heturun's reads in a separate loader process.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import fields, replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

from pipeline.errors import UserError
from pipeline.loading.loader import (
    Batch,
    Comparable,
    HasSource,
    Key,
    Locatable,
    Marked,
    Samples,
    is_batch_readable,
    sample_of,
)
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.seeding import SeededSamples, seeded_for_sample
from pipeline.loading.split import Split
from pipeline.loading.startup_process import StartupProcess
from pipeline.stage.rng import host_generator_states

PARTS = ("inputs", "targets")
_example_loaders: ContextVar[LoaderOptions] = ContextVar("example_loaders", default=IN_PROCESS)


@runtime_checkable
class View(Protocol):
    """Inputs or targets that heturun derives from other samples, which may be a script's own."""

    def viewed(self) -> tuple[Samples, ...]: ...


@contextmanager
def reading_examples(loaders: LoaderOptions) -> Iterator[None]:
    """Have `read_example` follow these options, while a script builds its data and its task."""
    token = _example_loaders.set(loaders)
    try:
        yield
    finally:
        _example_loaders.reset(token)


def read_example[T](read: Callable[[Samples], T], samples: Samples) -> T:
    """Return `read(samples)`. If the job has loader processes, a script's own samples are read in such a process."""
    loaders = _example_loaders.get()
    if not loaders.workers or not _is_own(samples):
        return read(samples)
    with closing(StartupProcess(replace(loaders, dataset=samples), shared=[samples])) as process:
        return process.call(read, samples)


def seeded_split(data: Split, parts: Iterable[str], loaders: LoaderOptions, *, seed: int, split: int) -> Split:
    """Return `data` with `parts` as `SeededSamples`. If `loaders` has processes, only they read those parts."""
    loaders = loaders.for_data(data.inputs, seed=seed, split=split)
    given = [data.inputs, data.targets]
    # Fingerprints of the whole data read the source data sets.
    sources = [samples.source_data for samples in given if isinstance(samples, HasSource)]
    startup = StartupProcess(loaders, shared=given + sources)
    seeded: dict[str, Any] = {part: SeededSamples(getattr(data, part), seed, split, startup) for part in parts}
    return replace(data, loader_options=loaders if loaders.workers else None, startup=startup, **seeded)


def seeded_if_random[AnySplit](data: AnySplit, *, seed: int, split: int) -> AnySplit | Split:
    """Return a `seeded_split`, shuffled by rows, if the first sample draws from a global generator; else `data`."""
    if data is None:
        return data
    given = _as_split(data, names=(*PARTS, "size"))
    if not given.size or not _is_random(given.inputs, given.targets):
        return data
    return seeded_split(given, PARTS, IN_PROCESS, seed=seed, split=split)


def read_by_loaders[AnySplit](
    data: AnySplit, loaders: LoaderOptions, *, seed: int, split: int, hosts_may_differ: bool
) -> AnySplit | Split:
    """Return a split in which only loader processes read the script's own parts; a random split is also seeded.

    The result is `data` itself if it has no parts of a script's own classes, or if no host has loader processes.

    Args:
        hosts_may_differ: whether another host may have loader processes, with which the first stage reads the targets.
    """
    if data is None or not (loaders.workers or hosts_may_differ):
        return data
    given = _as_split(data, names=[field.name for field in fields(Split)])
    own_parts = [part for part in PARTS if _is_own(getattr(given, part))]
    if not own_parts or given.stream:
        return data

    seeded = seeded_split(given, PARTS, loaders, seed=seed, split=split)
    startup = seeded.startup
    assert startup is not None
    if given.size and startup.call(_is_random, given.inputs, given.targets):
        # `seeded_if_random` shuffles by rows too. Another order would change the weights of existing scripts.
        return replace(seeded, order=None, shard_shuffle=None)
    wrapped: dict[str, Any] = {part: _UnseededSamples(getattr(given, part), startup) for part in own_parts}
    return replace(given, loader_options=seeded.loader_options, startup=startup, **wrapped)


def _is_own(samples: Samples) -> bool:
    if not type(samples).__module__.startswith("pipeline."):
        return True
    return isinstance(samples, View) and any(map(_is_own, samples.viewed()))


def _as_split(data: Any, *, names: Iterable[str]) -> Split:
    return Split(**{name: getattr(data, name) for name in names if hasattr(data, name)})


def _is_random(inputs: Samples, targets: Samples) -> bool:
    """Return whether reading the first sample draws from a global generator."""
    with seeded_for_sample(0, 0, 0):
        before = host_generator_states()
        with suppress(UserError):  # a damaged sample is reported by the stage that needs it
            inputs[0, 0]
            targets[0, 0]
        return host_generator_states() != before


class _UnseededSamples:
    """Samples whose first sample draws from no global generator. The start-up reads them in its loader process."""

    read_with_inputs = True

    def __init__(self, samples: Samples, startup: StartupProcess) -> None:
        self.source_data = samples
        self._startup = startup
        if isinstance(samples, Locatable):
            self.place = samples.place
        other_reads = {
            "together": is_batch_readable(samples),
            "compared": isinstance(samples, Comparable),
            "unmarked": isinstance(samples, Marked),
        }
        for name, is_offered in other_reads.items():
            if is_offered:
                setattr(self, name, partial(startup.call, _call_method, samples, name))

    def __len__(self) -> int:
        return len(self.source_data)

    def __getitem__(self, key: Key) -> Batch:
        return self._startup.call(sample_of, self.source_data, key)


def _call_method(samples: Samples, name: str, argument: Any) -> Any:
    return getattr(samples, name)(argument)
