"""--preset and --global-batch: what they set, what typed flags override, and what reaches the workers."""

import shlex
from pathlib import Path

import pytest
import torch

import heturun
from heturun.commands.run import planned
from heturun.launch.script_options import ScriptOptions
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.actions import Op
from pipeline.errors import UserError
from pipeline.preset_defaults import describe_preset
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.staleness import gradient_age, staleness_warning
from pipeline.train.choices.global_batch import check_global_batch, with_global_batch
from pipeline.train.decisions import Decisions
from pipeline.train.lr.schedules import with_scaled_lr
from tests.conftest import ROOT
from tests.helpers.log_capture import logged_lines

SCRIPT = str(ROOT / "train_resnet.py")


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def resnet(flags=""):
    return parse_resnet(["--preset", "resnet50-imagenet", *shlex.split(flags)])


def bert(flags=""):
    return parse_bert(["--preset", "bert-wikipedia", *shlex.split(flags)])


def own(text, flags=""):
    Path("own.yml").write_bytes(text.encode() if isinstance(text, str) else text)
    return parse_resnet(["--preset", "own.yml", *flags.split()])


def on(pipelines, settings):
    return with_global_batch(Decisions(settings), pipelines=pipelines)


def test_an_export_of_other_sizes_brings_its_config_unless_a_model_is_typed():
    Path("config.json").write_text('{"architectures": ["BertForPreTraining"], "num_hidden_layers": 2}')
    assert bert("--init .").bert_config == parse_bert(["--evaluate", "--init", "."]).bert_config == "config.json"
    assert bert("--init . --model bert-base").bert_config is None
    Path("config.json").write_text('{"hidden_dropout_prob": 0.3}')
    assert bert("--init .").bert_config is None


@pytest.mark.parametrize(("preset", "samples", "rate"), [(resnet, 2048, 2.048), (bert, 4096, 5e-4)])
@pytest.mark.parametrize(
    "edit",
    ["--preduce", "--preduce --hetero 0.1", "", "--adpsgd", "--local-sgd", "--sync powersgd", "--pipeline hetpipe"],
)
def test_one_edit_of_the_readmes_command_keeps_the_batch_the_rate_and_the_bound(preset, samples, rate, edit):
    settings = on(4, preset(f"--pipeline pipedream {edit} --checkpoint saved --resume")).settings
    assert (4 * settings.batch_size * settings.accumulate, settings.learning_rate) == (samples, rate)
    assert gradient_age(settings, stages=4) == 1
    assert settings.overlap_sync == ("--preduce" in edit or "hetpipe" in edit)
    assert settings.overlap_sync != any("dropped --overlap-sync" in line for line in describe_preset(settings))


def test_typed_flags_win_even_if_they_have_the_scripts_default(monkeypatch):
    monkeypatch.setenv("HETURUN_ARGS", "--momentum 0.9")
    settings = resnet("--epochs 100 --amp off")
    assert (settings.epochs, settings.amp, settings.momentum, settings.model) == (100, "off", 0.9, "resnet50")
    line = describe_preset(settings)[0]
    assert "--learning-rate 2.048" in line and " --epochs" not in line


@pytest.mark.parametrize(
    ("preset", "typed", "field", "value"),
    [
        (resnet, "--warmup-steps 5", "warmup_epochs", None),
        (resnet, "--accumulate 1", "global_batch", None),
        (resnet, "--pipeline 1f1b", "extra_in_flight", 0),
        (resnet, "", "checkpoint_every", 0),
        (bert, "--epochs 2", "max_steps", None),
        (bert, "--validate-every 0", "eval_steps", None),
        (bert, "--optimizer sgd --learning-rate 0.1", "adam_eps", None),
    ],
)
def test_a_flag_that_does_not_suit_the_command_is_dropped_with_a_line(preset, typed, field, value):
    settings = preset(typed)
    assert getattr(settings, field) == value
    assert f"dropped --{field.replace('_', '-')} " in "\n".join(describe_preset(settings))


@pytest.mark.parametrize(
    ("preset", "optimizer"), [(resnet, "adamw"), (resnet, "lars"), (resnet, "lbsgd"), (resnet, "lamb"), (bert, "sgd")]
)
def test_an_optimiser_with_rates_of_another_size_needs_a_typed_rate(preset, optimizer, capsys):
    with pytest.raises(SystemExit, match="2"):
        preset(f"--optimizer {optimizer}")
    assert "also set --learning-rate, such as" in capsys.readouterr().err
    assert preset(f"--optimizer {optimizer} --learning-rate 0.003").learning_rate == 0.003


@pytest.mark.parametrize("optimizer", ["adamw8bit", "muon", "lamb"])
def test_an_optimiser_of_the_same_kind_keeps_the_presets_rate(optimizer):
    settings = bert(f"--optimizer {optimizer}")
    assert settings.learning_rate == 5e-4 and "is meant for" not in "".join(settings.preset_notes)


@pytest.mark.parametrize(
    ("preset", "typed", "note"),
    [
        (bert, "--optimizer adam", "--weight-decay 0.02 is meant for adamw"),
        (resnet, "--optimizer my.py:make", "--learning-rate 2.048 is meant for sgd"),
        (bert, "--global-batch 256", "--max-steps 70000 is meant for a global batch of 4096"),
    ],
)
def test_a_value_that_belongs_to_an_overridden_one_gets_a_line(preset, typed, note):
    assert note in "\n".join(describe_preset(preset(typed)))


@pytest.mark.parametrize(
    ("typed", "pipelines", "rate"),
    [
        ("--scale-lr linear", 4, 2.048),
        ("--scale-lr linear", 3, 2.112),
        ("--scale-lr linear --global-batch 256", 2, 0.256),
        ("--scale-lr sqrt --global-batch 512", 2, 1.024),
        ("--scale-lr linear --accumulate 1", 2, 0.128),
        ("--scale-lr linear --global-batch 256 --learning-rate 0.1", 2, 0.4),
    ],
)
def test_a_presets_rate_is_scaled_from_its_global_batch_and_a_typed_one_from_one_batch(typed, pipelines, rate):
    settings = on(pipelines, resnet(typed)).settings
    assert with_scaled_lr(settings, pipelines=pipelines).learning_rate == pytest.approx(rate)


def test_a_preset_that_scales_its_own_rate_gives_that_of_one_batch():
    settings = on(2, own("learning-rate: 0.1\nscale-lr: linear\nglobal-batch: 512\nbatch-size: 64")).settings
    assert with_scaled_lr(settings, pipelines=2).learning_rate == pytest.approx(0.8)


def test_a_whole_number_may_have_an_exponent():
    assert own("max-steps: 1e5").max_steps == 100_000


def test_a_typed_flag_is_never_dropped(capsys):
    with pytest.raises(SystemExit, match="2"):
        resnet("--adpsgd --overlap-sync")
    assert "--overlap-sync needs --preduce" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "pipelines", "batch_size", "accumulate", "rounded"),
    [
        ("", 1, 64, 32, None),
        ("", 16, 64, 2, None),
        ("", 3, 64, 11, 2112),
        ("", 64, 32, 1, None),
        ("--global-batch 16", 2, 8, 1, None),
        ("--global-batch 200", 2, 50, 2, None),
        ("--global-batch 2048", 3, 62, 11, 2046),
        ("--global-batch 130", 2, 64, 1, 128),
        ("--global-batch 200 --batch-size 64", 2, 64, 2, 256),
        ("--global-batch 200 --partition-data fixed", 2, 64, 2, 256),
        ("--batch-size 256", 16, 256, 1, 4096),
        ("--batch-size 96,32", 2, 96, 16, None),
        ("--accumulate 3", 4, 64, 3, None),
        ("--accumulate 1 --global-batch 512", 4, 128, 1, None),
        ("--accumulate 2 --global-batch 512 --batch-size 64", 4, 64, 2, None),
    ],
)
def test_the_accumulation_follows_from_the_global_batch(flags, pipelines, batch_size, accumulate, rounded):
    decisions = on(pipelines, resnet(flags))
    assert (decisions.settings.batch_size, decisions.settings.accumulate) == (batch_size, accumulate)
    with logged_lines() as lines:
        check_global_batch(decisions, pipelines=pipelines, may_refuse=True)
    assert f"--accumulate {accumulate}" in lines[0]
    assert [f"rounded to {rounded}," in line for line in lines[1:]] == [True] * bool(rounded)


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--global-batch 16 --batch-size 32", "a smaller --batch-size"),
        ("--global-batch 2", "fewer pipelines"),
        ("--global-batch 512 --batch-size 64 --accumulate 1", "remove --accumulate or --global-batch"),
    ],
)
def test_a_typed_global_batch_that_cannot_be_met_is_refused_unless_the_run_has_begun(flags, remedy):
    decisions = on(4, resnet(flags))
    with pytest.raises(UserError, match=f"cannot be met: .*{remedy}"):
        check_global_batch(decisions, pipelines=4, may_refuse=True)
    check_global_batch(decisions, pipelines=4, may_refuse=False)


def test_fit_meets_a_small_global_batch_unless_its_batch_size_is_typed():
    data = (torch.randn(12, 3), torch.arange(12) % 2)
    assert heturun.fit(torch.nn.Linear(3, 2), data, global_batch=4).steps == 3
    more_data = (torch.randn(48, 3), torch.arange(48) % 2)
    assert heturun.fit(torch.nn.Linear(3, 2), more_data, global_batch=12).steps == 4
    with pytest.raises(UserError, match="--global-batch 4 cannot be met"):
        heturun.fit(torch.nn.Linear(3, 2), data, global_batch=4, batch_size=8)


def test_a_global_batch_trains_as_a_plain_loop_with_that_batch():
    inputs, labels = torch.randn(12, 3), torch.arange(12) % 2
    model, plain = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)
    plain.load_state_dict(model.state_dict())
    torch.nn.functional.cross_entropy(plain(inputs), labels).backward()
    result = heturun.fit(model, (inputs, labels), batch_size=4, global_batch=12, optimizer="sgd", learning_rate=0.5)
    assert result.steps == 1
    torch.testing.assert_close(model.weight, plain.weight - 0.5 * plain.weight.grad)


@pytest.mark.parametrize("stages", [1, 2, 4])
@pytest.mark.parametrize("accumulate", [1, 2, 4, 5])
def test_the_stated_age_is_that_of_the_oldest_gradient_in_the_program(stages, accumulate):
    settings = bert(f"--accumulate {accumulate}")
    backwards = 0
    ages = []
    for action in SCHEDULES["pipedream"].order(0, settings.stage_placement(stages), range(40)):
        if action.op is Op.BACKWARD:
            backwards += 1
        else:
            ages.append(len(ages) // accumulate - backwards // accumulate)
    assert gradient_age(settings, stages=stages) == max(ages)
    assert bool(staleness_warning(settings, settings, stages=stages)) == (max(ages) > 1)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_users_file_is_read_as_people_write_it(encoding):
    text = "# mine\r\nlearning_rate: 1e-2\r\n--epochs: 010\r\namp: off\r\nnesterov: True\r\ncompile: no\r\n"
    text += "lr-schedule: step\r\nlr-milestones: [3, 6]\r\ncheckpoint: a b\r\nresume: true\r\n"
    settings = own(text.encode(encoding))
    assert (settings.learning_rate, settings.epochs, settings.amp, settings.lr_milestones) == (0.01, 10, "off", (3, 6))
    assert (settings.nesterov, settings.compile, settings.resume_directory) == (True, False, "a b")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("epocs: 3", "did you mean --epochs?"),
        ("epochs: many", "--epochs many: expected a whole number"),
        ("epochs: 1e-1", "expected a whole number"),
        ("no-nesterov: true", "write `nesterov: false`"),
        ("epochs:", "epochs has an unsupported value"),
        ("extra-in-flight: -1", "expected 0 or more"),
        ("label-smoothing: 3", "--label-smoothing 3"),
        ("nesterov: 3", "expected true or false"),
        ("top-k: 2\ntop_k: 3", "appears twice"),
        ("preset: resnet50-imagenet", "cannot include another"),
        ("sequence-length: 128", "use this preset with train_bert.py"),
        ("--epochs 3", "expected a flag and its value on each line"),
    ],
)
def test_a_bad_file_gets_one_line_that_names_it(text, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        own(text)
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line and "--preset own.yml" in line


@pytest.mark.parametrize("text", ["preduce: true", "preduce: false", "sync: powersgd", "pipeline: hetpipe"])
@pytest.mark.parametrize("typed", ["", "--adpsgd", "--sync allreduce", "--pipeline hetpipe", "--pipeline 1f1b"])
def test_the_launcher_and_the_workers_agree_on_the_synchroniser(text, typed):
    settings = own(text, typed)
    launcher = ScriptOptions.parse(["python3", SCRIPT, "--preset", "own.yml", *typed.split()], {})
    assert launcher.synchroniser == settings.synchroniser


def test_a_worker_gets_the_launchers_copy_and_needs_no_file(monkeypatch):
    own("placement: 1x2\nepochs: 7")
    _, plan = planned(["-w", "2", "python3", SCRIPT, "--preset", "own.yml"])
    assert len(plan.pipelines()) == 2
    Path("own.yml").unlink()
    monkeypatch.setenv("HETURUN_PRESET", plan.env["HETURUN_PRESET"])
    assert parse_resnet(["--preset", "own.yml"]).epochs == 7


def test_another_programs_preset_flag_stays_its_own():
    Path("my.py").write_text("import heturun\nheturun.fit(model, rows, argv=[])\n")
    assert ScriptOptions.parse(["python3", "my.py", "--preset", "fast"], {}).preset is None
