"""`heturun compare --target`: the time, samples and bytes until a validation reaches a value."""

import json
import random
import re
import sys
from itertools import pairwise
from pathlib import Path
from statistics import mean

import pytest

from heturun.commands import compare
from heturun.compare.metrics import RunMetrics, Validation, extract_metrics
from heturun.compare.migrations import migrate_comparison
from heturun.compare.results import Comparison, Outcome, Result, Trial, plan_trials
from heturun.compare.storage import read_comparison, read_run
from heturun.compare.table import aggregate_results
from heturun.compare.variants import Variant
from heturun.compare.verdicts import conclusions
from pipeline.core.target import Target
from pipeline.errors import UserError
from tests.conftest import thorough

# By --kind: the seconds of a step, and each seed's accuracy after 10, 20 and 30 steps of 8 samples.
RUNS = {
    "plain": (1.0, [[0.5, 0.9, 0.95], [0.5, 0.8, 0.9], [0.9, 0.8, 0.91]]),
    "quick": (0.25, [[0.5, 0.9, 0.96], [0.5, 0.8, 0.92], [0.5, 0.9, 0.94]]),
    "lossy": (0.1, [[0.9, 0.9, 0.9], [0.5, 0.6, 0.7], [0.5, 0.6, None]]),
}
SUMMARY = {
    "totals": {"samples_per_s": 8.0, "seconds": 30.0, "bubble": 0.0, "bytes_sent": 0},
    "ranks": [],
    "curve": [[30, 1.0]],
    "validations": [[10, 3.0], [20, 1.5], [30, 1.0]],
}


def window(update, step_s):
    return {"event": "window", "update": update, "step_s": step_s, "samples_per_s": 8 / step_s, "loss": 1.0}


def validation(update, accuracy):
    return {"event": "validation", "epoch": 0, "update": update, "samples": 99, "loss": 30 / update, "acc": accuracy}


@pytest.fixture
def mishaps():
    """The number of a launch -> "signal", the error that ends it after one validation, or the records it loses."""
    return {}


@pytest.fixture
def launches(monkeypatch, tmp_path, mishaps):
    """Replace the jobs by their metrics files; return the flags of each."""
    launches = []

    def run_heturun(argv, log, **_):
        flags = dict(pairwise(argv))
        launches.append(flags)
        mishap = mishaps.get(len(launches), "")
        step_s, accuracies = RUNS[flags["--kind"]]
        events = []
        for update, accuracy in zip((10, 20, 30), accuracies[int(flags["--seed"])], strict=True):
            sent = {"event": "sent", "update": update, "bytes": update * 2e6}
            events += [window(update, step_s), sent, validation(update, accuracy)]
        if isinstance(mishap, slice):
            Path(flags["--out"], "summary.json").write_text(json.dumps(SUMMARY))
            del events[mishap]
            mishap = ""
        if mishap:
            del events[3:]
        Path(flags["--metrics"]).write_text("\n".join(map(json.dumps, events)))
        Path(flags["--checkpoint"]).mkdir(exist_ok=True)
        log.write_text(mishap)
        if mishap == "signal":
            raise SystemExit(143)
        return 2 if mishap else 0

    monkeypatch.setattr("heturun.compare.runner.run_heturun", run_heturun)
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    return launches


def run(*options, flags=()):
    runs = [word for kind in RUNS for word in ("--run", f"{kind}: --kind {kind}")]
    command = [sys.executable, "train.py", *flags]
    return compare.main(["-w", "1", "--rounds", "3", "--out", "out", *runs, *options, "--", *command])


def test_each_variant_gets_its_costs_to_the_target_and_a_miss_shows(launches, capsys):
    assert run("--target", "acc=90%") == 0
    printed = capsys.readouterr().out
    plain, quick, lossy = (line.split(" | ")[1:9] for line in Path("out/table.md").read_text().splitlines()[2:5])
    assert plain == [
        "3 of 3",
        "20.0 (10.0 to 30.0)",
        "10.0 (0.0 to 20.0)",
        "n/a",
        "160 (80 to 240)",
        "40 (20 to 60)",
        "91.00 (90.00 to 95.00)",
        "n/a",
    ]
    assert quick[1:4] == ["5.0 (5.0 to 7.5)", "2.5 (2.5 to 5.0)", "4.00x"]
    assert quick[7] == "+2.0 ± 2.5"  # of 1, 2 and 3 points
    assert lossy[:4] == ["1 of 3", "missed (1.0 to missed)", "missed (0.0 to missed)", "n/a"]
    assert lossy[6:] == ["nan", "n/a"]
    assert "quick reaches acc >= 90 % first, after 5 s; it is missed by lossy in 2 of 3 rounds." in printed
    assert Path("out/target.png").read_bytes().startswith(b"\x89PNG")
    assert not any("--max-steps" in flags for flags in launches)


def test_a_wrong_metric_stops_after_one_run_and_another_target_repeats_none(launches, capsys, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    with pytest.raises(UserError, match="the validations of out/trials/001 report only loss, acc;"):
        run("--target", "accuracy=0.9")
    assert len(launches) == 1
    run("--target", "acc=0.99")
    assert "no variant reaches acc >= 99 %" in capsys.readouterr().out
    run("--target", "eval_loss=1.5")
    assert "lossy reaches loss <= 1.5 first, after 2 s." in capsys.readouterr().out
    assert len(launches) == 9
    assert str(read_comparison(Path("out")).target) == "loss <= 1.5"
    with pytest.raises(UserError, match="contains a comparison with --target"):
        run()


def test_an_interrupted_trial_is_unknown_and_only_the_same_command_continues_it(launches, mishaps, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    Path("train.py").write_text("import recipe")
    Path("recipe.py").touch()
    mishaps.update({2: "signal", 3: "signal"})
    for _ in range(2):
        with pytest.raises(SystemExit):
            run("--target", "acc=90%")
    report = Path("out/table.md").read_text()
    assert report.startswith("This report is partial: 8 unfinished of 9 trials.") and "missed" not in report
    assert "by plain after 20 s; there is no result for quick and lossy" in report
    assert "+0 at 80 samples" in report and report.count("| 3 at 80 |") == 2
    assert list(Path("out/trials").glob("*/checkpoint")) == [Path("out/trials/002/checkpoint")]

    with pytest.raises(UserError, match="a different command"):
        run("--target", "acc=90%", flags=["--epochs", "9"])
    Path("recipe.py").write_text("learning_rate = 2")
    assert run("--target", "acc=90%") == 0
    assert [Path(flags["--out"]).name for flags in launches[:4]] == ["001", "002", "002", "003"]
    report = Path("out/table.md").read_text()
    assert "partial" not in report and "has changed between the trials" in report


def test_undoing_an_edit_returns_to_the_trials_earlier_checkpoints(launches, mishaps, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    mishaps.update(dict.fromkeys((1, 2, 3), "signal"))
    for text in ("", "# a comment", ""):
        Path("train.py").write_text(text)
        with pytest.raises(SystemExit):
            run("--target", "acc=90%")
    assert [Path(flags["--out"]).name for flags in launches] == ["001", "002", "001"]


def test_a_diverged_trial_has_missed_and_a_failed_one_is_continued(launches, mishaps, monkeypatch, capsys):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    mishaps.update({1: "the loss is not finite any more: the training has diverged", 5: "a disk is gone"})
    assert run("--target", "acc=90%") == 1
    plain, quick, _ = (line.split(" | ")[1:3] for line in Path("out/table.md").read_text().splitlines()[4:7])
    assert plain == ["2 of 3", "30 (10 to missed)"]
    assert quick == ["1 of 1, 1 failed, 1 unfinished", "5"]
    assert run("--target", "acc=90%") == 0
    assert [Path(flags["--out"]).name for flags in launches[8:]] == ["005", "009"]


@pytest.mark.parametrize("lost", [slice(3, None), slice(3, 6), slice(1, None)], ids=["end", "middle", "all"])
def test_a_trial_with_a_gap_in_its_metrics_has_not_missed_and_is_run_again(launches, mishaps, lost, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    mishaps[1] = lost  # it reaches the target at its second validation
    assert run("--target", "acc=90%", "--rounds", "1") == 1
    report = Path("out/table.md").read_text()
    assert report.startswith("This report is partial: 1 incompletely recorded of 3 trials.")
    assert "| plain | 1 incompletely recorded | n/a |" in report and "missed" not in report
    assert "there is no result for plain" in report and "plain: some metric records are missing" in report
    assert Path("out/trials/001/checkpoint").exists()

    assert run("--target", "acc=90%", "--rounds", "1") == 0
    assert [Path(flags["--out"]).name for flags in launches[3:]] == ["004"]
    assert "| plain | 1 of 1 | 20 |" in Path("out/table.md").read_text()


def test_a_gap_after_the_target_keeps_the_time_to_it_but_gives_no_final_value(launches, mishaps, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    mishaps[1] = slice(6, None)
    assert run("--target", "acc=90%", "--rounds", "1") == 0
    comparison = read_comparison(Path("out"))
    plain, *_ = aggregate_results(comparison.results, comparison.target)
    assert (plain.to_target.seconds, plain.to_target.final_values, plain.figures.validation) == ({1: 20}, [], None)


def test_missing_epochs_are_a_gap_even_without_a_summary(tmp_path):
    def outcome(epochs):
        records = [{"event": "settings", "epochs": 4}]
        for epoch in epochs:
            at = {"epoch": epoch, "update": 10 * epoch + 10, "trained_s": epoch + 1, "trained_samples": 8 * epoch + 8}
            records += [{"event": "train", **at}, {"event": "validation", "acc": 0.5, **at}]
        (tmp_path / "metrics.jsonl").write_text("\n".join(map(json.dumps, records)))
        result = Result(trial=Trial(Variant("a", ()), "", 1), figures=read_run(tmp_path, warmup=0))
        return result.outcome(Target.parse("acc=90%"))

    assert (outcome([0, 1, 2, 3]), outcome([0, 1, 3])) == (Outcome.MISSED, Outcome.UNRECORDED)


def test_a_stored_result_whose_writer_had_ended_has_not_missed():
    figures = RunMetrics(
        validations=(Validation(1, 8, 0, {"acc": 0.5}, 10, 1),),
        warnings=("JsonLines of this run ends here: No space left on device",),
    )
    stored = Comparison(results=(Result(trial=Trial(Variant("a", ()), "", 1), figures=figures),)).to_values()
    (result,) = migrate_comparison(stored, lambda _: "").results
    assert result.outcome(Target.parse("acc=90%")) is Outcome.UNRECORDED


def test_no_file_or_line_has_the_value_of_env_and_stored_ones_still_continue(launches, mishaps, monkeypatch, capsys):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    token = "hf_madeUpForThisTest"
    options = ("--target", "acc=90%", "--rounds", "1", "--env", f"HF_TOKEN={token}", f"--env=OTHER={token}2")

    def published():
        files = [file.read_text() for file in Path("out").iterdir() if file.is_file()]
        return "".join([*files, *capsys.readouterr()])

    mishaps[2] = f"401 for https://example.invalid/?key={token}"
    assert run(*options, "--dry-run") == 0 and run(*options) == 1
    text = published()
    assert token not in text and "?key=$HF_TOKEN" in text and "--env HF_TOKEN --env=OTHER --" in text

    stored = json.loads(Path("out/results.json").read_text())
    stored["launcher"] = ["-w", "1", *options[4:]]  # as release 0.7.0 has written it
    Path("out/results.json").write_text(json.dumps(stored))
    assert run(*options, "--max-restarts", "20") == 0
    assert token not in published()
    assert [(flags["--env"], flags.get("--max-restarts")) for flags in launches[2:]] == [
        (f"HF_TOKEN={token}", None),
        (f"HF_TOKEN={token}", "20"),
    ]


def verdicts(times, noise, target, comparisons=600):
    """Yield the verdicts of comparisons of three rounds, if the runs take these times on average."""
    generator = random.Random(0)
    trials = plan_trials([Variant(f"run{run}", ()) for run in range(len(times))], [], 3)
    for _ in range(comparisons):
        results = []
        for trial in trials:
            seconds = times[int(trial.variant.label[3:])] * generator.gauss(1, noise)
            validations = (Validation(0.999 * seconds, 1, 0, {"acc": 0.0}), Validation(seconds, 2, 0, {"acc": 1.0}))
            figures = RunMetrics(samples_per_s=1 / seconds, validations=validations)
            results.append(Result(trial=trial, figures=figures))
        (sentence,) = conclusions(aggregate_results(results, target))
        yield sentence


def ranking(**intervals):
    """Return the verdict and the last run's factor, if each round meets the target between these two validations."""
    results = []
    for label, rounds in intervals.items():
        for number, (before_s, met_s) in enumerate(rounds, 1):
            validations = [Validation(before_s, 1, 0, {"acc": 0.0})] if before_s else []
            figures = RunMetrics(validations=(*validations, Validation(met_s, 2, 0, {"acc": 1.0})))
            results.append(Result(trial=Trial(Variant(label, ()), "", number), figures=figures))
    rows = aggregate_results(results, Target.parse("acc=90%"))
    (sentence,) = conclusions(rows)
    return sentence, rows[-1].to_target.times_sooner


@pytest.mark.parametrize(
    ("slow", "factor"),
    [
        ([(0, 20)] * 3, None),  # the first interval begins at 0
        ([(9, 20)] * 3, None),
        ([(11, 20), (9, 20), (9, 20)], None),
        ([(11, 20), (11, 20), (9, 20)], 2),
        ([(11, 20)] * 3, 2),
    ],
)
def test_a_factor_and_a_winner_need_intervals_that_are_apart_in_most_rounds(slow, factor):
    quick = [(5, 10)] * 3
    sentence, times_sooner = ranking(slow=slow, quick=quick)
    assert times_sooner == factor
    assert sentence.startswith("quick reaches acc >= 90 % first") == bool(factor)
    assert ("cannot be ranked" in sentence) == (not factor)
    assert ranking(quick=quick, slow=slow)[1] == (factor and 1 / factor)


def test_runs_that_meet_the_target_at_the_same_rare_validation_are_not_called_equal():
    assert "cannot be ranked" in ranking(a=[(5, 10)] * 3, b=[(5, 10)] * 3)[0]
    assert "equally quickly" in ranking(a=[(9.9, 10)] * 3, b=[(9.9, 10)] * 3)[0]


def share_with_a_winner(times, noise, target):
    return mean(not re.search("equally|cannot be ranked", sentence) for sentence in verdicts(times, noise, target))


@pytest.mark.parametrize("target", [None, Target.parse("acc=90%")], ids=["speed", "target"])
@pytest.mark.parametrize("noise", [0.005, 0.05, 0.2])
def test_of_six_runs_only_the_two_level_ones_are_ever_called_equal(noise, target):
    sentences = list(verdicts([1, 1, 1.3, 1.5, 2, 2.5], noise, target, comparisons=100))
    ties = [re.match(r"(.*?) (reach|are|cannot) ", sentence) for sentence in sentences]
    equal = [tie[1] for tie in ties if tie and "equally" in tie.string]
    assert set(equal) <= {"run0 and run1"}
    if noise == 0.005:
        assert len(equal) >= 90
    if noise == 0.05:
        assert not any(re.search("run[45]", tie[1]) for tie in ties if tie), "twice the time is told from the noise"
        assert sum(tie[1] == "run0 and run1" for tie in ties if tie) >= 50


def test_equal_runs_are_rarely_called_slower():
    sentences = list(verdicts([1] * 6, 0.1, None, comparisons=300))
    assert mean("slower" in sentence for sentence in sentences) <= 0.05


@thorough(except_cases=["2-*"])
@pytest.mark.parametrize("target", [None, Target.parse("acc=90%")], ids=["speed", "target"])
@pytest.mark.parametrize("runs", [2, 5])
def test_equal_runs_rarely_get_a_winner_and_a_real_lead_is_found(runs, target):
    for noise in (0.05, 0.1, 0.2):
        assert share_with_a_winner([1] * runs, noise, target) <= 0.065
    assert share_with_a_winner([1.5] * (runs - 1) + [1], 0.05, target) >= 0.9


@pytest.mark.parametrize("text", ["acc", "0.9", "acc=high", "acc=nan", "acc=0,9"])
def test_a_malformed_target_is_refused(launches, text):
    with pytest.raises(UserError, match="expected METRIC=VALUE"):
        run("--target", text)


def test_the_rounds_count_up_from_a_seed_in_the_command(launches):
    assert run("--target", "acc=0.9", "--rounds", "2", flags=["--seed", "1"]) == 0
    assert [flags["--seed"] for flags in launches] == ["1"] * 3 + ["2"] * 3


def test_a_validation_inside_a_window_is_interpolated_and_a_repeated_one_counts_once():
    events = [window(10, 1.0), validation(15, 0.9), validation(15, 0.7), window(20, 3.0)]
    (measured,) = extract_metrics(events=events, warmup=0).validations
    assert measured[:4] == (25.0, pytest.approx(120), 0.0, {"loss": 2.0, "acc": 0.7})


def test_one_round_states_the_times_to_the_target_without_a_winner(launches, capsys, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    run("--target", "acc=0.95", "--rounds", "1")
    printed = capsys.readouterr().out
    assert "acc >= 95 % was reached by plain after 30 s and by quick after 7.5 s, but not by lossy." in printed
    assert "One round cannot rank the runs" in printed and "first" not in printed


def test_stopped_trials_have_no_final_value_and_cannot_serve_another_target(launches, capsys, monkeypatch):
    monkeypatch.setattr("heturun.compare.storage.draw_charts", lambda *_: {})
    with pytest.raises(UserError, match="--stop-at-target needs a target"):
        run("--stop-at-target")
    run("--target", "acc=90%", "--stop-at-target")
    assert all("--env=HETURUN_TRIAL_TARGET=acc >= 0.9" in flags for flags in launches)
    assert "final value" not in Path("out/table.md").read_text() and "acc (%)" not in capsys.readouterr().out
    with pytest.raises(UserError, match=r"contains trials that stopped at acc >= 0\.9;"):
        run("--target", "acc=95%", "--stop-at-target")
    with pytest.raises(UserError, match="a different choice of --stop-at-target"):
        run("--target", "acc=90%")
