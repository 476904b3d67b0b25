"""GPUs are counted under WSL2 and ROCm, from imitations of their files."""

import pytest
import torch

from heturun.launch.hosts import num_gpus
from pipeline.cluster.hardware import amd, gpus, nvidia


def test_the_build_is_read_as_torch_reports_it():
    assert gpus.installed_torch() == (torch.__version__, torch.version.cuda, torch.version.hip)


@pytest.mark.parametrize(("visible", "count"), [(None, 2), ("1", 1), ("", 0)])
def test_wsl2_has_the_gpus_that_its_nvidia_smi_lists(tmp_path, monkeypatch, visible, count):
    environ = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    program = tmp_path / "smi"
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(nvidia, "WSL_NVIDIA_SMI", str(program))
    (tmp_path / "dxg").touch()
    assert num_gpus(environ, tmp_path) == 0

    program.write_text("#!/bin/sh\n" + "echo GPU-a, RTX 4090, 1 MiB, 2 MiB, 581.15, 8.9\n" * 2)
    program.chmod(0o755)
    assert num_gpus(environ, tmp_path) == count


@pytest.fixture
def rocm_devices(tmp_path, monkeypatch):
    """The /dev of a container that has three of its host's four AMD GPUs, and another vendor's graphics."""
    for node, (simd_count, minor) in enumerate([(0, 0), (192, 129), (192, 130), (192, 131), (192, 132)]):
        directory = tmp_path / "nodes" / str(node)
        directory.mkdir(parents=True)
        (directory / "properties").write_text(f"simd_count {simd_count}\ndrm_render_minor {minor}\n")
    (tmp_path / "kfd").touch()
    (tmp_path / "dri").mkdir()
    for minor in range(128, 132):
        (tmp_path / "dri" / f"renderD{minor}").touch()
    monkeypatch.setattr(amd, "TOPOLOGY", tmp_path / "nodes")
    return tmp_path


@pytest.mark.parametrize(
    ("environ", "count"),
    [
        ({}, 3),
        ({"CUDA_VISIBLE_DEVICES": "0"}, 1),
        ({"CUDA_VISIBLE_DEVICES": "0", "HIP_VISIBLE_DEVICES": "0,1"}, 2),
        ({"ROCR_VISIBLE_DEVICES": "GPU-1f,2"}, 2),
        ({"HIP_VISIBLE_DEVICES": "-1"}, 0),
    ],
)
def test_rocm_has_the_gpus_that_are_accessible_and_visible(rocm_devices, monkeypatch, environ, count):
    monkeypatch.setattr(gpus, "installed_torch", lambda: gpus.TorchBuild("2.14.1", hip="7.1"))
    assert num_gpus(environ, rocm_devices) == count


def test_amd_graphics_do_not_count_under_a_cuda_build(rocm_devices, monkeypatch):
    monkeypatch.setattr(gpus, "installed_torch", lambda: gpus.TorchBuild("2.14.1", cuda="13.0"))
    assert num_gpus({}, rocm_devices) == 0
    (rocm_devices / "nvidia0").touch()
    assert num_gpus({}, rocm_devices) == 1
