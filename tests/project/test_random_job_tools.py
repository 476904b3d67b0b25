"""The drawing and the comparison of tests/random_jobs, whose faults would let every job pass."""

import math
from dataclasses import fields

import pytest
import torch

from tests.random_jobs.comparing import differences
from tests.random_jobs.drawing import Job, draw, sensible

SEARCHED_JOBS = [draw(seed) for seed in range(200)]


def test_the_search_draws_every_value_of_every_feature():
    for declared in fields(Job):
        values = {*declared.metadata["values"], *declared.metadata["trainer"]}
        assert {getattr(job, declared.name) for job in SEARCHED_JOBS} == values, declared.name


def test_the_printed_features_give_the_same_job_again():
    for job in SEARCHED_JOBS:
        assert sensible(Job(**job.features())) == job


@pytest.mark.parametrize(
    ("actual", "expected"),
    [
        ({}, {"loss": 1.0}),
        ({"loss": 1.0}, {}),
        ([1.0], [1.0, 1.0]),
        (1.001, 1.0),
        (math.nan, 1.0),
        (1.0, math.nan),
        (1_000_001, 1_000_000),
        ("checkpoint-2", "checkpoint-4"),
        (None, torch.ones(2)),
        (torch.ones(1), torch.ones(2)),
        ({"weights": torch.tensor([1.0, 1.00002])}, {"weights": torch.ones(2)}),
    ],
)
def test_a_wrong_or_missing_value_exceeds_its_tolerance(actual, expected):
    compared = differences(actual, expected, largest_change=0.01)
    assert max(difference.error for difference in compared.values()) > 1
