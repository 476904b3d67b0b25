"""Plugins given as FILE.py:NAME: custom models, datasets, schedules and synchronisers, and their error messages."""

import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from pipeline import datasets
from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.models.layered import build_blocks, full_state
from pipeline.models.profiler import blocks_and_sizes
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.registry import is_elastic
from pipeline.zoo import make_model
from pipeline.zoo.bert_config import shape_of
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, heturun

pytestmark = pytest.mark.forkable

HEAD = """
from functools import partial
import torch
from torch import nn
from torch.utils.data import TensorDataset
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def write(text: str, name: str = "mine.py") -> None:
    Path(name).write_text(HEAD + text)


@thorough
@pytest.mark.integration
def test_example_plugins_train_end_to_end(folder: Path) -> None:
    own = {"--model": "net", "--dataset": "spirals", "--pipeline": "deep", "--sync": "HalfWay"}
    named = [word for option, name in own.items() for word in (option, f"examples/own.py:{name}")]
    options = ["--placement", "2x2", "--batch-size", "32", "--epochs", "3", "--learning-rate", "0.05"]
    done = heturun("-w", "4", sys.executable, str(ROOT / "train_resnet.py"), *options, *named, cwd=folder)
    assert done.returncode == 0, done.stderr
    assert re.search(r"schedule \S*examples/own.py:deep; blocks per stage", done.stdout)
    assert len(re.findall("EVAL", done.stdout)) == 3


@pytest.mark.integration
def test_plugin_syntax_error_ends_the_job_with_one_line_and_status_2(folder: Path) -> None:
    write("def net(num_classes):\n    return [nn.Linear(2, 2)\n")
    command = [sys.executable, str(ROOT / "train_resnet.py"), "--dataset", "digits", "--placement", "1x1"]
    done = heturun("-w", "1", "--launcher", "local", *command, "--model", "mine.py:net", cwd=folder)
    assert done.returncode == 2
    assert re.fullmatch(r"error: mine.py, line 7: SyntaxError: .*", done.stderr.splitlines()[-1])


def test_num_classes_includes_classes_only_in_the_validation_set(folder: Path) -> None:
    write(
        "def pairs(labels):\n    return TensorDataset(torch.zeros(len(labels), 2), torch.tensor(labels))\n"
        "def rare():\n    return pairs([0, 1, 2]), pairs([3, 0])\n"
    )
    splits = dataset("mine.py:rare")
    assert splits.train.num_classes == 4


def model(given: str) -> Any:
    return make_model(given, num_classes=3, image_size=8)


def dataset(given: str) -> Any:
    return datasets.load(given, seed=1)


def synchroniser(given: str) -> Any:
    return make_synchroniser(Settings(sync=given))


MAKERS: dict[str, Callable[[str], Any]] = {
    "--model": model,
    "--dataset": dataset,
    "--sync": synchroniser,
    "--pipeline": schedule_of,
}


@pytest.mark.parametrize("option", MAKERS)
def test_bad_plugin_file_or_name_gives_a_one_line_error_for_every_option(folder: Path, option: str) -> None:
    make = MAKERS[option]
    write("def one(): ...\nclass Two: ...\nthree = 3\n")
    for given, expected in (
        ("none.py:x", rf"^{option} none.py:x: there is no file .*none.py; use {option} FILE.py:NAME$"),
        ("mine.py:x", rf"^{option} mine.py:x: mine.py does not define x; it defines one, Two$"),
        ("mine.py:three", rf"^{option} mine.py:three: expected a (function|Schedule).*, but got 3$"),
    ):
        with pytest.raises(UserError, match=expected):
            make(given)
    write("\n\nthree = nix\n")
    with pytest.raises(UserError, match=r"^mine.py, line 8: NameError: name 'nix' is not defined$"):
        make("mine.py:three")


@pytest.mark.parametrize(
    ("option", "text", "expected"),
    [
        (
            "--model",
            "def f(width): ...",
            "mine.py:f requires the argument width, which heturun cannot supply; "
            "the available arguments are num_classes, image_size$",
        ),
        (
            "--model",
            "def f(): return {'a': 1}",
            "returns {'a': 1}; return a list of functions that each build one block",
        ),
        ("--model", "def f(): return nn.Linear(1, 1)", "return a list of functions"),
        ("--dataset", "def f(): return 3", "returns 3; expected Splits, or one or two data sets whose samples are"),
        ("--dataset", "def f(): return ['ab']", "expected Splits, or one or two data sets whose samples are"),
        ("--sync", "def f(settings): return settings.seed", "returns 0, which cannot mix"),
    ],
)
def test_plugin_with_wrong_arguments_or_return_type_is_rejected(
    folder: Path, option: str, text: str, expected: str
) -> None:
    write(text)
    with pytest.raises(UserError, match=re.escape(option) + ".*" + expected):
        MAKERS[option]("mine.py:f")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[lambda: 3]", "block 0 is 3; expected an nn.Module"),
        ("[nn.ReLU, partial(nn.LazyLinear, 2)]", "block 1 infers its si"),
    ],
)
def test_non_module_or_lazy_block_is_rejected_when_built(folder: Path, text: str, expected: str) -> None:
    write(f"def net(): return {text}")
    with pytest.raises(UserError, match=f"--model mine.py:net: {expected}"):
        blocks_and_sizes(model("mine.py:net"))


def test_plugin_is_found_next_to_the_script_and_can_import_sibling_modules(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "sub").mkdir()
    write("from neighbour_of_own import width\ndef net(): return [partial(nn.Linear, width, 2)]", "sub/mine.py")
    write("width = 5", "sub/neighbour_of_own.py")
    monkeypatch.setattr(sys, "argv", ["sub/train.py"])
    assert model("mine.py:net").blocks[0].build().in_features == 5


FUNCTIONS = "[partial(nn.Linear, 6, 4), nn.Tanh, partial(nn.Linear, 4, num_classes)]"
SEQUENTIAL = "nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, num_classes))"


@pytest.mark.parametrize("parts", [FUNCTIONS, SEQUENTIAL])
def test_custom_model_weights_are_partition_independent_and_load_into_sequential(folder: Path, parts: str) -> None:
    write(f"def net(num_classes): return {parts}")
    before = torch.get_rng_state()
    net = make_model("mine.py:net", num_classes=3, example=(torch.zeros(6),))
    assert torch.equal(before, torch.get_rng_state())
    whole = full_state(net, list(build_whole(net, 7).links))
    cut = {
        name: tensor
        for i in range(3)
        for name, tensor in full_state(net, build_blocks(net, i, i + 1, 7), start=i).items()
    }
    assert whole.keys() == cut.keys() and all(torch.equal(whole[name], cut[name]) for name in whole)
    plain = nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 3))
    plain.load_state_dict(whole)
    assert torch.equal(plain(net.sample(2)[0]), build_whole(net, 7)(*net.sample(2)))  # type: ignore[arg-type]


def test_a_stage_builds_only_its_own_blocks_of_a_list_of_functions(folder: Path) -> None:
    write("def never(): raise SystemExit('built')\ndef net(): return [nn.Tanh, never]")
    assert len(build_blocks(model("mine.py:net"), 0, 1, 0)) == 1


def test_custom_bert_model_defaults_to_the_bert_base_vocabulary_size() -> None:
    assert shape_of("mine.py:net", None).vocab_size == 30522
    assert shape_of("mine.py:net", '{"vocab_size": 9}').vocab_size == 9


def test_custom_dataset_of_pairs_loads_and_infers_num_classes(folder: Path) -> None:
    write(
        "def two(seed): return TensorDataset(torch.full((3, 2), seed), torch.tensor([0, 4, 1])), [(torch.ones(2), 1)]"
    )
    splits = datasets.load("mine.py:two", seed=5)
    assert (splits.train.size, splits.train.num_classes) == (3, 5)
    assert [each.tolist() for each in splits.train.inputs[1, 2]] == [[5, 5]]
    assert [each.tolist() for each in splits.train.targets[1, 1]] == [4]
    assert splits.val is not None and splits.val.size == 1
    assert datasets.load("mine.py:two", seed=5, validation=False).val is None


def test_num_classes_comes_from_the_classes_attribute_if_present(folder: Path) -> None:
    write("class Two(TensorDataset): classes = ['ape', 'bee']\ndef one(): return Two(torch.ones(9, 1), torch.ones(9))")
    assert datasets.load("mine.py:one").train.num_classes == 2


@pytest.mark.parametrize(
    ("text", "elastic"),
    [
        ("class Ring: ...", True),
        ("class Ring:\n    elastic = False", False),
        ("class Ring:\n    elastic: bool = False", False),
        ("def Ring(settings): ...\nRing.elastic = False", False),
        ("class Other:\n    elastic = False\nclass Ring: ...", True),
        ("class Ring(", True),  # the job reports the syntax error later
    ],
)
def test_is_elastic_inspects_a_plugin_without_executing_it(folder: Path, text: str, elastic: bool) -> None:
    Path("mine.py").write_text(f"{text}\nraise SystemExit('it was run')" if text[-1] != "(" else text)
    assert is_elastic("mine.py:Ring") == elastic
    assert is_elastic("none.py:Ring")


TUNED = """
class Tuned:
    def __init__(self, alpha, settings, more=None):
        self.given = alpha, more
    def mix(self): ...
"""
NOT_KEYWORDS = ("0.3", "alpha=mean", "alpha=1,alpha=2", "alpha=1)(more=2", "alpha=", "**{}")


def test_a_synchroniser_gets_the_literals_after_its_name(folder: Path) -> None:
    write(TUNED)
    assert synchroniser("mine.py:Tuned:alpha=-0.3,more=('a.py:b', [1, 2])").given == (-0.3, ("a.py:b", [1, 2]))


@pytest.mark.parametrize(
    ("option", "arguments", "expected"),
    [
        *[("--sync", text, "expected different keywords with Python literals") for text in NOT_KEYWORDS],
        ("--sync", "alpha=1,beta=2", "has no parameter beta; it takes alpha, settings, more$"),
        ("--model", "alpha=1", "passes no arguments; use --model mine.py:Tuned$"),
        ("--pipeline", "alpha=1", "passes no arguments"),
    ],
)
def test_arguments_that_a_plugin_cannot_take_are_refused(
    folder: Path, option: str, arguments: str, expected: str
) -> None:
    write(TUNED)
    with pytest.raises(UserError, match=expected):
        MAKERS[option](f"mine.py:Tuned:{arguments}")
