"""`export(merge=True)`: merge the adapters of the model that a script has trained."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from pipeline.export.adapter_files import adapter_configs, base_model_of
from pipeline.export.final_weights import LeftOutWeights, with_wrappers
from pipeline.export.formats import report_no_processing_class, save_processing_class
from pipeline.export.merge.export import export_merged
from pipeline.models.libraries import is_diffusers_model
from pipeline.models.quantised import VALUE, Entries, scale_names
from pipeline.models.tensor_subclasses import dequantised
from pipeline.stage.state_dict import packed


def merge_trained(
    model: nn.Module,
    weights: Mapping[str, Any],
    left_out: LeftOutWeights,
    target: Path,
    *,
    init: str | None,
    processing_class: Any,
) -> Path:
    """Export `model` with the gathered `weights` and the frozen weights in `left_out`, as `export_merged` does."""
    weights = with_wrappers(model, weights)

    def read_gathered(name: str) -> Entries:
        scales = {key: weights[scale_name] for key, scale_name in scale_names(name, weights).items()}
        return {VALUE: dequantised(packed(weights[name])), **scales}

    def add_processing_class(directory: Path) -> None:
        if processing_class is None:
            report_no_processing_class(model, target)
        elif processing_class is not False:
            save_processing_class(processing_class, directory)

    readers: dict[str, Callable[[], Entries]] = {name: partial(read_gathered, name) for name in weights}
    readers |= {name: partial(left_out.entries, name) for name in left_out.origins}
    named_bases = [config.base_model_name_or_path for config in adapter_configs(model).values()]
    if is_diffusers_model(base_model_of(model)):  # a diffusers model's adapters name no base
        named_bases.append(str(base_model_of(model).config.get("_name_or_path", "")))
    return export_merged(model, readers, target, sources=[init, *named_bases], add_files=add_processing_class)
