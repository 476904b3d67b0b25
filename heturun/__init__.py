"""The heturun launcher, which starts and supervises jobs, and the names of the Python API.

Importing this package imports no torch; the API (`pipeline.api`) is loaded when one of its names is first used.
"""

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports
from pipeline.core.version import VERSION as __version__

if TYPE_CHECKING:
    from pipeline.api.cut import cut
    from pipeline.api.fit import fit
    from pipeline.api.loop import Pipeline
    from pipeline.api.quantize import quantize
    from pipeline.api.recipe import recipe_task, run_recipe
    from pipeline.api.result import Result
    from pipeline.train.evaluator import EvalPrediction, PredictionOutput

__all__ = [
    "EvalPrediction",
    "Pipeline",
    "PredictionOutput",
    "Result",
    "__version__",
    "cut",
    "fit",
    "quantize",
    "recipe_task",
    "run_recipe",
]
__getattr__ = exports(
    __name__,
    {
        "EvalPrediction": "pipeline.train.evaluator",
        "Pipeline": "pipeline.api.loop",
        "PredictionOutput": "pipeline.train.evaluator",
        "Result": "pipeline.api.result",
        "cut": "pipeline.api.cut",
        "fit": "pipeline.api.fit",
        "quantize": "pipeline.api.quantize",
        "recipe_task": "pipeline.api.recipe",
        "run_recipe": "pipeline.api.recipe",
    },
)
