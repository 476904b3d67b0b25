"""Pretrain BERT on Wikipedia, or train an LSTM language model, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_bert.py --data SHARDS --placement local_2x2
    python3 train_bert.py --model lstm-2-200 --dataset wikitext2 --data DIR --placement 1x1

`heturun prepare-wiki` makes SHARDS from Wikipedia. A recipe says how to load the data and how to build the task;
`run_recipe` does the rest. Copy this file under any name to change it.

    the model        pipeline/zoo/bert.py
    the data         pipeline/datasets/nlp/
    the loop         pipeline/train/loop/fit_loop.py
    --pipeline       pipeline/schedules/
    --preduce etc.   pipeline/sync/
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from heturun.recipes import (
    DATASETS,
    BertPretraining,
    Load,
    NextWord,
    Settings,
    Splits,
    Task,
    UserError,
    check_text_model,
    parse_bert,
    pretraining_task,
    read_tokens,
    recipe_task,
    run_recipe,
    sequential_order,
    shape_of,
)


def check_vocabulary(path: str, size: int) -> None:
    """Raise `UserError` if the vocabulary has more tokens than the model can embed."""
    tokens = len(read_tokens(Path(path)))
    if tokens > size:
        raise UserError(
            f"--vocab {path} has {tokens} tokens, but the model's embedding has {size}; "
            f'pass a --bert-config with "vocab_size": {tokens} or more'
        )


def text(settings: Settings, load: Load) -> Splits:
    """Load the tokens of --dataset."""
    vocab_size = shape_of(settings.model, settings.bert_config).vocab_size
    if settings.vocab:
        check_vocabulary(settings.vocab, vocab_size)
    return load(kind="tokens", sequence_length=settings.sequence_length, vocab_size=vocab_size)


def pretraining(settings: Settings, splits: Splits) -> Task:
    """Build BERT's task: masked language modelling and next-sentence prediction."""
    return pretraining_task(settings, splits, BertPretraining())


def reading(settings: Settings, splits: Splits) -> Task:
    """Build the task of next-word prediction on contiguous streams of text."""
    options = {"seq_length": settings.sequence_length, "tied": not settings.untied, **settings.model_options}
    sizes = {"vocab_size": splits.train.vocab_size, "places": splits.train.places}
    task = recipe_task(settings, splits, NextWord(), **sizes, **options)
    return replace(task, order=sequential_order)


def language_task(settings: Settings, splits: Splits) -> Task:
    """Build the task that suits the data."""
    check_text_model(settings, places=splits.train.places)
    is_text_stream = splits.train.places > 0
    if is_text_stream:
        return reading(settings, splits)
    return pretraining(settings, splits)


def main() -> None:
    settings = parse_bert(sys.argv[1:], data_sets=DATASETS["tokens"])
    run_recipe(settings, text, language_task, directory=Path(__file__).parent)


if __name__ == "__main__":
    main()
