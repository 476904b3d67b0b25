"""One rule decides between presets, keywords, HETURUN_ARGS, flags and trials; switches turn off; paths expand."""

import shlex
from pathlib import Path

import pytest

from heturun.commands.run import planned
from heturun.launch.script_options import ScriptOptions, script_flags
from pipeline.analysis.scaling import with_sync
from pipeline.analysis.simulate import settings_of
from pipeline.analysis.trial_flags import command_for_trial
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.options.flags import as_typed, option
from pipeline.core.training_script import find_training_script
from pipeline.errors import UserError
from pipeline.frontend.job import _check_started_for
from pipeline.frontend.options import resolve_options
from pipeline.preset_defaults import with_choice
from pipeline.settings import FLAGS
from tests.conftest import ROOT

SCRIPT = str(ROOT / "train_resnet.py")


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("SCRATCH", str(tmp_path / "fast"))
    monkeypatch.delenv("UNSET", raising=False)


def words_of(options):
    return [
        as_typed(name, value) if isinstance(value, bool) else f"{option(name)}={value}"
        for name, value in options.items()
    ]


def over_preset(options, flags, parse=parse_resnet):
    Path("own.yml").write_text("".join(f"{name}: {value}\n" for name, value in options.items()))
    return parse(["--preset", "own.yml", *flags])


def over_keywords(options, flags):
    return resolve_options(options, flags).settings


def over_variable(options, flags):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HETURUN_ARGS", shlex.join(words_of(options)))
        return parse_resnet(flags)


def in_a_trial(options, flags):
    return parse_resnet([*command_for_trial(words_of(options), flags, directory="trial", own_flags=()), *flags])


def as_the_planner_reads_keywords(options, flags):
    keywords = ", ".join(f"{name}={value!r}" for name, value in options.items())
    Path("my.py").write_text(f"import heturun\nheturun.fit(model, rows, {keywords})\n")
    command = ["python3", "my.py", *flags]
    script = find_training_script(command, Path())
    return settings_of(script, script_flags(script, command))


SOURCES = [over_preset, over_keywords, over_variable, in_a_trial, as_the_planner_reads_keywords]
OVERLAPPED = {"preduce": True, "overlap_sync": True}


@pytest.mark.parametrize(
    ("options", "flags", "expected"),
    [
        (OVERLAPPED, "--sync allreduce", {"synchroniser": "allreduce", "overlap_sync": False}),
        (OVERLAPPED, "--pipeline hetpipe", {"synchroniser": "hetpipe", "overlap_sync": True}),
        (OVERLAPPED, "--no-overlap-sync", {"synchroniser": "preduce", "overlap_sync": False}),
        (OVERLAPPED, "--no-preduce", {"synchroniser": "allreduce", "overlap_sync": False}),
        ({"sync": "preduce"}, "--no-preduce", {"synchroniser": "allreduce"}),
        ({"sync": "adpsgd"}, "--no-preduce", {"synchroniser": "adpsgd"}),
        ({"pipeline": "hetpipe", "staleness": 2}, "--preduce", {"synchroniser": "preduce", "staleness": None}),
        ({"pipeline": "hetpipe", "staleness": 2}, "--pipeline 1f1b", {"synchroniser": "allreduce", "staleness": None}),
        ({"pipeline": "pipedream", "extra_in_flight": 2}, "--pipeline 1f1b", {"extra_in_flight": 0}),
        ({"pipeline": "pipedream", "predict_weights": True}, "--sync dist_sync", {"predict_weights": False}),
        ({"pipeline": "pipedream", "in_flight": 9}, "--extra-in-flight 1", {"in_flight": None, "extra_in_flight": 1}),
        ({"pipeline": "1f1b", "microbatches": 8}, "--pipeline pipedream", {"microbatches": None}),
        ({"pipeline": "1f1b", "compile": True}, "--pipeline zb-h1", {"compile": False}),
        ({"eval_steps": 5}, "--validate-every 2", {"eval_steps": None, "validate_every": 2}),
        ({"validate_every": 0}, "--eval-steps 2", {"eval_steps": 2, "validate_every": 1}),
        ({"accumulate": 3}, "--global-batch 512", {"accumulate": 1, "global_batch": 512}),
        ({"warmup_epochs": 3}, "--warmup-steps 5", {"warmup_epochs": None}),
        ({"max_steps": 9, "steps_set_length": True}, "--epochs 2", {"max_steps": None, "steps_set_length": False}),
        ({"max_steps": 9}, "--epochs 2", {"max_steps": 9}),
        ({"lr_schedule": "step", "lr_factor": 0.5}, "--lr-schedule cosine", {"lr_factor": None}),
        ({"optimizer": "sgd", "nesterov": True}, "--optimizer adamw", {"nesterov": False}),
        ({"local_sgd": True, "outer": "slowmo", "outer_momentum": 0.5}, "--preduce", {"outer_momentum": None}),
        ({"checkpoint": "c", "resume": "c"}, "--no-resume", {"resume": None}),
        ({"no_plots": True}, "--plots", {"no_plots": False}),
    ],
)
def test_a_flag_displaces_the_same_options_of_every_source(options, flags, expected):
    for source in SOURCES:
        settings = source(options, flags.split())
        assert {name: getattr(settings, name) for name in expected} == expected, source.__name__


@pytest.mark.parametrize(
    ("keywords", "flags", "message"),
    [
        ({"adpsgd": True}, "--overlap-sync", "--overlap-sync needs --preduce"),
        ({"pipeline": "1f1b"}, "--extra-in-flight 2", "fixed number of batches in flight"),
        ({"overlap_sync": True}, "--epochs 2", "--overlap-sync needs --preduce"),
        ({"adpsgd": True, "overlap_sync": True}, "", "--overlap-sync needs --preduce"),
    ],
)
def test_a_conflict_that_no_later_flag_has_caused_is_refused(keywords, flags, message):
    with pytest.raises(UserError, match=message):
        resolve_options(keywords, flags.split())


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("sync", ["preduce", "allreduce", "adpsgd"])
def test_every_source_can_choose_blocking_rounds_under_every_synchroniser(source, sync):
    assert not source({"sync": sync}, []).is_chosen("overlap_sync")
    assert source({"sync": sync}, ["--no-overlap-sync"]).is_chosen("overlap_sync")
    assert source({"sync": sync, "overlap_sync": False}, []).is_chosen("overlap_sync")


def test_a_typed_default_counts_as_typed_and_a_presets_value_does_not():
    settings = over_preset({"epochs": 3, "seed": 4}, ["--seed", "0", "--no-compile"])
    assert (settings.typed, settings.from_preset) == (("compile", "preset", "seed"), ("epochs",))


def test_a_displaced_keyword_gets_a_line_and_does_not_contradict_the_launcher():
    options = resolve_options({**OVERLAPPED, "min_replicas": 2}, ["--sync", "allreduce"])
    assert [note.split()[1] for note in options.notes] == ["--preduce:", "--min-replicas", "--overlap-sync:"]
    _check_started_for(options, {"sync": "allreduce", "server_replicas": 1, "min_replicas": 1})
    with pytest.raises(UserError, match="argv= selects --sync allreduce"):
        _check_started_for(options, {"sync": "preduce", "server_replicas": 1, "min_replicas": 1})


def test_every_switch_of_a_preset_can_be_turned_off():
    switches = [flag for flag in FLAGS if flag.default is False]
    assert len(switches) > 25
    for flag in switches:
        parse = parse_resnet if flag.applies_to("resnet") else parse_bert
        settings = over_preset({flag.field: True}, [option(f"no_{flag.field}")], parse)
        assert getattr(settings, flag.field) is False


def test_a_preset_can_say_that_a_smaller_metric_is_better():
    assert over_preset({"greater_is_better": "no"}, []).greater_is_better is False


@pytest.mark.parametrize("flags", ["--no-preduce", "--sync allreduce", "--no-resume", "--adpsgd", ""])
def test_the_launcher_reads_what_the_workers_get(flags):
    options = {"preduce": True, "min_replicas": 2, "checkpoint": "~/saved", "resume": True}
    settings = over_preset(options, flags.split())
    read = ScriptOptions.parse(["python3", SCRIPT, "--preset", "own.yml", *flags.split()], {})
    assert (read.synchroniser, read.min_replicas) == (settings.synchroniser, settings.min_replicas)
    assert (read.checkpoint, read.resumes) == (settings.checkpoint, settings.resume is not None)


def test_the_launcher_reads_a_switch_that_the_same_command_turns_off():
    assert ScriptOptions.parse(["tool", "--preduce", "--no-preduce"], {}).synchroniser == "allreduce"


@pytest.mark.parametrize("typed", ["", "--adpsgd", "--preduce --no-overlap-sync", "--pipeline 1f1b"])
@pytest.mark.parametrize(("sync", "schedule"), [("preduce", "pipedream"), ("allreduce", "1f1b")])
def test_a_plan_has_the_settings_of_the_command_that_it_prints(typed, sync, schedule):
    command = ["--preset", "resnet50-imagenet", *typed.split()]
    candidate = with_choice(parse_resnet(command), {"sync": sync, "pipeline": schedule})
    is_overlapped = sync == "preduce" and "--no-overlap-sync" not in typed
    is_stale = schedule == "pipedream"
    assert (candidate.synchroniser, candidate.overlap_sync) == (sync, is_overlapped)
    assert (candidate.extra_in_flight, candidate.predict_weights) == (2 * is_stale, is_stale)


def test_a_presets_overlap_keeps_no_synchroniser_out_of_the_scaling_plot():
    settings = parse_resnet(["--preset", "resnet50-imagenet", "--preduce"])
    for name in ("allreduce", "adpsgd", "hetpipe"):
        assert with_sync(settings, name).synchroniser == name


@pytest.mark.parametrize("source", [over_preset, over_keywords, over_variable])
def test_paths_expand_the_home_and_variables(source, tmp_path):
    options = {"checkpoint": "~/saved", "runs": "$SCRATCH/runs", "export": "${SCRATCH}.pt", "name": "$SCRATCH"}
    settings = source({**options, "sync": "~/my.py:sync", "out": "a~/$/b"}, [])
    assert (settings.checkpoint, settings.sync) == (f"{tmp_path}/home/saved", f"{tmp_path}/home/my.py:sync")
    assert (settings.runs, settings.export) == (f"{tmp_path}/fast/runs", f"{tmp_path}/fast.pt")
    assert (settings.name, settings.out) == ("$SCRATCH", "a~/$/b")


def test_an_unset_variable_is_refused_only_in_a_path_that_a_preset_gives(capsys):
    assert over_preset({"out": "$UNSET/out"}, ["--out", "$UNSET/typed"]).out == "$UNSET/typed"
    with pytest.raises(SystemExit, match="2"):
        over_preset({"out": "$UNSET/out"}, [])
    (line,) = capsys.readouterr().err.splitlines()
    assert "the variable UNSET is not set" in line and "--preset own.yml" in line


def save_in(directory):
    Path(directory, "step-00000002").mkdir(parents=True)
    Path(directory, "step-00000002", "checkpoint.json").write_text("{}")


@pytest.mark.parametrize("path", ["~/saved", "$SCRATCH/saved", "$UNSET/saved"])
def test_a_run_does_not_start_afresh_beside_checkpoints_under_the_literal_name(path, tmp_path, capsys):
    save_in(path)
    with pytest.raises(SystemExit, match="2"):
        over_preset({"checkpoint": path, "resume": True}, [])
    assert f"'{tmp_path}/{path}'" in capsys.readouterr().err


def test_moved_checkpoints_end_the_refusal(tmp_path):
    save_in("~/saved")
    with pytest.raises(UserError, match="an earlier release left checkpoints"):
        over_keywords({"checkpoint": "~/saved"}, [])
    save_in("home/saved")
    assert over_keywords({"checkpoint": "~/saved"}, []).checkpoint == f"{tmp_path}/home/saved"


def test_a_manifest_refuses_a_checkpoint_directory_that_a_pod_would_expand():
    from heturun.launch.backends.kubernetes import _check_written_out

    _, plan = planned(["-w", "1", "python3", SCRIPT, "--placement", "1x1", "--checkpoint", "~/saved"])
    with pytest.raises(UserError, match="pass the full path"):
        _check_written_out(plan.options.written_checkpoint)
