"""Only pipeline/torch_internals.py imports or names the private modules, classes and functions of torch."""

import ast
import re
import runpy
from pathlib import Path

import pytest

from pipeline import torch_internals
from pipeline.errors import UserError

ROOT = Path(__file__).resolve().parents[2]
HOME = ROOT / "pipeline/torch_internals.py"
# The classes that it names are part of the format of checkpoints, and their package is slow to import.
CHECKPOINT_FORMAT = ROOT / "pipeline/checkpointing/dcp_metadata.py"
PRIVATE = re.compile(r"torch(\.\w+)*\._[A-Za-z]\w*")
# torch documents the first, and tensor subclasses cannot be made without the others.
ALLOWED = re.compile(r"torch\.(_foreach_\w+|Tensor\._make_(wrapper_)?subclass)")


def private_names(source: str) -> set[str]:
    """Return the private names of torch that a module imports, or reaches from what it imports."""
    nodes = list(ast.walk(ast.parse(source)))
    used = set()
    full_names = {"torch": "torch"}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                full_names[alias.asname or alias.name] = prefix + alias.name
                used.add(prefix + alias.name)
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr.startswith("_"):
            first, _, rest = ast.unparse(node).partition(".")
            used.add(f"{full_names.get(first)}.{rest}")
    return {name for name in used if PRIVATE.match(name) and not ALLOWED.match(name)}


def test_private_names_of_torch_stay_in_one_module() -> None:
    found = []
    for path in sorted({*ROOT.glob("pipeline/**/*.py"), *ROOT.glob("heturun/**/*.py")} - {HOME, CHECKPOINT_FORMAT}):
        source = path.read_text()
        if "torch" in source:
            found += [f"{path.relative_to(ROOT)}: {name}" for name in private_names(source)]
    assert not found, f"take these from {HOME.relative_to(ROOT)}:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import torch.nn\ntorch._C.DisableTorchFunction()", {"torch._C"}),
        ("import torch._dynamo", {"torch._dynamo"}),
        ("def f():\n    from torch.utils._pytree import tree_map", {"torch.utils._pytree.tree_map"}),
        ("from torch.overrides import _pop_mode as pop", {"torch.overrides._pop_mode"}),
        ("import torch.distributed as dist\ndist.c10d._world", {"torch.distributed.c10d._world"}),
        ("from torch import nn\nnn.modules.conv._ConvNd", {"torch.nn.modules.conv._ConvNd"}),
        ("import os, torch\nos._exit, torch.__version__, torch._foreach_add_, module._parameters", set()),
    ],
)
def test_every_spelling_of_a_private_name_is_found(source: str, expected: set[str]) -> None:
    assert private_names(source) == expected


def internals_without(monkeypatch: pytest.MonkeyPatch, *paths: str) -> dict:
    """Return the members of a copy of that module, as it loads where torch lacks these names."""
    with monkeypatch.context() as without:
        for path in paths:
            without.delattr(path)
        return runpy.run_path(str(HOME))


def test_a_name_that_is_gone_fails_only_where_it_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    internals = internals_without(
        monkeypatch,
        "torch.utils.data.dataloader._MultiProcessingDataLoaderIter",
        "torch.utils._python_dispatch.TorchDispatchMode",
        "torch._C.DispatchKey",
        "torch._C._is_alias_of",
    )
    assert internals["tree_leaves"]({"a": [1]}) == [1]

    class Mode(internals["TorchDispatchMode"]):
        pass

    for name, use in [
        ("_MultiProcessingDataLoaderIter", lambda: isinstance(1, internals["MultiProcessingLoaderIter"])),
        ("TorchDispatchMode", Mode),
        ("DispatchKey", lambda: internals["DispatchKey"].Python),
        ("_is_alias_of", lambda: internals["is_alias_of"](1, 2)),
    ]:
        with pytest.raises(UserError, match=rf"has no torch\S+{name}, .* a tested version \(2\.14 to "):
            use()


@pytest.mark.parametrize(
    ("name", "use"),
    [
        ("torch._C._current_graph_task_id", torch_internals.is_in_backward),
        ("torch.autograd.forward_ad._current_level", torch_internals.is_forward_ad_active),
    ],
)
def test_so_does_one_that_is_looked_up_at_each_call(monkeypatch: pytest.MonkeyPatch, name, use) -> None:
    monkeypatch.delattr(name)
    with pytest.raises(UserError, match=rf"has no {name}, .* a tested version"):
        use()


def test_this_release_has_every_name() -> None:
    assert [name for name, value in vars(torch_internals).items() if isinstance(value, torch_internals._Gone)] == []
