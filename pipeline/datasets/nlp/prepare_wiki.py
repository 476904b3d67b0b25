"""`heturun prepare-wiki`: convert plain Wikipedia text to HDF5 shards for BERT pretraining.

    text -> articles -> one text part per shard -> sentences -> WordPiece ids -> masked sentence pairs -> shard

The shards have the file names, keys, dtypes and compression of NVIDIA's create_pretraining_data.py. Their contents
depend on the text, the options and the seed, but not on the number of processes.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import itertools
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, fields
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import h5py
import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskID, TextColumn, TimeElapsedColumn

from pipeline.core.io.text_files import open_text
from pipeline.datasets.nlp.bert_samples import Article, Sample, SampleConfig, SpecialTokens, make_samples
from pipeline.datasets.nlp.sentence_splitter import articles, sentences
from pipeline.datasets.nlp.wordpiece import COVERAGE, SPECIAL, read_vocabulary, tokenizer_for, train_vocabulary
from pipeline.errors import UserError

COMMAND = "heturun prepare-wiki"
WARN_ABOVE = 0.01  # fraction of all tokens
PIECES = 4  # --long-sentences split limits a piece to 1/PIECES of a sequence, so that both segments fit
ROWS_PER_CHUNK = 32  # small chunks, so that reading one row decompresses little else


@dataclass(frozen=True, kw_only=True)
class Job:
    """Options for the shards. `test_shards` further shards are held out for validation."""

    recipe: SampleConfig
    shards: int = 16
    test_shards: int = 0
    dup_factor: int = 5
    seed: int = 12345
    lowercase: bool = True
    long_sentences: str = "cut"

    def __post_init__(self) -> None:
        minimums = {
            "shards": (self.shards, 1),
            "test-shards": (self.test_shards, 0),
            "dup-factor": (self.dup_factor, 1),
        }
        minimums |= {
            "seq-length": (self.recipe.sequence_length, 8),
            "max-predictions": (self.recipe.max_predictions, 1),
        }
        for name, (value, smallest) in minimums.items():
            if value < smallest:
                raise UserError(f"--{name} is {value}; give {smallest} or more")
        for name, share in (
            ("masked-lm-prob", self.recipe.masked_lm_prob),
            ("short-seq-prob", self.recipe.short_seq_prob),
        ):
            if not 0 <= share <= 1:
                raise UserError(f"--{name} is {share}; give a probability from 0 to 1")

    def file_names(self) -> list[str]:
        """Return the shard names in NVIDIA's scheme; those containing `_test_` are used for validation."""
        train = [f"wikicorpus_en_training_{number}.hdf5" for number in range(self.shards)]
        return train + [f"wikicorpus_en_test_{number}.hdf5" for number in range(self.test_shards)]


class Written(NamedTuple):
    """Statistics of one shard: its rows, and its total, [UNK] and truncated (`cut`) tokens."""

    rows: int
    tokens: int
    unknown: int
    cut: int


ShardCall = tuple[Path, Path, int, Job, dict[str, int]]


def prepare(
    inputs: Sequence[Path],
    output: Path,
    job: Job,
    *,
    vocab: Path | None = None,
    train_vocab: int | None = None,
    character_coverage: float = COVERAGE,
    processes: int = 1,
    console: Console | None = None,
) -> list[Written]:
    """Write the shards and vocab.txt into `output`, and return the statistics of each shard.

    Raises:
        UserError: the text is unreadable, there are too few articles, or the vocabulary or an option is invalid.
    """
    if (vocab is None) == (train_vocab is None):
        raise UserError("exactly one vocabulary is needed; give either --vocab FILE or --train-vocab SIZE")
    if processes < 1:
        raise UserError(f"--processes is {processes}; give 1 or more")
    if not 0 < character_coverage <= 1:
        raise UserError(f"--character-coverage is {character_coverage}; give a fraction above 0, up to 1")
    known = None if vocab is None else read_vocabulary(vocab)
    _check_output(output, job)
    with tempfile.TemporaryDirectory(dir=output, prefix=".parts_") as temporary, _progress(console) as progress:
        parts = [Path(temporary) / f"{name}.txt" for name in job.file_names()]
        _divide(inputs, parts, progress)
        vocabulary = known or _train(
            parts[: job.shards],
            train_vocab or 0,
            lowercase=job.lowercase,
            coverage=character_coverage,
            progress=progress,
        )
        for name in job.file_names():  # old shards use token ids of another vocabulary
            (output / name).unlink(missing_ok=True)
        _write_vocabulary(vocabulary, output / "vocab.txt")
        return _write_shards(parts, output, job, vocabulary, processes, progress)


def _check_output(output: Path, job: Job) -> None:
    """Create the output directory; refuse one with old shards that this run would not overwrite."""
    try:
        output.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"--output: cannot create the directory {output} ({error.strerror}); give another one"
        ) from error
    others = sorted({path.name for path in output.glob("*.hdf5")} - set(job.file_names()))
    if others:
        raise UserError(f"--output: {output / others[0]} is from another run; delete it or give another directory")


def _progress(console: Console | None) -> Progress:
    columns = TextColumn("{task.description:<24}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
    return Progress(*columns, console=console or Console(stderr=True))


def _divide(inputs: Sequence[Path], parts: Sequence[Path], progress: Progress) -> None:
    """Distribute the articles over `parts` round-robin: one paragraph per line, a blank line after each article."""
    task = progress.add_task("reading articles", total=sum(_size(path) for path in inputs))
    read = (article for path in inputs for article in articles(_lines(path, progress, task)))
    count = 0
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(part.open("w", encoding="utf-8")) for part in parts]
        for article, file in zip(read, itertools.cycle(files), strict=False):
            file.write("\n".join(article) + "\n\n")
            count += 1
    if count < 2 * len(parts):
        fewer = f", or --shards {count // 2} or fewer" if count > 1 and len(parts) > 1 else ""
        raise UserError(
            f"{count} article{'s' * (count != 1)} cannot fill {len(parts)} shard{'s' * (len(parts) != 1)}, which "
            f"need{'s' * (len(parts) == 1)} 2 each; give more text (a blank line stands between two articles){fewer}"
        )


def _size(path: Path) -> int:
    if not path.is_file():
        raise UserError(f"--input: no file {path}; give plain text files, one article after another")
    return path.stat().st_size


def _lines(path: Path, progress: Progress, task: TaskID) -> Iterator[str]:
    left = _size(path)  # bytes; a line's size in UTF-8 is only an estimate of its size in the file
    with open_text(path, option="--input") as lines:
        for line in lines:
            size = min(left, len(line.encode()))
            left -= size
            progress.advance(task, size)
            yield line
    progress.advance(task, left)


def _train(parts: Sequence[Path], size: int, *, lowercase: bool, coverage: float, progress: Progress) -> dict[str, int]:
    task = progress.add_task("training a vocabulary", total=1)
    lines = itertools.chain.from_iterable(_sentences(part) for part in parts)
    tokens = train_vocabulary(lines, size, lowercase=lowercase, character_coverage=coverage)
    progress.advance(task)
    return {token: number for number, token in enumerate(tokens)}


def _sentences(part: Path) -> Iterator[str]:
    with part.open(encoding="utf-8") as file:
        for line in file:
            yield from sentences(line)


def _write_vocabulary(vocabulary: dict[str, int], path: Path) -> None:
    path.write_text("".join(f"{token}\n" for token in vocabulary), encoding="utf-8")


def _write_shards(
    parts: Sequence[Path], output: Path, job: Job, vocabulary: dict[str, int], processes: int, progress: Progress
) -> list[Written]:
    """Convert each text part to a shard, and return the statistics in the order of `parts`."""
    task = progress.add_task("writing shards", total=len(parts))
    calls = [
        (part, output / name, number, job, vocabulary)
        for number, (part, name) in enumerate(zip(parts, job.file_names(), strict=True))
    ]
    done: dict[int, Written] = {}
    for number, written in _in_this_process(calls) if processes == 1 else _in_processes(calls, processes):
        done[number] = written
        progress.advance(task)
    return [done[number] for number in range(len(parts))]


def _in_this_process(calls: Sequence[ShardCall]) -> Iterator[tuple[int, Written]]:
    for number, call in enumerate(calls):
        yield number, write_shard(*call)


def _in_processes(calls: Sequence[ShardCall], processes: int) -> Iterator[tuple[int, Written]]:
    """Yield (index of the call, its result) as worker processes finish; stop at the first failure."""
    context = multiprocessing.get_context("spawn")  # tokenizers' threads do not survive a fork
    with ProcessPoolExecutor(processes, context, initializer=_die_on_interrupt) as pool:
        numbers = {pool.submit(write_shard, *call): number for number, call in enumerate(calls)}
        try:
            for future in as_completed(numbers):
                yield numbers[future], future.result()
        except BrokenProcessPool as error:
            raise UserError(
                "a process writing a shard was killed, possibly for lack of memory; give fewer --processes"
            ) from error
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def _die_on_interrupt() -> None:
    """Let Ctrl-C kill a worker silently, so that only the parent reports the interruption."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def write_shard(part: Path, target: Path, number: int, job: Job, vocabulary: dict[str, int]) -> Written:
    """Write one shard from the articles in `part`."""
    max_tokens = job.recipe.sequence_length - 3
    whole = _tokenise(part, vocabulary, job.lowercase)
    if len(whole) < 2:
        raise UserError(f"{target.name}: {len(whole)} articles with words in them, 2 are needed; give fewer --shards")
    tokenised = (
        whole if job.long_sentences == "cut" else [_in_pieces(article, max_tokens // PIECES) for article in whole]
    )
    samples = [
        sample
        for repeat in range(job.dup_factor)
        for article in range(len(tokenised))
        for sample in make_samples(
            article,
            tokenised,
            recipe=job.recipe,
            special=special_tokens(vocabulary),
            random=Random(f"{job.seed} {number} {repeat} {article}"),
        )
    ]
    Random(f"{job.seed} {number}").shuffle(samples)
    _write_hdf5(samples, target, job.recipe)
    lines = [sentence for article in tokenised for sentence in article]
    return Written(
        rows=len(samples),
        tokens=sum(len(sentence) for sentence in lines),
        unknown=sum(sentence.count(vocabulary["[UNK]"]) for sentence in lines),
        cut=sum(max(0, len(sentence) - max_tokens) for sentence in lines),
    )


def _in_pieces(article: Article, longest: int) -> Article:
    """Split an article's sentences into pieces of at most `longest` tokens."""
    return [
        sentence[start : start + longest] for sentence in article for start in range(0, len(sentence), max(1, longest))
    ]


def special_tokens(vocabulary: dict[str, int]) -> SpecialTokens:
    """Return the ids of the special tokens and of the ordinary words."""
    special = {vocabulary[token] for token in SPECIAL}
    words = [number for token, number in vocabulary.items() if number not in special and not _unused(token)]
    return SpecialTokens(vocabulary["[CLS]"], vocabulary["[SEP]"], vocabulary["[MASK]"], words)


def _unused(token: str) -> bool:
    return token.startswith("[unused")


def _tokenise(part: Path, vocabulary: dict[str, int], lowercase: bool) -> list[Article]:
    tokenizer = tokenizer_for(vocabulary, lowercase=lowercase)
    result: list[Article] = []
    with part.open(encoding="utf-8") as file:
        for article in articles(file):
            lines = [sentence for paragraph in article for sentence in sentences(paragraph)]
            ids = [encoded.ids for encoded in tokenizer.encode_batch(lines, add_special_tokens=False)]
            result.append([sentence for sentence in ids if sentence])
    return [article for article in result if article]


def _write_hdf5(samples: Sequence[Sample], target: Path, recipe: SampleConfig) -> None:
    """Write a shard atomically.

    The file is built in memory first, because HDF5 crashes if the disk fills up while it is writing.
    """
    arrays = to_arrays(samples, recipe)
    with h5py.File(target.name, "w", driver="core", backing_store=False) as file:
        for key, array in arrays.items():
            chunks = (min(ROWS_PER_CHUNK, len(array)), *array.shape[1:])
            file.create_dataset(key, data=array, compression="gzip", chunks=chunks)
        file.flush()
        image = file.id.get_file_image()
    partial = target.with_name(f".{target.name}.partial")
    try:
        partial.write_bytes(image)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)


def to_arrays(samples: Sequence[Sample], recipe: SampleConfig) -> dict[str, NDArray[np.signedinteger[Any]]]:
    """Return the six zero-padded arrays that `pipeline.datasets.nlp.bert_shards` reads."""
    rows = len(samples)
    length = recipe.sequence_length
    predictions = recipe.max_predictions
    arrays: dict[str, NDArray[np.signedinteger[Any]]] = {
        "input_ids": np.zeros((rows, length), np.int32),
        "input_mask": np.zeros((rows, length), np.int8),
        "segment_ids": np.zeros((rows, length), np.int8),
        "masked_lm_positions": np.zeros((rows, predictions), np.int32),
        "masked_lm_ids": np.zeros((rows, predictions), np.int32),
        "next_sentence_labels": np.array([sample.not_next for sample in samples], np.int8),
    }
    for row, sample in enumerate(samples):
        arrays["input_ids"][row, : len(sample.ids)] = sample.ids
        arrays["input_mask"][row, : len(sample.ids)] = 1
        arrays["segment_ids"][row, sample.first_length : len(sample.ids)] = 1
        arrays["masked_lm_positions"][row, : len(sample.positions)] = sample.positions
        arrays["masked_lm_ids"][row, : len(sample.masked_ids)] = sample.masked_ids
    return arrays


def parser(prog: str = COMMAND) -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(prog=prog, description="Convert plain Wikipedia text to HDF5 shards for BERT.")
    result.add_argument("--input", type=Path, nargs="+", required=True, metavar="FILE", help="plain text, UTF-8")
    result.add_argument("--output", type=Path, required=True, metavar="DIR", help="directory for shards and vocab.txt")
    result.add_argument("--vocab", type=Path, metavar="FILE", help="WordPiece vocabulary, one token a line")
    result.add_argument("--train-vocab", type=int, metavar="SIZE", help="train a vocabulary on the text instead")
    result.add_argument(
        "--character-coverage",
        type=float,
        default=COVERAGE,
        metavar="P",
        help=f"fraction of the text's characters that a trained vocabulary covers (default: {COVERAGE})",
    )
    result.add_argument(
        "--long-sentences",
        choices=("cut", "split"),
        default=Job.long_sentences,
        help="truncate sentences longer than a sequence, as NVIDIA does, or split them (default: cut)",
    )
    result.add_argument("--cased", action="store_true", help="keep capitals and accents (default: lower case)")
    result.add_argument("--seq-length", type=int, default=SampleConfig.sequence_length, metavar="N")
    result.add_argument("--max-predictions", type=int, default=SampleConfig.max_predictions, metavar="N")
    result.add_argument("--masked-lm-prob", type=float, default=SampleConfig.masked_lm_prob, metavar="P")
    result.add_argument("--short-seq-prob", type=float, default=SampleConfig.short_seq_prob, metavar="P")
    result.add_argument("--dup-factor", type=int, default=Job.dup_factor, metavar="N", help="maskings of each article")
    result.add_argument("--shards", type=int, default=Job.shards, metavar="N", help="number of training shards")
    result.add_argument("--test-shards", type=int, default=0, metavar="N", help="number of extra validation shards")
    result.add_argument("--seed", type=int, default=Job.seed, metavar="N")
    result.add_argument("--processes", type=int, default=os.cpu_count() or 1, metavar="N")
    return result


def main(arguments: Sequence[str] | None = None, *, prog: str = COMMAND) -> int:
    """Run the command and return its exit status."""
    given = parser(prog).parse_args(arguments)
    try:
        recipe = SampleConfig(
            sequence_length=given.seq_length,
            max_predictions=given.max_predictions,
            masked_lm_prob=given.masked_lm_prob,
            short_seq_prob=given.short_seq_prob,
        )
        shared_options = {field.name: getattr(given, field.name) for field in fields(Job) if field.name in vars(given)}
        job = Job(recipe=recipe, lowercase=not given.cased, **shared_options)
        written = prepare(
            given.input,
            given.output,
            job,
            vocab=given.vocab,
            train_vocab=given.train_vocab,
            character_coverage=given.character_coverage,
            processes=given.processes,
        )
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except OSError as error:
        print(f"error: {_describe_os_error(error, given.output)}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    print(f"{sum(shard.rows for shard in written)} samples in {len(written)} shards in {given.output}")
    for line in losses(written, trained=given.train_vocab is not None):
        print(line, file=sys.stderr)
    return 0


def _describe_os_error(error: OSError, output: Path) -> str:
    if error.errno != errno.ENOSPC:
        return str(error)
    free = shutil.disk_usage(output).free if output.exists() else 0
    return f"--output {output}: the disk is full ({free / 1e6:.1f} MB free); free some space, or give another directory"


def losses(written: Sequence[Written], *, trained: bool) -> list[str]:
    """Return report lines on unknown and truncated tokens, with a warning for each above 1 %."""
    tokens = max(1, sum(shard.tokens for shard in written))
    unknown = sum(shard.unknown for shard in written) / tokens
    cut = sum(shard.cut for shard in written) / tokens
    lines = [f"{unknown:.2%} of the tokens are [UNK], {cut:.2%} of the text stands in no sequence, cut off"]
    if unknown > WARN_ABOVE:
        remedy = "a larger --train-vocab or --character-coverage" if trained else "a vocabulary made for this text"
        lines.append(f"warning: {unknown:.1%} of the tokens are [UNK], which nothing can be learnt from; give {remedy}")
    if cut > WARN_ABOVE:
        lines.append(
            f"warning: {cut:.1%} of the text was cut off, as its sentences are longer than a sequence; "
            "give --long-sentences split, or a larger --seq-length"
        )
    return lines
