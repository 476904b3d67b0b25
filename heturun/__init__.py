"""The heturun launcher, which starts and supervises jobs, and the names of the Python API.

Importing this package imports no torch; the API (`pipeline.api`) is loaded when one of its names is first used.
"""

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from heturun.name_clash import exit_if_library_is_hidden

exit_if_library_is_hidden()

# ruff: noqa: E402
from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.core.lazy_import import exports
from pipeline.core.python_command import DDP_ENTRY, SPLIT_ENTRY
from pipeline.core.version import VERSION as __version__

if TYPE_CHECKING:
    from heturun import ddp as ddp
    from pipeline.api.fit import fit
    from pipeline.api.loop import Pipeline
    from pipeline.api.quantize import quantize
    from pipeline.api.recipe import recipe_task, run_recipe
    from pipeline.frontend.cut import cut
    from pipeline.frontend.result import Result
    from pipeline.hf_trainer.trainer import Seq2SeqTrainer as Seq2SeqTrainer
    from pipeline.hf_trainer.trainer import Trainer as Trainer
    from pipeline.hf_trainer.trainer import adapt_trainer as adapt_trainer
    from pipeline.placement import cpu, gpu, pipelines, rcpu, rgpu
    from pipeline.sync.protocol import BaseSynchroniser
    from pipeline.train.evaluation.evaluator import EvalPrediction, PredictionOutput

# The Trainer classes are left out, since they need accelerate.
__all__ = [
    "BaseSynchroniser",
    "EvalPrediction",
    "Pipeline",
    "PredictionOutput",
    "Result",
    "__version__",
    "cpu",
    "cut",
    "fit",
    "gpu",
    "pipelines",
    "quantize",
    "rcpu",
    "recipe_task",
    "rgpu",
    "run_recipe",
]
_find_export = exports(
    __name__,
    {
        "BaseSynchroniser": "pipeline.sync.protocol",
        "EvalPrediction": "pipeline.train.evaluation.evaluator",
        "Pipeline": "pipeline.api.loop",
        "PredictionOutput": "pipeline.train.evaluation.evaluator",
        "Result": "pipeline.frontend.result",
        "Seq2SeqTrainer": "pipeline.hf_trainer.trainer",
        "Trainer": "pipeline.hf_trainer.trainer",
        "adapt_trainer": "pipeline.hf_trainer.trainer",
        "cpu": "pipeline.placement",
        "cut": "pipeline.frontend.cut",
        "fit": "pipeline.api.fit",
        "gpu": "pipeline.placement",
        "pipelines": "pipeline.placement",
        "quantize": "pipeline.api.quantize",
        "rcpu": "pipeline.placement",
        "recipe_task": "pipeline.api.recipe",
        "rgpu": "pipeline.placement",
        "run_recipe": "pipeline.api.recipe",
    },
)


def __getattr__(name: str) -> Any:
    # `heturun.ddp` is loaded only on demand, since a worker that has imported it is taken for a DDP program.
    return import_module("heturun.ddp") if name == "ddp" else _find_export(name)


_is_srun_task = os.environ.get("SLURM_STEP_NUM_TASKS", "1") != "1"
_is_worker = _is_srun_task or os.environ.keys() & {"RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID"}
_is_split = SPLIT_ENTRY in sys.orig_argv  # a program under --split must not see that it is part of a job
if _is_worker and not _is_split and DDP_ENTRY not in sys.orig_argv:
    from pipeline.cluster.early_device import is_importing_hook, select_gpu_early

    if not is_importing_hook():  # a DDP program chooses its own GPU, and its libraries must see all ranks
        select_gpu_early()  # this is a worker of some launcher, and its script may load the model next
        from pipeline.core.rank_reads import note_reads
        from pipeline.unchanged.accelerate_state import note_prepared_loaders

        note_reads()
        note_prepared_loaders()
        if STARTED_FOR in os.environ and "RANK" in os.environ:  # the script may build TrainingArguments next
            from pipeline.unchanged.accelerate_state import prepare_worker

            prepare_worker()
