"""The local SGD vision scripts on heturun: flag translation, process launch, log format and real runs."""

import importlib
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from pipeline.compat.cifar_zoo.translate import ZooJob
from pipeline.compat.sgd_for_vision import log_format
from pipeline.compat.sgd_for_vision.launch import LaunchPlan, plan_launch
from pipeline.compat.sgd_for_vision.translate import CIFAR_FLAGS, FLAGS, parse, translate
from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.zoo import make_model
from tests.helpers.heturun_jobs import ROOT
from tests.unit.datasets.test_images import with_cifar10

pytestmark = pytest.mark.forkable

SCRIPTS = ROOT / "examples" / "local_sgd"
README = (  # verbatim from their README
    "--dist-url tcp://127.0.0.1:23451 --dist-backend nccl --multiprocessing-distributed --world-size 1 --rank 0 "
    "--epochs 2 --local-sgd --local-steps 4 --initial_steps 100 --initial_step_method single_process"
)
DIST_URL = "--dist-url tcp://there:80"
EXAMPLES = {  # flag -> a non-default value, and the flags that it needs to have an effect
    "arch": ("vgg16", ""),
    "pretrained": ("", ""),
    "workers": ("16", ""),
    "epochs": ("3", ""),
    "start_epoch": ("3", ""),
    "batch_size": ("64", ""),
    "lr": ("0.2", ""),
    "momentum": ("0.5", ""),
    "weight_decay": ("0.1", ""),
    "print_freq": ("3", ""),
    "resume": ("elsewhere", ""),
    "evaluate": ("", "--resume elsewhere"),
    "seed": ("7", ""),
    "local_sgd": ("", ""),
    "local_steps": ("3", "--local-sgd"),
    "initial_steps": ("3", "--local-sgd"),
    "initial_step_method": ("multiple_processes", "--local-sgd"),
    "multiprocessing_distributed": ("", ""),
    "nprocs": ("3", ""),
    "world_size": ("3", f"--rank 0 {DIST_URL}"),
    "rank": ("1", f"--world-size 3 --rank 0 {DIST_URL}"),
    "gpu": ("1", ""),
    "dist_url": ("tcp://there:80", ""),
    "dist_backend": ("gloo", ""),
}


def parsed(line: str, script: str = "imagenet.py") -> dict[str, Any]:
    return parse(["data", *line.split()], script=script)


def start(line: str, script: str = "imagenet.py", *, gpus: int = 4, **environment: str) -> LaunchPlan:
    return plan_launch(parsed(line, script), gpus=gpus, environment=environment)


def job(line: str, script: str = "imagenet.py") -> ZooJob:
    return translate(parsed(line, script), processes=4, cores=64, networks="networks.py")


@pytest.mark.parametrize("flag", FLAGS)
def test_no_flag_is_silently_ignored(flag: str) -> None:
    """In each spelling, a flag changes the launch plan or the job, adds a remark, or is rejected."""

    def whole(line: str) -> tuple[LaunchPlan, ZooJob]:
        return start(line, gpus=0), job(line)

    value, rest = EXAMPLES[flag]
    before = whole(rest)
    for name in FLAGS[flag].names:
        try:
            assert whole(f"{rest} {name} {value}") != before
        except UserError as error:
            assert str(error).startswith(f"{FLAGS[flag].long} {value}: ") and ";" in str(error), error


def test_readme_command_uses_local_sgd_and_all_reduce_without_the_flag() -> None:
    made = job(README).settings
    plain = job(README.replace("--local-sgd", "")).settings
    assert (made.synchroniser, made.local_steps, made.initial_steps) == ("local_sgd", 4, 100)
    assert (made.batch_size, made.learning_rate, made.weight_decay, made.pipeline) == (64, 0.1, 1e-4, "dp")
    assert plain.synchroniser == "allreduce" and made.model == plain.model == "networks.py:resnet18"


def test_cifar_py_always_uses_local_sgd_with_its_own_defaults() -> None:
    made = job("", "cifar.py").settings
    assert (made.synchroniser, made.local_steps, made.model) == ("local_sgd", 16, "networks.py:small")
    assert "arch" not in CIFAR_FLAGS and job("--local-sgd").settings.local_steps == 8


def test_learning_rate_decays_every_thirty_epochs() -> None:
    assert job("--epochs 90").settings.lr_milestones == (30, 60)
    assert job("--epochs 2").settings.lr_milestones == (30,)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--evaluate", "--evaluate needs --resume DIR or --pretrained"),
        ("--batch-size 3", "--batch-size 3: too small for 4 processes"),
        ("--lr -0.5", "--lr -0.5: "),
        ("--print-freq 0", "--print-freq 0: "),
    ],
)
def test_invalid_options_are_rejected_with_the_script_flag_names(line: str, expected: str) -> None:
    with pytest.raises(UserError) as caught:
        job(line)
    assert str(caught.value).startswith(expected)


def test_nodes_get_consecutive_ranks() -> None:
    line = "--multiprocessing-distributed --dist-url tcp://w0:23451 --world-size 2"
    first, second = (start(f"{line} --rank {node}") for node in (0, 1))
    numbers = [int(node.variables(n)["RANK"]) for node in (first, second) for n in range(node.here)]
    assert numbers == list(range(8)) and first.size == second.size == 8
    assert second.variables(1).items() >= {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "4", "MASTER_ADDR": "w0"}.items()


def test_launch_plan_has_one_process_per_gpu_or_a_single_process() -> None:
    assert start("--multiprocessing-distributed") == start("") == LaunchPlan(0, 4, 4)
    assert start("", gpus=0).here == 1 and start("--local-sgd", gpus=0).here == 2 == start("", "cifar.py", gpus=0).here
    assert start("--gpu 2").variables(0)["CUDA_VISIBLE_DEVICES"] == "2" and start("--gpu 2").size == 1
    one = start("--world-size 3 --rank 1 --dist-url tcp://w0:80")
    assert (one.first, one.here, one.size) == (1, 1, 3) and "LOCAL_RANK" not in one.variables(0)
    from_environment = start("--dist-url env://", WORLD_SIZE="3", RANK="2", MASTER_ADDR="w0", MASTER_PORT="80")
    assert from_environment == one._replace(first=2)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--world-size 2 --dist-url tcp://w0:80", "--world-size 2 --rank -1: invalid rank"),
        ("--world-size 2 --rank 2 --dist-url tcp://w0:80", "--world-size 2 --rank 2: invalid rank"),
        ("--world-size 2 --rank 0", "--world-size 2 needs --dist-url tcp://HOST:PORT"),
        ("--dist-url file:///x", "--dist-url file:///x: expected tcp://HOST:PORT"),
    ],
)
def test_invalid_rendezvous_options_are_rejected(line: str, expected: str) -> None:
    with pytest.raises(UserError) as caught:
        start(line)
    assert str(caught.value).startswith(expected)


def epoch_log(line_format: log_format.LogFormat, *, rank: int = 0) -> list[str]:
    """Return the log of an epoch of 196 batches."""
    output: list[str] = []
    script = log_format.VisionLogger(rank, line_format, batches=196, say=output.append)
    window = {"epoch": 0, "bubble": 0.25, "acc5": 0.5}
    # some samples are only reported in the second window
    early = {**window, "samples": 40}
    late = {**window, "samples": 120}
    for event, values in (
        ("settings", {"batches": 0}),
        ("window", {**early, "batch": 10, "update": 10, "step_s": 0.018, "loss": 2.0, "acc": 0.125}),
        ("window", {**late, "batch": 20, "update": 20, "step_s": 0.012, "loss": 1.0, "acc": 0.0}),
        ("train", {"epoch": 0, "update": 196, "seconds": 1.96}),
        ("validation", {"epoch": 0, "acc": 0.1, "acc5": 0.5}),
    ):
        script.write(event, values)
    script.close()
    return output


def test_cifar_py_log_format() -> None:
    assert epoch_log(log_format.CIFAR_FORMAT)[1:] == [
        "Epoch: [0][ 20/196]\tTraining Time  0.012 ( 0.015)\tData Time  0.003 ( 0.004)"
        "\tLoss 1.0000e+00 (1.2500e+00)\tAcc@1   0.00 (  3.12)\tAcc@5  50.00 ( 50.00)",
        "GPU 0, epoch 0, Average training time 10.000ms",
        "*Acc@1 10.000 Acc@5 50.000\n ",
        "Final Statistics. GPU 0, avg training time: 10.000ms per iteration",
        "Best top1 accuracy tensor([10.0000]), Best top5 accuracy tensor([50.0000])",
    ]
    assert [line[:5] for line in epoch_log(log_format.CIFAR_FORMAT, rank=1)] == ["GPU 1", "Final"]


def test_imagenet_py_log_format() -> None:
    first, _, tested = epoch_log(log_format.IMAGENET_FORMAT)
    assert first.startswith("Epoch: [0][ 10/196]\tTime  0.018 ( 0.018)\tData  0.004 ( 0.004)\tLoss 2.0000e+00 (")
    assert tested == " * Acc@1 10.000 Acc@5 50.000" and epoch_log(log_format.IMAGENET_FORMAT, rank=1) == []


def test_networks_include_the_small_cnn_and_torchvision_models() -> None:
    small = build_whole(make_model(f"{SCRIPTS / 'networks.py'}:small", num_classes=10), 0)
    assert [tuple(p.shape) for p in small.parameters() if p.dim() > 1] == [
        (6, 3, 5, 5), (16, 6, 5, 5), (120, 400), (84, 120), (10, 84)
    ]  # fmt: skip
    assert small(torch.zeros(2, 3, 32, 32)).shape == (2, 10)
    with torch.device("meta"):
        other = build_whole(make_model(f"{SCRIPTS / 'networks.py'}:squeezenet1_1", num_classes=10), 0)
    assert other(torch.zeros(2, 3, 64, 64, device="meta")).shape == (2, 1000), "scores are for ImageNet's classes"


def test_readme_code_sample_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the README's code unchanged, with one process on the CPU."""
    monkeypatch.syspath_prepend(SCRIPTS)
    get_distributed_optimizer = importlib.import_module("distributed_optimization").get_distributed_optimizer
    model = nn.Linear(4, 2)
    images = torch.randn(16, 4)
    target = torch.arange(16) % 2
    local_optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=1e-4)
    arg_dict = {"local_steps": 4, "initial_steps": 2, "initial_step_method": "single_process"}
    optimizer = get_distributed_optimizer("local_sgd", local_optimizer, 0, 1, [0], arg_dict)
    criterion = nn.CrossEntropyLoss()
    losses = []
    for _ in range(20):
        output = model(images)
        loss = criterion(output, target)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < losses[0]


def run(script: Any, line: str) -> None:
    script.main(["data", "--nprocs", "1", "-j", "0", "-b", "20", *line.split()], script="cifar.py")


def test_cifar_py_writes_a_best_checkpoint_that_can_be_evaluated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    with_cifar10(tmp_path / "data")  # 60 images to train on, 12 to test on
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(SCRIPTS)
    script = importlib.import_module("vision")
    run(script, "--epochs 2 -p 2")
    output = capfd.readouterr().out
    assert "Local-steps = 16, #GPU = 1, #Epochs = 2" in output and "Epoch: [1][2/3]\tTraining Time" in output
    assert "TRAIN loss" not in output and "Speed:" not in output, "nothing is said twice"
    best = re.findall(r"^Best top1 accuracy tensor\(\[(\S+)\]\)", output, re.MULTILINE)
    run(script, "--resume model_best.pth.tar --evaluate -b 7")  # whatever it was trained with
    tested = re.findall(r"^\*Acc@1 (\S+) Acc@5", capfd.readouterr().out, re.MULTILINE)
    assert len(tested) == 1 and float(tested[0]) == pytest.approx(float(best[0]), abs=0.01)
