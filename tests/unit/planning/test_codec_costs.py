"""What the planner credits to a codec in rounds of weights."""

import pytest

from pipeline.settings import Settings
from pipeline.train.choices.layout_costs import layout_costs
from tests.unit.planning.test_every_layout import PROFILE
from tests.unit.simulation.test_rounded_weights import side_by_side


@pytest.mark.parametrize(("hosts", "share"), [("aa", 1.0), ("aaa", 1.0), ("ab", 0.254), ("aab", 0.254)])
def test_int8_saves_bytes_only_if_the_replicas_are_on_several_hosts(hosts, share):
    settings = Settings(sync="preduce", compressor="int8")
    tables = layout_costs(settings, side_by_side(hosts), PROFILE, ())._tables
    assert tables.coded_share(hosts) == pytest.approx(share, abs=0.001)
