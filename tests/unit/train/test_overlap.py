"""Partial reduce overlaps its rounds unless something needs them to block; a job, `simulate` and `plan` agree."""

import json
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_post_hook

from pipeline.analysis.plan import build_problem
from pipeline.analysis.simulate import predict, settings_of
from pipeline.cli import parse_resnet
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData, save_profile
from pipeline.placement import AvailableDevice, grid
from pipeline.settings import Settings
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.sync import make_synchroniser
from pipeline.train.attempts.differences import options_difference
from pipeline.train.choices.overlap import decide_extrapolation, predicted_rounds
from pipeline.train.profiling import memory_model
from tests.conftest import ROOT, thorough
from tests.helpers.threaded_jobs import train_here

BLOCKED = Settings(preduce=True).to_values()
OVERLAPPED = Settings(preduce=True, overlap_sync=True).to_values()
FIT_SCRIPT = "import heturun\nheturun.{call}(model, rows, preduce=True, batch_size=4{more})\n"


@pytest.fixture(autouse=True)
def outside_the_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("on.yml").write_text("overlap-sync: true\n")
    Path("off.yml").write_text("overlap-sync: false\n")


def timing(settings):
    decided, _ = predicted_rounds(settings)
    assert isinstance(decided.to_values()["overlap_sync"], bool)
    return make_synchroniser(decided).timing


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--preduce", "background"),
        ("--sync preduce --sync-momentum average --compressor int8", "background"),
        ("--preduce --no-overlap-sync", "blocking"),
        ("--preduce --preset off.yml", "blocking"),
        ("--preduce --preset off.yml --overlap-sync", "background"),
        ("--preduce --preset on.yml --no-overlap-sync", "blocking"),
        ("--preduce --wait reference", "blocking"),
        ("--preduce --wait reference --overlap-sync", "background"),
        ("--preduce --sync-momentum reset", "blocking"),
        ("--preduce --sync-momentum quasi-global", "blocking"),
        ("--preduce --sync-momentum quasi-global --preset on.yml", "blocking"),
        ("--preduce --replica-transport nccl", "blocking"),
        (f"--sync {ROOT}/examples/own.py:HalfWay", "blocking"),
        ("--pipeline hetpipe", "blocking"),
        ("--adpsgd --no-overlap-sync", "background"),
    ],
)
def test_rounds_overlap_by_default_only_under_partial_reduce(flags, expected):
    assert timing(parse_resnet(flags.split())) == expected


def test_settings_that_a_program_builds_itself_keep_their_meaning():
    assert timing(Settings(preduce=True)) == "blocking"
    assert timing(Settings(preduce=True, overlap_sync=True)) == "background"


@pytest.mark.parametrize(
    ("call", "more", "flags", "expected"),
    [
        ("fit", "", [], "background"),
        ("fit", ", overlap_sync=False", ["--no-overlap-sync"], "blocking"),
        ("Pipeline", "", [], "blocking"),
        ("Pipeline", "", ["--overlap-sync"], "background"),
    ],
)
def test_a_loop_of_the_users_own_blocks_unless_it_asks_otherwise(call, more, flags, expected):
    Path("my.py").write_text(FIT_SCRIPT.format(call=call, more=more))
    assert timing(settings_of("my.py", ["--preduce", *flags])) == expected


@pytest.mark.parametrize(
    ("flags", "stored", "blocks"),
    [
        ("", BLOCKED, True),
        ("--preset on.yml", BLOCKED, True),
        ("--overlap-sync", BLOCKED, False),
        ("", OVERLAPPED, False),
        ("--no-overlap-sync", OVERLAPPED, True),
        ("", Settings().to_values(), False),
    ],
)
def test_a_resumed_run_that_blocked_blocks_unless_the_flag_is_typed(flags, stored, blocks):
    assert bool(decide_extrapolation(parse_resnet(["--preduce", *flags.split()]), stored).why_block) == blocks


@pytest.mark.parametrize(
    ("flags", "stored", "blocks"),
    [("", {}, True), ("", OVERLAPPED, True), ("--overlap-sync", {}, False), ("--preset on.yml", {}, False)],
)
def test_a_hook_after_the_step_blocks_unless_overlap_is_requested(flags, stored, blocks):
    decided = decide_extrapolation(parse_resnet(["--preduce", *flags.split()]), stored, has_post_hook=True)
    assert ("hook" in decided.why_block, decided.may_advise_overlap) == (blocks, False)


class OwnOptimizer(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})


@pytest.mark.parametrize(
    ("build", "flags", "blocks"),
    [
        (partial(torch.optim.RMSprop, centered=True), "--sync-momentum average", True),
        (partial(torch.optim.RMSprop, centered=True), "--sync-momentum average --preset on.yml", True),
        (partial(torch.optim.RMSprop, centered=True), "--sync-momentum average --overlap-sync", False),
        (partial(torch.optim.RMSprop, centered=True), "", False),
        (OwnOptimizer, "--sync-momentum average", True),
        (torch.optim.RMSprop, "--sync-momentum average", False),
        (torch.optim.AdamW, "--sync-momentum average", False),
    ],
)
def test_averaged_state_that_a_late_correction_could_spoil_blocks_unless_overlap_is_typed(build, flags, blocks):
    settings = parse_resnet(["--preduce", *flags.split()])
    decided = decide_extrapolation(settings, {}, optimizer=build([torch.zeros(2, requires_grad=True)]))
    assert bool(decided.why_block) == blocks
    assert not (blocks and decided.may_advise_overlap)


@pytest.mark.parametrize(("sync", "differs"), [("preduce", False), ("hetpipe", True)])
def test_the_flag_may_be_typed_for_a_stopped_job_of_partial_reduce(sync, differs):
    job, own = ({"options": {"--sync": sync, "--overlap-sync": value}} for value in (False, True))
    assert (options_difference(job, own) is not None) == differs


def trained(folder, **values):
    """Train two replicas as if `values` and --preduce were typed; return the stored value of --overlap-sync."""
    values = {"preduce": True, "epochs": 1, "no_plots": True, **values}
    train_here(folder, pipelines=2, task={"train_size": 32}, typed=tuple(values), **values)
    records = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [record["overlap_sync"] for record in records if record["event"] == "settings"][-1]


@thorough
def test_a_job_says_how_its_rounds_run_and_keeps_blocking_when_it_resumes(tmp_path, capsys):
    assert trained(tmp_path / "new") is True
    assert capsys.readouterr().out.count("partial reduce: averaging rounds overlap training") == 1
    saved = {"checkpoint": str(tmp_path / "saved"), "resume": ""}
    assert trained(tmp_path, overlap_sync=False, **saved) is False
    assert trained(tmp_path, epochs=2, **saved) is False
    assert "waits for its averaging round, as in the resumed run" in capsys.readouterr().out
    assert timing(parse_resnet(["--preduce", "--resume", saved["checkpoint"]])) == "blocking"
    assert trained(tmp_path, epochs=3, overlap_sync=True, **saved) is True


@thorough
def test_a_job_blocks_if_its_memory_is_short(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(memory_model, "host_memory", lambda: 1000)
    assert trained(tmp_path / "short") is False
    assert "overlapped rounds would not fit in memory" in capsys.readouterr().out
    assert trained(tmp_path / "typed", overlap_sync=True) is True


PLUGIN = """
import torch

def hooked(parameters, lr):
    optimizer = torch.optim.SGD(parameters, lr)
    optimizer.register_step_{when}_hook(lambda *_: None)
    return optimizer
"""


@pytest.mark.parametrize(("when", "overlaps"), [("post", False), ("pre", True)])
def test_a_job_finds_the_hook_of_a_plugin_and_says_so(tmp_path, capsys, when, overlaps):
    Path(f"{when}.py").write_text(PLUGIN.format(when=when))
    assert trained(tmp_path, optimizer=f"{tmp_path}/{when}.py:hooked") is overlaps
    assert ("its averaging round, since the optimiser has a post-step hook" in capsys.readouterr().out) is not overlaps


PROFILE = Profile(
    Conditions("mlp", 4, "8", "cpu", "float32"),
    (BlockCost("all", 0.1, 0.2, 1000, 10**9, 1000, 0),),
    data=ProfiledData(("float32",), tied=(), batch_size=4),
)


def simulated(flags, memory_gb=None):
    """Return the prediction for two replicas of 1 GB of weights."""
    Path("my.py").write_text(FIT_SCRIPT.format(call="fit", more=""))
    save_profile(Path("p.json"), PROFILE)
    settings = settings_of("my.py", f"--preduce --pipeline dp --batch-size 4 --max-steps 4 {flags}".split())
    layout = grid(1, 2)
    offers = [AvailableDevice(worker.device, memory_gb=memory_gb) for worker in layout.workers()]
    return predict(settings, layout, profile=Path("p.json"), offers=offers)


def test_simulate_blocks_where_only_blocking_rounds_fit(capsys):
    overlapped = simulated("")
    blocking = simulated("--no-overlap-sync")
    assert overlapped.seconds < blocking.seconds
    needed = [prediction.workers[0].memory_bytes for prediction in (blocking, overlapped)]
    assert needed[0] < needed[1]
    assert simulated("", memory_gb=sum(needed) / 2 / 1e9) == blocking
    assert "would not fit in memory" in capsys.readouterr().err
    assert simulated("", memory_gb=2 * needed[1] / 1e9) == overlapped


def test_plan_counts_on_overlapped_rounds_and_takes_the_layouts_in_which_blocking_ones_fit():
    def strategy(*flags):
        Path("my.py").write_text(FIT_SCRIPT.format(call="fit", more=""))
        argv = ["--preduce", "--pipeline", "dp", "--batch-size", "4", *flags]
        offers = [AvailableDevice(worker.device) for worker in grid(1, 2).workers()]
        links = lambda source, to: LinkSpeed(1e-4, 1e9)  # noqa: E731
        return build_problem(settings_of("my.py", argv), argv, offers, [PROFILE], speed_between=links).strategies[0]

    default = strategy()
    blocking = strategy("--no-overlap-sync")
    typed = strategy("--overlap-sync")
    assert default.in_background and typed.in_background and not blocking.in_background
    assert default.footprint == blocking.footprint != typed.footprint


def test_no_late_correction_undoes_the_clamp_of_a_global_hook(tmp_path):
    limit = 1e-3
    worker = threading.local()
    largest = []

    def clamp(optimizer, *_):
        worker.has_stepped = True
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                parameter.data.clamp_(-limit, limit)
        time.sleep(0.005)  # lets a round finish

    def watch(module, inputs):
        if hasattr(worker, "has_stepped"):
            largest.extend(float(parameter.detach().abs().max()) for parameter in module.parameters(recurse=False))

    job = {"sync": "preduce", "overlap_sync": True, "batch_size": 1, "epochs": 1, "heartbeat_timeout": 60}
    with register_optimizer_step_post_hook(clamp), register_module_forward_pre_hook(watch):
        train_here(tmp_path, pipelines=2, task={"train_size": 60, "val_size": 2}, out=str(tmp_path), **job)
    assert max(largest) == pytest.approx(limit, rel=1e-3)
    ranks = json.loads((tmp_path / "summary.json").read_text())["ranks"]
    assert all(rank["mixing"]["updates_per_round"] < 10 for rank in ranks)
