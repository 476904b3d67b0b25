"""Parameter servers without processes: sharding, update rules and exactly-once updates."""

import copy
from itertools import accumulate, pairwise
from typing import Any

import pytest
import torch
from torch import Size, Tensor

from pipeline.cli import parse_resnet
from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.core.peers import SERVERS, Group
from pipeline.core.server_ring import ServerRing
from pipeline.replicas.parameter_server import sharding
from pipeline.replicas.parameter_server.shard_store import ShardStore
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.state import state_keys
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import AskServers, Average, CommGenerator, Join, Locate, ReplicaContext
from pipeline.sync.parameter_server.client import ParameterServerClient, cut, fan_out
from pipeline.sync.protocol import BaseSynchroniser, Part

PARTS = (
    Part("conv.weight", Size((8, 40)), 0),
    Part("conv.bias", Size((30,)), 320),
    Part("fc.weight", Size((5, 90)), 352),
)
COUNT = 802


def weights(seed: int = 0) -> Tensor:
    """Return a random flat vector with the layout of `PARTS` and zero padding."""
    x = torch.zeros(COUNT)
    generator = torch.Generator().manual_seed(seed)
    for part in PARTS:
        x[part.start : part.start + part.shape.numel()] = torch.randn(part.shape.numel(), generator=generator)
    return x


class Kept:
    """In-memory servers that run the pipelines' communication generators one at a time.

    Attributes:
        again: Whether every request is delivered twice.
        ring: Which servers hold a copy of which shard; lost servers get no requests.
    """

    def __init__(self, servers: int = 1, *, pipelines: int = 1, again: bool = False, copies: int = 1) -> None:
        self.stores = [ShardStore() for _ in range(servers)]
        self.ring = ServerRing(servers, copies)
        self.live = tuple(range(pipelines))
        self.again = again
        self.lives = dict.fromkeys(self.live, 0)

    def talk(self, dialogue: CommGenerator[Any], pipeline: int = 0, group: Group | None = None) -> Any:
        answer: Any = None
        while True:
            try:
                request = dialogue.send(answer)
            except StopIteration as end:
                return end.value
            if isinstance(request, Locate):
                shares = sharding.even(len(self.stores))
                answer = ReplicaContext(0, pipeline, self.live, shares=shares, generations=dict(self.lives))
            elif isinstance(request, AskServers):
                for _ in range(1 + self.again):
                    questions, first = fan_out(request.questions, self.ring)
                    answers = [self.stores[p - SERVERS].answer(request.stream, pipeline, q) for p, q in questions]
                    answer = [answers[at] for at in first]
                if request.like is not None:
                    answer = torch.cat([numbers for (numbers,) in answer])
            elif isinstance(request, Join):
                answer = group
            else:
                assert isinstance(request, Average)
                answer = request.x


@pytest.mark.parametrize("servers", [1, 2, 3, 4, 7])
def test_slices_cover_every_element_once_and_are_balanced(servers: int) -> None:
    slices = cut(1_000_003, sharding.even(servers), 50_000)
    assert slices[0].start == 0 and slices[-1].stop == 1_000_003
    assert all(one.stop == next.start and one.stop % 16 == 0 for one, next in pairwise(slices))
    kept = [sum(each.stop - each.start for each in slices if each.server == n) for n in range(servers)]
    assert all(count == pytest.approx(1_000_003 / servers, rel=0.05) for count in kept)


def test_whole_parameter_sharding_is_balanced() -> None:
    """The sizes are ResNet-18's, whose largest is a fifth of the total. LARS needs each parameter on one server."""
    last = [512 * width * 9 for width in (256, 512, 512, 512)]
    sizes = [9408, *[36864] * 4, 73728, *[147456] * 3, 294912, *[589824] * 3, *last, 512000]
    starts = [0, *accumulate(sizes)]
    client = ParameterServerClient(whole=True)
    count = starts.pop()
    client.begin([Part(str(start), Size((size,)), start) for start, size in zip(starts, sizes, strict=True)])
    for shares in ((1 / 3,) * 3, (0.25, 0.25, 0.5)):
        question = client.read(torch.empty(count))
        next(question)
        question.send(ReplicaContext(0, 0, (0,), shares=shares))
        question.send(ReplicaContext(0, 0, (0,), shares=shares))
        kept = [sum(each.stop - each.start for each in client.slices if each.server == n) for n in range(3)]
        assert {each.start for each in client.slices} <= set(starts)
        assert kept == pytest.approx([share * count for share in shares], rel=0.05)


def test_mixed_servers_take_byteps_shares_and_other_clusters_are_even() -> None:
    """The k servers without workers get r = 2 k (n - 1) / (n (n + k) - 2 k) of the traffic."""
    for n in range(2, 7):
        for k in range(n + 1):
            hosts = [f"w{i}" for i in range(n)]
            given = sharding.shares("mixed", servers=[*hosts, *(f"s{i}" for i in range(k))], stage=hosts, workers=hosts)
            assert given is not None and sum(given) == pytest.approx(1)
            assert sum(given[n:]) == pytest.approx(2 * k * (n - 1) / (n * (n + k) - 2 * k))
    assert sharding.shares("mixed", servers=["a"], stage=["a"], workers=["a"]) is None
    assert sharding.shares("local", servers=["a"], stage=["a", "b"], workers=["a", "b"]) is None


def test_local_sharding_keeps_a_stages_traffic_on_its_host() -> None:
    """HetPipe's ED-local: the first stage of all pipelines on a, the second on b, and a server on each."""
    hosts = [["a", "a"], ["b", "b"]]
    servers = ["a", "b"]
    for stage, own in enumerate(hosts):
        given = sharding.shares("local", servers=servers, stage=own, workers=["a", "b", "a", "b"])
        assert given is not None
        assert {servers[each.server] for each in cut(COUNT, given, 100)} == {own[0]}, stage


def sync_of(*options: str) -> BaseSynchroniser:
    sync = make_synchroniser(parse_resnet([*options, "--batch-size", "4"]))
    sync.begin(weights(), PARTS)
    return sync


# --- dist_sync


@pytest.mark.parametrize("servers", [1, 4])
def test_dist_sync_is_the_mean_in_the_order_of_pipelines(servers: int) -> None:
    kept = Kept(servers, pipelines=3, again=True)
    pipelines = range(3)
    syncs = [sync_of("--kvstore", "dist_sync", "--slice-bytes", "256") for _ in pipelines]
    for step in range(1, 4):
        gradients = [weights(10 * step + pipeline) for pipeline in pipelines]
        group = Group(step, (0, 1, 2))
        talks = [sync.combine(g, step, None) for sync, g in zip(syncs, gradients, strict=True)]
        offered = [Paused(kept, talk, pipeline) for pipeline, talk in enumerate(talks)]
        means = [each.go_on(group) for each in offered]
        expected = (gradients[0] + gradients[1] + gradients[2]) / 3
        assert all(torch.equal(mean, expected) for mean in means)


class Paused:
    """A communication generator that is suspended at its `Join` request."""

    def __init__(self, kept: Kept, dialogue: CommGenerator[Tensor], pipeline: int) -> None:
        self._kept = kept
        self._dialogue = dialogue
        self._pipeline = pipeline
        kept.talk(self._until_it_joins(), pipeline)

    def _until_it_joins(self) -> CommGenerator[None]:
        request = next(self._dialogue)
        while not isinstance(request, Join):
            request = self._dialogue.send((yield request))

    def go_on(self, group: Group) -> Tensor:
        def rest() -> CommGenerator[Tensor]:
            answer: Any = group
            try:
                while True:
                    answer = yield self._dialogue.send(answer)
            except StopIteration as end:
                return end.value  # type: ignore[no-any-return]

        found: Tensor = self._kept.talk(rest(), self._pipeline)
        return found


def test_gradient_sent_early_is_not_sent_again() -> None:
    """This holds even if the whole gradient was sent before the backward ended."""
    kept = Kept(2)
    sync = sync_of("--kvstore", "dist_sync", "--slice-bytes", "256")
    for step, early in enumerate([(352, 0), (352,), ()], 1):
        for start in early:
            kept.talk(sync.send_early(weights(step), start, step))
        assert torch.equal(
            Paused(kept, sync.combine(weights(step), step, None), 0).go_on(Group(step, (0,))), weights(step)
        )
        assert {changes for store in kept.stores for *_, changes in store.ledger()} == {step}


def test_gradient_of_a_pipeline_outside_the_group_is_not_averaged() -> None:
    kept = Kept(2, pipelines=3)
    syncs = [sync_of("--kvstore", "dist_sync") for _ in range(3)]
    talks = [Paused(kept, sync.combine(weights(n), 1, None), n) for n, sync in enumerate(syncs)]
    assert torch.equal(talks[2].go_on(Group(5, (0, 2))), (weights(0) + weights(2)) / 2)


# --- dist_async


def trained(kept: Kept, *options: str, steps: int = 5, sync: BaseSynchroniser | None = None) -> Tensor:
    """Return the weights after some updates with gradients that do not depend on them."""
    sync = sync or sync_of("--kvstore", "dist_async", *options)
    x = weights()
    for step in range(1, steps + 1):
        x = kept.talk(sync.mix(torch.cat([x, weights(step)]), step, None, learning_rate=0.1 / step))[:COUNT]
    return x


def test_pipeline_lost_during_an_early_send_keeps_consistent_weights() -> None:
    kept = Kept(2)
    sync = sync_of("--kvstore", "dist_async", "--slice-bytes", "256")
    x = torch.cat([trained(kept, sync=sync, steps=1), weights(2)])
    early = sync.send_early(weights(2), 352, 2)
    answer = None
    while not isinstance(early.send(answer), AskServers):  # abandoned before the request is sent
        answer = ReplicaContext(0, 0, (0,), shares=(0.5, 0.5))
    assert kept.talk(sync.mix(x, 2, None)) is x
    assert not torch.equal(kept.talk(sync.mix(x, 3, None))[352:COUNT], x[352:COUNT])


RULES = {
    "sgd": ("--momentum", "0.9", "--weight-decay", "0.01", "--no-decay-norm-bias"),
    "adamw": ("--optimizer", "adamw", "--weight-decay", "0.1"),
    "lars": ("--optimizer", "lars", "--weight-decay", "0.01"),
    "lamb": ("--optimizer", "lamb", "--weight-decay", "0.01"),
    "adam": ("--optimizer", "adam", "--weight-decay", "0.01"),
    "rmsprop": ("--optimizer", "rmsprop", "--weight-decay", "0.01"),
    "adagrad": ("--optimizer", "adagrad", "--weight-decay", "0.01"),
    "signum": ("--optimizer", "signum", "--weight-decay", "0.01"),
}


@pytest.mark.parametrize("name", RULES)
def test_server_side_optimiser_equals_the_local_one(name: str) -> None:
    """With one replica, on one server and on four, including optimisers that need per-parameter norms."""
    options = RULES[name]
    settings = parse_resnet(["--kvstore", "dist_async", *options])
    x = weights()
    leaves = [
        torch.nn.Parameter(x[part.start : part.start + part.shape.numel()].view(part.shape).clone()) for part in PARTS
    ]
    free = [leaf for leaf in leaves if leaf.dim() == 1 and settings.no_decay_norm_bias]
    rest = [leaf for leaf in leaves if all(leaf is not other for other in free)]
    groups = [{"params": rest}, *([{"params": free, "weight_decay": 0.0}] if free else [])]
    rule = make_optimizer(name, learning_rate=0.1, momentum=settings.momentum, weight_decay=settings.weight_decay)(
        groups
    )
    for step in range(1, 6):
        for group in rule.param_groups:
            group["lr"] = 0.1 / step
        for leaf, part in zip(leaves, PARTS, strict=True):
            leaf.grad = weights(step)[part.start : part.start + part.shape.numel()].view(part.shape)
        rule.step()
    for servers in (1, 4):
        found = trained(Kept(servers, again=True), *options, "--slice-bytes", "400")
        for leaf, part in zip(leaves, PARTS, strict=True):
            there = found[part.start : part.start + part.shape.numel()].view(part.shape)
            torch.testing.assert_close(there, leaf.detach(), rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("name", RULES)
def test_server_optimiser_state_resumes_on_a_different_number_of_servers(name: str) -> None:
    options = ("--kvstore", "dist_async", *RULES[name])
    whole = trained(Kept(2), *RULES[name], steps=6)
    kept = Kept(2)
    first = sync_of(*options)
    x = trained(kept, sync=first, steps=3)
    kept.talk(first.final_average(x, Group(0, (0,))))
    known = first.state()
    assert known.keys() == first.state_keys
    later = Kept(3)
    resumed = sync_of(*options)
    resumed.load_state(copy.deepcopy(known))
    for step in range(4, 7):
        x = later.talk(resumed.mix(torch.cat([x, weights(step)]), step, None, learning_rate=0.1 / step))[:COUNT]
    torch.testing.assert_close(x, whole, rtol=1e-6, atol=1e-7)


def test_declared_optimiser_state_keys_match_the_optimisers() -> None:
    leaf = torch.nn.Parameter(torch.ones(2))
    for name, entry in OPTIMIZERS.items():
        keys = entry.server_state
        assert keys is None or state_keys(make_optimizer(name, learning_rate=0.1)([leaf])) == set(keys)


def push_stale_gradient(rule: str) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Push a gradient of pipeline 1 that is two updates stale.

    Returns the weights that it was computed at, the servers' weights before the push, the gradient, and the result.
    """
    kept = Kept(2, pipelines=2)
    options = ("--kvstore", "dist_async", "--async-rule", rule, "--momentum", "0", "--weight-decay", "0")
    syncs = [sync_of(*options) for _ in range(2)]

    def push(pipeline: int, x: Tensor, seed: int) -> Tensor:
        mixed = kept.talk(syncs[pipeline].mix(torch.cat([x, weights(seed)]), 1, None, learning_rate=0.5), pipeline)
        return mixed[:COUNT]  # type: ignore[no-any-return]

    had = push(1, weights(), 1)
    there = push(0, push(0, had, 2), 3)
    return had, there, weights(4), push(1, had, 4)


def test_async_rules_compensate_for_stale_gradients() -> None:
    had, there, g, x = push_stale_gradient("plain")
    torch.testing.assert_close(x, there - 0.5 * g)
    had, there, g, x = push_stale_gradient("staleness-lr")
    torch.testing.assert_close(x, there - 0.5 / 2 * g)
    had, there, g, x = push_stale_gradient("dc-asgd")
    torch.testing.assert_close(x, there - 0.5 * (g + 0.04 * g * g * (there - had)))


def test_staleness_lr_scales_down_stale_waves() -> None:
    kept = Kept(2, pipelines=2)
    client = [ParameterServerClient(rules={"async": "staleness-lr"}) for _ in range(2)]
    for pipeline, each in enumerate(client):
        each.begin(PARTS)
        kept.talk(each.start(weights()), pipeline)
    ones = torch.ones(COUNT)
    for _ in range(3):
        x = kept.talk(client[0].add(ones, factor=1.0), 0)
    torch.testing.assert_close(x, weights() + 3)
    torch.testing.assert_close(kept.talk(client[1].add(ones, factor=1.0), 1), weights() + 3 + 1 / 3)


def test_own_pushes_do_not_count_as_staleness() -> None:
    """With --wave reference, nine of ten pushes pull no weights."""
    kept = Kept(2, again=True)
    client = ParameterServerClient(rules={"async": "staleness-lr"})
    kept.talk(client.start(weights()))
    for _ in range(3):
        kept.talk(client.add(torch.ones(COUNT), factor=1.0, reply=False))
    torch.testing.assert_close(kept.talk(client.read(weights())), weights() + 3)


# --- duplicate requests and lost pipelines


def test_duplicate_push_is_applied_once_and_a_lost_pipelines_push_is_ignored() -> None:
    kept = Kept(2, pipelines=2, again=True)
    client = ParameterServerClient()
    client.begin(PARTS)
    x = kept.talk(client.start(weights()))
    x = kept.talk(client.add(torch.ones(COUNT), factor=0.5))
    torch.testing.assert_close(x, weights() + 0.5)
    kept.lives[0] = 1
    other = ParameterServerClient()
    kept.talk(other.read(x), 1)  # this request tells the servers of the loss
    kept.lives[0] = 0
    made = dict(kept.stores[0].shards[0, 0].made)
    questions: list[Any] = []

    def late() -> CommGenerator[None]:
        yield from client.add(torch.ones(COUNT), factor=1.0)

    talk = late()
    answer = None
    while not isinstance(request := talk.send(answer), AskServers):
        answer = ReplicaContext(0, 0, (0, 1), shares=(0.5, 0.5), generations={0: 0})
    questions = [kept.stores[p - SERVERS].answer(request.stream, 0, q) for p, q in request.questions]
    assert set(map(type, questions)) == {type(None)} and kept.stores[0].shards[0, 0].made == made


def test_restarted_server_reports_missing_weights() -> None:
    client = ParameterServerClient()
    with pytest.raises(LookupError, match="the weights of stage 0 are not stored"):
        Kept().talk(client.read(weights()))


# --- 2-bit compression


def test_two_bit_compression_matches_mxnet_and_keeps_the_residual() -> None:
    """As in MXNet, the threshold applies to the gradient summed over the batch: 4 times the mean gradient."""
    kept = Kept(3)
    options = ("--kvstore", "dist_sync", "--gc-type", "2bit", "--gc-threshold", "0.5")
    sync = sync_of(*options)
    total = torch.zeros(COUNT)
    sent = torch.zeros(COUNT)
    for step in range(1, 30):
        g = weights(step) / 16
        total += g
        mean = Paused(kept, sync.combine(g, step, None), 0).go_on(Group(step, (0,)))
        assert set((mean * 4).unique().tolist()) <= {-0.5, 0.0, 0.5}
        sent += mean
    (error,) = sync.state().values()
    torch.testing.assert_close(sent + error / 4, total, rtol=0, atol=1e-5)


# --- option validation


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ("--pipeline hetpipe --preduce", "--preduce and --pipeline hetpipe cannot be combined; use only one"),
        ("--kvstore dist_sync --adpsgd", "--adpsgd and --kvstore dist_sync cannot be combined; use only one"),
        ("--kvstore dits_sync", "--kvstore dits_sync: choose from local, device, nccl, dist_sync, dist_async; did you"),
        ("--gc-type 2bit", "--gc-type 2bit needs --kvstore or --pipeline hetpipe"),
        ("--staleness 2", "--staleness needs --pipeline hetpipe"),
        ("--pipeline hetpipe --staleness 1.5", "--staleness: expected a whole number of waves (0 or more) or inf"),
        (
            "--pipeline hetpipe --async-rule dc-asgd",
            "--async-rule dc-asgd cannot be used with hetpipe: its servers receive updates, not",
        ),
        (
            "--sync hetpipe --pipeline gpipe",
            "--pipeline gpipe cannot be used with hetpipe, whose pipelines run PipeDream",
        ),
    ],
)
def test_incompatible_options_exit_with_a_one_line_error(
    options: str, complaint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        parse_resnet(options.split())
    told = capsys.readouterr().err
    assert ended.value.code == 2 and told.count("\n") == 1 and complaint in told


@pytest.mark.parametrize(
    ("kvstore", "sync"),
    {
        "local": "allreduce",
        "device": "allreduce",
        "nccl": "allreduce",
        "dist": "dist_sync",
        "dist_sync_device": "dist_sync",
        "dist_device_sync": "dist_sync",
        "dist_async_device": "dist_async",
    }.items(),
)
def test_kvstore_names_are_parsed_as_in_mxnet(kvstore: str, sync: str) -> None:
    assert Settings(kvstore=kvstore).synchroniser == sync
    assert parse_resnet(["--kv-store", kvstore]).synchroniser == sync
