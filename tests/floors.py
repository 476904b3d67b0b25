"""Print pip constraints that pin every dependency in pyproject.toml to its lower bound, for `make test-floor`.

Given the name of an extra, print only its own bounds.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

PYPROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"


def floors(pyproject: str) -> list[str]:
    """Return NAME==VERSION for the first NAME>=VERSION of each name, since an extra may ask for a later one."""
    lowest: dict[str, str] = {}
    for name, low in re.findall(r'"([\w.-]+)>=([\d.]+)', pyproject):  # Python 3.10 has no tomllib
        lowest.setdefault(name, low)
    return [f"{name}=={low}" for name, low in lowest.items()]


if __name__ == "__main__":
    text = PYPROJECT.read_text(encoding="utf-8")
    (lowest,) = re.findall(r'requires-python = ">=([\d.]+)"', text)
    if lowest != (running := "{}.{}".format(*sys.version_info)):
        sys.exit(
            f"this is Python {running}, but the lowest declared is {lowest}; set FLOOR_PYTHON and a new FLOOR_VENV"
        )
    if len(sys.argv) > 1:
        (text,) = re.findall(rf"^{sys.argv[1]} = \[.*?\]", text, re.MULTILINE | re.DOTALL)
    print("\n".join(floors(text)))
