"""Jobs of `heturun.fit` whose pipelines hang, diverge, cannot read their data, or restart too late."""

import re
from pathlib import Path

import pytest

from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun

pytestmark = pytest.mark.forkable
SCRIPT = Path(__file__).parents[1] / "helpers/scripts/unattended_script.py"


def run(folder: Path, fault: str, flags: str, *, status: int = 0, workers: int = 2, restarts: int = 0) -> str:
    launch = ["-w", str(workers), "--launcher", "local", "--max-restarts", str(restarts)]
    script = ["python3", str(SCRIPT), str(folder), fault, "--heartbeat-timeout", "20", *flags.split()]
    done = heturun(*launch, *script, cwd=folder)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def trained(output: str) -> list[int]:
    """Return the pipelines on which `fit` returned, having checked their models: an untrained one has a loss of 1.1."""
    found = re.findall(r"pipeline (\d) has loss (\S+)", output)
    assert all(float(loss) < 0.3 for _, loss in found), output
    return sorted(int(pipeline) for pipeline, _ in found)


@thorough
def test_pipeline_that_hangs_is_dropped_and_its_neighbour_finishes(tmp_path: Path) -> None:
    output = run(tmp_path, "hang", "--sync d_psgd --timeout 10")
    assert "pipeline 0 was declared lost: stage 0 hangs" in output and trained(output) == [1]


@thorough
def test_job_in_which_all_hang_ends_and_shows_where(tmp_path: Path) -> None:
    output = run(tmp_path, "all hang", "--timeout 5", status=1, workers=1)
    assert re.search(r"time.sleep\(1000\)\n.*no progress for 10 s", output)


@thorough
def test_fit_does_not_return_on_a_pipeline_that_restarts_after_the_end(tmp_path: Path) -> None:
    output = run(tmp_path, "late", "--local-sgd", restarts=1)
    assert "the job finished without rank 0" in output and trained(output) == [1]
    (kept,) = tmp_path.glob("**/model-*/model.safetensors")  # the script might have saved only on rank 0
    assert f"exported {kept.relative_to(tmp_path)}" in output or f"exported {kept}" in output


@thorough
def test_lasting_read_error_costs_only_its_pipeline(tmp_path: Path) -> None:
    output = run(tmp_path, "stale", "--preduce --overlap-sync")
    assert re.search(r"pipeline 0 is lost: .*sample \d+ cannot be read .*Stale", output) and trained(output) == [1]


@thorough
@pytest.mark.parametrize("flags", ["--preduce --overlap-sync", "--local-sgd --local-steps 8"])
def test_replica_with_nan_weights_rejoins_and_spoils_no_other(tmp_path: Path, flags: str) -> None:
    output = run(tmp_path, "nan", f"{flags} --min-replicas 2 --disp-batches 1")
    assert output.count("is restored from a healthy replica") == 1 and trained(output) == [0, 1]
    assert "times as far" not in output


@thorough
def test_job_ends_if_all_replicas_diverge(tmp_path: Path) -> None:
    output = run(tmp_path, "all nan", "--local-sgd", status=2)
    assert "the training has diverged" in output and not trained(output)
