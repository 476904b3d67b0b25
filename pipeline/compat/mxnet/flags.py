"""Table of the flags of MXNet's train_imagenet.py, train_cifar10.py and train_mnist.py, with per-script defaults.

The defaults are those of February 2018: random crops, flips, rotations and colour jitter. Flags added later (--rgb-std,
--brightness, --loss, --save-period ...) are accepted too.
"""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from pipeline.cli import OneLineParser
from pipeline.compat.flag_table import FlagTable, ParsedArgs, add_flags, compat_flag, default_values

IMAGENET = "train_imagenet.py"
CIFAR10 = "train_cifar10.py"
MNIST = "train_mnist.py"

_PROFILER = "MXNet's profiler is not supported; remove the option, and see report/ for a timeline"

_COMMON: FlagTable = {
    "network": compat_flag("--network", help="resnet, resnet-v1, resnext, vgg, alexnet, mobilenet, googlenet ..."),
    "num_layers": compat_flag("--num-layers", 50, help="depth of a resnet, resnet-v1, resnext or vgg"),
    "gpus": compat_flag("--gpus", help="GPU indices, such as 0 or 0,2; leave empty for the CPU"),
    "kv_store": compat_flag("--kv-store --kvstore", "device", help="local, device, nccl, dist_sync, dist_async ..."),
    "num_epochs": compat_flag("--num-epochs", 100, help="total number of epochs, including any before resuming"),
    "lr": compat_flag("--lr", 0.1, field="learning_rate", help="initial learning rate"),
    "lr_factor": compat_flag("--lr-factor", 0.1, help="learning-rate decay factor"),
    "lr_step_epochs": compat_flag(
        "--lr-step-epochs", help="learning-rate decay epochs, such as 30,60, or pow2 for quadratic decay to zero"
    ),
    "initializer": compat_flag("--initializer", "default", help="xavier, msra, orthogonal, normal, uniform, one, zero"),
    "optimizer": compat_flag(
        "--optimizer", "sgd", help="sgd, nag, adam, rmsprop, adagrad, signum, dcasgd, lbsgd, lars, lamb"
    ),
    "mom": compat_flag("--mom", 0.9, field="momentum", help="momentum"),
    "wd": compat_flag("--wd", 1e-4, field="weight_decay", help="weight decay; not applied to norms and biases"),
    "batch_size": compat_flag("--batch-size", 128, help="batch size per machine, split among its GPUs"),
    "disp_batches": compat_flag("--disp-batches", 20, field="disp_batches", help="batches between log lines"),
    "model_prefix": compat_flag("--model-prefix", help="save the weights as PREFIX-0001.params and so on"),
    "save_period": compat_flag("--save-period", 1, minimum=1, help="epochs between checkpoints"),
    "monitor": compat_flag("--monitor", 0, minimum=0, help="log the RMS of outputs and weights every N batches"),
    "load_epoch": compat_flag("--load-epoch", kind=int, help="resume from PREFIX-000N.params"),
    "top_k": compat_flag("--top-k", 0, help="also report top-K accuracy"),
    "loss": compat_flag("--loss", "", help="also report the loss: ce, nll_loss, or both, comma-separated"),
    "test_io": compat_flag("--test-io", 0, help="if 1, measure the data loading speed without training"),
    "dtype": compat_flag("--dtype", "float32", help="float32 or float16"),
    "gc_type": compat_flag("--gc-type", "none", field="gc_type", help="gradient compression: none or 2bit"),
    "gc_threshold": compat_flag("--gc-threshold", 0.5, field="gc_threshold", help="threshold of 2bit compression"),
    "macrobatch_size": compat_flag("--macrobatch-size", 0, help="effective batch size per update (lbsgd only)"),
    "warmup_epochs": compat_flag("--warmup-epochs", 5, help="epochs of learning-rate warm-up (lbsgd only)"),
    "warmup_strategy": compat_flag("--warmup-strategy", "linear", help="warm-up: linear, power2, sqrt or lars"),
    "profile_worker_suffix": compat_flag("--profile-worker-suffix", "", unsupported=_PROFILER),
    "profile_server_suffix": compat_flag("--profile-server-suffix", "", unsupported=_PROFILER),
    "log_file": compat_flag("--log-file", help="also append the log to this file (heturun only)"),
    "seed": compat_flag("--seed", 0, help="seed for weights, shuffling and augmentation (heturun only)"),
    "num_classes": compat_flag("--num-classes", 1000, minimum=1),
    "num_examples": compat_flag("--num-examples", 1281167, minimum=1, help="number of training images"),
    "image_shape": compat_flag("--image-shape", "3,224,224", help="channels, height, width"),
}
_MNIST_FLAGS: FlagTable = {
    "add_stn": compat_flag("--add_stn", False, unsupported="spatial transformers are not supported; remove the option"),
    "data_dir": compat_flag("--data-dir", "data", help="directory with the four MNIST files (heturun only)"),
}
_RECORDIO_FLAGS: FlagTable = {  # flags of train_imagenet.py and train_cifar10.py
    "data_train": compat_flag("--data-train", help="training data, as a .rec file"),
    "data_train_idx": compat_flag("--data-train-idx", ""),
    "data_val": compat_flag("--data-val", help="validation data, as a .rec file (default: no validation)"),
    "data_val_idx": compat_flag("--data-val-idx", ""),
    "data_nthreads": compat_flag(
        "--data-nthreads", 4, minimum=0, help="data loader processes, limited by the available cores"
    ),
    "benchmark": compat_flag(
        "--benchmark", 0, help="if 1, use synthetic data: 500 batches an epoch, or --num-examples images"
    ),
    "rgb_mean": compat_flag("--rgb-mean", "123.68,116.779,103.939"),
    "rgb_std": compat_flag("--rgb-std", "1,1,1"),
    "pad_size": compat_flag("--pad-size", 0, help="padding in pixels, added before cropping"),
    "fill_value": compat_flag("--fill-value", 127, help="pixel value used for padding"),
    "use_imagenet_data_augmentation": compat_flag(
        "--use-imagenet-data-augmentation", 0, help="if 1, use the ImageNet augmentation of later MXNet versions"
    ),
    "random_crop": compat_flag("--random-crop", 1),
    "random_mirror": compat_flag("--random-mirror", 1),
    "max_random_h": compat_flag("--max-random-h", 0, help="maximum random hue shift, on a 0-180 scale"),
    "max_random_s": compat_flag("--max-random-s", 0, help="maximum random saturation shift, on a 0-255 scale"),
    "max_random_l": compat_flag("--max-random-l", 0, help="maximum random lightness shift, on a 0-255 scale"),
    "min_random_aspect_ratio": compat_flag("--min-random-aspect-ratio", kind=float),
    "max_random_aspect_ratio": compat_flag("--max-random-aspect-ratio", 0.0),
    "max_random_rotate_angle": compat_flag("--max-random-rotate-angle", 0, help="degrees"),
    "max_random_shear_ratio": compat_flag("--max-random-shear-ratio", 0.0),
    "min_random_scale": compat_flag("--min-random-scale", 1.0),
    "max_random_scale": compat_flag("--max-random-scale", 1.0),
    "min_random_area": compat_flag("--min-random-area", 1.0),
    "max_random_area": compat_flag("--max-random-area", 1.0),
    "min_crop_size": compat_flag("--min-crop-size", -1),
    "max_crop_size": compat_flag("--max-crop-size", -1),
    "brightness": compat_flag("--brightness", 0.0),
    "contrast": compat_flag("--contrast", 0.0),
    "saturation": compat_flag("--saturation", 0.0),
    "pca_noise": compat_flag("--pca-noise", 0.0),
    "random_resized_crop": compat_flag("--random-resized-crop", 0),
}
FLAGS: FlagTable = {**_COMMON, **_MNIST_FLAGS, **_RECORDIO_FLAGS}

_COLOUR_JITTER: Mapping[str, Any] = {"max_random_h": 36, "max_random_s": 50, "max_random_l": 50}
SCRIPTS: Mapping[str, Mapping[str, Any]] = {  # each script's overrides of the defaults above
    IMAGENET: {
        "network": "resnet",
        "num_epochs": 80,
        "lr_step_epochs": "30,60",
        **_COLOUR_JITTER,
        "max_random_rotate_angle": 10,
        "max_random_shear_ratio": 0.1,
        "max_random_aspect_ratio": 0.25,
    },
    CIFAR10: {
        "network": "resnet",
        "num_layers": 110,
        "num_epochs": 300,
        "lr": 0.05,
        "lr_step_epochs": "200,250",
        "num_classes": 10,
        "num_examples": 50000,
        "image_shape": "3,28,28",
        "pad_size": 4,
        "data_train": "data/cifar10_train.rec",
        "data_val": "data/cifar10_val.rec",
        **_COLOUR_JITTER,
    },
    MNIST: {
        "network": "mlp",
        "num_epochs": 20,
        "lr": 0.05,
        "lr_step_epochs": "10",
        "batch_size": 64,
        "disp_batches": 100,
        "num_classes": 10,
        "num_examples": 60000,
        "image_shape": "1,28,28",
    },
}
IMAGENET_AUGMENTATION: Mapping[str, Any] = {  # defaults under --use-imagenet-data-augmentation 1
    "random_crop": 0,
    "random_resized_crop": 1,
    "min_random_area": 0.08,
    "min_random_aspect_ratio": 3 / 4,
    "max_random_aspect_ratio": 4 / 3,
    "brightness": 0.4,
    "contrast": 0.4,
    "saturation": 0.4,
    "pca_noise": 0.1,
    "rgb_std": "58.393,57.12,57.375",
    **dict.fromkeys(_COLOUR_JITTER, 0),
    "max_random_rotate_angle": 0,
    "max_random_shear_ratio": 0.0,
}


def flags_of(script: str) -> FlagTable:
    """Return the flags of one script, with its defaults."""
    flags = {**_COMMON, **(_MNIST_FLAGS if script == MNIST else _RECORDIO_FLAGS)}
    return {name: replace(flag, default=SCRIPTS[script].get(name, flag.default)) for name, flag in flags.items()}


@dataclass(frozen=True)
class MxArgs(ParsedArgs):
    """A parsed command line, and the script that it is for."""

    script: str = IMAGENET

    def arguments(self) -> argparse.Namespace:
        """Return the values of this script's flags, as MXNet logs them."""
        return argparse.Namespace(**{name: self[name] for name in flags_of(self.script)})


def parse(argv: Sequence[str], *, script: str = IMAGENET) -> MxArgs:
    """Parse a command line. A usage error prints one line and exits with status 2.

    As in MXNet, a flag may be abbreviated to any unambiguous prefix.
    """
    table = flags_of(script)
    parser = OneLineParser(prog=script, description="MXNet's image classification, on heturun.")
    add_flags(parser, table)
    explicit = vars(parser.parse_args(list(argv)))
    augmentation = IMAGENET_AUGMENTATION if explicit.get("use_imagenet_data_augmentation") else {}
    return MxArgs(
        {**default_values(FLAGS), **default_values(table), **augmentation, **explicit}, frozenset(explicit), script
    )
