"""Find out which library a model is from, without importing any library."""

import sys


def is_transformers_model(model: object) -> bool:
    """Whether a model is a `PreTrainedModel`."""
    library = sys.modules.get("transformers.modeling_utils")
    return library is not None and isinstance(model, library.PreTrainedModel)


def is_diffusers_model(model: object) -> bool:
    """Whether a model is one of diffusers' networks, such as a pipeline's transformer or U-Net."""
    library = sys.modules.get("diffusers.models.modeling_utils")
    return library is not None and isinstance(model, library.ModelMixin)
