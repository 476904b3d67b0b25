"""Profiling before a run: the profile file, measurement of blocks and links, and memory estimates and checks."""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from pipeline.cluster.hardware.cpu_limits import host_memory, threads_per_worker
from pipeline.cluster.world import join_world
from pipeline.core.memory_footprint import BUCKETS, Footprint
from pipeline.errors import UserError
from pipeline.models.criterion import BertPretraining, Classification
from pipeline.models.memory_tracker import LiveBytes, peak_allocated_bytes
from pipeline.models.profile_file import (
    BlockCost,
    Conditions,
    DeviceCosts,
    LinkCost,
    Profile,
    SharedCores,
    profile_of,
    profile_values,
    read_profile_file,
    save_profile,
)
from pipeline.models.profiler import block_sizes, guessed_sizes, profile_blocks, tied_size
from pipeline.replicas.collectives import StaticCollectives
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.train.profiling import memory_check
from pipeline.train.profiling.link_costs import link_cost
from pipeline.train.profiling.measure import combine_measurements, device_costs, measure, rounds
from pipeline.train.profiling.memory_model import MemoryModel, Sizes
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.profiling.sync_memory import sync_footprint
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment, heturun
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import run_here, tiny_settings, tiny_task

CPU = Conditions("mlp", 2, "4", "cpu", "float32")
COSTS = (
    BlockCost("stem", 0.1, 0.2, 32, 80, 64, largest_bytes=64, update_s=0.05),
    BlockCost("head", 0.1, 0.1, 8, 20, 8),
)


def test_profile_with_several_devices_and_links_round_trips(tmp_path: Path) -> None:
    devices = [
        DeviceCosts(CPU, COSTS, "w0", 8 << 30, SharedCores(0.05, 1e9)),
        DeviceCosts(replace(CPU, device="a card"), COSTS[::-1], "w1"),
    ]
    profile = profile_of(devices, [LinkCost("w0", "w1", (1, 1000), (0.001, 0.002))])
    save_profile(tmp_path / "p.json", profile)
    assert read_profile_file(tmp_path / "p.json") == profile


def test_old_profile_loads_without_activation_sizes(tmp_path: Path) -> None:
    block = {"name": "b", "forward_s": 1.0, "backward_s": 2.0, "output_bytes": 4, "parameter_bytes": 8}
    conditions = {"model": "m", "batch": 1, "inputs": "4", "device": "cpu", "precision": "float32"}
    (tmp_path / "p.json").write_text(json.dumps({"conditions": conditions, "costs": [block]}))
    expected = Profile(Conditions("m", 1, "4", "cpu", "float32"), (BlockCost("b", 1.0, 2.0, 4, 8, None),))
    assert read_profile_file(tmp_path / "p.json") == expected


@pytest.mark.parametrize(
    "links",
    [3, [3], [{"from": "a", "to": "b", "bytes": [], "seconds": []}], [{"from": "a", "to": "b", "bytes": [1]}],
     [{"from": "a", "to": "b", "bytes": [2, 1], "seconds": [1, 1]}],
     [{"from": "a", "to": "b", "bytes": [1], "seconds": [0]}]],
)  # fmt: skip
def test_invalid_links_are_rejected(tmp_path: Path, links: object) -> None:
    save_profile(tmp_path / "p.json", Profile(CPU, COSTS))
    raw = json.loads((tmp_path / "p.json").read_text())
    (tmp_path / "p.json").write_text(json.dumps(raw | {"links": links}))
    with pytest.raises(UserError, match="is not a profile"):
        read_profile_file(tmp_path / "p.json")


@pytest.mark.parametrize(
    "cores",
    [3, {}, {"spread": 0.1}, {"spread": -0.1, "reduce_bytes_per_s": 1}, {"spread": 1e9, "reduce_bytes_per_s": 1},
     {"spread": 0.1, "reduce_bytes_per_s": 0}],
)  # fmt: skip
def test_invalid_cores_are_rejected(tmp_path: Path, cores: object) -> None:
    (tmp_path / "p.json").write_text(json.dumps(profile_values(Profile(CPU, COSTS)) | {"cores": cores}))
    with pytest.raises(UserError, match="is not a profile"):
        read_profile_file(tmp_path / "p.json")


@given(
    st.dictionaries(st.integers(1, 10**9), st.floats(1e-6, 10), min_size=1, max_size=6),
    st.integers(1, 10**10),
)
def test_link_time_interpolates_and_extrapolates_the_measurements(measured: dict[int, float], size: int) -> None:
    sizes = tuple(sorted(measured))
    link = LinkCost("a", "b", sizes, tuple(measured[each] for each in sizes))
    assert [link.time_s(each) for each in sizes] == pytest.approx(link.seconds)
    if size <= sizes[-1]:
        assert min(link.seconds) * 0.999 <= link.time_s(size) <= max(link.seconds) * 1.001
    else:
        assert link.time_s(size) / size == pytest.approx(link.seconds[-1] / sizes[-1])


# ---------------------------------------------------------------- measuring


def test_link_cost_recovers_one_way_latency_and_bandwidth() -> None:
    """A message of n bytes takes latency + n / bandwidth, regardless of the return path."""
    link = link_cost("w0", "w1", lambda size: 0.01 + size / 1e6 + 0.01 + 1 / 1e9, sizes=(1, 1000, 10**6, 10**7))
    assert link.sizes == (1, 1000, 10**6)  # larger sizes are skipped once a message takes this long
    assert link.seconds == pytest.approx([0.01, 0.011, 1.01], rel=1e-3)


def test_each_device_kind_is_measured_once_per_host_and_never_concurrently_on_a_host() -> None:
    places = [("w0", "cpu"), ("w1", "card"), ("w0", "card"), ("w0", "cpu"), ("w1", "cpu"), ("w1", "card")]
    assert rounds(places) == [[0, 1], [2, 4]]


def one_pass(*seconds: float) -> DeviceCosts:
    return DeviceCosts(CPU, tuple(BlockCost("", each, 2 * each, 0, 0) for each in seconds), "w0")


def test_delay_on_one_core_is_spread_over_all_blocks() -> None:
    """Medians of the first worker alone overestimate throughput on a shared machine by about a fifth."""
    found = combine_measurements([[one_pass(1, 1)], [one_pass(1, 4)], [one_pass(1, 1)]], reduce_bytes_per_s=1e9)
    assert found.costs == one_pass(1.5, 1.5).costs
    assert combine_measurements([[one_pass(5, 5)]], reduce_bytes_per_s=None) == one_pass(5, 5)


@pytest.mark.parametrize(
    ("first", "second", "spread"),
    [
        ([(9, 9), (11, 11)], [(11, 11), (9, 9)], 0.1 * 2**0.5),
        ([(9, 9), (11, 11)], [(9, 9), (11, 11), (50, 50)], 0.0),  # both at once; a pass that only one made
        ([(0.001, 10)], [(0.003, 10)], 0.01),  # next to no time in a block that differs threefold
        ([(0, 0)], [(0, 0)], 0.0),
    ],
)
def test_core_spread_counts_only_delays_that_differ_between_cores(first: Any, second: Any, spread: float) -> None:
    found = combine_measurements(
        [[one_pass(*each) for each in passes] for passes in (first, second)], reduce_bytes_per_s=1e9
    )
    assert found.cores is not None and found.cores.spread == pytest.approx(spread, abs=1e-4)


def test_last_block_cost_includes_the_loss(tmp_path: Path) -> None:
    """With a vocabulary of 30,000 words the loss takes a third as long as the head itself."""

    class SlowLoss(Classification):
        def __call__(self, *given: Any) -> Any:
            time.sleep(0.02)
            return super().__call__(*given)

    settings = tiny_settings(tmp_path, measure=str(tmp_path / "p.json"))
    alone = StaticCollectives(join_world(None, timeout_s=60, directory=ROOT))
    measure(settings, replace(tiny_task(), criterion=SlowLoss()), alone)
    assert read_profile_file(tmp_path / "p.json").costs[-1].forward_s > 0.02


@pytest.mark.parametrize("optimizer", ["sgd", "adamw", "lars", "lamb", "lbsgd", "adagrad", "signum"])
def test_profile_times_the_configured_optimizer(tmp_path: Path, optimizer: str) -> None:
    found = device_costs(tiny_settings(tmp_path, optimizer=optimizer), tiny_task(), torch.device("cpu"), "w0")
    assert all(cost.update_s > 0 for cost in found.costs)


def test_server_side_updates_cost_the_worker_no_time(tmp_path: Path) -> None:
    found = device_costs(tiny_settings(tmp_path, sync="dist_async"), tiny_task(), torch.device("cpu"), "w0")
    assert not any(cost.update_s for cost in found.costs)


def test_peak_allocated_bytes_includes_kernel_workspace() -> None:
    x = torch.rand(250_000)
    with LiveBytes(x) as live:
        x.median()
    assert live.most == 4
    assert peak_allocated_bytes(lambda: (x.median(), x.median()), x.device) == pytest.approx(x.nbytes, rel=0.01)


def test_peak_allocated_bytes_skips_the_profiler_outside_the_main_thread() -> None:
    """Outside the main thread, torch's profiler prints "External init callback must run in same thread"."""
    x = torch.rand(1000)
    with ThreadPoolExecutor(1) as worker:
        assert worker.submit(peak_allocated_bytes, x.median, x.device).result() == 0


@pytest.mark.integration
@thorough
def test_heturun_profile_writes_a_valid_profile_without_training(tmp_path: Path) -> None:
    job = ["--dataset", "digits", "--placement", "2x1", "--microbatches", "4", "--batch-size", "8"]
    train = [sys.executable, str(ROOT / "train_resnet.py"), *job]
    done = heturun("profile", "--out", "p.json", "--", *train, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    profile = read_profile_file(tmp_path / "p.json")
    assert profile.conditions.batch == 2 and len(profile.all_devices) == 1 and profile.links == ()
    assert all(cost.forward_s > 0 and cost.activation_bytes for cost in profile.costs)
    assert (profile.cores is not None) == ("concurrent workers" in done.stdout) == (threads_per_worker(1) > 1)
    assert [path.name for path in tmp_path.iterdir()] == ["p.json"]  # nothing was trained


@thorough
@pytest.mark.integration
def test_heturun_profile_rejects_the_thread_launcher(tmp_path: Path) -> None:
    """Otherwise the single process waits for the other workers until it times out."""
    train = [sys.executable, str(ROOT / "train_resnet.py"), "--dataset", "digits", "--placement", "1x2"]
    done = heturun("profile", "-w", "2", "--launcher", "threads", "--out", "p.json", "--", *train, cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 2 and "use --launcher local" in output and "Traceback" not in output


def test_dry_run_prints_the_memory_estimate_and_trains_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run_here(tmp_path, dry_run=True)
    output = capsys.readouterr().out
    assert "estimated from tensor shapes" in output and "activations" in output and list(tmp_path.iterdir()) == []


def test_run_that_exceeds_local_memory_is_rejected_but_remote_hosts_are_not_judged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The weights alone would fit, but the profile also records activation sizes."""
    file = tmp_path / "p.json"
    run_here(tmp_path, measure=str(file))
    measured = read_profile_file(file)
    assert measured.memory_bytes == host_memory()
    save_profile(file, replace(measured, costs=tuple(replace(c, activation_bytes=1 << 50) for c in measured.costs)))
    for dry_run in (True, False):
        with pytest.raises(UserError, match="TiB of memory, but"):
            run_here(tmp_path, profile=str(file), dry_run=dry_run)
    monkeypatch.setenv("HETURUN_ELSEWHERE", "1")
    run_here(tmp_path, profile=str(file), dry_run=True)
    assert "this dry run cannot check whether" in capsys.readouterr().out


def run_with_memory(folder: Path, monkeypatch: pytest.MonkeyPatch, nbytes: int, **values: Any) -> None:
    """Run one update (8 kB of weights, 2.6 MB by the shape estimate) on a host with `nbytes` of memory."""
    monkeypatch.setattr("pipeline.train.profiling.memory_check.host_memory", lambda: nbytes)
    monkeypatch.setattr("pipeline.train.profiling.memory_model.host_memory", lambda: nbytes)
    monkeypatch.setattr(memory_check, "give_back_freed_memory", lambda: True)  # which would slow all later tests
    run_here(folder, task={"train_size": 4096}, **{"batch_size": 4096, "microbatches": 1, "epochs": 1} | values)


def test_a_run_whose_activations_do_not_fit_is_refused_without_a_profile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="MiB of memory, but"):
        run_with_memory(tmp_path, monkeypatch, 2_000_000)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("nbytes", "values"), [(2_400_000, {}), (2_000_000, {"microbatches": 4})])
def test_run_that_may_fit_is_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nbytes: int, values: dict[str, int]
) -> None:
    """The run fits within the error margin of the shape estimate, or thanks to micro-batching."""
    run_with_memory(tmp_path, monkeypatch, nbytes, **values)
    assert (tmp_path / "out" / "summary.json").exists()


@pytest.mark.parametrize(("nbytes", "scarce"), [(3_000_000, True), (6_000_000, False)])
def test_run_with_scarce_memory_reports_that_it_returns_freed_memory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, nbytes: int, scarce: bool
) -> None:
    """Heap fragmentation is significant: a ResNet-50 estimated at 779 MB can take 1,186 MB."""
    run_with_memory(tmp_path, monkeypatch, nbytes)
    assert ("return freed memory to the system" in capsys.readouterr().out) == scarce


@pytest.mark.parametrize(
    ("sync", "topology", "more"),
    [("parallel_choco", "torus", 2), ("motef", "complete", 2 * 13), ("d_psgd", "complete", 0), ("sgp", "social", 0)],
)
def test_sync_memory_grows_with_the_number_of_neighbours(tmp_path: Path, sync: str, topology: str, more: int) -> None:
    """Except if all replicas compute one global mean, or the topology is undefined for 16 replicas."""
    ring, other = (
        sync_footprint(tiny_settings(tmp_path, sync=sync, topology=name), 16, moments=1) for name in ("ring", topology)
    )
    assert other.kept - ring.kept == pytest.approx(more)


def test_compiled_run_over_the_memory_estimate_only_warns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pipeline.train.run.FitLoop", lambda *given: sys.exit("it begins"))  # compiling takes long
    with pytest.raises(SystemExit, match="it begins"):
        run_with_memory(tmp_path, monkeypatch, 2_000_000, compile=True)
    assert "memory may run out" in capsys.readouterr().out


def test_synchroniser_state_is_counted_only_with_several_replicas(tmp_path: Path) -> None:
    """MoTEF keeps six vectors as large as the weights."""
    task = tiny_task()
    costs = [BLOCK] * len(task.model.blocks)

    def copies(pipelines: int) -> float:
        world: Any = SimpleNamespace(
            device=torch.device("cpu"), places=[], size=pipelines, num_pipelines=pipelines, num_stages=1
        )
        settings = tiny_settings(tmp_path, sync="motef")
        sizes = Sizes(costs, ())
        (memory,) = MemoryModel(task, world).estimate(settings, PipelineSpec(stages=1), [len(costs)], sizes)
        return memory.communication / memory.weights

    assert copies(1) == 0 and copies(2) >= 6 + 3


def test_gpu_too_small_only_for_communication_buffers_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_check, "device_memory", lambda device: 1000)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "V100")
    world: Any = SimpleNamespace(rank=0, stage=0, device=torch.device("cuda"), host="w0")
    needed = WorkerMemory(weights=200, versions=0, optimiser=200, gradients=200, activations=300, communication=1000)
    with logged_lines() as output:
        memory_check.check_fits([needed], world)
        assert len(output) == 1 and output[0].startswith("memory may run out")
        with pytest.raises(UserError, match="V100 of w0 has 1000 B"):
            memory_check.check_fits([replace(needed, activations=500)], world)


def test_small_run_skips_the_shape_based_estimate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "pipeline.train.profiling.memory_model.block_sizes", lambda *given, **more: pytest.fail("it waits")
    )
    run_with_memory(tmp_path, monkeypatch, 100_000_000)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("resnet20", {"num_classes": 10, "stem": "cifar", "image_size": 32}),
        ("bert", {"config": '{"num_hidden_layers": 2, "vocab_size": 200}', "seq_length": 512}),
    ],
)
def test_guessed_activation_sizes_exceed_the_shape_estimate_by_less_than_tenfold(
    name: str, options: dict[str, Any]
) -> None:
    model = make_model(name, **options)
    guessed, estimated = (
        sum(cost.activation_bytes or 0 for cost in sizes(model, batch=4) or ())
        for sizes in (guessed_sizes, block_sizes)
    )
    assert estimated < guessed < 10 * estimated


def test_profile_cache_reads_the_file_once_as_soon_as_it_exists(tmp_path: Path) -> None:
    file = tmp_path / "p.json"
    profile = ProfileCache(tiny_settings(tmp_path, profile=str(file)), tiny_task(), torch.device("cpu"))
    assert profile.costs() is None
    run_here(tmp_path, measure=str(file))
    costs = profile.costs()
    file.write_text("no profile")
    assert costs and profile.costs() is costs


@pytest.mark.integration
@thorough
def test_heturun_dry_run_prints_the_scripts_memory_estimate(tmp_path: Path) -> None:
    train = [sys.executable, str(ROOT / "train_resnet.py"), "--dataset", "digits", "--placement", "2x1"]
    looked = heturun("-w", "2", "--dry-run", *train, "--partition", "4,4", cwd=tmp_path)
    assert looked.returncode == 0 and "estimated from tensor shapes" in looked.stdout, looked.stdout + looked.stderr


# ---------------------------------------------------------------- memory


BLOCK = BlockCost("b", 1.0, 2.0, output_bytes=10, parameter_bytes=1000, activation_bytes=30, workspace_bytes=1000)


def memories(schedule: str, stages: int, block: BlockCost = BLOCK, **known: Any) -> list[WorkerMemory]:
    """Estimate the memory of every worker of a pipeline with two blocks per stage."""
    shape = PipelineSpec(stages=stages, **known)
    costs = [block] * 2 * stages
    counts = [2] * stages
    workers = range(shape.workers)
    return [estimate_memory(costs, counts, SCHEDULES[schedule], shape, worker, input_bytes=10) for worker in workers]


def test_only_pipedream_stashes_weights_and_earlier_stages_stash_more() -> None:
    assert [each.versions for each in memories("pipedream", 4)] == [6000, 4000, 2000, 0]
    assert [each.versions for each in memories("1f1b", 4, microbatches=8)] == [0] * 4


def test_gpipe_keeps_all_micro_batches_and_1f1b_one_per_remaining_stage() -> None:
    one = 10 + 2 * 30  # the inputs, and two blocks
    for name, in_flight in (("gpipe", [8] * 4), ("1f1b", [4, 3, 2, 1])):
        found = memories(name, 4, replace(BLOCK, parameter_bytes=0, workspace_bytes=0), microbatches=8)
        assert [each.activations // one for each in found] == in_flight


@pytest.mark.parametrize(("activations", "copies"), [(100_000, 3), (30, 9)])
def test_sync_point_buffers_and_activations_are_not_counted_together(activations: int, copies: int) -> None:
    block = replace(BLOCK, activation_bytes=activations)
    found = estimate_memory([block], [1], SCHEDULES["gpipe"], PipelineSpec(stages=1), 0, footprint=Footprint(3, 4, 9))
    assert found.communication == copies * found.weights and bool(found.activations) == (copies == 3)


@pytest.mark.parametrize("activations", [100_000, 30])
def test_buckets_count_as_the_gradients_at_every_moment(activations: int) -> None:
    blocks = [replace(BLOCK, activation_bytes=activations)] * 4
    spec = PipelineSpec(stages=1)
    found = estimate_memory(blocks, [4], SCHEDULES["gpipe"], spec, 0, footprint=BUCKETS)
    assert found.gradients == found.weights and not found.communication


def test_tied_parameter_has_one_optimizer_state_and_buffers_on_both_workers() -> None:
    """Counting it twice overestimates BERT on one stage by a quarter."""
    config = '{"hidden_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1, "vocab_size": 200}'
    model = make_model("bert", config=config)
    costs = guessed_sizes(model, batch=1)
    embeddings = 200 * 8 * 4
    assert costs[0].largest_bytes >= embeddings, "a guess, too, knows what a summed gradient takes"
    weights = sum(cost.parameter_bytes for cost in costs) - embeddings
    estimated = partial(estimate_memory, costs, schedule=SCHEDULES["gpipe"], moments=2, tied=tied_size(model))
    alone = estimated([3], spec=PipelineSpec(stages=1), worker=0)
    assert (alone.weights, alone.optimiser, alone.communication) == (weights, 2 * weights, 0)
    owner, borrower = (estimated([2, 1], spec=PipelineSpec(stages=2), worker=worker) for worker in (0, 1))
    assert owner.weights + borrower.weights == weights + embeddings
    assert owner.optimiser + borrower.optimiser == alone.optimiser
    assert owner.communication == borrower.communication == embeddings


@pytest.mark.parametrize(("microbatches", "more"), [(1, 0), (2, 700)])
def test_gradient_accumulation_needs_a_temporary_for_the_largest_parameter(microbatches: int, more: int) -> None:
    blocks = (replace(BLOCK, largest_bytes=largest) for largest in (0, 700))
    small, large = (memories("1f1b", 1, block, microbatches=microbatches)[0].total for block in blocks)
    assert large - small == more


def test_memory_follows_the_blocks_of_an_uneven_partition() -> None:
    shape = PipelineSpec(stages=2, microbatches=2)
    small, large = (estimate_memory([BLOCK] * 8, [1, 7], SCHEDULES["gpipe"], shape, worker) for worker in (0, 1))
    assert (small.weights, large.weights) == (1000, 7000) and large.total > 6 * small.total


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "pipedream", "interleaved"])
def test_recomputation_needs_less_memory_for_activations_on_every_stage(schedule: str) -> None:
    per_worker = 2 if schedule == "interleaved" else 1
    shape = PipelineSpec(stages=4, stages_per_worker=per_worker, microbatches=1 if schedule == "pipedream" else 4)
    for worker in range(shape.workers):
        plain, again = (
            estimate_memory(
                [replace(BLOCK, parameter_bytes=0)] * 12,
                [3] * 4,
                SCHEDULES[schedule],
                shape,
                worker,
                recompute=recompute,
            )
            for recompute in (False, True)
        )
        assert again.activations < plain.activations


WIDE = {"inputs": 2048, "width": 2048, "depth": 8, "num_classes": 8}
MANY = {"model": "mlp", "options": {**WIDE, "inputs": 64, "width": 64}, "batch": 100_000, "counts": [3, 5]}
HEAVY = {"model": "mlp", "options": WIDE, "batch": 8, "counts": [3, 3, 2]}
IMAGE_OPTIONS = {"num_classes": 10, "stem": "cifar", "image_size": 32}


@pytest.mark.integration
@thorough
@pytest.mark.parametrize(
    "job",
    [
        {**MANY, "schedule": "1f1b", "microbatches": 3, "worker": 0},
        {**MANY, "schedule": "gpipe", "microbatches": 3, "worker": 1},
        {**HEAVY, "schedule": "pipedream", "microbatches": 1, "worker": 0},
        {"model": "resnet18", "options": IMAGE_OPTIONS, "batch": 32, "counts": [3, 7], "schedule": "gpipe",
         "microbatches": 2, "worker": 1},
    ],
)  # fmt: skip
def test_memory_estimate_is_within_five_percent_of_the_measured_peak(job: dict[str, Any]) -> None:
    """In-flight messages are not counted, because the neighbouring stages are faked."""
    memory = {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "65536"}  # return freed memory to the OS
    command = [sys.executable, str(ROOT / "tests/helpers/scripts/peak_memory.py"), json.dumps(job)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, env=clean_environment(**memory))
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["told"] == pytest.approx(found["needed"], rel=0.05), found


@thorough(except_cases=["bert-*"])
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("resnet18", {"num_classes": 4, "stem": "cifar", "image_size": 16}),
        ("bert", {"config": '{"hidden_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1, "vocab_size": 20}'}),
    ],
)
def test_shape_based_sizes_match_profiled_sizes(name: str, options: dict[str, Any]) -> None:
    model = make_model(name, **options)
    criterion = BertPretraining() if name == "bert" else Classification()
    labels = torch.tensor([1, 0])
    targets = (torch.full((2, 128), 3), labels) if name == "bert" else (labels,)

    def loss(outputs: tuple[torch.Tensor, ...]) -> torch.Tensor:
        return criterion(outputs, targets, criterion.count(targets))[0]

    profiled = partial(profile_blocks, model, batch=2, device="cpu", clock=lambda: 0.0, repeats=1, warmup=0)
    assert block_sizes(model, batch=2) == [replace(cost, forward_s=0.0, backward_s=0.0) for cost in profiled()]
    estimated = block_sizes(model, batch=2, loss=loss)
    measured = profiled(loss=loss)
    assert estimated is not None and estimated[-1].activation_bytes == measured[-1].activation_bytes
    assert estimated[-1].workspace_bytes == pytest.approx(measured[-1].workspace_bytes, rel=0.1)
