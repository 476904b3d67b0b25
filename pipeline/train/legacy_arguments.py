"""Settings and criteria that release caf1492 accepted, converted to what the trainer expects today."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from pipeline.core.config.base import Config
from pipeline.core.log import STDOUT, get_logger
from pipeline.models.criterion import BertPretraining, Classification, Criterion, LogFormat
from pipeline.settings import Settings, option
from pipeline.train.plan import Task

logger = get_logger(__name__, rank_zero_only=True)


def drop_ignored_options(settings: Settings) -> Settings:
    """Reset the options that are accepted without having an effect, with a warning for each.

    An outer momentum of 1 or more is kept, with a warning too.
    """
    if warning := settings.outer_momentum_warning():
        logger.warning(warning, extra=STDOUT)
    for name, (default, reason) in settings.ignored_options().items():
        logger.warning(f"warning: {option(name)} {getattr(settings, name)} has no effect {reason}", extra=STDOUT)
        settings = replace(settings, **{name: default})
    return settings


def with_log_lines(task: Task, settings: Config) -> Task:
    """Give a criterion its `log_format`: from `wording`, the old name, else with the metrics of its script's own."""
    criterion = task.criterion
    current, old = getattr(criterion, "log_format", None), getattr(criterion, "wording", None)
    if current is not None and old in (None, current):
        return task
    built_in: Criterion = BertPretraining() if settings.task == "bert" else Classification()
    log_format, means = (built_in.log_format, built_in.means) if old is None else (old, criterion.means)
    return replace(task, criterion=cast(Criterion, _LoggedAs(criterion, log_format, means)))


class _LoggedAs:
    """Computes the loss as `criterion` does, and logs the `means` of its sums in `log_format`."""

    def __init__(self, criterion: Criterion, log_format: LogFormat, means: Callable[..., dict[str, float]]) -> None:
        self._criterion, self.log_format, self.means = criterion, log_format, means

    def __call__(self, *arguments: Any) -> Any:
        return self._criterion(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._criterion, name)
