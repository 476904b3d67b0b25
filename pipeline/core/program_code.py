"""Distinguish the program's own code from library code, by one rule for `fit`, --trainer and --split.

The program is the package that was started, the packages that define its layers and its loss, and every file that no
installer has put in place. So installing a program changes nothing, and nor does the directory of a library.
"""

import sys
import sysconfig
from collections.abc import Iterable
from functools import cache
from pathlib import Path

# These packages supply layers and commands to many programs, and have caches and threads of their own.
FRAMEWORKS = frozenset(
    """
    torch torchvision torchaudio torchao torchmetrics torch_geometric transformers diffusers peft trl accelerate timm
    sentence_transformers bitsandbytes einops flash_attn xformers liger_kernel kernels apex transformer_engine monai
    lightning pytorch_lightning lightning_fabric pytest _pytest ipykernel IPython pipeline heturun
    """.split()  # noqa: SIM905
)
_STANDARD_LIBRARY = (sysconfig.get_path("stdlib"), "<frozen")
_packages: set[str] = set()


def add_to_program(module_names: Iterable[object]) -> None:
    """Count the packages of these modules, and the package that was started, as part of the program."""
    names = {str(name).partition(".")[0] for name in (*module_names, *_started_modules())}
    _packages.update(names - FRAMEWORKS)


def program_packages() -> list[str]:
    return sorted(_packages)


def _started_modules() -> list[object]:
    main = vars(sys.modules["__main__"])
    file = str(main.get("__file__") or "")
    if file and not file.endswith(".py") and Path(file).parent.name == "bin":  # a console script imports its function
        return [getattr(value, "__module__", None) for value in list(main.values()) if callable(value)]
    return [installed_package(file)]


def is_users_file(file: str) -> bool:
    """Whether a file belongs to the program."""
    return is_loose_file(file) or installed_package(file) in _packages


def is_loose_file(file: str) -> bool:
    """Whether a file belongs neither to Python nor to an installed package."""
    return installed_package(file) is None and not file.startswith(_STANDARD_LIBRARY)


@cache
def installed_package(file: str) -> str | None:
    """Return the top-level package of a file that an installer has put in place, and None for any other file."""
    path = Path(file)
    entries = (path, *path.parents)
    installed = [entry for entry in entries if entry.parent.name in ("site-packages", "dist-packages")]
    if not installed:
        installed = [entry for entry in entries if entry.name in _installed_in(entry.parent)]
    return installed[0].name.partition(".")[0] if installed else None


@cache
def _installed_in(directory: Path) -> set[str]:
    """Return the entries of a directory that an installer has recorded there, as `pip install --target` does."""
    try:
        records = [record.read_text(errors="replace") for record in directory.glob("*.dist-info/RECORD")]
    except OSError, ValueError:
        return set()
    return {line.partition(",")[0].partition("/")[0] for record in records for line in record.splitlines()}
