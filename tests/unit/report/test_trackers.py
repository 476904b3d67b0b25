"""--report-to, with the real packages: W&B offline, and MLflow on local files."""

import json
import struct
import threading
from pathlib import Path

import pytest

from pipeline.errors import UserError
from pipeline.report import trackers
from tests.conftest import thorough
from tests.helpers.scripts.evaluation_script import fit

BLOCK, HEADER = 32768, 7  # of the LevelDB log in which W&B stores an offline run


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    variables = {
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        **dict.fromkeys(("WANDB_X_DISABLE_STATS", "WANDB_X_DISABLE_META", "WANDB_X_DISABLE_MACHINE_INFO"), "true"),
        **dict.fromkeys(("WANDB_DIR", "WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"), str(tmp_path)),
        "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def warnings(monkeypatch):
    found = []
    monkeypatch.setattr(trackers.logger, "warning", found.append)
    return found


def two_jobs(tracker):
    """Train 4 steps, and resume for 2 more; return the accuracy at the end."""
    options = {"report_to": [tracker], "checkpoint": "ck", "resume": True, "eval_steps": 2, "disp_batches": 2}
    fit(max_steps=4, clip_grad_norm=1.0, **options)
    return fit(max_steps=6, clip_grad_norm=1.0, **options).metrics["eval_accuracy"]


def wandb_history(path):
    from wandb.proto.wandb_internal_pb2 import Record

    data = path.read_bytes()
    at = HEADER
    whole = b""
    while at < len(data):
        if BLOCK - at % BLOCK < HEADER:
            at += BLOCK - at % BLOCK
            continue
        _, size, kind = struct.unpack_from("<IHB", data, at)
        whole = whole + data[at + HEADER : at + HEADER + size]
        at = at + HEADER + size
        if kind in (1, 4):  # a whole record, or its last piece
            items = Record.FromString(whole).history.item
            whole = b""
            yield {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


@pytest.mark.integration
def test_a_resume_continues_the_run_in_wandb(warnings):
    wandb = pytest.importorskip("wandb")
    try:
        accuracy = two_jobs("wandb")
    finally:
        wandb.teardown()
    files = sorted(Path("wandb").glob("offline-run-*/*.wandb"))
    rows = [row for path in files for row in wandb_history(path)]
    assert len({path.name for path in files}) == 1 and not warnings
    assert [row["train/global_step"] for row in rows if "train/grad_norm" in row] == [2, 4, 6]
    assert [row["eval/accuracy"] for row in rows if "eval/accuracy" in row][2:] == [accuracy]


@thorough
def test_a_resume_continues_the_run_in_mlflow_and_another_job_begins_its_own(warnings):
    mlflow = pytest.importorskip("mlflow")
    accuracy = two_jobs("mlflow")
    client = mlflow.MlflowClient()
    experiments = [client.get_experiment_by_name("heturun").experiment_id]
    (run,) = client.search_runs(experiments)
    for name in ("loss", "eval_loss", "grad_norm", "tokens_per_second"):
        assert sorted(each.step for each in client.get_metric_history(run.info.run_id, name)) == [2, 4, 6]
    assert (run.data.metrics["eval_accuracy"], run.data.params["batch_size"]) == (accuracy, "8")
    assert run.info.status == "FINISHED" and not warnings
    fit(max_steps=1, report_to="mlflow")
    assert len(client.search_runs(experiments)) == 2


def test_trackers_that_fail_or_hang_only_warn(tmp_path, monkeypatch, warnings):
    pytest.importorskip("mlflow")
    released = threading.Event()

    class Hanging:
        def open(self, *args):
            released.wait()
            raise ConnectionError

    (tmp_path / "mlruns").write_text("a file in place of the directory")
    assert fit(report_to="mlflow").steps == 10
    warning = warnings.pop()
    assert "mlflow has failed (" in warning and "); training continues" in warning
    monkeypatch.setattr(trackers, "TRACKERS", {"mlflow": Hanging})
    monkeypatch.setattr(trackers, "CLOSE_S", 0.01)
    assert fit(report_to="mlflow").steps == 10
    assert "mlflow did not finish" in warnings.pop()
    released.set()


def test_a_missing_package_is_named_before_training(monkeypatch):
    monkeypatch.setattr(trackers, "find_spec", lambda name: None)
    with pytest.raises(UserError, match=r"pip install 'heturun\[wandb\]'"):
        fit(report_to="wandb")
