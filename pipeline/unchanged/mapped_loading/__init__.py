"""Keep an unchanged script from holding a whole model, in its rank's memory or on its GPU. Does not import torch.

    conversions.py   a weight that is loaded, converted or overwritten goes to a mapped file at once
    quantising.py    one rank of a host quantises a weight, and all map the result
    moves.py         a move to a GPU waits until the model is called, and is dropped if a Trainer splits the model
    promised.py      under --split, the weights report that GPU meanwhile

Parameters stay plain tensors with their real values, so anything else that the script does with them works unpatched.
"""

from functools import cache, partial
from importlib import import_module
from types import ModuleType

from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)

_HOOKS = (  # a library's module, and the file and function here that adapt it
    ("transformers.modeling_utils", "conversions", "adapt_loading"),
    ("transformers.modeling_utils", "moves", "defer_moves"),
    ("transformers.trainer", "conversions", "adapt_sharded_resume"),
    ("peft.tuners.tuners_utils", "conversions", "adapt_tuners"),
    ("peft.utils.other", "conversions", "adapt_kbit_preparation"),
    ("bitsandbytes.nn.modules", "quantising", "adapt_bitsandbytes"),
)


@cache
def install_hooks() -> None:
    """Adapt each library when the script imports it."""
    for library, file, function in _HOOKS:
        when_imported(library, partial(_adapt, file, function))


def _adapt(file: str, function: str, library: ModuleType) -> None:
    adapt = getattr(import_module(f"{__name__}.{file}"), function)
    try:
        adapt(library)
    except UserError as error:  # these hooks only save memory, so a program may keep the version that it has pinned
        logger.warning(f"warning: each rank may load the whole model into memory: {error.problem}")
