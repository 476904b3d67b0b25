"""What a model expects in the columns of its data, and the errors for columns that do not fit it."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.models.labels import IGNORE_INDEX

READ_BY_COLLATORS = frozenset({"label", "labels", "label_ids", "special_tokens_mask", "offset_mapping", "chinese_ref"})
# Columns that transformers' models read from **kwargs.
_PASSED_ON = frozenset({"shift_labels", "token_type_ids", "position_ids"})
_CLASSIFIERS = tuple(f"For{kind}Classification" for kind in ("Sequence", "Token", "Image", "Audio", "Video"))


def _unwrapped(model: Any) -> Any:
    model = getattr(model, "_orig_mod", model)  # torch.compile's wrapper
    if hasattr(type(model), "get_base_model"):  # peft's wrapper
        return model.get_base_model()
    return model


def transformers_model(model: nn.Module | None) -> Any:
    """Return the model without its wrappers if it has a forward of transformers, whose conventions are known."""
    if model is None:
        return None
    model = _unwrapped(model)
    if not hasattr(type(model), "can_generate"):
        return None
    return model if type(model).forward.__module__.startswith("transformers.") else None


def columns_taken(model: nn.Module) -> frozenset[str] | None:
    """Return the columns that a model or its collator reads; None if its forward may pass any column on."""
    parameters = signature_of(_unwrapped(model).forward).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    if not takes_any:
        return READ_BY_COLLATORS.union(parameters)
    if transformers_model(model) is None:
        return None
    return READ_BY_COLLATORS.union(parameters, _PASSED_ON)


def is_text(value: Any) -> bool:
    """Return whether this is a string, or a list of strings."""
    if isinstance(value, list):
        return bool(value) and is_text(value[0])
    return isinstance(value, str)


def not_encoded(text_columns: Sequence[str]) -> UserError:
    """Return the error for samples that have text in place of a language model's inputs."""
    column = "text" if "text" in text_columns else text_columns[0]
    return UserError(
        f"the samples have text ({', '.join(text_columns)}), but no input_ids; encode it with the tokenizer, as in "
        f"data.map(lambda row: tokenizer(row[{column!r}], truncation=True)), and pass processing_class=tokenizer"
    )


def text_labels_remedy(text_columns: Sequence[str]) -> str:
    """Return the cause and the remedy for a batch that has no labels after these columns were left out."""
    label_columns = [column for column in text_columns if "label" in column]
    cause = f"text columns are ignored ({', '.join(text_columns)})"
    if label_columns:
        return f"{cause}; turn the labels into numbers, as with data.class_encode_column({label_columns[0]!r})"
    return (
        f"{cause}; add a numeric `labels` column: class ids from data.class_encode_column or, for a language model, "
        "token ids from the tokenizer"
    )


def class_count(model: nn.Module | None) -> int | None:
    """Return the number of classes of a transformers single-label classifier; None for any other model."""
    classifier = transformers_model(model)
    if classifier is None or not type(classifier).__name__.endswith(_CLASSIFIERS):
        return None
    config = classifier.config
    if config.num_labels < 2 or config.problem_type not in (None, "single_label_classification"):
        return None
    widths = [module.out_features for module in classifier.modules() if isinstance(module, nn.Linear)]
    if config.num_labels not in widths:  # the script has replaced the head
        return None
    return int(config.num_labels)


def check_classes(batch: Any, classes: int) -> None:
    """Raise `UserError` for a label that is out of range. On a GPU, the loss would end in a device-side assertion."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.is_floating_point():
        return
    labels = labels.long()
    is_outside = ((labels < 0) | (labels >= classes)) & (labels != IGNORE_INDEX)
    if not is_outside.any():
        return
    label = int(labels[is_outside].max())
    if label < 0:
        remedy = (
            f"mark a sample that has no label with {IGNORE_INDEX}, or remove the column from the data that you "
            "predict on"
        )
    else:
        remedy = "number the classes from 0, and pass their count to from_pretrained as num_labels="
    raise UserError(
        f"the label {label} is out of range: the model has num_labels={classes}, so expected 0 to {classes - 1}; "
        f"{remedy}"
    )
