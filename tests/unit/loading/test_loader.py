"""Samplers (which samples each pipeline sees, in which order) and the MicrobatchFeed that loads them."""

import gc
import multiprocessing
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from torch import Tensor

from pipeline.coordination.rpc.messages import BatchList
from pipeline.errors import SampleReadError, UserError
from pipeline.loading.batch_dispatch import DispatchedSampler
from pipeline.loading.loader import Key, MicrobatchFeed, can_use_shared_memory
from pipeline.loading.sampler import TrainSampler, ValidationSampler, epoch_order, shard
from tests.conftest import ROOT, thorough
from tests.helpers.threaded_jobs import train_here
from tests.unit.loading.test_batch_dispatch import Coordinator, make_dispatchers
from tests.unit.train.test_interrupts import before_call


@st.composite
def samplers(draw: st.DrawFn) -> TrainSampler:
    """Draw a random TrainSampler for pipeline 0."""
    least = draw(st.integers(1, 2))
    batch_size = draw(st.integers(least, 9))
    pipelines = draw(st.integers(1, 5))
    return TrainSampler(
        size=draw(st.integers(pipelines * batch_size, 150)),
        batch_size=batch_size,
        pipelines=pipelines,
        microbatches=draw(st.integers(1, batch_size // least)),
        min_samples=least,
        seed=draw(st.integers(0, 3)),
        drop_last=draw(st.booleans()),
    )


def all_pipelines(sampler: TrainSampler) -> list[TrainSampler]:
    return [replace(sampler, pipeline=pipeline) for pipeline in range(sampler.pipelines)]


def epoch_of(sampler: TrainSampler, epoch: int) -> list[list[int]]:
    first = epoch * sampler.batches_per_epoch
    return [sampler.indices(first + batch) for batch in range(sampler.batches_per_epoch)]


@given(samplers(), st.integers(0, 3))
def test_no_sample_is_seen_twice_in_an_epoch_and_only_the_documented_tail_is_left_out(
    sampler: TrainSampler, epoch: int
) -> None:
    seen = [index for each in all_pipelines(sampler) for batch in epoch_of(each, epoch) for index in batch]
    assert len(seen) == len(set(seen))
    assert set(seen) <= set(range(sampler.size))
    left_out = sampler.size - len(seen)
    global_batch = sampler.pipelines * sampler.batch_size
    if sampler.drop_last:
        assert left_out == sampler.size % global_batch
    else:
        least = sampler.microbatches * sampler.min_samples
        assert left_out < sampler.pipelines * least
        assert bool(sampler.left_out) == (sampler.min_samples > 1 and left_out >= sampler.pipelines)
        if (sampler.size % global_batch) // sampler.pipelines >= least:
            assert left_out == sampler.size % sampler.pipelines
    assert len(seen) == sampler.pipelines * sampler.samples_per_epoch


@given(samplers(), st.integers(0, 3))
def test_pipelines_together_match_one_pipeline_with_the_global_batch_size(sampler: TrainSampler, epoch: int) -> None:
    joint = replace(
        sampler, pipelines=1, batch_size=sampler.pipelines * sampler.batch_size, drop_last=True, microbatches=1
    )
    parts = [epoch_of(each, epoch) for each in all_pipelines(sampler)]
    for batch, whole in enumerate(epoch_of(joint, epoch)):
        assert [index for part in parts for index in part[batch]] == whole


@given(samplers(), st.integers(0, 40))
def test_all_pipelines_have_equally_long_batches(sampler: TrainSampler, batch: int) -> None:
    lengths = {len(each.indices(batch)) for each in all_pipelines(sampler)}
    assert lengths == {sampler.batch_length(batch)}


@given(samplers(), st.integers(0, 40))
def test_batch_splits_into_m_nearly_equal_nonempty_microbatches(sampler: TrainSampler, batch: int) -> None:
    parts = [sampler.microbatch_indices(batch, part) for part in range(sampler.microbatches)]
    lengths = [len(part) for part in parts]
    assert [index for part in parts for index in part] == sampler.indices(batch)
    assert min(lengths) >= max(sampler.min_samples, sampler.shortest) and max(lengths) - min(lengths) <= 1
    first = batch * sampler.microbatches
    assert lengths == [sampler.microbatch_length(first + part) for part in range(sampler.microbatches)]
    cut = torch.tensor_split(torch.tensor(sampler.indices(batch)), sampler.microbatches)
    assert parts == [part.tolist() for part in cut]


@given(samplers(), st.integers(0, 3))
def test_shard_returns_the_same_batches_as_the_sampler(sampler: TrainSampler, epoch: int) -> None:
    order = epoch_order(sampler.size, epoch=epoch, seed=sampler.seed)
    for each in all_pipelines(sampler):
        batches = shard(
            order,
            pipelines=sampler.pipelines,
            pipeline=each.pipeline,
            batch_size=sampler.batch_size,
            drop_last=sampler.drop_last,
            min_samples=sampler.microbatches * sampler.min_samples,
        )
        assert [batch.tolist() for batch in batches] == epoch_of(each, epoch)


def test_shard_matches_the_example_in_the_sampler_docstring() -> None:
    order = torch.tensor([7, 2, 9, 4, 0, 5, 1, 8, 3, 6, 10])
    first, second = (
        [b.tolist() for b in shard(order, pipelines=2, pipeline=p, batch_size=2, drop_last=False)] for p in (0, 1)
    )
    assert first == [[7, 2], [0, 5], [3]]
    assert second == [[9, 4], [1, 8], [6]]


def test_epoch_order_is_deterministic_and_differs_by_epoch_and_seed() -> None:
    orders = {
        (epoch, seed): tuple(epoch_order(50, epoch=epoch, seed=seed).tolist())
        for epoch in range(4)
        for seed in range(4)
    }
    assert len(set(orders.values())) == 16
    epoch_order.cache_clear()
    assert all(tuple(epoch_order(50, epoch=e, seed=s).tolist()) == order for (e, s), order in orders.items())


def test_the_keys_of_a_microbatch_carry_the_epoch() -> None:
    sampler = TrainSampler(size=8, batch_size=4, microbatches=2)
    assert [{epoch for epoch, _ in sampler.keys(m)} for m in range(8)] == [{0}] * 4 + [{1}] * 4


@given(st.integers(0, 60), st.integers(1, 7), st.integers(1, 9))
def test_validation_sees_every_sample_exactly_once_over_uneven_shards(
    size: int, pipelines: int, batch_size: int
) -> None:
    seen = []
    for pipeline in range(pipelines):
        sampler = ValidationSampler(size=size, batch_size=batch_size, pipelines=pipelines, pipeline=pipeline)
        keys = [sampler.keys(m) for m in range(sampler.count)]
        assert all(len(batch) == batch_size for batch in keys[:-1])
        assert all(batch and len(batch) == sampler.microbatch_length(m) for m, batch in enumerate(keys))
        seen += [index for batch in keys for _, index in batch]
    assert seen == list(range(size))


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"size": 15}, "15 training samples are not enough for one batch of 8 for each of 2 pipelines"),
        ({"microbatches": 9}, "a batch of 8 cannot be split into 9 micro-batches"),
        (
            {"min_samples": 2, "microbatches": 5},
            "into 5 micro-batches of 2 .* BatchNorm .* --batch-size 10 .* --microbatches 4",
        ),
        ({"min_samples": 2, "batch_size": 1, "microbatches": 1}, "a batch of 1 .* use --batch-size 2 or more$"),
        ({"batch_size": 0}, "--batch-size is 0"),
        ({"microbatches": 0}, "--microbatches is 0"),
        ({"pipeline": 2}, "pipeline 2 of 2 does not exist"),
        ({"size": 0}, "0 training samples"),
    ],
)
def test_invalid_sampler_arguments_give_a_one_line_error(wrong: dict[str, int], message: str) -> None:
    good = {"size": 100, "batch_size": 8, "pipelines": 2, "pipeline": 1, "microbatches": 4}
    with pytest.raises(UserError, match=message) as caught:
        TrainSampler(**good | wrong)
    assert "\n" not in str(caught.value)


@dataclass(frozen=True)
class Numbers:
    """Dataset whose sample (epoch, index) is ([epoch, index], index squared); reading `bad` raises UserError."""

    size: int
    bad: int = -1

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        epoch, index = (0, key) if isinstance(key, int) else key
        if index == self.bad:
            raise UserError(f"sample {index} is damaged; delete it")
        return torch.tensor([epoch, index]), torch.tensor(float(index**2))


def keys_in(tensors: tuple[Tensor, ...]) -> list[tuple[int, int]]:
    return [(epoch, index) for epoch, index in tensors[0].tolist()]


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 2])
def test_feed_yields_the_samplers_microbatches_across_epochs(workers: int) -> None:
    sampler = TrainSampler(size=23, batch_size=4, pipelines=2, pipeline=1, microbatches=2, seed=5)
    per_epoch = sampler.batches_per_epoch * sampler.microbatches
    feed = MicrobatchFeed(Numbers(23), sampler, start_microbatch=3, stop_microbatch=3 * per_epoch, workers=workers)
    received = list(feed)
    assert [microbatch for microbatch, _ in received] == list(range(3, 3 * per_epoch))
    for microbatch, tensors in received:
        assert keys_in(tensors) == sampler.keys(microbatch)
        assert tensors[1].tolist() == [index**2 for _, index in sampler.keys(microbatch)]


@settings(max_examples=25, deadline=None)
@given(samplers(), st.integers(0, 60))
def test_resumed_feed_matches_an_uninterrupted_feed(sampler: TrainSampler, start: int) -> None:
    assume(sampler.size < 60)
    later = MicrobatchFeed(Numbers(sampler.size), sampler, start_microbatch=start, stop_microbatch=start + 5)
    throughout = MicrobatchFeed(Numbers(sampler.size), sampler, stop_microbatch=start + 5)
    expected = [(m, keys_in(tensors)) for m, tensors in throughout][start:]
    assert [(m, keys_in(tensors)) for m, tensors in later] == expected


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 2])
def test_a_validation_feed_ends_and_can_be_run_again(workers: int) -> None:
    sampler = ValidationSampler(size=11, batch_size=2, pipelines=2, pipeline=1)
    feed = MicrobatchFeed(Numbers(11), sampler, workers=workers)
    for _ in range(2):
        keys = [key for _, tensors in feed for key in keys_in(tensors)]
        assert keys == [(0, index) for index in range(5, 11)]


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 2])
def test_read_error_is_raised_in_the_main_process_after_the_earlier_microbatches(workers: int) -> None:
    sampler = ValidationSampler(size=12, batch_size=2)
    received = []
    with pytest.raises(UserError) as caught:
        received.extend(m for m, _ in MicrobatchFeed(Numbers(12, bad=7), sampler, workers=workers))
    assert str(caught.value) == "sample 7 is damaged; delete it"
    assert received == [0, 1, 2]


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 1])
def test_reading_leaves_the_global_random_state_alone(workers: int) -> None:
    torch.manual_seed(3)
    expected = torch.rand(4)
    torch.manual_seed(3)
    assert len(list(MicrobatchFeed(Numbers(8), ValidationSampler(size=8, batch_size=2), workers=workers))) == 4
    assert torch.equal(torch.rand(4), expected)


def test_a_negative_number_of_workers_is_refused() -> None:
    with pytest.raises(UserError, match="loader workers is -1"):
        MicrobatchFeed(Numbers(8), ValidationSampler(size=8, batch_size=2), workers=-1)


@pytest.mark.integration
def test_closing_a_feed_half_way_ends_its_workers() -> None:
    feed = MicrobatchFeed(Numbers(100), TrainSampler(size=100, batch_size=2), workers=2)
    reading = iter(feed)
    next(reading)
    assert len(multiprocessing.active_children()) == 2
    reading.close()  # type: ignore[attr-defined]
    feed.close()
    assert not multiprocessing.active_children()
    assert next(iter(feed))[0] == 0  # it can be read again, with new workers
    feed.close()


@pytest.mark.integration
def test_garbage_collected_feed_stops_its_workers_without_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unraisable: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    reading = iter(MicrobatchFeed(Numbers(100), TrainSampler(size=100, batch_size=2), workers=1))
    next(reading)
    cycle: list[object] = [reading]
    cycle.append(cycle)  # freed by the cycle collector, which clears weak references first
    del reading, cycle
    gc.collect()
    assert not multiprocessing.active_children() and not unraisable


@dataclass(frozen=True)
class Stuck(Numbers):
    """Dataset that hangs on sample 3, as on an unresponsive file system."""

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        while key == (0, 3):
            signal.pause()
        return super().__getitem__(key)

    def place(self, index: int) -> str:
        return f"/data/{index}.jpg"


@pytest.mark.integration
def test_hung_worker_times_out_and_the_error_names_the_file() -> None:
    feed = MicrobatchFeed(Stuck(12), ValidationSampler(size=12, batch_size=2), workers=1, timeout_s=2.0)
    with pytest.raises(SampleReadError, match=r"sent nothing for 2 s; process 0 was reading /data/3\.jpg; .*--timeout"):
        list(feed)
    assert not multiprocessing.active_children()


def test_shared_memory_needs_enough_space_and_a_short_socket_path() -> None:
    folder = "/tmp"
    assert can_use_shared_memory(needed_bytes=10, free_bytes=10, temporary=folder)
    assert can_use_shared_memory(needed_bytes=10, free_bytes=None, temporary=folder)
    assert not can_use_shared_memory(needed_bytes=11, free_bytes=10, temporary=folder)
    assert not can_use_shared_memory(needed_bytes=0, free_bytes=10, temporary="/tmp/" + "x" * 80)


@pytest.mark.integration
def test_feed_works_with_a_temp_directory_too_long_for_a_socket_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / ("x" * 100)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    sampler = ValidationSampler(size=11, batch_size=2)
    keys = [key for _, tensors in MicrobatchFeed(Numbers(11), sampler, workers=2) for key in keys_in(tensors)]
    assert keys == [(0, index) for index in range(11)]


READ_LARGE = """
import torch
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import ValidationSampler
class Large:
    def __len__(self): return 8
    def __getitem__(self, key): return (torch.full((1 << 18,), float(key[1])),)
if __name__ == "__main__":
    feed = MicrobatchFeed(Large(), ValidationSampler(size=8, batch_size=1), workers=2)
    print([m for m, (x,) in feed if x[0, -1] == m])
"""


@thorough
@pytest.mark.integration
@pytest.mark.skipif(os.geteuid() != 0, reason="a small /dev/shm needs root")
def test_feed_works_with_shared_memory_smaller_than_a_microbatch() -> None:
    code = shlex.quote(READ_LARGE)
    small = f"mount -t tmpfs -o size=512k tmpfs /dev/shm && exec {sys.executable} -c {code}"
    run = subprocess.run(["unshare", "-m", "sh", "-c", small], cwd=ROOT, capture_output=True, text=True, timeout=100)
    if "unshare" in run.stderr or "mount" in run.stderr:
        pytest.skip(f"no mount namespaces here: {run.stderr.strip()}")
    assert run.stdout.strip() == str(list(range(8))), run.stderr


@dataclass(frozen=True)
class Wide(Numbers):
    """Dataset whose samples are larger than a pipe's buffer, so that a worker may die in the middle of a message."""

    def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
        return (*super().__getitem__(key), torch.zeros(1 << 18))


@pytest.mark.integration
@pytest.mark.parametrize("shared_memory", [True, False])
def test_killed_workers_are_replaced_and_the_batches_stay_the_same(shared_memory, monkeypatch, capsys) -> None:
    monkeypatch.setattr("pipeline.loading.loader.can_use_shared_memory", lambda **_: shared_memory)
    feed = MicrobatchFeed(Wide(80), ValidationSampler(size=80, batch_size=2), workers=2, timeout_s=60)
    keys = []
    for microbatch, tensors in feed:
        keys += keys_in(tensors)
        if microbatch in (0, 20):
            for worker in multiprocessing.active_children():
                worker.kill()
    feed.close()
    assert keys == [(0, index) for index in range(80)]
    assert capsys.readouterr().err.count("perhaps for lack of memory; a new process takes over its batches") == 4


@pytest.mark.integration
def test_a_sample_that_kills_every_worker_is_named_after_three_replacements() -> None:
    class Fatal(Numbers):
        def __getitem__(self, key: Key) -> tuple[Tensor, ...]:
            if key == (0, 5):
                os.kill(os.getpid(), signal.SIGKILL)
            return super().__getitem__(key)

    with pytest.raises(SampleReadError, match=r"restarted 3 times .* was reading sample 5; .* fewer --workers"):
        list(MicrobatchFeed(Fatal(12), ValidationSampler(size=12, batch_size=2), workers=1))
    assert not multiprocessing.active_children()


@pytest.mark.integration
def test_an_exception_in_a_worker_keeps_its_type_and_traceback() -> None:
    class Failing(Numbers):
        def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
            return (torch.tensor([1 // (4 - index) for _, index in keys]),)

    with pytest.raises(ZeroDivisionError, match="in together"):
        list(MicrobatchFeed(Failing(12), ValidationSampler(size=12, batch_size=2), workers=1))


@pytest.mark.integration
def test_workers_read_a_data_set_that_cannot_make_a_batch_of_one() -> None:
    class Paired(Numbers):
        def together(self, keys: list[tuple[int, int]]) -> tuple[Tensor, ...]:
            return (torch.tensor([index for _, index in keys]).view(-1, 2),)

    feed = MicrobatchFeed(Paired(4), ValidationSampler(size=4, batch_size=2), workers=1)
    assert [pairs.tolist() for _, (pairs,) in feed] == [[[0, 1]], [[2, 3]]]


@pytest.mark.integration
def test_a_feed_that_is_left_half_way_follows_another_sampler_with_the_same_workers() -> None:
    feed = MicrobatchFeed(Numbers(100), TrainSampler(size=100, batch_size=2), workers=2)
    next(iter(feed))
    workers = set(multiprocessing.active_children())
    feed.follow(ValidationSampler(size=9, batch_size=3), 1, None)
    assert [index for _, tensors in feed for _, index in keys_in(tensors)] == [3, 4, 5, 6, 7, 8]
    assert set(multiprocessing.active_children()) == workers
    feed.close()


@pytest.mark.parametrize(
    ("size", "batch_size", "microbatches", "said"),
    [
        (
            9,
            4,
            1,
            "1 of 9 samples are dropped from every epoch, different ones each time: .* fewer than 2, .* BatchNorm",
        ),
        (11, 8, 2, "3 of 11 samples"),
        (12, 8, 2, ""),
    ],
)
def test_last_microbatch_of_one_sample_is_dropped_if_the_model_needs_two(
    size: int, batch_size: int, microbatches: int, said: str
) -> None:
    sampler = TrainSampler(size=size, batch_size=batch_size, microbatches=microbatches, min_samples=2)
    assert re.match(said, sampler.left_out) if said else not sampler.left_out
    assert sampler.shortest >= 2
    seen = {index for epoch in range(30) for batch in epoch_of(sampler, epoch) for index in batch}
    assert seen == set(range(size)), "different ones each time"


@pytest.mark.integration
def test_workers_read_an_unpicklable_dataset_even_if_the_default_start_method_is_spawn(set_start_method) -> None:
    class Local(Numbers):
        pass

    sampler = TrainSampler(size=8, batch_size=4)
    set_start_method("spawn")
    received = list(MicrobatchFeed(Local(8), sampler, start_microbatch=0, stop_microbatch=2, workers=1))
    assert [keys_in(tensors) for _, tensors in received] == [sampler.keys(0), sampler.keys(1)]


@pytest.mark.integration
def test_a_run_forks_its_loaders_once_for_all_epochs_and_validations(tmp_path, monkeypatch) -> None:
    forks: list[int] = []
    before_call(monkeypatch, os, "fork", forks.append)
    train_here(tmp_path, pipelines=1, task={}, preduce=True, epochs=3, workers=1)
    assert len(forks) == 4, "the training and the validation data each get one for the start-up, and one for the rest"
    assert not multiprocessing.active_children()


@pytest.mark.integration
def test_a_feed_yields_the_granted_batches_when_its_forecast_proves_wrong() -> None:
    class Wrong(Coordinator):
        def forecast(self, segment, k, batches):
            reply = Future()
            reply.set_result(BatchList(tuple(range(k, k + batches))))
            return reply

    granted = [0, 1, 7, 2, 4, 20]
    (dispatcher,) = make_dispatchers(Wrong(granted), 1)
    sampler = TrainSampler(size=100, batch_size=4, microbatches=2)
    feed = MicrobatchFeed(Numbers(100), DispatchedSampler(sampler, dispatcher), workers=2)
    read = [index for _, tensors in feed for _, index in keys_in(tensors)]
    assert read == [index for batch in granted for index in sampler.indices(batch)]
