"""Settings and criteria that release caf1492 accepted, converted to what the trainer expects today."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

from pipeline.core.config.base import Config
from pipeline.core.log import STDOUT, get_logger
from pipeline.models.criterion import BertPretraining, Classification, Criterion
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
    """Give a criterion that has no `wording` the log lines and metrics of the built-in criterion of its script."""
    if hasattr(task.criterion, "wording"):
        return task
    built_in: Criterion = BertPretraining() if settings.task == "bert" else Classification()
    return replace(task, criterion=cast(Criterion, _LoggedAs(task.criterion, built_in)))


class _LoggedAs:
    """Computes the loss as `criterion` does, and logs its sums as `built_in` does."""

    def __init__(self, criterion: Criterion, built_in: Criterion) -> None:
        self._criterion = criterion
        self.wording, self.means = built_in.wording, built_in.means

    def __call__(self, *arguments: Any) -> Any:
        return self._criterion(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._criterion, name)
