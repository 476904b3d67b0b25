"""A user's schedule keeps its promise to flush, and its mistakes are reported in words."""

import re
from pathlib import Path

import pytest

from pipeline.core.actions import render
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES, schedule_of
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import updates_of
from pipeline.schedules.validator import validate
from tests.conftest import ROOT
from tests.unit.train.test_user_optimizer import RECIPES, Net, assert_close, expected, fit_in_threads, weights_of

HEADER = "from pipeline.core.actions import Action, Op, parse\nfrom pipeline.schedules.orders import *\n"
SPEC = PipelineSpec(stages=2, microbatches=2)


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def own(order, *, splits_batches=True):
    Path("own.py").write_text(f"{HEADER}mine = Schedule('x', {order}, {splits_batches}, '')\n")
    return schedule_of("own.py:mine")


@pytest.mark.parametrize(
    ("splits_batches", "microbatches", "wanted"),
    [(True, 2, "F0 F1 B0 B1 U1 F2 F3 B2 B3 U3"), (False, 1, "F0 F1 B0 U0 F2 B1 U1 F3 B2 U2 B3 U3")],
)
@pytest.mark.parametrize("order", ["lambda worker, spec, feed: compute_order(feed, 2 - worker)", "pipedream"])
def test_only_a_schedule_that_does_not_flush_runs_ahead_of_an_update(order, splits_batches, microbatches, wanted):
    spec = PipelineSpec(stages=2, microbatches=microbatches)
    assert render(updates_of(own(order, splits_batches=splits_batches), spec, 0, range(4))) == wanted


@pytest.mark.parametrize(
    ("order", "wanted"),
    [
        ("lambda worker, spec, feed: compute_order(feed, spec.workers - worker)", "F0 F1 B0 F2 B1 F3 B2 B3 U3"),
        ("lambda worker, spec, feed: compute_order(feed, len(feed))", "F0 F1 B0 B1 F2 F3 B2 B3 U3"),
        ("lambda worker, spec, feed: compute_order(feed[: spec.microbatches], 2)", "F0 F1 B0 B1 F2 F3 B2 B3 U3"),
    ],
    ids=["1f1b", "gpipe", "written for one batch"],
)
def test_an_order_spans_an_update_if_that_keeps_no_more_in_flight(order, wanted):
    spec = PipelineSpec(stages=2, microbatches=2, accumulate=2)
    assert render(updates_of(own(order), spec, 0, range(4))) == wanted


def test_a_built_in_order_still_flushes_once_per_update():
    assert own("zero_bubble").spans_updates


@pytest.mark.parametrize("name", [name for name, schedule in SCHEDULES.items() if name != "dp"])
def test_every_built_in_order_is_accepted_from_a_user(name):
    built_in = SCHEDULES[name]
    Path("own.py").write_text(
        f"{HEADER}from dataclasses import replace\nknown = SCHEDULES['{name}']\n"
        "mine = replace(known, order=lambda *given: known.order(*given))\n"
    )
    laps = 2 if built_in.interleaves or built_in.v_shaped else 1
    microbatches = 4 if built_in.splits_batches else 1
    spec = PipelineSpec(stages=3 * laps, stages_per_worker=laps, v_shaped=built_in.v_shaped, microbatches=microbatches)
    for worker in range(3):
        found, wanted = (updates_of(each, spec, worker, range(12)) for each in (schedule_of("own.py:mine"), built_in))
        assert render(found) == render(wanted)


@pytest.mark.parametrize(
    ("order", "wanted"),
    [
        (
            "compute_order(feed, worker + 1)",
            "deadlocks: stage 0 waits for stage 1's backward of micro-batch 0, "
            "and stage 1 waits for stage 0's forward of micro-batch 1;",
        ),
        ("parse('F0 F1 B1 B0')", r"stage 0 computes the backward of the micro-batches \[1, 0\]"),
        ("parse('F0 F1 BI0 BI1 BW0')", r"stage 0 computes the weight gradients of the micro-batches \[0\]"),
        ("[('F', 0)]", r"yields \('F', 0\); yield values such as Action"),
    ],
)
def test_a_mistake_names_the_schedule_as_typed(order, wanted):
    with pytest.raises(UserError, match=f"^--pipeline own.py:mine on 2 workers: .*{wanted}"):
        validate(own(f"lambda worker, spec, feed: {order}"), SPEC, 8)


def test_the_manuals_schedule_trains_as_a_plain_loop(tmp_path, monkeypatch):
    manual = (ROOT / "docs/guides/extending.md").read_text()
    (source,) = (block for block in re.findall(r"```python\n(.*?)```", manual, re.DOTALL) if "Schedule(" in block)
    Path("mine.py").write_text(source)

    model = Net()
    recipe = RECIPES[0]
    schedule = {"pipeline": f"{tmp_path}/mine.py:by_hand", "microbatches": 4}
    assert_close(weights_of(fit_in_threads(tmp_path, monkeypatch, model, *recipe(model), **schedule)), expected(recipe))
