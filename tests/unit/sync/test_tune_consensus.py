"""`heturun tune-consensus`: its table, recommended step size, plot and usage errors."""

from pathlib import Path

import pytest

from heturun.__main__ import main

QUICK = ["tune-consensus", "-n", "4", "--rounds", "40", "--stepsizes", "4,0.05,0.001"]


@pytest.mark.parametrize("option", ["--compressor", "--comm-op"])
def test_best_step_size_is_printed_and_plotted(tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str) -> None:
    plot = tmp_path / "new" / "gossip.png"
    assert main([*QUICK, option, "top-k:0.01", "--out", str(plot)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "ring of 4, top-k:0.01: consensus distance, relative to round 0"
    assert lines[1].split() == ["step", "size", "round", "10", "round", "20", "round", "40"]
    assert lines[2].split()[-1] == "inf"
    assert "best: --consensus-stepsize 0.05" in lines
    assert lines[-1] == f"plot: {plot}"
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_reports_when_no_step_size_converges(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["tune-consensus", "-n", "4", "--rounds", "40", "--stepsizes", "1", "--compressor", "top-k:0.01"]
    assert main([*words, "--out", str(tmp_path / "x.png")]) == 0
    assert "best: none, since no step size converges" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--topology", "rng"], "--topology rng: choose from "),
        (["--topology", "base-k"], "--topology base-k: CHOCO-SGD needs a static graph"),
        (["--compressor", "qsgd:4"], "--compressor qsgd:4 is not contractive"),
        (["--compressor", "sgn"], "--compressor sgn: choose from "),
        (["--stepsizes", "0.5,x"], "--stepsizes 0.5,x: expected numbers, as in 0.5,0.2,0.1"),
        (["--stepsizes", "-1"], "--consensus-stepsize -1: expected a number above 0"),
        (
            ["--out", "/dev/null/x.png"],
            "--out /dev/null/x.png: cannot be written (Not a directory); use a writable path",
        ),
        (["-n", "1"], "-n 1 --rounds 100: expected at least 2 replicas and at least 1 round"),
    ],
)
def test_invalid_option_exits_with_a_usage_error(
    capsys: pytest.CaptureFixture[str], words: list[str], expected: str
) -> None:
    assert main(["tune-consensus", *words]) == 2
    assert capsys.readouterr().err.startswith(f"heturun: {expected}")
