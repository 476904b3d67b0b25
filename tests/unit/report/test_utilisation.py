"""TFLOP/s per GPU and MFU: the counted operations, the cards' peaks, and the lines that show them."""

import json

import pytest

from pipeline.models.flops import training_flops
from pipeline.report.job_totals import Totals
from pipeline.report.summary import write_reports
from pipeline.report.utilisation import Gpus, peak_flops
from pipeline.train.run_setup import Devices, gpus_of
from pipeline.zoo import bert, make_model
from tests.helpers.log_capture import logged_lines
from tests.unit.report.test_summary import reports
from tests.unit.report.test_training_log import BATCH, Harness, collect_lines, sums  # noqa: F401

A100 = "NVIDIA A100-SXM4-80GB"


@pytest.mark.parametrize(
    ("name", "tflops"),
    [
        *[("NVIDIA H200", 989), (A100, 312), ("NVIDIA L40S", 362), ("NVIDIA H100 PCIe", 756), ("Tesla T4", 65)],
        *[("Some Card", None), ("NVIDIA RTX A4000", None), ("NVIDIA A100-SXM4-40GB MIG 1g.5gb", None)],
        ("NVIDIA GeForce RTX 4090 Laptop GPU", None),
    ],
)
def test_only_whole_known_cards_have_a_peak(name, tflops):
    assert peak_flops(name) == (tflops and tflops * 1e12)


def test_resnet50_has_the_published_number_of_operations():
    multiply_adds = 4.089e9  # torchvision's table, at 224 x 224
    model = make_model("resnet50", num_classes=1000, image_size=224)
    assert training_flops(model) == pytest.approx(3 * 2 * multiply_adds, rel=1e-3)


def test_bert_counts_attention_and_only_the_scored_positions():
    width, inner, vocabulary, tokens, scored = 8, 12, 50, 6, 2
    config = {"hidden_size": width, "intermediate_size": inner, "vocab_size": vocabulary}
    config |= {"num_hidden_layers": 2, "num_attention_heads": 2}
    model = bert.configured("bert-base", config=json.dumps(config), seq_length=tokens, predictions=scored)
    layer = tokens * (4 * width * width + 2 * width * inner + 2 * tokens * width)
    head = scored * (width * width + width * vocabulary) + width * width + width * 2
    assert training_flops(model) == 3 * 2 * (2 * layer + head)


@pytest.mark.parametrize(
    ("devices", "expected"),
    [
        (Devices({A100: 4}, 4, frozenset()), Gpus((2, 2), 4, 312e12)),
        (Devices({A100: 4}, 0, frozenset({"a cuda:0", "b cuda:0"})), Gpus((2, 2), 2, None)),
        (Devices({A100: 2, "Tesla T4": 2}, 4, frozenset()), Gpus((2, 2), 4, None)),
        (Devices({A100: 3, "cpu": 1}, 0, frozenset({"a cuda:0"})), None),
        (Devices({"emulated device": 4}, 0, frozenset()), None),
    ],
)
def test_shared_or_unlike_cards_have_no_peak_and_cpus_no_figure(devices, expected):
    assert gpus_of(devices, (2, 2)) == expected


def log_of(folder, gpus):
    harness = Harness(folder, elastic=True, log_style="steps", disp_batches=1, flops_per_sample=39e12)
    harness.journal.begin(0, 0, gpus=gpus)
    return harness


def line_after_a_second(harness, batch, live):
    harness.watch.now_s += 1
    harness.journal.see_pipelines(batch, live)
    harness.journal.updated(batch, batch - 1, sums())
    return harness.said[-1]


def test_a_line_divides_by_the_gpus_of_the_live_pipelines(tmp_path):
    harness = log_of(tmp_path, Gpus((3, 1), 4, 312e12))
    assert f"{BATCH} samples/s, 78 TFLOP/s per GPU, MFU 25.0%, " in line_after_a_second(harness, 1, [0, 1])
    assert "104 TFLOP/s per GPU, MFU 33.3%" in line_after_a_second(harness, 2, [0])


def test_a_pipeline_that_joins_learns_the_jobs_gpus(tmp_path):
    live, late = log_of(tmp_path, Gpus((2, 2), 2, None)), log_of(tmp_path, Gpus((2, 2), 1, 312e12))
    late.journal.take_over(json.loads(json.dumps(live.journal.running_state())), age_s=0.0)
    assert late.journal.utilisation(BATCH) == {"tflops_per_gpu": 156.0}


@pytest.mark.parametrize(("attempt", "tflops"), [(1, 200.0), (2, 300.0)])
def test_the_summary_covers_the_whole_job_unless_its_gpus_may_have_changed(tmp_path, attempt, tflops):
    job = Totals(trained_samples=2000, trained_s=20.0, attempt=attempt)  # the workers report 100 + 50 samples/s
    unit = Gpus((2, 2), 4, 1000e12).utilisation(8e12)
    with logged_lines() as lines:
        write_reports(tmp_path, reports(), curve=[], validations=[], plots=False, job=job, unit_utilisation=unit)
    assert f"{tflops:.0f} TFLOP/s per GPU, MFU {tflops / 10:.1f}%" in lines
    totals = json.loads((tmp_path / "summary.json").read_text())["totals"]
    assert (totals["tflops_per_gpu"], totals["mfu"]) == pytest.approx((tflops, tflops / 1000))
