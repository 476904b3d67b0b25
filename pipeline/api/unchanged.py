"""What `heturun --trainer` changes in a worker's process: every Trainer becomes a `heturun.Trainer`.

No library is imported here, since the program may set variables such as HF_HOME before it imports them itself.

`Trainer.__new__` picks the adapted class, which covers subclasses and any way of importing Trainer. The hooks are
installed by an entry module, `heturun/trainer.py`, since a `sitecustomize` would reach every child process.
"""

import os
import subprocess
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from pipeline.core import patches
from pipeline.core.gpu_setup_errors import missing_compiler
from pipeline.core.import_hooks import when_imported
from pipeline.core.python_command import own_launcher
from pipeline.core.startup import pause_gc, resume_gc
from pipeline.errors import UserError
from pipeline.unchanged.accelerate_state import prepare_trainer_program
from pipeline.unchanged.following import Follower
from pipeline.unchanged.mapped_loading import install_hooks
from pipeline.unchanged.script_barriers import name_barriers
from pipeline.unchanged.trainer_program import divided_by_rank, mark_trainer_program

_REMEDY = (
    "it adapts transformers' Trainer and its subclasses; "
    "for a custom training loop, use --split or heturun.Pipeline, or --ddp if it runs under torchrun"
)
_DIVIDERS = {  # these functions reject a RANK beyond WORLD_SIZE, which counts the pipelines
    ("torch.utils.data.distributed", "__init__"): "DistributedSampler",
    ("datasets.arrow_dataset", "shard"): "shard or split_dataset_by_node",
}


@contextmanager
def adapting_trainers(name: str, arguments: Sequence[str], follower: Follower) -> Iterator[None]:
    """Adapt this process permanently. The body of the `with` block runs the program `name`.

    Raises:
        UserError: neither the program nor a child of it builds a Trainer, or the program trains in another way.
    """
    mark_trainer_program()
    prepare_trainer_program()
    if follower.depth:  # an earlier process of this rank has used the usual names
        name_barriers(f"{follower.depth} {os.path.basename(name)}")
    else:
        # Most imports are done by then, and no model exists yet whose memory a later collection would have to free.
        pause_gc()
        when_imported("transformers.modeling_utils", lambda _: resume_gc())
    when_imported("transformers.trainer", partial(_adapt_every_trainer, follower))
    install_hooks()
    _refuse_other_training(name, follower)
    try:
        with follower.following():
            yield
    except SystemExit as stop:
        if stop.code not in (None, 0) or {"-h", "--help"} & set(arguments):
            raise
    except (subprocess.CalledProcessError, RuntimeError) as error:
        if problem := missing_compiler(error):
            raise UserError(problem) from error
        was_to_train = follower.has_children and not follower.has_trained and not follower.is_child
        if isinstance(error, RuntimeError) or not was_to_train:
            raise
        raise UserError(
            f"--trainer: {name} has not built a Trainer, and one of its processes failed: {error}"
        ) from error
    except ValueError as error:
        frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
        divider = _DIVIDERS.get((frame.f_globals.get("__name__", ""), frame.f_code.co_name))
        if divider is None or int(os.environ.get("RANK", 0)) < int(os.environ.get("WORLD_SIZE", 1)):
            raise
        raise UserError(divided_by_rank(divider)) from error
    if not follower.has_trained and not follower.is_child:
        raise UserError(f"--trainer: {name} exited without building a Trainer; {_REMEDY}")


def _adapt_every_trainer(follower: Follower, module: Any) -> None:
    """Choose the class when an object is made, which covers subclasses and any way to import the stock class."""
    stock = module.Trainer
    initialise_stock = stock.__init__
    stock_step = stock.training_step

    @wraps(initialise_stock)  # for inspect.signature(Trainer)
    def create(kind: type, /, *_: Any, **__: Any) -> Any:
        from pipeline.hf_trainer.trainer import adapt_trainer

        # The callbacks for wandb and DVCLive build a Trainer on the main rank alone, only to save the model.
        calling_module = str(sys._getframe(1).f_globals.get("__name__"))
        if kind is stock and calling_module.startswith("transformers.integrations."):
            return object.__new__(stock)
        if stock.training_step is not stock_step:
            raise UserError(
                "--trainer: the program has replaced Trainer.training_step, which the pipeline would bypass; "
                "put the change into compute_loss, or use --split instead of --trainer"
            )
        follower.begin_training()
        return object.__new__(adapt_trainer(kind))

    @wraps(initialise_stock)
    def initialise(self: Any, *more: Any, **named: Any) -> None:
        from pipeline.hf_trainer.trainer import Trainer, has_joined

        if type(self) is stock or has_joined(self):  # the object is not adapted, or heturun's constructor is the caller
            initialise_stock(self, *more, **named)
        else:  # a subclass calls Trainer.__init__ by name
            Trainer.__init__(self, *more, **named)

    patches.EVERY_TRAINER.set(stock, __new__=staticmethod(create), __init__=initialise)


def _refuse_other_training(name: str, follower: Follower) -> None:
    """Stop a program that every worker would otherwise train in full, on its own."""

    def refuse(function_name: str, error: UserError, owner: Any) -> None:
        function = patches.OTHER_TRAINING.original(owner, function_name)

        @wraps(function)
        def checked(*more: Any, **named: Any) -> Any:
            if not follower.has_trained:  # a later call may well be for an evaluation
                raise error
            return function(*more, **named)

        patches.OTHER_TRAINING.set(owner, **{function_name: checked})

    if not follower.is_child:  # a child may prepare data in processes of its own
        spawning = own_launcher("torch.multiprocessing.spawn")
        when_imported("torch.multiprocessing.spawn", partial(refuse, "start_processes", spawning))
    own_loop = UserError(f"--trainer: {name} trains with Accelerate and has not built a Trainer; {_REMEDY}")
    when_imported("accelerate.accelerator", lambda module: refuse("backward", own_loop, module.Accelerator))
    stock_ddp = UserError(f"--trainer: {name} uses DistributedDataParallel, not a Trainer; use --ddp instead")
    when_imported(
        "torch.nn.parallel.distributed", lambda module: refuse("__init__", stock_ddp, module.DistributedDataParallel)
    )
