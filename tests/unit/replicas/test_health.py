"""The checks of what a replica contributes to a round."""

from concurrent.futures import Future
from math import inf, nan
from typing import Any

import pytest
import torch

from pipeline.errors import Fenced
from pipeline.replicas.health import ReplicaHealth
from tests.helpers.log_capture import logged_lines


class Client:
    def __init__(self, *, accepts: bool) -> None:
        self.accepts = accepts
        self.fenced = False
        self.reports = 0

    def diverged(self) -> Future[None]:
        self.reports, self.fenced = self.reports + 1, self.accepts
        reply: Future[None] = Future()
        reply.set_exception(Fenced()) if self.accepts else reply.set_result(None)
        return reply


def health_of(weights: int, *, accepts: bool = True) -> tuple[ReplicaHealth, Any]:
    client: Any = Client(accepts=accepts)
    return ReplicaHealth(client, weights=weights, name="pipeline 1"), client


def test_infinite_buffers_and_an_overflowing_sum_are_no_divergence() -> None:
    health, client = health_of(2)
    x = torch.tensor([6e4, 6e4, -inf], dtype=torch.float16)
    assert health.before_round(x, 1) is x and not client.reports


def test_weights_that_start_infinite_are_no_divergence() -> None:
    health, client = health_of(2)
    x = torch.tensor([1.0, -inf])
    health.begin(x)
    assert health.screen(x) is x and not client.reports


@pytest.mark.parametrize("accepts", [True, False])
def test_nan_is_reported_once_and_replaced_only_in_a_fenced_pipeline(accepts: bool) -> None:
    health, client = health_of(2, accepts=accepts)
    x = torch.tensor([1.0, nan])
    for _ in range(2):
        assert bool(health.screen(x).isfinite().all()) == accepts
    assert client.reports == 1 and x[1].isnan()


@pytest.mark.parametrize(("noise", "updates", "warns"), [(1000.0, 1, True), (0.02, 1, False), (1.0, 500, False)])
def test_jump_by_orders_of_magnitude_is_warned_of(noise: float, updates: int, warns: bool) -> None:
    generator = torch.Generator().manual_seed(0)
    health, _ = health_of(5000)
    mean = torch.randn(5000, generator=generator)
    with logged_lines() as lines:
        for step, size in [*((step, 1e-3) for step in range(1, 6)), (5 + updates, noise)]:
            health.before_round(mean + size * torch.randn(5000, generator=generator), step)
            health.after_round(mean)
    assert [line.startswith("warning: after update 6, pipeline 1 is") for line in lines] == [True] * warns


@pytest.mark.parametrize(("common_step", "distance", "warns"), [(500, 0.5, False), (90_000, 500.0, True)])
def test_updates_count_from_the_common_step_of_a_sync_point(common_step: int, distance: float, warns: bool) -> None:
    health, _ = health_of(100)
    mean = torch.ones(100)
    with logged_lines() as lines:
        for step in (500, 1000, 1500):
            health.before_round(mean + 0.5, step)
            health.after_round(mean)
        health.continue_from(common_step)
        health.before_round(mean + distance, common_step + 500)
    assert len(lines) == warns


@pytest.mark.parametrize("steps", [(3, 3, 3), (1, 2, 3)], ids=["no updates", "skipped updates"])
def test_rounds_with_unchanged_weights_do_not_set_the_usual_distance(steps: tuple[int, ...]) -> None:
    health, _ = health_of(100)
    mean = torch.ones(100)
    with logged_lines() as lines:
        for step, distance in [*((step, 1e-7) for step in steps), (4, 0.5), (5, 0.5), (6, 500.0)]:
            health.before_round(mean + distance, step)
            health.after_round(mean)
    (line,) = lines
    assert line.startswith("warning: after update 6, pipeline 1 is 1e+03 times as far")
