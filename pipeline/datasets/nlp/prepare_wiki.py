"""`heturun prepare-wiki`: convert Wikipedia to HDF5 shards for BERT pretraining.

    files -> articles on disk -> vocabulary -> shards, in parallel
    text_sources.py, article_store.py    wordpiece.py    shard_writer.py

The shards have the file names, keys, dtypes and compression of NVIDIA's create_pretraining_data.py. Their contents
depend on the text, the options and the seed, but not on the number of processes. A run keeps the shards that an earlier
run has made from the same text and options, and so resumes that run.
"""

import argparse
import errno
import fcntl
import hashlib
import math
import multiprocessing
import os
import shutil
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields, replace
from itertools import filterfalse
from pathlib import Path
from typing import NamedTuple

import h5py
from rich.console import Console
from rich.progress import Progress

from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.core.io.formatting import human_bytes, plural
from pipeline.datasets.inventory import Inventory
from pipeline.datasets.nlp.article_store import ArticleStore
from pipeline.datasets.nlp.bert_samples import SampleConfig
from pipeline.datasets.nlp.sentence_splitter import LONGEST_ARTICLE, sentences
from pipeline.datasets.nlp.shard_writer import UNFINISHED, ShardWriter, Written, total
from pipeline.datasets.nlp.text_sources import FORMATS, ArticleReader, input_files
from pipeline.datasets.nlp.wordpiece import COVERAGE, Vocabulary, load_vocabulary, train_vocabulary
from pipeline.errors import UserError

COMMAND = "heturun prepare-wiki"
WARN_ABOVE = 0.01  # warn if a larger fraction of all tokens is unknown or truncated
MAX_STRIPPED = 0.02  # a trained vocabulary keeps accents and other marks if a larger fraction of the words has any
FEW_CAPITALS = 0.002  # fraction of the characters; about one word in a hundred
MAX_NOT_NEXT = 0.75  # half of the pairs are drawn as random, and a lone sentence always gives a random pair
FEWEST_JUDGED_PAIRS = 30
MAX_PADDING = 0.5
JUDGED_POSITIONS = 256  # positions checked for padding; many Wikipedia articles cannot fill a longer sequence
FEWEST_SHARDS = 16
SHARD_BYTES = 8_000_000  # text per shard; a text above FEWEST_SHARDS times this size gets more shards
VOCABULARY_BYTES = 64_000_000  # on a larger text, characters are counted and a vocabulary is trained on a sample
PROGRESS_LINE_S = 30.0  # time between two progress lines where there is no terminal
WORK_DIRECTORY = ".prepare-wiki"


@dataclass(frozen=True, kw_only=True)
class Job:
    """Options for the shards; an option that is None is derived from the text or the vocabulary.

    `test_shards` further shards are held out for validation.
    """

    recipe: SampleConfig
    shards: int | None = None
    test_shards: int | None = None
    dup_factor: int = 5
    seed: int = 12345
    lowercase: bool | None = None
    long_sentences: str = "cut"

    def __post_init__(self) -> None:
        minimums = {
            "shards": (self.shards, 1),
            "test-shards": (self.test_shards, 0),
            "dup-factor": (self.dup_factor, 1),
            "seq-length": (self.recipe.sequence_length, 8),
            "max-predictions": (self.recipe.max_predictions, 1),
        }
        for name, (value, smallest) in minimums.items():
            if value is not None and value < smallest:
                raise UserError(f"--{name} is {value}; use {smallest} or more")
        for name, share in (
            ("masked-lm-prob", self.recipe.masked_lm_prob),
            ("short-seq-prob", self.recipe.short_seq_prob),
        ):
            if not 0 <= share <= 1:
                raise UserError(f"--{name} is {share}; use a probability from 0 to 1")

    def for_text(self, *, articles: int, size: int) -> Job:
        """Return the job with both numbers of shards, for a text of `size` bytes.

        Raises:
            UserError: there are fewer than two articles for each shard.
        """
        by_size = math.ceil(size / SHARD_BYTES)
        test_shards = self.test_shards
        if test_shards is None:
            test_shards = int(self.shards is None and by_size > FEWEST_SHARDS)
        most = articles // 2 - test_shards
        shards = self.shards or max(1, min(most, max(FEWEST_SHARDS, by_size)))
        if shards > most:
            count = shards + test_shards
            fewer = f", or --shards {most} or fewer" if most > 0 else ""
            raise UserError(
                f"{articles} article{'s' * (articles != 1)} cannot fill {count} shard{'s' * (count != 1)}, which "
                f"need{'s' * (count == 1)} 2 articles each; provide more text (blank lines separate articles){fewer}"
            )
        return replace(self, shards=shards, test_shards=test_shards)

    def file_names(self) -> list[str]:
        """Return the shard names in NVIDIA's scheme; those containing `_test_` are used for validation."""
        train = [f"wikicorpus_en_training_{number}.hdf5" for number in range(self.shards or FEWEST_SHARDS)]
        return train + [f"wikicorpus_en_test_{number}.hdf5" for number in range(self.test_shards or 0)]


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
    """Write the shards and their tokenizer into `output`, and return the statistics of each shard.

    Raises:
        UserError: the text is unreadable, there are too few articles, or the vocabulary or an option is invalid.
    """
    if (vocab is None) == (train_vocab is None):
        raise UserError("exactly one vocabulary is needed; pass either --vocab FILE or --train-vocab SIZE")
    if processes < 1:
        raise UserError(f"--processes is {processes}; use 1 or more")
    if not 0 < character_coverage <= 1:
        raise UserError(f"--character-coverage is {character_coverage}; use a fraction in (0, 1]")
    report = _Report(console or Console(stderr=True))
    vocabulary = None if vocab is None else load_vocabulary(vocab, lowercase=job.lowercase)
    files = input_files(inputs, Inventory(info=report.say, warn=report.say))
    with _work_directory(output) as work:
        store = _read(files, work, report)
        job = job.for_text(articles=store.count, size=store.size)
        _check_no_other_shards(output, job)
        counts = _count_text(store)
        if vocabulary is None:
            vocabulary = _train(store, job, counts, train_vocab or 0, character_coverage, report)
        elif job.lowercase is False:
            _check_capitals(vocabulary, counts.characters)
        report.say(f"the vocabulary has {vocabulary.describe()}")
        written = _write_shards(store, vocabulary, job, output, processes, report)
    _report_deleted(vocabulary, counts, report, is_sample=store.size > VOCABULARY_BYTES)
    return written


class _Report:
    """Shows progress: as a bar on a terminal, and as occasional lines in a log."""

    def __init__(self, console: Console) -> None:
        self._console = console

    def say(self, line: str) -> None:
        self._console.print(line, markup=False, highlight=False, emoji=False, soft_wrap=True)

    @contextmanager
    def progress(self, description: str, amount: int) -> Iterator[Callable[[int], None]]:
        """Provide a function that adds to the part of `amount` that is done."""
        started = time.monotonic()
        next_line = started + PROGRESS_LINE_S
        done = 0

        def advance(more: int) -> None:
            nonlocal done, next_line
            done += more
            bar.advance(task, more)
            now = time.monotonic()
            if not self._console.is_terminal and now >= next_line and done:
                next_line = now + PROGRESS_LINE_S
                minutes = (now - started) * (amount - done) / done / 60
                self.say(f"{description}: {done / amount:.0%}, {math.ceil(minutes)} min left")

        if not self._console.is_terminal:
            self.say(description)
        with Progress(console=self._console, disable=not self._console.is_terminal) as bar:
            task = bar.add_task(description, total=amount)
            yield advance


@contextmanager
def _work_directory(output: Path) -> Iterator[Path]:
    """Create `output`, and provide a temporary directory in it, whose fixed name lets a run reuse a killed run's."""
    work = output / WORK_DIRECTORY
    try:
        work.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"--output: cannot create the directory {output} ({error.strerror}); use another one"
        ) from error
    with (work / "lock").open("w") as lock:
        with suppress(OSError):  # a file system without locks
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise UserError(f"--output: another run is writing to {output}; wait for it, or stop it") from None
        try:
            yield work
        finally:
            shutil.rmtree(work, ignore_errors=True)


def _check_no_other_shards(output: Path, job: Job) -> None:
    others = sorted({path.name for path in output.glob("*.hdf5")} - set(job.file_names()))
    if others:
        raise UserError(f"--output: {output / others[0]} is from another run; delete it or use another directory")


def _read(files: Sequence[Path], work: Path, report: _Report) -> ArticleStore:
    with report.progress("reading articles", sum(path.stat().st_size for path in files)) as advance:
        reader = ArticleReader(advance)
        store = ArticleStore.write(reader.read_all(files), work)
    if not store.count:
        raise UserError(f"there is no text to convert: {reader.describe_empty()}")
    formats = ", ".join(f"{count} file{'s' * (count != 1)} of {name}" for name, count in reader.formats.items())
    report.say(f"read {store.count:,} articles, {human_bytes(store.size)} of text, from {formats}")
    if reader.empty:
        report.say(f"warning: {reader.describe_empty()}")
    if reader.markup:
        report.say(f"skipped {plural(reader.markup, 'paragraph')} containing markup or JSON")
    if reader.tail_lines:
        report.say(
            f"skipped {plural(reader.tail_lines, 'line')} of headings, lists and categories at the ends of articles"
        )
    if reader.repeated:
        ((path, count),) = reader.repeated.most_common(1)
        report.say(
            f"skipped {plural(reader.repeated.total(), 'article')} already found in an earlier file, including "
            f"{count:,} in {path}"
        )
    if reader.overlong:
        report.say(
            f"warning: found {plural(reader.overlong, 'article')} of {LONGEST_ARTICLE:,} characters or more; in plain "
            "text, put a blank line between two articles"
        )
    return store


class _TextCounts(NamedTuple):
    """The characters of a text, apart from white space; its words that are not ASCII; and the number of all words."""

    characters: Counter[str]
    other_words: Counter[str]
    words: int

    def stripped_share(self, vocabulary: Vocabulary) -> float:
        """Return the share of the words that a vocabulary changes only because it strips accents."""
        with_marks = replace(vocabulary, strip_accents=False)
        marked = {each for each in self.characters if vocabulary.deleted({each: 1}) > with_marks.deleted({each: 1})}
        changed = sum(count for word, count in self.other_words.items() if not marked.isdisjoint(word))
        return changed / max(1, self.words)


def _count_text(store: ArticleStore) -> _TextCounts:
    """Count the text, or a sample of a large text."""
    characters: Counter[str] = Counter()
    other_words: Counter[str] = Counter()
    total = 0
    step = max(1, math.ceil(store.size / VOCABULARY_BYTES))
    for article in store.read(range(0, store.count, step)):
        for paragraph in article:
            words = paragraph.split()
            characters.update("".join(words))
            other_words.update(filterfalse(str.isascii, words))
            total += len(words)
    return _TextCounts(characters, other_words, total)


def _check_capitals(vocabulary: Vocabulary, characters: Counter[str]) -> None:
    """Refuse --cased if the text has capitals that the vocabulary cannot spell."""
    capitals = sum(count for character, count in characters.items() if character.isupper())
    if capitals > FEW_CAPITALS * characters.total() and not vocabulary.has_capitals:
        raise UserError(
            "--cased is set, but --vocab is in lower case, so the text's capitalised words would become [UNK]; "
            "remove --cased, or pass a cased vocabulary"
        )


def _report_deleted(vocabulary: Vocabulary, counts: _TextCounts, report: _Report, *, is_sample: bool) -> None:
    characters = counts.characters
    deleted = vocabulary.deleted(characters)
    share = deleted / max(1, characters.total())
    text = "a sample of the text" if is_sample else "the text"
    report.say(f"normalisation deleted {deleted:,} of the {characters.total():,} characters of {text} ({share:.2%})")
    changed = counts.stripped_share(vocabulary)
    if changed > MAX_STRIPPED:
        report.say(
            f"warning: the vocabulary strips accents, vowel signs and other marks, which changed {changed:.1%} of the "
            "words; use a vocabulary that keeps them, or --train-vocab"
        )


def _train(
    store: ArticleStore, job: Job, counts: _TextCounts, size: int, coverage: float, report: _Report
) -> Vocabulary:
    """Train a vocabulary on the articles of the training shards, or on a sample from all of those shards."""
    assert job.shards is not None
    shards = len(job.file_names())
    step = shards * math.ceil(store.size / VOCABULARY_BYTES)
    sampled = [range(shard + shard * shards % step, store.count, step) for shard in range(job.shards)]
    lowercase = job.lowercase is not False
    strip_accents = None
    if lowercase and counts.stripped_share(Vocabulary([])) > MAX_STRIPPED:
        strip_accents = False  # such marks are vowels, tones or parts of letters
    with report.progress("training a vocabulary", len(sampled) + 1) as advance:

        def lines() -> Iterator[str]:
            for numbers in sampled:
                for article in store.read(numbers):
                    for paragraph in article:
                        yield from sentences(paragraph)
                advance(1)

        tokens = train_vocabulary(
            lines(), size, lowercase=lowercase, strip_accents=strip_accents, character_coverage=coverage
        )
        advance(1)
    return Vocabulary(tokens, lowercase, strip_accents)


def _write_shards(
    store: ArticleStore, vocabulary: Vocabulary, job: Job, output: Path, processes: int, report: _Report
) -> list[Written]:
    """Write the tokenizer and the shards that are not there yet, and return the statistics of all shards."""
    paths = [output / name for name in job.file_names()]
    writer = ShardWriter(
        store=store,
        vocabulary=vocabulary,
        recipe=job.recipe,
        shards=len(paths),
        dup_factor=job.dup_factor,
        seed=job.seed,
        splits_sentences=job.long_sentences == "split",
        source=hashlib.sha256(repr((store.digest, job, vocabulary)).encode()).hexdigest(),
    )
    done: dict[int, Written] = {}
    missing: dict[int, Path] = {}
    for number, path in enumerate(paths):
        written = writer.finished(path)
        if written is None:
            (output / UNFINISHED).touch()
            path.unlink(missing_ok=True)  # the old shard may have token ids of another vocabulary
            missing[number] = path
        else:
            done[number] = written
    if done:
        report.say(f"keeping {len(done)} of {len(paths)} shards, which an earlier run has finished")
    for name, content in vocabulary.files().items():
        (output / name).write_bytes(content)
    with report.progress("writing shards", len(missing)) as advance:
        for number, written in _written(writer, missing, min(processes, len(missing))):
            done[number] = written
            advance(1)
    (output / UNFINISHED).unlink(missing_ok=True)
    return [done[number] for number in range(len(paths))]


def _written(writer: ShardWriter, paths: Mapping[int, Path], processes: int) -> Iterator[tuple[int, Written]]:
    """Yield each shard's number and statistics as it is finished; stop at the first failure."""
    if processes <= 1:
        for number, path in paths.items():
            yield number, writer.write(number, path)
        return
    context = multiprocessing.get_context("spawn")  # tokenizers' threads do not survive a fork
    with ProcessPoolExecutor(processes, context, initializer=_die_with_parent) as pool:
        numbers = {pool.submit(writer.write, number, path): number for number, path in paths.items()}
        try:
            for future in as_completed(numbers):
                yield numbers[future], future.result()
        except BrokenProcessPool as error:
            raise UserError(
                "a process writing a shard was killed, possibly for lack of memory; use fewer --processes"
            ) from error
        finally:
            pool.shutdown(cancel_futures=True)


def _die_with_parent() -> None:
    """End a worker silently on Ctrl-C, which the parent reports, and when the parent is killed."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


def parser(prog: str = COMMAND) -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(prog=prog, description="Convert Wikipedia to HDF5 shards for BERT.")
    result.add_argument(
        "--input", type=Path, nargs="+", required=True, metavar="PATH", help=f"files or directories of {FORMATS}"
    )
    result.add_argument(
        "--output", type=Path, required=True, metavar="DIR", help="directory for the shards and their tokenizer"
    )
    result.add_argument(
        "--vocab",
        type=Path,
        metavar="FILE",
        help="a vocab.txt, the directory of a WordPiece tokenizer, or a model on the Hub",
    )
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
        help="cut (truncate, as NVIDIA's script does) or split sentences longer than a sequence (default: cut)",
    )
    result.add_argument(
        "--cased", action="store_true", help="keep capitals and accents (default: follow --vocab, otherwise lowercase)"
    )
    result.add_argument("--seq-length", type=int, default=SampleConfig.sequence_length, metavar="N")
    result.add_argument(
        "--max-predictions",
        type=int,
        metavar="N",
        help="maximum number of masked tokens per sequence (default: enough for --masked-lm-prob)",
    )
    result.add_argument("--masked-lm-prob", type=float, default=SampleConfig.masked_lm_prob, metavar="P")
    result.add_argument("--short-seq-prob", type=float, default=SampleConfig.short_seq_prob, metavar="P")
    result.add_argument(
        "--dup-factor",
        type=int,
        default=Job.dup_factor,
        metavar="N",
        help="number of copies of each article, each with different masks",
    )
    result.add_argument(
        "--shards", type=int, metavar="N", help="number of training shards (default: depends on the text's size)"
    )
    result.add_argument(
        "--test-shards", type=int, metavar="N", help="number of validation shards (default: 1 for a large corpus)"
    )
    result.add_argument("--seed", type=int, default=Job.seed, metavar="N")
    result.add_argument("--processes", type=int, default=threads_per_worker(1), metavar="N")
    return result


def main(arguments: Sequence[str] | None = None, *, prog: str = COMMAND) -> int:
    """Run the command and return its exit status."""
    flags = parser(prog).parse_args(arguments)
    try:
        recipe = SampleConfig(
            sequence_length=flags.seq_length,
            max_predictions=flags.max_predictions,
            masked_lm_prob=flags.masked_lm_prob,
            short_seq_prob=flags.short_seq_prob,
        )
        shared_options = {field.name: getattr(flags, field.name) for field in fields(Job) if field.name in vars(flags)}
        job = Job(recipe=recipe, lowercase=False if flags.cased else None, **shared_options)
        written = prepare(
            flags.input,
            flags.output,
            job,
            vocab=flags.vocab,
            train_vocab=flags.train_vocab,
            character_coverage=flags.character_coverage,
            processes=flags.processes,
        )
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except OSError as error:
        print(f"error: {_describe_os_error(error, flags.output)}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted; run the same command again to resume", file=sys.stderr)
        return 130
    everything = total(written)
    checks = losses(written, trained=flags.train_vocab is not None)
    checks += _pair_checks(everything, recipe)
    checks += _masking_warning(everything, recipe)
    for line in checks:
        print(line, file=sys.stderr)
    print(f"{everything.rows} samples in {len(written)} shards in {flags.output}")
    print(f"{everything.masked / everything.row_tokens:.1%} of the tokens are masked")
    sample = _decoded_sample(flags.output / job.file_names()[0], load_vocabulary(flags.output))
    print(f"a sample: {sample}".encode(sys.stdout.encoding, "backslashreplace").decode(sys.stdout.encoding))
    return 0


def _pair_checks(written: Written, recipe: SampleConfig) -> list[str]:
    """Return a line on the shares of "not next" and of padding, with a warning for each that cannot be right."""
    not_next = written.not_next / written.rows
    padding = 1 - written.row_tokens / (written.rows * recipe.sequence_length)
    lines = [f'{not_next:.0%} of the pairs are "not next", {padding:.0%} of the positions are padding']
    whole_articles = "put a whole article in each row, or between two blank lines"
    if not_next > MAX_NOT_NEXT and written.rows >= FEWEST_JUDGED_PAIRS:
        lines.append(
            f'warning: {not_next:.0%} of the pairs are "not next" instead of just over half: most articles or '
            f"sequences contain only one sentence; {whole_articles}, or use --long-sentences split"
        )
    judged_positions = written.rows * min(recipe.sequence_length, JUDGED_POSITIONS)
    if 1 - written.row_tokens / judged_positions > MAX_PADDING:
        lines.append(
            f"warning: {padding:.0%} of the positions are padding, which costs as much compute as text; "
            f"{whole_articles}, or use a smaller --seq-length or --short-seq-prob"
        )
    return lines


def _masking_warning(written: Written, recipe: SampleConfig) -> list[str]:
    """Return a warning if --max-predictions keeps the masked tokens well below --masked-lm-prob."""
    share = written.masked / written.row_tokens
    enough = math.ceil(recipe.sequence_length * recipe.masked_lm_prob)
    if recipe.predictions >= enough or share > 0.9 * recipe.masked_lm_prob:
        return []
    return [
        f"warning: --max-predictions {recipe.predictions} lets only {share:.1%} of the tokens be masked, not "
        f"{recipe.masked_lm_prob:.0%}; remove the option, or set it to {enough}"
    ]


def _decoded_sample(shard: Path, vocabulary: Vocabulary) -> str:
    """Return a shard's first row as the model sees it."""
    with h5py.File(shard, "r", locking="best-effort") as file:
        ids = file["input_ids"][0][file["input_mask"][0] > 0]
    return " ".join(vocabulary.tokens[number] for number in ids).replace(" ##", "")


def _describe_os_error(error: OSError, output: Path) -> str:
    if error.errno != errno.ENOSPC:
        return str(error)
    free = shutil.disk_usage(output).free if output.exists() else 0
    return f"--output {output}: the disk is full ({free / 1e6:.1f} MB free); free some space, or use another directory"


def losses(written: Sequence[Written], *, trained: bool) -> list[str]:
    """Return report lines on unknown and truncated tokens, with a warning for each above 1 %."""
    tokens = max(1, sum(shard.tokens for shard in written))
    unknown = sum(shard.unknown for shard in written) / tokens
    cut = sum(shard.cut for shard in written) / tokens
    lines = [f"{unknown:.2%} of the tokens are [UNK], {cut:.2%} of the text was lost to truncation"]
    if unknown > WARN_ABOVE:
        remedy = "a larger --train-vocab or --character-coverage" if trained else "a vocabulary made for this text"
        lines.append(f"warning: {unknown:.1%} of the tokens are [UNK], which carry no information; use {remedy}")
    if cut > WARN_ABOVE:
        lines.append(
            f"warning: {cut:.1%} of the text was cut off, as its sentences are longer than a sequence; "
            "use --long-sentences split, or a larger --seq-length"
        )
    return lines
