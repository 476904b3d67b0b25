"""`heturun.quantize`: have the linear layers of a model on the meta device quantised while they are read."""

from typing import Any

from torch import nn

from pipeline.errors import UserError
from pipeline.models.quantised import prepare_for_training, quantise_on_meta, quantised_layers


def quantize[Model: nn.Module](model: Model, config: Any = None) -> Model:
    """Give a transformers model on the meta device the layers that `from_pretrained(quantization_config=)` gives it.

    Call it before peft's `get_peft_model`. With `init=`, each rank then quantises the weights of its own stage, one
    after another as it reads them. Returns `model`, which is changed in place.

    Args:
        config: a `BitsAndBytesConfig`; by default the model's `quantization_config`, for weights stored quantised.

    Raises:
        UserError: the model or the config is of another kind, or bitsandbytes is not installed.
    """
    from transformers.quantizers.auto import AutoHfQuantizer

    _check_model(model)
    if config is None:
        config = getattr(model.config, "quantization_config", None)
    config = _checked_config(config)
    quantizer: Any = AutoHfQuantizer.from_config(config, pre_quantized=False)
    try:
        quantizer.validate_environment(device_map=None)
    except ImportError:
        raise UserError("heturun.quantize needs bitsandbytes and accelerate; pip install both") from None
    original_layers: dict[str, Any] = {f"{path}.": module for path, module in model.named_modules()}
    quantizer.preprocess_model(model, device_map=None)
    for prefix, layer in quantised_layers(model):
        if not original_layers[prefix].weight.is_meta:
            raise UserError(
                f"heturun.quantize cannot quantise {prefix}weight, which is already loaded; "
                "add its layer to llm_int8_skip_modules"
            )
        quantise_on_meta(layer, original_layers[prefix].weight.dtype)
        layer.bias = original_layers[prefix].bias
    model.hf_quantizer = quantizer
    quantizer.postprocess_model(model)
    prepare_for_training(model)
    return model


def _check_model(model: nn.Module) -> None:
    from transformers import PreTrainedModel

    if not isinstance(model, PreTrainedModel):
        raise UserError(
            f"heturun.quantize was given a {type(model).__name__}; expected a transformers model, before get_peft_model"
        )
    if any(quantised_layers(model)):
        raise UserError("heturun.quantize: this model is already quantised; call it only once")
    if not any(parameter.is_meta for parameter in model.parameters()):
        raise UserError(
            "heturun.quantize: this model already has its weights; "
            "build it under torch.device('meta') and pass init= to fit, or pass quantization_config= to from_pretrained"
        )


def _checked_config(config: Any) -> Any:
    from transformers import BitsAndBytesConfig

    if isinstance(config, dict) and config.get("quant_method", "bitsandbytes") == "bitsandbytes":
        config = BitsAndBytesConfig.from_dict(config)  # type: ignore[no-untyped-call]
    if not isinstance(config, BitsAndBytesConfig) or not (config.load_in_4bit or config.load_in_8bit):
        described = "no config" if config is None else f"a {type(config).__name__} without 4-bit or 8-bit loading"
        raise UserError(
            f"heturun.quantize was given {described}; expected "
            "BitsAndBytesConfig(load_in_4bit=True) or BitsAndBytesConfig(load_in_8bit=True)"
        )
    if config.load_in_8bit and config.llm_int8_has_fp16_weight:
        raise UserError("heturun.quantize: llm_int8_has_fp16_weight=True keeps the weights unquantised; remove it")
    return config
