"""Which options the core synchronisers combine, and that a refusal names what was given and something that works."""

import re
from dataclasses import replace

import pytest

from pipeline.cli import parse_resnet
from pipeline.core.options.flags import flags_of
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.placement import of_depths
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.config import SyncConfig
from pipeline.sync.model_averaging.local_sgd import LocalSgd
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.attempts.attempt_settings import check_options
from pipeline.train.checks.unequal import check_unequal
from tests.unit.settings.test_cli import usage_error

AVERAGING = ["--preduce", "--preduce --overlap-sync", "--adpsgd", "--adpsgd --adpsgd-matching sync", "--local-sgd"]
REMEDY = re.compile(r"all-reduce|--preduce|--adpsgd|--local-sgd|--(?:sync|kvstore) \w+|--pipeline hetpipe")


@pytest.mark.parametrize("flags", AVERAGING)
@pytest.mark.parametrize(("compressor", "codec"), [("int8", "int8"), ("bf16", "bf16"), ("none", None)])
def test_model_averaging_takes_a_codec_also_on_unequal_pipelines(flags, compressor, codec):
    settings = parse_resnet([*flags.split(), "--compressor", compressor, "--placement", "1+3"])
    check_unequal(settings, of_depths((1, 3)))
    assert (settings.codec, settings.all_reduce_codec, settings.streams) == (codec, None, False)


def test_under_diloco_the_compressor_still_takes_the_changes_of_the_weights():
    plain = Settings(local_sgd=True, compressor="int8")
    assert type(make_synchroniser(plain)) is LocalSgd
    diloco = replace(plain, outer="diloco")
    assert diloco.streams and diloco.codec is None


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (
            "--preduce --compressor top-k",
            "--compressor top-k is not supported with --preduce, which accepts bf16 or int8",
        ),
        ("--adpsgd --compressor fp16", "--compressor fp16 is not supported with --adpsgd, which accepts bf16 or int8"),
        (
            "--preduce --compressor int8 --replica-transport nccl",
            "with --preduce cannot be used with --replica-transport nccl, which",
        ),
        (
            "--local-sgd --compressor int8 --batch-size 8,24",
            "--compressor int8 with --local-sgd cannot be used with --batch-size 8,24",
        ),
        (
            "--local-sgd --compressor bf16 --microbatches 3,5",
            "with --local-sgd cannot be used with --microbatches 3,5, which requires",
        ),
        (
            "--local-sgd --compressor int8 --team 2",
            "with --local-sgd cannot be used with --team 2, which requires exactly the same",
        ),
        ("--local-sgd --compressor int8 --outer slowmo", "remove one of the two options, or use --outer diloco"),
        (
            "--preduce --compressor int8 --sync-momentum quasi-global",
            "cannot be used with --sync-momentum quasi-global, which requires",
        ),
        ("--preduce --microbatches 3,5", "--microbatches 3,5 cannot be used with --preduce: "),
        ("--sync d_psgd --compressor sign", "with --sync d_psgd; remove it, or choose --sync parallel_choco or"),
        ("--sync signum --compressor sign", "with --sync signum; remove it, or choose --sync ef_sgd or"),
        ("--adpsgd --overlap-sync", "--overlap-sync needs --preduce or --pipeline hetpipe, not --adpsgd"),
    ],
)
def test_a_refusal_is_one_line_that_names_the_synchroniser(flags, expected, capsys):
    assert expected in usage_error(capsys, *flags.split())


def test_replan_refuses_rounded_local_sgd_before_a_relaunch_would_make_its_batches_unequal():
    check_options(Settings(preduce=True, compressor="int8"))
    with pytest.raises(UserError, match="--replan cannot be used with --local-sgd and --compressor int8"):
        check_options(Settings(local_sgd=True, compressor="int8"))


@pytest.mark.parametrize("field", ["overlap_sync", "sync_buffers", "local_steps", "min_replicas", "compress_together"])
def test_every_synchroniser_that_refuses_an_option_names_at_most_three_that_take_it(field):
    (flag,) = (flag for flag in flags_of(SyncConfig) if flag.field == field)
    value = True if flag.default is False else 2
    for name in SYNCHRONISERS.keys() - set(flag.requires_sync):
        with pytest.raises(UserError) as refusal:
            Settings(sync=name, pipeline="pipedream", **{field: value})
        named = REMEDY.findall(str(refusal.value))
        named.remove(f"--sync {name}")
        assert 1 <= len(named) + ("remove it" in str(refusal.value)) <= 3
        for remedy in named:
            chosen = remedy.split()[-1].removeprefix("--").replace("-", "_")
            assert getattr(Settings(sync=chosen, pipeline="pipedream", **{field: value}), field) == value


@pytest.mark.parametrize(
    ("keywords", "flags", "compressor"),
    [
        ({"compressor": "int8"}, "--preduce", None),
        ({"sync": "ef_sgd", "compressor": "int8"}, "--local-sgd", None),
        ({"sync": "ef_sgd", "compressor": "int8"}, "--local-sgd --outer diloco", "int8"),
        ({"preduce": True}, "--compressor int8", "int8"),
        ({"adpsgd": True, "compressor": "bf16"}, "--epochs 2", "bf16"),
    ],
)
def test_model_averaging_does_not_inherit_the_compressor_of_another_synchroniser(keywords, flags, compressor):
    assert resolve_options(keywords, flags.split()).settings.compressor == compressor
