"""The warning about long rounds: when it is due, which remedies it names, and that a job prints it once."""

from __future__ import annotations

import json
import re

import pytest

from pipeline.cli import parse_resnet
from pipeline.report.long_rounds import RoundCount, long_rounds_warning
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here


@pytest.mark.parametrize(
    ("updates", "rounds", "alone", "is_too_long"),
    [
        (99, 0, 0, False),
        (100, 0, 0, True),
        (100, 9, 0, True),
        (100, 10, 0, False),
        (140, 2, 20, True),
        (1000, 3, 960, False),
    ],
    ids=["too_early", "no_round", "nine", "ten", "some_without_a_partner", "the_partner_is_lost"],
)
def test_the_warning_is_due_below_one_round_in_ten_updates(updates, rounds, alone, is_too_long):
    assert RoundCount(updates, rounds, alone).is_too_long == is_too_long


@pytest.mark.parametrize(
    ("flags", "spans_hosts", "is_own_loop", "expected"),
    [
        ("--preduce", True, False, "--accumulate --compressor --no-overlap-sync"),
        ("--preduce", False, True, "--no-overlap-sync"),
        ("--preduce --compressor int8 --global-batch 256", True, False, "--global-batch --no-overlap-sync"),
        ("--preduce --team 2 --sync-momentum average", True, False, "--accumulate --sync-momentum --no-overlap-sync"),
        ("--adpsgd --compressor bf16", True, False, "--accumulate --compressor --adpsgd-matching"),
    ],
)
def test_the_warning_names_the_remedies_that_apply(flags, spans_hosts, is_own_loop, expected):
    settings = parse_resnet(flags.split())
    line = long_rounds_warning(RoundCount(100, 2), "rank 0", settings, spans_hosts=spans_hosts, is_own_loop=is_own_loop)
    assert re.findall(r"--[\w-]+", line) == expected.split()


@thorough(except_cases=["preduce"])
@pytest.mark.parametrize("sync", ["preduce", "adpsgd"])
def test_a_job_on_a_slow_link_warns_once_and_its_summary_counts_whole_rounds(tmp_path, capsys, sync):
    job = {"sync": sync, "overlap_sync": sync == "preduce", "batch_size": 1, "epochs": 1, "no_plots": True}
    link = {"hetero": "link:between=replicas,bandwidth=100kbit", "heartbeat_timeout": 60}
    train_here(tmp_path, pipelines=2, task={"train_size": 240, "val_size": 2}, out=str(tmp_path), **job, **link)
    output = capsys.readouterr().out
    (warning,) = re.findall("warning: averaging is slow.*", output)
    assert "--compressor int8" in warning
    ranks = json.loads((tmp_path / "summary.json").read_text())["ranks"]
    longest = max(rank["mixing"]["updates_per_round"] for rank in ranks)
    assert longest > 10 and f"up to {longest:.1f} on one worker" in output
