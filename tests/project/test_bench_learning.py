"""The convergence benchmark: its in-process studies, resuming after an interruption, and its tables."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from bench.consensus import agree, regress
from bench.convergence import STUDIES, Result, Run, Study, command_of, in_bytes, in_pairs, report, work
from pipeline.cli import parse_resnet
from pipeline.errors import UserError


def test_choco_reaches_consensus_where_deep_squeeze_stalls() -> None:
    def last(options: str) -> float:
        return agree(parse_resnet(options.split()), replicas=5, numbers=100)[-1]

    compression = "--compressor qsgd:6 --consensus-stepsize 1 --max-steps 30"
    assert last("--sync d_psgd --max-steps 30") < 1e-14
    assert last(f"--sync parallel_choco {compression}") < 1e-10
    assert last(f"--sync deep_squeeze {compression}") > 1e-6


def test_only_methods_that_correct_for_non_iid_data_reach_the_optimum() -> None:
    options = "--epochs 1 --warmup-steps 0 --momentum 0 --lr-schedule constant --learning-rate 0.5 --max-steps 150"
    gaps = {
        sync: regress(parse_resnet([*options.split(), "--sync", sync, *more.split()]), nodes=5)
        for sync, more in {"d_psgd": "", "d2": "", "beer": "--compressor top-k:0.5"}.items()
    }
    assert 1e-4 < gaps["d_psgd"][-1] < gaps["d_psgd"][0] / 100
    assert gaps["d2"][-1] < 1e-7 and gaps["beer"][-1] < 1e-7


def toy(measure: object) -> Study:
    runs = (Run("plain", "--a 1"), Run("other", "--b 2"), Run("short", once=True))
    return Study("A toy", "--common", runs, measure, in_pairs)  # type: ignore[arg-type]


def test_interrupted_benchmark_resumes_without_repeating_runs(tmp_path: Path) -> None:
    made: list[str] = []

    def measure(command: str) -> Result:
        if len(made) == 3:
            made.append("")
            raise KeyboardInterrupt
        made.append(command)
        return {"accuracy": 80.0 + len(made), "loss": 0.5}

    study = toy(measure)
    with pytest.raises(KeyboardInterrupt):
        work([study], tmp_path, 2)
    assert work([study, replace(study, title="The same")], tmp_path, 2)
    wanted = [command_of(study, run, seed) for seed in range(2) for run in study.runs if not (run.once and seed)]
    assert sorted(filter(None, made)) == sorted(wanted), "each once, whichever study asks"
    assert not work([toy(fails)], tmp_path, 3), "what fails is told, and tried again"
    assert "| plain | 83.00 |" in report(study, tmp_path, 3)


def fails(command: str) -> Result:
    raise UserError("no data")


def test_differences_are_between_runs_of_the_same_seed() -> None:
    found = {
        "plain": {0: {"accuracy": 80.0, "loss": 0.5}, 1: {"accuracy": 90.0, "loss": 0.3}},
        "other": {0: {"accuracy": 81.0, "loss": 0.4}, 1: {"accuracy": 91.0, "loss": 0.2}, 2: {"failed": "not finite"}},
        "short": {},
    }
    lines = in_pairs(toy(fails), found).splitlines()
    assert lines[2] == "| plain | 85.00 |  | 0.4000 |  | 2 |"
    assert lines[3] == "| other | 1 of 3 diverged | | | | 3 |"
    assert lines[4] == "| short | not run | | | | 0 |"
    del found["other"][2]
    assert (
        in_pairs(toy(fails), found).splitlines()[3].startswith("| other | 86.00 | +1.00 ± 0.00 | 0.3000 | -0.1000 ± ")
    )


def test_bytes_are_shown_relative_to_the_first_two_runs() -> None:
    sent = {"all-reduce": 2e6, "gossip, fp32": 2.2e6, "CHOCO, sign": 7e4}
    lines = in_bytes(STUDIES["bytes"], {label: {0: {"bytes": count}} for label, count in sent.items()}).splitlines()
    assert lines[-1] == "| CHOCO, sign | 70.0 | 1/28.6 | 1/31.4 |"


def test_all_study_commands_parse() -> None:
    for study in STUDIES.values():
        for run in study.runs:
            parse_resnet(command_of(study, run, 0).rpartition(" -- ")[2].split())
