"""Output encoding: ASCII fallback for terminals without Unicode, and strictly valid JSON."""

import io
import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from pipeline.core.io.encoding import finite, to_json, write_line
from tests.conftest import ROOT


def terminal(encoding: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BytesIO(), encoding=encoding)


def written_text(line: str, encoding: str) -> str:
    stream = terminal(encoding)
    write_line(line, stream)
    assert isinstance(stream.buffer, io.BytesIO)
    return stream.buffer.getvalue().decode(encoding)


@pytest.mark.parametrize(
    ("encoding", "expected"), [("utf-8", "é λ\n"), ("ascii", "\\xe9 \\u03bb\n"), ("latin-1", "\\xe9 \\u03bb\n")]
)
def test_write_line_falls_back_to_ascii_if_the_encoding_requires_it(encoding: str, expected: str) -> None:
    assert written_text("é λ", encoding) == expected


def test_write_line_keeps_encodable_characters() -> None:
    assert written_text("é", "latin-1") == "é\n"


def test_nested_non_finite_floats_become_json_null() -> None:
    values = {"curve": [(1, math.nan), (2, 0.5)], "ranks": [{"mixing": {"distance": math.inf}, "host": "a"}]}
    assert finite(values) == {"curve": [[1, None], [2, 0.5]], "ranks": [{"mixing": {"distance": None}, "host": "a"}]}

    def refuse(word: str) -> Any:
        raise AssertionError(f"{word} is no JSON")

    assert json.loads(to_json(values, indent=1), parse_constant=refuse) == finite(values)


@pytest.mark.integration
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full, the disk that is always full")
def test_full_disk_on_stdout_warns_once_and_does_not_end_the_job() -> None:
    script = (
        "from pipeline.core.io.stdout import print_line\nfor n in range(3): print_line(str(n))\nraise SystemExit(7)"
    )
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-c", script], cwd=ROOT, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60
        )
    assert done.returncode == 7, "it went on to its own end"
    assert done.stderr.count("\n") == 1 and done.stderr.startswith("WARNING: stdout cannot be written (No space left")
