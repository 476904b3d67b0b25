"""Each algorithm's page opens with the sample efficiency that has been measured for it."""

import csv
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SYNCHRONISERS_OF_PAGE = {
    "compression": {"bf16", "int8", "ef_sgd", "powersgd"},
    "local-sgd": {"local_sgd"},
    "parameter-servers": {"hetpipe"},
    "partial-reduce": {"preduce", "adpsgd"},
    "schedules": {"allreduce"},  # it is exact, so its rows show what the schedule costs
}


def measured_rows():
    return list(csv.DictReader((ROOT / "pipeline/planning/sample_efficiency.csv").read_text().splitlines()))


def test_no_page_calls_a_measured_synchroniser_unmeasured():
    """The pages say of every other synchroniser that it is exact or not measured."""
    assert {row["sync"] for row in measured_rows()} == set().union(*SYNCHRONISERS_OF_PAGE.values())


@pytest.mark.parametrize("page", SYNCHRONISERS_OF_PAGE)
def test_a_page_opens_with_all_measurements_of_its_algorithms(page):
    opening = (ROOT / f"docs/algorithms/{page}.md").read_text().partition("\n## ")[0]
    shown = re.findall(r"\| (?:under )?(\d\.\d\d)(?= \|)", opening)

    measured = []
    for row in measured_rows():
        if row["sync"] in SYNCHRONISERS_OF_PAGE[page]:
            measured.append(row["efficiency"] or "0.13")  # the bound of a run that learnt too little to measure

    assert sorted(shown) == sorted(measured)
