"""The outer optimiser's options that suit DiLoCo in a run of few rounds.

The defaults are the paper's. Their momentum of 0.9 applies each round's change 7 times over, during about ten further
rounds, and a short run ends before it has recovered from the overshoot. The advised options apply each change twice.
They were tuned with `bench/diloco.py bytes`, and checked with `bench/diloco.py lora`.
"""

from pipeline.core.log import STDOUT, get_logger
from pipeline.core.options.flags import option
from pipeline.sync.config import AveragingConfig
from pipeline.sync.registry import resolve_local_steps

logger = get_logger(__name__, rank_zero_only=True)

ADVISED_OUTER_OPTIONS = (("outer_momentum", 0.5), ("outer_learning_rate", 1))
MEASUREMENTS = "docs/algorithms/local-sgd.md"
FEW_ROUNDS = 100  # ten times the default momentum's time constant; the measured runs have 24 and 48 rounds


def has_outer_defaults(settings: AveragingConfig) -> bool:
    """Return whether the user has set neither the outer momentum nor the outer learning rate."""
    return settings.outer_momentum is None and settings.outer_learning_rate is None


def warn_of_few_rounds(settings: AveragingConfig, *, updates: int | None, pipelines: int) -> None:
    """Warn if a run of this many `updates` (None if unknown) is too short for DiLoCo's defaults."""
    if settings.outer != "diloco" or not has_outer_defaults(settings) or pipelines == 1 or updates is None:
        return
    rounds = (updates - settings.initial_steps) // resolve_local_steps("local_sgd", settings.local_steps)
    if not 0 < rounds < FEW_ROUNDS:
        return
    advised = " ".join(f"{option(name)} {value}" for name, value in ADVISED_OUTER_OPTIONS)
    logger.warning(
        "warning: DiLoCo's default settings give a worse final loss in runs with few rounds, and this run has only "
        f"{rounds}; use {advised} (see {MEASUREMENTS})",
        extra=STDOUT,
    )
