"""All options of a training run, as one frozen, flat dataclass that is validated on construction.

`Settings` inherits its fields and checks from small configs, so a function can ask for just the config that it reads
and still be passed the settings:

    def make_optimizer(config: OptimizerConfig) -> Optimizer: ...

    make_optimizer(Settings(optimizer="adamw", epochs=3))
    make_optimizer(OptimizerConfig(optimizer="adamw"))

To add an option, declare a field with `flag` in the config that it belongs to; the command line, `--help` and the
manual's tables follow from that. Defaults are those of train_resnet.py, and `task_defaults` holds what differs for
train_bert.py. Both follow SDPipe: batch size 128 at learning rate 0.1 for ResNet, and 64 at 1e-4 for BERT.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, override

from pipeline.core.config.base import FIT
from pipeline.core.config.base import TASKS as TASKS
from pipeline.core.config.evaluation import EvaluationConfig
from pipeline.core.config.images import ImageConfig, WeightAverageConfig
from pipeline.core.config.optimizer import LearningRateConfig, OptimizerConfig
from pipeline.core.config.output import CheckpointConfig, LoggingConfig
from pipeline.core.config.training import ComputeConfig, DataConfig, PlacementConfig, TrainingConfig
from pipeline.core.options.default import Default
from pipeline.core.options.flags import flags_of, to_values
from pipeline.core.options.flags import option as option
from pipeline.core.options.needs import Need
from pipeline.errors import UserError
from pipeline.hetero.config import HeteroConfig
from pipeline.schedules.config import ZERO_BUBBLE, ScheduleConfig
from pipeline.sync.config import SyncConfig, selecting_option
from pipeline.sync.registry import SERVED
from pipeline.zoo.config import ModelConfig
from pipeline.zoo.registry import find_model


@dataclass(frozen=True, kw_only=True)
class Settings(  # fields, and so the groups of --help, come in the reverse order of the bases
    LoggingConfig,
    CheckpointConfig,
    EvaluationConfig,
    HeteroConfig,
    SyncConfig,
    WeightAverageConfig,
    LearningRateConfig,
    OptimizerConfig,
    ComputeConfig,
    ScheduleConfig,
    PlacementConfig,
    TrainingConfig,
    ImageConfig,
    DataConfig,
    ModelConfig,
):
    """The settings of one run; every option of the training scripts is a keyword argument and an attribute.

    Raises:
        UserError: a value is out of range, or two options conflict; the message names the option.
    """

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.amp == "fp16" and not self.supports_float16:
            teams = f" --team {self.team}" if self.team > 1 else ""
            raise UserError(
                f"--amp fp16 cannot be used with {selecting_option(self.synchroniser)}{teams}, which cannot skip an "
                "update when the gradients overflow; use --amp bf16 or --amp off, or choose another synchroniser"
            )
        self._check_needs(flag for flag in FLAGS if flag.field in _NEEDS_OF_OTHER_PACKAGES)
        if self.eval_steps is not None and self.validate_every != 1:
            raise UserError(
                f"--eval-steps conflicts with --validate-every {self.validate_every}: both set when to validate; "
                "use only one of them"
            )

    def is_chosen(self, field: str) -> bool:
        """Return whether the user or a preset has given an option, so that its value is not merely the default."""
        return field in self.typed or field in self.from_preset

    @property
    def is_parsed(self) -> bool:
        """Whether the settings come from flags or keywords; those that a program builds are taken literally."""
        return bool(self.typed)

    @property
    @override
    def looks_ahead(self) -> bool:
        # HetPipe's look-ahead adds estimated updates to the weights, and the moving average would include them.
        return super().looks_ahead and not self.model_ema

    @property
    def logs_steps(self) -> bool:
        """Whether the run prints the lines of --log-style steps."""
        if self.log_style is None:
            return self.preset is not None or self.task == FIT
        return self.log_style == "steps"

    @property
    def waits_for_transfers(self) -> bool:
        """Whether BatchNorm must wait for NCCL transfers to end, since torch gives it a cooperative cuDNN kernel.

        In bfloat16 torch does not use that kernel. --amp auto is assumed to mean bfloat16.
        """
        if self.emulate is not None and self.amp == "off":  # emulation runs on CPUs, where "off" may stand for auto
            return False
        return self.channels_last and self.amp in ("off", "fp16")

    def to_values(self) -> dict[str, Any]:
        """Return the settings as JSON values, for a checkpoint or a report; `flags.from_values` is the inverse."""
        return to_values(self)


# Constraints that an option's own config cannot declare, since it may not import the other package.
_NEEDS_OF_OTHER_PACKAGES: Mapping[str, tuple[Need, ...]] = {
    "predict_weights": (
        Need(
            "synchroniser",
            lambda name: name not in SERVED or name == "hetpipe",
            "--predict-weights cannot be used with --sync {other}, whose weights come from servers",
            "remove it, or choose --pipeline hetpipe, or --pipeline pipedream with --preduce",
        ),
    ),
    "compile": (
        Need.not_given(
            "emulate",
            "--compile cannot be used with --emulate: emulated stages cannot be compiled",
            "use only one of them",
        ),
        Need(
            "pipeline",
            lambda name: name not in ZERO_BUBBLE,
            "--compile cannot be used with --pipeline {other}: "
            "a compiled backward pass cannot be split into input and weight gradients",
            "remove --compile, or choose 1f1b or interleaved",
        ),
    ),
}
FLAGS = tuple(
    replace(flag, needs=flag.needs + _NEEDS_OF_OTHER_PACKAGES.get(flag.field, ())) for flag in flags_of(Settings)
)
_BUILT_IN_ONLY = (  # options that describe the scripts' models and data sets
    *("model", "bert_config", "sequence_length", "norm", "dropout", "memory_efficient", "pooling", "untied", "vocab"),
    *("preset", "dataset", "data", "image_size", "test_io", "top_k", "loss", "emulate", "emulate_blocks"),
    "auto_compile",
    *(flag.field for config in (ImageConfig, WeightAverageConfig) for flag in flags_of(config)),
)
FIT_FLAGS = tuple(flag for flag in FLAGS if flag.field not in _BUILT_IN_ONLY)
FIT_DEFAULTS: Mapping[str, Any] = {
    "model": "user",
    "dataset": "user",
    "optimizer": "adamw",
    "learning_rate": Default(1e-3),
    "lr_schedule": "constant",
    "epochs": 1,
    "batch_size": 8,
    "every_sample": True,
    "device": "auto",
    "cudnn_benchmark": "auto",
}


def fit_settings(given: Mapping[str, Any]) -> Settings:
    """Return `heturun.fit`'s settings. AdamW and Muon default to torch's AdamW decay and eps, others to no decay."""
    values = {**FIT_DEFAULTS, "steps_set_length": "max_steps" in given and "epochs" not in given, **given}
    is_adamw = values["optimizer"] in ("adamw", "adamw8bit", "muon")
    of_optimizer: dict[str, Any] = {"weight_decay": 0.01, "adam_eps": 1e-8} if is_adamw else {"weight_decay": 0.0}
    return Settings(task=FIT, typed=tuple(sorted(given)), **{**of_optimizer, **values})


def default_settings(task: str) -> Settings:
    """Return the settings of a task ("resnet", "bert" or `FIT`) for an empty command line."""
    if task == FIT:
        return fit_settings({})
    defaults = {flag.field: flag.task_defaults[task] for flag in FLAGS if task in flag.task_defaults}
    return Settings(task=task, **defaults)


def check_text_model(settings: Settings, *, places: int) -> None:
    """Check that a stateful language model (the LSTM) gets a data set of text streams, and no other model does.

    Such a model carries its hidden state from batch to batch, so its forward can be neither recomputed nor compiled.

    Args:
        places: the number of parallel text streams in the data set; 0 for independent samples.

    Raises:
        UserError: the model does not fit the data set or an option.
    """
    model = find_model(settings.model)
    if model is None:  # a plugin
        return
    if model.is_stateful != (places > 0):
        remedy = "wikitext2 or ptb" if model.is_stateful else "wiki"
        raise UserError(
            f"--dataset {settings.dataset} cannot be used with --model {settings.model}; use --dataset {remedy}"
        )
    for name in ("recompute", "compile", "bert_config", "vocab"):
        if model.is_stateful and getattr(settings, name):
            raise UserError(f"--model {settings.model} does not support {option(name)}; remove the option")
