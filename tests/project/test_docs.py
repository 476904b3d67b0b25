"""The manual: links resolve, generated tables are current, and the commands that it shows parse."""

import re
import runpy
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
from pipeline.analysis.simulate import on_pipelines
from pipeline.cli import parse_bert, parse_resnet
from pipeline.compat.chocosgd.flags import parse as choco_parse
from pipeline.compat.cifar_zoo.translate import parse as zoo_parse
from pipeline.compat.mxnet.flags import parse as mxnet_parse
from pipeline.compat.sgd_for_vision.translate import parse as vision_parse
from pipeline.placement import load_placement
from pipeline.settings import Settings
from pipeline.train.checks.efficiency import efficiency_warning
from tests.conftest import ROOT

sys.path.append(str(ROOT / "docs"))

from write_tables import TABLES, with_tables

DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("examples/*/README.md"), ROOT / "bench/README.md"])
FENCED = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"^ {4}.*$|`[^`\n]+`", re.MULTILINE)
LINK = re.compile(r"\]\(([^)\s]+)\)")
TRAINING = re.compile(  # the script's options end at a pipe or a redirection
    r"^(?:\$ )?(?:\w+=\S* )*(?:heturun|mpirun|torchrun|srun|python3?) .*?train_(resnet|bert)\.py([^|>;&\n]*)",
    re.MULTILINE,
)
PARSERS = {"resnet": parse_resnet, "bert": parse_bert}


def page_id(page: Path) -> str:
    return str(page.relative_to(ROOT))


def code_lines(page: str) -> str:
    """Return the lines of fenced and indented code blocks, unindented and with continuation lines joined."""
    lines = []
    fenced = False
    for line in page.replace("\\\n", " ").splitlines():
        if line.lstrip().startswith("```"):
            fenced = not fenced
        elif fenced or line.startswith("    "):
            lines.append(line.strip())
    return "\n".join(lines)


def anchors(page: str) -> set[str]:
    """What GitHub calls the headings of a page: `## Two hosts` is #two-hosts, and a second one #two-hosts-1."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", page), re.MULTILINE)
    names = [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]
    return {f"{name}-{before}" if (before := names[:at].count(name)) else name for at, name in enumerate(names)}


def links(page: Path) -> list[str]:
    """Return the links of a page that point into this repository."""
    prose = CODE.sub("", FENCED.sub("", page.read_text()))
    return [link for link in LINK.findall(prose) if not re.match(r"\w+:", link)]


def linked_files(page: Path) -> set[Path]:
    return {(page.parent / link.partition("#")[0]).resolve() for link in links(page)}


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_links_lead_to_existing_files_and_headings(page: Path) -> None:
    for link in links(page):
        file, _, anchor = link.partition("#")
        to = page.parent / file if file else page
        assert to.exists(), f"{link}: no such file"
        assert not anchor or anchor in anchors(to.read_text()), f"{link}: no such heading"


def test_the_readme_links_to_the_index() -> None:
    assert DOCS / "README.md" in linked_files(ROOT / "README.md")


def test_the_readme_shows_the_shipped_device_list() -> None:
    (code,) = re.findall(r"```python\n([^`]*my_device[^`]*)```", (ROOT / "README.md").read_text())
    shipped = runpy.run_path(str(ROOT / "device_list.py"))
    shown = {"rgpu": shipped["rgpu"]}
    exec(code, shown)
    assert shown["my_device"] == shipped["my_device"]


def test_the_index_links_to_every_page() -> None:
    index = DOCS / "README.md"
    assert set(DOCS.rglob("*.md")) - linked_files(index) <= {index}


def test_every_picture_is_used() -> None:
    assert set(DOCS.rglob("*.png")) <= {file for page in PAGES for file in linked_files(page)}


def test_tables_are_those_of_the_code() -> None:
    shown: set[str] = set()
    for page in PAGES:
        text = page.read_text()
        assert with_tables(text) == text, f"{page_id(page)} is out of date; run `make tables`"
        shown |= set(re.findall(r"<!-- table (\w+) -->", text))
    assert shown == set(TABLES)


def test_commands_are_found_in_fenced_and_indented_blocks_only() -> None:
    page = (
        "heturun starts train_resnet.py --prose\n\n"
        "```sh\nheturun -w 2 python3 train_resnet.py \\\n  --fenced > job.sh\n```\n\n"
        "    python3 train_bert.py --indented | less\n"
    )
    found = [(task, options.split()) for task, options in TRAINING.findall(code_lines(page))]
    assert found == [("resnet", ["--fenced"]), ("bert", ["--indented"])]


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_training_commands_parse(page: Path) -> None:
    for task, options in TRAINING.findall(code_lines(page.read_text())):
        words = shlex.split(options, comments=True)
        PARSERS[task]([word for word in words if word not in ("...", "--help")])


def examples_that_must_not_warn() -> dict[str, str]:
    """Return the commands of the manual and of --help, but not those of other systems or of an algorithm's own page."""
    pages = [page for page in PAGES if page.parent.name != "algorithms" and page.name != "other-systems.md"]
    texts = {page_id(page): code_lines(page.read_text()) for page in pages}
    for source in (ROOT / "pipeline/cli.py", *(ROOT / "heturun/commands").glob("*.py")):
        lines = source.read_text().replace('"""', "\n").replace("\\\\\n", " ").splitlines()
        texts[page_id(source)] = "\n".join(line.strip() for line in lines if line.startswith("  heturun "))
    return texts


def test_no_example_has_a_setting_that_warns_of_its_sample_efficiency() -> None:
    checked = 0
    for place, text in examples_that_must_not_warn().items():
        for command in TRAINING.finditer(text):
            if not command[0].startswith("heturun ") or command[0].startswith("heturun compare"):
                continue
            words = [word for word in shlex.split(command[2], comments=True) if word not in ("...", "--help")]
            settings = PARSERS[command[1]](words)
            if settings.placement == "auto":
                continue
            layout = load_placement(settings.placement, directory=ROOT)
            settings = on_pipelines(settings, layout.num_pipelines)
            warning = efficiency_warning(settings, stages=max(layout.depths), pipelines=layout.num_pipelines)
            assert not warning, f"{place}: {command[0]}"
            checked += 1
    assert checked > 20


NOT_COMPARED = {  # where data and results are, who runs where, and what is printed
    "data", "placement", "workers", "seed", "top_k", "runs", "out", "metrics", "checkpoint", "keep", "trace_steps",
    "disp_batches", "kvstore", "typed",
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
def test_a_command_of_another_system_has_the_settings_of_its_translation(
    script: str, translated: Callable[[list[str]], Settings]
) -> None:
    """Compare the page's first command with this script and the next one with train_resnet.py."""
    page = code_lines((DOCS / "migration" / "other-systems.md").read_text())
    theirs = re.search(rf"^.*?{re.escape(script)}([^\n]*)", page, re.MULTILINE)
    assert theirs is not None
    ours = TRAINING.search(page, theirs.end())
    assert ours is not None

    def of(settings: Settings) -> dict[str, object]:
        settings = replace(settings, lr_factor=settings.lr_factor or 0.1)
        return {name: value for name, value in settings.to_values().items() if name not in NOT_COMPARED}

    assert of(translated(shlex.split(theirs[1], comments=True))) == of(
        parse_resnet(shlex.split(ours[2], comments=True))
    )
