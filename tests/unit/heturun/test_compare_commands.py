"""`heturun compare` takes the command of a real run whole, and keeps its trials away from that run's state."""

import shlex
from pathlib import Path

import pytest

from heturun.commands import compare
from heturun.compare.results import Comparison, resume_comparison
from heturun.compare.storage import load_standalone_runs
from heturun.compare.table import aggregate_results
from heturun.compare.target import Target
from heturun.compare.verdicts import caveats
from pipeline.cli import parse_bert, parse_resnet
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from tests.conftest import ROOT
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_in_threads

LAUNCHER = f"-c {ROOT}/config/local.yml --max-restarts 3"
RESNET = f"python3 {ROOT}/train_resnet.py --placement 2x2 --device cpu"
BERT = RESNET.replace("train_resnet", "train_bert")
TRIAL = "out/compare/trials/N"


@pytest.fixture
def trials(tmp_path, monkeypatch, capsys):
    """Returns the settings that the script gets in each trial of a comparison."""
    monkeypatch.chdir(tmp_path)

    def settings(arguments):
        assert compare.main(["--dry-run", *shlex.split(arguments)]) == 0
        found = []
        for words in map(shlex.split, capsys.readouterr().out.splitlines()):
            assert "--max-restarts" in words and "real" not in words
            for word in words:
                if word.startswith("--env="):
                    monkeypatch.setenv(*word.split("=", 2)[1:])
            script, *flags = words[words.index("python3") + 1 :]
            found.append(parse_bert(flags) if script.endswith("bert.py") else parse_resnet(flags))
        return found

    return settings


@pytest.mark.parametrize(
    "command",
    [
        f"{LAUNCHER} -- {RESNET} --preset resnet50-imagenet --pipeline pipedream --preduce",
        f"-- heturun {LAUNCHER} {BERT} --preset bert-wikipedia --pipeline pipedream --preduce",
        f"{LAUNCHER} {BERT} --max-steps=500000 --steps-set-length --extra-in-flight 2 --preduce --overlap-sync "
        "--predict-weights",
        f"{LAUNCHER} {RESNET} --pipeline hetpipe --staleness 2 --out real",
        f"{LAUNCHER} {RESNET} --pipeline 1f1b --microbatches 8 --local-sgd --local-steps 8",
    ],
    ids=["resnet", "pasted", "typed", "hetpipe", "1f1b"],
)
def test_each_trial_has_its_synchroniser_its_length_and_its_own_state(trials, command):
    names = ["allreduce", "preduce", "adpsgd", "local_sgd", "hetpipe", "powersgd"]
    runs = " ".join(f"--run {name}" for name in names) + " --run 'waves: --pipeline hetpipe'"
    found = trials(f"{runs} {command} --data D --checkpoint real --checkpoint-every 30m --resume --export real")
    assert [settings.synchroniser for settings in found] == [*names, "hetpipe"]
    assert found[1].overlap_sync == ("--preduce" in command)
    assert (
        len(
            {
                (settings.extra_in_flight, settings.global_batch, settings.batch_size, settings.learning_rate)
                for settings in found
            }
        )
        == 1
    )
    for settings in found:
        assert (settings.max_steps, settings.resume, settings.data, settings.out) == (120, None, "D", TRIAL)
        assert (settings.checkpoint, settings.export) == (f"{TRIAL}/checkpoint", f"{TRIAL}/model.safetensors")


def test_a_run_replaces_only_what_it_gives_and_a_target_keeps_the_length(trials):
    runs = "--run 'same: ' --run 'other: --pipeline 1f1b --global-batch 512' --target loss=1 --hetero 0"
    flags = "--preduce --extra-in-flight 2 --predict-weights --accumulate 3 --max-steps 900 --hetero 0.1"
    same, other = trials(f"{runs} {LAUNCHER} {RESNET} {flags}")
    assert (same.extra_in_flight, same.accumulate, same.max_steps, same.seed) == (2, 3, 900, 0)
    assert (other.synchroniser, other.pipeline, other.global_batch) == ("preduce", "1f1b", 512)
    assert not float(same.hetero or 0)


def test_a_trial_with_a_target_saves_and_resumes_only_its_own_checkpoints(trials):
    for flags in ("", "--checkpoint real --resume real"):
        (settings,) = trials(f"--run preduce --target acc=75% {LAUNCHER} {RESNET} {flags}")
        assert settings.checkpoint == settings.resume_directory == f"{TRIAL}/checkpoint"


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--target acc=75", "expected 0 to 1, or a percentage such as acc=75%"),
        ("--target acc5=120%", "expected 0 to 1, or a percentage such as acc5="),
        ("--target loss=-1", "loss is never below 0"),
        ("--hetero 0 --hetero slow:pipeline=3,factor=3", "selects nothing in this layout"),
    ],
)
def test_an_impossible_target_or_scenario_is_refused_before_any_trial(trials, flags, said):
    with pytest.raises(UserError, match=said):
        trials(f"--run preduce {flags} {LAUNCHER} {RESNET}")


def test_the_state_of_a_preset_and_of_fits_keywords_is_the_trials_own_too(trials, tmp_path):
    (tmp_path / "mine.yml").write_text("checkpoint: real\nresume: real\ntrace: real\nmax-steps: 9000\npreduce: true\n")
    (of_preset,) = trials(f"--run adpsgd {LAUNCHER} {RESNET} --preset mine.yml")
    of_fit = resolve_options({"checkpoint": "real", "resume": True, "trace": "real"}, ["--out", TRIAL]).settings
    assert (of_preset.synchroniser, of_preset.max_steps) == ("adpsgd", 120)
    for settings in (of_preset, of_fit):
        assert (settings.checkpoint, settings.resume, settings.trace) == (f"{TRIAL}/checkpoint", None, f"{TRIAL}/trace")


def test_the_key_of_a_real_job_is_refused(trials, tmp_path):
    (tmp_path / "job.invite.unfinished").write_text("{}")
    with pytest.raises(UserError, match="would make the comparison resume an unfinished job"):
        trials(f"--run preduce -w 4 --invite {tmp_path}/job.invite {RESNET}")


def test_a_comparison_does_not_continue_with_an_edited_preset():
    stored = Comparison.from_values(Comparison(preset={"--epochs": "9"}).to_values())
    assert resume_comparison(stored, Comparison(preset={"--epochs": "9"}), [], where="d") == stored
    with pytest.raises(UserError, match="a different content of --preset"):
        resume_comparison(stored, Comparison(preset={"--epochs": "8"}), [], where="d")


def test_the_report_says_where_runs_differ_in_global_batch_or_staleness(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    variants = {"a": {}, "b": {"pipeline": "gpipe"}, "c": {"pipeline": "pipedream", "microbatches": 1, "accumulate": 2}}
    for name, options in variants.items():
        train_in_threads(
            tiny_settings(Path(name), max_steps=2, partition="4,4", **options), tiny_task(), stages=2, pipelines=1
        )
    stored = load_standalone_runs([Path(name) for name in variants]).to_values()
    results = Comparison.from_values(stored).results
    assert caveats(aggregate_results(results[:2])) == []
    batch, staleness, advice = caveats(aggregate_results(results))
    assert batch == "The runs differ in global batch: 8 for a, b; 16 for c."
    assert staleness == "The runs differ in staleness: 0 updates for a, b; 1 update for c."
    assert "--target" in advice and caveats(aggregate_results(results, Target.parse("loss=1"))) == [batch, staleness]
