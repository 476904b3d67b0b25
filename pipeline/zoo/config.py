"""Config of the model: architecture, its options and initial weights."""

import re
from dataclasses import dataclass
from typing import Any, override

from pipeline.core.config.base import Config
from pipeline.core.limits import MAX_NUMBER_IN_MODEL_NAME, shorten
from pipeline.core.options.flags import NAMES, flag, flags_of, option
from pipeline.core.options.needs import Need
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError
from pipeline.zoo.registry import MODELS, models_of, options_of


@dataclass(frozen=True, kw_only=True)
class ModelConfig(Config):
    """The architecture, its options, and the weights to start from."""

    model: str = flag(
        "resnet18",
        f"model: {NAMES}; in train_resnet.py also torchvision:NAME",
        group="model",
        choices=models_of,
        plugin=True,
        task_defaults={"bert": "bert-base"},
    )
    bert_config: str | None = flag(
        None, "JSON text or file that replaces the model's configuration", tasks=("bert",), path=True
    )
    sequence_length: int = flag(128, "tokens per sequence", ge=1, tasks=("bert",))
    norm: str = flag(
        "batch",
        "normalisation layer of the CIFAR ResNets; GroupNorm suits non-IID data",
        choices=("batch", "group"),
        tasks=("resnet",),
    )
    dropout: float = flag(0.0, "dropout probability of wrn, densenet, choco-vgg and lstm models", ge=0)
    memory_efficient: bool = flag(
        False,
        "memory-efficient DenseNet: recompute concatenation and BatchNorm in the backward pass",
        tasks=("resnet",),
    )
    pooling: str | None = flag(
        None,
        "rounding mode of mxnet-googlenet's max pooling (default: the mode used in training)",
        choices=("floor", "ceil"),
        needs=(
            Need.one_of(
                "model",
                ["mxnet-googlenet"],
                "--pooling cannot be used with --model {other}: only mxnet-googlenet supports it",
                "remove it",
            ),
        ),
    )
    untied: bool = flag(False, "untie the decoder from the word embeddings, as SDPipe does", tasks=("bert",))
    vocab: str | None = flag(
        None,
        "vocabulary that the data were tokenised with, for the exported tokenizer: "
        "a vocab.txt, a tokenizer's directory or a model on the Hub (default: the one in --data)",
        metavar="FILE",
        tasks=("bert",),
    )
    dynamic_masking: bool = flag(False, "mask different tokens in every epoch after the first", tasks=("bert",))
    init: str | None = flag(
        None,
        "initial weights: safetensors, a torch state dict, MXNet .params, a save_pretrained directory, or a model ID "
        "on the Hugging Face Hub, as OWNER/MODEL[@REVISION]",
        metavar="FILE",
    )
    init_partial: bool = flag(
        False,
        "with --init, reinitialise heads that have a different size or task",
        needs=(Need.given("init", "--init-partial needs --init FILE, the weights to start from"),),
    )

    @override
    def __post_init__(self) -> None:
        self._check_size()  # before the name is looked up, which converts its numbers
        super().__post_init__()
        if self.dropout >= 1:
            raise UserError(f"--dropout {self.dropout:g}: expected a number that is at least 0 and less than 1")
        self._check_options()

    @property
    def model_options(self) -> dict[str, Any]:
        """The options to pass to the model's factory function."""
        return {name: getattr(self, name) for name in options_of(self.model)}

    def _check_size(self) -> None:
        numbers = () if is_plugin(self.model) else re.findall(r"\d+", self.model)
        if any(float(number) > MAX_NUMBER_IN_MODEL_NAME for number in numbers):
            raise UserError(
                f"--model {shorten(self.model)}: the depth or width exceeds the limit of {MAX_NUMBER_IN_MODEL_NAME:,}; "
                "use a smaller one"
            )

    def _check_options(self) -> None:
        """Reject an option that only other models have."""
        for declared in flags_of(ModelConfig):
            if getattr(self, declared.field) == declared.default:
                continue
            models = [name for name, model in MODELS.items() if declared.field in model.options]
            if models and declared.field not in options_of(self.model):
                raise UserError(
                    f"{option(declared.field)} cannot be used with --model {self.model}, which has no such option; "
                    f"it applies to {', '.join(models)}"
                )
