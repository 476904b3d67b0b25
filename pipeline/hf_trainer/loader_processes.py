"""The processes in which a Trainer's data are read: torch's own, and heturun's for trials and comparisons.

Where a loader has processes, the training process reads no sample; see `loading/startup_process.py`.
"""

import multiprocessing
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import cycle
from threading import current_thread, main_thread
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from pipeline.cluster.signals import is_signalled_soon
from pipeline.core.hidden_rank import RankHidingInit, hide_rank_from
from pipeline.frontend.options import resolve_options
from pipeline.hf_trainer.checks import is_overridden, options_of
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.processes import become_worker, programs_start_method
from pipeline.loading.startup_process import StartupProcess
from pipeline.models.global_rng import kept_generators
from pipeline.train.run import deadline

SAMPLES_PER_TIMEOUT = 256  # a call that reads more samples gets a longer timeout, in proportion


@dataclass
class WorkerInit:
    """A `worker_init_fn` that gives a process the program's data set and a seed, and then calls the program's function.

    torch would show the process heturun's stand-in for the data set, and give it the same seed in every pipeline.
    """

    dataset: Any
    own_function: Callable[[int], object] | None
    seed: int = 0

    def __call__(self, number: int) -> None:
        process = get_worker_info()
        assert process is not None
        become_worker(number, process.num_workers, self.seed + number, self.dataset)
        if self.own_function is not None:
            self.own_function(number)


def hide_rank_in_loader(loader: Any) -> None:
    """Hide the rank from a loader's stream, also in worker processes that are not forked."""
    hide_rank_from(loader)
    base = getattr(loader, "base_dataloader", loader)
    if isinstance(base, DataLoader) and base.num_workers:
        base.worker_init_fn = _hiding_rank(base.dataset, base.worker_init_fn)


@dataclass(frozen=True)
class _OnChildsEnd:
    """A handler of SIGCHLD around torch's, which raises wherever the program is when a loader's process dies."""

    torchs: Callable[..., object]

    def __call__(self, *signal_and_frame: Any) -> None:
        try:
            self.torchs(*signal_and_frame)
        except RuntimeError:
            if not is_signalled_soon():
                raise


def outlast_loaders() -> None:
    """Keep the death of a loader's process from interrupting the save after a signal. Call it once one has started."""
    handler = signal.getsignal(signal.SIGCHLD)
    if callable(handler) and not isinstance(handler, _OnChildsEnd) and current_thread() is main_thread():
        signal.signal(signal.SIGCHLD, _OnChildsEnd(handler))


def until_the_vote(loader: Iterable[Any]) -> Iterator[Any]:
    """Start an evaluation's loader. If a signal ends its processes, repeat its last batch: the next vote stops all."""
    batches = iter(loader)

    def read() -> Iterator[Any]:
        last = []
        try:
            for batch in batches:
                last = [batch]
                yield batch
        except Exception:
            if not last or not is_signalled_soon():
                raise
            yield from cycle(last)

    return read()


def begin_earlier_passes(loader: Any, epochs: int, device: torch.device) -> None:
    """Let a stream count the epochs that a resume skips; see `loading/stream_passes.py`."""
    dataset = getattr(loader, "dataset", None)
    if not epochs or not isinstance(dataset, IterableDataset) or hasattr(dataset, "set_epoch"):
        return
    with kept_generators(device):
        for _ in range(epochs):
            next(iter(getattr(loader, "base_dataloader", loader)), None)


def _hiding_rank(dataset: Any, worker_init_fn: Any) -> Any:
    if isinstance(dataset, IterableDataset) and not isinstance(worker_init_fn, RankHidingInit):
        return RankHidingInit(worker_init_fn)
    return worker_init_fn


def options_of_arguments(args: Any, dataset: Any) -> LoaderOptions:
    """Return options for one worker process like those of Trainer's own loader, or for none if the loader has none."""
    return LoaderOptions(
        workers=min(1, args.dataloader_num_workers),  # one worker of several would get only a share of a stream
        timeout_s=deadline(resolve_options(options_of(args), []).settings),
        seed=args.seed,
        dataset=dataset,
        worker_init_fn=_hiding_rank(dataset, None),
        context=_context_like_torch(args.dataloader_multiprocessing_context),
    )


def imports_script(trainer: Any) -> bool:
    """Return whether the processes of Trainer's own training loader import the script, as all but forks do."""
    if not trainer.args.dataloader_num_workers or is_overridden(trainer, "get_train_dataloader"):
        return False
    context = _context_like_torch(trainer.args.dataloader_multiprocessing_context)
    return context is not None and context.get_start_method() != "fork"


def _context_like_torch(given: Any) -> Any:
    """Return the context in which a DataLoader with this `multiprocessing_context` starts its workers; None to fork."""
    if given is None and programs_start_method() != "fork":
        given = programs_start_method()
    return multiprocessing.get_context(given) if isinstance(given, str) else given


def options_of_loader(args: Any, loader: Any) -> LoaderOptions:
    """Like `options_of_arguments`, for any loader. A loader that is not a DataLoader is assumed to follow `args`."""
    options = options_of_arguments(args, getattr(loader, "dataset", None))
    if not isinstance(loader, DataLoader):
        return options
    init = _hiding_rank(loader.dataset, loader.worker_init_fn)
    workers = min(1, loader.num_workers)
    context = _context_like_torch(loader.multiprocessing_context)
    return replace(options, workers=workers, worker_init_fn=init, context=context)


def with_time_for(options: LoaderOptions, samples: int) -> LoaderOptions:
    """Return the options with a timeout for reading this many samples in one call, such as a large global batch."""
    return replace(options, timeout_s=options.timeout_s * max(1.0, samples / SAMPLES_PER_TIMEOUT))


def read_aside[T](options: LoaderOptions, read: Callable[[], T]) -> T:
    """Return the result of a function that reads samples; it runs in a process of its own if the loader has workers."""
    with closing(StartupProcess(options, [read])) as process:
        return process.call(read)
