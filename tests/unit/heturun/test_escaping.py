"""User-supplied text is shown verbatim in Markdown, rich tables, plots and Kubernetes manifests."""

import re
import shlex
from html import unescape

import pytest
import yaml
from markdown_it import MarkdownIt
from tensorboard.plugin_util import markdown_to_safe_html

from heturun.__main__ import main
from heturun.compare.metrics import RunMetrics
from heturun.compare.progress import ProgressDisplay
from heturun.compare.results import Result, Trial
from heturun.compare.table import aggregate_results, markdown
from heturun.compare.variants import Variant
from pipeline.report.plots import draw_distances
from pipeline.report.summary import RankReport, summary_text
from pipeline.report.writers import _table

TEXTS = [
    "<script>alert(1)</script>",
    "*a* **b** _c_ __d__ e_f",
    "a|b \\| c\\",
    "`x` [y](z) ![i](j) ~~s~~",
    "&amp; $a$ #",
]


def cells(html):
    """The text of a table's cells, which must hold no elements."""
    found = re.findall(r"<td[^>]*>(.*?)</td>", html, re.DOTALL)
    assert not any("<" in cell for cell in found), found
    return [unescape(cell) for cell in found]


@pytest.mark.parametrize("text", TEXTS)
def test_a_label_shows_as_typed_in_the_table_of_a_comparison(text):
    result = Result(trial=Trial(Variant(text, ()), "", 1), figures=RunMetrics(), why="two\nlines")
    html = MarkdownIt("commonmark").enable(["table", "strikethrough"]).render(markdown(aggregate_results([result])))
    assert (cells(html)[0], cells(html)[-1]) == (text, "two lines")


@pytest.mark.parametrize("text", TEXTS)
def test_a_setting_shows_as_typed_in_tensorboard(text):
    assert cells(markdown_to_safe_html(_table({"run_name": text, "seed": 1}))) == ["run_name", text, "seed", "1"]


def test_lines_above_the_bar_of_a_comparison_show_as_typed(capsys):
    ProgressDisplay(1).log("fd00:100:ab::1 [bold] [/x]")
    assert capsys.readouterr().err == "fd00:100:ab::1 [bold] [/x]\n"


@pytest.mark.parametrize("host", ["fd00:100:ab::1", "[bold]w0[/x]"])
def test_a_host_shows_as_typed_in_the_summary(host):
    counts = dict.fromkeys(("rank", "pipeline", "stage", "samples", "versions", "peak_bytes", "bytes_sent"), 0)
    assert f"{host}:cpu" in summary_text([RankReport(host=host, device="cpu", seconds=1.0, **counts)])


def test_plot_title_is_not_parsed_as_math(tmp_path):
    draw_distances(tmp_path / "p.png", {0.5: [1.0, 0.5]}, best=0.5, title=r"./$\no_such^$.edges")
    assert (tmp_path / "p.png").read_bytes().startswith(b"\x89PNG")


def as_kubernetes_expands(text):
    return re.sub(r"\$\$|\$\(\w+\)", lambda found: "$" if found[0] == "$$" else "EXPANDED", text)


def test_pod_gets_arguments_and_variables_verbatim(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    words = ["$$", "$(A)", "$$(A)", "$$$", "$HOME", "a$", "1e-3", "y", "N", "0o17", "it's\né"]
    env = {f"V{number}": word for number, word in enumerate(words)} | {"Y": "n"}
    assert main(["-w", "1", *(f"--env={name}={env[name]}" for name in env), "--print", "k8s", "echo", *words]) == 0
    printed = capsys.readouterr().out
    (container,) = list(yaml.safe_load_all(printed))[-1]["spec"]["template"]["spec"]["containers"]
    assert {each["name"]: as_kubernetes_expands(each["value"]) for each in container["env"]} == env
    assert shlex.split(as_kubernetes_expands(container["command"][-1]))[-len(words) :] == words
    assert all(line in printed for line in ('value: "1e-3"', 'value: "y"', 'value: "0o17"', 'name: "Y"'))
