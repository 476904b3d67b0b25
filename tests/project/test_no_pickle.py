"""A static check that the source never unpickles data from the network."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
COLLECTIVES = (
    "all_gather_object", "gather_object", "scatter_object_list", "broadcast_object_list", "send_object_list",
    "recv_object_list",
)  # fmt: skip
LOADERS = ("pickle", "cPickle", "dill", "cloudpickle", "marshal", "shelve", "joblib")
EXEMPT_FILES = {
    "pipeline/coordination/state/journal.py",
    "pipeline/datasets/vision/cifar.py",
    "pipeline/checkpointing/dcp.py",
    "pipeline/checkpointing/dcp_metadata.py",
    "pipeline/checkpointing/torch_files.py",
}  # these read files, through their own restricted unpickler
EXEMPT_FILES.add("pipeline/split/pickling.py")  # it reads only from a line under the launcher's key; see test_lines.py
EXEMPT_FILES |= {
    "pipeline/hf_trainer/kept_samples.py",
    "pipeline/loading/processes.py",
    "pipeline/loading/startup_process.py",
    "pipeline/loading/stream_processes.py",
    "pipeline/loading/user_batches.py",
}  # these read only what passes between a worker and its own loader processes, as torch's DataLoader does
# Its socket and its files lie in a directory of mode 0700, and whoever can reach them may have it run any program.
MAY_USE_MARSHAL = "pipeline/cluster/standby/"


def unsafe_uses(text: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [node.module or ""] if isinstance(node, ast.ImportFrom) else [alias.name for alias in node.names]
            names += [alias.name for alias in node.names]
            yield from (f"line {node.lineno}: {name}" for name in names if name in (*LOADERS, *COLLECTIVES))
        elif isinstance(node, ast.Attribute) and node.attr in COLLECTIVES:
            yield f"line {node.lineno}: {node.attr}"
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("torch.load", "np.load", "numpy.load"):
            safe = {keyword.arg: ast.unparse(keyword.value) for keyword in node.keywords}
            if safe.get("weights_only") != "True" and not ast.unparse(node.func).startswith("n"):
                yield f"line {node.lineno}: torch.load without weights_only=True"
            if safe.get("allow_pickle", "False") != "False":
                yield f"line {node.lineno}: load with allow_pickle"


@pytest.mark.parametrize("package", ["pipeline", "heturun"])
def test_nothing_is_unpickled(package: str) -> None:
    files = {path.relative_to(ROOT).as_posix(): path for path in (ROOT / package).rglob("*.py")}
    found = {name: list(unsafe_uses(path.read_text())) for name, path in files.items() if name not in EXEMPT_FILES}
    for name in found:
        if name.startswith(MAY_USE_MARSHAL):
            found[name] = [use for use in found[name] if not use.endswith(": marshal")]
    assert not {name: uses for name, uses in found.items() if uses}


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "from pickle import loads",
        "dist.gather_object(1)",
        "from torch.distributed import all_gather_object",
        "torch.load(f)",
        "torch.load(f, weights_only=False)",
        "np.load(f, allow_pickle=True)",
    ],
)
def test_check_finds_unpickling(text: str) -> None:
    assert list(unsafe_uses(text))


def test_check_allows_safe_loaders() -> None:
    assert not list(unsafe_uses("torch.load(f, weights_only=True)\nnp.load(f)\njson.loads(x)\ndist.all_gather(a, b)"))
