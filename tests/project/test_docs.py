"""README.md and the pages: links lead somewhere, tables are those of the code, commands have options that there are."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import pipeline.compat.chocosgd.translate as choco
import pipeline.compat.cifar_zoo.translate as zoo
import pipeline.compat.mxnet.translate as mxnet
import pipeline.compat.sgd_for_vision.translate as vision
from pipeline.cli import parse_bert, parse_resnet
from pipeline.compat.chocosgd.flags import parse as choco_parse
from pipeline.compat.cifar_zoo.flags import parse as zoo_parse
from pipeline.compat.mxnet.flags import parse as mxnet_parse
from pipeline.compat.sgd_for_vision.flags import parse as vision_parse
from pipeline.settings import Settings
from tests.conftest import ROOT

sys.path.append(str(ROOT / "docs"))

from write_tables import TABLES, with_tables

PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md")])
FENCED = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"^ {4}.*$|`[^`\n]+`", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")
TRAINING = re.compile(r"^ {4}(?:heturun|mpirun|torchrun|srun) .*?train_(resnet|bert)\.py([^|\n]*)", re.MULTILINE)
PARSERS = {"resnet": parse_resnet, "bert": parse_bert}


def anchors(page: str) -> set[str]:
    """What GitHub calls the headings of a page: `## Two hosts` is #two-hosts, and a second one #two-hosts-1."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", page), re.MULTILINE)
    names = [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]
    return {f"{name}-{before}" if (before := names[:at].count(name)) else name for at, name in enumerate(names)}


def links(page: Path) -> list[str]:
    """Those of a page that lead to a place in this project."""
    prose = CODE.sub("", FENCED.sub("", page.read_text()))
    return [link for link in LINK.findall(prose) if not re.match(r"\w+:", link)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_to_files_and_headings_that_are_there(page: Path) -> None:
    for link in links(page):
        file, _, anchor = link.partition("#")
        to = page.parent / file if file else page
        assert to.exists(), f"{link}: no such file"
        assert not anchor or anchor in anchors(to.read_text()), f"{link}: no such heading"


def test_readme_is_short_and_leads_to_every_page() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 250, "what is for look-up belongs in docs/"
    assert {f"docs/{page.name}" for page in PAGES if page.parent != ROOT} <= set(links(ROOT / "README.md"))


def test_tables_are_those_of_the_code() -> None:
    shown: set[str] = set()
    for page in PAGES:
        text = page.read_text()
        assert with_tables(text) == text, f"{page.name} is not as the code has it; `make tables` writes it"
        shown |= set(re.findall(r"<!-- table (\w+) -->", text))
    assert shown == set(TABLES)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_commands_have_options_that_there_are(page: Path) -> None:
    for task, options in TRAINING.findall(page.read_text().replace("\\\n", " ")):
        words = shlex.split(options, comments=True)
        PARSERS[task]([word for word in words if word != "..."])


SAID_OTHERWISE = {  # where data and results are, who runs where, and what is printed
    "data", "placement", "workers", "seed", "top_k", "runs", "out", "metrics", "checkpoint", "keep", "trace_steps",
    "disp_batches", "kvstore",
}  # fmt: skip


def of_choco(words: list[str]) -> Settings:
    return parse_resnet(choco.translate(choco_parse(words), samples=50_000, started="", cores=16, gpus=0).options)


def of_vision(words: list[str]) -> Settings:
    asked = vision_parse(words, script="imagenet.py")
    settings = vision.translate(asked, processes=4, cores=4, networks="networks.py").settings
    return replace(settings, model=settings.model.removeprefix("networks.py:"))


@pytest.mark.parametrize(
    ("script", "translated"),
    [
        ("run.py", of_choco),
        ("imtest.py", of_vision),
        ("--nproc_per_node=2 cifar.py", lambda words: zoo.translate(zoo_parse(words), cores=2).settings),
        ("train_imagenet.py", lambda words: mxnet.translate(mxnet_parse(words), cores=4).settings),
    ],
)
def test_a_command_of_another_system_is_the_same_in_our_words(
    script: str, translated: Callable[[list[str]], Settings]
) -> None:
    """The first one with this script on the page, and the next one that trains with ours."""
    page = (ROOT / "docs" / "coming-from.md").read_text().replace("\\\n", " ")
    theirs = re.search(rf"^    .*?{re.escape(script)}([^\n]*)", page, re.MULTILINE)
    assert theirs is not None
    ours = TRAINING.search(page, theirs.end())
    assert ours is not None

    def of(settings: Settings) -> dict[str, object]:
        settings = replace(settings, lr_factor=settings.lr_factor or 0.1)
        return {name: value for name, value in settings.to_values().items() if name not in SAID_OTHERWISE}

    assert of(translated(shlex.split(theirs[1], comments=True))) == of(parse_resnet(shlex.split(ours[2])))
