"""Compares what unchanged_program.py writes under heturun with what it writes in one process."""

import subprocess
import sys

import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from tests.helpers.heturun_jobs import ROOT, clean_environment

SCRIPT = str(ROOT / "tests/helpers/scripts/unchanged_program.py")
SHORT_SCENARIOS = ("barriers", "own_classes")


def assert_as_stock(ours, stock, scenario, ranks=2):
    for rank in range(ranks):
        seen = torch.load(ours / f"{scenario}-{rank}.pt")
        assert_close(seen, torch.load(stock / f"{scenario}-0.pt"), atol=1e-5, rtol=0)
    for path in (stock / scenario).glob("*.safetensors"):
        assert_close(load_file(ours / scenario / path.name), load_file(path), atol=1e-5, rtol=0)


def short_program(output):
    return (sys.executable, SCRIPT, "--output", str(output), "--scenarios", ",".join(SHORT_SCENARIOS))


def assert_short_program_as_stock(output):
    stock = output / "stock"
    subprocess.run(short_program(stock), env=clean_environment(), check=True, timeout=240)
    for scenario in SHORT_SCENARIOS:
        assert_as_stock(output, stock, scenario)
