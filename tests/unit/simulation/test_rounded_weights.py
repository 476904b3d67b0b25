"""`--compressor` under partial reduce, AD-PSGD and local SGD in `heturun simulate` and `heturun plan`."""

from dataclasses import replace

import pytest
from torch import nn

from pipeline.analysis.simulate import predict, settings_of
from pipeline.models.profile_file import read_profile_file, save_profile
from pipeline.models.profiler import _sizes
from pipeline.placement import Placement, rcpu
from pipeline.planning.sample_efficiency import Spread, estimate_efficiency, measurements
from pipeline.train.choices.layout_costs import layout_costs, strategy_of
from tests.conftest import thorough
from tests.unit.planning.test_unequal_plans import planned  # noqa: F401
from tests.unit.simulation.test_prediction import write_profile

WORDS = "--model resnet18 --batch-size 8 --max-steps 40 --pipeline dp --momentum 0 --bandwidth 10MB"
SHARES = {"int8": 0.254, "bf16": 0.5}


def settings(flags):
    return settings_of("train_resnet.py", f"{WORDS} {flags}".split())


def side_by_side(hosts):
    return Placement("hosts", (tuple(rcpu(host, number) for number, host in enumerate(hosts)),))


@pytest.fixture
def profile(tmp_path):
    """A model whose round takes 10 s, and whose update 30 ms."""
    path = write_profile(tmp_path)
    read = read_profile_file(path)
    save_profile(path, replace(read, costs=tuple(replace(cost, parameter_bytes=10**7) for cost in read.costs)))
    return path


@pytest.mark.parametrize("codec", SHARES)
@pytest.mark.parametrize("flags", ["--local-sgd --local-steps 1", "--preduce --no-overlap-sync --connect-within 1"])
def test_blocking_rounds_shrink_with_their_bytes_and_only_between_hosts(flags, codec, profile):
    def ratios(hosts):
        layout = side_by_side(hosts)
        both = [settings(f"{flags} --compressor {name}") for name in (codec, "none")]
        simulated = [predict(each, layout, profile=profile).seconds for each in both]
        planned_s = [layout_costs(each, layout, read_profile_file(profile), ()).batch_s((10,)) for each in both]
        return simulated[0] / simulated[1], planned_s[0] / planned_s[1]

    assert ratios("ab") == pytest.approx([SHARES[codec]] * 2, abs=0.03)
    assert ratios("aa") == (1, 1)


@pytest.mark.parametrize(
    ("flags", "ratio"),
    [
        ("--local-sgd --local-steps 1 --compressor int8", 1 / SHARES["int8"]),
        ("--local-sgd --local-steps 1 --compressor bf16", 1 / SHARES["bf16"]),
        ("--local-sgd --local-steps 1", 2),
        ("--compressor int8", 1),
    ],
)
def test_16_bit_weights_count_two_bytes_in_rounded_rounds_and_four_in_exact_ones(flags, ratio, profile, tmp_path):
    """Both models have the same bytes, so the one in 16 bits has twice as many weights."""
    read = read_profile_file(profile)
    halves = tmp_path / "halves.json"
    save_profile(halves, replace(read, costs=tuple(replace(cost, trained_float16=1.0) for cost in read.costs)))
    job, longer = (settings(f"{flags} --max-steps {steps}") for steps in (4, 8))
    layout = side_by_side("ab")
    simulated = []
    for path in (halves, profile):  # the difference leaves out the final average, which is exact
        simulated.append(predict(longer, layout, profile=path).seconds - predict(job, layout, profile=path).seconds)
    planned_s = [layout_costs(job, layout, read_profile_file(path), ()).batch_s((10,)) for path in (halves, profile)]
    assert [simulated[0] / simulated[1], planned_s[0] / planned_s[1]] == pytest.approx([ratio] * 2, rel=0.1)


def test_a_profile_has_the_share_of_the_trained_bytes_that_is_in_16_bits():
    layers = nn.ModuleList(nn.Linear(8, 8, bias=False) for _ in range(3))
    layers[1].bfloat16()
    layers[2].half().requires_grad_(False)
    assert _sizes("block", layers, (), 0, None).trained_float16 == pytest.approx(1 / 3)


@pytest.mark.parametrize("flags", ["--preduce --overlap-sync", "--adpsgd"])
def test_rounds_in_the_background_span_fewer_updates(flags, profile):
    faster = "--bandwidth 300MB --max-steps 100"
    spans = []
    for compressor in ("int8", "none"):
        prediction = predict(
            settings(f"{flags} {faster} --compressor {compressor}"), side_by_side("ab"), profile=profile
        )
        spans.append(prediction.updates_per_round)
    assert 0.2 < spans[0] / spans[1] < 0.5


def test_partial_reduce_keeps_its_sample_efficiency_as_measured_and_the_others_are_unmeasured():
    def efficiency(flags):
        return estimate_efficiency(strategy_of(settings(flags)), [1] * 4, accumulate=1, spread=Spread(2))

    rounded = efficiency("--preduce --compressor int8")
    exact = efficiency("--preduce")
    assert rounded[:3] == exact[:3] and rounded.worth < exact.worth
    assert not efficiency("--adpsgd --compressor int8").is_measured
    assert not efficiency("--local-sgd --compressor int8").is_measured
    for rows in measurements().values():  # the estimate goes by the rows without int8
        (row,) = (row for row in rows if row.synchroniser == "preduce-int8")
        assert rows[row] >= 0.97 * rows[row._replace(synchroniser="preduce")]


def test_rounded_local_sgd_is_planned_without_shares():
    assert strategy_of(settings("--local-sgd")).allows_shares
    assert not strategy_of(settings("--local-sgd --compressor int8")).allows_shares


@thorough
@pytest.mark.parametrize(("flags", "compressor"), [("", "int8"), ("--compressor bf16", "bf16")])
def test_plan_adds_int8_to_partial_reduce_on_a_slow_link_and_keeps_a_given_codec(planned, flags, compressor):  # noqa: F811
    report, chosen, _ = planned(1e10, "--preduce", "--min-replicas", "2", "--pipeline", "1f1b", *flags.split())
    assert (chosen.synchroniser, chosen.codec) == ("preduce", compressor), report
