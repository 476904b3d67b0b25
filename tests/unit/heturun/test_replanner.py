"""The speeds that the launcher has measured, as a later launcher finds them."""

import json

import pytest

from heturun.launch.events import Published
from heturun.replan.replanner import Launch, Replanner
from pipeline.core.loading_time import Loading
from pipeline.placement import gpu, grid
from pipeline.replan.workload import WORKLOAD
from tests.unit.planning.test_replan import data_parallel


def started() -> Replanner:
    replanner = Replanner(Launch(grid(1, 2, gpu)))
    replanner.observe(Published(0, WORKLOAD, data_parallel(replicas=2).to_json()))
    return replanner


def test_compute_and_loading_times_are_restored_from_json():
    first = started()
    first.calibrate({0: 1.0, 1: 3.0}, {0: Loading(0.5, in_processes=True), 1: Loading(0.25)})
    later = started()
    later.restore_speeds(json.loads(json.dumps(first.speeds_to_values())))
    assert later.forecast().slowdowns == (1.0, 3.0)
    assert later.forecast().loading == {0: (0.5, True), 1: (0.25, False)}


@pytest.mark.parametrize("times", [[0, None], [float("nan"), None], ["3", None], [1.0, [-1, True]], [1.0, 5], [1.0]])
def test_malformed_speeds_are_refused(times):
    with pytest.raises(ValueError):
        started().restore_speeds([["w0", "gpu", 0, None, None, *times]])
