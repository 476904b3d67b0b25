"""Packaging: pip and conda get the same dependencies, and nothing installed shadows another package."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from setuptools import find_packages

from pipeline.core.tested_versions import TESTED_VERSIONS
from tests.floors import floors

ROOT = Path(__file__).resolve().parents[2]


def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def normalize(requirement: str) -> str:
    """Strip insignificant whitespace from a requirement."""
    return re.sub(r"\s*([<>=~!;,]+)\s*", r"\1", requirement.strip())


def name_of(requirement: str) -> str:
    return re.split(r"[^\w.-]", normalize(requirement))[0].lower()


def extras() -> list[str]:
    """Return the requirements of the optional features."""
    optional = project()["project"]["optional-dependencies"]
    return [entry for name, entries in optional.items() if name not in ("dev", "docs") for entry in entries]


def test_the_tests_install_every_extra() -> None:
    declared = project()["project"]
    assert set(extras()) <= {*declared["dependencies"], *declared["optional-dependencies"]["dev"]}


@pytest.mark.parametrize(("extra", "included"), [("trl", "trainer"), ("finetune", "trl"), ("finetune", "peft")])
def test_an_extra_includes_those_that_it_builds_on(extra: str, included: str) -> None:
    optional = project()["project"]["optional-dependencies"]
    bounds = {name: lower_bounds(optional[name]) for name in (extra, included)}
    assert all(bounds[extra][library] >= bound for library, bound in bounds[included].items())


def lower_bounds(requirements: list[str]) -> dict[str, tuple[int, ...]]:
    pairs = (requirement.split(">=") for requirement in requirements)
    return {library: tuple(map(int, bound.split("."))) for library, bound in pairs}


def test_the_notebook_replaces_a_peft_that_fails_beside_an_old_torchao() -> None:
    assert "heturun-source[finetune," in (ROOT / "examples/two_gpus.ipynb").read_text(encoding="utf-8")
    assert lower_bounds(project()["project"]["optional-dependencies"]["finetune"])["peft"] >= (0, 22)


@pytest.mark.parametrize(
    ("extra", "library"), [("trainer", "transformers"), ("trl", "trl"), ("trainer", "accelerate"), ("peft", "peft")]
)
def test_an_extra_installs_a_version_that_is_tested(extra: str, library: str) -> None:
    first, _ = TESTED_VERSIONS[library]
    assert f"{library}>={first}" in project()["project"]["optional-dependencies"][extra]


def test_conda_users_get_the_same_dependencies_as_pip_users() -> None:
    described = yaml.safe_load((ROOT / "environment.yml").read_text(encoding="utf-8"))
    conda = [entry for entry in described["dependencies"] if isinstance(entry, str)]
    (pip,) = [entry["pip"] for entry in described["dependencies"] if isinstance(entry, dict)]
    wanted = project()["project"]
    assert sorted(map(normalize, pip)) == sorted(
        map(normalize, [*wanted["dependencies"], *wanted["optional-dependencies"]["dev"]])
    )
    assert normalize(conda[0]) == normalize("python" + wanted["requires-python"]) and "pip" in conda


def test_floors_pin_every_dependency_to_its_lower_bound() -> None:
    pinned = floors((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    declared = [normalize(entry).partition(";")[0] for entry in project()["project"]["dependencies"]]
    assert [entry for entry in declared if entry.replace(">=", "==") not in pinned] == []
    assert len(set(map(name_of, pinned))) == len(pinned)


def test_only_heturun_and_pipeline_are_installed() -> None:
    include = project()["tool"]["setuptools"]["packages"]["find"]["include"]
    packages = find_packages(str(ROOT), include=include)
    assert {name.partition(".")[0] for name in packages} == {"heturun", "pipeline"}
    folders = {path.parent for top in ("heturun", "pipeline") for path in (ROOT / top).rglob("*.py")}
    assert {str(folder.relative_to(ROOT)).replace("/", ".") for folder in folders} == set(packages)


def test_the_command_that_is_installed_is_heturun() -> None:
    assert list(project()["project"]["scripts"]) == ["heturun"]


# modules whose distribution has another name
DISTRIBUTIONS = {
    "yaml": "pyyaml",
    "sklearn": "scikit-learn",
    "zmq": "pyzmq",
    "mlflow": "mlflow-skinny",
    "PIL": "pillow",
}
TRANSITIVE = {"numpy": "torchvision", "tqdm": "transformers"}  # they come with a dependency


def foreign_imports(pattern: str) -> Iterator[tuple[str, str]]:
    """Yield (file, top-level module) for every third-party import."""
    own = {path.name for path in ROOT.iterdir() if path.is_dir()} | {path.stem for path in ROOT.glob("*.py")}
    for path in ROOT.glob(pattern):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            tops = {name.partition(".")[0] for name in names} - own - set(sys.stdlib_module_names)
            yield from ((str(path.relative_to(ROOT)), top) for top in tops)


def test_the_top_level_datasets_directory_imports_only_our_code() -> None:
    assert {path.name for path in ROOT.glob("datasets/**/*.py")} == {"__init__.py", "prepare_wiki.py"}
    assert list(foreign_imports("datasets/**/*.py")) == []


@pytest.mark.parametrize("pattern", ["heturun/**/*.py", "pipeline/**/*.py"])
def test_every_import_is_declared(pattern: str) -> None:
    entries = [*project()["project"]["dependencies"], *extras()]
    declared = set(map(name_of, entries))
    wanted = [(file, TRANSITIVE.get(name, DISTRIBUTIONS.get(name, name))) for file, name in foreign_imports(pattern)]
    assert wanted, f"no imports in {pattern}: has it moved?"
    assert [pair for pair in wanted if pair[1] not in declared] == []
