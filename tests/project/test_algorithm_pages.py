"""The manual has every measured sample efficiency once, and each algorithm's page opens with a link to them."""

import csv
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SYNCHRONISERS_OF_PAGE = {
    "compression": {"bf16", "int8", "ef_sgd", "powersgd"},
    "local-sgd": {"local_sgd"},
    "parameter-servers": {"hetpipe"},
    "partial-reduce": {"preduce", "preduce-int8", "adpsgd"},
    "schedules": {"allreduce"},  # it is exact, so its rows show what the schedule costs
}


def measured_rows():
    return list(csv.DictReader((ROOT / "pipeline/planning/sample_efficiency.csv").read_text().splitlines()))


def test_no_page_calls_a_measured_synchroniser_unmeasured():
    """The pages say of every other synchroniser that it is exact or not measured."""
    assert {row["sync"] for row in measured_rows()} == set().union(*SYNCHRONISERS_OF_PAGE.values())


@pytest.mark.parametrize("page", SYNCHRONISERS_OF_PAGE)
def test_a_page_opens_with_a_link_to_the_measurements(page):
    opening = (ROOT / f"docs/algorithms/{page}.md").read_text().partition("\n## ")[0]
    assert "(../benchmarks.md#sample-efficiency)" in opening


def test_the_benchmarks_show_all_measurements():
    section = (ROOT / "docs/benchmarks.md").read_text().partition("## Sample efficiency")[2].partition("\n## ")[0]
    shown = re.findall(r"\| (?:under )?(\d\.\d\d) ", section)
    bound = "0.13"  # of a run that learnt too little to measure
    assert sorted(shown) == sorted(row["efficiency"] or bound for row in measured_rows())
