"""The task of `train_bert.py`: BERT's pretraining, with the tokenizer that its checkpoints and exports carry."""

import tempfile
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline.api.recipe import recipe_task, resumes_checkpoint
from pipeline.checkpointing.directory import checkpoints, find_latest
from pipeline.checkpointing.weight_files import checkpoint_at
from pipeline.core.io.hf_hub import is_hub_model_id
from pipeline.core.limits import quoted, shorten
from pipeline.core.log import get_logger
from pipeline.datasets.base import Splits
from pipeline.datasets.nlp.bert_masks import with_dynamic_masks, with_marked_positions
from pipeline.datasets.nlp.bert_samples import special_tokens
from pipeline.datasets.nlp.wordpiece import Vocabulary, load_vocabulary, vocabulary_file
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.models.criterion import BertPretraining, Criterion
from pipeline.settings import Settings, option
from pipeline.train.plan import Task
from pipeline.zoo.bert_config import NAMED, shape_of, unknown_keys

logger = get_logger(__name__, rank_zero_only=True)

EDITED_TOKENS = 0.01  # a vocabulary in which at most this share of the tokens was replaced still fits the weights
CHECKED_SAMPLES = 8


def pretraining_task(settings: Settings, splits: Splits, criterion: Criterion) -> Task:
    """Return `recipe_task` for BERT, with its masks and its tokenizer.

    Raises:
        UserError: as `recipe_task` and `find_vocabulary`; or an option lacks its vocabulary or its validation set;
            or the model has too few segment types.
    """
    typed = [name for name in settings.validation_options if name not in settings.from_preset]
    if settings.dataset == "wiki" and splits.val is None and settings.validate_every and typed:
        raise UserError(
            f"{option(typed[0])} needs a validation set, and no shard in {settings.data} has _test_ in its name; "
            "rename one, or run heturun prepare-wiki with --test-shards 1"
        )
    unknown = unknown_keys(settings.bert_config) if settings.bert_config else []
    if unknown:
        logger.warning(f"warning: ignoring unknown keys of the BERT config: {shorten(', '.join(unknown), 500)}")
    vocabulary = find_vocabulary(settings)
    if settings.dynamic_masking:
        splits = _with_dynamic_masks(splits, vocabulary, seed=settings.seed)
    options: dict[str, Any] = {"seq_length": settings.sequence_length, "tied": not settings.untied}
    predictions = _max_predictions(splits)
    if predictions and settings.model in NAMED:
        _check_segments(splits, shape_of(settings.model, settings.bert_config).type_vocab_size)
    is_built_in = settings.model in NAMED and settings.loss is None and type(criterion) is BertPretraining
    if predictions and is_built_in:  # a user's model or loss has the scores of all positions
        options["predictions"] = predictions
        splits = Splits(with_marked_positions(splits.train), splits.val and with_marked_positions(splits.val))
    task = recipe_task(settings, splits, criterion, config=settings.bert_config, **options)
    if vocabulary is None:
        return task
    positions = shape_of(settings.model, settings.bert_config).max_position_embeddings

    @cache
    def model_files() -> dict[str, Tensor]:
        files = vocabulary.files(max_length=positions)
        return {name: torch.frombuffer(bytearray(data), dtype=torch.uint8) for name, data in files.items()}

    return replace(task, model_files=model_files)


def _check_segments(splits: Splits, types: int) -> None:
    """Refuse a model with one segment type if the samples are pairs of segments."""
    if types == 1 and any(segments.any() for _, segments, _ in readable_samples(splits.train.inputs, CHECKED_SAMPLES)):
        raise UserError(
            'BERT config: type_vocab_size is 1, but each sample has two segments; set "type_vocab_size" to 2'
        )


def _max_predictions(splits: Splits) -> int | None:
    """Return the most masked tokens of any sample; None unless all splits know that number."""
    if splits.val is None:
        return splits.train.max_predictions
    if splits.train.max_predictions is None or splits.val.max_predictions is None:
        return None
    return max(splits.train.max_predictions, splits.val.max_predictions)


def _with_dynamic_masks(splits: Splits, vocabulary: Vocabulary | None, *, seed: int) -> Splits:
    if splits.train.max_predictions is None:
        raise UserError("--dynamic-masking needs --dataset wiki; with a custom data set, mask the tokens yourself")
    if vocabulary is None:
        raise UserError("--dynamic-masking needs the vocabulary that the shards were made with; pass --vocab")
    return replace(splits, train=with_dynamic_masks(splits.train, special_tokens(vocabulary.ids), seed=seed))


def find_vocabulary(settings: Settings) -> Vocabulary | None:
    """Return the first vocabulary found: next to the shards, in --vocab, in the resumed checkpoint, or with --init.

    Raises:
        UserError: --vocab is not the vocabulary next to the shards, or a new run's --init has another vocabulary.
    """
    embedded = shape_of(settings.model, settings.bert_config).vocab_size
    of_data = None
    if settings.data is not None and settings.dataset == "wiki":
        of_data = _in_directory(Path(settings.data).expanduser())
    of_option = None if not settings.vocab else _usable(Path(settings.vocab))
    if of_data is not None and of_option is not None and of_data.ids != of_option.ids:
        raise UserError(
            f"--vocab {settings.vocab} differs from the vocabulary stored with the shards in {settings.data}; "
            "remove --vocab, or prepare the shards again with that vocabulary"
        )
    vocabulary = of_data or of_option or _of_checkpoints(settings.resume_directory)
    of_weights = None if settings.init is None else _of_initial_weights(settings.init)
    if vocabulary is not None and of_weights is not None and not resumes_checkpoint(settings):
        _check_same_ids(vocabulary, of_weights, f"{settings.init}")
    vocabulary = vocabulary or of_weights
    if vocabulary is not None and len(vocabulary.tokens) > embedded:
        logger.warning(
            f"warning: the vocabulary has {len(vocabulary.tokens)} tokens, but the model's embedding has {embedded}; "
            f'pass a --bert-config with "vocab_size": {len(vocabulary.tokens)} or more'
        )
        return None
    return vocabulary


def _check_same_ids(of_data: Vocabulary, of_weights: Vocabulary, init: str) -> None:
    """Refuse weights whose embeddings are those of other tokens. Tokens may be appended, or replace [unused] ones."""
    pairs = enumerate(zip(of_data.tokens, of_weights.tokens, strict=False))
    changed = [number for number, (new, old) in pairs if new != old and not old.startswith("[unused")]
    if len(changed) > EDITED_TOKENS * len(of_weights.tokens):
        first = changed[0]
        raise UserError(
            f"--init {init} was trained with a different vocabulary from the shards: its token {first} is "
            f"{quoted(of_weights.tokens[first])}, not {quoted(of_data.tokens[first])}, and {len(changed) - 1:,} more "
            f"differ; prepare the shards with the vocabulary of {init}"
        )


def _usable(path: Path) -> Vocabulary | None:
    try:
        return load_vocabulary(path)
    except UserError as error:  # training itself needs no vocabulary
        logger.warning(f"warning: cannot build a tokenizer: {error}")
        return None


def _in_directory(directory: Path) -> Vocabulary | None:
    has_vocabulary = directory.is_dir() and vocabulary_file(directory).is_file()
    return _usable(directory) if has_vocabulary else None


def _of_initial_weights(init: str) -> Vocabulary | None:
    if is_hub_model_id(init):
        with suppress(UserError):  # no vocabulary; or an unreachable model, which loading its weights reports
            return load_vocabulary(Path(init))
        return None
    if checkpoint_at(init) is not None:
        return _of_checkpoints(init)
    path = Path(init)
    if path.name == "model.safetensors":  # the only weight file to which a tokenizer next to it surely belongs
        path = path.parent
    return _in_directory(path)


def _of_checkpoints(directory: str | None) -> Vocabulary | None:
    """Return the vocabulary of the newest readable checkpoint in a directory, if it has one."""
    newest = None if directory is None else find_latest(directory)
    if directory is None or newest is None:
        return None
    from pipeline.export.from_checkpoint import stored_files  # slow to import

    for checkpoint in (newest, *reversed(checkpoints(Path(directory)))):
        with suppress(UserError), tempfile.TemporaryDirectory(prefix="heturun-files-") as files:
            for name, data in stored_files(checkpoint).items():
                Path(files, Path(name).name).write_bytes(data)
            return _in_directory(Path(files))
    return None
