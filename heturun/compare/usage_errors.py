"""Distinguish a usage error in the command that all runs share from an error that only some runs have."""

import re
from collections.abc import Sequence

from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.scenarios import scenario_options
from pipeline.errors import UserError

DEPENDS_ON_ANY_FLAG = re.compile(r"\bmemory\b|--nan\b")  # too little memory, and a diverged loss


def common_usage_error(result: Result, trials: Sequence[Trial], comparison: Comparison) -> UserError | None:
    """Return a failed trial's error, if it is a usage error that names nothing by which the `trials` differ.

    A usage error names what was given, and its remedy the flags that could help.
    """
    if comparison.target is not None and f"--target {comparison.target}:" in result.usage_error:
        return UserError(result.usage_error)
    has_worked = any(earlier.is_complete for earlier in comparison.results)
    if has_worked or result.has_diverged:
        return None
    if not result.usage_error or DEPENDS_ON_ANY_FLAG.search(result.usage_error):
        return None
    error = UserError(result.usage_error)
    for trial in trials:
        for word in (*trial.variant.options, *scenario_options(trial.scenario)):
            if word.startswith("--"):
                is_named = _names(result.usage_error, word.partition("=")[0])
            else:
                is_named = any(map(str.isalpha, word)) and _names(error.problem, word)
            if is_named:
                return None
    return error


def _names(text: str, word: str) -> bool:
    """Return whether a text has this word, also as a switch: "local_sgd" is in "--local-sgd"."""
    pattern = re.escape(word).replace("_", "[-_ ]")
    return re.search(rf"(?<!\w){pattern}(?![\w-])", text, re.IGNORECASE) is not None
