"""Print pip constraints that pin every dependency in pyproject.toml to its lower bound, for `make test-floor`."""

import re
from pathlib import Path

PYPROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"


def floors(pyproject: str) -> list[str]:
    """Return NAME==VERSION for each NAME>=VERSION."""
    return sorted({f"{name}=={low}" for name, low in re.findall(r'"([\w.-]+)>=([\d.]+)', pyproject)})


if __name__ == "__main__":
    print("\n".join(floors(PYPROJECT.read_text(encoding="utf-8"))))
