"""--device: which device a worker gets on hosts with and without usable GPUs, and what is said about it."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from heturun.commands.run import planned
from pipeline.cluster.hardware import nvidia
from pipeline.cluster.hardware.devices import choose_device, configure_cuda
from pipeline.cluster.hardware.gpus import TorchBuild
from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.world import World
from pipeline.core.config.training import ComputeConfig
from pipeline.errors import UserError
from pipeline.placement import Placement, cpu, gpu, grid
from tests.conftest import ROOT

CU130 = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120"]
SHAPE = grid(2, 2)
ON_GPUS = Placement("on_gpus", ((gpu(0), gpu(2)), (gpu(1), gpu(3))))
ON_CPUS = Placement("on_cpus", SHAPE.rows)
OLD_DRIVER = {"driver": "535.104.05"}
V100 = {"capability": (7, 0)}


@pytest.fixture
def host(monkeypatch):
    """Describe this host's GPUs to a CUDA 13 build of torch."""

    def describe(gpus, *, driver="580.65.06", capability=(8, 0)):
        usable = gpus if int(driver[:3]) >= 580 else 0
        monkeypatch.setattr(nvidia, "count_gpus", lambda *_: gpus)
        monkeypatch.setattr(nvidia, "query_gpus", lambda _: [nvidia.GpuInfo("card", "", driver, capability)] * gpus)
        monkeypatch.setattr("heturun.launch.dryrun.installed_torch", lambda: TorchBuild("2.14.1", "13.0"))
        monkeypatch.setattr(torch.version, "cuda", "13.0")
        monkeypatch.setattr(torch.cuda, "is_available", lambda: usable > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
        monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "card")
        monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: CU130)

    return describe


def rank_info(rank, per_host=4):
    return RankInfo(launcher="torchrun", rank=rank, size=4, local_rank=rank % per_host, local_size=per_host, host="w0")


def chosen(option, placement, per_host=4):
    """Return each worker's device, and all lines printed."""
    choices = [choose_device(option, placement, rank_info(rank, per_host)) for rank in range(4)]
    return " ".join(str(each.device) for each in choices), [
        line for each in choices for line in (each.warning, each.info) if line
    ]


CPUS = "cpu cpu cpu cpu"
GPUS = "cuda:0 cuda:1 cuda:2 cuda:3"


@pytest.mark.parametrize(
    "gpus, option, placement, devices, line",
    [
        (0, None, SHAPE, CPUS, None),
        (8, None, SHAPE, CPUS, "2x2 runs on CPUs, but w0 has 8 GPUs; pass --device cuda"),
        (8, "cpu", SHAPE, CPUS, "4 workers on the CPUs"),
        (8, "cuda", SHAPE, GPUS, "4 workers on 4 GPUs of w0 (card)"),
        (4, "auto", SHAPE, GPUS, "4 workers on 4 GPUs"),
        (3, "auto", SHAPE, CPUS, "only 3 GPUs; pass --device cuda to share GPUs"),
        (2, "cuda", SHAPE, "cuda:0 cuda:1 cuda:0 cuda:1", "they share GPUs"),
        (1, "cuda", SHAPE, "cuda:0 cuda:0 cuda:0 cuda:0", "they share GPUs"),
        (0, "auto", SHAPE, CPUS, "on the CPUs of w0, which has no GPU"),
        (0, "cuda", SHAPE, CPUS, "warning: --device cuda: 4 workers on the CPUs"),
        (8, None, ON_GPUS, GPUS, None),
        (8, "auto", ON_GPUS, GPUS, "4 workers on GPUs and 0 on CPUs"),
        (1, "cpu", ON_GPUS, CPUS, "4 workers on the CPUs"),
        (0, None, ON_GPUS, CPUS, "warning: CUDA is unavailable on w0"),
        (8, None, ON_CPUS, CPUS, None),
        (8, "cuda", ON_CPUS, CPUS, "0 workers on GPUs and 4 on CPUs"),
    ],
)
def test_the_option_chooses_the_devices_and_one_line_says_so(host, gpus, option, placement, devices, line):
    host(gpus)
    found, lines = chosen(option, placement)
    assert found == devices
    assert [line in each for each in lines] == [True] if line else not lines, lines


def test_a_shape_over_two_hosts_uses_the_first_gpus_of_each(host):
    host(2)
    assert chosen("auto", SHAPE, per_host=2)[0] == "cuda:0 cuda:1 cuda:0 cuda:1"
    assert not choose_device("cuda", SHAPE, rank_info(3, per_host=2)).shared
    assert choose_device("cuda", SHAPE, rank_info(3)).shared


@pytest.mark.parametrize("machine, reason", [(OLD_DRIVER, "needs driver 580"), (V100, "compute capability 7.0")])
@pytest.mark.parametrize("option, placement", [("cuda", SHAPE), (None, ON_GPUS), ("cuda", ON_GPUS)])
def test_unusable_gpus_are_an_error_that_names_the_wheel(host, machine, reason, option, placement):
    host(4, **machine)
    with pytest.raises(UserError, match=f"{reason}.*pip install .*/whl/cu126.*--device cpu"):
        choose_device(option, placement, rank_info(1))


@pytest.mark.parametrize(
    "error, remedy",
    [
        ("Error 802: system not yet initialized", "systemctl start nvidia-fabricmanager"),
        ("Error 803: system has unsupported display driver / cuda driver combination", "reboot .* LD_LIBRARY_PATH"),
        ("Error 804: forward compatibility was attempted on non supported HW", "remove the cuda-compat package"),
        ("Error 101: invalid device ordinal", "check nvidia-smi and CUDA_VISIBLE_DEVICES"),
    ],
)
def test_the_error_with_which_cuda_does_not_start_reaches_the_user(host, monkeypatch, error, remedy):
    def init():
        raise RuntimeError(
            "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before calling "
            f"NumCudaDevices() that might have already set an error? {error}"
        )

    host(4)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "init", init)
    with pytest.raises(UserError, match=f"cannot be used: {error}; .*{remedy}"):
        choose_device("cuda", SHAPE, rank_info(1))


@pytest.mark.parametrize("machine", [OLD_DRIVER, V100])
@pytest.mark.parametrize("placement", [SHAPE, ON_GPUS])
def test_with_unusable_gpus_auto_warns_and_cpus_still_work(host, machine, placement):
    host(4, **machine)
    devices, lines = chosen("auto", placement)
    assert devices == CPUS and lines[0].startswith("warning: ") and "cu126" in lines[0]
    assert chosen("cpu", placement)[0] == CPUS
    assert chosen(None, ON_CPUS) == (CPUS, [])


def test_a_layout_cannot_name_a_gpu_that_the_host_lacks(host):
    host(2)
    with pytest.raises(UserError, match="gpu2 does not exist: w0 has 2 GPUs"):
        choose_device(None, ON_GPUS, rank_info(2))


def test_a_program_that_never_selects_a_device_gets_the_error_when_it_connects(host):
    host(1, **OLD_DRIVER)
    me = RankInfo(launcher="nobody", rank=0, size=1, local_rank=0, local_size=1, host="w0")
    with pytest.raises(UserError, match="cu126"):
        World(me, Placement("one", ((gpu(0),),)), timeout_s=1).connect()
    World(me, Placement("one", ((cpu(0),),)), timeout_s=1).connect()


@pytest.mark.parametrize(
    "driver, capabilities, expected",
    [
        ("580.65", [(8, 0)], "install the cu130"),
        ("535.10", [(8, 0)], "install the cu126"),
        ("580.65", [(6, 0), (9, 0)], "install the cu126"),
        ("470.82", [(7, 0)], "update the driver to 525 or newer and install the cu126"),
        ("570.86", [(12, 0)], "update the driver to 580 or newer and install the cu130"),
        ("470.82", [(3, 7)], "no torch wheel"),
    ],
)
def test_the_remedy_fits_both_the_driver_and_the_gpus(driver, capabilities, expected):
    assert nvidia.wheel_remedy(driver, capabilities).startswith(expected)


@pytest.mark.parametrize("visible, count", [("", 0), ("-1", 0), ("NoDevFiles", 0), ("1,-1,0", 1), ("GPU-ab, 1", 2)])
def test_hidden_gpus_do_not_count(tmp_path, visible, count):
    for name in ("nvidia0", "nvidia1", "nvidia2", "nvidiactl"):
        (tmp_path / name).touch()
    assert nvidia.count_gpus({"CUDA_VISIBLE_DEVICES": visible}, tmp_path) == count


@pytest.mark.parametrize("knows_capability", [True, False])
def test_nvidia_smi_is_read_for_the_visible_gpus(tmp_path: Path, monkeypatch, knows_capability):
    rows = "printf 'GPU-a, A100, 1 MiB, 2 MiB, 535.104.05{0}\\nGPU-b, V100, 3 MiB, 4 MiB, 535.104.05{0}\\n'"
    script = tmp_path / "nvidia-smi"
    answer = rows.format(", 7.0") if knows_capability else "exit 2"
    script.write_text(f'#!/bin/sh\ncase "$1" in *compute_cap) {answer};; *) {rows.format("")};; esac\n')
    script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    expected = nvidia.GpuInfo("V100", "3 MiB of 4 MiB free", "535.104.05", (7, 0) if knows_capability else None)
    assert nvidia.query_gpus({"CUDA_VISIBLE_DEVICES": "1"}) == [expected]


@pytest.mark.parametrize(
    "tf32, benchmark, deterministic, expected",
    [
        ("on", "on", False, (True, True, True)),
        ("cudnn", "off", False, (False, True, False)),
        ("off", "on", True, (False, False, False)),
    ],
)
def test_the_precision_options_set_the_switches_of_torch(monkeypatch, tf32, benchmark, deterministic, expected):
    matmul, cudnn = SimpleNamespace(), SimpleNamespace()  # the real switches would outlast the test
    cudnn.conv = cudnn.rnn = SimpleNamespace()
    cudnn.deterministic = deterministic
    monkeypatch.setattr(torch.backends.cuda, "matmul", matmul)
    monkeypatch.setattr(torch.backends, "cudnn", cudnn)
    configure_cuda(ComputeConfig(tf32=tf32, cudnn_benchmark=benchmark))
    assert (matmul.allow_tf32, cudnn.allow_tf32, cudnn.benchmark) == expected


def launcher_plan(*flags, launcher=()):
    return planned(["-w", "4", *launcher, "python3", str(ROOT / "train_resnet.py"), *flags])[1]


@pytest.mark.parametrize("gpus, machine", [(0, {}), (2, {}), (4, {}), (4, V100), (4, OLD_DRIVER)])
@pytest.mark.parametrize("option", ["cpu", "auto", "cuda"])
def test_the_launcher_predicts_the_devices_that_the_workers_choose(host, gpus, machine, option):
    host(gpus, **machine)
    predicted = [each.device for each in launcher_plan("--placement", "2x2", "--device", option).processes]
    expected = GPUS if machine and option == "cuda" else chosen(option, SHAPE)[0]  # there the workers raise
    assert ["cpu" if name.startswith("cpu") else name.replace("gpu", "cuda:") for name in predicted] == expected.split()


def test_pods_request_gpus_although_the_launching_machine_has_none(host):
    host(0)
    plan = launcher_plan("--placement", "2x2", "--device", "cuda", launcher=("--print", "k8s"))
    assert [each.device for each in plan.processes] == ["gpu0", "gpu1", "gpu2", "gpu3"]


def test_an_automatic_gpu_shape_is_passed_on_with_its_device(monkeypatch):
    monkeypatch.setattr("heturun.launch.hosts.num_gpus", lambda *_: 4)
    assert launcher_plan().complete_command[-4:] == ("--placement", "2x2", "--device", "cuda")
    assert launcher_plan("--device", "cpu").complete_command[-4:] == ("--device", "cpu", "--placement", "2x2")


def test_device_cpu_runs_a_gpu_layout_on_a_cluster_without_gpus(tmp_path):
    (tmp_path / "c.yml").write_text("nodes:\n  - {host: localhost, workers: 4, gpus: 0, chief: true}\n")
    command = ["-c", str(tmp_path / "c.yml"), "python3", str(ROOT / "train_resnet.py"), "--placement", "device_local"]
    with pytest.raises(UserError, match="gpus: 0"):
        planned(command)
    assert all(each.device.startswith("cpu") for each in planned([*command, "--device", "cpu"])[1].processes)
