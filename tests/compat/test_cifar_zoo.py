"""The CIFAR zoo's command lines on heturun: flag translation, logs, checkpoints and real runs."""

import importlib
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from pipeline.cluster.rank_info import RankInfo
from pipeline.compat.cifar_zoo import log_format
from pipeline.compat.cifar_zoo.checkpoint_dir import archive_previous_run
from pipeline.compat.cifar_zoo.hosts import hosts_of
from pipeline.compat.cifar_zoo.translate import FLAGS, ZooJob, fit_batch_size, parse, translate
from pipeline.compat.dp_layout import replicas
from pipeline.errors import UserError
from pipeline.settings import Settings
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment
from tests.helpers.ports import free_port
from tests.unit.datasets.test_images import with_cifar10

pytestmark = pytest.mark.forkable

ZOO = ROOT / "examples" / "cifar_zoo"
EXAMPLES = {  # flag -> a non-default value, and the flags that it needs to have an effect
    "arch": ("vgg16", ""),
    "depth": ("20", "-a resnet"),
    "block_name": ("Bottleneck", "-a resnet"),
    "cardinality": ("16", "-a resnext"),
    "widen_factor": ("2", "-a wrn"),
    "growth_rate": ("40", "-a densenet"),
    "compression_rate": ("1", "-a densenet"),
    "drop": ("0.2", "-a wrn"),
    "memory_efficient": ("", "-a densenet"),
    "recipe": ("", "-a wrn"),
    "dataset": ("cifar100", ""),
    "dataset_dir": ("elsewhere", ""),
    "workers": ("1", ""),
    "epochs": ("3", ""),
    "start_epoch": ("3", ""),
    "train_batch": ("8", ""),
    "test_batch": ("8", ""),
    "lr": ("0.2", ""),
    "schedule": ("2 3", ""),
    "gamma": ("0.5", ""),
    "momentum": ("0.5", ""),
    "weight_decay": ("0.1", ""),
    "manual_seed": ("7", ""),
    "checkpoint": ("elsewhere", ""),
    "resume": ("elsewhere", ""),
    "evaluate": ("", "--resume elsewhere"),
    "dist_backend": ("gloo", ""),
}


def job(line: str) -> ZooJob:
    return translate(parse(["-a", "alexnet", *line.split()]), cores=64)


def settings(line: str) -> Settings:
    return job(line).settings


@pytest.mark.parametrize("flag", [flag for flag in FLAGS if flag != "local_rank"])
def test_no_flag_is_silently_ignored(flag: str) -> None:
    """Each flag changes the job, adds a remark, or is rejected by name."""
    value, rest = EXAMPLES[flag]
    before = job(rest)
    for name in FLAGS[flag].names:
        try:
            assert job(f"{rest} {name} {value}") != before
        except UserError as error:
            assert str(error).startswith(f"{name} {value}: ") and ";" in str(error), error


@pytest.mark.parametrize(
    ("line", "model", "epochs", "schedule", "weight_decay"),
    [
        ("vgg19_bn --epochs 164 --schedule 81 122 --gamma 0.1", "vgg19_bn", 164, (81, 122), 5e-4),
        ("resnet --depth 1202 --epochs 164 --schedule 81 122 --wd 1e-4", "resnet1202", 164, (81, 122), 1e-4),
        ("preresnet --depth 110 --epochs 164 --schedule 81 122 --wd 1e-4", "preresnet110", 164, (81, 122), 1e-4),
        ("resnext --depth 29 --cardinality 16 --widen-factor 4", "resnext-29-16x64", 300, (150, 225), 5e-4),
        (
            "wrn --depth 28 --depth 28 --widen-factor 10 --drop 0.3 --epochs 200 --schedule 60 120 160 --wd 5e-4",
            "wrn-28-10",
            200,
            (60, 120, 160),
            5e-4,
        ),
        ("densenet --depth 190 --growthRate 40 --wd 1e-4", "densenet-bc-190-40", 300, (150, 225), 1e-4),
    ],
)
def test_readme_commands_translate_to_their_settings(
    line: str, model: str, epochs: int, schedule: tuple[int, ...], weight_decay: float
) -> None:
    made = settings(f"-a {line} --local_rank=1")
    assert (made.model, made.epochs, made.lr_milestones, made.weight_decay) == (model, epochs, schedule, weight_decay)
    assert (made.learning_rate, made.warmup_epochs, made.batch_size, made.pipeline) == (0.1, 0, 256, "dp")


def test_bare_arch_selects_the_readme_model_and_recipe_its_hyperparameters() -> None:
    bare = settings("-a wrn")
    recipe = settings("-a wrn --recipe --epochs 3")
    assert bare.model == recipe.model == "wrn-28-10" and settings("-a densenet").model == "densenet-bc-100-12"
    assert (bare.dropout, bare.epochs, bare.lr_factor) == (0, 300, 0.1)
    assert (recipe.dropout, recipe.epochs, recipe.lr_factor) == (0.3, 3, 0.2), "what is given counts"
    assert recipe.lr_milestones == (60, 120, 160)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-a resnet --depth 57", "--depth 57: the depth of a resnet must be 6n + 2"),
        ("-a resnet --depth 50", "--depth 50: heturun's resnet50 is the ImageNet model, not a CIFAR one; use 44 or 56"),
        (
            "-a resnext --widen-factor 8",
            "--widen-factor 8: not supported for resnext; use 4",
        ),
        ("--drop 0.3", "--drop cannot be used with --model alexnet, which has no such option"),
        ("--train-batch 0", "--train-batch 0: expected 1 or more"),
        ("--schedule 0 5", "--schedule 0,5: expected increasing epochs of at least 1"),
        ("--evaluate", "--evaluate needs --resume DIR"),
    ],
)
def test_invalid_options_are_rejected_with_the_zoo_flag_names(line: str, expected: str) -> None:
    with pytest.raises(UserError) as caught:
        job(line)
    assert str(caught.value).startswith(expected)


def test_resume_keeps_the_checkpoint_directory_of_any_path_in_it() -> None:
    for given in ("mine", "mine/checkpoint.pth.tar", "mine/model_best.pth.tar", "mine/best", "mine/step-00000010"):
        assert settings(f"--resume {given}").checkpoint == "mine"
    assert settings("--resume mine/model_best.pth.tar").resume == "mine/best"
    assert settings("--resume mine -c yours").checkpoint == "yours"
    assert settings("--resume mine -e").checkpoint is None, "a test writes no checkpoints"


def test_batch_size_is_capped_at_the_shard_size() -> None:
    small = fit_batch_size(job(""), samples=80, processes=2)
    assert small.settings.batch_size == 40 and "--train-batch 256" in small.remarks[-1]
    assert fit_batch_size(job(""), samples=50_000, processes=2) == job("")


def epoch(number: int, accuracy: float) -> log_format.ZooEpoch:
    return log_format.ZooEpoch(number, 0.1, 2.0, 2.5, 30.0, accuracy)


def test_log_drops_later_epochs_after_resuming_from_an_earlier_one() -> None:
    log = ""
    for number, accuracy in ((1, 20.0), (2, 50.0), (3, 40.0), (2, 30.0)):
        log = log_format.with_row(log, epoch(number, accuracy))
    first, second, third = log.splitlines(keepends=True)
    assert first == log_format.HEADER
    assert second == "0.100000\t2.000000\t2.500000\t30.000000\t20.000000\t\n"
    assert "\t30.000000\t\n" in third and log_format.best_accuracy(log) == 30.0


def test_each_rank_logs_local_training_and_global_test_metrics() -> None:
    output: list[str] = []
    rank = log_format.ZooLogger(1, say=output.append)
    for event, values in (
        ("settings", {"epochs": 164}),
        ("pipeline", {"loss": 2.0, "acc": 0.25}),
        ("train", {"loss": 3.0, "acc": 0.5, "lr": 0.1}),
        ("validation", {"loss": 1.0, "acc": 0.125, "epoch": 0, "update": 7}),
    ):
        rank.write(event, values)
    assert output == [
        "Rank:1 Epoch[1/164]: LR: 0.100, Train loss: 2.00000, Test loss: 1.00000, Train acc: 25.00, Test acc: 12.50."
    ]


def test_backend_line_reports_the_cpu_fallback() -> None:
    assert log_format.backend_line(gpus=0, visible="2,3").endswith("CUDA_VISIBLE_DEVICES=2,3 means the CPU")
    assert log_format.backend_line(gpus=2, visible="2,3") == "Using distributed PyTorch with nccl backend"


def test_new_run_archives_only_the_previous_run_files(tmp_path: Path) -> None:
    assert archive_previous_run(tmp_path / "none") is None
    for number in (1, 2):
        (tmp_path / "step-00000010").mkdir()
        (tmp_path / "log.txt").write_text(str(number))
        (tmp_path / "notes").write_text("mine")
        assert archive_previous_run(tmp_path) == tmp_path / f"earlier-{number}"
        assert (tmp_path / f"earlier-{number}" / "log.txt").read_text() == str(number)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["earlier-1", "earlier-2", "notes"]


def test_processes_fill_host_slots_in_order() -> None:
    assert hosts_of("a:2,b:2", 3) == ["a", "a", "b"] and hosts_of(None, 2) == ["localhost"] * 2
    for given, expected in (("a:2", "-np 3: -H a:2 has 2 slots"), ("a:x", "-H a:x: 'a:x' is not HOST:SLOTS")):
        with pytest.raises(UserError, match=expected):
            hosts_of(given, 3)


def test_local_ranks_get_gpus_round_robin() -> None:
    def devices(rank: int, gpus: int) -> list[str]:
        """Return the placement that `rank` sees in a job of two hosts with two processes each."""
        me = RankInfo(launcher="torchrun", rank=rank, size=4, local_rank=rank % 2, local_size=2, host="w")
        return [str(device) for device in replicas(me, gpus=gpus).rows[0]]

    assert [devices(rank, 2)[rank] for rank in range(4)] == ["w:gpu0", "w:gpu1", "w:gpu0", "w:gpu1"]
    assert devices(3, 1).count("w:gpu0") == 2, "a GPU that is shared is known to be"
    assert devices(3, 0)[3] == "w:cpu0"


def run(script: Any, line: str) -> None:
    script.main(["-a", "alexnet", "-j", "0", *line.split()], script="cifar.py")


def test_run_resumes_and_its_best_checkpoint_can_be_evaluated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    with_cifar10(tmp_path / "data")  # 60 images to train on, 12 to test on
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DATASET_DIR", "data")
    monkeypatch.syspath_prepend(ZOO)
    script = importlib.import_module("cifar")
    run(script, "--epochs 1 --train-batch 30 --lr 0.01")
    run(script, "--epochs 2 --train-batch 30 --lr 0.01 --resume checkpoint/checkpoint.pth.tar")
    output = capfd.readouterr().out
    assert "    Total params: 2.47M" in output and "Rank:0 Epoch[1/1]: LR: 0.010" in output
    assert "Rank:0 Epoch[2/2]: LR: 0.010" in output
    header, *rows = Path("checkpoint/log.txt").read_text().splitlines(keepends=True)
    assert header == log_format.HEADER and len(rows) == 2
    best = max(rows, key=lambda row: float(row.split("\t")[4])).split("\t")
    run(script, "--train-batch 30 --resume checkpoint/model_best.pth.tar --evaluate")
    tested = re.search(r"\nEvaluation only\n(?:.*\n)* Test Loss:  (\S+), Test Acc:  (\S+)\n", capfd.readouterr().out)
    assert tested is not None
    assert float(tested[1]) == pytest.approx(float(best[2]), abs=1e-5)
    assert float(tested[2]) == pytest.approx(float(best[4]), abs=0.01)


@pytest.mark.integration
@thorough
@pytest.mark.parametrize("framework", ["dist", "horovod"])
def test_launcher_starts_one_process_per_listed_gpu(framework: str, tmp_path: Path) -> None:
    with_cifar10(tmp_path)
    port = str(free_port())
    done = subprocess.run(
        [str(ZOO / "launcher.sh"), "-m", "alexnet", "-n", "2", "-g", "2,3", "-d", "cifar10", "-f", framework],
        cwd=tmp_path,
        env=clean_environment(DATASET_DIR=str(tmp_path), EPOCHS="1", MASTER_PORT=port),
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    for output in (
        "num of gpus: 2",
        "CUDA_VISIBLE_DEVICES=2,3 means the CPU",
        "Rank:0 Epoch[1/1]",
        "Rank:1 Epoch[1/1]",
    ):
        assert output in done.stdout
