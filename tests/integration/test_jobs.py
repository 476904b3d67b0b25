"""Multi-process jobs: replicas equal one large batch, transports agree, and checkpoints can be repartitioned."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from pipeline.checkpointing import dcp
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import even_cut, losses

pytestmark = pytest.mark.forkable

ROOT = Path(__file__).resolve().parents[2]
TINY = ROOT / "tests/helpers/scripts/tiny_task.py"
BIN = Path(sys.executable).parent


def heturun(
    folder: Path,
    layout: str,
    *,
    launcher: str = "auto",
    task: dict[str, Any] | None = None,
    status: int = 0,
    servers: int = 0,
    words: tuple[str, ...] = (),
    **values: Any,
) -> str:
    """Run the tiny task under heturun, assert its exit `status`, and return its output.

    `words` are extra command-line arguments, for options that the launcher itself must see.
    """
    stages, pipelines = (int(number) for number in layout.removeprefix("local_").split("x"))
    held = (values.get("stages_per_worker") or 2) if values.get("pipeline") == "interleaved" else 1
    settings = json.dumps({"placement": layout, "partition": even_cut(stages * held), **values})
    command = [
        sys.executable, "-m", "heturun", "-w", str(stages * pipelines), "-s", str(servers), "--launcher", launcher,
        sys.executable, str(TINY), str(folder), settings, json.dumps(task or {}),
        "--placement", layout if "local" not in layout else f"{ROOT / 'device_list.py'}:{layout}", *words,
    ]  # fmt: skip
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    environment["PATH"] = f"{BIN}:{environment['PATH']}"
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=150, cwd=ROOT)
    assert done.returncode == status, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + done.stderr


def launchers() -> list[str]:
    return ["mpi", "local"] if (BIN / "mpirun").exists() or shutil.which("mpirun") else ["local"]


def final(directory: Path) -> dict[str, torch.Tensor]:
    folder = dcp.latest(directory)
    tensors = {name: torch.zeros(shape) for name, shape in dcp.read_shapes(folder).items()}
    dcp.load(folder, tensors)
    return tensors


def assert_close(one: dict[str, torch.Tensor], two: dict[str, torch.Tensor], tolerance: float) -> None:
    assert one.keys() == two.keys()
    for name in one:
        torch.testing.assert_close(
            one[name], two[name], rtol=tolerance, atol=tolerance, msg=lambda m, n=name: f"{n}: {m}"
        )


@thorough(except_cases=launchers()[:1])
@pytest.mark.parametrize("launcher", launchers())
def test_two_pipelines_of_two_stages_equal_one_process_with_the_double_batch(tmp_path: Path, launcher: str) -> None:
    options: dict[str, Any] = {"task": {"train_size": 48}, "clip_grad_norm": 0.5}
    heturun(tmp_path / "four", "local_2x2", launcher=launcher, batch_size=8, checkpoint=str(tmp_path / "a"), **options)
    heturun(tmp_path / "one", "local_1x1", launcher="local", batch_size=16, checkpoint=str(tmp_path / "b"), **options)
    assert_close(final(tmp_path / "a"), final(tmp_path / "b"), 1e-6)


@thorough
def test_clipped_training_is_bitwise_equal_across_partitions_and_backends(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 48}, "clip_grad_norm": 0.05, "microbatches": 2}
    cuts = {"two": ("local_2x2", "local", "gpipe"), "one": ("local_1x2", "threads", "1f1b")}
    for name, (layout, launcher, schedule) in cuts.items():
        kept = str(tmp_path / f"{name}_kept")
        heturun(tmp_path / name, layout, launcher=launcher, pipeline=schedule, checkpoint=kept, **options)
    assert_close(final(tmp_path / "two_kept"), final(tmp_path / "one_kept"), 0.0)


@thorough
def test_replicas_without_a_pipeline_equal_one_process_with_the_double_batch(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 48}, "pipeline": "dp", "microbatches": None}
    heturun(tmp_path / "two", "local_1x2", batch_size=8, checkpoint=str(tmp_path / "a"), **options)
    heturun(tmp_path / "one", "local_1x1", batch_size=16, checkpoint=str(tmp_path / "b"), **options)
    assert_close(final(tmp_path / "a"), final(tmp_path / "b"), 1e-6)


@thorough(except_cases=["pipedream"])
@pytest.mark.parametrize("schedule", ["gpipe", "pipedream"])
def test_transports_agree_bit_for_bit(tmp_path: Path, schedule: str) -> None:
    microbatches = 2 if schedule == "gpipe" else None
    for launcher in launchers():
        heturun(tmp_path / launcher, "local_3x1", launcher=launcher, pipeline=schedule, microbatches=microbatches)
    curves = [losses(tmp_path / launcher) for launcher in launchers()]
    assert all(curve == curves[0] for curve in curves) and len(curves[0]) == 12


@thorough
def test_a_checkpoint_of_four_stages_resumes_with_two(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"batchnorm": True}, "checkpoint_every": 1, "keep": 99, "clip_grad_norm": 0.05}
    heturun(tmp_path / "whole", "local_4x1", checkpoint=str(tmp_path / "a"), **options)
    begun = str(tmp_path / "b")
    heturun(tmp_path / "begun", "local_4x1", checkpoint=begun, max_steps=7, **options)
    heturun(tmp_path / "resumed", "local_2x1", checkpoint=begun, resume="", **options)
    assert losses(tmp_path / "resumed") == losses(tmp_path / "whole")
    assert_close(final(tmp_path / "a"), final(tmp_path / "b"), 0.0)


INTERLEAVED: dict[str, Any] = {"pipeline": "interleaved"}


@thorough
@pytest.mark.parametrize("launcher", launchers())
def test_workers_that_hold_several_stages_train_the_model_of_one_process_bit_for_bit(
    tmp_path: Path, launcher: str
) -> None:
    options: dict[str, Any] = {"task": {"train_size": 48, "dropout": 0.2}, "clip_grad_norm": 0.5, "epochs": 1}
    options |= {"microbatches": 4}
    kept = str(tmp_path / "two_kept")
    target = tmp_path / "model.safetensors"
    several = {"mpi": INTERLEAVED, "local": INTERLEAVED | {"stages_per_worker": 4, "recompute": True}}[launcher]
    text = heturun(
        tmp_path / "two", "local_2x1", launcher=launcher, checkpoint=kept, export=str(target), **several, **options
    )
    heturun(tmp_path / "one", "local_1x1", launcher="local", checkpoint=str(tmp_path / "one_kept"), **options)
    assert losses(tmp_path / "two") == losses(tmp_path / "one")
    assert_close(final(tmp_path / "two_kept"), final(tmp_path / "one_kept"), 0.0)
    stages = "0, 2" if launcher == "mpi" else "0, 2, 4, 6"
    assert stages in text and target.stat().st_size > 1000


@thorough
def test_resume_can_change_the_schedule_and_stages_per_worker(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 48}, "epochs": 1, "microbatches": 4}
    heturun(tmp_path / "whole", "local_1x1", launcher="local", checkpoint=str(tmp_path / "whole_kept"), **options)
    options |= {"checkpoint": str(tmp_path / "kept"), "resume": ""}
    heturun(tmp_path / "a", "local_2x1", launcher="local", max_steps=2, **options | INTERLEAVED | {"resume": None})
    heturun(tmp_path / "b", "local_3x1", launcher="local", max_steps=4, pipeline="1f1b", typed=["pipeline"], **options)
    heturun(tmp_path / "c", "local_2x1", launcher="local", **options | INTERLEAVED | {"stages_per_worker": 3})
    assert_close(final(tmp_path / "kept"), final(tmp_path / "whole_kept"), 0.0)


@thorough
@pytest.mark.parametrize("launcher", ["threads", "local"])
@pytest.mark.parametrize("sync", [{}, {"preduce": True}], ids=["all-reduce", "preduce"])
def test_loss_falls_with_interleaved_replicas(tmp_path: Path, launcher: str, sync: dict[str, Any]) -> None:
    options: dict[str, Any] = {"task": {"train_size": 96}, "epochs": 3, "learning_rate": 0.2, "microbatches": 4}
    heturun(tmp_path, "local_2x2", launcher=launcher, **options | INTERLEAVED | sync)
    curve = losses(tmp_path)
    assert sum(curve[-4:]) < sum(curve[:4])
