"""The parts of a whole model's handling that need no job: checksums, the vote on a call, and who saves."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

pytest.importorskip("accelerate")

from pipeline.cluster.progress import StoreValues
from pipeline.hf_trainer.whole import saving
from pipeline.hf_trainer.whole.checksums import Checksums
from pipeline.hf_trainer.whole.save_directory import mark_of, sees_save
from pipeline.models.checksums import fast_checksum
from pipeline.models.mapped.store import host_store
from pipeline.stepped.optional_calls import Board, CallVote

LONG_S = 60.0


def test_a_checksum_tells_apart_what_a_plain_sum_would_not():
    weight = torch.randn(64, 2048)
    variants = [weight, -weight, weight.roll(1, 0), weight.roll(2, 1), weight.view(128, -1), weight.view(torch.int32)]
    assert len(set(map(fast_checksum, variants))) == len(variants)


@pytest.mark.parametrize("size", [0, 1, 4096, 10001])
def test_a_checksum_does_not_depend_on_where_a_tensor_lies(size):
    unaligned = torch.randn(size + 1).bfloat16()[1:]
    assert fast_checksum(unaligned) == fast_checksum(unaligned.clone())


@pytest.mark.parametrize("rows", [0, 1, 3])
def test_a_checksum_does_not_depend_on_strides(rows):
    column = torch.randn(rows, 5)[:, 2]
    assert fast_checksum(column) == fast_checksum(torch.tensor(column.tolist()))


@pytest.mark.parametrize("index", [0, -1])
def test_one_written_element_of_a_mapped_weight_changes_its_remembered_checksum(index):
    weights = {"w": host_store().map(torch.randn(50_000))}
    checksums = Checksums()
    before = checksums.of(weights)
    weights["w"].data[index] += 1
    assert checksums.of(weights) == {"w": fast_checksum(weights["w"].clone())} != before


def test_another_file_at_the_same_address_gets_its_own_checksum():
    checksums = Checksums()
    for value in torch.randn(3, 50_000):
        assert checksums.of({"w": host_store().map(value)}) == {"w": fast_checksum(value)}


def without_waiting():
    return mock.patch("time.sleep", side_effect=AssertionError("it has waited"))


def two_stages(main_patience_s=LONG_S):
    store = dist.HashStore()
    board = Board(lambda: StoreValues(store))
    main = CallVote(board, 0, 2, patience_s=main_patience_s, later_patience_s=0.0)
    other = CallVote(board, 1, 2, patience_s=LONG_S, later_patience_s=LONG_S)
    return store, main, other


@pytest.mark.parametrize(("call", "together"), [("a", True), ("b", False)])
def test_stages_run_a_call_together_only_if_it_is_the_same(call, together):
    _, main, other = two_stages()
    with ThreadPoolExecutor() as pool:
        verdict = pool.submit(other.all_call, call)
        assert main.all_call("a") is verdict.result() is together


def test_a_stage_that_has_gone_on_is_not_waited_for():
    _, main, other = two_stages()
    main.end_period()
    with without_waiting():
        assert not other.all_call("a")


def test_a_late_stage_runs_alone_at_once_and_is_found_when_it_waits_again():
    store, main, other = two_stages(main_patience_s=0.0)
    with without_waiting():
        assert not main.all_call("only on main")
        assert not main.all_call("a")
        assert not other.all_call("a")
    with ThreadPoolExecutor() as pool:
        verdict = pool.submit(other.all_call, "b")
        store.wait(["heturun/0/2/1"])
        assert main.all_call("b") and verdict.result()


def test_a_call_runs_alone_if_the_store_is_gone():
    def open_store():
        raise dist.DistNetworkError("connection reset")

    assert not CallVote(Board(open_store), 1, 2, patience_s=LONG_S, later_patience_s=LONG_S).all_call("a")


@pytest.mark.parametrize(
    ("callers", "written_by"),
    [(["main", "other"], "main"), (["other", "main"], "main"), (["other"], "other")],
)
def test_the_main_ranks_files_win_whichever_rank_comes_first(callers, written_by, tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "SAVE_PATIENCE_S", 0.0)
    world = SimpleNamespace(host="w0", control=None, store=dist.HashStore())
    for caller in callers:

        def stock(save_directory, caller=caller):
            Path(save_directory, "weights").write_text(caller)

        saves = saving.Saving(world, SimpleNamespace(elastic=False))
        saves.begin_period("job", is_main=caller == "main")
        saves.save_pretrained(torch.nn.Identity(), stock, tmp_path / "model")
    assert {path.name: path.read_text() for path in (tmp_path / "model").iterdir()} == {"weights": written_by}


def test_a_rank_does_not_take_an_earlier_save_of_the_main_rank_for_its_own(tmp_path):
    world = SimpleNamespace(host="w0", control=None, store=dist.HashStore())
    main, other = (saving.Saving(world, SimpleNamespace(elastic=False)) for _ in range(2))
    main.begin_period("job", is_main=True)
    other.begin_period("job", is_main=False)
    is_writing = threading.Event()

    def write_slowly(save_directory):
        is_writing.set()
        time.sleep(0.2)
        Path(save_directory, "weights").write_text("new")

    model = torch.nn.Identity()
    main.save_pretrained(model, lambda directory: Path(directory, "weights").write_text("old"), tmp_path)
    with ThreadPoolExecutor() as pool:
        pool.submit(main.save_pretrained, model, write_slowly, tmp_path)
        assert is_writing.wait(LONG_S)
        other.save_pretrained(model, pytest.fail, tmp_path)
        assert (tmp_path / "weights").read_text() == "new"


def test_a_newer_file_on_a_hosts_own_disk_does_not_pass_for_the_main_ranks(tmp_path):
    for seconds, disk in enumerate(["shared", "private"]):
        (tmp_path / disk).mkdir()
        (tmp_path / disk / "config.json").touch()
        os.utime(tmp_path / disk / "config.json", (seconds, seconds))
    mark = mark_of(tmp_path / "shared", "w0")
    assert sees_save(tmp_path / "shared", "w1", mark)
    assert not sees_save(tmp_path / "private", "w1", mark)
