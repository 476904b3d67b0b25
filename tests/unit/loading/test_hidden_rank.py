"""A stream that was written for DDP yields all its samples, however it asks for its rank."""

import os
import threading
import unittest.mock
from contextlib import contextmanager, nullcontext
from queue import SimpleQueue
from weakref import WeakSet

import pytest
import torch
import torch.distributed as dist
from torch.distributed import get_rank, get_world_size, is_initialized
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from pipeline.core import hidden_rank, rank_reads
from pipeline.core.hidden_rank import hide_rank_from
from pipeline.datasets.base import Options
from pipeline.datasets.user_dataset import load_user_dataset
from pipeline.errors import UserError
from pipeline.loading.streams import StreamReader, validation_samples
from pipeline.unchanged import script_barriers
from pipeline.unchanged.hidden_group import adapt_queries, group_hidden
from tests.conftest import thorough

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
    monkeypatch.setattr(hidden_rank, "_streams", hidden_rank._Streams())
    monkeypatch.setattr(hidden_rank, "_threads_of_streams", WeakSet())
    monkeypatch.setattr(rank_reads, "_reads", set())
    monkeypatch.setattr(rank_reads, "_shared_files", [])
    rank_reads.note_reads()
    start_group()
    rank_reads._reads.clear()
    yield
    hidden_rank._streams.own_the_process = False
    dist.destroy_process_group()


def start_group():
    dist.init_process_group("fake", rank=1, world_size=4, store=FakeStore())


@contextmanager
def without_group():
    dist.destroy_process_group()
    try:
        yield
    finally:
        start_group()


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
    hide_rank_from(loader)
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
    assert printed.out.count("the data stream queried WORLD_SIZE for the number of processes") == 1
    assert printed.err == ""


def test_a_stream_that_asks_only_for_its_rank_gets_a_warning(capsys):
    StreamReader(Sharded(lambda: (int(os.environ["RANK"]), 4)), seed=0).read(0, 0)
    assert "warning: a stream queried RANK for its rank, and got 0" in capsys.readouterr().err


class StoresItsSize(IterableDataset):
    """Is given its size under no usual name, and asks for its rank later."""

    def __init__(self, ask):
        self.ask = ask
        self.options = {"gpus": 4}

    def __iter__(self):
        return iter(ALL[self.ask() :: self.options["gpus"]])


def guarded_rank():
    return get_rank() if is_initialized() else 0


def rank_after_collectives():
    """These ask the group for its size themselves."""
    dist.all_gather_object([None], "seed")
    return guarded_rank()


@pytest.mark.parametrize("ask", [get_rank, guarded_rank, lambda: dist.group.WORLD.rank(), rank_after_collectives])
def test_a_stream_that_has_stored_its_size_and_asks_the_group_is_refused(ask, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    reader = StreamReader(StoresItsSize(ask), seed=0)
    for _ in range(2):  # a check at start-up may ignore the first error
        with pytest.raises(UserError, match=r"stored the world size \(self.options.gpus is 4\)"):
            reader.read(0, 0)
    assert validation_samples(iter(ALL), seed=0) == ALL


def test_it_only_gets_a_warning_if_nothing_can_have_told_it_the_size(capsys):
    StreamReader(StoresItsSize(guarded_rank), seed=0).read(0, 0)
    assert "warning: a stream queried torch.distributed for its rank" in capsys.readouterr().err


def test_it_is_refused_before_the_group_exists():
    assert os.environ["WORLD_SIZE"] == "4"
    with without_group(), pytest.raises(UserError, match=r"queries torch\.distributed for its rank"):
        StreamReader(StoresItsSize(guarded_rank), seed=0).read(0, 0)


def test_it_is_read_in_a_job_of_one_process(capsys, monkeypatch):
    for name in rank_reads.SIZE_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    StreamReader(StoresItsSize(guarded_rank), seed=0).read(0, 0)
    assert capsys.readouterr().err == ""


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("ask", [guarded_rank, lambda: int(os.environ["RANK"])])
def test_it_is_refused_at_the_first_batch_of_a_trainers_loader(ask, workers):
    assert os.environ["WORLD_SIZE"] == "4"
    loader = DataLoader(StoresItsSize(ask), num_workers=workers, multiprocessing_context="fork" if workers else None)
    hide_rank_from(loader)
    with pytest.raises(UserError, match="stored the world size"), group_hidden():
        pytest.fail(f"the loader has yielded {next(iter(loader))}")


def test_a_stream_whose_constructor_has_read_the_size_is_refused():
    class InBlocks(IterableDataset):
        def __init__(self):
            self.block = SIZE // int(os.environ["WORLD_SIZE"])

        def __iter__(self):
            return iter(ALL[int(os.environ["RANK"]) * self.block :][: self.block])

    with pytest.raises(UserError, match=r"stored the world size \(WORLD_SIZE\) and queries RANK"):
        validation_samples(InBlocks(), seed=0)


def test_a_stream_that_asks_for_its_rank_only_for_a_seed_is_read_whole():
    class Seeded(IterableDataset):
        workers = 4

        def __iter__(self):
            self.seed = 7 + int(os.environ["RANK"])
            return iter(ALL)

    assert os.environ["WORLD_SIZE"] == "4"  # as in a script that scales its learning rate
    assert validation_samples(Seeded(), seed=0) == ALL


def test_a_loader_of_batches_is_no_stream_of_samples():
    with pytest.raises(UserError, match="the stream yields batches"):
        StreamReader(DataLoader(Sharded(of_group), batch_size=4), seed=0)


@every_way
def test_a_stream_that_asks_for_both_gets_no_warning(ask, capsys):
    validation_samples(Sharded(ask), seed=0)
    assert capsys.readouterr().err == ""


# --- a size that was read earlier


class Divided(IterableDataset):
    """Fixes its share in its constructor."""

    def __init__(self, ask):
        rank, size = ask()
        self.share = ALL[rank::size]

    def __iter__(self):
        of_variables()  # as litdata does for its cache
        return iter(self.share)


def as_litdata():
    return guarded_rank(), int(os.environ["WORLD_SIZE"])


def test_a_constructor_that_reads_the_size_but_finds_no_rank_gets_a_warning(capsys):
    with without_group():
        assert validation_samples(Divided(as_litdata), seed=0) == [0, 4, 8]
    printed = capsys.readouterr()
    assert printed.err.count("WORLD_SIZE was read before training") == 1
    assert 'unittest.mock.patch.dict(os.environ, WORLD_SIZE="1")' in printed.err
    assert "and got 1" not in printed.out


def test_so_does_a_script_that_does_that_for_its_stream(capsys):
    with without_group():
        world = as_litdata()
        validation_samples(Divided(lambda: world), seed=0)
    assert "WORLD_SIZE was read before training" in capsys.readouterr().err


def test_the_remedy_of_that_warning_works(capsys):
    with without_group():
        with unittest.mock.patch.dict(os.environ, WORLD_SIZE="1"):
            stream = Divided(as_litdata)
        assert validation_samples(stream, seed=0) == ALL
    assert capsys.readouterr().err == ""


def test_a_stream_that_is_built_while_another_runs_has_all_samples(capsys):
    def later():
        yield from Divided(as_litdata)

    assert validation_samples(later(), seed=0) == ALL
    assert validation_samples(Sharded(of_group), seed=0) == ALL
    assert capsys.readouterr().err == ""


def test_a_constructor_that_knows_its_rank_too_gets_no_warning_as_under_mosaics_replication(capsys):
    assert validation_samples(Divided(lambda: (of_variables()[0] // 4, 1)), seed=0) == ALL
    assert capsys.readouterr().err == ""


def test_a_script_that_only_scales_its_rate_by_the_size_gets_no_warning(capsys):
    assert int(os.environ["WORLD_SIZE"]) == 4
    validation_samples(Sharded(of_group), seed=0)
    assert capsys.readouterr().err == ""


# --- the group of one rank


def use_collectives():
    """Return what each has left in its output, given the input 7."""
    seven = torch.tensor([7.0])
    outputs = [torch.zeros(1) for _ in range(7)]
    dist.all_gather([outputs[0]], seven)
    dist.all_gather_into_tensor(outputs[1], seven)
    dist.gather(seven, [outputs[2]], dst=0)
    dist.scatter(outputs[3], [seven], src=0)
    dist.reduce_scatter(outputs[4], [seven])
    dist.all_to_all_single(outputs[5], seven)
    dist.all_to_all([outputs[6]], [seven], group=dist.new_group(backend="gloo"))
    dist.all_reduce(seven, async_op=True).wait()
    dist.broadcast(seven, src=0)
    dist.barrier()
    dist.monitored_barrier()
    gathered = [None]
    dist.all_gather_object(gathered, 7)
    sent = [7]
    dist.broadcast_object_list(sent, src=0)
    assert (dist.get_backend(), dist.get_process_group_ranks(dist.group.WORLD)) == ("gloo", [0])
    return [*map(float, [*outputs, seven]), *gathered, *sent]


class Calling(IterableDataset):
    def __init__(self, function):
        self.function = function

    def __iter__(self):
        yield self.function()


@pytest.fixture
def real_collectives(monkeypatch):
    """The names of the methods that are called on any other group."""
    calls = []
    for name in ("allgather", "allreduce", "alltoall", "barrier", "broadcast", "gather", "scatter", "shutdown"):
        monkeypatch.setattr(dist.ProcessGroup, name, lambda *_, name=name, **__: calls.append(name))
    return calls


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_streams_collectives_act_as_in_one_process(real_collectives, capsys):
    assert validation_samples(Calling(use_collectives), seed=0) == [[7] * 10]
    assert real_collectives == []
    assert capsys.readouterr().err == ""
    assert of_group() == (1, 4)


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("has_group", [True, False])
def test_so_they_do_under_the_trainer_option(has_group, real_collectives, monkeypatch):
    for name in ("is_initialized", "get_rank", "get_world_size", "barrier", "destroy_process_group"):
        monkeypatch.setattr(dist, name, getattr(dist, name))  # to be put back
    monkeypatch.setattr(dist.distributed_c10d, "rendezvous", dist.distributed_c10d.rendezvous)
    monkeypatch.setattr(script_barriers, "_adapt_destruction", script_barriers._adapt_destruction.__wrapped__)
    monkeypatch.setattr(script_barriers, "meet_at", real_collectives.append)
    adapt_queries(dist)
    script_barriers.adapt_torch_distributed(dist)

    def use_all():
        script_barriers.wait_for_everyone()
        return of_group_without_asking(), dist.is_initialized(), use_collectives()

    stream = Calling(use_all)
    hide_rank_from(stream)
    with nullcontext() if has_group else without_group():
        real_collectives.clear()
        with group_hidden(with_ranks=True), script_barriers.before_each_group_barrier(pytest.fail):
            assert list(stream) == [((0, 1), True, [7] * 10)]
            assert not dist.is_initialized()
        assert real_collectives == []


def test_a_stream_cannot_reach_the_real_group(real_collectives):
    real = dist.group.WORLD
    for function, problem in [
        (lambda: dist.all_reduce(torch.ones(1), group=real), "a process group that was passed to it earlier"),
        (lambda: dist.get_world_size(real), "a process group that was passed to it earlier"),
        (lambda: dist.send(torch.ones(1), dst=1), "runs it as the only rank"),
        (dist.destroy_process_group, "runs it as the only rank"),
    ]:
        with pytest.raises(UserError, match=problem):
            validation_samples(Calling(function), seed=0)
    assert real_collectives == []
    assert dist.group.WORLD is real


# --- a Trainer


def test_without_a_stream_no_question_walks_the_stack(monkeypatch):
    with hidden_rank.as_one_process():  # an earlier job of this process has had one
        pass
    hide_rank_from([1, 2], {"test": DataLoader(ALL)}, None)
    monkeypatch.setattr(rank_reads, "callers", pytest.fail)
    with group_hidden():
        assert (get_rank(), get_world_size(), os.environ["LOCAL_RANK"]) == (1, 4, "1")


@pytest.mark.integration
@thorough
def test_a_loader_process_that_is_no_fork_has_all_samples():
    init = hidden_rank.RankHidingInit()
    loader = DataLoader(Sharded(of_variables), 12, num_workers=1, multiprocessing_context="spawn", worker_init_fn=init)
    assert next(iter(loader)).tolist() == ALL


def test_the_users_worker_init_fn_finds_no_rank_either():
    answers = []
    hidden_rank.RankHidingInit(lambda worker: answers.append((worker, of_variables(), of_group())))(3)
    assert answers == [(3, (0, 1), (0, 1))]
