"""Pretrain BERT on Wikipedia, or train an LSTM language model, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_bert.py --data SHARDS --placement local_2x2
    python3 train_bert.py --model lstm-2-200 --dataset wikitext2 --data DIR --placement 1x1

`heturun prepare-wiki` makes SHARDS from Wikipedia. A recipe says how to load the data and how to build the task;
`heturun.run_recipe` does the rest. Copy this file under any name to change it.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from pipeline.core.startup import pause_gc

if __name__ == "__main__":
    pause_gc()  # speeds up the imports below; parsing the arguments resumes it

from heturun import recipe_task, run_recipe
from pipeline import datasets
from pipeline.api.bert_task import pretraining_task
from pipeline.api.recipe import Load
from pipeline.cli import parse_bert
from pipeline.datasets.nlp.wordpiece import read_tokens
from pipeline.errors import UserError
from pipeline.loading.sampler import sequential_order
from pipeline.models.criterion import BertPretraining, NextWord
from pipeline.settings import Settings, check_text_model
from pipeline.train.plan import Task
from pipeline.zoo.bert_config import shape_of


def check_vocabulary(path: str, size: int) -> None:
    """Raise `UserError` if the vocabulary has more tokens than the model can embed."""
    tokens = len(read_tokens(Path(path)))
    if tokens > size:
        raise UserError(
            f"--vocab {path} has {tokens} tokens, the model embeds {size}; "
            f'give --bert-config with "vocab_size": {tokens} or more'
        )


def text(settings: Settings, load: Load) -> datasets.Splits:
    """Load the tokens of --dataset."""
    vocab_size = shape_of(settings.model, settings.bert_config).vocab_size
    if settings.vocab:
        check_vocabulary(settings.vocab, vocab_size)
    return load(kind="tokens", sequence_length=settings.sequence_length, vocab_size=vocab_size)


def pretraining(settings: Settings, splits: datasets.Splits) -> Task:
    """Build BERT's task: masked language modelling and next-sentence prediction."""
    return pretraining_task(settings, splits, BertPretraining())


def reading(settings: Settings, splits: datasets.Splits) -> Task:
    """Build the task of next-word prediction on contiguous streams of text."""
    options = {"seq_length": settings.sequence_length, "tied": not settings.untied, **settings.model_options}
    sizes = {"vocab_size": splits.train.vocab_size, "places": splits.train.places}
    return replace(recipe_task(settings, splits, NextWord(), **sizes, **options), order=sequential_order)


def language_task(settings: Settings, splits: datasets.Splits) -> Task:
    """Build the task that suits the data."""
    check_text_model(settings, places=splits.train.places)
    return (reading if splits.train.places else pretraining)(settings, splits)


def main() -> None:
    settings = parse_bert(sys.argv[1:], data_sets=datasets.DATASETS["tokens"])
    run_recipe(settings, text, language_task, directory=Path(__file__).parent)


if __name__ == "__main__":
    main()
