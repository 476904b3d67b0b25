"""The pure parts of `heturun compare`: variants, trial order, metrics from logs, and the result table."""

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from heturun.compare.metrics import IDLE, RunMetrics, extract_metrics, loss_at
from heturun.compare.results import Comparison, Result, Trial, next_trial, plan_trials, resume_comparison
from heturun.compare.scenarios import scenario_label
from heturun.compare.storage import lock_directory
from heturun.compare.table import aggregate_results, markdown
from heturun.compare.variants import Variant, check_variants, parse_variant
from heturun.compare.verdicts import ONE_ROUND, conclusions
from pipeline.core.all_reduce_codecs import describe_codec, describe_exact_limit
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile
from pipeline.placement import Place
from pipeline.train import startup
from pipeline.train.run import warn_if_slowdown_unused
from tests.helpers.log_capture import logged_lines

A = Variant("a", ())
B = Variant("b", ("--sync", "preduce"))
SLOW = "slow:pipeline=1,factor=5"


# --- variants


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("allreduce", "--sync allreduce"),
        ("preduce:overlap-sync", "--sync preduce --overlap-sync"),
        ("hetpipe:staleness=1,wave=2", "--sync hetpipe --staleness 1 --wave 2"),
        ("choco:comm-op=sign", "--sync parallel_choco --comm-op sign"),
        ("ef-sgd:compressor=top-k:0.01", "--sync ef_sgd --compressor top-k:0.01"),
        ("adpsgd:partition=4,4,adam-betas=0.9,0.99", "--sync adpsgd --partition 4,4 --adam-betas 0.9,0.99"),
    ],
)
def test_variant_is_a_synchroniser_with_options(text: str, options: str) -> None:
    assert parse_variant(text) == Variant(text, tuple(options.split()))


def test_any_flags_may_have_a_label() -> None:
    assert parse_variant("big steps: --local-sgd --data 'my data'") == Variant(
        "big steps", ("--local-sgd", "--data", "my data")
    )
    assert parse_variant("as it is: ") == Variant("as it is", ())


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("preduse", "did you mean preduce"),
        ("ring.py", "local_sgd, hetpipe, ef_sgd, .* or write FILE.py:NAME or 'LABEL: --any --flags'"),
        ("a: --data 'my", "No closing quotation"),
    ],
)
def test_invalid_variant_is_rejected(text: str, said: str) -> None:
    with pytest.raises(UserError, match=said) as refused:
        parse_variant(text)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize(
    ("runs", "heteros", "said"),
    [
        (["x: --hetero 0.1"], ["0"], "--hetero in --run x: scenario 0 sets it too"),
        (["x: --metrics=m.jsonl"], [], "--metrics in --run x: heturun compare sets it"),
        (["allreduce:max-steps=9"], [], "put --warmup and --steps before --"),
        (["allreduce", "allreduce"], [], "given twice"),
    ],
)
def test_option_given_in_two_places_is_rejected(runs: list[str], heteros: list[str], said: str) -> None:
    with pytest.raises(UserError) as refused:
        check_variants([parse_variant(run) for run in runs], heteros)
    assert said in str(refused.value) and "\n" not in str(refused.value)


# --- trial order


def describe(trials: Sequence[Trial]) -> str:
    return " ".join(f"{trial.variant.label}{trial.scenario}{trial.round}" for trial in trials)


def test_variants_alternate_within_each_round() -> None:
    assert describe(plan_trials([A, B], ["-", "+"], 2)) == "a-1 b-1 a+1 b+1 a-2 b-2 a+2 b+2"
    assert describe(plan_trials([A, B], [], 1)) == "a1 b1"


def result(trial: Trial, speed: float = 1.0, *, why: str = "", **figures: Any) -> Result:
    return Result(trial=trial, figures=RunMetrics() if why else RunMetrics(samples_per_s=speed, **figures), why=why)


def run_trials(trials: Sequence[Trial], comparison: Comparison, failing: str = "") -> tuple[str, Comparison]:
    """Run all pending trials with fake results; return their order and the updated comparison."""
    failed: list[Trial] = []
    tried: list[Trial] = []
    while (trial := next_trial(trials, comparison, failed)) is not None:
        fails = trial.variant.label == failing
        comparison = comparison.with_result(result(trial, why="no" if fails else ""))
        failed += [trial] if fails else []
        tried.append(trial)
    return describe(tried), comparison


def test_comparison_resumes_and_accepts_more_variants_and_rounds() -> None:
    first, done = run_trials(plan_trials([A, B], ["-"], 2), Comparison())
    assert first == "a-1 b-1 a-2 b-2"
    assert run_trials(plan_trials([A, B], ["-"], 2), done)[0] == ""
    assert run_trials(plan_trials([A, Variant("c", ()), B], ["-"], 3), done)[0] == "c-1 c-2 a-3 c-3 b-3"


def test_output_directory_is_locked(tmp_path: Path) -> None:
    with lock_directory(tmp_path / "out"), pytest.raises(UserError, match="another heturun compare is writing to it"):
        lock_directory(tmp_path / "out").__enter__()
    with lock_directory(tmp_path / "out"):
        pass


@pytest.mark.parametrize("words", [("--launcher", "threads"), ("--launcher=threads",)])
def test_threads_launcher_is_detected_in_both_spellings(words: tuple[str, ...]) -> None:
    assert Comparison(launcher=("-w", "4", *words)).as_threads
    assert not Comparison(launcher=("-w", "4")).as_threads


def test_failed_variant_is_retried_only_on_the_next_invocation() -> None:
    trials = plan_trials([A, B], ["-", "+"], 2)
    tried, done = run_trials(trials, Comparison(), failing="a")
    assert tried == "a-1 b-1 a+1 b+1 b-2 b+2"
    assert [each.why for each in done.results if each.trial.variant == A] == ["no", "no"]
    assert run_trials(trials, done)[0] == "a-1 a+1 a-2 a+2"
    assert aggregate_results(run_trials(trials, done)[1].results)[0].label == "a", "it keeps its place"


def test_comparison_round_trips_through_json() -> None:
    done = Comparison(command=("x", "--y"), launcher=("-w", "4"), warmup=3, steps=9).with_result(
        result(Trial(B, SLOW, 2), curve=((0.5, 2.0), (1.0, 1.5)))
    )
    assert Comparison.from_values(json.loads(json.dumps(done.to_values()))) == done


def test_resume_rejects_a_different_comparison() -> None:
    begun = Comparison(command=("x",), warmup=3, steps=9).with_result(result(Trial(B, "", 1)))
    assert resume_comparison(begun, Comparison(command=("x",), warmup=3, steps=9), [A, B], where="d") == begun
    with pytest.raises(UserError, match="--out d contains a comparison with a different --steps"):
        resume_comparison(begun, Comparison(command=("x",), warmup=3, steps=10), [A, B], where="d")
    with pytest.raises(UserError, match="--run b: d has a run of this name with other options"):
        resume_comparison(begun, Comparison(command=("x",), warmup=3, steps=9), [Variant("b", ())], where="d")


@pytest.mark.parametrize(
    ("launcher", "changed"),
    [
        ("--max-restarts 20 --env=A=1 -w 4 --grace=90 -i key --no-standby", ""),
        ("-w 4 --env A", ""),
        ("-w 2 --env A=1 --max-restarts 20", "-w"),
        ("-w 4 --env A=1 --replan", "--replan"),
        ("-w 4 --env A=2", "--env A"),
        ("-w 4 --env A=1 --env B", "--env B"),
        ("-w 4", "--env A"),
    ],
)
def test_only_options_that_change_no_measurement_may_change(launcher: str, changed: str) -> None:
    begun = Comparison(launcher=("-w", "4", "--env", "A=1", "--timeout", "9")).with_result(result(Trial(B, "", 1)))
    stored = Comparison.from_values(begun.to_values())
    requested = Comparison(launcher=tuple(launcher.split()))
    if changed:
        with pytest.raises(UserError, match=rf"different launcher options \({changed}\);"):
            resume_comparison(stored, requested, [B], where="d")
    else:
        assert resume_comparison(stored, requested, [B], where="d") == replace(begun, launcher=requested.launcher)


@pytest.mark.parametrize("hetero", ["spot:scale=60", "0.1+away:stays=9,lasts=9"])
def test_restarts_are_a_part_of_the_measurement_where_a_scenario_kills_pipelines(hetero: str) -> None:
    begun = Comparison().with_result(result(Trial(B, hetero, 1)))
    with pytest.raises(
        UserError, match=r"depend on --max-restarts, --no-standby, because the scenario .* kills pipelines;"
    ):
        resume_comparison(begun, Comparison(launcher=("--max-restarts", "9", "--no-standby")), [B], where="d")


def test_a_runs_replan_goes_to_the_launcher_also_with_a_script_that_calls_fit(tmp_path: Path) -> None:
    script = tmp_path / "my.py"
    script.write_text("import heturun\nheturun.fit(model, data)\n")
    variant = parse_variant("moves: --pipeline dp --replan --replan-after 9")
    said = " ".join(Comparison(command=("python3", str(script))).argv(Trial(variant, "", 1), "d"))
    assert " --replan --replan-after 9 --env HETURUN_ADDED_ARGS=--pipeline dp --out d " in said


def test_trial_command_writes_all_outputs_to_one_directory() -> None:
    asked = Comparison(command=("python3", "t.py"), launcher=("-w", "4"), warmup=20, steps=80)
    said = " ".join(asked.argv(Trial(B, SLOW, 1), "d"))
    assert said == (
        f"run -w 4 --env=HETURUN_TRIAL=1 -- python3 t.py --sync preduce --hetero {SLOW} --max-steps 100 "
        "--disp-batches 4 --out d --runs d/tensorboard --metrics d/metrics.jsonl"
    )
    assert "--hetero" not in asked.argv(Trial(B, "0", 1), "d")


def test_run_that_ended_before_its_slowdown_began_is_flagged(tmp_path: Path) -> None:
    """The comparison finds the trainer's warning in the log, stores it, and shows it in its conclusions."""
    places = [Place(pipeline, 0, "w0") for pipeline in range(2)]
    with logged_lines() as said:
        for lasted_s in (9.0, 11.0):
            late = read_profile("bad_worker:scale=60").on(places, seed=0)
            warn_if_slowdown_unused(late, places, lasted_s, "--hetero bad_worker:scale=60")
        (idle,) = IDLE.findall(f"[w0/0/0] {said[0]}\n[w0/0/0] Summary\n")
        assert said == [idle]
        kept = (
            Comparison()
            .with_result(result(Trial(A, SLOW, 1)))
            .with_result(replace(result(Trial(B, SLOW, 1)), idle=idle))
        )
        assert Comparison.from_values(json.loads(json.dumps(kept.to_values()))) == kept
        assert conclusions(aggregate_results(kept.results))[-1] == f"b: {idle}."


# --- metrics from logs


def window(update: int, *, seconds: float, steps: int, samples: float, loss: float | None = 1.0) -> dict[str, Any]:
    """Build a --metrics record for a window of `steps` updates."""
    speeds = {"samples_per_s": samples / seconds, "step_s": seconds / steps}
    return {"event": "window", "update": update, "loss": loss, **speeds}


WINDOWS = [
    window(10, seconds=50.0, steps=10, samples=80, loss=3.0),  # compiling
    window(20, seconds=2.0, steps=10, samples=80, loss=2.0),
    window(30, seconds=6.0, steps=10, samples=80, loss=None),
]


def test_the_speed_is_that_of_all_windows_after_the_warm_up() -> None:
    figures = extract_metrics(events=WINDOWS, warmup=10)
    assert figures.samples_per_s == pytest.approx(160 / 8)
    assert figures.step_s == pytest.approx(8 / 20)
    assert extract_metrics(events=WINDOWS, warmup=0).samples_per_s == pytest.approx(240 / 58)
    assert extract_metrics(events=WINDOWS, warmup=30).samples_per_s is None
    steady = [{"event": "window", "update": update, "step_s": 1.0, "samples_per_s": 8.0} for update in range(1, 12)]
    draining = {"event": "window", "update": 12, "step_s": 8.0, "samples_per_s": 1.0}
    assert extract_metrics(events=[*steady, draining], warmup=2).samples_per_s == 8.0


def test_updates_repeated_after_a_resume_count_once() -> None:
    """A resumed run writes the same updates again, into the same file."""
    again = [window(update, seconds=2.0, steps=20, samples=80) for update in (20, 40, 60, 80, 100, 80, 100, 120)]
    assert extract_metrics(events=again, warmup=0).step_s == pytest.approx(0.1)


def test_windows_of_one_update_in_a_file_without_totals_all_count() -> None:
    """A fast pipeline logs several times per update of the job."""
    windows = [window(update, seconds=2.0, steps=1, samples=80) for update in (1, 1, 2, 2, 2)]
    figures = extract_metrics(events=windows, warmup=0)
    assert (figures.trained_s, figures.trained_samples) == (10.0, 400.0)
    resumed = [*windows, {"event": "settings", "batches": 8}, window(2, seconds=3.0, steps=1, samples=160)]
    assert extract_metrics(events=resumed, warmup=0).trained_s == 7.0


def record(event: str, update: int, seconds: float, **more: Any) -> dict[str, Any]:
    """Build a record with totals, and with rates that must not be read."""
    totals = {"trained_s": seconds, "trained_samples": 8 * update}
    return {"event": event, "update": update, "loss": 1.0, "step_s": 99, "samples_per_s": 99, **totals, **more}


def test_totals_are_read_and_training_that_a_restart_repeats_is_named() -> None:
    first = [record("settings", 0, 0), record("window", 10, 5), record("validation", 10, 5), record("window", 20, 9)]
    second = [record("settings", 10, 5), record("window", 20, 7), record("train", 21, 8)]
    figures = extract_metrics(events=[*first, *second], summary=SUMMARY, warmup=10)
    assert (figures.trained_s, figures.trained_samples, figures.samples_per_s, figures.step_s) == (8, 168, 40, 0.2)
    assert [seconds for seconds, _ in figures.curve] == [5, 7] and figures.validations[0][:2] == (5, 80)
    assert figures.sent_bytes is None, "the summary has only the second attempt's"
    (warning,) = figures.warnings
    assert "started 2 times" in warning and "exclude 4.0 s" in warning


@pytest.mark.parametrize(("sync", "lost", "warns"), [("d_psgd", 1, True), ("d_psgd", 0, False), ("preduce", 1, False)])
def test_totals_that_include_a_skipped_share_are_flagged(sync: str, lost: int, warns: bool) -> None:
    events = [record("settings", 0, 0, sync=sync), record("window", 10, 5), record("train", 10, 5, lost=lost)]
    assert ["overstated" in warning for warning in extract_metrics(events=events, warmup=0).warnings] == [True] * warns


def test_bytes_between_two_sync_points_follow_the_steps_and_not_the_time() -> None:
    windows = [record("window", 10, 9), record("window", 20, 10)]
    events = [*windows, record("sent", 20, 10, bytes=600), record("window", 30, 11)]
    assert extract_metrics(events=events, warmup=0).traffic_curve == ((300, 1.0), (600, 1.0))


def test_a_job_that_resumes_in_the_out_directory_of_another_gets_none_of_its_records() -> None:
    other = [record("settings", 0, 0, checkpoint="runs/a"), record("window", 10, 1)]
    for checkpoint, curve in (("runs/b", [7]), ("/home/runs/a", [1, 7])):
        own = [record("settings", 10, 5, checkpoint=checkpoint, resume=""), record("window", 20, 7)]
        assert [seconds for seconds, _ in extract_metrics(events=[*other, *own], warmup=0).curve] == curve


def test_loss_curve_uses_cumulative_training_time() -> None:
    curve = extract_metrics(events=WINDOWS, warmup=10).curve
    assert [at for at, _ in curve] == pytest.approx([50, 52, 58]) and [loss for _, loss in curve][:2] == [3.0, 2.0]
    assert math.isnan(curve[-1][1])


def test_losses_are_weighted_by_their_samples() -> None:
    samples_and_losses = [(160, 1.0)] * 38 + [(80, 4.0), (160, 1.0), (2, 82.0)]
    events = [
        record("window", number, number, samples=samples, loss=loss)
        for number, (samples, loss) in enumerate(samples_and_losses, start=1)
    ]
    figures = RunMetrics.from_values(json.loads(json.dumps(vars(extract_metrics(events=events, warmup=0)))))
    assert figures.curve[-2:] == ((39, 4.0), (41, 2.0))
    assert loss_at(figures.curve, 41, figures.curve_samples) == pytest.approx((320 + 320 + 160 + 164) / 562)


def test_a_plugin_needs_no_label_and_the_options_after_it_are_flags() -> None:
    assert parse_variant("a/mine.py:HalfWay").options == ("--sync", "a/mine.py:HalfWay")
    assert parse_variant("mine.py:Ring:accumulate=2").options == ("--sync", "mine.py:Ring", "--accumulate", "2")
    assert parse_variant("a: --sync mine.py:Ring:alpha=0.3").options == ("--sync", "mine.py:Ring:alpha=0.3")


def test_emulated_computing_has_no_loss() -> None:
    events = [{"event": "settings", "emulate": "2,3"}, *WINDOWS]
    assert extract_metrics(events=events, warmup=10).curve == ()
    assert extract_metrics(events=events, summary=SUMMARY, warmup=10).curve == ()


SUMMARY = {
    "totals": {"samples_per_s": 5.0, "seconds": 20.0, "bubble": 0.25, "bytes_sent": 4e6},
    "ranks": [
        {"seconds": 20.0, "peak_bytes": 1.5e9, "mixing": {"replicas_s": 2.0, "groups_of_1": 1, "groups_of_4": 2}},
        {"seconds": 20.0, "peak_bytes": 0.5e9, "mixing": {"replicas_s": 4.0, "groups_of_4": 2}},
    ],
    "curve": [[1, 4.0], [2, 3.0]],
    "validations": [[2, 2.5]],
}


def test_summary_metrics_aggregate_all_ranks() -> None:
    figures = extract_metrics(summary=SUMMARY, warmup=1)
    assert (figures.bubble, figures.sent_bytes, figures.peak_bytes) == (0.25, 4e6, 2e9)
    assert extract_metrics(summary=SUMMARY, warmup=1, peaks=max).peak_bytes == 1.5e9, "threads share one memory"
    assert figures.waited == pytest.approx(0.15) and figures.group == pytest.approx(17 / 5)
    assert figures.curve == ((10.0, 4.0), (20.0, 3.0)) and figures.validation == 2.5


def test_metrics_file_takes_precedence_over_the_summary() -> None:
    both = extract_metrics(summary=SUMMARY, events=WINDOWS, warmup=10)
    assert both.samples_per_s == pytest.approx(20.0) and both.bubble == 0.25 and len(both.curve) == 3


def test_metrics_can_be_parsed_from_a_plain_log() -> None:
    log = """
[w1/1/0] Epoch[0] Batch [20]\tSpeed: 1.00 samples/sec\taccuracy=0.1
[w1/1/0] Epoch[0] Batch [40]\tSpeed: 60.00 samples/sec\taccuracy=0.2
[w1/1/0] Epoch[0] Batch [60]\tSpeed: 30.00 samples/sec\taccuracy=0.3
[w1/1/0] 0 TRAIN loss 2.5000 acc 0.1000 lr 1.00e-02, time 10.5000
[w1/1/0] 0 EVAL  loss 2.0000 acc 0.3000
[w1/1/0] 1 TRAIN loss 1.5000 acc 0.2000 lr 1.00e-02, time 9.5000
"""
    figures = extract_metrics(log=log, warmup=1)
    assert figures.samples_per_s == pytest.approx(40.0), "as many samples at 60 as at 30 per second"
    assert figures.curve == ((10.5, 2.5), (20.0, 1.5)) and figures.validation == 2.0
    assert extract_metrics(log="nothing of interest", warmup=1) == RunMetrics()


# --- the result table


def test_the_loss_at_a_time_is_the_mean_of_the_last_tenth_until_then() -> None:
    curve = [(10 * step, float(100 - step)) for step in range(1, 101)]
    assert loss_at(curve, 1000) == pytest.approx(sum(range(10)) / 10)
    assert loss_at(curve, 500) == pytest.approx(52)
    assert loss_at(curve, 15) == 99.0 and loss_at(curve, 5) is None


def line(variant: Variant, number: int, speed: float, seconds: float, loss: float) -> Result:
    """Build a result whose loss falls linearly from 10 to `loss`."""
    curve = tuple((seconds * step / 100, 10 + (loss - 10) * step / 100) for step in range(1, 101))
    return result(Trial(variant, SLOW, number), speed, curve=curve)


def test_speed_up_is_the_median_of_per_round_ratios() -> None:
    """The machine was ten times slower in the second round, for both."""
    runs = [line(A, 1, 100, 9, 1), line(B, 1, 200, 9, 1), line(A, 2, 10, 9, 1), line(B, 2, 20, 9, 1)]
    first, second = aggregate_results(runs)
    assert (first.speed_up, second.speed_up) == (1.0, 2.0)
    assert second.figures.samples_per_s == 110 and second.speeds == (200, 20)


def test_equal_time_loss_is_taken_when_the_fastest_run_ends() -> None:
    rounds = [(line(A, number, 100, 50, 0.0), line(B, number, 500, 10, 1.0)) for number in (1, 2)]
    slow, quick = aggregate_results([*rounds[0], *rounds[1]])
    assert slow.loss is not None and slow.loss < 1 and slow.equal_loss == pytest.approx(8.1, abs=0.2)
    assert quick.loss == quick.equal_loss, "it was the first to be through"
    assert conclusions([slow, quick]) == [
        "Pipeline 1 is 5 times slower: b trains 5.00x as fast as a; b has the lowest loss at equal time."
    ]


def test_one_round_supports_no_claim_however_large_the_lead() -> None:
    for curve_of in (line, lambda variant, number, speed, *_: result(Trial(variant, SLOW, number), speed)):
        runs = [curve_of(A, 1, 100, 50, 9.0), curve_of(B, 1, 900, 10, 1.0)]
        assert conclusions(aggregate_results(runs)) == [ONE_ROUND]
        assert conclusions(aggregate_results([*runs, curve_of(A, 2, 100, 50, 9.0)])) == [ONE_ROUND]


def test_no_winner_is_named_within_the_noise() -> None:
    def noisy(variant: Variant, number: int, speed: float, loss: float) -> Result:
        curve = tuple((float(step), loss + 0.1 * (-1) ** step) for step in range(1, 101))
        return result(Trial(variant, "", number), speed, curve=curve)

    def said(*results: Result) -> str:
        return conclusions(aggregate_results(results))[0]

    tie = "a and b cannot be ranked by speed; no run's loss at equal time is clearly the lowest."
    assert said(noisy(A, 1, 100, 2.30), noisy(B, 1, 110, 2.33), noisy(A, 2, 100, 2.30), noisy(B, 2, 120, 2.33)) == tie
    steady = [
        noisy(variant, number, *values) for number in (1, 2, 3) for variant, values in ((A, (100, 2)), (B, (110, 3)))
    ]
    assert said(*steady) == "b trains 1.10x as fast as a; a has the lowest loss at equal time."
    assert said(*steady, noisy(A, 4, 100, 3), noisy(B, 4, 90, 2)) == tie


def test_runs_are_equal_only_if_their_ratio_is_known_closely() -> None:
    def said(**speeds: Sequence[float]) -> str:
        results = []
        for label, of_rounds in speeds.items():
            results += [result(Trial(Variant(label, ()), "", at), speed) for at, speed in enumerate(of_rounds, 1)]
        return conclusions(aggregate_results(results))[0]

    assert said(a=(100, 50, 100), b=(101, 50, 100)) == "a and b are equally fast, to within 5 %."
    assert said(a=(100, 50, 100), b=(110, 50, 90)) == "a and b cannot be ranked by speed."
    assert said(a=(100, 100), b=(150, 250)) == "a and b cannot be ranked by speed."
    assert said(a=(51, 49, 50), b=(100, 104, 98), c=(103, 101, 99)) == (
        "b and c cannot be ranked by speed, and have up to 2.02x the speed of a; a is slower than c."
    )


def test_a_run_that_failed_is_a_row_that_says_why() -> None:
    text = markdown(
        aggregate_results([result(Trial(A, "0", 1), 12.345), result(Trial(B, "0", 1), why="status 2: a|b")])
    )
    assert text == (
        "| run | scenario | samples/s | speed-up | failed |\n"
        "| --- | --- | ---: | ---: | --- |\n"
        "| a | no stragglers | 12.3 | 1.00x |  |\n"
        "| b | no stragglers | n/a | n/a | status 2: a\\|b |"
    )


SCENARIOS = {
    "": "",
    "0": "no stragglers",
    "0.0": "no stragglers",
    "0.1": "stalls of 0.1 s before 10 % of the passes",
    "slow:stage=0,pipeline=last,factor=3,start=9": "stage 0 of the last pipeline is 3 times slower after 9 s",
    "window:host=w1,factor=3,start=30,stop=90": "host w1 is 3 times slower from second 30 to 90",
    "link:between=replicas,bandwidth=5MB": "no stragglers; 40 Mbit/s between replicas",
    "turns:factor=3,lasts=2+link:stage=0,bandwidth=1e+9bit": (
        "each pipeline in turn is 3 times slower for 2 s; 1 Gbit/s between stages at stage 0"
    ),
    "flap:bandwidth=1Gbit,every=60,probability=0.5,lasts=5-9,factor=4": (
        "no stragglers; 1 Gbit/s between stages, 4 times slower for 5 to 9 s of every 60 s, with a probability of 50 %"
    ),
    "collect:every=75,seconds=0.1-0.3": "a pause of 0.1 to 0.3 s about every 75 micro-batches",
    "lengths:spread=0.2": "micro-batches vary in length, with a spread of 0.2",
    "away:stays=90,lasts=5": "a pipeline is killed after about 90 s, down for 5 s",
    "gc:scale=60": "Python garbage-collection pauses (preset gc:scale=60)",
    "mine.yml+trace:speeds.csv": "the slowdowns defined in mine.yml; the speeds recorded in speeds.csv",
    "slow:factr=2": "--hetero slow:factr=2",
}


def test_every_kind_of_scenario_is_put_into_words() -> None:
    assert {hetero: scenario_label(hetero) for hetero in SCENARIOS} == SCENARIOS


def test_each_start_up_line_on_a_compressor_that_does_nothing_marks_the_run() -> None:
    def mark(line: str) -> str:
        return extract_metrics(log=f"[w0/0/0] {line}\n", warmup=0).uncompressed

    idle = [describe_codec("int8", [1, 1], nccl=False), describe_exact_limit(8, [8], codec="bf16", sent="weights")]
    assert list(map(mark, idle)) == ["nothing was compressed"] * 2
    assert mark(describe_codec("int8", [1, 2], nccl=False)) == mark(describe_exact_limit(8, [8, 9])) == ""
    edges = [(0, 1, "A")]
    assert mark(startup._describe("int8", "aa", edges, splits_a_pipeline=False)) == "no activation was compressed"
    assert mark(startup._describe("int8", "aa", edges, splits_a_pipeline=True)) == ""
    assert mark(startup._describe("int8", "ab", edges, splits_a_pipeline=True)) == ""
    both = RunMetrics(warnings=idle[:1], settings={"activation_compression": "int8"})
    assert both.uncompressed == "no gradient or weight was compressed"


def test_rounds_show_their_range() -> None:
    runs = [result(Trial(A, "", number), speed) for number, speed in enumerate((10, 12, 1234), 1)]
    assert markdown(aggregate_results(runs)).splitlines()[-1] == "| a | 12 (10 to 1,234) | 1.00x |"
