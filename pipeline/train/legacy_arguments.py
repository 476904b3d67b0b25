"""Settings and criteria that release caf1492 accepted, converted to what the worker expects today."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from pipeline.core.config.base import Config
from pipeline.core.log import STDOUT, get_logger
from pipeline.models.criterion import BertPretraining, Classification, Criterion, LogFormat
from pipeline.settings import Settings, option
from pipeline.train.decisions import Decided
from pipeline.train.plan import Task

logger = get_logger(__name__, rank_zero_only=True)


def defaults_of_ignored_options(settings: Settings) -> Decided:
    """Return the defaults of the options that are accepted without having an effect, with a warning for each.

    An outer momentum of 1 or more is kept, with a warning too.
    """
    warning = settings.outer_momentum_warning()
    if warning:
        logger.warning(warning, extra=STDOUT)
    defaults = {}
    for name, (default, reason) in settings.ignored_options().items():
        logger.warning(f"warning: {option(name)} {getattr(settings, name)} has no effect {reason}", extra=STDOUT)
        defaults[name] = default
    return cast(Decided, defaults)


def with_log_lines(task: Task, settings: Config) -> Task:
    """Return the task with a criterion that has a `log_format`.

    Older criteria call it `wording`. A criterion with neither logs the metrics of its script's built-in criterion.
    """
    criterion = task.criterion
    log_format = getattr(criterion, "log_format", None)
    wording = getattr(criterion, "wording", None)
    if log_format is not None and wording in (None, log_format):
        return task
    built_in: Criterion = BertPretraining() if settings.task == "bert" else Classification()
    if wording is None:
        adapted = _LoggedAs(criterion, built_in.log_format, built_in.means)
    else:
        adapted = _LoggedAs(criterion, wording, criterion.means)
    return replace(task, criterion=cast(Criterion, adapted))


class _LoggedAs:
    """Computes the loss as `criterion` does, and logs the `means` of its sums in `log_format`."""

    def __init__(self, criterion: Criterion, log_format: LogFormat, means: Callable[..., dict[str, float]]) -> None:
        self._criterion = criterion
        self.log_format = log_format
        self.means = means

    def __call__(self, *arguments: Any) -> Any:
        return self._criterion(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._criterion, name)
