"""Being free of torch is a property of a module, in whichever package it lies.

A module has it if importing it imports no torch, directly or through others. It is required of the launcher, of all
that the launcher imports, of the packages below, and of every module whose docstring claims it.
"""

import ast
import re
import subprocess
import sys

import pytest

from tests.project.test_layering import ROOT, imports, is_in, listed, module_name, names, parsed

# What --help, the coordinator and the planner load by name.
WITHOUT_TORCH = names(
    """
    cli cluster.snapshots coordination core errors hetero.emulator.spec hetero.parse hetero.slowdowns placement planning
    report.divergence report.live_stats schedules.orders settings stage.memory_estimate sync.comm_ops
    """
)
CLAIM = re.compile(r"(does not import|imports no|without importing) torch", re.IGNORECASE)


def sources(root):
    paths = [*(root / "pipeline").rglob("*.py"), *(root / "heturun").rglob("*.py")]
    return {module_name(path, root): parsed(path)[1] for path in paths}


def imports_at_load(tree):
    definitions = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    statements = [node for node in tree.body if not isinstance(node, definitions)]
    return [name for _, name in imports(ast.Module(statements, []))]


def chain_to_torch(name, trees, seen):
    """Return the modules through which importing a module, or a name in one, imports torch; [] if it does not."""
    if name == "torch":
        return [name]
    if not name or name in seen:
        return []
    seen.add(name)
    parent = name.rpartition(".")[0]
    if name not in trees:
        return chain_to_torch(parent, trees, seen)
    for imported in (parent, *imports_at_load(trees[name])):
        if chain := chain_to_torch(imported, trees, seen):
            return [name, *chain]
    return []


def required_names(trees):
    required = set()
    for module, tree in trees.items():
        docstring = " ".join((ast.get_docstring(tree) or "").split())
        if is_in(module, "heturun"):
            required |= {module, *(name for _, name in imports(tree))}
        elif listed(module, WITHOUT_TORCH) or CLAIM.search(docstring):
            required.add(module)
    return sorted(required)


def first_violation(root):
    trees = sources(root)
    seen = set()
    for name in required_names(trees):
        if chain := chain_to_torch(name, trees, seen):
            return " -> ".join(chain)
    return None


def test_no_module_that_must_be_free_of_torch_leads_to_it():
    assert {f"pipeline.{name}" for name in WITHOUT_TORCH} <= sources(ROOT).keys()
    assert first_violation(ROOT) is None


@pytest.mark.parametrize(
    ("file", "text", "expected"),
    [
        ("pipeline/a.py", '"Does not import torch."\nimport pipeline.heavy', "pipeline.a -> pipeline.heavy -> torch"),
        ("pipeline/a.py", "import pipeline.heavy", None),
        ("pipeline/placement.py", "import torch", "pipeline.placement -> torch"),
        ("heturun/a.py", "def f():\n    from pipeline.heavy import nn", "pipeline.heavy -> torch"),
        ("heturun/a.py", "if TYPE_CHECKING:\n    import pipeline.heavy", None),
    ],
    ids=["claimed", "not claimed", "listed", "local to the launcher", "for types"],
)
def test_a_violation_is_reported_with_its_chain(tmp_path, file, text, expected):
    for name, source in {"pipeline/heavy.py": "from torch import nn", file: text}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(source)
    assert first_violation(tmp_path) == expected


@pytest.mark.integration
def test_these_modules_load_where_torch_is_missing():
    """This also covers what other libraries and lazy re-exports import."""
    trees = sources(ROOT)
    modules = {name if name in trees else name.rpartition(".")[0] for name in required_names(trees)}
    library = sorted(module for module in modules if is_in(module, "pipeline"))
    code = f"import sys; sys.modules['torch'] = None; import {', '.join(library)}"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
