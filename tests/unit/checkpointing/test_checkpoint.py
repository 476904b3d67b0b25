"""Checkpoint files: resharding across stage counts, atomic saves, rotation, corruption errors and export."""

import json
import multiprocessing
import os
import random
import secrets
import signal
import warnings
from datetime import timedelta
from multiprocessing.context import ForkServerContext
from pathlib import Path
from time import monotonic, sleep

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from pipeline.checkpointing import dcp
from pipeline.errors import PeerLost, UserError
from tests.conftest import thorough


def model() -> nn.Module:
    """Four small blocks with BatchNorm, whose first and last weights are tied."""
    torch.manual_seed(0)
    blocks = nn.ModuleDict({f"block{n}": nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6)) for n in range(4)})
    blocks["block3"][0].weight = blocks["block0"][0].weight
    blocks.train()
    for block in blocks.values():
        block(torch.randn(5, 6))
    return blocks


def state(stages: int, stage: int) -> dict[str, Tensor]:
    """Return what one of `stages` stages saves: its blocks' weights, buffers and a momentum per parameter."""
    each = 4 // stages
    mine = [f"block{n}" for n in range(stage * each, (stage + 1) * each)]
    full = {name: tensor for name, tensor in model().state_dict().items() if name.split(".")[0] in mine}
    momentum = {f"optim.{name}.momentum": tensor * 2 for name, tensor in full.items() if tensor.is_floating_point()}
    return {**{f"model.{name}": tensor for name, tensor in full.items()}, **momentum}


def empty_like(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: torch.full_like(tensor, -1) for name, tensor in tensors.items()}


def assert_loads(folder: Path, expected: dict[str, Tensor]) -> None:
    loaded = empty_like(expected)
    dcp.load(folder, loaded)
    for name, tensor in expected.items():
        assert torch.equal(loaded[name], tensor), name


def save_one(directory: Path, step: int, *, keep: int = 3, size: int = 8) -> Path:
    """Save a single-process checkpoint in which every value equals `step`."""
    tensors = {"model.w": torch.full((size,), float(step)), "optim.w.step": torch.tensor(float(step))}
    return dcp.save(directory, step, tensors=tensors, values={"update": step}, keep=keep)


def assert_is_step(folder: Path, step: int) -> None:
    assert dcp.read_values(folder) == {"update": step, "step": step}
    assert_loads(folder, {"model.w": torch.full((8,), float(step)), "optim.w.step": torch.tensor(float(step))})


# Processes that save together, over Gloo. The fork server imports torch once.


def context() -> ForkServerContext:
    forkserver = multiprocessing.get_context("forkserver")
    forkserver.set_forkserver_preload(["torch.distributed.checkpoint.state_dict_saver", "pipeline.checkpointing.dcp"])
    return forkserver


def join_gloo(store: Path, rank: int, size: int) -> dist.ProcessGroup:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(store), size), rank=rank, world_size=size, timeout=timedelta(seconds=30)
    )
    return dist.new_group(list(range(size)))


def disable_object_collectives() -> None:
    """Remove torch.distributed's pickle-based object collectives, so that any use of them fails."""
    names = [name for name in dir(dist) if "object" in name]
    assert {"all_gather_object", "broadcast_object_list"} <= set(names)
    for name in names:
        delattr(dist, name)


def save_a_stage(store: Path, directory: Path, rank: int, size: int, conn) -> None:
    group = join_gloo(store, rank, size)
    disable_object_collectives()
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            folder = dcp.save(directory, 7, tensors=state(size, rank), values={"rank": rank, "lr": 0.1}, group=group)
        conn.send(str(folder))
    except (UserError, PeerLost) as error:
        conn.send(f"{type(error).__name__}: {error}")
    dist.destroy_process_group()


def save_for_ever(store: Path, directory: Path, rank: int, size: int, conn) -> None:
    group = join_gloo(store, rank, size) if size > 1 else None
    for step in range(1, 10_000):
        tensors = {f"model.w{rank}": torch.full((20_000,), float(step))}
        dcp.save(directory, step, tensors=tensors, values={"update": step}, keep=2, group=group)
        if step == 1:
            conn.send("going")


def start(target, tmp_path: Path, directory: Path, size: int) -> list:
    """Start `size` ranks and return (process, connection) for each."""
    store = tmp_path / f"store{secrets.token_hex(8)}"
    ranks = []
    for rank in range(size):
        mine, theirs = multiprocessing.Pipe()
        process = context().Process(target=target, args=(store, directory, rank, size, theirs))
        process.start()
        ranks.append((process, mine))
    return ranks


def replies(ranks: list) -> list[str]:
    got = []
    for process, conn in ranks:
        assert conn.poll(60), "a rank says nothing"
        got.append(conn.recv())
        process.join(30)
        assert process.exitcode == 0
    return got


@thorough(except_cases=["2"])
@pytest.mark.integration
@pytest.mark.parametrize("writers", [4, 2])
def test_a_checkpoint_of_many_stages_is_read_by_two_and_by_one(tmp_path: Path, writers: int) -> None:
    folders = replies(start(save_a_stage, tmp_path, tmp_path / "c", writers))
    folder = dcp.latest(tmp_path / "c")
    assert folders == [str(folder)] * writers and folder.name == "step-00000007"
    for readers in (1, 2, 4):
        for stage in range(readers):
            assert_loads(folder, state(readers, stage))
    assert dcp.read_values(folder) == {"rank": 0, "lr": 0.1, "step": 7}
    assert len(list(folder.glob("*.distcp"))) == writers


def test_a_checkpoint_of_one_stage_is_read_by_four(tmp_path: Path) -> None:
    folder = dcp.save(tmp_path, 1, tensors=state(1, 0), values={})
    for stage in range(4):
        assert_loads(folder, state(4, stage))
    shapes = dcp.read_shapes(folder)
    assert shapes["model.block3.0.weight"] == (6, 6) and shapes["model.block0.1.num_batches_tracked"] == ()


def test_views_dtypes_and_memory_formats_round_trip(tmp_path: Path) -> None:
    flat = torch.arange(24.0)
    tensors = {
        "view": nn.Parameter(flat[4:16].view(3, 4)),
        "half": torch.arange(4).to(torch.bfloat16),
        "last": torch.randn(2, 3, 4, 4).to(memory_format=torch.channels_last),
        "bytes": torch.get_rng_state(),
        "empty": torch.empty(0),
    }
    folder = dcp.save(tmp_path, 1, tensors=tensors, values={})
    assert_loads(folder, {name: tensor.detach() for name, tensor in tensors.items()})
    target = nn.Parameter(torch.zeros(24)[12:].view(3, 4))
    dcp.load(folder, {"view": target})
    assert torch.equal(target, tensors["view"]) and target.requires_grad
    dcp.load(folder, {})
    assert (folder / "__0_0.distcp").stat().st_size < 50_000


def test_latest_points_to_the_newest_checkpoint_and_the_last_k_are_kept(tmp_path: Path) -> None:
    for step in (1, 2, 10, 100):
        save_one(tmp_path, step, keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["latest", "step-00000010", "step-00000100"]
    assert (tmp_path / "latest").read_text() == "step-00000100\n"
    assert_is_step(dcp.latest(tmp_path), 100)
    assert dcp.latest(tmp_path / "step-00000010") == tmp_path / "step-00000010"


def test_saving_a_step_again_uses_a_new_directory(tmp_path: Path) -> None:
    save_one(tmp_path, 5, keep=1)
    again = save_one(tmp_path, 5, keep=1)
    assert again.name == "step-00000005-2" and dcp.latest(tmp_path) == again
    save_one(tmp_path, 6, keep=1)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["latest", "step-00000006"]


def test_rotation_keeps_the_latest_checkpoint_after_going_back_to_an_older_step(tmp_path: Path) -> None:
    for step in (1, 2, 3):
        save_one(tmp_path, step)
    save_one(tmp_path, 2, keep=1)
    assert dcp.latest(tmp_path).name == "step-00000002-2"
    assert_is_step(dcp.latest(tmp_path), 2)


def test_missing_or_corrupt_latest_file_falls_back_to_the_directories(tmp_path: Path) -> None:
    save_one(tmp_path, 3)
    for damage in (None, b"", b"step-00000009", b"\xff\xfe", b"../elsewhere"):
        (tmp_path / "latest").unlink() if damage is None else (tmp_path / "latest").write_bytes(damage)
        assert dcp.latest(tmp_path).name == "step-00000003"


def test_unfinished_checkpoint_is_ignored_and_removed_by_the_next_save(tmp_path: Path) -> None:
    unfinished = tmp_path / ".step-00000009.tmp-0123456789abcdef"
    unfinished.mkdir()
    (unfinished / "__0_0.distcp").write_bytes(b"half")
    assert dcp.find_latest(tmp_path) is None
    save_one(tmp_path, 1)
    assert not unfinished.exists()


def has_unfinished_save(directory: Path) -> bool:
    """Return whether the newest step's folder is hidden; an older one is hidden while it is being removed."""
    names = [path.name for path in directory.glob("*step-*")]
    newest = max(names, key=lambda name: name.lstrip("."))
    return newest.startswith(".")


@thorough(except_cases=["2"])
@pytest.mark.integration
@pytest.mark.parametrize("size", [1, 2])
def test_kill_during_save_leaves_a_valid_checkpoint(tmp_path: Path, size: int) -> None:
    rng = random.Random(size)
    random_kills = 10 if size == 1 else 4
    for kill in range(random_kills + 20):
        is_aimed = kill >= random_kills  # the random ones may all fall between two saves
        directory = tmp_path / f"c{kill}"
        ranks = start(save_for_ever, tmp_path, directory, size)
        try:
            assert all(conn.poll(60) and conn.recv() == "going" for _, conn in ranks)
            sleep(rng.uniform(0, 0.1))
            deadline = monotonic() + 60
            while is_aimed and not has_unfinished_save(directory):
                assert monotonic() < deadline, "no save has begun"
                sleep(0.001)
        finally:
            for process, _ in ranks:
                os.kill(process.pid, signal.SIGKILL)
        for process, _ in ranks:
            process.join(30)
        was_interrupted = has_unfinished_save(directory)
        folder = dcp.latest(directory)
        step = dcp.read_values(folder)["update"]
        assert_loads(folder, {f"model.w{rank}": torch.full((20_000,), float(step)) for rank in range(size)})
        assert step >= 1 and folder.name == f"step-{step:08d}"
        save_one(directory, step + 1)
        assert_is_step(dcp.latest(directory), step + 1)
        if is_aimed and was_interrupted:
            return
    pytest.fail("no aimed kill came in the middle of a save")


def load_error(folder: Path, wanted: dict[str, Tensor]) -> str:
    with pytest.raises(UserError) as raised:
        dcp.load(folder, wanted)
    assert "\n" not in str(raised.value)
    return str(raised.value)


def test_missing_directory_or_checkpoint_is_reported(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"--resume .*/none: there is no such directory"):
        dcp.latest(tmp_path / "none")
    with pytest.raises(UserError, match="contains no complete checkpoint"):
        dcp.latest(tmp_path)
    assert dcp.find_latest(tmp_path / "none") is None
    assert "checkpoint.json cannot be read (No such file" in load_error(tmp_path, {"w": torch.zeros(1)})


def test_missing_tensor_or_shape_mismatch_is_reported(tmp_path: Path) -> None:
    folder = save_one(tmp_path, 1)
    assert "optim.w.exp_avg is missing" in load_error(folder, {"optim.w.exp_avg": torch.zeros(8)})
    wrong = load_error(folder, {"model.w": torch.zeros(2, 4)})
    assert "model.w has shape (8,), but this run needs (2, 4)" in wrong


@pytest.mark.parametrize("name", ["__0_0.distcp", ".metadata", "checkpoint.json"])
@pytest.mark.parametrize("damage", ["flipped", "truncated", "removed", "emptied"])
def test_corrupt_file_error_suggests_an_earlier_checkpoint(tmp_path: Path, name: str, damage: str) -> None:
    save_one(tmp_path, 1)
    folder = save_one(tmp_path, 2)
    path = folder / name
    content = path.read_bytes()
    changed = {
        "flipped": content[:20] + bytes([content[20] ^ 0xFF]) + content[21:],
        "truncated": content[:-10],
        "emptied": b"",
    }
    path.unlink() if damage == "removed" else path.write_bytes(changed[damage])
    wrong = load_error(folder, {"model.w": torch.zeros(8)})
    assert name in wrong and ("is damaged" in wrong or "cannot be read" in wrong)
    if name != "checkpoint.json" or damage != "removed":
        assert "--resume" in wrong and "step-00000001 instead" in wrong


def test_flipped_bit_in_a_weight_is_detected(tmp_path: Path) -> None:
    folder = save_one(tmp_path, 3)
    path = folder / "__0_0.distcp"
    content = bytearray(path.read_bytes())
    at = content.index(torch.full((8,), 3.0).numpy().tobytes())
    content[at] ^= 1
    path.write_bytes(content)
    assert "__0_0.distcp is damaged; there is no other checkpoint in that directory" in load_error(
        folder, {"model.w": torch.zeros(8)}
    )


def test_failed_save_gives_a_user_error_and_leaves_no_files(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match=r"checkpoint .*file/c, step 1: Not a directory"):
        save_one(tmp_path / "file" / "c", 1)
    with pytest.raises(UserError, match=r"step 1: .*not JSON serializable"):
        dcp.save(tmp_path / "c", 1, tensors={"w": torch.zeros(1)}, values={"x": object()})
    assert list((tmp_path / "c").iterdir()) == []


def save_on_a_host_of_its_own(store: Path, directory: Path, rank: int, size: int, conn) -> None:
    """Each rank sees its own folder under the same name, as two hosts without a shared file system do."""
    os.chdir(directory / str(rank))
    stat = os.stat
    listdir = os.listdir

    def stat_of_this_host(path, **options):
        if rank and ".tmp-" in os.path.basename(path):
            raise FileNotFoundError(path)
        return stat(path, **options)

    os.stat = stat_of_this_host
    os.listdir = lambda path: [name for name in listdir(path) if not rank or ".tmp-" not in name]
    save_a_stage(store, directory, rank, size, conn)


@pytest.mark.integration
def test_missing_shared_file_system_is_reported_on_all_ranks(tmp_path: Path) -> None:
    for rank in range(2):
        (tmp_path / "c" / str(rank)).mkdir(parents=True)
    for reply in replies(start(save_on_a_host_of_its_own, tmp_path, tmp_path / "c", 2)):
        assert reply.startswith("UserError: checkpoint") and "(stage 1) does not see the directory" in reply
        assert "put --checkpoint on a file system that all hosts share" in reply
    assert dcp.find_latest(tmp_path / "c") is None


def die_while_saving(store: Path, directory: Path, rank: int, size: int, conn) -> None:
    if rank == 1:
        join_gloo(store, rank, size)
        conn.send("dead")
        os._exit(0)
    save_a_stage(store, directory, rank, size, conn)


@pytest.mark.integration
def test_stage_dying_during_save_raises_peer_lost_and_publishes_nothing(tmp_path: Path) -> None:
    first, second = replies(start(die_while_saving, tmp_path, tmp_path / "c", 2))
    assert second == "dead" and first.startswith("PeerLost: checkpoint") and "another stage disconnected" in first
    assert dcp.find_latest(tmp_path / "c") is None


def test_an_export_loads_strict_into_the_whole_model_with_its_ties(tmp_path: Path) -> None:
    from safetensors.torch import load_file

    tensors = {name: t for name, t in state(1, 0).items() if name != "model.block3.0.weight"}
    folder = dcp.save(tmp_path / "c", 1, tensors=tensors, values={})
    ties = {"block3.0.weight": "block0.0.weight"}
    dcp.export(folder, tmp_path / "new" / "m.safetensors", ties=ties)
    loaded = load_file(tmp_path / "new" / "m.safetensors")
    whole = model()
    whole.load_state_dict(loaded, strict=True)
    assert all(torch.equal(loaded[name], tensor) for name, tensor in model().state_dict().items())
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["m.safetensors"]


def test_unwritable_export_path_gives_a_user_error(tmp_path: Path) -> None:
    folder = dcp.save(tmp_path / "c", 1, tensors={"model.w": torch.zeros(1)}, values={})
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match=r"--export .*m.safetensors: cannot be written"):
        dcp.export(folder, tmp_path / "file" / "m.safetensors")


def test_manifest_is_plain_json_with_step_values_and_files(tmp_path: Path) -> None:
    folder = save_one(tmp_path, 4)
    described = json.loads((folder / "checkpoint.json").read_text())
    assert described["step"] == 4 and described["values"] == {"update": 4}
    assert set(described["files"]) == {".metadata", "__0_0.distcp"}
