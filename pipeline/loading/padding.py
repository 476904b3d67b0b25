"""Pad encoded texts to the longest of their batch.

`tokenizer.pad` leaves labels unpadded, and each collator of transformers suits one kind of label. Here only the columns
whose lengths differ are padded, so class labels and samples of one length stay as they are.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.loading.columns import columns_taken, transformers_model
from pipeline.models.labels import IGNORE_INDEX


def tokenizer_of(processing_class: Any) -> Any:
    """Return a tokenizer, or the one inside a processor; None for anything else."""
    tokenizer = getattr(processing_class, "tokenizer", processing_class)
    return tokenizer if hasattr(tokenizer, "pad_token_type_id") else None


class Padding:
    """Pads the columns that a tokenizer makes, masks, and labels per token.

    Args:
        model: a model that computes its own loss; None under a loss of the user's.
        label_names: further columns that hold labels.
    """

    def __init__(self, tokenizer: Any, model: nn.Module | None, label_names: Sequence[str] = ()) -> None:
        known_model = transformers_model(model)
        self._pad_id = _pad_id(tokenizer, known_model)
        self._pad_type_id: int = tokenizer.pad_token_type_id
        self._label_names = label_names
        self._has_user_loss = model is None
        self._labels_follow_inputs = known_model is not None and not known_model.config.is_encoder_decoder

        if model is None:
            self._needs_mask = "attention_mask" in tokenizer.model_input_names
        else:
            taken = columns_taken(model)
            self._needs_mask = taken is None or "attention_mask" in taken

        # Tokenizers pad on the left for generation. In training that would shift the positions, and predict a text's
        # first token from padding, so that the loss would depend on the micro-batches.
        generates = known_model is not None and known_model.can_generate()
        self._pads_left = tokenizer.padding_side == "left" and not generates

    def __call__(self, rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Return padded copies of samples with the same keys. A column with no known padding value is left alone.

        Raises:
            UserError: there is no token to pad with, or the padding would reach the loss.
        """
        columns = _unequal_sequences(rows)
        inputs = columns.get("input_ids", [])
        if inputs and self._needs_mask and "attention_mask" not in rows[0]:
            if self._has_user_loss:
                raise UserError(
                    "the samples' input_ids differ in length, and without an attention_mask your loss function would "
                    "treat padding as text; keep the tokenizer's mask in the samples and apply it, or pass collate="
                )
            columns["attention_mask"] = [torch.ones_like(ids) for ids in inputs]

        padded_rows = [dict(row) for row in rows]
        for name, sequences in columns.items():
            value = self._padding_value(name, sequences)
            if value is None:
                continue
            pads_left = self._pads_left and not name.startswith("decoder_")
            if self._is_label(name):
                labelled_ids = _ids_labelled_by(name, rows)
                if _lengths(sequences) != _lengths(labelled_ids):
                    if labelled_ids and self._labels_follow_inputs and name in ("label", "labels"):
                        raise _labels_do_not_follow(name, sequences, labelled_ids)
                    pads_left = False  # these labels are a decoder's targets
            longest = max(_lengths(sequences))
            for row, sequence in zip(padded_rows, sequences, strict=True):
                missing = longest - len(sequence)
                row[name] = F.pad(sequence, (missing, 0) if pads_left else (0, missing), value=value)
        return padded_rows

    def _is_label(self, name: str) -> bool:
        return name.endswith(("label", "labels")) or name in self._label_names

    def _padding_value(self, name: str, sequences: Sequence[Tensor]) -> int | None:
        if name.endswith("input_ids"):
            if self._pad_id is None:
                raise UserError(
                    f"the samples' {name} differ in length, but the tokenizer has no pad token in the model's "
                    "vocabulary; set tokenizer.pad_token to a token from that vocabulary"
                )
            return self._pad_id
        if name.endswith("token_type_ids"):
            return self._pad_type_id
        if name == "special_tokens_mask":
            return 1
        if name.endswith(("attention_mask", "position_ids", "loss_mask", "completion_mask", "assistant_masks")):
            return 0
        if self._is_label(name) and sequences[0].dtype in (torch.int64, torch.int32):  # a regression ignores no value
            return IGNORE_INDEX
        return None


def _pad_id(tokenizer: Any, model: Any) -> int | None:
    """Return the token to pad with. The mask hides padding, so end-of-text can replace a missing pad token."""
    candidates = [tokenizer.pad_token_id, tokenizer.eos_token_id]
    vocabulary_size = None
    if model is not None:
        config = getattr(model.config, "text_config", model.config)
        vocabulary_size = getattr(config, "vocab_size", None)
        if type(model).__name__.endswith("ForSequenceClassification"):
            # A decoder finds the end of a text by this token, and not by the mask.
            candidates.insert(0, getattr(config, "pad_token_id", None))
    for token_id in candidates:
        if token_id is not None and (vocabulary_size is None or 0 <= token_id < vocabulary_size):
            return int(token_id)
    return None


def _unequal_sequences(rows: Sequence[Mapping[str, Any]]) -> dict[str, list[Tensor]]:
    """Return the columns that hold one sequence of numbers per sample, and not all of one length."""
    columns = {}
    for name in rows[0]:
        values = [row[name] for row in rows]
        try:
            if len(set(_lengths(values))) == 1:
                continue
            sequences = [torch.as_tensor(value) for value in values]
        except TypeError, ValueError, RuntimeError:  # a single number, or something that stacking will report
            continue
        if isinstance(name, str) and all(sequence.dim() == 1 for sequence in sequences):
            dtype = max(sequences, key=len).dtype  # an empty list has become a tensor of floats
            columns[name] = [sequence if len(sequence) else sequence.to(dtype) for sequence in sequences]
    return columns


def _ids_labelled_by(name: str, rows: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the token ids that a column labels, such as `chosen_input_ids` for `chosen_labels`; [] if none."""
    for column in (name.removesuffix("labels") + "input_ids", "input_ids"):
        if column in rows[0]:
            return [row[column] for row in rows]
    return []


def _lengths(sequences: Sequence[Any]) -> list[int]:
    return [len(sequence) for sequence in sequences]


def _labels_do_not_follow(name: str, labels: Sequence[Tensor], inputs: Sequence[Tensor]) -> UserError:
    lengths = zip(_lengths(labels), _lengths(inputs), strict=True)
    num_labels, num_tokens = next(pair for pair in lengths if pair[0] != pair[1])
    return UserError(
        f"a sample has {num_tokens} input_ids, but {num_labels} values in {name}; provide one label per token, with "
        f"{IGNORE_INDEX} for those to ignore, or, for sequence classification, one class id or one float per class"
    )
