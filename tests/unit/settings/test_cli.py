"""The training command line: SDPipe's defaults, one-line errors, and parsing without importing torch."""

import json
import math
import re
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from docs.write_tables import flags_as_markdown
from pipeline.cli import COMMON_OPTIONS, GROUPS, make_parser, parse_bert, parse_resnet
from pipeline.core.config.optimizer import OptimizerConfig
from pipeline.core.options.flags import from_values
from pipeline.core.options.value_parsers import parse_bandwidth
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES
from pipeline.settings import FLAGS, Settings, default_settings, option
from pipeline.sync.config import GossipConfig
from tests.conftest import thorough

ROOT = Path(__file__).resolve().parents[3]


def usage_error(capsys: pytest.CaptureFixture[str], *argv: str, parse=parse_resnet) -> str:
    """Parse an invalid command line and return its error: exactly one line on stderr, with exit status 2."""
    with pytest.raises(SystemExit) as ended:
        parse(list(argv))
    assert ended.value.code == 2
    out, err = capsys.readouterr()
    assert out == "" and err.count("\n") == 1, err
    return err


def test_resnet_defaults_match_sdpipe() -> None:
    settings = parse_resnet([])
    assert settings == Settings()
    reference = {
        "epochs": 100,
        "batch_size": 128,
        "learning_rate": 0.1,
        "weight_decay": 5e-4,
        "name": "",
        "momentum": 0.9,
    }
    reference |= {"dataset": "cifar100", "model": "resnet18", "optimizer": "sgd"}
    assert {name: getattr(settings, name) for name in reference} == reference
    assert settings.warmup_updates(390) == 390


def test_chocosgd_option_names_are_accepted_as_aliases() -> None:
    assert parse_resnet(["--sync", "choco", "--comm-op", "sign"]) == parse_resnet(
        ["--sync", "parallel_choco", "--compressor", "sign"]
    )


@pytest.mark.parametrize(
    ("line", "schedule"),
    [
        ("", "1f1b"),
        ("--preduce --accumulate 4", "1f1b"),
        ("--norm-rule exact --no-predict-weights", "1f1b"),
        ("--extra-in-flight 1", "pipedream"),
        ("--in-flight 8", "pipedream"),
        ("--predict-weights", "pipedream"),
        ("--norm-rule lagged", "pipedream"),
        ("--sync hetpipe", "pipedream"),
        ("--preset resnet50-imagenet", "pipedream"),
        ("--preset resnet50-imagenet --microbatches 6,2", "1f1b"),
    ],
)
def test_a_script_runs_1f1b_unless_an_option_needs_pipedream(line: str, schedule: str) -> None:
    assert parse_resnet(line.split()).pipeline == schedule


def test_bert_defaults_match_sdpipe() -> None:
    settings = parse_bert([])
    assert settings == default_settings("bert")
    reference = {
        "epochs": 100,
        "batch_size": 64,
        "learning_rate": 1e-4,
        "weight_decay": 0.01,
    }
    reference |= {
        "dataset": "wiki",
        "model": "bert-base",
        "optimizer": "adamw",
        "sequence_length": 128,
        "untied": False,
    }
    assert {name: getattr(settings, name) for name in reference} == reference
    assert settings.warmup_updates(100) == 2000


def test_command_line_from_the_sdpipe_paper_parses() -> None:
    line = "--batch-size 64 --model resnet50 --dataset imagenet --learning-rate 0.01 --epochs 1"
    settings = parse_resnet(line.split())
    assert (settings.batch_size, settings.model, settings.learning_rate) == (64, "resnet50", 0.01)


def test_every_field_has_an_option_and_every_option_a_field() -> None:
    fields = set(Settings.__dataclass_fields__) - {"task", "batch_sizes", "every_sample"}  # derived
    fields -= {"microbatch_counts", "nominal_batch_sizes", "nominal_microbatches", "flushes_each_batch", "attempt"}
    fields -= {"typed", "from_preset", "preset_unsuited", "preset_notes", "rate_batch"}
    assert {flag.field for flags in GROUPS.values() for flag in flags} == fields


def test_every_option_reaches_its_field() -> None:
    line = """
        --pipeline gpipe --microbatches 8 --accumulate 2 --amp bf16 --recompute --channels-last --compile
        --clip-grad-norm 1.5 --batchnorm deferred --optimizer adamw --lr-schedule step --lr-milestones 3,6
        --lr-factor .5 --warmup-steps 7 --no-decay-norm-bias --max-steps 9 --seed 4 --checkpoint c
        --checkpoint-every 5 --keep 2 --resume --export m.safetensors --metrics m.jsonl --runs r --out o
        --trace-steps 3 --disp-batches 2 --test-io 1 --validate-every 0 --workers 0 --backend gloo
        --timeout 2.5 --placement x --partition 1,2 --profile p.json --bandwidth 10Gbit --data d
        --image-size 32
    """
    settings = parse_resnet(line.split())
    assert settings.lr_milestones == (3, 6) and settings.bandwidth == 1.25e9
    assert settings.resume == "" and settings.resume_directory == "c"
    assert settings.warmup_updates(100) == 7 and settings.compile and settings.validate_every == 0


def test_adam_betas_and_eps_are_configurable() -> None:
    assert parse_bert([]).adam_betas == (0.9, 0.999)
    settings = parse_bert(["--adam-betas", "0.9,0.98", "--adam-eps", "1e-6"])
    assert (settings.adam_betas, settings.adam_eps) == ((0.9, 0.98), 1e-6)
    assert "| `--adam-betas` | 0.9,0.999 |" in flags_as_markdown()


def test_unknown_option_suggests_the_closest(capsys: pytest.CaptureFixture[str]) -> None:
    assert "did you mean --microbatches?" in usage_error(capsys, "--microbatch", "4")
    assert "did you mean --learning-rate?" in usage_error(capsys, "--learning_rate=0.1")
    assert "did you mean --learning-rate?" in usage_error(capsys, "--lr", "0.1")


def test_misspelt_switch_is_rejected_with_a_suggestion(capsys: pytest.CaptureFixture[str]) -> None:
    assert "unknown option --preducee; did you mean --preduce?" in usage_error(capsys, "--preducee")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--local-sgd --preduce", "--local-sgd and --preduce cannot be combined; use only one"),
        ("--overlap-sync", "--overlap-sync needs --preduce"),
        ("--local-steps 8", "--local-steps does not work with all-reduce; remove it, or choose --local-sgd"),
        ("--min-replicas 2", "--min-replicas does not work with all-reduce; remove it, or choose --preduce or"),
        (
            "--local-sgd --outer-momentum 0.5",
            "--outer-momentum needs an outer optimiser; set --outer, such as --outer diloco",
        ),
        ("--local-sgd --outer slowmo --outer-momentum -1", "--outer-momentum -1.0: expected 0 or more"),
        ("--local-sgd --local-steps 4 --host-steps 3", "use a divisor"),
        ("--preduce --max-group 1", "--max-group 1: expected 2 or more"),
        ("--sync dist_sync --amp fp16", "--amp fp16 cannot be used with --kvstore dist_sync"),
        ("--local-sgd --team 2 --amp fp16", "--amp fp16 cannot be used with --local-sgd --team 2"),
        ("--adpsgd --sync-momentum average", "add --adpsgd-matching sync"),
        (
            "--preduce --overlap-sync --sync-momentum quasi-global",
            "quasi-global cannot be used with --overlap-sync, which averages asynchronously",
        ),
        ("--local-sgd --sync-momentum quasi-global", "with --local-steps 4: the replicas must average after every"),
        (
            "--sync osgp --overlap-steps 2 --sync-momentum quasi-global",
            "with --overlap-steps 2: the replicas must average",
        ),
        ("--hetero lots", "--hetero lots"),
        ("--emulate fast", "--emulate fast"),
    ],
)
def test_contradictory_options_of_replicas_are_refused(
    capsys: pytest.CaptureFixture[str], line: str, expected: str
) -> None:
    assert expected in usage_error(capsys, *line.split())


def test_adpsgd_with_preduce_means_adpsgd() -> None:
    assert parse_resnet(["--preduce", "--adpsgd"]).synchroniser == "adpsgd"
    assert parse_resnet(["--preduce"]).synchroniser == "preduce"
    assert parse_resnet([]).synchroniser == "allreduce"


def test_task_specific_options_are_unknown_to_the_other_task(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse_bert(["--untied"]).untied
    assert "unknown option --untied" in usage_error(capsys, "--untied")
    assert "unknown option --channels-last" in usage_error(capsys, "--channels-last", parse=parse_bert)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--pipeline zbv", "--pipeline zbv: choose from gpipe, 1f1b, interleaved, zb-h1, zb-h2, zb-interleaved"),
        (
            "--pipeline zb-h1 --compile",
            "--compile cannot be used with --pipeline zb-h1: a compiled backward pass cannot be split",
        ),
        ("--pipeline zb-h1 --stages-per-worker 2", "one stage; choose interleaved or zb-interleaved"),
        ("--epochs many", "argument --epochs: 'many' is not a whole number"),
        ("--epochs 0", "--epochs 0: expected 1 or more"),
        ("--learning-rate nan", "--learning-rate nan: expected 0 or more"),
        ("--learning-rate inf", "--learning-rate inf: expected 0 or more"),
        ("--momentum 1", "--momentum 1: expected a number that is at least 0 and less than 1"),
        ("--test-io 2", "--test-io 2: expected 0"),
        ("--pipeline pipedream --microbatches 4", "choose gpipe or 1f1b"),
        ("--stages-per-worker 2 --pipeline 1f1b", "a worker holds one stage; choose interleaved"),
        ("--stages-per-worker 0 --pipeline interleaved", "--stages-per-worker 0: expected 1 or more"),
        ("--pipeline gpipe --batch-size 2 --microbatches 3", "use fewer micro-batches"),
        ("--pipeline pipedream --batchnorm deferred", "choose gpipe or 1f1b"),
        ("--optimizer adamw --nesterov", "--nesterov needs --optimizer sgd"),
        ("--optimizer adamw --adam-betas 0.9", "argument --adam-betas: expected two numbers separated by a comma"),
        (
            "--optimizer adamw --adam-betas 0.9,1",
            "--adam-betas 0.9,1: expected two numbers that are at least 0 and less than 1",
        ),
        ("--optimizer adamw --adam-eps 0", "--adam-eps 0: expected a number above 0"),
        ("--adam-betas 0.9,0.98", "--adam-betas needs --optimizer adamw"),
        ("--adam-eps 1e-6", "--adam-eps needs --optimizer adamw or lamb"),
        ("--optimizer lbnag", "--optimizer lbnag: choose from sgd, adamw, lars, lamb, lbsgd"),
        ("--lr-power 3", "--lr-power has no effect with --lr-schedule reference: only poly uses it"),
        ("--macrobatch-size 512", "--macrobatch-size needs --optimizer lbsgd"),
        ("--optimizer lars --warmup-strategy sqrt", "--warmup-strategy needs --optimizer lbsgd"),
        ("--optimizer lbsgd --warmup-strategy cubic", "choose from linear, power2, sqrt, lars"),
        (
            "--optimizer lbsgd --macrobatch-size 512 --accumulate 2",
            "both set the number of samples per step; use only one",
        ),
        ("--optimizer lbsgd --scale-lr linear", "which scales the learning rate itself; remove it"),
        ("--optimizer lbsgd --warmup-strategy lars --warmup-epochs 2", "which has no warm-up; remove it"),
        ("--warmup-steps 1 --warmup-epochs 1", "use only one"),
        ("--lr-milestones 3,6", "only step uses it"),
        ("--lr-schedule step --lr-milestones 6,3", "--lr-milestones 6,3: expected increasing epochs"),
        (
            "--lr-schedule step --lr-milestones a",
            "argument --lr-milestones: expected epochs separated by commas",
        ),
        ("--checkpoint-every 3", "--checkpoint-every needs --checkpoint DIR"),
        ("--resume", "--resume has no directory to resume from"),
        ("--bandwidth fast", "argument --bandwidth: expected bytes per second"),
        ("--wave 0", "argument --wave: expected a number of updates (1 or more)"),
        ("--bandwidth 0", "--bandwidth 0: expected a number above 0"),
        ("--batch-size", "expected one argument"),
        ("stray", "unknown argument stray; --help lists the options"),
    ],
)
def test_invalid_value_gives_a_one_line_error_with_a_remedy(
    capsys: pytest.CaptureFixture[str], line: str, expected: str
) -> None:
    assert expected in usage_error(capsys, *line.split())


def test_a_colon_in_an_invalid_value_does_not_garble_the_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert "argument --lr-milestones: expected epochs" in usage_error(capsys, "--lr-milestones", "first: 30")


def test_settings_are_checked_and_frozen_without_the_command_line() -> None:
    with pytest.raises(UserError, match="--amp int8: choose from off, bf16, fp16"):
        Settings(amp="int8")
    with pytest.raises(AttributeError):
        Settings().epochs = 3  # type: ignore[misc]


def test_stages_per_worker_defaults_to_two_for_interleaved_and_v_schedules() -> None:
    found = {name: Settings(pipeline=name).num_stages_per_worker for name in SCHEDULES}
    assert found == dict.fromkeys(SCHEDULES, 1) | dict.fromkeys(["interleaved", "zb-interleaved", "1f1b-v", "zb-v"], 2)
    assert Settings(pipeline="interleaved", stages_per_worker=3).num_stages_per_worker == 3
    assert Settings(pipeline="1f1b", stages_per_worker=1).num_stages_per_worker == 1


def test_microbatches_default_to_four_where_a_batch_is_split() -> None:
    assert [Settings(pipeline=name).num_microbatches for name in SCHEDULES] == [4] * 8 + [1, 4, 1, 1]
    assert Settings(pipeline="1f1b", batch_size=3).num_microbatches == 3


@pytest.mark.parametrize(
    ("text", "bytes_per_s"),
    [
        ("1e9", 1e9),
        ("12.3GB", 12.3e9),
        ("10Gbit", 1.25e9),
        ("500 MB/s", 5e8),
        ("1TB", 1e12),
        ("8kbit/s", 1e3),
    ],
)
def test_a_bandwidth_may_have_a_unit(text: str, bytes_per_s: float) -> None:
    assert parse_bandwidth(text) == pytest.approx(bytes_per_s)


def test_help_shows_every_option_and_default() -> None:
    text = make_parser("resnet").format_help()
    assert "--batch-size N" in text and "(default: 128)" in text and "{gpipe,1f1b," in text
    markdown = flags_as_markdown()
    assert all(f"`{option(flag.field)}`" in markdown for flags in GROUPS.values() for flag in flags)
    described = (
        "batch size per pipeline; under all-reduce and local SGD you can also set one per pipeline, as in 64,64,16"
    )
    assert f"| `--batch-size` | 128 / 64 | {described} |" in markdown


def test_the_manual_sets_choices_apart_from_the_help_and_links_to_long_lists() -> None:
    rows = flags_as_markdown(pages={"model": "models.md"}).splitlines()
    (norm,) = [row for row in rows if row.startswith("| `--norm` ")]
    assert norm.endswith("GroupNorm suits non-IID data. Choices: `batch`, `group` |")
    resnet, bert = [row for row in rows if row.startswith("| `--model` ")]
    assert "](models.md) or FILE.py:NAME" in resnet and "resnet50" not in resnet
    assert "`bert-base`, `bert-large`" in bert


@pytest.mark.parametrize("task", ["resnet", "bert"])
def test_help_shows_an_example_and_the_common_options_and_help_all_the_rest(task: str, capsys) -> None:
    def options_in_help(flag: str) -> list[str]:
        with pytest.raises(SystemExit, match="0"):
            make_parser(task).parse_args([flag])
        text = capsys.readouterr().out
        assert f"python3 train_{task}.py --" in text and "--help-all" in text
        return re.findall(r"(?m)^  (--(?!help)[\w-]+)", text)

    every_option = [option(flag.field) for flag in FLAGS if flag.applies_to(task)]
    common = [name for name in map(option, COMMON_OPTIONS) if name in every_option]
    assert options_in_help("--help") == common and 20 <= len(common) <= 32
    assert {"--preduce", "--adpsgd", "--local-sgd", "--sync", "--compressor", "--hetero"} <= set(common)
    shown = options_in_help("--help-all")
    assert shown[: len(common)] == common and sorted(shown) == sorted(every_option)


@pytest.mark.parametrize(("rank", "text", "warnings"), [("0", "104mb/s", 1), ("1", "105mb/s", 0)])
def test_only_rank_zero_warns_about_a_lower_case_unit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], rank: str, text: str, warnings: int
) -> None:
    monkeypatch.setenv("RANK", rank)
    assert parse_resnet(["--bandwidth", text, "--hetero", f"link:bandwidth={text}"]).bandwidth == int(text[:3]) * 1e6
    assert capsys.readouterr().err.count("is read as bytes per second") == warnings


def test_an_outer_momentum_of_one_or_more_is_accepted_with_a_warning() -> None:
    settings = parse_resnet(["--local-sgd", "--outer", "slowmo", "--outer-momentum", "1.5"])
    assert settings.outer_momentum == 1.5 and "--outer-momentum 1.5" in settings.outer_momentum_warning()
    assert replace(settings, outer_momentum=0.99).outer_momentum_warning() == ""


@pytest.mark.parametrize("config", Settings.__mro__[1:-1], ids=lambda config: config.__name__)
def test_each_config_stands_alone_with_the_defaults_of_the_settings(config: type) -> None:
    assert asdict(config()).items() <= asdict(Settings()).items()
    with pytest.raises(UserError, match="--task gpt: choose from"):
        config(task="gpt")


def test_a_config_checks_its_own_options() -> None:
    with pytest.raises(UserError, match="--nesterov needs --optimizer sgd"):
        OptimizerConfig(optimizer="adamw", nesterov=True)
    with pytest.raises(UserError, match="--topology does not work with all-reduce; remove it, or choose --sync d_psgd"):
        GossipConfig(topology="ring")


@pytest.mark.integration
def test_parsing_imports_no_torch() -> None:
    code = "import sys; from pipeline.cli import *; parse_resnet([]); parse_bert([]); "
    code += "print('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "False\n"


@pytest.mark.integration
def test_pause_gc_suspends_collection_until_arguments_are_parsed() -> None:
    script = (
        "import gc; usual = gc.get_threshold(); from pipeline.cli import parse_resnet; parse_resnet([]); "
        "assert gc.get_threshold() == usual and not gc.get_freeze_count(); "  # neither importing nor parsing alone
        "from pipeline.core.startup import pause_gc; pause_gc(); before = gc.get_count()[1:]; "
        "import asyncio, http.client, xml.dom.minidom; assert gc.get_count()[1:] == before; parse_resnet([]); "
        "assert gc.get_threshold() == usual and gc.get_freeze_count()"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@thorough
@pytest.mark.integration
def test_startup_objects_are_frozen_out_of_gc_during_training(tmp_path: Path) -> None:
    """A full collection over all imported objects takes about 60 ms, during which the other workers wait."""
    (tmp_path / "mine.py").write_text(
        "import gc\nfrom torch import nn\n\nclass Looks(nn.Flatten):\n    def forward(self, x):\n"
        "        print('looked through:', len(gc.get_objects()))\n        return super().forward(x)\n\n"
        "def net(num_classes):\n    return [Looks, lambda: nn.Linear(3 * 32 * 32, num_classes)]\n"
    )
    arguments = [
        "--model",
        "mine.py:net",
        "--dataset",
        "digits",
        "--placement",
        "1x1",
        "--pipeline",
        "dp",
        "--max-steps",
        "2",
    ]
    command = [sys.executable, str(ROOT / "train_resnet.py"), *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    counts = [int(line.split(": ")[1]) for line in done.stdout.splitlines() if line.startswith("looked through")]
    assert counts and max(counts[-2:]) < 20_000, done.stdout + done.stderr


@thorough
@pytest.mark.integration
def test_no_object_stays_frozen_at_exit(tmp_path: Path) -> None:
    """A frozen object is never finalised, so a file that it holds would lose its buffer."""
    arguments = ["train_resnet.py", "--emulate", "1,1", "--placement", "1x1", "--pipeline", "dp", "--dry-run"]
    code = (
        "import atexit, gc, runpy, sys; atexit.register(lambda: print(gc.get_freeze_count())); "
        f"sys.argv = {arguments}; sys.path.insert(0, {str(ROOT)!r}); "
        f"runpy.run_path({str(ROOT / arguments[0])!r}, run_name='__main__')"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.stdout.splitlines()[-1] == "0", done.stdout + done.stderr


def test_settings_round_trip_through_json() -> None:
    """JSON has no number for infinity."""
    arguments = "--pipeline hetpipe --staleness inf --lr-schedule step --lr-milestones 3,5"
    settings = parse_resnet(arguments.split())
    text = json.dumps(settings.to_values(), allow_nan=False)
    assert from_values(Settings, json.loads(text)) == settings and settings.staleness == math.inf
    with pytest.raises(UserError, match="settings come from a different heturun version; mismatched fields: staleness"):
        from_values(Settings, {name: value for name, value in json.loads(text).items() if name != "staleness"})
