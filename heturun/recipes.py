"""The public names for training scripts that take the built-in flags, as train_resnet.py and train_bert.py do."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from pipeline.core.lazy_import import exports
from pipeline.core.startup import pause_gc, resume_gc

if TYPE_CHECKING:
    from pipeline.api.bert_task import pretraining_task as pretraining_task
    from pipeline.api.recipe import Load as Load
    from pipeline.api.recipe import recipe_task as recipe_task
    from pipeline.api.recipe import run_recipe as run_recipe
    from pipeline.cli import parse_bert as parse_bert
    from pipeline.cli import parse_resnet as parse_resnet
    from pipeline.core.plugins import is_plugin as is_plugin
    from pipeline.datasets import DATASETS as DATASETS
    from pipeline.datasets import PHOTOS as PHOTOS
    from pipeline.datasets import Splits as Splits
    from pipeline.datasets.nlp.wordpiece import read_tokens as read_tokens
    from pipeline.errors import UserError as UserError
    from pipeline.loading.damaged import readable_samples as readable_samples
    from pipeline.loading.sampler import sequential_order as sequential_order
    from pipeline.models.criterion import BertPretraining as BertPretraining
    from pipeline.models.criterion import Classification as Classification
    from pipeline.models.criterion import NextWord as NextWord
    from pipeline.models.labels import IGNORE_INDEX as IGNORE_INDEX
    from pipeline.settings import Settings as Settings
    from pipeline.settings import check_text_model as check_text_model
    from pipeline.train.plan import Task as Task
    from pipeline.zoo.bert_config import shape_of as shape_of
    from pipeline.zoo.registry import stem_for as stem_for

_MODULES = {
    "pretraining_task": "pipeline.api.bert_task",
    "Load": "pipeline.api.recipe",
    "recipe_task": "pipeline.api.recipe",
    "run_recipe": "pipeline.api.recipe",
    "parse_bert": "pipeline.cli",
    "parse_resnet": "pipeline.cli",
    "is_plugin": "pipeline.core.plugins",
    "DATASETS": "pipeline.datasets",
    "PHOTOS": "pipeline.datasets",
    "Splits": "pipeline.datasets",
    "read_tokens": "pipeline.datasets.nlp.wordpiece",
    "UserError": "pipeline.errors",
    "readable_samples": "pipeline.loading.damaged",
    "sequential_order": "pipeline.loading.sampler",
    "BertPretraining": "pipeline.models.criterion",
    "Classification": "pipeline.models.criterion",
    "NextWord": "pipeline.models.criterion",
    "IGNORE_INDEX": "pipeline.models.labels",
    "Settings": "pipeline.settings",
    "check_text_model": "pipeline.settings",
    "Task": "pipeline.train.plan",
    "shape_of": "pipeline.zoo.bert_config",
    "stem_for": "pipeline.zoo.registry",
}
_find = exports(__name__, _MODULES)


def __getattr__(name: str) -> Any:
    """Import a name on its first use. The first use imports torch, which is faster with garbage collection paused."""
    library = _MODULES["run_recipe"]
    if name in _MODULES and library not in sys.modules:
        pause_gc()
        try:
            import_module(library)
        finally:
            resume_gc()
    return _find(name)
