"""Pretrain BERT on Wikipedia, or train an LSTM language model, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_bert.py --data SHARDS --placement local_2x2
    python3 train_bert.py --model lstm-2-200 --dataset wikitext2 --data DIR --placement 1x1

`heturun prepare-wiki` makes SHARDS from plain text. Every process parses the settings, joins the job, loads the data,
builds the model and the loss, and trains. Copy this file under any name to start a script of your own.
"""

from __future__ import annotations

import sys
from pathlib import Path

from pipeline.core.startup import pause_gc

if __name__ == "__main__":
    pause_gc()  # speeds up the imports below; parsing the arguments resumes it

from pipeline import datasets
from pipeline.cli import parse_bert
from pipeline.cluster.world import join_world, report_failures
from pipeline.data.sampler import sequential_order
from pipeline.datasets.nlp.wordpiece import read_tokens
from pipeline.errors import UserError
from pipeline.models import make_model
from pipeline.models.bert_config import shape_of
from pipeline.models.criterion import BertPretraining, NextWord
from pipeline.settings import Settings, check_text_model
from pipeline.train.emulated import make_emulated
from pipeline.train.plan import Task
from pipeline.train.run import deadline, say_on_rank_zero, train, use_threads


def check_vocabulary(path: str, size: int) -> None:
    """Raise `UserError` if the vocabulary has more tokens than the model can embed."""
    tokens = len(read_tokens(Path(path)))
    if tokens > size:
        raise UserError(
            f"--vocab {path} has {tokens} tokens, the model embeds {size}; "
            f'give --bert-config with "vocab_size": {tokens} or more'
        )


def pretraining(settings: Settings, splits: datasets.Splits) -> Task:
    """Build BERT's pretraining task: masked language modelling and next-sentence prediction."""
    model = make_model(
        settings.model,
        config=settings.bert_config,
        seq_length=settings.sequence_length,
        tied=not settings.untied,
        example=splits.train.inputs[0],
        init_seed=settings.seed,
    )
    return Task(model=model, criterion=BertPretraining(), train=splits.train, val=splits.val)


def language_modelling(settings: Settings, splits: datasets.Splits) -> Task:
    """Build the language modelling task: next-word prediction over contiguous streams of text."""
    model = make_model(
        settings.model,
        vocab_size=splits.train.vocab_size,
        places=splits.train.places,
        seq_length=settings.sequence_length,
        tied=not settings.untied,
        example=splits.train.inputs[0],
        init_seed=settings.seed,
        **settings.model_options,
    )
    return Task(model=model, criterion=NextWord(), train=splits.train, val=splits.val, order=sequential_order)


def main() -> None:
    settings = parse_bert(sys.argv[1:], data_sets=datasets.DATASETS["tokens"])
    with report_failures():
        world = join_world(settings.placement, timeout_s=deadline(settings), directory=Path(__file__).parent)
        world.select_device(settings.device)
        use_threads(world)
        if settings.emulate:
            task = make_emulated(settings, stages=world.num_stages, pipelines=world.num_pipelines)
            train(settings, task, world)
            return

        shape = shape_of(settings.model, settings.bert_config)
        if settings.vocab:
            check_vocabulary(settings.vocab, shape.vocab_size)
        splits = datasets.load(
            settings.dataset,
            kind="tokens",
            data_dir=settings.data,
            sequence_length=settings.sequence_length,
            vocab_size=shape.vocab_size,
            batch_size=settings.batch_size,
            pipelines=world.num_pipelines,
            seed=settings.seed,
            validation=settings.validate_every > 0 or settings.evaluate,
            warn=say_on_rank_zero(world),
        )
        if settings.test_io:
            if world.rank == 0:
                datasets.test_io(
                    splits.train,
                    batch_size=settings.batch_size,
                    workers=settings.workers or 0,
                    disp_batches=settings.disp_batches,
                )
            return

        check_text_model(settings, places=splits.train.places)
        make_task = language_modelling if splits.train.places else pretraining
        train(settings, make_task(settings, splits), world)


if __name__ == "__main__":
    main()
