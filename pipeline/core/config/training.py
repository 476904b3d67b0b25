"""Configs of the data, the length of a run, its placement on devices, and its numerics."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, override

from pipeline.core.activation_compression import BYTES_PER_VALUE
from pipeline.core.config.base import TASKS, Config
from pipeline.core.extra_arguments import NO_ENCRYPTION, REQUIRE_ENCRYPTION, is_switched_on
from pipeline.core.io.formatting import plural
from pipeline.core.options.flags import NAMES, flag
from pipeline.core.options.needs import Need
from pipeline.core.options.value_parsers import parse_bandwidth, parse_batch_size
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError

_BUILT_IN_LOSS = Need.not_given(
    "loss", "--top-k cannot be used with --loss: return (loss, {{name: mean}}) from the loss function instead"
)


def _length_in_steps(earlier: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the options that --epochs replaces; a --max-steps that only cuts the run short stays."""
    return ("max_steps", "steps_set_length") if earlier.get("steps_set_length") else ()


@dataclass(frozen=True, kw_only=True)
class DataConfig(Config):
    """The data set, and how it is loaded and divided among pipelines."""

    # The scripts supply the names of the data sets.
    dataset: str = flag("cifar100", f"data set: {NAMES}", group="data", plugin=True, task_defaults={"bert": "wiki"})
    data: str | None = flag(None, "directory of the data set", metavar="DIR")
    partition_data: str = flag(
        "random",
        "how samples are divided among pipelines: random reshuffles every epoch; fixed keeps one IID shard each; "
        "sorted (by class) and dirichlet:ALPHA (smaller is more skewed) give non-IID shards",
        choices=("random", "fixed", "sorted", "dirichlet"),
        numbered=True,
        tasks=("resnet",),
    )
    shuffle: str | None = flag(
        None,
        "read order for sharded data: 'shards' mixes the samples of a few random shards at a time; "
        "'rows' shuffles all samples, but is much slower to read (default: shards; a resumed run keeps its order)",
        choices=("shards", "rows"),
        tasks=("resnet", "bert"),
    )
    image_size: int | None = flag(
        None, "image side length in pixels (default: the data set's)", ge=1, tasks=("resnet",)
    )
    workers: int | None = flag(
        None,
        "data loader processes per rank (default on GPUs: up to its share of the spare cores for built-in image "
        "data sets, 1 for BERT, else 0; on CPUs: 2 if images need decoding, else 0)",
        ge=0,
    )
    test_io: int = flag(0, "1: measure data loading speed instead of training", metavar="{0,1}")

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.test_io not in (0, 1):
            raise UserError(f"--test-io {self.test_io}: expected 0 (train) or 1 (only read, and print samples/s)")


@dataclass(frozen=True, kw_only=True)
class TrainingConfig(Config):
    """Batch size, length of the run, validation and seed.

    `batch_size` may be given as one size per pipeline. It then holds the largest size, and `batch_sizes` holds all.

    Attributes:
        nominal_batch_sizes: --batch-size for each pipeline, if the sum has since been divided anew, by a number of
            micro-batches per pipeline or in a relaunch. The samples and the learning rate of each update follow these.
        every_sample: whether the last batch of an epoch is trained however short it is, as in `heturun.fit`.
        typed: the fields that the user has given as flags or keyword arguments, even if with their default values.
        from_preset: the fields that have their values from --preset.
        preset_unsuited: the preset's fields that were dropped because they do not suit the other options.
        preset_notes: what was dropped and why, and which of the preset's values are doubtful in this command.
    """

    preset: str | None = flag(
        None,
        "recipe that supplies default option values: resnet50-imagenet, bert-wikipedia, or your own YAML file of flags",
        group="training",
        metavar="NAME|FILE",
        tasks=TASKS,
    )
    typed: tuple[str, ...] = field(default=(), compare=False)
    from_preset: tuple[str, ...] = ()
    preset_unsuited: tuple[str, ...] = ()
    preset_notes: tuple[str, ...] = ()
    epochs: int = flag(100, "number of epochs", ge=1, replaces=_length_in_steps)
    batch_size: int = flag(
        128,
        "batch size per pipeline; under all-reduce and local SGD you can also set one per pipeline, as in 64,64,16",
        convert=parse_batch_size,
        ge=1,
        task_defaults={"bert": 64},
    )
    batch_sizes: tuple[int, ...] | None = None
    nominal_batch_sizes: tuple[int, ...] | None = None
    every_sample: bool = False
    accumulate: int = flag(
        1,
        "gradient accumulation: batches per optimiser step",
        metavar="K",
        ge=1,
        replaces=("global_batch", "macrobatch_size"),
    )
    global_batch: int | None = flag(
        None,
        "samples per optimiser step over all pipelines; sets --accumulate, and --batch-size where it must",
        ge=1,
        replaces=("accumulate", "macrobatch_size"),
    )
    max_steps: int | None = flag(None, "stop after this many optimiser steps", ge=1)
    steps_set_length: bool = flag(
        False,
        "let --max-steps set the length of the run and of its learning-rate schedule, instead of --epochs",
        tasks=TASKS,
    )
    loss: str | None = flag(
        None,
        "custom loss function to use instead of cross-entropy: (model, (input, label)) -> loss",
        metavar="FILE.py:NAME",
        path=True,
    )
    top_k: int | None = flag(
        None, "also report top-K accuracy", metavar="K", ge=2, tasks=("resnet",), needs=(_BUILT_IN_LOSS,)
    )
    validate_every: int = flag(1, "epochs between validations; 0: never", ge=0, replaces=("eval_steps",))
    evaluate: bool = flag(False, "only validate the weights of --resume or --init, without training")
    seed: int = flag(0, "random seed for initialisation, shuffling, augmentation and dropout", ge=0)
    nan: str = flag("stop", "action after three consecutive NaN or infinite losses", choices=("stop", "warn", "off"))

    @override
    def __post_init__(self) -> None:
        requested: object = self.batch_size
        if isinstance(requested, tuple | list):
            object.__setattr__(self, "batch_sizes", tuple(requested))
            object.__setattr__(self, "batch_size", max(requested, default=0))
        super().__post_init__()
        if self.steps_set_length and self.max_steps is None and self.task in TASKS:
            raise UserError("--steps-set-length needs --max-steps N, the length of the run")
        if self.loss is not None and not is_plugin(self.loss):
            raise UserError(f"--loss {self.loss}: expected FILE.py:NAME, a function (model, batch) -> loss")
        if self.batch_sizes is not None and min(self.batch_sizes, default=0) < 1:
            raise UserError(f"--batch-size {self.batch_size_text}: expected 1 or more for each pipeline")
        if self.batch_sizes is not None and max(self.batch_sizes) != self.batch_size:
            raise UserError(f"batch_size {self.batch_size} must be the maximum of batch_sizes {self.batch_size_text}")

    @property
    def batch_size_text(self) -> str:
        """The value of --batch-size, as it is typed."""
        return ",".join(map(str, self.batch_sizes or (self.batch_size,)))

    @property
    def smallest_batch_size(self) -> int:
        return min(self.batch_sizes or (self.batch_size,))

    @property
    def unequal_batches(self) -> bool:
        """Whether pipelines have different batch sizes."""
        return self.smallest_batch_size < self.batch_size

    @property
    def nominal_batch_size(self) -> int:
        """The value of --batch-size, or the largest one, before any new division."""
        return max(self.nominal_batch_sizes or (self.batch_size,))

    def counted_pipelines(self, pipelines: int) -> int:
        """Return how many batches make an update: one per pipeline, of the first attempt if batches keep their size."""
        return len(self.nominal_batch_sizes) if self.nominal_batch_sizes and not self.batch_sizes else pipelines

    def batch_size_of(self, pipeline: int) -> int:
        return self.batch_size if self.batch_sizes is None else self.batch_sizes[pipeline]

    def global_batch_size(self, pipelines: int) -> int:
        """Return the samples in one batch of every pipeline.

        Raises:
            UserError: --batch-size lists the sizes of another number of pipelines.
        """
        if self.batch_sizes is None:
            return self.batch_size * self.counted_pipelines(pipelines)
        if len(self.batch_sizes) != pipelines:
            raise UserError(
                f"--batch-size {self.batch_size_text} has {len(self.batch_sizes)} sizes, but the layout has "
                f"{plural(pipelines, 'pipeline')}; use a single size, or one per pipeline"
            )
        return sum(self.batch_sizes)


@dataclass(frozen=True, kw_only=True)
class PlacementConfig(Config):
    """The devices, the partition of the model into stages, and the communication backend.

    Attributes:
        attempt: under --replan, the number of the attempt whose layout these options describe.
    """

    attempt: int | None = None
    placement: str | None = flag(
        None,
        "device layout: a name in device_list.py, FILE.py:NAME, SxP (stages x pipelines), each pipeline's stage count "
        "as in 1+3, or auto to let heturun plan choose (default: my_device)",
        group="placement and partition",
        path=True,
    )
    device: str | None = flag(
        None,
        "device type for a layout such as 2x2 (default: CPUs); cuda shares GPUs among workers if there are too few, "
        "auto uses GPUs only if every worker gets its own, cpu runs any layout on CPUs",
        choices=("cpu", "cuda", "auto"),
    )
    partition: str | None = flag(
        None,
        "blocks per stage: a list such as 4,4,4,4, one list per pipeline such as 16/6,5,5, balanced (by measured "
        "cost), or reference (default: balanced; on CPUs, SDPipe's partition if it has one for the model and layout)",
        metavar="A,B",
    )
    profile: str | None = flag(
        None, "file of measured block costs: read if it exists, else measured and written", metavar="FILE"
    )
    measure: str | None = flag(
        None, "profile the blocks on all devices and the links between hosts, save to FILE and exit", metavar="FILE"
    )
    dry_run: bool = flag(False, "only print the estimated memory of each stage, without training")
    no_memory_check: bool = flag(False, "start even if the job is estimated not to fit in memory")
    bandwidth: float | None = flag(  # bytes per second
        None,
        "bandwidth between stages, used to balance the partition; for example, 12.3GB or 10Gbit (per second)",
        convert=parse_bandwidth,
        metavar="RATE",
        gt=0,
    )
    activation_compression: str | None = flag(
        None,
        "compress activations and their gradients between stages on different hosts, in training only (default: off)",
        choices=tuple(BYTES_PER_VALUE),
    )
    backend: str = flag("auto", "communication backend", choices=("auto", "mpi", "gloo", "nccl"))
    nccl_duplex: bool = flag(
        False,
        "use one NCCL communicator per direction between two GPU stages, so that receives can start early; this can "
        "hang the job, so test it first with heturun doctor --train",
    )
    no_shared_memory: bool = flag(False, "use sockets, not shared memory, between the replicas and servers of one host")
    no_encryption: bool = flag(False, "do not encrypt the cross-host traffic of elastic replicas and servers")
    require_encryption: bool = flag(False, "refuse to send tensors between hosts unencrypted or to run without a key")
    timeout: float | None = flag(
        None, "seconds to wait for a peer (default: $HETURUN_TIMEOUT, else 300)", metavar="S", gt=0
    )

    @property
    def encrypts(self) -> bool:
        """Whether heturun's own tensor sockets encrypt: yes, unless the script or the launcher got --no-encryption."""
        return not (self.no_encryption or is_switched_on(os.environ, NO_ENCRYPTION))

    @property
    def requires_encryption(self) -> bool:
        """Whether --require-encryption was given, here or to the launcher."""
        return self.require_encryption or is_switched_on(os.environ, REQUIRE_ENCRYPTION)


@dataclass(frozen=True, kw_only=True)
class ComputeConfig(Config):
    """Precision, kernels and activation memory of a stage."""

    amp: str = flag(
        "off",
        "automatic mixed precision; 'auto' (bundled scripts only) picks a 16-bit format that all GPUs support",
        group="precision and kernels",
        choices=("off", "bf16", "fp16", "auto"),
    )
    tf32: str = flag(
        "auto",
        "TensorFloat-32 for float32 matrix products and convolutions on GPUs; auto: as the program has set "
        "torch's TF32 flags, but on by default in the bundled scripts; cudnn: only in cuDNN, as is torch's default",
        choices=("auto", "on", "cudnn", "off"),
    )
    cudnn_benchmark: str = flag(
        "on",
        "let cuDNN benchmark its convolution algorithms; off: use the same algorithms in every run; auto (the default, "
        "except in the bundled scripts): as the program has set it",
        choices=("auto", "on", "off"),
    )
    recompute: bool = flag(False, "activation checkpointing: keep only each layer's inputs, and recompute the rest")
    chunked_loss: str = flag(
        "auto",
        "compute a language model's head and cross-entropy in chunks, without materialising the full logits; auto: "
        "if memory is short",
        choices=("auto", "on", "off"),
        const="on",
    )
    channels_last: bool = flag(False, "use the channels-last memory format", tasks=("resnet",))
    compile: bool = flag(False, "compile every stage with torch.compile", replaces=("auto_compile",))
    auto_compile: bool = flag(
        False,
        "compile a built-in model's training passes, but run uncompiled on any worker where that fails; set by a "
        "preset, it applies only to GPUs, and to runs of at least 1,000 updates",
        replaces=("compile",),
    )
    cuda_graphs: str = flag(
        "off",
        "replay each forward and backward pass as a CUDA graph, which takes the host a fraction of the time to launch; "
        "auto: for known models, if launching limits the speed",
        choices=("auto", "on", "off"),
        const="on",
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.amp == "auto" and self.task not in TASKS:  # a user's model is traced before the ranks meet
            raise UserError(
                "--amp auto is for the training scripts only; use bf16, or fp16 if a GPU does not support bf16"
            )
