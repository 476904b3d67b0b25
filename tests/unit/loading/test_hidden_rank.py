"""A stream that was written for DDP yields all its samples, however it asks for its rank."""

from __future__ import annotations

import os
import threading
from queue import SimpleQueue

import pytest
import torch
import torch.distributed as dist
from torch.distributed import get_rank, get_world_size, is_initialized
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from pipeline.core import hidden_rank
from pipeline.datasets.base import Options
from pipeline.datasets.user_dataset import load_user_dataset
from pipeline.errors import UserError
from pipeline.loading.streams import StreamReader, validation_samples
from pipeline.unchanged.hidden_group import group_hidden

SIZE = 12
ALL = list(range(SIZE))


@pytest.fixture(autouse=True)
def as_rank_1_of_4(monkeypatch):
    for rank, size in [
        ("RANK", "WORLD_SIZE"),
        ("LOCAL_RANK", "LOCAL_WORLD_SIZE"),
        ("SLURM_PROCID", "SLURM_NTASKS"),
        ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ]:
        monkeypatch.setenv(rank, "1")
        monkeypatch.setenv(size, "4")
    monkeypatch.setattr(hidden_rank, "_asked", {})
    monkeypatch.setattr(hidden_rank, "_asked_of_group", set())
    monkeypatch.setattr(hidden_rank, "_stored_sizes", {})
    monkeypatch.setattr(hidden_rank, "_explained", set())
    dist.init_process_group("fake", rank=1, world_size=4, store=FakeStore())
    yield
    dist.destroy_process_group()


def of_group():
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


def of_imported_names():
    return (get_rank(), get_world_size()) if is_initialized() else (0, 1)


def of_group_without_asking():
    return dist.get_rank(), dist.get_world_size()


def of_group_object():
    world = dist.group.WORLD
    return (0, 1) if world is None else (world.rank(), world.size())


def of_sampler():
    sampler = DistributedSampler(ALL)
    return sampler.rank, sampler.num_replicas


def of_variables():
    return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def of_local_variables():
    return int(os.getenv("LOCAL_RANK", "0")), int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def of_slurm():
    return int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])


def of_copied_mpi_variables():
    variables = os.environ.copy()
    return int(variables["OMPI_COMM_WORLD_RANK"]), int(variables["OMPI_COMM_WORLD_SIZE"])


every_way = pytest.mark.parametrize(
    "ask",
    [
        of_group,
        of_imported_names,
        of_group_without_asking,
        of_group_object,
        of_sampler,
        of_variables,
        of_local_variables,
        of_slurm,
        of_copied_mpi_variables,
    ],
)


class Sharded(IterableDataset):
    """Asks anew for every sample."""

    def __init__(self, ask):
        self.ask = ask

    def __iter__(self):
        for index in ALL:
            rank, size = self.ask()
            if index % size == rank:
                yield index


class SizedSharded(Sharded):
    def __len__(self):
        return SIZE // self.ask()[1]


@every_way
def test_every_pass_and_a_validation_have_all_samples_and_the_script_keeps_its_rank(ask):
    endless = StreamReader(Sharded(ask), seed=0)
    assert [endless.read(0, index) for index in range(3 * SIZE)] == 3 * ALL
    assert len(StreamReader(SizedSharded(ask), seed=0)) == SIZE
    assert validation_samples(Sharded(ask), seed=0) == ALL
    assert ask() == (1, 4)
    assert list(Sharded(ask)) == [1, 5, 9]


@every_way
def test_a_trainers_loader_has_all_samples_and_its_callbacks_keep_their_rank(ask):
    loader = DataLoader(SizedSharded(ask), batch_size=4)
    with group_hidden():
        assert len(loader) == 3
        assert torch.cat(list(loader)).tolist() == ALL
        assert of_variables() == (1, 4)


@pytest.mark.parametrize("ask", ["of_group", "of_variables"])
def test_the_streams_of_a_data_set_file_have_all_samples(tmp_path, ask):
    (tmp_path / "data.py").write_text(
        f"import torch\nfrom {__name__} import SizedSharded, {ask}\n"
        "class Pairs(SizedSharded):\n"
        "    def __iter__(self):\n"
        "        return ((torch.ones(1), index) for index in super().__iter__())\n"
        f"def load():\n    return Pairs({ask}), Pairs({ask})\n"
    )
    splits = load_user_dataset(f"{tmp_path}/data.py:load", Options())
    for split in (splits.train, splits.val):
        assert [int(split.targets[1, index][0]) for index in range(split.size)] == ALL


@pytest.mark.parametrize("ask", [of_group, of_variables])
def test_a_streams_own_thread_finds_no_rank_between_two_reads_either(ask):
    may_ask = threading.Event()
    answers = SimpleQueue()

    def prefetch():
        may_ask.wait(60)
        answers.put(ask())

    class Prefetching(IterableDataset):
        def __iter__(self):
            threading.Thread(target=prefetch).start()
            return iter(ALL)

    StreamReader(Prefetching(), seed=0).read(0, 0)
    may_ask.set()
    assert answers.get(timeout=60) == (0, 1)


def test_another_thread_keeps_its_rank_while_a_stream_is_read():
    may_ask = threading.Event()
    answers = SimpleQueue()

    def other():
        may_ask.wait(60)
        answers.put((of_group(), of_variables()))

    def stream():
        may_ask.set()
        yield answers.get(timeout=60)

    threading.Thread(target=other).start()
    assert StreamReader(stream(), seed=0).read(0, 0) == ((1, 4), (1, 4))


def test_what_a_stream_is_told_is_printed_once(capsys):
    validation_samples(Sharded(of_variables), seed=0)
    validation_samples(Sharded(of_variables), seed=0)
    printed = capsys.readouterr()
    assert printed.out.count("a stream asks WORLD_SIZE for the number of processes") == 1
    assert printed.err == ""


def test_a_stream_that_asks_only_for_its_rank_gets_a_warning(capsys):
    StreamReader(Sharded(lambda: (int(os.environ["RANK"]), 4)), seed=0).read(0, 0)
    assert "warning: a stream reads RANK, and is told 0" in capsys.readouterr().err


class StoresItsSize(IterableDataset):
    def __init__(self, ask):
        self.ask = ask
        self.world_size = int(os.environ["WORLD_SIZE"])

    def __iter__(self):
        return iter(ALL[self.ask() :: self.world_size])


@pytest.mark.parametrize("ask", [get_rank, lambda: of_group()[0], lambda: of_group_object()[0]])
def test_a_stream_that_has_stored_its_size_and_asks_the_group_gets_one_warning(ask, capsys):
    reader = StreamReader(StoresItsSize(ask), seed=0)
    assert [reader.read(0, index) for index in range(4)] == [0, 4, 8, 0]
    assert capsys.readouterr().err.count("the rest is never trained") == 1


def test_it_gets_that_warning_before_the_group_exists(capsys):
    dist.destroy_process_group()
    StreamReader(StoresItsSize(lambda: of_group()[0]), seed=0).read(0, 0)
    dist.init_process_group("fake", rank=1, world_size=4, store=FakeStore())
    assert "a stream with world_size = 4 asks for its rank" in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize("ask", [get_rank, lambda: of_group()[0], lambda: int(os.environ["RANK"])])
def test_it_gets_that_warning_in_a_trainers_loader_process_too(ask, capfd):
    with group_hidden():
        list(DataLoader(StoresItsSize(ask), num_workers=1, multiprocessing_context="fork"))
    assert capfd.readouterr().err.count("the rest is never trained") == 1


@every_way
def test_a_stream_that_asks_for_both_gets_no_warning(ask, capsys):
    validation_samples(Sharded(ask), seed=0)
    assert capsys.readouterr().err == ""


def test_a_stored_size_gets_no_warning_if_the_stream_asks_for_it_again(capsys):
    class AsksAgain(StoresItsSize):
        def __iter__(self):
            return iter(ALL[get_rank() :: get_world_size()] if is_initialized() else ALL)

    assert validation_samples(AsksAgain(None), seed=0) == ALL
    assert capsys.readouterr().err == ""


def test_a_stream_that_prefers_its_stored_size_to_the_groups_gets_the_warning(capsys):
    class PrefersItsOwn(StoresItsSize):
        def __iter__(self):
            rank = get_rank() if is_initialized() else 0
            return iter(ALL[rank :: self.world_size or get_world_size()])

    assert validation_samples(PrefersItsOwn(None), seed=0) == [0, 4, 8]
    assert "a stream with world_size = 4 asks for its rank" in capsys.readouterr().err


def test_a_collective_in_a_stream_is_refused():
    with pytest.raises(UserError, match="not all ranks read it at the same time"):
        StreamReader(Sharded(lambda: dist.all_reduce(torch.ones(1))), seed=0).read(0, 0)
