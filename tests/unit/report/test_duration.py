"""A run states its length and its expected duration, and warns early if hours of it are not saved."""

import pytest

from pipeline.core.config.output import CheckpointConfig
from pipeline.loading.epochs import StepSchedule
from pipeline.report.duration import DurationForecast, steps_line


def lines_of(saving, *, epochs, batches_per_epoch, start=0, has_recovery=False):
    """Return (seconds, line) of a run whose first batch takes 30 s, and every other 1 s."""
    schedule = StepSchedule(
        batches_per_epoch=batches_per_epoch,
        epochs=epochs,
        checkpoint_every=saving.checkpoint_steps if saving.checkpoint else None,
    )
    lines = []

    def log(line):
        lines.append((seconds, line))

    forecast = DurationForecast(schedule, saving, info=log, warning=log, has_recovery=has_recovery, now=lambda: seconds)
    for batch in range(1, 50):
        seconds = 29 + batch
        forecast.updated(start + batch)
    return lines


def test_a_long_run_without_checkpoints_says_so_once_in_its_first_minute():
    assert lines_of(CheckpointConfig(), epochs=100, batches_per_epoch=360, start=18_000) == [
        (50, "at this speed, training will take another 4h 59m"),
        (
            50,
            "warning: this run writes no checkpoint, so a failure loses up to 4h 59m of training; pass "
            "--checkpoint DIR --checkpoint-every 30m --resume",
        ),
    ]


@pytest.mark.parametrize(
    ("options", "batches_per_epoch", "warning"),
    [
        ({"checkpoint": "c"}, 36_000, "only every 10h 00m"),
        ({"checkpoint": "c", "checkpoint_every": 9000}, 36_000, "only every 2h 30m"),
        ({"checkpoint": "c", "checkpoint_every": 900}, 36_000, None),
        ({"checkpoint": "c", "checkpoint_every": "30m"}, 36_000, None),
        ({"snapshot_every": "2m"}, 36_000, None),
        ({"checkpoint": "c"}, 1000, None),
        ({}, 100, None),
    ],
)
def test_only_hours_of_unsaved_work_give_a_warning(options, batches_per_epoch, warning):
    _, *warnings = lines_of(CheckpointConfig(**options), epochs=10, batches_per_epoch=batches_per_epoch)
    assert [warning in line for _, line in warnings] == ([True] if warning else [])


def test_a_long_epoch_with_recovery_checkpoints_gives_no_warning():
    lines = lines_of(CheckpointConfig(checkpoint="c"), epochs=10, batches_per_epoch=36_000, has_recovery=True)
    assert [line for _, line in lines] == ["at this speed, training will take another 4d 03h"]


def test_the_steps_are_those_that_will_be_made():
    schedule = StepSchedule(batches_per_epoch=4000, epochs=5000, accumulate=2, max_updates=500_000, start=20, made=10)
    assert steps_line(schedule) == "the run has 500,000 steps, 2,000 per epoch; 499,990 are left"
