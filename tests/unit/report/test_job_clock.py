"""A job's summary, metrics and comparison report the same speed, also if it often waits at sync points."""

import json

import pytest

from heturun.compare.metrics import extract_metrics
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_here

SAMPLES = 96
FAMILIES = {
    "preduce": {"preduce": True, "overlap_sync": True},
    "blocking": {"preduce": True},
    "allreduce": {},
    "adpsgd": {"adpsgd": True},
    "local_sgd": {"local_sgd": True, "local_steps": 4},
    "streaming": {"local_sgd": True, "outer": "diloco", "local_steps": 4, "fragments": 2, "overlap_steps": 1},
    "gossip": {"sync": "d_psgd"},
    "compressed": {"sync": "ef_sgd"},
    "hetpipe": {"pipeline": "hetpipe"},
    "dist_async": {"sync": "dist_async"},
}


def trained(folder, **values):
    """Train with a straggler and a validation every two steps; return the summary and the metrics' records."""
    job = {"batch_size": 8, "emulate": "2,4", "hetero": "slow:pipeline=1,factor=4", "eval_steps": 2, "no_plots": True}
    saved = {"checkpoint": str(folder / "saved"), "resume": "", "out": str(folder / "out")}
    train_here(folder, pipelines=2, task={"train_size": SAMPLES, "val_size": 2}, **job, **saved, **values)
    records = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return json.loads((folder / "out/summary.json").read_text()), records


@thorough(except_cases=["preduce"])
@pytest.mark.parametrize("family", FAMILIES)
def test_the_summary_has_the_speed_of_the_metrics_and_no_share_exceeds_the_whole(tmp_path, family):
    for epochs in (1, 2):  # the second start resumes
        summary, records = trained(tmp_path, epochs=epochs, **FAMILIES[family])
        totals = summary["totals"]
        assert (totals["samples"], totals["attempts"]) == (epochs * SAMPLES, epochs)
        assert totals["seconds"] == records[-1]["trained_s"]
        assert totals["samples_per_s"] == records[-1]["trained_samples"] / records[-1]["trained_s"]
        waits = []
        for rank in summary["ranks"]:
            in_segments_s = sum(end - begin for begin, end in rank["stretches"])
            assert rank["seconds"] > 0.8 * in_segments_s
            waited_s = rank["mixing"]["replicas_s"] if rank["mixing"] else rank["reduce_s"]
            assert waited_s <= rank["seconds"] and rank["busy_s"] <= rank["seconds"]
            waits.append(waited_s / rank["seconds"])
        figures = extract_metrics(events=records, summary=summary, warmup=0)
        assert figures.waited == pytest.approx(sum(waits) / 2)
        assert 0 < figures.bubble < 1


def test_a_comparison_limits_the_wait_in_an_older_summary_whose_seconds_lack_it():
    rank = {"seconds": 0.3, "peak_bytes": 0, "mixing": {"replicas_s": 2.9, "groups_of_2": 4}}
    totals = {"samples_per_s": 861.0, "seconds": 0.3, "bubble": 0.5, "bytes_sent": 0}
    summary = {"totals": totals, "ranks": [rank], "curve": [], "validations": []}
    assert extract_metrics(summary=summary, warmup=0).waited == 1.0
