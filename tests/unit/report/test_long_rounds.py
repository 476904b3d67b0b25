"""The warning about long rounds: when it is due, which remedies it names, and that a job prints it once."""

import json
import re

import pytest

from pipeline.cli import parse_resnet
from pipeline.report.long_rounds import RoundCount, long_rounds_warning
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here


def warns(spans, *, alone=0):
    """Return whether the warning is due at any update. The last round is still running; `alone` follow each round."""
    count = RoundCount()
    for span in spans:
        for _ in range(span):
            count.updates += 1
            if count.is_too_long:
                return True
        count.add_round()
        count.updates += alone
        count.alone += alone
    return False


@pytest.mark.parametrize(
    ("spans", "is_due"),
    [
        ([10] * 20, False),
        ([11] * 3, True),
        ([400, 60], True),
        ([400] + [1] * 50, False),
        (([400, 30] + [1] * 50) * 3, False),
        ([1] * 10_000 + [30] * 3, True),
        ([30, 5] * 3, True),
    ],
    ids=["ten", "eleven", "two_very_long", "an_early_pause", "rare_pauses", "after_hours", "cut_by_epochs"],
)
def test_the_warning_is_due_if_most_recent_rounds_span_over_ten_updates(spans, is_due):
    assert warns(spans) == is_due


@pytest.mark.parametrize(
    ("spans", "longest"),
    [([90, 45], 90), ([135], 135), ([3, 70, 62], 70), ([100] + [1] * 35, 0), ([1] * 35 + [100], 0), ([30], 0)],
)
def test_a_run_that_ends_after_a_few_long_rounds_is_warned_and_one_with_a_pause_is_not(spans, longest):
    count = RoundCount()
    for span in spans[:-1]:
        count.updates += span
        count.add_round()
    count.updates += spans[-1]
    assert count.final_span == longest


def test_updates_without_a_partner_belong_to_no_round():
    assert not warns([2] * 10, alone=100)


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
    train_here(tmp_path, pipelines=2, task={"train_size": 1200, "val_size": 2}, out=str(tmp_path), **job, **link)
    output = capsys.readouterr().out
    (warning,) = re.findall("warning: averaging is slow.*", output)
    assert "--compressor int8" in warning
    ranks = json.loads((tmp_path / "summary.json").read_text())["ranks"]
    longest = max(rank["mixing"]["updates_per_round"] for rank in ranks)
    assert longest > 10 and f"up to {longest:.1f} on one worker" in output
