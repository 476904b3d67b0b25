"""Translate the flags of MXNet's scripts to `Settings`.

Each helper translates one group of related flags. Flags that map directly to a setting are declared in `flags.py`.
"""

import re
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from pipeline.compat.flag_table import check_flags, rename_options, settings_fields
from pipeline.compat.mxnet.flags import FLAGS, MxArgs
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError
from pipeline.settings import Settings
from pipeline.sync.registry import SERVED, sync_for_kvstore
from pipeline.zoo.registry import find_model

NETWORKS: Mapping[str, str] = MappingProxyType(  # MXNet's name -> heturun's, where D stands for the depth
    {
        "resnet": "mxnet-resnetD",
        "resnet-v1": "mxnet-resnetD-v1",
        "resnext": "mxnet-resnextD",
        "vgg": "mxnet-vggD",
        "alexnet": "mxnet-alexnet",
        "mobilenet": "mxnet-mobilenet",
        "mobilenetv2": "mxnet-mobilenetv2",
        "googlenet": "mxnet-googlenet",
        "inception-v3": "mxnet-inception-v3",
        "lenet": "mxnet-lenet",
        "mlp": "mxnet-mlp",
    }
)
UNSUPPORTED_NETWORKS = ("inception-bn", "inception-resnet-v2", "inception-v4")
OPTIMIZERS: Mapping[str, Mapping[str, Any]] = MappingProxyType(
    {
        "sgd": {"optimizer": "sgd"},
        "nag": {"optimizer": "sgd", "nesterov": True},
        "lbsgd": {"optimizer": "lbsgd"},
        "lars": {"optimizer": "lars"},
        "lamb": {"optimizer": "lamb"},
        "adam": {"optimizer": "adam"},
        "rmsprop": {"optimizer": "rmsprop"},
        "adagrad": {"optimizer": "adagrad"},
        "signum": {"optimizer": "signum"},
        "dcasgd": {"optimizer": "sgd"},  # the servers add delay compensation
    }
)
INITIALIZERS = ("xavier", "msra", "orthogonal", "normal", "uniform", "one", "zero")
LARGE_BATCH_FLAGS = ("macrobatch_size", "warmup_epochs", "warmup_strategy")
LOSSES: Mapping[str, str] = MappingProxyType({"ce": "cross-entropy", "nll-loss": "nll-loss", "nll_loss": "nll-loss"})


class ImageShape(NamedTuple):
    """The parsed value of --image-shape."""

    channels: int
    height: int
    width: int


class MxJob(NamedTuple):
    """An MXNet run in heturun's terms.

    Attributes:
        pictures: the shape of the input images.
        initializer: a name from `pipeline.zoo.mxnet.initializers`, or "" for the network's default.
        metrics: (MXNet's name, heturun's name) of each metric to log.
        first_epoch: epochs already completed; this run trains the remaining ones.
        remarks: warnings about flags that are ignored or adjusted.
    """

    settings: Settings
    pictures: ImageShape
    initializer: str
    metrics: tuple[tuple[str, str], ...]
    first_epoch: int
    remarks: tuple[str, ...]


def translate(args: MxArgs, *, cores: int, gpus: int = 0, processes: int = 1) -> MxJob:
    """Translate a parsed command line to a job.

    Args:
        cores: CPU cores per process.
        gpus: GPUs of this machine.
        processes: processes on this machine.

    Raises:
        UserError: a flag has an unsupported value; the message uses MXNet's flag names.
    """
    flag_warnings = check_flags(FLAGS, args.values)
    pictures = parse_image_shape(args)
    first = completed_epochs(args)
    values: dict[str, Any] = settings_fields(FLAGS, args.values) | {
        "model": model_of(args["network"], args["num_layers"], side=pictures.height),
        "dataset": "recordio",
        "epochs": args["num_epochs"] - first,
        "seed": args["seed"] + first,  # a resumed run must not repeat the first epochs' shuffling
        "batch_size": batch_size_of(args, sharing=min(processes, num_usable_gpus(args, gpus=gpus))),
        "workers": min(args["data_nthreads"], max(0, cores - 1)),
        "no_decay_norm_bias": True,
        "init": None if not first else weights_file(args["model_prefix"], first),
        **_lr_settings(args, first),
        **_optimizer_settings(args, first),
        **_kvstore_settings(args),
        **_precision_settings(args, gpus=gpus),
    }
    try:
        settings = Settings(pipeline="dp", **values)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None
    remarks = (*flag_warnings, *_warnings(args, gpus=gpus))
    return MxJob(settings, pictures, initializer_of(args), metrics_of(args), first, remarks)


def parse_image_shape(args: MxArgs) -> ImageShape:
    """Parse --image-shape; images must be square."""
    text = args["image_shape"]
    numbers = [int(item) if item.strip().isdecimal() else 0 for item in text.split(",")]
    if len(numbers) != 3 or min(numbers) < 1 or numbers[1] != numbers[2]:
        raise UserError(f"--image-shape {text}: expected channels,height,width of a square image; try 3,224,224")
    return ImageShape(*numbers)


def model_of(network: str, depth: int, *, side: int) -> str:
    """Return heturun's name for an MXNet network of the given depth.

    >>> model_of("resnet", 50, side=224)
    'mxnet-resnet50'
    """
    if network not in NETWORKS:
        why = "not supported" if network in UNSUPPORTED_NETWORKS else "unknown network"
        raise UserError(
            f"--network {network}: {why}; use one of {', '.join(NETWORKS)}{did_you_mean(network, NETWORKS)}"
        )
    name = NETWORKS[network].replace("D", str(depth))
    if find_model(name) is None:
        raise UserError(f"--num-layers {depth}: unsupported depth for {network}; try 50")
    return name


def completed_epochs(args: MxArgs) -> int:
    """Return the number of epochs already trained according to --load-epoch."""
    done: int | None = args["load_epoch"]
    if done is None:
        return 0
    if args["model_prefix"] is None:
        raise UserError(f"--load-epoch {done}: needs --model-prefix PREFIX")
    if not 0 < done < args["num_epochs"]:
        raise UserError(
            f"--load-epoch {done} with --num-epochs {args['num_epochs']}: the epoch to load must be at least 1 and "
            f"less than the total number of epochs; try --num-epochs {done + 1}"
        )
    return done


def weights_file(prefix: str, epoch: int) -> str:
    """Return the path of the weights saved after `epoch` epochs."""
    return f"{prefix}-{epoch:04d}.params"


def num_requested_gpus(args: MxArgs) -> int:
    """Return the number of GPUs listed in --gpus."""
    text = args["gpus"] or ""
    items = [item for item in text.split(",") if item]
    if not all(item.strip().isdecimal() for item in items):
        raise UserError(f"--gpus {text}: expected GPU indices; try 0,2, or leave it empty for the CPU")
    return len(items)


def num_usable_gpus(args: MxArgs, *, gpus: int) -> int:
    """Return how many of this machine's `gpus` GPUs the run uses."""
    return min(num_requested_gpus(args), gpus)


def batch_size_of(args: MxArgs, *, sharing: int) -> int:
    """Return the batch size per process, where `sharing` GPUs split the machine's batch."""
    batch: int = args["batch_size"]
    if sharing > 1 and batch % sharing:
        raise UserError(
            f"--batch-size {batch}: cannot be divided evenly among {sharing} GPUs; use a multiple of the number of GPUs"
        )
    return batch // max(1, sharing)


def _lr_settings(args: MxArgs, first_epoch: int) -> dict[str, Any]:
    """Return the learning-rate schedule settings, with milestones relative to the epoch at which this run starts."""
    steps = args["lr_step_epochs"]
    factor = args["lr_factor"]
    rate = args["lr"]
    if factor >= 1:
        return {"lr_schedule": "constant"}
    if steps is None:
        raise UserError("--lr-step-epochs is missing; set it to epochs such as 30,60, or pass --lr-factor 1")
    if re.fullmatch(r"pow\d+(\.\d+)?", steps):
        return {"lr_schedule": "poly", "lr_power": float(steps[3:])}
    if not re.fullmatch(r"\d+(,\d+)*", steps):
        raise UserError(f"--lr-step-epochs {steps}: expected a list of epochs (30,60) or a polynomial decay (pow2)")
    epochs = sorted({int(item) for item in steps.split(",")})
    left = tuple(epoch - first_epoch for epoch in epochs if epoch > first_epoch)
    current_lr = rate * factor ** (len(epochs) - len(left))
    if not left:
        return {"lr_schedule": "constant", "learning_rate": current_lr}
    return {"lr_schedule": "step", "learning_rate": current_lr, "lr_milestones": left, "lr_factor": factor}


def _optimizer_settings(args: MxArgs, first_epoch: int) -> dict[str, Any]:
    """Return the optimiser settings."""
    name = args["optimizer"]
    if name not in OPTIMIZERS:
        hint = did_you_mean(name, OPTIMIZERS)
        raise UserError(f"--optimizer {name}: expected one of {', '.join(OPTIMIZERS)}; try sgd{hint}")
    if name != "lbsgd":
        return {**OPTIMIZERS[name], "warmup_epochs": 0.0}
    strategy = args["warmup_strategy"]
    return {
        **OPTIMIZERS[name],
        "macrobatch_size": args["macrobatch_size"],
        "warmup_strategy": strategy,
        "warmup_epochs": None if strategy == "lars" else float(max(0, args["warmup_epochs"] - first_epoch)),
    }


def _kvstore_settings(args: MxArgs) -> dict[str, Any]:
    """Return the kvstore settings."""
    store = args["kv_store"]
    if args["gc_type"] != "none" and not any(item in store.lower() for item in ("device", "dist")):
        raise UserError(f"--gc-type {args['gc_type']}: not supported for --kv-store {store}; use device or dist_sync")
    if args["gc_type"] == "none" and args["gc_threshold"] != FLAGS["gc_threshold"].default:
        raise UserError(f"--gc-threshold {args['gc_threshold']:g}: compression is off; also pass --gc-type 2bit")
    compensates_delay = args["optimizer"] == "dcasgd" and _synchroniser(args) == "dist_async"
    return {"kvstore": store, "async_rule": "dc-asgd" if compensates_delay else "plain"}


def _precision_settings(args: MxArgs, *, gpus: int) -> dict[str, Any]:
    """Return the precision settings. Elastic jobs use bfloat16, since the servers cannot skip an overflow."""
    kinds = {"float32": "off", "float16": "fp16" if _on_gpus(args, gpus) and not _elastic(args) else "bf16"}
    if args["dtype"] not in kinds:
        raise UserError(f"--dtype {args['dtype']}: not supported; use float32 or float16")
    return {"amp": kinds[args["dtype"]]}


def _on_gpus(args: MxArgs, gpus: int) -> bool:
    return num_usable_gpus(args, gpus=gpus) > 0


def _synchroniser(args: MxArgs) -> str:
    return sync_for_kvstore(args["kv_store"], compressed=args["gc_type"] != "none")


def needs_servers(args: MxArgs) -> bool:
    return _synchroniser(args) in SERVED


def _elastic(args: MxArgs) -> bool:
    return _synchroniser(args) != "allreduce"


def initializer_of(args: MxArgs) -> str:
    """Return the name of the initialiser, or "" for the network's default."""
    name: str = args["initializer"]
    if name == "default":
        return ""
    if name not in INITIALIZERS:
        known = ("default", *INITIALIZERS)
        raise UserError(f"--initializer {name}: expected one of {', '.join(known)}{did_you_mean(name, known)}")
    return name


def metrics_of(args: MxArgs) -> tuple[tuple[str, str], ...]:
    """Return the metrics to log: accuracy, plus those requested by --top-k and --loss."""
    k = args["top_k"]
    losses = [item for item in args["loss"].split(",") if item]
    if k < 0 or k == 1:
        raise UserError(f"--top-k {k}: expected 2 or more, since top-1 is always reported; try 5")
    for item in losses:
        if item not in LOSSES:
            raise UserError(f"--loss {item}: expected ce or nll_loss; use either, or both separated by a comma")
    best = ((f"top_k_accuracy_{k}", f"acc{k}"),) if k else ()
    return ("accuracy", "acc"), *best, *((LOSSES[item], "loss") for item in losses)


def num_examples_warnings(args: MxArgs, samples: int) -> Iterator[str]:
    """Yield a warning if an explicit --num-examples differs from the size of the data set."""
    declared = args["num_examples"]
    if "num_examples" in args.given and declared != samples:
        yield f"--num-examples {declared}: the data set has {samples} samples, and an epoch uses all of them"


def _warnings(args: MxArgs, *, gpus: int) -> Iterator[str]:
    named = num_requested_gpus(args)
    on_gpus = _on_gpus(args, gpus)
    if named > gpus:
        where = "using the CPU" if not gpus else f"using those {gpus}"
        yield f"--gpus {args['gpus']}: there {'is no GPU' if not gpus else f'are {gpus}'} here; {where}"
    if args["dtype"] == "float16" and (not on_gpus or _elastic(args)):
        why = f"with --kv-store {args['kv_store']}" if on_gpus else "on a CPU"
        yield f"--dtype float16: bfloat16 {why}"
    if args["optimizer"] == "dcasgd" and _synchroniser(args) != "dist_async":
        yield f"--optimizer dcasgd: no gradient is stale with --kv-store {args['kv_store']}, so it is equivalent to sgd"
    unused = [f"--{name.replace('_', '-')}" for name in LARGE_BATCH_FLAGS if name in args.given]
    if unused and args["optimizer"] != "lbsgd":
        yield f"{', '.join(unused)}: no effect with --optimizer {args['optimizer']} (lbsgd only)"


def translate_error(text: str) -> str:
    """Rewrite an error message to use MXNet's flag names.

    >>> translate_error("--momentum 1: expected a number from 0 to below 1")
    '--mom 1: expected a number from 0 to below 1'
    """
    more = {"--epochs": "--num-epochs", "--kvstore": "--kv-store", "--init": "--load-epoch"}
    return rename_options(FLAGS, text, more)
