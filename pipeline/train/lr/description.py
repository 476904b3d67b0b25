"""The start-up line that describes a run's learning-rate schedule, and the warning about its warm-up."""

from collections.abc import Callable, Iterator

from pipeline.core.config.optimizer import WARMUP_LENGTHS, LearningRateConfig
from pipeline.core.io.formatting import plural
from pipeline.core.options.piecewise_lr import parse_lr_pieces
from pipeline.loading.epochs import StepSchedule

USUAL_WARMUP_SHARE = 0.1


def describe_rates(config: LearningRateConfig, steps: StepSchedule, rate_at: Callable[[int], float]) -> str:
    """Describe the peak, the warm-up and the end of a schedule; `rate_at` maps an update's number to its rate."""
    length = _length(steps)
    warmup = config.warmup_updates(steps.updates_per_epoch)
    peak = max(rate_at(min(max(0, update), length - 1)) for update in _turning_points(config, steps, warmup))
    if warmup >= length:
        return f"the learning rate rises to {peak:.4g}, in a warm-up of {plural(warmup, 'step')}"
    text = f"the learning rate peaks at {peak:.4g}"
    text += f" after a warm-up of {plural(warmup, 'step')}" if warmup else ", without a warm-up"
    if config.lr_schedule == "plateau":
        return f"{text}, and drops when the validation loss plateaus"
    last = rate_at(length - 1)
    if not warmup and last == peak and config.lr_pieces is None:
        return f"the learning rate stays at {peak:.4g}"
    return f"{text}, and ends at {last:.3g} (--lr-schedule {config.lr_schedule})"


def _turning_points(config: LearningRateConfig, steps: StepSchedule, warmup: int) -> Iterator[int]:
    """Yield the updates at which a schedule may have its peak."""
    yield from (0, warmup - 1, warmup, _length(steps) - 1)
    if config.lr_pieces is not None:
        for piece in parse_lr_pieces(config.lr_pieces):
            end = round(piece.end * steps.updates_per_epoch)
            yield from (end - 1, end)


def warmup_warning(config: LearningRateConfig, steps: StepSchedule) -> str:
    """Return a warning if the warm-up of a new run takes over half of the run, else "".

    A run that only tries out a command gets no warning: --max-steps cuts it short, and nobody has chosen its warm-up.
    """
    length = _length(steps)
    warmup = config.warmup_updates(steps.updates_per_epoch)
    if 2 * warmup <= length or steps.made:
        return ""
    is_cut_short = not config.steps_set_length and length < config.epochs * steps.updates_per_epoch
    if is_cut_short and all(getattr(config, name) is None for name in WARMUP_LENGTHS):
        return ""
    remedy = f"--warmup-steps {round(USUAL_WARMUP_SHARE * length)}"
    if is_cut_short:
        remedy += " --steps-set-length"
    return f"warning: the warm-up of {plural(warmup, 'step')} covers most of the run's {length:,} steps; use {remedy}"


def _length(steps: StepSchedule) -> int:
    return max(1, steps.total_updates - steps.shift)
