"""When all-reduce takes a `--compressor`, and when it drops one that was meant for another synchroniser."""

import pytest

from heturun.compare.variants import parse_variant
from pipeline.analysis.trial_flags import command_for_trial
from pipeline.cli import parse_resnet
from pipeline.compat.chocosgd import flags as chocosgd_flags
from pipeline.compat.chocosgd.sync_options import sync_argv
from pipeline.frontend.options import resolve_options


@pytest.mark.parametrize(
    ("flags", "synchroniser", "codec"),
    [
        ("", "allreduce", None),
        ("--compressor none", "allreduce", None),
        ("--compressor int8", "allreduce", "int8"),
        ("--compressor bf16 --sync allreduce", "allreduce", "bf16"),
        ("--preset resnet50-imagenet --data DIR --pipeline dp --compressor int8", "allreduce", "int8"),
        ("--sync ef_sgd --compressor int8", "ef_sgd", None),
        ("--kvstore device --gc-type 2bit", "ef_sgd", None),
    ],
)
def test_a_command_compresses_its_all_reduce_only_if_it_says_so(flags, synchroniser, codec):
    settings = parse_resnet(flags.split())
    assert (settings.synchroniser, settings.all_reduce_codec) == (synchroniser, codec)


@pytest.mark.parametrize("command", ["--sync ef_sgd --compressor bf16", "--compressor bf16"])
@pytest.mark.parametrize(("run", "compressor"), [("allreduce", None), ("allreduce:compressor=int8", "int8")])
def test_a_compared_all_reduce_has_only_its_own_compressor(command, run, compressor):
    flags = parse_variant(run).options
    kept = command_for_trial(command.split(), flags, directory="trial", own_flags=())
    settings = parse_resnet([*kept, *flags])
    assert (settings.synchroniser, settings.compressor) == ("allreduce", compressor)


@pytest.mark.parametrize(
    ("keywords", "flags", "compressor"),
    [
        ({"sync": "ef_sgd", "compressor": "int8"}, "--sync allreduce", None),
        ({"sync": "ef_sgd", "compressor": "sign"}, "--kvstore device", None),
        ({"local_sgd": True, "outer": "diloco", "compressor": "int8"}, "--no-local-sgd", None),
        ({"pipeline": "hetpipe", "compressor": "int8"}, "--pipeline 1f1b", None),
        ({"compressor": "int8"}, "--pipeline 1f1b", "int8"),
        ({"sync": "allreduce"}, "--compressor int8", "int8"),
        ({"sync": "ef_sgd", "compressor": "int8"}, "--sync allreduce --compressor int8", "int8"),
    ],
)
def test_a_flag_that_chooses_all_reduce_drops_the_compressor_of_a_keyword(keywords, flags, compressor):
    settings = resolve_options(keywords, flags.split()).settings
    assert (settings.synchroniser, settings.compressor) == ("allreduce", compressor)


@pytest.mark.parametrize(("line", "flags"), [("", ""), ("sync: allreduce", ""), ("sync: ef_sgd", "--sync allreduce")])
def test_all_reduce_drops_the_compressor_of_a_preset_and_says_so(tmp_path, line, flags):
    (tmp_path / "mine.yml").write_text(f"compressor: int8\n{line}\n")
    settings = parse_resnet(["--preset", str(tmp_path / "mine.yml"), *flags.split()])
    assert (settings.synchroniser, settings.compressor) == ("allreduce", None)
    assert any(
        note.startswith("dropped --compressor int8: all-reduce sends uncompressed") for note in settings.preset_notes
    )


def test_chocosgds_centralised_sgd_ignores_its_comm_op():
    words = ["--optimizer", "sgd", "--graph_topology", "complete", "--n_mpi_process", "4", "--comm_op", "sign"]
    assert list(sync_argv(chocosgd_flags.parse(words))) == ["--sync", "allreduce"]
