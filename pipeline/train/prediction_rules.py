"""Which of the rules in `stage/weight_prediction.py` a run's built-in optimiser and its synchroniser allow."""

from dataclasses import replace

import torch
from torch import nn

from pipeline.core.options.default import Default
from pipeline.settings import Settings
from pipeline.stage.weight_prediction import MIN_MOMENTUM, prediction_horizon
from pipeline.sync import make_synchroniser
from pipeline.sync.registry import ALLREDUCE
from pipeline.train.choices.sgd_defaults import synchroniser_defaults
from pipeline.train.lr.schedules import make_optimizer_factory


def suits_second_order(settings: Settings) -> bool:
    """Return whether the steps of --optimizer may be extrapolated, at the momentum that a new run with replicas has."""
    lowered = synchroniser_defaults(settings.to_values(), pipelines=2).get("momentum")
    if lowered is not None and lowered < MIN_MOMENTUM and isinstance(settings.momentum, Default):
        return False
    return prediction_horizon(make_optimizer_factory(settings)([nn.Parameter(torch.zeros(1))])) > 0


def changes_gradients(settings: Settings) -> bool:
    """Return whether the optimiser gets anything other than a mean of gradients. A team only takes their mean."""
    if settings.synchroniser == ALLREDUCE:
        return False
    return "gradients" in make_synchroniser(replace(settings, team=1)).acts_on
