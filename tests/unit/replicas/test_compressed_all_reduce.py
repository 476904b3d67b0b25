"""All-reduce's codecs over Gloo and shared memory, with ranks as threads."""

import math
import re
import sys

import pytest
import torch
from torch import nn

from pipeline.core.all_reduce_codecs import describe_codec, exact_limit
from pipeline.replicas import int8_mean
from pipeline.replicas.all_reduce import BucketSpec
from pipeline.replicas.buckets import flat_traffic
from pipeline.replicas.reducer import GradientReducer, ReducedSection
from pipeline.replicas.rounding_watch import WINDOW
from pipeline.stage.weights import Weights
from tests.helpers.log_capture import logged_lines
from tests.helpers.references.codecs import SHAPES, assert_is_mean, gradients_of
from tests.unit.replicas.test_host_reduce import Job, assert_equal

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

SHARING = pytest.mark.parametrize("shares_memory", [True, False])


class Replicas:
    """A reducer for each letter of `hosts`, over parameters of `SHAPES`."""

    def __init__(self, hosts, codec, *, shares_memory=True, dtype=torch.float32, shapes=SHAPES, exact_limit=0):
        self.job = Job(hosts, disabled=() if shares_memory else range(len(hosts)))
        self.weights = []
        for _ in hosts:
            model = nn.ParameterDict([(name, torch.zeros(shape, dtype=dtype)) for name, shape in shapes.items()])
            self.weights.append(Weights([("", model)]))

        def build(rank):
            rendezvous = self.job.rendezvous(rank)
            group = rendezvous.new_group(range(len(hosts)), "gloo")
            section = ReducedSection(range(len(shapes)), group, "the others", rendezvous, hosts)
            options = {"late": frozenset({"tied"}), "bucket_bytes": 4096, "timeout_s": 60}
            return GradientReducer(self.weights[rank], [section], codec=codec, exact_limit=exact_limit, **options)

        self.reducers = self.job.run(build)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for reducer in self.reducers:
            reducer.close()

    def average(self, gradients):
        """Return each replica's means by name, given its gradients."""

        def update(rank):
            weights = self.weights[rank]
            self.reducers[rank].open()
            weights.gradients[:] = [gradients[rank].get(slot.name) for slot in weights.slots]
            self.reducers[rank].finish()
            means = zip(weights.slots, weights.gradients, strict=True)
            return {slot.name: mean.clone() for slot, mean in means if mean is not None}

        return self.job.run(update)


@SHARING
@pytest.mark.parametrize("hosts", ["ab", "aab", "abba", "abc", "aabbbcc"])
@pytest.mark.parametrize("codec", ["int8", "bf16"])
def test_all_replicas_get_the_same_bits_of_the_plainly_computed_mean(codec, hosts, shares_memory):
    with Replicas(hosts, codec, shares_memory=shares_memory) as replicas:
        for update in range(2):
            gradients = [gradients_of(rank, update) for rank in range(len(hosts))]
            means = replicas.average(gradients)
            assert_equal(means, [means[0]] * len(hosts))
            assert_is_mean(means[0], gradients, hosts, codec)


@pytest.mark.parametrize("hosts", ["aab", "abc"])
def test_a_bucket_larger_than_the_buffers_goes_in_parts_with_the_same_result(hosts, monkeypatch):
    gradients = [gradients_of(rank, 0) for rank in range(3)]
    with Replicas(hosts, "int8") as replicas:
        whole = replicas.average(gradients)
    monkeypatch.setattr(int8_mean, "MAX_BLOCKS", 5)
    with Replicas(hosts, "int8") as replicas:
        assert_equal(replicas.average(gradients), whole)


@pytest.mark.parametrize("hosts", ["aab", "abc"])
@pytest.mark.parametrize("codec", ["int8", "bf16"])
def test_an_overflow_reaches_all_replicas_and_no_later_update(codec, hosts):
    with Replicas(hosts, codec) as replicas:
        for name, value in [("odd", math.inf), ("tied", math.nan), ("bias", -math.inf)]:
            gradients = [gradients_of(rank, 0) for rank in range(3)]
            gradients[1][name].view(-1)[-1] = value
            for means in replicas.average(gradients):
                assert [key for key, mean in means.items() if not mean.isfinite().all()] == [name]
        gradients = [gradients_of(rank, 1) for rank in range(3)]
        assert_is_mean(replicas.average(gradients)[2], gradients, hosts, codec)


@pytest.mark.parametrize(
    ("codec", "hosts", "holders"), [("int8", "ab", 2), ("int8", "abc", 3), ("int8", "aab", 1), ("bf16", "ab", 1)]
)
def test_the_largest_floats_have_a_finite_mean(codec, hosts, holders):
    limit = torch.finfo(torch.float32).max
    gradients = [gradients_of(rank, 0) for rank in range(len(hosts))]
    for own in gradients[:holders]:
        own["odd"].view(-1)[:2] = torch.tensor([-limit, limit])
    with Replicas(hosts, codec) as replicas:
        mean = replicas.average(gradients)[0]["odd"].view(-1)
    assert mean.isfinite().all()
    assert (mean[:2] / limit).tolist() == pytest.approx([-holders / len(hosts), holders / len(hosts)], rel=0.01)


@pytest.mark.parametrize("hosts", ["aab", "abc"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_int8_takes_gradients_of_any_floating_type(dtype, hosts):
    gradients = [{"odd": gradients_of(rank, 0)["odd"].to(dtype)} for rank in range(3)]
    with Replicas(hosts, "int8", dtype=dtype) as replicas:
        means = replicas.average(gradients)
    assert_equal(means, [means[0]] * 3)
    exact = sum(each["odd"].double() for each in gradients) / 3
    assert 0.003 < (means[0]["odd"] - exact).norm() / exact.norm() < 0.015


@SHARING
@pytest.mark.parametrize("codec", ["int8", "bf16"])
def test_the_cpus_of_one_host_average_exactly(codec, shares_memory):
    gradients = [gradients_of(rank, 0) for rank in range(2)]
    with Replicas("aa", codec, shares_memory=shares_memory) as replicas:
        assert_equal(replicas.average(gradients)[0]["odd"], (gradients[0]["odd"] + gradients[1]["odd"]) / 2)
        assert replicas.reducers[0].bytes_between_hosts == 0


@pytest.mark.parametrize(
    ("codec", "hosts", "share"),
    [(None, "aab", 1), ("bf16", "aab", 0.5), ("int8", "aab", 0.254), ("int8", "abcd", 0.381)],
)
def test_the_bytes_that_leave_a_host_are_counted_as_a_share_of_the_gradients(codec, hosts, share):
    with Replicas(hosts, codec, shapes={"matrix": (128, 128)}) as replicas:
        replicas.average([{"matrix": torch.ones(128, 128)}] * len(hosts))
        sent = sum(reducer.bytes_between_hosts for reducer in replicas.reducers)
    assert sent / len(set(hosts)) / (4 * 128 * 128) == pytest.approx(share, abs=0.001)


@SHARING
def test_matrices_up_to_the_limit_travel_exactly_also_late_ones(shares_memory):
    gradients = [gradients_of(rank, 0) for rank in range(4)]
    with Replicas("aabb", "int8", shares_memory=shares_memory, exact_limit=33 * 20) as replicas:
        means = replicas.average(gradients)[3]
    exact = [name for name in ("tied", "large", "faint", "odd") if torch.equal(means[name], mean_of(gradients, name))]
    assert exact == ["tied", "faint"]


def mean_of(gradients, name):
    return sum(each[name] for each in gradients) / len(gradients)


@pytest.mark.parametrize(
    ("sizes", "itemsize", "limit"),
    [
        ([], 4, 0),
        ([64, 21_000], 4, 21_000),  # 62,900 further bytes
        ([1000, 21_000], 4, 1000),
        ([1000, 21_000], 2, 21_000),
        ([4096] * 6, 4, 0),
        ([100_000, 200_000, 20_000_000], 4, 200_000),  # 4.3 % more
        ([100_000, 200_000, 200_000, 20_000_000], 4, 100_000),
    ],
)
def test_the_exact_matrices_cost_at_most_a_twentieth_or_64_kib(sizes, itemsize, limit):
    assert exact_limit([(numel, itemsize) for numel in sizes]) == limit


def test_only_a_matrix_that_is_rounded_to_zero_in_every_update_is_named_and_only_once():
    shapes = dict.fromkeys(["frozen", "healthy", "sparse", "changing", "unused"], (64, 64))
    torch.manual_seed(0)

    def gradients(update):
        values = {name: torch.randn(64, 64) for name in shapes if name != "unused"}
        values["frozen"][:, 0] *= 1e5
        values["sparse"][1:] = 0
        values["changing"][:, update % 64 :: 64] *= 1e5 if update % 4 else 1
        return values

    with Replicas("ab", "int8", shapes=shapes) as replicas, logged_lines() as lines:
        for update in range(2 * WINDOW):
            assert len(lines) == (update >= WINDOW)
            replicas.average([gradients(update), gradients(update)])
    assert len(lines) == 1 and re.search(r"gradients of (9\d|100)% of frozen to zero", lines[0]), lines


@pytest.mark.parametrize(
    ("codec", "hosts", "nccl", "words"),
    [
        ("int8", [1, 1], True, "nothing is compressed"),
        ("bf16", [1], False, "nothing is compressed"),
        ("bf16", [1], True, "sends bf16 between the GPUs"),
        ("int8", [1, 3], False, "sends int8 between 3 hosts, in 1 of 2 sections"),
    ],
)
def test_start_up_says_what_is_compressed(codec, hosts, nccl, words):
    assert words in describe_codec(codec, hosts, nccl=nccl)


@pytest.mark.parametrize(("hosts", "nccl", "share"), [("ab" * 8, True, 1), ("abab", True, 1.5), ("abab", False, 3)])
def test_one_all_reduce_is_counted_as_the_tree_or_ring_of_its_backend(hosts, nccl, share):
    traffic = flat_traffic(BucketSpec(1024, torch.float32), hosts, nccl=nccl)
    assert traffic.between_hosts * len(hosts) / 2 == share * 4096
