"""Each simulated collective against its closed form, and the round trips that the planner and the simulator charge."""

from dataclasses import replace

import pytest
import torch
import torchvision

from bench import gpu_profiles
from pipeline.analysis.simulate import predict
from pipeline.core.all_reduce_codecs import exact_limit
from pipeline.core.host_path import MEASURED_HOST_PATH
from pipeline.models.profile_file import BlockCost, Conditions, LinkCost, Profile, ProfiledData, save_profile
from pipeline.placement import Placement, rcpu, rgpu
from pipeline.planning.all_reduce_time import BlockGradients, all_reduce_cost, exact_share_of
from pipeline.replan import planner
from pipeline.replan.workload import Layout, Workload
from pipeline.replicas.buckets import make_buckets, two_level_traffic
from pipeline.settings import fit_settings
from pipeline.simulation.events.engine import Engine
from pipeline.simulation.perf.network import HostLinks, LinkSpeed
from pipeline.stage.weights import Weights
from pipeline.sync.compression.int8_rows import trained_matrices
from pipeline.train.choices.layout_costs import layout_costs, strategy_of

NBYTES = 1e8
RATE = 1e6  # so slow that the path through the host does not count


def links(latency_s=0.0, rate=RATE):
    return HostLinks(Engine(), lambda source, to: LinkSpeed(latency_s * (source != to), rate))


@pytest.mark.parametrize(
    ("collective", "hosts", "vectors"),
    [
        ("gather_due", "a" * 8, 7),
        ("gather_due", "aabb", 4),
        ("gather_due", "abc", 1),
        ("mean_due", "a" * 8, 2 * 7 / 8),
        ("mean_due", "aabb", 1),
        ("mean_due", "abcd", 2 / 4),
    ],
)
def test_a_collective_lasts_as_long_as_its_busiest_link_carries_vectors(collective, hosts, vectors):
    assert getattr(links(), collective)(hosts, NBYTES) == pytest.approx(vectors * NBYTES / RATE, rel=1e-3)


@pytest.mark.parametrize(
    ("collective", "hosts", "hops"),
    [
        ("gather_due", "abc", 1),
        ("mean_due", "ab", 1),
        ("mean_due", "abc", 2),
    ],
)
def test_a_collective_pays_the_latency_of_each_hop_in_turn(collective, hosts, hops):
    assert getattr(links(100.0, 1e15), collective)(hosts, NBYTES) == pytest.approx(100 * hops, rel=1e-3)


def test_messages_to_a_server_share_its_link_and_are_no_faster_than_the_host():
    network = links(1.0)
    assert [network.message_due("a", "b", NBYTES) for _ in range(2)] == [101, 201]
    assert links(rate=1e15).message_due("a", "b", NBYTES) == NBYTES / MEASURED_HOST_PATH.remote_bytes_per_s


SIXTEEN = "a" * 8 + "b" * 8
INT8 = 260 / 1024


def link_time(source, to, inside_rate=10 * RATE):
    return 0.0, 1 / (inside_rate if source == to else RATE)


@pytest.mark.parametrize(
    ("backend", "codec", "hosts", "sent", "inside"),
    [
        ("gloo", "", "ab", 1, 0),
        ("gloo", "", SIXTEEN, 2 * 15 / 16, 0),
        ("gloo", "", "abab", 2 * 1.5, 0),  # two hops share each link
        ("shared memory", "", "abab", 1, 0),
        ("shared memory", "int8", "aabc", 4 / 3 * INT8, 0),
        # What NCCL 2.30's own tuner chooses for 25 MiB: the tree for 2 x 8 GPUs, and else the ring.
        ("nccl", "", SIXTEEN, 1, 0),
        ("nccl", "", "abab", 1.5, 0),
        ("nccl", "", SIXTEEN + "c" * 8, 2 * 23 / 24, 0),
        ("nccl", "bf16", SIXTEEN, 0.5, 0),
        ("nccl", "int8", "aaaa", 0, 1.5),
        ("nccl", "int8", SIXTEEN, INT8, 7 / 8 * (1 + INT8)),
        ("nccl", "int8", "aab", INT8, 1 + INT8),
        ("gloo", "int8", SIXTEEN, INT8, 1 + INT8),
        ("nccl", "int8", "aabbccdd", 1.5 * INT8, 1 / 2 * (1 + INT8)),
    ],
)
def test_an_all_reduce_takes_as_long_as_what_leaves_a_host_and_what_moves_inside_before_and_after(
    backend, codec, hosts, sent, inside
):
    network = links()
    seconds = network.all_reduce_due(all_reduce_cost(hosts, link_time, backend=backend, codec=codec), NBYTES)
    assert network.sent["a", "b"] == pytest.approx(sent * NBYTES)
    assert seconds == pytest.approx((sent + inside / 10) * NBYTES / RATE, rel=0.01)


@pytest.mark.parametrize("name", ["resnet50", "resnet18", "squeezenet1_1"])
def test_int8_is_charged_for_the_matrices_that_a_real_job_sends_exactly(name):
    with torch.device("meta"):
        model = torchvision.models.get_model(name)
    blocks = []
    for child in model.children():
        for block in child if isinstance(child, torch.nn.Sequential) else [child]:
            sizes = [parameter.nbytes for parameter in block.parameters()]
            blocks.append(BlockGradients(sum(sizes), max(sizes, default=0)))
    cost = all_reduce_cost("ab", link_time, backend="nccl", codec="int8", exact_share=exact_share_of(blocks))

    slots = Weights([("", model.to_empty(device="cpu"))]).slots
    limit = exact_limit(trained_matrices(model.parameters()))
    buckets = make_buckets(slots, range(len(slots)), frozenset(), 1 << 22, codec="int8", hosts="ab", exact_limit=limit)
    sent = sum(two_level_traffic(bucket.spec, "ab", passes_messages_on=True).between_hosts for bucket in buckets)
    assert INT8 < cost.between["a", "b"] == pytest.approx(sent / sum(block.nbytes for block in blocks), rel=0.025)


def test_nccl_keeps_its_ring_if_the_network_is_as_fast_as_the_links_inside_a_host():
    cost = all_reduce_cost(SIXTEEN, lambda *link: link_time(*link, RATE), backend="nccl")
    assert cost.between["a", "b"] == 2 * 15 / 16


def steps_s(tmp_path, profile, options, devices):
    """Return a data-parallel step's time by the partitioner, by the planner of --replan, and by the simulator."""
    save_profile(tmp_path / "p.json", profile)
    settings = fit_settings({"batch_size": profile.conditions.batch, "microbatches": 1, **options})
    placement = Placement("replicas", (tuple(devices),))
    counts = (len(profile.costs),)
    layout = Layout((counts,) * len(devices), (1,) * len(devices), "1f1b")
    samples = profile.conditions.batch * len(devices)
    workload = Workload(
        profile=profile,
        speed=0,
        layout=layout,
        memory_bytes=(1e11,) * len(devices),
        strategy=strategy_of(settings),
        samples=samples,
        first_pipelines=len(devices),
    )
    workload = Workload.from_json(workload.to_json())
    offers = [planner.Offer(worker.device, rank=worker.rank) for worker in placement.workers()]
    return [
        layout_costs(settings, placement, profile, profile.data.tied).batch_s(counts),
        samples / planner.predict(workload, offers, layout).samples_per_s,
        samples / predict(settings, placement, profile=tmp_path / "p.json").samples_per_s,
    ]


@pytest.mark.parametrize(
    ("gbit", "options", "exposed_s"),
    [
        (8, {}, 0.440 - 0.049),  # the gradients cross once, and the backward hides a part
        (8, {"compressor": "bf16"}, 0.220 - 0.049),
        (8, {"compressor": "int8"}, 0.112 + 0.008 - 0.049),  # with NVLink's phases and the codec's passes
        (80, {}, 0.0095),  # all is hidden but the embedding
    ],
)
def test_all_time_models_agree_on_what_the_backward_of_bert_leaves_exposed(tmp_path, gbit, options, exposed_s):
    profile = gpu_profiles.on_two_hosts(gpu_profiles.bert_on_a100(), gbit=gbit, gpu_bytes_per_s=200e9)
    work_s = sum(cost.forward_s + cost.backward_s + cost.update_s for cost in profile.costs)
    devices = [rgpu(host, index) for host in ("w0", "w1") for index in range(3)]
    predicted_s = steps_s(tmp_path, profile, {"max_steps": 4, "device": "cuda", **options}, devices)
    assert predicted_s == pytest.approx([work_s + exposed_s] * 3, rel=0.05)


@pytest.mark.parametrize(("codec", "step_s"), [("bf16", 1 + 1 + 5), ("int8", 1 + 4 * INT8 + 1 + 5)])
def test_only_under_int8_does_a_stages_exchange_hold_up_the_backward_before_it(tmp_path, codec, step_s):
    blocks = BlockCost("first", 0.5, 5.0, 8, 4), BlockCost("last", 0.5, 1.0, 8, 4_000_000)
    profile = Profile(Conditions("m", 8, "4", "cuda", "float32"), blocks, data=ProfiledData(("float32",), tied=()))
    save_profile(tmp_path / "p.json", gpu_profiles.on_two_hosts(profile, gbit=8 * RATE / 1e9))
    options = {"batch_size": 8, "pipeline": "1f1b", "microbatches": 1, "max_steps": 3, "compressor": codec}
    placement = Placement("apart", tuple((rgpu("w0", stage), rgpu("w1", stage)) for stage in range(2)))
    prediction = predict(fit_settings({"device": "cuda", **options}), placement, profile=tmp_path / "p.json")
    assert prediction.seconds / 3 == pytest.approx(step_s, rel=0.02)


def test_powersgd_takes_time_to_compute_however_fast_the_link_is(tmp_path):
    profile = gpu_profiles.on_two_hosts(gpu_profiles.bert_on_a100(), gbit=1000)
    profile = replace(profile, costs=tuple(replace(cost, update_s=0.0) for cost in profile.costs))
    options = {"max_steps": 4, "device": "cuda", "sync": "powersgd"}
    reading_four_times_s = 4 * 440e6 / 900e9
    assert min(steps_s(tmp_path, profile, options, [rgpu("w0", 0), rgpu("w1", 0)])) > 64 / 870 + reading_four_times_s


@pytest.mark.parametrize(("options", "round_trips"), [({}, 3), ({"sync": "ef_sgd"}, 1.5)])
def test_a_step_between_two_distant_hosts_pays_its_round_trips(tmp_path, options, round_trips):
    """Over Gloo, a step of all-reduce was measured at 3.2 round trips."""
    link = LinkCost("a", "b", (1, 1 << 24), (0.1, 0.1001))
    block = BlockCost("all", 0.1, 0.2, 8, 4096)
    data = ProfiledData(("float32",), tied=())
    profile = Profile(Conditions("m", 8, "4", "cpu", "float32"), (block,), links=(link,), data=data)
    predicted_s = steps_s(tmp_path, profile, {"max_steps": 60, **options}, [rcpu("a", 0), rcpu("b", 0)])
    assert predicted_s == pytest.approx([0.3 + 0.2 * round_trips] * 3, rel=0.05)
