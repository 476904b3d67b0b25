"""Unequal pipelines in `heturun plan` and `heturun simulate`: packing, shares, the exposed exchange and slow links."""

import json
import shlex
import shutil
from dataclasses import replace
from itertools import combinations, pairwise, permutations, product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from heturun.__main__ import main
from pipeline.analysis.plan import propose
from pipeline.analysis.simulate import settings_of
from pipeline.errors import UserError
from pipeline.models.profile_file import (
    BlockCost,
    Conditions,
    LinkCost,
    Profile,
    ProfiledData,
    SharedCores,
    TiedSize,
    save_profile,
)
from pipeline.placement import AvailableDevice, Placement, cpu, grid, load_placement, of_depths, rcpu
from pipeline.planning import packing
from pipeline.planning.cost_tables import CostTables
from pipeline.planning.layout_time import LayoutTimes
from pipeline.planning.packing import DEVICE_COST
from pipeline.planning.problem import MIN_GAIN, PipelinePlan, Strategy
from pipeline.planning.proposals import proposals_for
from pipeline.planning.search import best_partition
from pipeline.planning.step_time import StepTimes
from pipeline.train.checks.unequal import check_unequal
from pipeline.zoo import make_model
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import heturun
from tests.unit.planning.test_plan_search import folder, problem  # noqa: F401
from tests.unit.simulation.test_prediction import predicted

SHARED = Strategy("1f1b", 4, "allreduce", True, allows_shares=True, allows_unequal=True)
FREE = Strategy("pipedream", 1, "preduce", False, allows_unequal=True)
BLOCKS = "--emulate 1,2,0.001 --emulate-blocks 6 --batch-size 16 --momentum 0 --max-steps 20"


# --- the search


@settings(max_examples=15, deadline=None)
@given(
    st.lists(st.integers(1, 9), min_size=3, max_size=4),
    st.lists(
        st.tuples(st.sampled_from([1.0, 2.0, 3.5]), st.sampled_from([900.0, 1500.0, 1e6])), min_size=2, max_size=3
    ),
)
def test_packing_matches_brute_force(seconds, devices):
    speeds, memory = zip(*devices, strict=True)
    asked = problem(seconds, speeds, [FREE], memory=memory)
    tables = CostTables(asked, FREE)
    best = 0.0

    def fastest(members, replicas):
        needs = tables.needs(len(members), replicas=replicas)
        found = 0.0
        for order, cuts in product(permutations(members), combinations(range(1, len(seconds)), len(members) - 1)):
            stages = list(enumerate(zip(order, pairwise((0, *cuts, len(seconds))), strict=True)))
            if all(needs[stage, i, j] <= memory[device] for stage, (device, (i, j)) in stages):
                found = max(found, 1 / max(sum(seconds[i:j]) / speeds[device] for _, (device, (i, j)) in stages))
        return found

    for owners in product(range(-1, len(devices)), repeat=len(devices)):
        groups = [[number for number, owner in enumerate(owners) if owner == each] for each in set(owners) - {-1}]
        best = max(best, sum(fastest(group, len(groups)) for group in groups))
    times = LayoutTimes(asked, FREE)
    found = [packing.best_layout(times, [layout]) for layout in packing.candidates(times)]
    speed = max(map(times.speed, filter(None, found)), default=0.0)
    assert best / (MIN_GAIN * 3**DEVICE_COST) <= speed <= best * (1 + 1e-9)


@pytest.mark.parametrize(
    ("changes", "seconds"),
    [
        ({}, 4 + 10 - 2 / 3),  # only the last backward hides an all-reduce
        ({"synchroniser": "local_sgd", "local_steps": 5}, 4 + 10 / 5),
        ({"synchroniser": "local_sgd", "local_steps": 4, "fragments": 2, "overlap": 1}, 4 + 2 * (5 - 4) / 4),
        ({"synchroniser": "local_sgd", "local_steps": 4, "fragments": 2, "overlap": 1, "gathered": 0.5}, 4),
        ({"synchroniser": "preduce", "overlap": 1}, 10),
    ],
)
def test_stages_and_layouts_add_the_exposed_part_of_the_exchange(changes, seconds):
    """Two replicas compute for 4 s, and their 40 bytes take 10 s."""
    strategy = replace(SHARED, **changes)
    asked = replace(problem([4.0], [1.0, 1.0], [strategy], hosts=2), message_s=lambda a, b, size: (size - 1) / 4)
    assert CostTables(asked, strategy).slowest_times(((0, 1),))[0, 0, 1] == pytest.approx(seconds)
    pipelines = tuple(PipelinePlan((each,), (1,), 4) for each in range(2))
    assert 8 / LayoutTimes(asked, strategy).speed(pipelines) == pytest.approx(seconds)


def four_bytes_per_s(source, to, size):
    return (size - 1) / 4  # the first byte's time counts as latency


def test_a_cpu_averages_while_its_link_is_busy():
    """Two replicas compute for 4 s. Their 40 bytes take 10 s, during which each CPU works on them for 2 s."""
    strategy = replace(SHARED, synchroniser="local_sgd")
    asked = problem([4.0], [1.0, 1.0], [strategy], hosts=2)
    asked = replace(asked, kinds=(replace(asked.kinds[0], cores=SharedCores(0.0, 20.0)),), message_s=four_bytes_per_s)
    searched = best_partition(CostTables(asked, strategy), ((0, 1),))
    assert 2 / searched.batches_per_s == pytest.approx(14)
    assert 8 / LayoutTimes(asked, strategy).speed(searched.pipelines) == pytest.approx(14)


def test_pipelines_between_the_same_hosts_share_the_link():
    """An activation of 100 bytes takes 25 s, however many pipelines there are to send one."""
    strategy = replace(FREE, compressed=True, extra_in_flight=1)  # so that no round trip is the limit
    asked = replace(problem([1.0, 1.0], [1.0] * 4, [strategy], hosts=2), message_s=four_bytes_per_s)
    searched = best_partition(CostTables(asked, strategy), ((0, 1), (2, 3)))
    times = LayoutTimes(asked, strategy)
    assert searched.batches_per_s == pytest.approx(1 / 25)
    assert times.speed(searched.pipelines) == pytest.approx(1 / 25)
    assert times.speed(searched.pipelines[:1]) == pytest.approx(1 / 25)


@pytest.mark.parametrize(("frozen", "seconds"), [(False, 2.5 + 2), (True, 2.5)])
def test_a_tied_weight_costs_the_same_in_a_layout_and_in_its_programs(frozen, seconds):
    """A batch takes five steps of 0.5 s, and the weight a second each way."""
    asked = problem([1.0] * 4, [1.0, 1.0], [SHARED])
    asked = replace(asked, tied=(TiedSize("b0", "b3", 10**9, frozen=frozen),), stage_bytes_per_s=1e9)
    searched = best_partition(CostTables(asked, SHARED), ((0,), (1,)))
    assert 4 / LayoutTimes(asked, SHARED).speed(searched.pipelines) == pytest.approx(seconds)
    assert StepTimes(asked, SHARED, searched.assignment).seconds(searched.counts) == pytest.approx(seconds)


def test_plan_ranks_a_searched_rectangle_by_the_time_of_its_whole_layout():
    """Four micro-batches take 1.5 s each in the slow stage, and the bubble is the fast stage's 0.5 s."""
    asked = problem([2.0, 6.0], [1.0, 1.0], [SHARED])
    proposals = proposals_for(asked, lambda proposal: True, batch_size=128)
    (two_stages,) = (proposal for proposal in proposals if proposal.num_stages == 2)
    assert 1 / two_stages.batches_per_s == pytest.approx(6.5)


def test_a_costly_tie_does_not_rule_out_the_layout_whose_v_placement_avoids_it():
    """The tied weight takes 10 s between the two hosts, and so does each block of a replica."""
    v_shaped = replace(SHARED, schedule="1f1b-v", stages_per_worker=2)
    asked = problem([1.0] * 8, [1.0] * 4, [SHARED, v_shaped], hosts=2)
    blocks = tuple(replace(block, parameter_bytes=10**10) for block in asked.kinds[0].costs[4])
    asked = replace(
        asked,
        kinds=(replace(asked.kinds[0], costs={4: blocks}),),
        tied=(TiedSize("b0", "b7", 10**10),),
        message_s=lambda source, to, size: 0.0 if source == to else size / 1e9,
    )
    best = proposals_for(asked, lambda proposal: True, batch_size=128)[0]
    assert best.strategy == v_shaped
    assert len(best.devices) == 4


# --- simulate


@pytest.mark.parametrize("sync", ["", "--local-sgd", "--local-sgd --outer diloco --fragments 2 --overlap-steps 1"])
def test_shares_keep_unequal_pipelines_busy(sync):
    """One worker takes 18 ms for each of 4 micro-batches; three take 6 ms for each of 10, and for 2 in the bubble."""
    words = f"{BLOCKS} --pipeline 1f1b {sync} --batch-size 14 --microbatches"
    found = predicted(f"{words} 4,10", of_depths([1, 3]))
    assert found.samples_per_s == pytest.approx(28 / 0.072, rel=0.03)
    assert [each.busy for each in found.workers] == pytest.approx([1, *[10 / 12] * 3], rel=0.03)
    assert predicted(f"{words} 7", of_depths([1, 3])).samples_per_s == pytest.approx(28 / 0.126, rel=0.03)


@pytest.mark.parametrize("sync", ["--pipeline pipedream --preduce", "--pipeline hetpipe --staleness inf"])
def test_the_speeds_of_asynchronous_unequal_pipelines_add_up(sync):
    found = predicted(f"{BLOCKS} --max-steps 60 {sync} --partition 1,5/2,2,2", of_depths([2, 3]))
    assert found.samples_per_s == pytest.approx(16 / 0.015 + 16 / 0.006, rel=0.1)


def test_sections_cross_the_links_between_their_own_hosts():
    layout = Placement.of_pipelines("mixed", [[rcpu("big", 0)], [rcpu("big", 1), rcpu("small", 0)]])
    found = predicted(f"{BLOCKS} --emulate 1,2,1 --pipeline 1f1b --partition 6/4,2 --bandwidth 10MB", layout)
    sent = {(source, to): nbytes / found.updates for source, to, nbytes in found.links}
    assert sent == pytest.approx({("big", "big"): 8e6, ("big", "small"): 2e6, ("small", "big"): 2e6}, rel=0.01)
    assert [each.memory_bytes for each in found.workers] == pytest.approx([18e6, 12e6, 6e6], rel=0.4)


def test_emulated_blocks_are_partitioned_as_in_training():
    assert predicted(f"{BLOCKS} --pipeline 1f1b", grid(2, 1)).samples_per_s == pytest.approx(16 / 0.045, rel=0.02)
    uneven = predicted(f"{BLOCKS} --pipeline pipedream --max-steps 100 --partition 1,5", grid(2, 1))
    assert uneven.samples_per_s == pytest.approx(16 / 0.015, rel=0.02)


def test_simulate_flushes_and_refuses_as_training_does(capsys):
    command = ["simulate", "--", str(ROOT / "train_resnet.py"), *BLOCKS.split(), "--placement", "1+3"]
    assert main(command) == 0
    output = capsys.readouterr().out
    assert output.startswith("1f1b, 2 pipelines of 1+3 stages") and "\n       1     2 " in output
    assert main([*command, "--pipeline", "pipedream"]) == 2
    assert "need a schedule that flushes" in capsys.readouterr().err
    assert main(["simulate", "--plot", "a.png", *command[1:]]) == 2
    assert "--plot needs identical pipelines" in capsys.readouterr().err
    with pytest.raises(UserError, match="has 3 counts"):
        predicted(f"{BLOCKS} --pipeline 1f1b --microbatches 2,2,4", of_depths([1, 3]))


# --- plan

CLUSTER = """
nodes:
  - {host: w0, workers: 1, chief: true, gpus: [{name: A100, memory_gb: 80, speed: 3}]}
  - {host: w1, workers: 3, gpus: [GPU, GPU, GPU]}
""".replace("GPU", "{name: RTX 3090, memory_gb: 24, speed: 1}")
SCRIPT = "import heturun\nheturun.fit(model, rows, batch_size=32, optimizer='adamw')\n"


@pytest.fixture
def planned(tmp_path, monkeypatch, capsys):
    """Plan 2.7 billion weights on an A100 and three RTX 3090; return the report, the settings and the layout."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pipeline.analysis.plan.SIMULATE_S", float("inf"))
    (tmp_path / "c.yml").write_text(CLUSTER)
    (tmp_path / "my.py").write_text(SCRIPT)
    costs = tuple(BlockCost(f"b{n}", 0.08, 0.16, 42 * 10**6, 9 * 10**8, 4 * 10**8, 0) for n in range(12))

    def plan(bits_per_s, *words):
        link = LinkCost("w0", "w1", (1, 10**8), (1e-4, 8e8 / bits_per_s))
        data = ProfiledData(("int64",), tied=(), batch_size=32)
        profile = Profile(Conditions("gpt", 4, "1024", "RTX 3090", "bfloat16"), costs, links=(link,), data=data)
        save_profile(tmp_path / "p.json", profile)
        assert main(["plan", "-c", "c.yml", "--profile", "p.json", "--", "python3", "my.py", *words]) == 0
        report = capsys.readouterr().out
        command = shlex.split(report.splitlines()[-1])
        chosen = settings_of("my.py", command[command.index("my.py") + 1 :], profile=tmp_path / "p.json")
        layout = load_placement(chosen.placement, directory=tmp_path)
        check_unequal(chosen, layout)
        return report, chosen, layout

    return plan


@thorough
def test_a_slow_link_gets_one_pipeline_on_each_side_and_rounds_that_it_can_hide(planned):
    report, chosen, _ = planned(1e8)
    assert not chosen.streams and "to have it ranked first, pass --sync local_sgd" in report, report
    report, chosen, layout = planned(1e8, "--sync", "local_sgd")
    assert [{device.host for device in each} for each in layout.pipelines] == [{"w0"}, {"w1"}], report
    assert (layout.depths, chosen.partition, chosen.global_batch_size(2)) == ((1, 3), "12/4,4,4", 64)
    assert chosen.streams and chosen.microbatch_counts[0] >= chosen.microbatch_counts[1], report
    update_s = 64 / float(report.splitlines()[1].split()[1])
    share = 0.254 if chosen.outer == "diloco" else 0.02
    assert 10.8e9 * share / chosen.fragments / 12.5e6 < chosen.overlap_steps * update_s


def test_a_fast_link_gets_one_pipeline_under_all_reduce(planned):
    report, chosen, layout = planned(1e10)
    assert (layout.depths, chosen.synchroniser, chosen.streams) == ((4,), "allreduce", False), report
    assert "diloco" not in report


def test_a_plan_does_not_split_the_batches_that_a_profile_has_kept_whole(planned):
    _, chosen, _ = planned(1e10, "--batch-size", "4", "--pipeline", "1f1b", "--sync", "allreduce")
    assert chosen.microbatches == 1


def test_given_options_of_the_synchroniser_are_kept(planned):
    report, chosen, _ = planned(1e9, "--local-sgd", "--outer", "diloco", "--local-steps", "48", "--pipeline", "1f1b")
    assert (chosen.outer, chosen.local_steps, chosen.fragments, chosen.compressor) == ("diloco", 48, 8, "int8")
    assert (chosen.outer_momentum, chosen.outer_learning_rate) == (0.5, 1)
    assert "docs/algorithms/local-sgd.md" in report
    report, chosen, layout = planned(1e8, "--sync", "allreduce", "--pipeline", "1f1b")
    assert layout.num_pipelines == 1 and "unused, since the job is faster without" in report


def test_a_given_outer_momentum_keeps_the_default_outer_rate(planned):
    flags = "--local-sgd --outer diloco --local-steps 48 --outer-momentum 0.8 --pipeline 1f1b"
    _, chosen, _ = planned(1e9, *flags.split())
    assert (chosen.fragments, chosen.outer_momentum, chosen.outer_learning_rate) == (8, 0.8, None)


def test_min_replicas_asks_for_several_pipelines(planned):
    assert planned(1e9, "--preduce", "--min-replicas", "2", "--pipeline", "1f1b")[2].depths == (1, 3)


def test_plan_proposes_shares_in_the_ratio_of_the_speeds(folder, capsys):  # noqa: F811
    gpus = "{name: a, speed: 3}, {name: b, speed: 1}"
    (folder / "c.yml").write_text(f"nodes: [{{host: w0, workers: 2, chief: true, gpus: [{gpus}]}}]")
    train = ["train_resnet.py", "--batch-size", "32", "--profile", "p.json", "--pipeline", "1f1b"]
    assert main(["plan", "-c", "c.yml", "--", *train]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[-1].endswith("--sync allreduce --microbatches 6,2") and "--batch-size 32 " in lines[-1]
    assert float(lines[1].split()[1]) == pytest.approx(4 * 32 / 0.3, rel=0.01)


def test_simulate_takes_the_speeds_of_the_cluster_file(planned, capsys):
    """The A100 takes 0.96 s for each of 9 micro-batches; the other pipeline as long for 7, and for 2 in its bubble."""
    planned(1e14, "--pipeline", "1f1b", "--sync", "allreduce")
    flags = "--batch-size 32 --pipeline 1f1b --max-steps 4 --placement l.py --microbatches 9,7 --partition 12/4,4,4"
    layout = "my_device = pipelines([rgpu('w0', 0)], [rgpu('w1', each) for each in range(3)])"
    Path("l.py").write_text(f"from pipeline.placement import pipelines, rgpu\n{layout}")
    assert main(["simulate", "-c", "c.yml", "--profile", "p.json", "--json", "--", "my.py", *flags.split()]) == 0
    assert json.loads(capsys.readouterr().out)["samples_per_s"] == pytest.approx(64 / (9 * 0.96), rel=0.1)


@thorough
def test_a_trainer_script_needs_no_flag_for_its_schedule(planned, tmp_path):
    (tmp_path / "my.py").write_text("import heturun\nheturun.Trainer(model, arguments).train()\n")
    _, chosen, layout = planned(1e8, "--local-sgd")
    assert chosen.streams and layout.depths == (1, 3)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_a_plan_with_unequal_pipelines_trains_as_printed(tmp_path):
    """The profile says that the model needs more than a small device's memory, and less than the large one's."""
    shutil.copy(ROOT / "train_resnet.py", tmp_path)
    model = make_model("resnet18", num_classes=10, stem="cifar", image_size=8)
    costs = tuple(BlockCost(block.name, 0.01, 0.02, 1000, 4000, 10**8, 100) for block in model.blocks)
    save_profile(tmp_path / "p.json", Profile(Conditions(model.name, 2, "3x8x8", "cpu", "float32"), costs))
    offers = [AvailableDevice(cpu(number), memory_gb=size) for number, size in enumerate((4.0, 0.9, 0.9))]
    train = shlex.split("--dataset synthetic --image-size 8 --batch-size 8 --max-steps 2 --epochs 1 --pipeline 1f1b")
    _, options = propose(
        tmp_path / "train_resnet.py", train, offers, profiles=[tmp_path / "p.json"], out=tmp_path / "p.py"
    )
    done = heturun("-w", "3", "python3", "train_resnet.py", *options, cwd=tmp_path)
    assert done.returncode == 0 and "2 pipelines of 1+2 stages" in done.stdout, done.stdout + done.stderr
