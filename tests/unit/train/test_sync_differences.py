"""The start-up line on what a synchroniser changes."""

import pytest

from pipeline.placement import Place
from pipeline.settings import Settings
from pipeline.train.checks.gathered_traffic import describe_excess_traffic
from pipeline.train.choices.sync_differences import describe_differences
from tests.helpers.threaded_jobs import train_here


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"preduce": True, "clip_grad_norm": 1.0}, "the optimiser and clipping see only one replica's gradient"),
        ({"pipeline": "hetpipe", "push_scale": "sum"}, "like 4 times the learning rate"),
        ({"sync": "dist_async"}, "like 4 times the learning rate"),
        ({"local_sgd": True, "outer": "diloco"}, "rescaled by --outer diloco"),
        ({"sync": "powersgd"}, "the optimiser sees the global batch's gradient after compression"),
        ({"sync": "ef_sgd", "momentum": 0.9}, "--momentum 0.9 is kept, although its default here is 0.5"),
        ({"sync": "local_sgd", "initial_steps": 9}, "trains alone, and only the first replica's weights are kept"),
    ],
)
def test_the_line_names_what_differs_from_all_reduce(options, words):
    assert words in describe_differences(Settings(**options), pipelines=4)


@pytest.mark.parametrize("options", [{"preduce": True}, {"pipeline": "hetpipe"}])
def test_averaged_updates_are_no_difference_and_leave_the_line_short(options):
    line = describe_differences(Settings(**options), pipelines=4)
    assert line.endswith("unlike all-reduce: the optimiser sees only one replica's gradient")


@pytest.mark.parametrize(("sync", "pipelines"), [("allreduce", 4), ("dist_sync", 4), ("preduce", 1)])
def test_there_is_no_line_where_nothing_differs(sync, pipelines):
    assert describe_differences(Settings(sync=sync), pipelines=pipelines) == ""


def excess_traffic(rows, **options):
    """`rows` has a word for each stage, with a letter for the host of each replica."""
    places = [
        Place(pipeline, stage, host) for stage, row in enumerate(rows.split()) for pipeline, host in enumerate(row)
    ]
    return describe_excess_traffic(Settings(**{"sync": "ef_sgd", **options}), places)


@pytest.mark.parametrize(
    ("rows", "options", "factor"),
    [
        ("a" * 8 + "b" * 8, {"compressor": "int8"}, "16.2"),  # 8 x 8 messages of 260 bytes for 1,024
        ("a" * 8 + "b" * 8, {}, "2"),
        ("a" * 8 + "b" * 8, {"sync": "signum"}, "2"),
        ("aabb aaaa", {"sync": "ef21", "compressor": "bf16"}, "2"),
        ("abcdef", {"compressor": "bf16"}, "1.5"),
    ],
)
def test_gathering_more_than_all_reduce_sends_between_hosts_gets_a_warning_with_the_remedy(rows, options, factor):
    line = excess_traffic(rows, **options)
    assert line.startswith("warning: ") and f"about {factor} times" in line
    assert "--sync allreduce --compressor int8" in line


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ("aab", {"compressor": "int8"}),
        ("aaaa bbbb", {"compressor": "int8"}),
        ("a" * 8 + "b" * 8, {"compressor": "low-rank"}),
        ("ab", {"compressor": "none"}),
        ("a" * 8 + "b" * 8, {"compressor": "top-k:0.001"}),
        ("a" * 8 + "b" * 8, {"sync": "powersgd"}),
    ],
)
def test_compression_that_saves_traffic_gets_no_line(rows, options):
    assert excess_traffic(rows, **options) == ""


def test_a_job_says_once_that_it_sends_more_than_all_reduce(tmp_path, capsys):
    train_here(tmp_path, pipelines=3, task={}, sync="ef_sgd", compressor="none", max_steps=1)
    assert capsys.readouterr().out.count("about 1.5 times the bytes of uncompressed all-reduce; on a single host") == 1
