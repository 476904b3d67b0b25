"""Flags that tune a warm-up, a synchroniser or early stopping, from the command line to their effect."""

import pytest
import torch

from pipeline.cli import parse_resnet
from pipeline.sync import make_synchroniser
from pipeline.train.evaluation.best_metric import BestMetric
from pipeline.train.lr.schedules import make_learning_rate
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob
from tests.unit.sync.test_hetpipe import Quadratic


def test_warmup_from_is_the_rate_that_the_warm_up_rises_from():
    flags = "--learning-rate 0.5 --lr-schedule constant --warmup-epochs 1 --warmup-from 0.1"
    rate = make_learning_rate(parse_resnet(flags.split()), updates_per_epoch=4)
    assert [rate(update) for update in range(5)] == pytest.approx([0.2, 0.3, 0.4, 0.5, 0.5])


@pytest.mark.parametrize(("threshold", "waits"), [("0", [0, 0, 0, 0]), ("0.1", [0, 1, 2, 0])])
def test_early_stopping_counts_a_gain_below_the_threshold_as_none(threshold, waits):
    settings = parse_resnet(["--early-stopping-patience", "3", "--early-stopping-threshold", threshold])
    best = BestMetric()
    for step, loss in enumerate([1.0, 0.95, 0.9, 0.5]):
        best = best.after(step, loss, {}, settings, periodic=True)
        assert best.waited == waits[step]
        assert best.value == loss


def test_push_scale_sum_moves_two_pipelines_twice_as_far_as_the_mean():
    def change_in_one_wave(scale):
        settings = parse_resnet(f"--pipeline hetpipe --wave 4 --staleness 0 --push-scale {scale}".split())
        job = CheckedJob(
            sync=lambda: make_synchroniser(settings), numbers=Quadratic, pipelines=2, samples=16, batch_size=2, epochs=1
        )
        return CheckedRun(job).run().workers[0, 0].numbers.x - 1  # the weights start at 1

    averaged = change_in_one_wave("mean")
    assert averaged.abs().min() > 0
    torch.testing.assert_close(change_in_one_wave("sum"), 2 * averaged)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--early-stopping-threshold 0.1", "also set --early-stopping-patience"),
        ("--sync dgc --compress-warmup-parts 0.5", "needs --compress-warmup"),
        ("--sync dgc --compress-warmup 4 --compress-warmup-parts 0.5,2", "expected fractions in (0, 1]"),
    ],
)
def test_a_flag_that_cannot_take_effect_is_refused(flags, message, capsys):
    with pytest.raises(SystemExit) as ended:
        parse_resnet(flags.split())
    assert ended.value.code == 2
    assert message in capsys.readouterr().err
