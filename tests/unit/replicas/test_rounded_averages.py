"""Weights that cross hosts as int8 or bf16: the rule against NumPy, the replicas' mean over many rounds, and faults."""

import sys
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.sync.compression.rounded_weights import WeightRounding, join_runs, runs_as_bytes, split_bytes, split_runs
from pipeline.sync.model_averaging.adpsgd import RoundedAdPsgd
from pipeline.sync.protocol import Part
from tests.conftest import thorough
from tests.helpers.sync_harness import Replicas, ragged
from tests.unit.replicas.test_p2p import run_concurrently
from tests.unit.replicas.test_shared_memory_rounds import exact_mean, members_on

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

# A small matrix, which travels exactly; two large ones, of which the second would vanish in a block of the first.
PARTS = (
    Part("head", torch.Size((4, 5)), 0),
    Part("large", torch.Size((90, 111)), 20),
    Part("faint", torch.Size((71, 100)), 10_010),
    Part("bias", torch.Size((301,)), 17_110),
)
LARGE = slice(20, 10_010)
FAINT = slice(10_010, 17_110)
SIZE = 17_500  # optimiser state follows the weights; more than two hosts take two phases
IS_EXACT = torch.ones(SIZE, dtype=torch.bool)
IS_EXACT[LARGE] = IS_EXACT[FAINT] = False
STEPS = {"int8": 1 / 127, "bf16": 2**-7}  # the coarsest rounding step, over the largest value
CODEC_TYPES = {"int8": torch.int8, "bf16": torch.bfloat16}


def rounding_of(codec):
    return WeightRounding.of(codec, PARTS, torch.float32, exact_limit=20)


def weights(count, *, spread=0.3, size=SIZE, dtype=torch.float32):
    generator = torch.Generator().manual_seed(0)
    common, *noises = torch.randn(count + 1, size, generator=generator, dtype=dtype)
    xs = [common + spread * noise for noise in noises]
    for x in xs:
        x[FAINT] *= 1e-4
    return dict(enumerate(xs))


def contexts_of(members, rounding, *, slice_bytes=1 << 20, shared_memory=True):
    contexts = []
    for p2p, carrier in zip(members.p2ps, members.carriers, strict=True):
        options = {"carrier": carrier if shared_memory else None, "min_slice_bytes": slice_bytes, "rounding": rounding}
        contexts.append(CommContext(SimpleNamespace(fenced=False), p2p, MixStats(), 0, p2p.pipeline, **options))
    return contexts


def one_round(contexts, xs, number=1):
    group = Group(number, tuple(xs))
    return run_concurrently({member: partial(contexts[member].average, group, x) for member, x in xs.items()})


def as_sent(x, codec):
    """Return the vector in float64, with both matrices rounded as wholes."""
    sent = x.double().numpy().copy()
    for span in (LARGE, FAINT):
        if codec == "bf16":
            sent[span] = x[span].bfloat16().double().numpy()
            continue
        blocks = np.split(sent[span], range(256, span.stop - span.start, 256))
        units = [np.abs(block).max() / 127 for block in blocks]
        sent[span] = np.concatenate([np.round(block / unit) * unit for block, unit in zip(blocks, units, strict=True)])
    return torch.from_numpy(sent)


def assert_mean_is_kept(before, after, tolerance):
    for span in (LARGE, FAINT, IS_EXACT):
        old, new = (torch.stack(list(xs.values())).double()[:, span] for xs in (before, after))
        assert (new.mean(0) - old.mean(0)).abs().max() < tolerance * old.abs().max()


def assert_within_steps(xs, codec, steps):
    for span in (LARGE, FAINT):
        rows = torch.stack(list(xs.values()))[:, span]
        assert (rows.amax(0) - rows.amin(0)).max() <= steps * STEPS[codec] * rows.abs().max()


@pytest.mark.parametrize(("codec", "hosts"), [("int8", "ab"), ("bf16", "ab"), ("bf16", "abaa")])
def test_two_hosts_add_the_difference_of_what_they_sent_to_their_exact_means(codec, hosts):
    xs = weights(len(hosts), dtype=torch.float64)
    with members_on(hosts) as members:
        results = one_round(contexts_of(members, rounding_of(codec)), xs)
    means = {host: torch.stack([x for member, x in xs.items() if hosts[member] == host]).mean(0) for host in "ab"}
    sent = {host: as_sent(mean, codec) for host, mean in means.items()}
    mean_sent = sum(sent[host] for host in hosts) / len(hosts)
    for member, host in enumerate(hosts):
        expected = means[host] + mean_sent - sent[host]
        for span in (LARGE, FAINT, IS_EXACT):
            is_wrong = (results[member] - expected)[span].abs() > 1e-6 * expected[span].abs().max()
            assert is_wrong.double().mean() < 0.005  # float32 may round a tie to the other level
        assert (results[member] - exact_mean(xs, hosts))[LARGE].abs().max() > 1e-3


@pytest.mark.parametrize("codec", STEPS)
@pytest.mark.parametrize(
    ("hosts", "options"),
    [
        ("aaab", {}),
        ("abbab", {"slice_bytes": 9000, "shared_memory": False}),
        ("abc", {"slice_bytes": 9000}),
        ("abcbbc", {}),
    ],
)
def test_a_round_keeps_the_mean_and_leaves_all_but_large_matrices_exact(codec, hosts, options):
    xs = weights(len(hosts))
    with members_on(hosts) as members:
        results = one_round(contexts_of(members, rounding_of(codec), **options), xs)
    assert_mean_is_kept(xs, results, 1e-6)
    assert_within_steps(results, codec, 2)
    expected = exact_mean(xs, hosts)
    for member, result in results.items():
        assert torch.equal(result[IS_EXACT], expected[IS_EXACT])
        assert not torch.equal(result[FAINT], expected[FAINT])
        assert torch.equal(result, results[hosts.index(hosts[member])])


def test_three_hosts_swap_a_small_vector():
    xs = weights(4, size=12_000)
    with members_on("abcb") as members:
        results = one_round(contexts_of(members, WeightRounding("int8", [LARGE])), xs)
    torch.testing.assert_close(sum(results.values()), sum(xs.values()))
    assert 0 < (results[0] - results[2]).abs().max() <= xs[0].abs().max() / 127


@pytest.mark.parametrize("shared_memory", [True, False])
def test_a_group_inside_one_host_is_exact(shared_memory):
    xs = weights(3)
    with members_on("aaab") as members:
        results = one_round(contexts_of(members, rounding_of("int8"), shared_memory=shared_memory), xs)
    assert all(torch.equal(result, exact_mean(xs)) for result in results.values())


@pytest.mark.parametrize("hosts", ["ab", "abc"])
@pytest.mark.parametrize(("codec", "share"), [("int8", 0.28), ("bf16", 0.525)])
def test_the_bytes_between_hosts_shrink(codec, share, hosts):
    with members_on(hosts) as members:
        one_round(contexts_of(members, None), weights(len(hosts)))
        exact = sum(p2p.sent.payload for p2p in members.p2ps)
        one_round(contexts_of(members, rounding_of(codec)), weights(len(hosts)), 2)
        assert share - 0.02 < sum(p2p.sent.payload for p2p in members.p2ps) / exact - 1 < share


@pytest.mark.parametrize(("hosts", "vectors"), [("aa", 0), ("ab", 2), ("aab", 2)])
def test_only_what_leaves_a_host_counts_as_between_hosts(hosts, vectors):
    with members_on(hosts) as members:
        one_round(contexts_of(members, None, shared_memory=False), weights(len(hosts)))
        assert sum(p2p.sent.between_hosts for p2p in members.p2ps) == pytest.approx(vectors * 4 * SIZE, rel=0.02)


@thorough
@pytest.mark.parametrize("codec", STEPS)
@pytest.mark.parametrize("hosts", ["aab", "abbc"])
def test_a_thousand_rounds_do_not_move_the_mean(hosts, codec):
    """Most rounds are in changing groups, so that the hosts' members and the blocks change too."""
    xs = weights(len(hosts))
    everyone = list(xs)

    def rounds(context):
        x = xs[context.pipeline]
        for step in range(1000):
            groups = ragged(everyone, step) if step % 3 else [tuple(everyone)]
            for number, group in enumerate(groups, start=2 * step + 1):
                if context.pipeline in group:
                    x = context.average(Group(number, group), x)
        return x

    with members_on(hosts) as members:
        contexts = contexts_of(members, rounding_of(codec))
        results = run_concurrently({context.pipeline: partial(rounds, context) for context in contexts}, limit_s=300)
    assert_mean_is_kept(xs, results, 1e-5)
    assert_within_steps(results, codec, 2)


@pytest.mark.parametrize("codec", STEPS)
def test_a_thousand_swaps_of_adpsgd_do_not_move_the_mean(codec):
    hosts = "aabc"
    xs = weights(len(hosts))
    replicas = Replicas(list(xs.values()))
    syncs = []
    for own in hosts:
        syncs.append(RoundedAdPsgd(rounding=rounding_of(codec), is_remote=lambda peer, own=own: hosts[peer] != own))
    for step in range(500):
        replicas.mix(syncs, step)
    assert_mean_is_kept(xs, replicas.models, 1e-5)
    assert_within_steps(replicas.models, codec, 2)
    assert not torch.allclose(replicas.models[0][LARGE], replicas.models[2][LARGE], atol=1e-4)
    torch.testing.assert_close(replicas.models[0][IS_EXACT], exact_mean(xs)[IS_EXACT])


@pytest.mark.parametrize("is_remote", [True, False])
def test_an_adpsgd_pair_adds_half_the_difference_of_what_it_sent(is_remote):
    xs = weights(2)
    replicas = Replicas(list(xs.values()))
    replicas.mix(RoundedAdPsgd(rounding=rounding_of("bf16"), is_remote=lambda peer: is_remote), 1)
    first, second = (as_sent(x, "bf16").float() if is_remote else x for x in xs.values())
    torch.testing.assert_close(replicas.models[0], xs[0] + (second - first) / 2, atol=1e-6, rtol=0)
    torch.testing.assert_close(replicas.models[1], xs[1] + (first - second) / 2, atol=1e-6, rtol=0)


@thorough
def test_the_kernels_for_long_matrices_give_what_tensor_operations_give():
    mine, theirs = torch.randn(2, 70_001, generator=torch.Generator().manual_seed(0))
    theirs[5] = torch.finfo(torch.float32).min
    rounding = WeightRounding("int8", [slice(0, len(mine))])
    sent = [join_runs(rounding.encode(x)) for x in (theirs, mine)]
    by_kernel = mine.clone()
    by_operations = mine.double()
    for target in (by_kernel, by_operations):
        rounding.add_difference(target, *sent, 0.25)
    torch.testing.assert_close(by_kernel, by_operations.float())
    theirs[5] = mine[5]  # the mask pulls no weight
    assert (by_kernel - torch.lerp(mine, theirs, 0.25)).abs().max() < 0.01


@pytest.mark.parametrize("codec", STEPS)
@pytest.mark.parametrize("hosts", ["ab", "abc"])
def test_an_infinite_mask_stays_and_its_neighbours_are_averaged(hosts, codec):
    xs = weights(len(hosts))
    for x in xs.values():
        x[LARGE][::7] = -torch.inf
    with members_on(hosts) as members:
        results = one_round(contexts_of(members, rounding_of(codec)), xs)
    for result in results.values():
        torch.testing.assert_close(result, exact_mean(xs), atol=0.04, rtol=0)


def after_a_round(hosts, rounding, xs):
    """Return the weights after a group's round on these hosts, or after a swap of AD-PSGD."""
    if hosts == "swap":
        replicas = Replicas(list(xs.values()))
        replicas.mix(RoundedAdPsgd(rounding=rounding, is_remote=lambda peer: True), 1)
        return replicas.models
    with members_on(hosts) as members:
        return one_round(contexts_of(members, rounding), xs)


@pytest.mark.parametrize("codec", STEPS)
@pytest.mark.parametrize("hosts", ["ab", "abc", "swap"])
def test_the_largest_floats_stay_and_their_neighbours_are_averaged(hosts, codec):
    xs = weights(3 if hosts == "abc" else 2)
    for x in xs.values():
        x[LARGE][::7] = torch.finfo(torch.float32).min
        x[LARGE][1::7] = torch.finfo(torch.float32).max
    expected = torch.stack(list(xs.values())).double().mean(0).float()
    for result in after_a_round(hosts, rounding_of(codec), xs).values():
        torch.testing.assert_close(result, expected, atol=0.04, rtol=0)


@pytest.mark.parametrize("hosts", ["ab", "abc", "swap"])
def test_a_decaying_mask_that_only_one_host_rounds_is_not_pulled_to_zero(hosts):
    xs = weights(3 if hosts == "abc" else 2)
    for member, x in xs.items():
        x[LARGE][::7] = -0.99e36 if member else -1.01e36
    for result in after_a_round(hosts, rounding_of("int8"), xs).values():
        torch.testing.assert_close(result[LARGE][::7], xs[0][LARGE][::7], atol=0, rtol=0.03)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize(("codec", "hosts"), [("int8", "aab"), ("bf16", "aab"), ("int8", "abbc"), ("int8", "swap")])
def test_a_16_bit_matrix_travels_in_its_own_type_beside_one_that_the_codec_rounds(dtype, codec, hosts):
    rounding = WeightRounding.of(codec, PARTS, torch.float32, 20, {"head": dtype, "large": dtype, "bias": dtype})
    xs = weights(2 if hosts == "swap" else len(hosts))
    for x in xs.values():
        x[LARGE] = x[LARGE].to(dtype)
        x[LARGE][::2] = xs[0][LARGE][::2]
    runs = rounding.encode(xs[0])
    assert [run.sent[0].dtype for run in runs] == [dtype, dtype, CODEC_TYPES[codec], torch.float32]

    mean = torch.stack(list(xs.values())).double().mean(0)[LARGE]
    results = after_a_round(hosts, rounding, xs)
    torch.testing.assert_close(torch.stack(list(results.values())).double().mean(0)[LARGE], mean, atol=1e-6, rtol=0)
    for result in results.values():
        assert torch.equal(result[LARGE][::2], xs[0][LARGE][::2])
        assert (result[LARGE] - mean).abs().max() < torch.finfo(dtype).eps * mean.abs().max()


@pytest.mark.parametrize("codec", STEPS)
@pytest.mark.parametrize("hosts", ["ab", "abc"])
def test_a_nan_that_is_not_screened_reaches_all_hosts(hosts, codec):
    xs = weights(len(hosts))
    xs[1][LARGE][5] = torch.nan
    with members_on(hosts) as members:
        results = one_round(contexts_of(members, rounding_of(codec)), xs)
    assert all(result[LARGE][5].isnan() for result in results.values())


@pytest.mark.parametrize("hosts", ["aab", "abc"])
def test_a_lost_member_breaks_the_round_and_the_others_go_on(hosts):
    xs = weights(3)
    before = {member: x.clone() for member, x in xs.items()}
    with members_on(hosts) as members:
        contexts = contexts_of(members, rounding_of("int8"), slice_bytes=9000)
        calls = {
            member: partial(contexts[member].average, Group(1, (0, 1, 2), {1: 0}), xs[member]) for member in (0, 2)
        }
        results = run_concurrently({**calls, 1: partial(members.lose, 1, told=[0, 2])})
        assert isinstance(results[0], GroupBroken) and isinstance(results[2], GroupBroken)
        assert all(torch.equal(xs[member], before[member]) for member in xs)
        del xs[1]
        assert_mean_is_kept(xs, one_round(contexts, xs, 2), 1e-6)


def test_a_payload_of_another_model_is_refused():
    rounding = rounding_of("int8")
    x = weights(1)[0]
    with pytest.raises(ValueError, match="the replicas' models differ"):
        split_runs(join_runs(rounding.encode(x[:15_000])), rounding.encode(x[:15_001]))
    with pytest.raises(ValueError, match="the replicas' models differ"):
        split_bytes(runs_as_bytes(rounding.encode(x[:15_000])), rounding.encode(x[:15_001]))
