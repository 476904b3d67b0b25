"""PipeDream's weight stashing, against an unsplit model that is copied for every batch."""

import pytest

from tests.conftest import quick, thorough
from tests.helpers.pipeline_harness import (
    OPTIMIZERS,
    Unsplit,
    assert_equal,
)
from tests.unit.stage.test_equivalence import STAGES, mlp_job, trained


@quick(cases=["3-False-sgd"])
@thorough(except_cases=["3-*"])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("batchnorm", [False, True])
@pytest.mark.parametrize("stages", STAGES)
def test_pipedream_equals_a_deep_copy_of_the_model_per_microbatch(stages: int, batchnorm: bool, optimizer: str) -> None:
    job = mlp_job(stages, "pipedream", batches=9, optimizer=optimizer, batchnorm=batchnorm)
    versions, state = trained(job)
    assert_equal(state, Unsplit(job).train_with_delays(), tolerance=0)
    assert versions == [stages - stage for stage in range(stages)]
