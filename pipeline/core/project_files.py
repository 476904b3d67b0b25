"""Locate the files that `heturun init` writes: the training scripts, device_list.py, config/ and an example.

Their only source is the repository. setup.py copies them into a wheel as pipeline/templates/; a
checkout or an editable install reads the originals. setup.py runs this file, so it may import only the standard
library.
"""

from pathlib import Path

TEMPLATES = "pipeline/templates"  # relative to the directory that holds the packages
PATTERNS = (
    "train_resnet.py",
    "train_bert.py",
    "device_list.py",
    "config/**/*.yml",
    "config/**/*.csv",
    "config/profiles/*.json",
    "examples/paced.py",  # the model and the data of the README's comparison
)


def project_root() -> Path:
    """Return the directory that holds the project files: the wheel's copy if there is one, else the checkout."""
    packages = Path(__file__).resolve().parents[2]
    return packages / TEMPLATES if (packages / TEMPLATES).is_dir() else packages


def project_files(root: Path) -> list[Path]:
    """Return the paths of the project files under `root`, relative to it.

    Raises:
        FileNotFoundError: a pattern matches no file.
    """
    files = []
    for pattern in PATTERNS:
        matches = sorted(path.relative_to(root) for path in root.glob(pattern))
        if not matches:
            raise FileNotFoundError(f"{root / pattern} is missing")
        files += matches
    return files
