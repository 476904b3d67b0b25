"""BERT's data at real size: the speed and memory of reading NVIDIA's shards, and the memory of preparing text.

python3 bench/bert_data.py read
python3 bench/bert_data.py prepare TEXT --megabytes 100 1000
"""

from __future__ import annotations

import argparse
import itertools
import json
import multiprocessing
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import Random

import h5py
import numpy as np
import psutil

from pipeline import datasets
from pipeline.datasets.nlp.bert_samples import SpecialTokens
from pipeline.datasets.nlp.text_sources import ArticleReader

ROWS = 300_000
BATCH = 64
SAMPLES = 262_144  # two windows of the order
VOCABULARY = 30_522
SPECIAL = SpecialTokens(101, 102, 103, range(1000, VOCABULARY))


def write_nvidia_shard(path: Path) -> None:
    """Write random rows with h5py's automatic gzip chunks, as NVIDIA's create_pretraining_data.py does."""
    random = np.random.default_rng(0)
    ids = (1000 + random.zipf(1.2, (ROWS, 128)) % (VOCABULARY - 1000)).astype("i4")
    ids[:, 0] = SPECIAL.cls
    columns = {
        "input_ids": ids,
        "input_mask": np.ones((ROWS, 128), "i1"),
        "segment_ids": (np.arange(128) > random.integers(2, 126, (ROWS, 1))).astype("i1"),
        "masked_lm_positions": random.integers(1, 7, (ROWS, 20)).cumsum(axis=1).astype("i4"),
        "masked_lm_ids": ids[:, 1:21],
        "next_sentence_labels": random.integers(0, 2, ROWS, "i1"),
    }
    with h5py.File(path, "w") as file:
        for key, values in columns.items():
            file.create_dataset(key, data=values, compression="gzip", compression_opts=1)


def plain_batches(directory: Path) -> Iterator[object]:
    with h5py.File(next(directory.iterdir())) as file:
        columns = [values[:] for values in file.values()]
    for rows in np.random.default_rng(0).permutation(ROWS)[:SAMPLES].reshape(-1, BATCH):
        yield [column[rows] for column in columns]


def our_batches(directory: Path, *, is_dynamic: bool = False) -> Iterator[object]:
    """Read the inputs and the labels as the first and the last stage of `train_bert.py` do, in its second epoch."""
    from pipeline.datasets.nlp.bert_masks import with_dynamic_masks, with_marked_positions
    from pipeline.loading.loader import MicrobatchFeed
    from pipeline.loading.sampler import TrainSampler

    split = datasets.load("wiki", kind="tokens", data_dir=directory, vocab_size=VOCABULARY, validation=False).train
    if is_dynamic:
        split = with_dynamic_masks(split, SPECIAL, seed=0)
    split = with_marked_positions(split)
    sampler = TrainSampler(size=split.size, batch_size=BATCH, order=split.shard_shuffle)
    start = sampler.batches_per_epoch
    inputs = MicrobatchFeed(split.inputs, sampler, start_microbatch=start)
    targets = MicrobatchFeed(split.targets, sampler, start_microbatch=start)
    yield from itertools.islice(zip(inputs, targets, strict=True), SAMPLES // BATCH)


def dynamic_batches(directory: Path) -> Iterator[object]:
    return our_batches(directory, is_dynamic=True)


def timed(batches: Callable[[Path], Iterator[object]], directory: Path) -> tuple[float, float]:
    """Return the samples per CPU second, and the most MB that reading adds to the process."""
    process = psutil.Process()
    before = process.memory_info().rss
    peak = before
    started = time.process_time()
    for number, _ in enumerate(batches(directory)):
        if number % 100 == 0:
            peak = max(peak, process.memory_info().rss)
    return SAMPLES / (time.process_time() - started), (peak - before) / 1e6


def measure_reading(work: Path, rounds: int) -> None:
    import torch

    torch.set_num_threads(1)
    write_nvidia_shard(work / "shard")
    for shards in (16, 256):
        (work / str(shards)).mkdir()
        for number in range(shards):
            os.link(work / "shard", work / str(shards) / f"wikicorpus_en_training_{number}.hdf5")
    for batches, shards in ((plain_batches, 16), (our_batches, 16), (our_batches, 256), (dynamic_batches, 256)):
        results = []
        for _ in range(rounds):
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
                results.append(pool.submit(timed, batches, work / str(shards)).result())
        speeds, memories = zip(*results, strict=True)
        speed = f"{statistics.median(speeds):,.0f} samples per CPU second ({min(speeds):,.0f} to {max(speeds):,.0f})"
        print(f"{batches.__name__}, {shards} shards: {speed}, {max(memories):.0f} MB", flush=True)


def write_text(source: Path, target: Path, size: int) -> None:
    """Repeat a file's articles as JSON Lines. Each copy gets new words, so that the vocabulary keeps growing."""
    random = Random(0)
    with target.open("w") as file:
        for article in itertools.cycle(list(ArticleReader().read(source))):
            words = " ".join(random.randbytes(4).hex() for _ in range(20))
            size -= file.write(json.dumps({"text": "\n".join([*article, words])}) + "\n")
            if size <= 0:
                return


def measure_preparing(work: Path, source: Path, megabytes: int, stop_after: int | None) -> None:
    output = work / f"shards-{megabytes}"
    write_text(source, work / "wiki.jsonl", megabytes * 10**6)
    paths = ["--input", str(work / "wiki.jsonl"), "--output", str(output)]
    options = ["--train-vocab", str(VOCABULARY), "--processes", "1"]
    process = subprocess.Popen([sys.executable, "-m", "heturun", "prepare-wiki", *paths, *options])
    started = time.monotonic()
    peak = 0
    shards = 0
    while process.poll() is None and shards != stop_after:
        status = Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2]
        peak = int(status.split()[0]) if status else peak
        time.sleep(0.2)
        shards = len(list(output.glob("*.hdf5")))
    process.send_signal(signal.SIGINT)
    process.wait()
    seconds = time.monotonic() - started
    print(f"{megabytes} MB of text, {shards} shards written in {seconds:.0f} s: peak memory {peak * 1024 / 1e6:.0f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("read").add_argument("--rounds", type=int, default=3)
    prepare = commands.add_parser("prepare")
    prepare.add_argument("text", type=Path, help="articles, which are repeated")
    prepare.add_argument("--megabytes", type=int, nargs="+", default=[100, 1000])
    prepare.add_argument("--stop-after", type=int, metavar="SHARDS", help="interrupt each run after so many shards")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as work:
        if options.command == "read":
            measure_reading(Path(work), options.rounds)
            return
        for megabytes in options.megabytes:
            measure_preparing(Path(work), options.text, megabytes, options.stop_after)


if __name__ == "__main__":
    main()
