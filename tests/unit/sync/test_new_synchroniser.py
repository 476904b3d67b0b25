"""A new synchroniser is one file and one registry entry, and is then planned, launched and checked as it declares."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from heturun.__main__ import main
from heturun.launch.cluster_config import this_machine
from heturun.launch.process_plan import plan_job
from pipeline.analysis.plan import build_problem, propose
from pipeline.analysis.simulate import settings_of
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.models.profile_file import BlockCost, Conditions, Profile
from pipeline.placement import AvailableDevice, grid, of_depths, rcpu
from pipeline.planning.search import search
from pipeline.settings import Settings
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.stepped.options import check_loop_options
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import average, unless_broken
from pipeline.sync.config import selecting_option
from pipeline.sync.protocol import BaseSynchroniser, is_asynchronous
from pipeline.sync.registry import SYNCHRONISERS, SynchroniserEntry
from pipeline.train.checks.unequal import check_unequal
from pipeline.train.choices.layout_costs import strategy_of
from tests.conftest import ROOT, thorough
from tests.helpers.threaded_jobs import train_here
from tests.unit.simulation.test_prediction import predicted
from tests.unit.train.test_replanning import relaunched

EMULATED = "--emulate 10,20 --batch-size 8 --momentum 0 --pipeline dp"
FAST_AND_SLOW = [AvailableDevice(rcpu("w0", 0), speed=1.0), AvailableDevice(rcpu("w0", 1), speed=0.25)]


class HalfWay(BaseSynchroniser):
    """Moves halfway to the mean of the replicas that are ready, in the background."""

    timing = "background"

    def __init__(self, settings):
        pass

    def mix(self, x, step, group, *, learning_rate=1.0):
        mean = yield from unless_broken(average(group, x), x)
        return (x + mean) / 2


@pytest.fixture(autouse=True)
def declare(monkeypatch):
    """Register `half_way`, and return a function that declares further properties of it."""
    entry = SynchroniserEntry(entry_point=f"{__name__}:HalfWay", help="a toy", asynchronous=True)

    def register(**properties):
        monkeypatch.setitem(SYNCHRONISERS, "half_way", replace(entry, **properties))

    register()
    return register


@pytest.mark.parametrize("name", [*SYNCHRONISERS, "half_way"])
def test_an_entry_agrees_with_its_class(name):
    entry = SYNCHRONISERS[name]
    sync = make_synchroniser(settings_of("train_resnet.py", ["--sync", name, *entry.recommended_flags]))
    assert entry.asynchronous == is_asynchronous(sync)
    assert entry.servers == sync.uses_servers
    assert entry.gossips == sync.gossips
    assert all(hasattr(Settings, field) for field in entry.options)
    if entry.weighted:
        assert sync.equal_batches
    if entry.replans:
        assert entry.asynchronous or entry.weighted


@pytest.mark.parametrize(
    ("sync", "batches_per_s"),
    [("half_way", 1.25), ("mine.py:Mixes", 1.25), ("mine.py:Combines", 1.0), ("d_psgd", 1.0)],
)
def test_the_planner_adds_up_the_speeds_of_asynchronous_replicas(sync, batches_per_s, tmp_path, monkeypatch):
    """A synchronous job is faster without the slow device."""
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text("class Mixes:\n    def mix(self): ...\nclass Combines:\n    def combine(self): ...\n")
    argv = f"{EMULATED} --emulate-blocks 1 --sync {sync}".split()
    profile = Profile(Conditions("emulated", 8, "2", "cpu", "float32"), (BlockCost("b0", 0.5, 0.5, 0, 0),))
    settings = settings_of(ROOT / "train_resnet.py", argv)
    problem = build_problem(settings, argv, FAST_AND_SLOW, [profile], speed_between=lambda *hosts: LinkSpeed(0.0, 1e9))
    assert search(problem)[0].batches_per_s == pytest.approx(batches_per_s)


def test_plan_keeps_the_slow_device(tmp_path):
    argv = f"{EMULATED} --emulate-blocks 1 --sync half_way".split()
    report, options = propose(ROOT / "train_resnet.py", argv, FAST_AND_SLOW, profiles=[], out=tmp_path / "plan.py")
    assert "1 x 2" in report.splitlines()[1]
    strategy = strategy_of(settings_of("train_resnet.py", options))
    assert (strategy.synchroniser, strategy.shared, strategy.overlap) == ("half_way", False, 1)


def test_in_simulation_it_does_not_wait_for_a_slow_replica():
    prediction = predicted(f"{EMULATED} --sync half_way --hetero slow:pipeline=1,factor=4", grid(1, 2))
    assert prediction.samples_per_s == pytest.approx(8 / 0.03 + 8 / 0.12, rel=0.05)


@pytest.mark.parametrize("elastic", [True, False])
def test_it_is_launched_as_declared_and_mixes_the_replicas(elastic, declare, tmp_path, monkeypatch):
    declare(elastic=elastic)
    command = ["python3", "train.py", "--sync", "half-way"]
    processes = plan_job(this_machine(workers=2, servers=0), None, command, directory=str(tmp_path), env={})
    assert (processes.default_min_replicas is not None) == elastic
    mixers = set()
    mix = HalfWay.mix

    def recording_mix(self, *args, **kwargs):
        mixers.add(self)
        return mix(self, *args, **kwargs)

    monkeypatch.setattr(HalfWay, "mix", recording_mix)
    monkeypatch.setattr(HalfWay, "timing", "blocking")  # so that even a short job mixes
    train_here(tmp_path, pipelines=2, task={}, epochs=1, sync="half_way")
    assert mixers


def in_own_loop():
    check_loop_options(resolve_options({"sync": "half_way"}, []))


def in_trainer():
    pytest.importorskip("transformers")
    from pipeline.hf_trainer.checks import check_options

    check_options(resolve_options({"sync": "half_way"}, []))


@pytest.mark.parametrize(
    ("use", "refusal", "properties"),
    [
        (lambda: check_unequal(Settings(sync="half_way"), of_depths([1, 2])), "unequal pipelines", {"sectioned": True}),
        (lambda: Settings(sync="half_way", batch_sizes=(128, 4)), "a single value for all", {"weighted": True}),
        (lambda: Settings(sync="half_way", max_group=4), "needs --preduce", {"options": ("max_group",)}),
        (
            lambda: relaunched(Settings(sync="half_way"), 3),
            "--replan cannot be used with --sync half_way",
            {"replans": True},
        ),
        (in_own_loop, "a custom training loop", {"stepped": True}),
        (in_trainer, "heturun.Trainer", {"stepped": True, "weighted": True}),
    ],
    ids=["unequal", "shares", "option", "replan", "Pipeline", "Trainer"],
)
def test_a_feature_is_refused_until_the_entry_declares_it(use, refusal, properties, declare):
    with pytest.raises(UserError, match=refusal):
        use()
    declare(**properties)
    use()


def test_after_a_relaunch_asynchronous_pipelines_keep_their_batch_size(declare):
    declare(replans=True)
    assert relaunched(Settings(sync="half_way", batch_size=12), 3).batch_size == 12
    assert relaunched(Settings(sync="local_sgd", batch_size=12), 3).batch_size == 8


def test_messages_do_not_call_a_new_user_of_servers_a_kvstore(declare):
    declare(servers=True)
    assert selecting_option("half_way") == "--sync half_way"
    assert selecting_option("dist_async") == "--kvstore dist_async"


IMITATIONS = """
from pipeline.sync.comm_ops import average, unless_broken
from pipeline.sync.protocol import BaseSynchroniser


class Mean(BaseSynchroniser):
    def __init__(self, **traits):
        vars(self).update(traits)

    def mix(self, x, step, group, *, learning_rate=1.0):
        return (yield from unless_broken(average(group, x), x))
"""


@thorough(except_cases=["local_sgd"])
@pytest.mark.parametrize(
    ("built_in", "traits"),
    [
        ("--local-sgd", "every=4,partners='all',equal_batches=True"),
        ("--local-sgd --local-steps 1", "partners='all',equal_batches=True"),
        ("--preduce --no-overlap-sync", "timing='blocking'"),
        ("--preduce", "timing='background'"),
        ("--adpsgd --adpsgd-matching sync", "partners='matching',equal_batches=True"),
    ],
    ids=["local_sgd", "every_step", "blocking", "overlapped", "matching"],
)
def test_a_plugin_with_a_built_ins_timing_gets_its_partition_and_speed(built_in, traits, tmp_path, capsys):
    (tmp_path / "mine.py").write_text(IMITATIONS)
    situations = ROOT / "bench/situations"
    command = f"simulate --json -c {situations}/older.yml --profile {situations}/resnet50-older.json -- "
    command += f"{ROOT}/train_resnet.py --model resnet50 --dataset synthetic --image-size 224 --batch-size 64 "
    command += "--placement 4x4 --pipeline pipedream --max-steps 40"
    results = []
    for flags in (built_in, f"--sync {tmp_path}/mine.py:Mean:{traits}"):
        assert main([*command.split(), *flags.split()]) == 0
        results.append(json.loads(capsys.readouterr().out))
    expected, found = results
    assert found["partition"] == expected["partition"]
    assert found["samples_per_s"] == pytest.approx(expected["samples_per_s"], rel=0.05)
