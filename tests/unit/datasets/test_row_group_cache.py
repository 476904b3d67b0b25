"""The cache of Parquet row groups, which the pipelines of a host share."""

import multiprocessing
import os
import signal
import uuid
from collections import Counter

import pytest

from pipeline.datasets.base import Options
from pipeline.datasets.vision import parquet_shards, row_group_cache
from pipeline.datasets.vision.row_group_cache import RowGroupCache
from pipeline.loading.sampler import TrainSampler
from tests.helpers import imagenet_forms as forms

FORK = multiprocessing.get_context("fork")


@pytest.fixture
def start():
    processes = []

    def start(target, *arguments):
        processes.append(FORK.Process(target=target, args=arguments))
        processes[-1].start()
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.join()


def rows_of(group):
    return [bytes([group]) * 10, b"", bytes([group + 100]) * (400 if group == 9 else 20)]


def test_the_cache_of_row_groups_overwrites_the_oldest():
    reads = []

    def read(group):
        reads.append(group)
        return rows_of(group)

    cache = RowGroupCache(10, 320)  # for three groups
    for group in (0, 1, 2, 0, 1, 3, 1, 2, 0, 9, 9, 3):
        for row in (2, 0, 1)[: 1 if group == 9 else 3]:
            assert cache.row(group, row, read) == rows_of(group)[row]
    assert reads == [0, 1, 2, 3, 0, 9, 9]


def test_a_restarted_rank_finds_the_cache_after_its_creator_has_gone():
    name = uuid.uuid4().hex
    creator = RowGroupCache(10, 320, name=name)
    survivor = RowGroupCache(10, 320, name=name)
    del creator
    survivor.row(1, 0, rows_of)
    assert RowGroupCache(10, 320, name=name).row(1, 2, read=None) == rows_of(1)[2]


@pytest.mark.integration
@pytest.mark.parametrize("jobs", [1, 2])
def test_the_pipelines_of_a_job_read_each_row_group_once_between_them(tmp_path, monkeypatch, start, jobs):
    photos = forms.training_photos(per_class=24)
    forms.parquet(tmp_path, photos, [])
    monkeypatch.setattr(parquet_shards, "WINDOW_BYTES", sum(len(photo.data) for photo in photos) // 4)
    monkeypatch.setattr(row_group_cache, "READER_WAIT_S", 60)
    read_group = parquet_shards.ParquetImages._read_group
    step = FORK.Barrier(4, timeout=60)

    def noted(images, number):
        with (tmp_path / "reads").open("a") as file:
            file.write(f"{number}\n")
        return read_group(images, number)

    def train(pipeline):
        environment = {"HETURUN_CONTROL": f"launcher {pipeline % jobs}"}
        step.wait()
        files = sorted(tmp_path.glob("data/*"))
        listing = parquet_shards.list_parquet(files, Options(environment=environment), shuffled=True)
        parquet_shards.ParquetImages._read_group = noted
        sampler = TrainSampler(size=96, batch_size=2, pipelines=4, pipeline=pipeline, order=listing.shard_shuffle)
        for batch in range(12):
            step.wait()
            for index in sampler.indices(batch):
                assert listing.images.encoded(index).read() == photos[index].data

    for process in [start(train, pipeline) for pipeline in range(4)]:
        process.join(90)
        assert process.exitcode == 0
    reads = Counter((tmp_path / "reads").read_text().split())
    assert len(reads) >= 31 and max(reads.values()) == jobs  # listing has read the first of the 32


@pytest.mark.integration
def test_a_frozen_reader_blocks_nobody_and_corrupts_nothing_when_it_wakes(monkeypatch, start):
    monkeypatch.setattr(row_group_cache, "READER_WAIT_S", 0.05)
    cache = RowGroupCache(10, 320)
    write = os.pwrite

    def freeze(*arguments):
        os.kill(os.getpid(), signal.SIGSTOP)
        os.pwrite = write
        return write(*arguments)

    def read_and_freeze():
        os.pwrite = freeze
        cache.row(0, 0, rows_of)

    frozen = start(read_and_freeze)
    os.waitpid(frozen.pid, os.WUNTRACED)
    for group in (0, 1, 2):  # the last takes the room of the frozen one
        assert cache.row(group, 2, rows_of) == rows_of(group)[2]
    os.kill(frozen.pid, signal.SIGCONT)
    frozen.join(60)
    assert frozen.exitcode == 0 and cache.row(2, 2, rows_of) == rows_of(2)[2]
