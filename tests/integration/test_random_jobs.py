"""A few seeds of tests/random_jobs, chosen for what they cover; `make search` runs many."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.random_jobs.drawing import draw

pytestmark = [pytest.mark.forkable(transformers=True), pytest.mark.xdist_group("random jobs")]

CHOSEN = {  # name -> a seed, and the features that it was chosen for
    "fit-qlora-split-generation": (
        174,
        {"api": "fit", "tune": "qlora", "load": "meta", "layout": "2x1", "generate": "beams", "best": "score"},
    ),
    "fit-sigterm-and-resume": (
        11109,
        {"api": "fit", "stop": "sigterm", "layout": "2x1", "resumed_layout": "1x2", "optimizer": "adamw"},
    ),
    "pipeline-unequal": (
        8701,
        {"api": "loop", "layout": "1+2", "microbatches": "counts", "ignored_labels": "rows"},
    ),
    "trainer-split-qlora": (194, {"api": "trainer", "tune": "qlora", "resumed_layout": "3x1"}),
    "trainer-sigterm-and-resume": (
        5370,
        {
            "api": "trainer",
            "stop": "sigterm",
            "layout": "1x2",
            "resumed_layout": "2x1",
            "accumulate": 3,
            "best": "score",
        },
    ),
}
PLANTED = {  # api -> a seed, and values that must differ if the reference's learning rate is off by 1 %
    "fit": (1794, ["weights/", "export/weights/"]),
    "trainer": (
        2400,
        ["whole/0/logs/0/learning_rate", "whole/0/logs/2/loss", "whole/0/files/checkpoint-2/weights/"],
    ),
}


class Search(NamedTuple):
    out: Path
    status: int
    output: str

    def outcome(self, name):
        path = self.out / f"{name}.json"
        assert path.exists(), self.output
        return json.loads(path.read_text())


@pytest.fixture(scope="module")
def search(tmp_path_factory):
    """Run all seeds in one process, which imports everything once."""
    out = tmp_path_factory.mktemp("random-jobs")
    command = [sys.executable, ROOT / "tests/random_jobs/__main__.py"]
    command += [str(seed) for seed, _ in CHOSEN.values()]
    command += ["--planted", *(str(seed) for seed, _ in PLANTED.values())]
    command += ["--at-once", "1", "--out", out]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, env=clean_environment(), start_new_session=True, **streams) as process:
        try:
            output, _ = process.communicate(timeout=500)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return Search(out, process.returncode, output)


@thorough
@pytest.mark.parametrize(("seed", "features"), CHOSEN.values(), ids=CHOSEN)
def test_a_random_job_equals_its_reference(search, seed, features):
    assert features.items() <= vars(draw(seed)).items(), (
        "the seed now draws another job; choose one with these features"
    )
    outcome = search.outcome(f"seed-{seed}")
    assert outcome["verdict"] == "equal", f"{outcome}\nlogs: {search.out}"


@thorough
@pytest.mark.parametrize("api", PLANTED)
def test_a_planted_difference_fails_the_search(search, api):
    seed, wrong_values = PLANTED[api]
    name = f"planted-{seed}"
    assert draw(seed).api == api
    assert search.outcome(name)["verdict"] == "different", search.output
    differences = (search.out / name / "differences.txt").read_text().splitlines()
    for prefix in wrong_values:
        assert any(line.startswith(prefix) for line in differences), prefix
    assert search.status == 1
    assert name in search.output.partition("failed: ")[2]
