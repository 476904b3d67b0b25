"""What `heturun --trainer` changes in a worker's process: every Trainer becomes a `heturun.Trainer`.

No library is imported here, since the program may set variables such as HF_HOME before it imports them itself.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from pipeline.api.mapped_loading import install_hooks
from pipeline.cluster.accelerate_state import prepare_trainer_program
from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.core.python_command import launcher_in, own_launcher, program_start
from pipeline.core.startup import pause_gc, resume_gc
from pipeline.core.trainer_program import divided_by_rank, mark_trainer_program
from pipeline.errors import UserError

_REMEDY = "it adapts transformers' Trainer and its subclasses; for a loop of your own, use heturun.Pipeline"
_DIVIDERS = {  # they reject a RANK beyond WORLD_SIZE, which counts the pipelines
    ("torch.utils.data.distributed", "__init__"): "DistributedSampler",
    ("datasets.arrow_dataset", "shard"): "shard or split_dataset_by_node",
}
_has_trainer = threading.Event()


@contextmanager
def adapting_trainers(name: str, arguments: Sequence[str]) -> Iterator[None]:
    """Adapt this process for good, and run the program `name` in the body.

    Raises:
        UserError: the program builds no Trainer, or starts a launcher first.
    """
    mark_trainer_program()
    prepare_trainer_program()
    # Most imports are done by then, and no model exists yet whose memory a later collection would have to free.
    pause_gc()
    when_imported("transformers.modeling_utils", lambda _: resume_gc())
    when_imported("transformers.trainer", _adapt_every_trainer)
    install_hooks()
    _refuse_other_training(name)
    try:
        yield
    except SystemExit as stop:
        if stop.code not in (None, 0) or {"-h", "--help"} & set(arguments):
            raise
    except subprocess.CalledProcessError as error:
        if _has_trainer.is_set() or program_start(_words(error.cmd)) is None:
            raise
        raise UserError(
            f"--trainer: {name} has built no Trainer, and its process `{' '.join(_words(error.cmd)):.120}` has failed; "
            "if that one trains, give its command to heturun instead"
        ) from error
    except ValueError as error:
        frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
        divider = _DIVIDERS.get((frame.f_globals.get("__name__", ""), frame.f_code.co_name))
        if divider is None or int(os.environ.get("RANK", 0)) < int(os.environ.get("WORLD_SIZE", 1)):
            raise
        raise UserError(divided_by_rank(divider)) from error
    if not _has_trainer.is_set():
        raise UserError(f"--trainer: {name} has ended without building a Trainer; {_REMEDY}")


def _adapt_every_trainer(module: Any) -> None:
    """Choose the class when an object is made, which covers subclasses and any way to import the stock class."""
    stock = module.Trainer
    initialise_stock = stock.__init__
    stock_step = stock.training_step

    @wraps(initialise_stock)  # for inspect.signature(Trainer)
    def create(kind: type, /, *_: Any, **__: Any) -> Any:
        from pipeline.api.hf_trainer.trainer import adapt_trainer

        # The callbacks for wandb and DVCLive build one on the main rank alone, only to save the model.
        calling_module = str(sys._getframe(1).f_globals.get("__name__"))
        if kind is stock and calling_module.startswith("transformers.integrations."):
            return object.__new__(stock)
        if stock.training_step is not stock_step:
            raise UserError(
                "--trainer: the program has replaced Trainer.training_step, which the pipeline would bypass; put the "
                "change into compute_loss"
            )
        _has_trainer.set()
        return object.__new__(adapt_trainer(kind))

    @wraps(initialise_stock)
    def initialise(self: Any, *more: Any, **named: Any) -> None:
        from pipeline.api.hf_trainer.trainer import Trainer

        if type(self) is stock or "_job" in vars(self):  # it is not adapted, or heturun's constructor is the caller
            initialise_stock(self, *more, **named)
        else:  # a subclass calls Trainer.__init__ by name
            Trainer.__init__(self, *more, **named)

    patches.EVERY_TRAINER.set(stock, __new__=staticmethod(create), __init__=initialise)


def _refuse_other_training(name: str) -> None:
    """Stop a program that every worker would otherwise train in full, on its own."""

    def refuse(function: str, error: UserError, owner: Any) -> None:
        _check_calls(owner, function, lambda *_, **__: error)

    _check_calls(subprocess.Popen, "__init__", lambda _, args, *__, **___: _launcher_problem(args))
    _check_calls(os, "system", _launcher_problem)
    _check_calls(os, "execv", lambda path, argv: _launcher_problem(argv))
    _check_calls(os, "execve", lambda path, argv, env: _launcher_problem(argv))
    when_imported("torch.distributed.launcher.api", partial(refuse, "launch_agent", own_launcher("torchrun")))
    spawning = own_launcher("torch.multiprocessing.spawn")
    when_imported("torch.multiprocessing.spawn", partial(refuse, "start_processes", spawning))
    own_loop = UserError(f"--trainer: {name} trains with Accelerate and has built no Trainer; {_REMEDY}")
    when_imported("accelerate.accelerator", lambda module: refuse("backward", own_loop, module.Accelerator))


def _check_calls(owner: Any, name: str, problem_of: Callable[..., UserError | None]) -> None:
    """Check the arguments of a function until a Trainer is built; a later launch may well be an evaluation."""
    function = patches.OTHER_TRAINING.original(owner, name)

    @wraps(function)
    def checked(*more: Any, **named: Any) -> Any:
        if not _has_trainer.is_set():
            problem = problem_of(*more, **named)
            if problem is not None:
                raise problem
        return function(*more, **named)

    patches.OTHER_TRAINING.set(owner, **{name: checked})


def _launcher_problem(command: Any) -> UserError | None:
    words = _words(command)
    launcher = launcher_in(words)
    if launcher is None or "--version" in words:
        return None
    return own_launcher(launcher)


def _words(command: Any) -> list[str]:
    """Return the words of a command as `subprocess` takes it."""
    if isinstance(command, str | bytes | os.PathLike):
        return os.fsdecode(command).split()
    if isinstance(command, list | tuple):
        return [os.fsdecode(word) for word in command]
    return []  # reading an iterator would empty it
