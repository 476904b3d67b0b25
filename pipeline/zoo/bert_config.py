"""The shape of a BERT: bert-base, bert-large, or a JSON config in transformers' form, checked key by key."""

import json
import sys
from annotationlib import type_repr
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from pipeline.core.io.safe_parse import parse_json
from pipeline.core.io.text_files import read_text
from pipeline.core.limits import quoted, shorten
from pipeline.core.registry import nearest
from pipeline.errors import UserError, attempt

MAX_LAYERS = 1000
MAX_SIZE = 10**7  # upper limit on the vocabulary, a layer's width, the positions, and so on


@dataclass(frozen=True, kw_only=True)
class BertShape:
    """Hyperparameters of BERT, named as in transformers' BertConfig; the defaults are those of bert-base-uncased."""

    vocab_size: int = 30522
    hidden_size: int = 768
    num_hidden_layers: int = 12
    num_attention_heads: int = 12
    intermediate_size: int = 3072
    hidden_act: str = "gelu"
    hidden_dropout_prob: float = 0.1
    attention_probs_dropout_prob: float = 0.1
    max_position_embeddings: int = 512
    type_vocab_size: int = 2
    initializer_range: float = 0.02
    layer_norm_eps: float = 1e-12
    pad_token_id: int | None = 0

    def __post_init__(self) -> None:
        for name in POSITIVE:
            value = getattr(self, name)
            most = MAX_LAYERS if name == "num_hidden_layers" else MAX_SIZE
            if not 0 < value <= most:
                raise UserError(f"BERT config: {name} is {quoted(value)}; it must be above 0 and at most {most:,}")
        for name in ("hidden_dropout_prob", "attention_probs_dropout_prob"):
            if not 0.0 <= getattr(self, name) < 1.0:
                raise UserError(f"BERT config: {name} is {getattr(self, name)}; it must be at least 0 and less than 1")
        if self.hidden_size % self.num_attention_heads:
            raise UserError(
                f"BERT config: hidden_size {self.hidden_size} is not divisible by {self.num_attention_heads} heads; "
                "change hidden_size or num_attention_heads"
            )
        if self.pad_token_id is not None and not 0 <= self.pad_token_id < self.vocab_size:
            raise UserError(
                f"BERT config: pad_token_id {quoted(self.pad_token_id)} is outside the {self.vocab_size}-token "
                "vocabulary"
            )


POSITIVE = (
    "vocab_size",
    "hidden_size",
    "num_hidden_layers",
    "num_attention_heads",
    "intermediate_size",
    "max_position_embeddings",
    "type_vocab_size",
    "initializer_range",
    "layer_norm_eps",
)
NAMED = {
    "bert-base": BertShape(),
    "bert-large": BertShape(hidden_size=1024, num_hidden_layers=24, num_attention_heads=16, intermediate_size=4096),
}
# Keys that change nothing here, and that Google's BERT or some version of transformers writes.
IGNORED = {
    "_name_or_path",
    "architectures",
    "bos_token_id",
    "classifier_dropout",
    "directionality",
    "dtype",
    "eos_token_id",
    "gradient_checkpointing",
    "pooler_fc_size",
    "pooler_num_attention_heads",
    "pooler_num_fc_layers",
    "pooler_size_per_head",
    "pooler_type",
    "tie_word_embeddings",
    "torch_dtype",
    "transformers_version",
    "use_cache",
    # Keys that save_pretrained writes about fine-tuning heads, a call's outputs and the framework.
    *("id2label", "label2id", "num_labels", "_num_labels", "finetuning_task", "problem_type", "task_specific_params"),
    *("output_attentions", "output_hidden_states", "output_past", "output_all_encoded_layers", "return_dict"),
    *("chunk_size_feed_forward", "tf_legacy_loss", "torchscript", "use_bfloat16", "xla_device", "tokenizer_class"),
    *("_attn_implementation_autoset", "_commit_hash", "attn_implementation", "name_or_path", "tie_encoder_decoder"),
    *("cross_attention_hidden_size", "decoder_start_token_id", "eos_token_ids", "sep_token_id", "prefix"),
    # Keys for text generation, which older versions of transformers save with every model.
    *("bad_words_ids", "begin_suppress_tokens", "diversity_penalty", "do_sample", "early_stopping", "length_penalty"),
    *("encoder_no_repeat_ngram_size", "exponential_decay_length_penalty", "forced_bos_token_id", "forced_eos_token_id"),
    *("max_length", "min_length", "no_repeat_ngram_size", "num_beam_groups", "num_beams", "num_return_sequences"),
    *("output_scores", "remove_invalid_values", "repetition_penalty", "return_dict_in_generate", "suppress_tokens"),
    *("temperature", "top_k", "top_p", "typical_p"),
}
# Keys that must have these values, since no other variant can be built.
FIXED: dict[str, Any] = {
    "model_type": "bert",
    "position_embedding_type": "absolute",
    "is_decoder": False,
    "add_cross_attention": False,
    "is_encoder_decoder": False,
    "pruned_heads": {},
}


def read_shape(spec: str) -> BertShape:
    """Parse "bert-base", "bert-large", the path of a JSON file, or JSON text; raise `UserError` for anything else.

    >>> read_shape('{"num_hidden_layers": 4}').num_hidden_layers
    4
    """
    if spec in NAMED:
        return NAMED[spec]
    return _shape_of(*_parse(spec))


def unknown_keys(spec: str) -> list[str]:
    """Return the keys of a config that neither our model nor transformers knows, each with a similar known key.

    >>> unknown_keys('{"hiden_size": 4, "fp16": true, "use_cache": true}')
    ["'hiden_size' (did you mean hidden_size?)", "'fp16'"]
    """
    if spec in NAMED:
        return []
    config, _ = _parse(spec)
    known = [field.name for field in fields(BertShape)]
    unknown = []
    for key in config:
        if key not in {*known, *IGNORED, *FIXED}:
            near = nearest(key, set(known) - set(config))
            unknown.append(f"{quoted(key)} (did you mean {near}?)" if near else quoted(key))
    return unknown


def _parse(spec: str) -> tuple[Mapping[str, Any], str]:
    """Return the keys and values of a JSON file or of JSON text, and its name in messages."""
    inline = spec.lstrip().startswith("{")
    where = "the inline BERT config" if inline else spec
    text = spec if inline else _read(spec)
    try:
        config = parse_json(text, unique_keys=True)
    except ValueError as error:
        raise UserError(f"{where} is {error}") from None
    if not isinstance(config, dict):
        raise UserError(f"{where} holds a {type(config).__name__}, not a JSON object of keys and values")
    return config, where


def _read(path: str) -> str:
    try:
        return read_text(path, option="--bert-config")
    except UserError as error:
        if not isinstance(error.__cause__, OSError):
            raise
        reason = error.__cause__.strerror
        raise UserError(f"cannot read BERT config {shorten(path, 300)!r} ({reason}); pass {_CHOICES}") from error


def shape_of(model: str, config: str | None) -> BertShape:
    """Return the shape from --bert-config, else the shape of --model; bert-base's if the model is not a BERT."""
    return read_shape(config or (model if model in NAMED else "bert-base"))


def config_beside_weights(init: str, model: str) -> str | None:
    """Return the config.json in the directory of --init, if it describes a BERT of other sizes than `model`."""
    path = str(Path(init, "config.json"))
    stored = attempt(lambda: read_shape(path))
    if model not in NAMED or isinstance(stored, UserError):  # loading the weights reports what is wrong
        return None
    sizes = [field.name for field in fields(BertShape) if field.type is int]
    if all(getattr(stored, name) == getattr(NAMED[model], name) for name in sizes):
        return None
    return path


KINDS: dict[str, tuple[type, ...]] = {
    "int": (int,),
    "float": (int, float),
    "str": (str,),
    "int | None": (int, type(None)),
}
CONVERT: dict[str, Callable[[Any], Any]] = {"float": float}
_CHOICES = f"{', '.join(NAMED)}, the path of a JSON file, or JSON in braces"


def _shape_of(config: Mapping[str, Any], where: str) -> BertShape:
    kinds = {field.name: type_repr(field.type) for field in fields(BertShape)}
    for key, value in FIXED.items():
        is_off_in_both = not value and not config.get(key)
        if config.get(key, value) != value and not is_off_in_both:
            raise UserError(f"{where}: {key} is {quoted(config[key])}; only {value!r} is supported")
    return BertShape(**{key: _checked(key, config[key], kind, where) for key, kind in kinds.items() if key in config})


def _checked(key: str, value: Any, kind: str, where: str) -> Any:
    """Return `value` if it has the type `kind`; an int is accepted as a float, but a bool never as a number."""
    if isinstance(value, bool) or not isinstance(value, KINDS[kind]):
        raise UserError(f"{where}: {key} is {shorten(json.dumps(value))}; it must be of type {kind}")
    if kind == "float" and isinstance(value, int | float) and not abs(value) <= sys.float_info.max:
        raise UserError(f"{where}: {key} is {quoted(value)}; it must be a finite number")
    return CONVERT.get(kind, _as_given)(value)


def _as_given(value: Any) -> Any:
    return value
