"""A comparison is a controlled experiment: its totals are true, and it says how its runs differ."""

import csv
import json
import shutil
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from heturun.commands import compare
from heturun.compare.differences import describe_setups, differences, partition_lines, warning_lines
from heturun.compare.metrics import RunMetrics, extract_metrics
from heturun.compare.results import Comparison, Result, Trial
from heturun.compare.storage import read_run
from heturun.compare.table import aggregate_results, markdown
from heturun.compare.variants import Variant
from pipeline.cluster.world import join_world
from pipeline.core import warnings_file
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.models.profile_file import read_profile_file, save_profile
from pipeline.train.run import train as run_task
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_in_threads

README_SYNCHRONISERS = {
    "allreduce": {},
    "preduce": {"preduce": True, "overlap_sync": True},
    "adpsgd": {"adpsgd": True},
    "local_sgd": {"local_sgd": True},
    "ef_sgd": {"sync": "ef_sgd", "compressor": "int8"},
    "hetpipe": {"pipeline": "hetpipe"},
}
VALIDATION_S = 0.4


class Counting(Classification):
    """A loss that notes the time and the samples of every training batch, and makes each validation slow."""

    def __init__(self):
        super().__init__()
        self.batches = []

    def __call__(self, outputs, targets, counts):
        started = time.perf_counter()
        time.sleep(0.01 if torch.is_grad_enabled() else VALIDATION_S)
        if torch.is_grad_enabled():
            self.batches.append((started, time.perf_counter(), len(targets[0])))
        return super().__call__(outputs, targets, counts)


def train(folder, *, criterion=None, pipelines=2, stages=1, size=160, **values):
    """Train a job as a user would who gives no --metrics."""
    warnings_file._unwritten.clear()  # those of other tests in this process
    task = tiny_task(train_size=size, val_size=8)
    options = {"pipeline": "pipedream", "microbatches": None, "metrics": None, "no_plots": True, **values}
    settings = tiny_settings(folder, **options)
    train_in_threads(settings, replace(task, criterion=criterion or task.criterion), pipelines=pipelines, stages=stages)
    return Path(settings.out)


def table(out="out/compare"):
    return rows_of(Path(out, "table.md").read_text().replace("\\", ""))


def rows_of(text):
    lines = [line.strip("|").split("|") for line in text.splitlines() if line.startswith("|")]
    return [{name.strip(): cell.strip() for name, cell in zip(lines[0], row, strict=True)} for row in lines[2:]]


def cell(row, title):
    """Return a row's cell without separators, whatever the unit of its column."""
    (text,) = (text for name, text in row.items() if name.partition(" (")[0] == title)
    return text.replace(",", "")


@pytest.fixture
def no_charts(monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})


@pytest.mark.parametrize("synchroniser", README_SYNCHRONISERS)
def test_totals_equal_the_scripts_own_with_a_straggler_accumulation_and_a_resume(synchroniser, tmp_path):
    options = {
        **README_SYNCHRONISERS[synchroniser], "hetero": "slow:pipeline=1,factor=3", "accumulate": 4,
        "disp_batches": 1, "checkpoint": str(tmp_path / "saved"), "resume": "", "size": 256,
    }  # fmt: skip
    samples = 0
    least_s = 0.0  # from the first batch of each epoch to its last
    most_s = 0.0  # all but the validations
    for epochs in (1, 2):
        counting = Counting()
        started = time.perf_counter()
        out = train(tmp_path, criterion=counting, epochs=epochs, **options)
        most_s += time.perf_counter() - started - VALIDATION_S
        least_s += counting.batches[-1][1] - counting.batches[0][0]
        samples += sum(length for *_, length in counting.batches)

    figures = read_run(out, warmup=1)
    assert figures.trained_samples == samples == 512
    assert [(each.samples, each.epochs) for each in figures.validations] == [(256, 1.0), (512, 2.0)]
    assert least_s <= figures.trained_s <= most_s
    assert figures.validations[-1].seconds == figures.trained_s
    assert figures.waited > 0 and figures.replica_bytes == figures.validations[-1].sent_bytes > 0


def test_a_team_counts_the_samples_of_all_its_members(tmp_path):
    counting = Counting()
    out = train(tmp_path, criterion=counting, pipelines=4, local_sgd=True, team=2, epochs=1, validate_every=0)
    assert read_run(out, warmup=1).trained_samples == sum(length for *_, length in counting.batches) == 160


def test_a_trial_stops_at_its_target_with_the_rates_of_the_whole_run(tmp_path, monkeypatch):
    def epochs(out):
        records = list(map(json.loads, (out / "metrics.jsonl").read_text().splitlines()))
        rates = [record["lr"] for record in records if record["event"] == "train"]
        losses = [record["loss"] for record in records if record["event"] == "validation"]
        return list(zip(rates, losses, strict=True))

    whole = epochs(train(tmp_path / "whole", epochs=5))
    (_, first_loss), (_, second_loss), *_ = whole
    sign = "<=" if second_loss < first_loss else ">="
    monkeypatch.setenv("HETURUN_TRIAL_TARGET", f"loss {sign} {second_loss}")
    assert epochs(train(tmp_path / "stopped", epochs=5)) == whole[:2]


def test_trials_of_one_model_batch_and_precision_share_one_measurement(tmp_path, monkeypatch):
    def cut(**options):
        out = train(tmp_path, stages=2, max_steps=1, validate_every=0, **options)
        return read_run(out, warmup=1).settings["blocks_per_stage"]

    profiles = tmp_path / "profiles"
    monkeypatch.setenv("HETURUN_TRIAL_PROFILES", str(profiles))
    cut(pipeline="hetpipe")
    (file,) = profiles.iterdir()
    stored = read_profile_file(file)
    assert all(cost.update_s > 0 for cost in stored.costs), "for the trials that make their own updates"
    save_profile(file, replace(stored, costs=(replace(stored.costs[0], forward_s=9.0), *stored.costs[1:])))
    assert cut(preduce=True) == "1,7"
    cut(batch_size=16)
    assert len(list(profiles.iterdir())) == 2


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """The directory of two finished jobs, `exact` and `local`."""
    folder = tmp_path_factory.mktemp("jobs")
    train(folder, out=str(folder / "exact"), stages=2, partition="4,4")
    train(folder, out=str(folder / "local"), stages=2, partition="3,5", local_sgd=True)
    return folder


@thorough
def test_finished_jobs_are_compared_without_training(jobs, monkeypatch, capsys):
    monkeypatch.chdir(jobs)
    assert compare.main(["exact", "--target", "loss=9", "local", "--out", "report"]) == 0
    printed = capsys.readouterr().out
    exact, local = table("report")
    assert (exact["samples to target"], exact["samples"], exact["group size"]) == ("160", "320", "2")
    assert float(cell(local, "sent between replicas")) < float(cell(exact, "sent between replicas"))
    assert float(cell(exact, "sent between replicas")) < float(cell(exact, "sent in total"))
    assert "Layout: 2 stages x 2 pipelines; devices: 4 x cpu on 1 host; precision: float32." in printed
    assert [line for line in printed.partition("Warnings:")[0].splitlines() if line.startswith("- ")] == [
        "- synchroniser: allreduce for exact; local_sgd for local",
        "- --partition: 4,4 for exact; 3,5 for local",
        "- the runs differ: 4,4 and whole batches for exact; 3,5 and whole batches for local",
    ]
    assert "replicas that drift apart between averaging rounds for local" in printed
    assert {"validation-acc.png", "validation-loss.png"} <= {file.name for file in Path("report").iterdir()}

    records = map(json.loads, Path("local/metrics.jsonl").read_text().splitlines())
    validation = [record for record in records if record["event"] == "validation"][-1]
    *_, last = csv.DictReader(Path("report/validation.csv").read_text().splitlines())
    assert (last["run"], last["step"], last["epochs"], last["trained_samples"]) == ("local", "20", "2", "320")
    assert (float(last["acc"]), float(last["trained_s"])) == pytest.approx((validation["acc"], validation["trained_s"]))


def test_a_job_whose_compressor_did_nothing_is_marked_though_it_left_no_log(jobs, tmp_path, no_charts):
    idle = train(tmp_path, out=str(tmp_path / "idle"), epochs=1, compressor="int8")
    assert compare.main([str(jobs / "exact"), str(idle), "--out", str(tmp_path / "report")]) == 0
    assert [row["run"] for row in table(tmp_path / "report")] == [
        str(jobs / "exact"),
        f"{idle} (nothing was compressed)",
    ]


def test_a_running_job_takes_nothing_from_the_summary_of_an_earlier_one(jobs, tmp_path, monkeypatch, capsys, no_charts):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(jobs / "exact", "=running")
    lines = (jobs / "exact/metrics.jsonl").read_text().splitlines()
    Path("=running/metrics.jsonl").write_text("\n".join(lines[:-5]) + "\n" + lines[-5][:30])
    assert compare.main([str(jobs / "exact"), "=running"]) == 0
    printed = capsys.readouterr().out
    _, running = table()
    assert 160 < int(running["samples"]) == json.loads(lines[-6])["trained_samples"] < 320
    assert cell(running, "memory") == cell(running, "sent between replicas") == "n/a"
    assert printed.startswith("This report is partial: 1 unfinished of 2 jobs") and "have identical" in printed
    assert "\n'=running," in Path("out/compare/validation.csv").read_text(), "a spreadsheet takes it as text"


def test_jobs_that_differ_in_seed_or_stragglers_are_rounds_and_scenarios(tmp_path, monkeypatch, capsys, no_charts):
    monkeypatch.chdir(tmp_path)
    jobs = {"a-7": {"seed": 7}, "a-9": {"seed": 9}, "a-late": {"seed": 7, "hetero": "bad_worker"}}
    jobs["b"] = {"seed": 9, "warmup_epochs": 0.9}
    for name, options in jobs.items():
        train(tmp_path, out=name, epochs=1, **options)
    compare.main([*jobs, "--target", "loss=9"])
    printed = capsys.readouterr().out
    assert [(row["run"], row["scenario"], row["reached"]) for row in table()] == [
        ("a-*", "no stragglers", "2 of 2"),
        ("b", "no stragglers", "1 of 1"),
        (
            "a-*",
            "the last pipeline becomes three times slower after the first ten minutes (preset bad_worker)",
            "1 of 1",
        ),
    ]
    assert "\nb,0,2," in Path("out/compare/validation.csv").read_text(), "it has the seed of the second round"
    assert "- b (no stragglers): the warm-up of 9 steps covers most of" in printed
    assert "a-*: --hetero bad_worker has done nothing" in printed and "--seed" not in printed
    assert not read_run(train(tmp_path, out="b", epochs=1), warmup=1).warnings, "a new job forgets the old one's"


class Breaking(Classification):
    """A loss that calls `spoil` from the second epoch on."""

    def __init__(self, spoil):
        super().__init__()
        self.spoil = spoil
        self.has_validated = False

    def __call__(self, outputs, targets, counts):
        if self.has_validated and torch.is_grad_enabled():
            outputs = (self.spoil(outputs[0]),)
        self.has_validated |= not torch.is_grad_enabled()
        return super().__call__(outputs, targets, counts)


def train_alone(folder, criterion, **values):
    task = replace(tiny_task(), criterion=criterion)
    run_task(tiny_settings(folder, metrics=None, **values), task, join_world(None, timeout_s=60, directory=folder))


def test_a_job_that_diverges_has_missed_and_one_that_crashes_has_failed(tmp_path, monkeypatch, capsys, no_charts):
    monkeypatch.chdir(tmp_path)
    for name, spoil in {"diverged": lambda scores: scores * torch.nan, "crashed": lambda scores: 1 / 0}.items():
        with pytest.raises((UserError, ZeroDivisionError)):
            train_alone(tmp_path, Breaking(spoil), out=name)
    compare.main(["diverged", "crashed", "--target", "loss=0.01"])
    printed = capsys.readouterr().out
    rows = [(row["reached"], row["time to target (s)"]) for row in table()]
    assert rows == [("0 of 1", "missed"), ("1 failed", "n/a")]
    assert "loss <= 0.01 was missed by diverged; there is no result for crashed." in printed


@pytest.mark.parametrize(
    ("target", "said"), [("acu=0.5", "the validations report only loss, acc"), ("acc=75", "acc=75%")]
)
def test_a_trial_ends_at_the_first_validation_that_shows_its_target_wrong(target, said, tmp_path, monkeypatch):
    monkeypatch.setenv("HETURUN_TRIAL_TARGET", target)
    with pytest.raises(UserError, match=said):
        train_alone(tmp_path, Classification())
    assert read_run(tmp_path / "out", warmup=1).trained_samples == 44


def test_a_trial_that_cannot_save_warns_and_finishes(tmp_path, monkeypatch):
    saved = tmp_path / "saved"

    def block_directory(scores):
        while not saved.is_file():  # a checkpoint may still be under way
            shutil.rmtree(saved, ignore_errors=True)
            saved.touch()
        return scores

    monkeypatch.setenv("HETURUN_TRIAL", "1")
    train_alone(tmp_path, Breaking(block_directory), checkpoint=str(saved), no_plots=True)
    figures = read_run(tmp_path / "out", warmup=1)
    assert not figures.is_unfinished and any(str(saved) in warning for warning in figures.warnings)


def test_the_traffic_of_parameter_servers_includes_their_replies(tmp_path):
    out = train(tmp_path, sync="dist_sync", epochs=2)
    records = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    *_, sent = (record for record in records if record["event"] == "sent")
    weight_bytes = sum(weight.nbytes for block in tiny_task().model.skeletons for weight in block.parameters())
    assert sent["payload_bytes_per_update"] == pytest.approx(2 * 2 * weight_bytes, rel=0.2), "two pushes, two pulls"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("exact nowhere", "nowhere: no such file or directory"),
        ("nowhere exact", "nowhere: no such file or directory"),
        ("exact runs", "runs: no training run"),
        ("exact local --rounds 3", "--rounds cannot be used when comparing existing jobs"),
        ("exact local --target f1=0.5", "the validations of exact report only loss, acc;"),
        ("exact/summary.json --target acc=0.5", "--target needs the metrics of exact/summary.json"),
        ("--run preduce exact", "exact is a directory, but --run needs a command"),
    ],
)
def test_bad_directories_are_refused(jobs, monkeypatch, words, said):
    monkeypatch.chdir(jobs)
    with pytest.raises(UserError, match=said):
        compare.main(words.split())


def trial(label, number=1, **figures):
    return Result(trial=Trial(Variant(label, ()), "", number), figures=RunMetrics(samples_per_s=1.0, **figures))


def test_a_setting_that_changes_between_rounds_is_listed_and_equal_runs_are_named():
    setup = {"layout": "L", "devices": "D", "precision": "float32", "overlap_sync": True}
    results = (
        trial("a", settings={**setup, "blocks_per_stage": "3,2"}),
        trial("a", 2, settings={**setup, "blocks_per_stage": "2,3"}),
        trial("b", settings={**setup, "blocks_per_stage": "3,2", "precision": "bfloat16 mixed"}),
        trial("c", settings={**setup, "blocks_per_stage": "3,2", "precision": "bfloat16 mixed"}),
        trial("old"),
    )
    assert differences(Comparison(results=results)) == [
        "precision: float32 for a; bfloat16 mixed for b, c",
        "b and c have identical heturun settings",
    ]
    assert partition_lines(Comparison(results=results)) == [
        "the runs differ: 3,2 and whole batches for a, b, c; 2,3 and whole batches for a"
    ]
    assert describe_setups(Comparison(results=results))[1:] == [
        "For b and c, layout: L; devices: D; precision: bfloat16 mixed.",
        "The files of old do not record the layout, devices and precision.",
    ]


def test_every_warning_of_a_trial_is_repeated_once(monkeypatch, capsys):
    def warnings(percent):
        logger = get_logger("pipeline.test")
        logger.info("a line")
        logger.warning("the workers run on CPUs")
        for share in (percent, percent + 1):
            logger.warning(f"warning: rank 0 waits {share} % of the time")
        printed = capsys.readouterr()
        return extract_metrics(log=printed.out + printed.err, warmup=1).warnings

    monkeypatch.setenv("HETURUN_TRIAL", "1")
    results = (
        trial("a", warnings=warnings(48)),
        trial("b", warnings=warnings(66)),
        trial("a", 2, warnings=warnings(9)),
    )
    assert warning_lines(Comparison(results=results)) == [
        "all runs: the workers run on CPUs",
        "a: rank 0 waits 48 % of the time",
        "b: rank 0 waits 66 % of the time",
    ]


def test_missing_zero_and_small_values_look_different():
    results = [trial(label, waited=waited) for label, waited in {"a": None, "b": 0.0, "c": 0.003}.items()]
    assert [row["sync wait"] for row in rows_of(markdown(aggregate_results(results)))] == ["n/a", "0.00%", "0.30%"]


@pytest.mark.parametrize(
    ("error", "trials"),
    [
        ("unknown option --lr; did you mean --learning-rate?", 1),
        ("--data D: no such directory; give one", 1),
        ("--team 2 needs --local-sgd; leave it out", 3),
        ("unknown option --wrong", 3),
        ("HetPipe needs a server; give one", 3),
        ("stage 0 needs 9 GB; pass --no-memory-check to start anyway", 3),
    ],
)
def test_a_usage_error_of_the_common_command_ends_the_comparison(error, trials, tmp_path, monkeypatch, no_charts):
    launches = []

    def run_heturun(argv, log, **_):
        launches.append(argv)
        log.write_text(f"{error}\n")
        return 2

    def run(*flags):
        runs = ["--run", "hetpipe", "--run", "local_sgd", "--run", "own: --wrong 1"]
        return compare.main(["-w", "1", "--no-standby", *runs, "--", sys.executable, "train.py", *flags])

    monkeypatch.setattr("heturun.compare.runner.run_heturun", run_heturun)
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    for flags in ([], ["--corrected"]):  # the same --out takes the corrected command
        launches.clear()
        if trials == 1:
            with pytest.raises(UserError, match=error[:12]):
                run(*flags)
        else:
            assert run(*flags) == 1
        assert len(launches) == trials


def test_out_is_expanded_as_the_workers_expand_it(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    compare.main(["-w", "1", "--run", "preduce", "--out=~/results", "--dry-run", "--", sys.executable, "train.py"])
    assert f"--out {tmp_path}/results/trials/N" in capsys.readouterr().out
