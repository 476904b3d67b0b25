"""The planning call of --replan: layouts against hand-computed optima, and the workers' reports."""

import json
from dataclasses import replace

import pytest

from pipeline.core.loading_time import Loading
from pipeline.core.shares import proportional_shares
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData, TiedSize
from pipeline.placement import rgpu
from pipeline.planning.problem import Strategy
from pipeline.replan.planner import Offer, divide_in_place, least_bytes, needed_bytes, predict, recut_in_place, replan
from pipeline.replan.workload import DeviceReport, Layout, Workload

ALLREDUCE = Strategy("1f1b", 1, "allreduce", True, allows_shares=True, allows_unequal=True)
PREDUCE = Strategy("1f1b", 1, "preduce", False, allows_unequal=True)
THREE = Layout(((8, 8, 8),), (24,), "1f1b")
MB = 10**6


def workload(layout=THREE, *, strategy=ALLREDUCE, weights=1000, memory=1e12, **more) -> Workload:
    """24 blocks of 3 ms for 2 samples. Training needs three copies of the weights."""
    blocks = tuple(BlockCost(f"b{number}", 0.001, 0.002, 8, weights, 8, 0) for number in range(24))
    values = {"samples": 2 * (sum if strategy.shared else max)(layout.microbatches), "least_samples": 2} | more
    return Workload(
        profile=Profile(Conditions("m", 2, "4", "a card", "float32"), blocks),
        speed=1e12,
        layout=layout,
        memory_bytes=(memory,) * sum(layout.depths),
        strategy=strategy,
        first_pipelines=len(layout.partitions),
        **values,
    )


def offers(number, *, ranks=0, **columns) -> list[Offer]:
    """Return devices on a host each, the first `ranks` of them running."""
    return [
        Offer(rgpu(f"w{n}", 0), rank=n if n < ranks else None, **{name: each[n] for name, each in columns.items()})
        for n in range(number)
    ]


def test_the_running_layout_is_predicted_with_its_bubble():
    found = predict(workload(), offers(3, ranks=3), THREE)
    assert found.samples_per_s == pytest.approx(48 / (26 * 0.024), rel=0.01)
    assert found.busy_s == pytest.approx([24 * 0.024] * 3)
    with pytest.raises(ValueError, match="not all of them"):
        predict(workload(), offers(3, ranks=2), THREE)


@pytest.mark.parametrize("first", [THREE, THREE._replace(microbatches=(4,)), Layout(((8, 8, 8),), (1,), "pipedream")])
def test_a_slow_stage_moves_the_cuts_and_the_move_holds(first):
    job = workload(first, samples=48, other_schedule="1f1b")
    running = predict(job, offers(3, ranks=3), first)
    observed = [running.slowdown(rank, each * running.busy_s[rank]) for rank, each in enumerate((1, 3, 1))]
    slowed = offers(3, ranks=3, slowdown=observed)[::-1]
    best = recut_in_place(job, slowed, first)
    (counts,) = best.layout.partitions
    # With few micro-batches, the time to fill the pipeline counts as much as the slowest stage.
    expected = [1, 10, 13] if first.microbatches == (4,) else [3, 10, 11]
    assert (counts[1], sorted(counts), best.offers) == (expected[0], expected, (2, 1, 0))
    assert best.samples_per_s > 1.7 * predict(job, slowed, first).samples_per_s
    assert [best.slowdown(rank, each) for rank, each in enumerate(best.busy_s)] == pytest.approx([1, 3, 1])
    assert recut_in_place(job, slowed, best.layout).layout == best.layout
    # Replicas are far better than a pipeline with a large bubble, or with stale gradients.
    assert (replan(job, slowed, first).layout == best.layout) == (first == THREE)


def test_equally_slow_workers_stay_in_place_and_a_newcomer_is_taken_to_be_as_slow():
    assert replan(workload(), offers(3, ranks=3, slowdown=[2.0, 2.1, 2.0]), THREE).layout.depths == (3,)
    joined = replan(workload(), offers(4, ranks=3, slowdown=[2.0, 2.0, 2.0, None]), THREE)
    assert (joined.layout.microbatches, joined.slowdowns) == ((6, 6, 6, 6), (2.0,) * 4)
    assert joined.offers == (0, 1, 2, 3), "rank 0 stays on its host"


def test_shares_follow_the_benchmarks_and_a_device_that_does_not_help_is_left_out():
    best = replan(workload(), offers(3, speed=[3e12, 1.05e12, 1e9]))
    assert dict(zip(best.offers, best.layout.microbatches, strict=True)) == {0: 18, 1: 6}
    assert best.samples_per_s == pytest.approx(48 / (6 * 0.072), rel=0.01)


def test_memory_decides_the_depths_and_whether_the_model_fits():
    job = workload(weights=MB, memory=30 * MB)  # 72 MB in all
    assert replan(job, offers(2)) is None and replan(job, []) is None
    assert replan(job, offers(3)).layout.depths == (3,) and replan(job, offers(3)).offers == (0, 1, 2)
    mixed = offers(4, speed=[3e12, 1e12, 1e12, 1e12], memory_bytes=[100 * MB, None, None, None])
    assert replan(replace(job, min_replicas=2), mixed).layout[:2] == (((24,), (8, 8, 8)), (13, 11))


def test_devices_that_have_held_the_model_can_hold_it_again_whatever_the_estimate():
    assert replan(workload(weights=MB, memory=20 * MB), offers(3)).layout == THREE


def test_a_slow_link_keeps_replicas_from_spanning_it():
    apart = offers(2)
    assert replan(workload(weights=MB), apart).layout.depths == (1, 1)
    assert replan(workload(weights=MB, bandwidth=1e7), apart).layout.depths == (2,)


def test_too_few_micro_batches_are_halved_if_the_model_allows_it():
    one = Layout(((24,),), (1,), "1f1b")
    assert replan(workload(one, samples=8), offers(2, ranks=1), one).layout.microbatches == (1, 1)
    assert replan(workload(one, samples=8, least_samples=8), offers(2, ranks=1), one).layout == one


def test_partial_reduce_keeps_each_batch_and_a_last_pipeline_trains_them_all():
    first = Layout(((12, 12),) * 2, (4, 4), "1f1b")
    job = workload(first, strategy=PREDUCE, weights=MB, memory=50 * MB)
    five = replan(replace(job, min_replicas=2), offers(5))
    assert (sorted(five.layout.depths), five.layout.microbatches) == ([2, 3], (4, 4))
    last = replan(job, offers(2))
    assert last.layout.microbatches == (4,) and last.busy_s == pytest.approx([8 * 0.036] * 2)


def test_the_v_placement_is_kept_on_several_workers_and_dropped_on_one():
    job = workload(Layout(((6, 6, 6, 6),), (8,), "zb-v", 2), other_schedule="1f1b", weights=MB, bandwidth=1e7)
    job = replace(job, profile=replace(job.profile, data=ProfiledData(("",), tied=(TiedSize("b0", "b23", MB),))))
    three = replan(job, offers(3)).layout
    assert (three.schedule, three.depths, len(three.partitions[0])) == ("zb-v", (3,), 6)
    assert replan(job, offers(1)).layout == Layout(((24,),), (8,), "1f1b")


def test_forty_different_devices_are_all_used():
    job = workload(THREE._replace(microbatches=(512,)), weights=MB, memory=40 * MB)
    speeds = [1e12 * (1 + number % 5) for number in range(40)]
    best = replan(job, offers(40, speed=speeds))
    assert len(set(best.offers)) == len(best.offers) > 30 and sum(best.layout.microbatches) == 512
    assert best.samples_per_s > 0.75 * 120 * 2 / 0.072


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (("layout", "schedule"), "own.py:schedule"),
        (("strategy", "schedule"), "own.py:schedule"),
        (("other_schedule",), "own.py:schedule"),
        (("layout", "partitions"), [[8, 8, 9]]),
        (("layout", "partitions"), 3),
        (("layout", "microbatches"), [0]),
        (("memory_bytes",), [1.0]),
        (("samples",), 0),
        (("scratch",), [1, 2, 3]),
        (("activation_compression",), "unknown"),
        (("profile", "format"), 99),
        (("profile", "costs"), []),
    ],
)
def test_a_report_is_read_as_it_was_written_and_a_damaged_one_is_refused(path, value):
    text = workload().to_json()
    assert Workload.from_json(text) == workload()
    values = inner = json.loads(text)
    for key in path[:-1]:
        inner = inner[key]
    inner[path[-1]] = value
    with pytest.raises(ValueError):
        Workload.from_json(json.dumps(values))


def test_a_device_needs_memory_and_speed():
    assert DeviceReport.from_json(DeviceReport(8e9, 1e12, True).to_json()) == (8e9, 1e12, True, None)
    with pytest.raises(ValueError, match="speed"):
        DeviceReport.from_json(DeviceReport(8e9, 0.0, True).to_json())


def test_a_first_layout_that_has_not_run_does_not_show_that_the_model_fits():
    whole = Layout(((24,),), (24,), "1f1b")
    job = workload(whole, weights=MB, memory=50 * MB, fits=False)
    assert least_bytes(job) == pytest.approx(72 * MB, rel=0.01)
    assert replan(Workload.from_json(job.to_json()), offers(1)) is None
    layout = replan(job, offers(2)).layout
    assert layout.partitions == ((12, 12),)
    assert needed_bytes(job, layout, [1]) == pytest.approx(36 * MB, rel=0.01)


@pytest.mark.parametrize(("ratio", "shares"), [(0.55, (4, 4)), (1.8, (4, 4)), (3.0, (2, 6))])
def test_the_benchmarks_of_cpus_move_work_only_if_they_clearly_differ(ratio, shares):
    job = workload(Layout(((24,),), (8,), "1f1b"))
    job = replace(job, profile=replace(job.profile, conditions=Conditions("m", 2, "4", "cpu", "float32")))
    best = replan(job, offers(2, speed=[1e12, ratio * 1e12]))
    assert tuple(sorted(best.layout.microbatches)) == shares


def test_equal_hosts_get_equal_shares_even_if_the_model_was_measured_on_a_busy_one():
    job = workload(Layout(((24,),), (8,), "1f1b"))
    job = replace(job, profile=replace(job.profile, conditions=Conditions("m", 2, "4", "cpu", "float32")))
    assert replan(job, offers(2, speed=[1.9e12, 2.1e12])).layout.microbatches == (4, 4)


def data_parallel(schedule="dp", *, replicas=16, floor=1, **more):
    """Replicas with 64 samples each, in one pass."""
    layout = Layout(((24,),) * replicas, (1,) * replicas, schedule)
    least_samples = floor if schedule == "dp" else 64
    return workload(layout, samples=64 * replicas, least_samples=least_samples, least_share=floor, **more)


def sizes_under(job, slowdowns):
    """Return the batch size that the planner gives each device."""
    devices = offers(len(slowdowns), ranks=len(slowdowns), slowdown=slowdowns)
    best = replan(job, [offer._replace(device=rgpu("w0", offer.rank)) for offer in devices], job.layout)
    assert set(best.layout.depths) == {1}
    sizes = dict(zip(best.offers, proportional_shares(job.samples, best.layout.shares), strict=True))
    return [sizes.get(device, 0) for device in range(len(slowdowns))]


@pytest.mark.parametrize("schedule", ["dp", "1f1b"])
@pytest.mark.parametrize("slowdowns", [[3] + [1] * 7, [1.3] + [1] * 7, [2] * 4 + [1] * 4])
def test_shares_are_as_good_as_dealing_out_single_samples(schedule, slowdowns):
    sizes = sizes_under(data_parallel(schedule, replicas=8), slowdowns)
    finishing_times = sorted(slowdown * count for slowdown in slowdowns for count in range(1, 513))
    assert max(size * slowdown for size, slowdown in zip(sizes, slowdowns, strict=True)) == finishing_times[511]


@pytest.mark.parametrize("schedule", ["dp", "1f1b"])
@pytest.mark.parametrize(("slowdown", "sizes"), [(5.1, [16, 80, 80, 80]), (6, [0, 85, 85, 86])])
def test_under_batch_norm_a_slow_device_is_held_at_the_floor_or_left_out(schedule, slowdown, sizes):
    assert sorted(sizes_under(data_parallel(schedule, replicas=4, floor=16), [slowdown, 1, 1, 1])) == sizes


def test_several_devices_below_the_floor_are_all_left_out():
    assert sorted(sizes_under(data_parallel(floor=16), [10] * 4 + [1] * 12)) == [0] * 4 + [85] * 8 + [86] * 4


@pytest.mark.parametrize(("room_for", "sizes"), [(82, [16, 80, 80, 80]), (70, [46, 70, 70, 70])])
def test_the_fast_devices_take_no_more_than_fits(room_for, sizes):
    job = data_parallel(replicas=4, floor=16)
    costs = tuple(replace(cost, activation_bytes=MB) for cost in job.profile.costs)
    job = replace(job, profile=replace(job.profile, costs=costs))
    memory_bytes = 24 * MB / 2 * (room_for + 0.5)
    assert sizes_under(replace(job, memory_bytes=(memory_bytes,) * 4), [10, 1, 1, 1]) == sizes


def test_shares_in_samples_become_equal_again_and_are_predicted_as_they_run():
    job = data_parallel("1f1b", replicas=4, floor=16)
    best = replan(job, offers(4, ranks=4, slowdown=[3, 1, 1, 1]), job.layout)
    assert (best.layout.batch_sizes, best.layout.microbatches) == ((25, 77, 77, 77), (1,) * 4)
    assert best.busy_s == pytest.approx([0.036 * samples for samples in (75, 77, 77, 77)])
    assert replan(job, offers(4, ranks=4), best.layout).layout == job.layout


def test_a_much_better_layout_replaces_the_running_one():
    """Each pipeline has its own host, so all gradients cross a slow link, which activations alone would not fill."""
    running = Layout(((12, 12),) * 2, (16, 16), "1f1b")
    job = workload(running, weights=MB, memory=50 * MB, bandwidth=1e7)
    devices = [Offer(rgpu(f"w{rank // 2}", rank % 2), slowdown=1 if rank else 1.5, rank=rank) for rank in range(4)]
    best = replan(job, devices, running)
    assert best.samples_per_s > 2 * predict(job, devices, running).samples_per_s


@pytest.mark.parametrize("schedule", ["1f1b", "zb-h1"])
def test_a_flushed_pipeline_of_gpus_waits_for_every_round_trip_over_a_slow_link(schedule):
    """A micro-batch takes 36 ms on each stage, and 20 ms each way. Only two are in flight, so one ends every 56 ms."""
    layout = Layout(((12, 12),), (200,), schedule)
    job = workload(layout, bandwidth=50 * MB)
    costs = tuple(replace(cost, output_bytes=MB) for cost in job.profile.costs)
    job = replace(job, profile=replace(job.profile, costs=costs))
    assert predict(job, offers(2, ranks=2), layout).samples_per_s == pytest.approx(2 / 0.056, rel=0.02)


@pytest.mark.parametrize("in_processes", [False, True])
@pytest.mark.parametrize("least_share", [0, 1], ids=["micro-batches", "samples"])
def test_slow_loading_changes_the_shares_and_moves_no_cut(in_processes, least_share):
    layout = Layout(((14, 10),) * 2, (24, 24), "1f1b")
    job = workload(layout, least_share=least_share)
    sample_s = 14 * 0.003 / 2  # of the busier stage
    slow = Loading((3 if in_processes else 2) * sample_s, in_processes)
    devices = offers(4, ranks=4, loading=[Loading(0.0, in_processes), None, slow, None])
    running = predict(job, devices, layout)
    assert running.samples_per_s == pytest.approx(2 / (3 * sample_s), rel=0.02)

    divided = divide_in_place(job, devices, layout)
    assert divided.layout.partitions == layout.partitions
    assert proportional_shares(96, divided.layout.shares) == pytest.approx((72, 24), abs=2)
    assert divided.samples_per_s > 1.85 * running.samples_per_s

    by_compute_alone = replan(job, offers(4, ranks=4), layout)
    assert replan(job, devices, layout).layout.partitions == by_compute_alone.layout.partitions


def test_a_device_that_has_not_read_yet_loads_like_the_others_of_its_host():
    job = data_parallel(replicas=4)
    hosts = ["fast", "fast", "slow", "slow"]
    loading = [Loading(0.001, True), None, Loading(3 * 24 * 0.003 / 2, True), None]
    devices = [Offer(rgpu(hosts[rank], rank), rank=rank, loading=loading[rank]) for rank in range(4)]
    assert proportional_shares(256, divide_in_place(job, devices, job.layout).layout.shares) == (96, 96, 32, 32)
