"""MXNet's command lines on heturun: flag translation, log format, networks, .params files and real runs."""

import hashlib
import importlib
import json
import re
import subprocess
import sys
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image
from torchvision.models import mobilenet_v2

from pipeline.compat.mxnet import augmentation
from pipeline.compat.mxnet.flags import CIFAR10, FLAGS, IMAGENET, MNIST, parse
from pipeline.compat.mxnet.log_format import MxLogger, io_benchmark_lines, large_batch_lines
from pipeline.compat.mxnet.params_files import ParamsFiles
from pipeline.compat.mxnet.translate import MxJob, model_of, needs_servers, num_examples_warnings, translate
from pipeline.datasets.recordio.files import RecordWriter
from pipeline.datasets.recordio.record import ImageRecord, pack
from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.models.criterion import Classification
from pipeline.models.layered import full_state
from pipeline.settings import Settings
from pipeline.zoo import make_model
from pipeline.zoo.mxnet.initializers import INITIALIZERS, with_initializer
from pipeline.zoo.mxnet.params import from_bytes, from_mxnet_name, to_bytes, to_mxnet_names
from tests.conftest import ROOT, thorough
from tests.helpers.blocks import load_full_state
from tests.helpers.heturun_jobs import clean_environment

pytestmark = pytest.mark.forkable

EXAMPLES = {  # flag -> a non-default value, and the flags that it needs to have an effect
    "network": ("vgg", "--num-layers 11"),
    "num_layers": ("18", ""),
    "gpus": ("0", ""),
    "kv_store": ("dist_sync", ""),
    "num_epochs": ("3", "--lr-step-epochs 2"),
    "lr": ("0.2", ""),
    "lr_factor": ("0.5", ""),
    "lr_step_epochs": ("2,3", ""),
    "initializer": ("msra", ""),
    "optimizer": ("adam", ""),
    "mom": ("0.5", ""),
    "wd": ("0.1", ""),
    "batch_size": ("8", ""),
    "disp_batches": ("5", ""),
    "load_epoch": ("2", "--model-prefix m"),
    "top_k": ("5", ""),
    "loss": ("ce", ""),
    "dtype": ("float16", ""),
    "gc_type": ("2bit", ""),
    "gc_threshold": ("0.7", "--gc-type 2bit"),
    "macrobatch_size": ("999", "--optimizer lbsgd"),
    "warmup_epochs": ("2", "--optimizer lbsgd"),
    "warmup_strategy": ("sqrt", "--optimizer lbsgd"),
    "profile_worker_suffix": ("x", ""),
    "profile_server_suffix": ("x", ""),
    "seed": ("1", ""),
    "image_shape": ("3,64,64", ""),
    "data_nthreads": ("1", ""),
}
SCRIPT_FLAGS = {  # read by the script, not by `translate`
    "model_prefix", "save_period", "monitor", "test_io", "log_file", "num_classes", "num_examples", "benchmark",
    "data_train", "data_train_idx", "data_val", "data_val_idx", "data_dir", "add_stn",
}  # fmt: skip
AUGMENTATION_EXAMPLES = {
    "rgb_mean": "1,2,3", "rgb_std": "1,2,3", "pad_size": "4", "fill_value": "1", "random_crop": "0",
    "random_mirror": "0", "max_random_h": "1", "max_random_s": "1", "max_random_l": "1",
    "min_random_aspect_ratio": "0.5", "max_random_aspect_ratio": "0.5", "max_random_rotate_angle": "3",
    "max_random_shear_ratio": "0.5", "min_random_scale": "0.5", "max_random_scale": "2", "min_random_area": "0.5",
    "max_random_area": "0.9", "min_crop_size": "8", "max_crop_size": "9", "brightness": "0.5", "contrast": "0.5",
    "saturation": "0.5", "pca_noise": "0.5", "random_resized_crop": "1", "use_imagenet_data_augmentation": "1",
}  # fmt: skip


def job(line: str = "", script: str = IMAGENET, **machine: int) -> MxJob:
    return translate(parse(line.split(), script=script), **{"cores": 64, **machine})


def settings(line: str) -> Settings:
    return job(line).settings


@pytest.mark.parametrize("flag", EXAMPLES)
def test_no_flag_is_silently_ignored(flag: str) -> None:
    """Each flag changes the job, adds a remark, or is rejected by name."""
    value, rest = EXAMPLES[flag]
    before = job(rest)
    name = FLAGS[flag].names[0]
    try:
        assert job(f"{rest} {name} {value}") != before
    except UserError as error:
        assert str(error).startswith(f"{name} {value}: ") and ";" in str(error), error


@pytest.mark.parametrize("flag", AUGMENTATION_EXAMPLES)
def test_no_augmentation_flag_is_ignored(flag: str) -> None:
    before = augmentation.for_training(parse([]))
    assert augmentation.for_training(parse([FLAGS[flag].names[0], AUGMENTATION_EXAMPLES[flag]])) != before


def test_every_flag_has_an_example() -> None:
    assert {*EXAMPLES, *SCRIPT_FLAGS, *AUGMENTATION_EXAMPLES} == set(FLAGS)


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("--network inception-bn", "--network inception-bn: not supported; use one of resnet, resnet-v1"),
        ("--network resnett", "--network resnett: unknown network; .* did you mean resnet"),
        ("--network vgg", "--num-layers 50: unsupported depth for vgg"),
        ("--optimizer lbnag", "--optimizer lbnag: expected one of sgd, "),
        ("--initializer xavir", "--initializer xavir: expected one of default, xavier"),
        ("--top-k 1", "--top-k 1: expected 2 or more, since top-1 is always reported"),
        ("--kv-store local --gc-type 2bit", "--gc-type 2bit: not supported for --kv-store local"),
        ("--load-epoch 3", "--load-epoch 3: needs --model-prefix"),
        ("--load-epoch 80 --model-prefix m", "--load-epoch 80 with --num-epochs 80"),
        ("--image-shape 3,224", "--image-shape 3,224: expected channels"),
        ("--lr-step-epochs soon", "--lr-step-epochs soon: expected a list of epochs"),
        ("--dtype int8", "--dtype int8: not supported; use float32 or float16"),
        ("--mom 1", "--mom 1: expected a number that is at least 0 and less than 1"),
        ("--save-period 0", "--save-period 0: expected 1 or more"),
    ],
)
def test_invalid_options_are_rejected_in_one_line_with_mxnet_flag_names(line: str, complaint: str) -> None:
    with pytest.raises(UserError, match=complaint) as error:
        job(line)
    assert "\n" not in str(error.value)


def test_script_defaults_match_mxnet() -> None:
    found = [(job(script=script).settings, job(script=script).pictures) for script in (IMAGENET, CIFAR10, MNIST)]
    assert [(each.model, each.epochs, each.learning_rate, each.lr_milestones) for each, _ in found] == [
        ("mxnet-resnet50", 80, 0.1, (30, 60)),
        ("mxnet-resnet110", 300, 0.05, (200, 250)),
        ("mxnet-mlp", 20, 0.05, (10,)),
    ]
    assert [tuple(shape) for _, shape in found] == [(3, 224, 224), (3, 28, 28), (1, 28, 28)]


def test_load_epoch_shifts_the_learning_rate_schedule() -> None:
    later = settings("--load-epoch 40 --model-prefix m/m")
    assert (later.epochs, later.lr_milestones, later.init) == (40, (20,), "m/m-0040.params")
    assert later.learning_rate == pytest.approx(0.01) and later.seed != settings("").seed
    assert settings("--load-epoch 70 --model-prefix m").lr_schedule == "constant"
    power = settings("--lr-step-epochs pow3")
    assert (power.lr_schedule, power.lr_power) == ("poly", 3.0)


def test_gpus_split_the_batch_and_fall_back_to_the_cpu() -> None:
    assert job("--gpus 0,1,2,3 --batch-size 64", gpus=4, processes=4).settings.batch_size == 16
    assert job("--gpus 0,1 --batch-size 64", gpus=2, processes=2).remarks == ()
    alone = job("--gpus 0,1,2,3 --batch-size 64 --dtype float16", processes=4)
    assert alone.settings.batch_size == 64 and alone.settings.amp == "bf16"
    assert [line.partition(":")[0] for line in alone.remarks] == ["--gpus 0,1,2,3", "--dtype float16"]
    assert job("--gpus 0 --dtype float16", gpus=1).settings.amp == "fp16"


def test_wrong_num_examples_gives_a_warning() -> None:
    assert not [*num_examples_warnings(parse([]), 200), *num_examples_warnings(parse(["--num-examples", "200"]), 200)]
    assert list(num_examples_warnings(parse(["--num-examples", "100"]), 200)) == [
        "--num-examples 100: the data set has 200 samples, and an epoch uses all of them"
    ]


def test_dcasgd_compensates_delay_only_with_dist_async() -> None:
    assert settings("--optimizer dcasgd --kv-store dist_async").async_rule == "dc-asgd"
    assert "so it is equivalent to sgd" in job("--optimizer dcasgd").remarks[0]
    assert [needs_servers(parse(["--kv-store", name])) for name in ("device", "dist_device_sync")] == [False, True]


# ---------------------------------------------------------------- lines


def epoch_log(updates: int, *, top_k: int = 0, loss: str = "", seconds: float = 0.5) -> list[str]:
    """Return the log of an epoch of `updates` batches of 64, with one correct sample, in the first batch."""
    logged: list[str] = []
    clock = iter(seconds * count for count in range(1000))
    criterion = Classification(top_k=(1, top_k or 1))
    metrics = job(f"--top-k {top_k} --loss {loss}" if loss else f"--top-k {top_k}").metrics
    lines = MxLogger(
        say=logged.append,
        now=lambda: next(clock),
        metrics=metrics,
        means=criterion.means,
        batch_size=64,
        disp_batches=20,
        first_epoch=2,
    )
    for batch in range(1, updates + 1):
        sums = {"loss": 64.0, "samples": 64.0, "correct": float(batch == 1), "correct5": 32.0}
        rate = 0.1 if batch < 30 else 0.01
        lines.write("update", {"epoch": 0, "batch": batch, "update": batch, "lr": rate, "sums": sums})
    lines.write("train", {"epoch": 0, "seconds": 12.3456})
    lines.write("validation", {"epoch": 0, "acc": 0.5, "acc5": 0.75, "loss": 1.0})
    return logged


def test_log_lines_match_mxnet_exactly() -> None:
    """The first line covers 21 batches: 1 / (21 * 64) = 0.000744, as in MXNet's widely quoted log."""
    assert epoch_log(45, seconds=2.0) == [
        "Epoch[2] Batch [20]\tSpeed: 640.00 samples/sec\taccuracy=0.000744",
        "Update[30]: Change learning rate to 1.00000e-02",
        "Epoch[2] Batch [40]\tSpeed: 640.00 samples/sec\taccuracy=0.000000",
        "Epoch[2] Train-accuracy=0.000000",
        "Epoch[2] Time cost=12.346",
        "Epoch[2] Validation-accuracy=0.500000",
    ]


def test_extra_metrics_are_logged_and_an_empty_window_gives_nan() -> None:
    first, *rest = epoch_log(21, top_k=5, loss="ce,nll_loss")
    assert first.endswith("\taccuracy=0.000744\ttop_k_accuracy_5=0.500000\tcross-entropy=1.000000\tnll-loss=1.000000")
    assert rest[:2] == ["Epoch[2] Train-accuracy=nan", "Epoch[2] Train-top_k_accuracy_5=nan"]
    assert rest[-1] == "Epoch[2] Validation-nll-loss=1.000000"


def test_lbsgd_logs_its_batch_scale() -> None:
    asked = settings("--optimizer lbsgd --warmup-strategy power2")
    assert large_batch_lines(asked, scale=4, batches_per_epoch=25) == [
        "Running Large-Batch SGD Algorithm",
        "(Batch_scale=4.000000, warmup_epochs=5, warmup_strategy=power2, updates_per_epoch=25)",
    ]


def test_io_benchmark_counts_batches_from_zero() -> None:
    clock = iter((0.0, 2.0, 6.0))
    found = list(io_benchmark_lines(range(45), batch_size=8, disp_batches=20, now=lambda: next(clock)))
    assert found == ["Batch [19]\tSpeed: 80.00 samples/sec", "Batch [39]\tSpeed: 40.00 samples/sec"]


# ---------------------------------------------------------------- networks

SIZES = {  # network, layers, side, classes -> weights and biases: arrays, MB; parameters with gamma and beta
    ("resnet", 18, 224, 1000): (23, 46.736032, 11_691_950),
    ("resnet", 34, 224, 1000): (39, 87.138976, 21_800_110),
    ("resnet", 50, 224, 1000): (55, 102.015648, 25_549_486),
    ("resnet", 101, 224, 1000): (106, 177.775264, 44_541_614),
    ("resnet", 152, 224, 1000): (157, 240.165536, 60_185_262),
    ("resnet", 200, 224, 1000): (205, 257.991328, 64_666_286),
    ("resnet", 110, 28, 10): (114, 6.890728, 1_730_784),
    ("alexnet", 0, 224, 1000): (16, 203.376032, 50_844_008),
    ("vgg", 11, 224, 1000): (22, 531.453344, None),
    ("vgg", 16, 224, 1000): (32, 553.430176, None),
    ("vgg", 19, 224, 1000): (38, 574.668960, None),
}


def arrays_of(network: str, depth: int, side: int, classes: int) -> dict[str, torch.Tensor]:
    """Return the network's meta tensors under MXNet's names."""
    model = make_model(model_of(network, depth, side=side), num_classes=classes, image_size=side)
    with torch.device("meta"):
        return to_mxnet_names(full_state(model, list(build_whole(model, 0).links)))


@pytest.mark.parametrize("network", SIZES, ids=lambda network: "-".join(map(str, network)))
def test_network_has_mxnets_array_count_and_size(network: tuple[str, int, int, int]) -> None:
    arrays, megabytes, parameters = SIZES[network]
    found = arrays_of(*network)
    measured = [array.numel() for name, array in found.items() if name.endswith(("_weight", "_bias"))]
    assert (len(measured), round(sum(measured) * 4 / 1e6, 6)) == (arrays, megabytes)
    if parameters is not None:
        assert sum(array.numel() for name, array in found.items() if name.startswith("arg:")) == parameters


def test_arrays_have_mxnet_names() -> None:
    names = set(arrays_of("resnet", 18, 224, 10))
    assert {"arg:conv0_weight", "arg:bn_data_gamma", "aux:bn0_moving_var", "arg:stage2_unit1_sc_weight"} <= names
    assert {"arg:stage4_unit2_bn2_beta", "aux:bn1_moving_mean", "arg:fc1_weight", "arg:fc1_bias"} <= names


@pytest.mark.parametrize(
    ("name", "side"),
    [
        ("mxnet-resnet8", 28),
        ("mxnet-resnet20", 28),
        ("mxnet-resnet18", 32),
        ("mxnet-resnet50-v1", 33),
        ("mxnet-resnet8-v1", 28),
        ("mxnet-resnext50", 33),
        ("mxnet-resnext8", 32),
        ("mxnet-mobilenet", 32),
        ("mxnet-mobilenetv2", 32),
        ("mxnet-googlenet", 64),
        ("mxnet-inception-v3", 75),
        ("mxnet-vgg11", 32),
        ("mxnet-alexnet", 67),
        ("mxnet-lenet", 28),
        ("mxnet-mlp", 28),
    ],
)
def test_every_network_gives_a_score_for_every_class(name: str, side: int) -> None:
    """Uses single-channel images on the meta device."""
    model = make_model(name, num_classes=7, image_size=side, channels=1)
    with torch.device("meta"):
        whole = build_whole(model, 0)
    assert whole(*(tensor.to("meta") for tensor in model.sample(2))).shape == (2, 7)


def test_mobilenet_v2_matches_torchvision() -> None:
    theirs = mobilenet_v2(num_classes=7).eval()
    model = make_model("mxnet-mobilenetv2", num_classes=7, image_size=32)
    ours = build_whole(model, 0).eval()
    load_full_state(model, list(ours.links), theirs.state_dict())
    assert full_state(model, list(ours.links)).keys() == theirs.state_dict().keys()
    images = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    torch.testing.assert_close(ours(images), theirs(images))


def test_depth_that_does_not_suit_the_image_size_is_rejected() -> None:
    for name, side, expected in (
        ("resnet19", 28, "expected 6n"),
        ("resnet20", 224, "expected 18"),
        ("vgg11", 8, "8x8 images are too small"),
    ):
        with pytest.raises(UserError, match=expected):
            make_model(f"mxnet-{name}", image_size=side)


def test_initializers_have_the_expected_standard_deviation() -> None:
    model = make_model("mxnet-lenet", num_classes=10)
    kernel = "fullyconnected0.weight"  # 800 inputs, 500 outputs
    deviations = {"xavier": (2 / 1300) ** 0.5, "msra": (4 / 1.0625 / 1300) ** 0.5, "relu": 0.05, "normal": 0.01,
                  "uniform": 0.07 / 3**0.5, "orthogonal": (2 / 800) ** 0.5, "one": 0.0, "zero": 0.0}  # fmt: skip
    assert deviations.keys() == INITIALIZERS.keys()
    for name, deviation in deviations.items():
        changed = with_initializer(model, name)
        state = full_state(changed, list(build_whole(changed, 0).links))
        assert float(state[kernel].std()) == pytest.approx(deviation, rel=0.02), name
        assert not state["fullyconnected0.bias"].any()


# ---------------------------------------------------------------- .params


def test_params_file_matches_mxnet_byte_for_byte() -> None:
    arrays = {
        "arg:fc1_weight": torch.arange(1.0, 7.0).view(2, 3),
        "arg:fc1_bias": torch.tensor([0.5, -1.0]),
        "aux:bn_moving_mean": torch.tensor([9.0]),
    }
    data = to_bytes(arrays)
    assert len(data) == 240
    assert hashlib.sha256(data).hexdigest() == "6206be2e6ed451355168cc23c01fa82613181a818ba270bba3d9690e9e8e17a0"
    found = from_bytes(data)
    assert found.keys() == arrays.keys() and all(torch.equal(found[name], arrays[name]) for name in arrays)
    for damaged in (data[:-1], data[:100], b"", b"x" * 64):
        with pytest.raises(ValueError, match="it "):
            from_bytes(damaged)


def test_weight_names_round_trip() -> None:
    model = make_model("mxnet-resnet8")
    state = full_state(model, list(build_whole(model, 0).links))
    assert {from_mxnet_name(name) for name in to_mxnet_names(state)} == {
        name for name in state if not name.endswith("num_batches_tracked")
    }


# ---------------------------------------------------------------- runs


def write_records(stem: Path, count: int) -> None:
    """Write 32 x 32 images whose uniform colour encodes their class."""
    with RecordWriter(stem) as writer:
        for number in range(count):
            png = BytesIO()
            Image.new("RGB", (32, 32), (60 * (number % 4),) * 3).save(png, "PNG")
            writer.write(number, pack(ImageRecord(float(number % 4), number, png.getvalue())))


def run(capfd: pytest.CaptureFixture[str], line: str, script: str = IMAGENET) -> list[str]:
    """Run the script and return its MXNet-style log lines."""
    importlib.import_module("train_imagenet").main(line.split(), script=script)
    return [
        logged[len("INFO:root:") :] for logged in capfd.readouterr().out.splitlines() if logged.startswith("INFO:root:")
    ]


def test_run_produces_mxnet_logs_and_files_and_resumes_from_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(ROOT / "examples" / "mxnet")
    write_records(tmp_path / "train", 48)
    write_records(tmp_path / "val", 8)
    line = (
        "--data-train train.rec --data-val val.rec --image-shape 3,28,28 --num-layers 8 --num-classes 4 --batch-size 8 "
        "--disp-batches 2 --data-nthreads 0 --model-prefix m/m --lr 0.01 --lr-step-epochs 1 --log-file log/all.log"
    )
    first = run(capfd, f"{line} --num-epochs 1 --monitor 4")
    kinds = [re.sub(r"[\d.]+", "N", logged) for logged in first if logged.startswith(("Epoch", "Saved"))]
    assert kinds == [
        *["Epoch[N] Batch [N]\tSpeed: N samples/sec\taccuracy=N"] * 2,
        "Epoch[N] Train-accuracy=N",
        "Epoch[N] Time cost=N",
        'Saved checkpoint to "m/m-N"params"'.replace('N"', "N"),
        "Epoch[N] Validation-accuracy=N",
    ]
    monitored = [logged.split() for logged in first if logged.startswith("Batch:")]
    assert {fields[1] for fields in monitored} == {"1", "5"}
    assert {"conv0_output", "stage1_unit1_conv1_weight", "bn1_moving_var"} <= {fields[2] for fields in monitored}
    second = run(capfd, f"{line} --num-epochs 2 --load-epoch 1")
    assert "Loaded model m/m_0001.params" in second
    assert "Adjust learning rate to 1.000000e-03 for epoch 1" in second
    assert second[-1].startswith("Epoch[1] Validation-accuracy=")
    weights = from_bytes(Path("m/m-0002.params").read_bytes())
    assert weights["arg:fc1_weight"].shape == (4, 64) and weights["arg:bn_data_gamma"].eq(1).all()
    assert json.loads(Path("m/m-symbol.json").read_text())["heturun"]["num_layers"] == 8
    assert Path("log/all.log").read_text().splitlines() == [f"INFO:root:{logged}" for logged in (*first, *second)]
    with pytest.raises(SystemExit):
        run(capfd, f"{line} --num-epochs 2 --load-epoch 1 --num-layers 14")
    assert "--num-layers 14: m/m-symbol.json was saved with 8" in capfd.readouterr().err


def test_failed_params_write_warns_at_once_and_raises_at_the_end(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match=r"^--model-prefix .*file/m-symbol.json: cannot be written"):
        ParamsFiles(parse(["--model-prefix", str(tmp_path / "file" / "m")]), first_epoch=0, say=print)
    files = ParamsFiles(parse(["--model-prefix", str(tmp_path / "m")]), first_epoch=0, say=print)
    state = {
        f"model.{name}": tensor.detach() for name, tensor in build_whole(make_model("mxnet-mlp"), 0).named_parameters()
    }
    (tmp_path / "m-0001.params").mkdir()
    files.keep(1, state)
    assert capsys.readouterr().err.startswith("WARNING: --model-prefix ")
    with pytest.raises(UserError, match="cannot be written"):
        files.complain()
    files.keep(2, state)
    files.complain()
    assert len(from_bytes((tmp_path / "m-0002.params").read_bytes())) == len(state)


def test_test_io_only_measures_data_loading(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(ROOT / "examples" / "mxnet")
    write_records(tmp_path / "train", 48)
    line = "--data-train train.rec --image-shape 3,28,28 --batch-size 8 --disp-batches 2 --data-nthreads 0 --test-io 1"
    logged = run(capfd, line)
    assert [each.partition("\t")[0] for each in logged[1:]] == ["Batch [1]", "Batch [3]", "Batch [5]"]


@pytest.mark.integration
@thorough
def test_dist_sync_without_a_launcher_starts_its_servers(tmp_path: Path) -> None:
    write_records(tmp_path / "train", 48)
    line = "--data-train train.rec --image-shape 3,28,28 --num-layers 8 --num-classes 4 --batch-size 8 --num-epochs 1"
    done = subprocess.run(
        [
            sys.executable,
            str(ROOT / "examples" / "mxnet" / "train_imagenet.py"),
            *line.split(),
            "--kv-store",
            "dist_sync",
        ],
        cwd=tmp_path,
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "INFO:root:Epoch[0] Train-accuracy=" in done.stdout


def options(line: str) -> Any:
    return vars(parse(line.split()).arguments())


def test_flags_may_be_abbreviated_and_the_last_value_wins() -> None:
    assert options("--num-ep 3 --batch-size 128 --batch-size 8")["num_epochs"] == 3
    assert options("--num-ep 3 --batch-size 128 --batch-size 8")["batch_size"] == 8
    assert "data_dir" not in options("")
