"""Gossip algorithms: agreement with their papers, mean preservation, consensus rate and loss of a neighbour."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from pipeline.core.peers import Group
from pipeline.core.topologies.topology import read_topology
from pipeline.errors import GroupBroken, UserError
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import Exchange, ReplicaContext
from pipeline.sync.compression import make_compressor
from pipeline.sync.decentralized.base import quality
from pipeline.sync.decentralized.d_psgd import DPsgd
from pipeline.sync.decentralized.neighbor_estimates import default_stepsize
from tests.conftest import thorough
from tests.helpers.references.reference_algorithms import (
    COMPRESSORS,
    RATE,
    REPLICAS,
    WEIGHTS,
    Compressing,
    Rows,
    gradients,
    make_replicas,
    ring,
    start,
)
from tests.helpers.sync_harness import Replicas
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun

pytestmark = pytest.mark.forkable

STEPS = 50
W = ring()


# reference implementations; the first message is uncompressed


def d_psgd(compress: Compressing) -> Rows:
    """Lian et al. 2017, section 4: adapt, then combine."""
    x = start()
    for step in range(1, STEPS + 1):
        x = W @ (x - RATE * gradients(x, step))
    return x


def choco(compress: Compressing, stepsize: float = 0.4) -> Rows:
    """Koloskova et al. 2019, algorithm 2 (memory-efficient), with the exchange finished before the next gradient."""
    x = start()
    public = np.zeros_like(start())
    for step in range(1, STEPS + 1):
        x = x - RATE * gradients(x, step)
        message = x if step == 1 else compress(x - public)
        public = public + message
        x = x + stepsize * (W @ public - public)
    return x


Reference = Callable[[Compressing], Rows]
REFERENCES: dict[str, tuple[Reference, dict[str, Any]]] = {
    "d_psgd": (d_psgd, {}),
    "parallel_choco": (choco, {"consensus_stepsize": 0.4}),
}
CASES = [(name, None) for name in REFERENCES if name == "d_psgd"] + [
    (name, compressor) for name in REFERENCES if name != "d_psgd" for compressor in COMPRESSORS
]


@pytest.mark.parametrize(("name", "compressor"), CASES)
def test_fifty_steps_match_the_reference(name: str, compressor: str | None) -> None:
    paper, options = REFERENCES[name]
    ours = make_replicas(sync=name, compressor=compressor, topology="ring", **options).run_steps(range(1, STEPS + 1)).x
    expected = paper(COMPRESSORS[compressor or "none"])
    np.testing.assert_allclose(ours, expected, atol=1e-6)  # scales travel as float32
    assert np.abs(expected - start()).max() > 0.1, "it has learnt something"


@pytest.mark.parametrize("name", ["d_psgd", "sgp", "parallel_choco", "deep_squeeze", "dcd_psgd", "ecd_psgd"])
def test_local_steps_skip_exchanges(name: str) -> None:
    """Replicas mix after each of the first three steps, then every fourth; DCD and ECD mix the weights from before the
    local steps.
    """
    options = {} if name in ("d_psgd", "sgp") else {"compressor": "none"}
    ours = (
        make_replicas(sync=name, topology="ring", local_steps=4, initial_steps=3, **options)
        .run_steps(range(1, STEPS + 1))
        .x
    )
    x = start()
    after_last_exchange = x
    for step in range(1, STEPS + 1):
        x = x - RATE * gradients(x, step)
        if step > 3 and step % 4 != 0:
            continue
        if name not in ("dcd_psgd", "ecd_psgd"):
            x = W @ x
        elif step > 1:  # their first message only tells the neighbours their weights
            local_progress = x - after_last_exchange
            x = W @ after_last_exchange + local_progress
        after_last_exchange = x
    np.testing.assert_allclose(ours, x, atol=1e-6)


def test_uncompressed_choco_equals_d_psgd_with_stale_gradients() -> None:
    """x <- W x - lr g(x): the exchange overlaps the gradient computation."""
    x = make_replicas(sync="parallel_choco", compressor="none").run_overlapped_steps(range(1, STEPS)).x
    expected = start()
    for step in range(1, STEPS):
        expected = W @ expected - RATE * gradients(expected, step)
    np.testing.assert_allclose(x, expected, atol=1e-12)


def test_d_psgd_on_the_complete_graph_is_all_reduce() -> None:
    x = make_replicas(sync="d_psgd", topology="complete").run_steps(range(1, STEPS)).x
    expected = start()
    for step in range(1, STEPS):
        expected = expected - RATE * gradients(expected, step).mean(0)
    np.testing.assert_allclose(x, expected, atol=1e-12)
    assert (x == x[0]).all()


# mean preservation and consensus rate


def apart(replicas: int = REPLICAS, size: int = WEIGHTS) -> Rows:
    """Return different random weights for each replica."""
    return np.random.default_rng(3).standard_normal((replicas, size))


def gossiped(x: Rows, rounds: int, **settings: Any) -> Rows:
    """Return the weights after `rounds` of gossip without training."""
    trained = make_replicas(len(x), **settings)
    trained.replicas.models = {n: torch.from_numpy(row.copy()) for n, row in enumerate(x)}
    for step in range(1, rounds + 1):
        trained.replicas.mix(trained.syncs, step, 0.0)
    return trained.x


@pytest.mark.parametrize("name", ["d_psgd", "parallel_choco"])
def test_gossip_preserves_the_mean(name: str) -> None:
    x = apart()
    for topology in ("ring", "star", "hypercube"):
        y = gossiped(x, 60, sync=name, topology=topology)
        np.testing.assert_allclose(y.mean(0), x.mean(0), atol=1e-12)
        assert np.ptp(y, axis=0).max() < 0.2 * np.ptp(x, axis=0).max()


@pytest.mark.parametrize("topology", ["ring", "torus", "exponential", "star"])
def test_exact_gossip_converges_at_the_rate_of_the_second_eigenvalue(topology: str) -> None:
    (matrix,) = read_topology(topology).of(REPLICAS)
    whole = np.array([[row.get(other, 0.0) for other in range(REPLICAS)] for row in matrix])
    second = np.sort(np.abs(np.linalg.eigvals(whole)))[-2]
    distances = [
        np.linalg.norm(y - y.mean(0))
        for y in (gossiped(apart(), n, sync="d_psgd", topology=topology) for n in (20, 30))
    ]
    assert (distances[1] / distances[0]) ** 0.1 == pytest.approx(second, rel=0.05)


@pytest.mark.parametrize("replicas", [5, 6, 7])
def test_base_k_reaches_the_exact_mean_for_any_number_of_replicas(replicas: int) -> None:
    rounds = len(read_topology("base-k").of(replicas))
    x = apart(replicas)
    np.testing.assert_allclose(
        gossiped(x, rounds, sync="d_psgd", topology="base-k"), [x.mean(0)] * replicas, atol=1e-12
    )


@thorough(except_cases=["top-k-*"])
@pytest.mark.parametrize(("compressor", "expected"), [("none", 1.0), ("bf16", 1.0), ("sign", 0.46), ("top-k", 0.049)])
def test_choco_reaches_consensus_with_the_default_step_size(compressor: str, expected: float) -> None:
    assert default_stepsize(make_compressor(compressor, Settings())) == pytest.approx(expected, rel=0.1)
    x = apart(size=400)
    y = gossiped(x, 300, sync="parallel_choco", compressor=compressor)
    assert np.linalg.norm(y - x.mean(0)) < 0.25 * np.linalg.norm(x - x.mean(0))


# lost neighbours


@pytest.mark.parametrize("name", ["d_psgd", "sgp", "parallel_choco"])
def test_survivors_restart_on_the_smaller_ring(name: str) -> None:
    """The neighbours of a lost replica keep their weights in that step; then the ring closes again."""
    trained = make_replicas(sync=name, topology="ring").run_steps(range(1, 10))
    before = dict(trained.replicas.models)
    trained.replicas.lost = (3,)
    for step in (10, 11):  # the loss takes some steps to reach every replica
        trained.replicas.mix(trained.syncs, step, RATE)
        assert all(torch.equal(trained.replicas.models[near], before[near]) for near in (2, 4))
    assert not torch.equal(trained.replicas.models[0], before[0]), "others know nothing of it"
    trained.replicas.lost = ()
    del trained.replicas.models[3]
    left = Replicas([x.clone() for x in trained.replicas.models.values()])
    fresh = [make_synchroniser(Settings(sync=name, topology="ring")) for _ in range(7)]
    for step in range(12, 20):
        trained.replicas.mix([sync for n, sync in enumerate(trained.syncs)], step, RATE)
        left.mix(fresh, step, RATE)
    for ours, theirs in zip(trained.replicas.models.values(), left.models.values(), strict=True):
        assert torch.equal(ours, theirs)


@pytest.mark.parametrize(
    "options",
    [
        {"sync": "d_psgd", "topology": "ring"},
        {"sync": "relaysum", "topology": "binary-trees"},
        {"sync": "parallel_choco", "topology": "ring", "consensus_stepsize": "auto"},
    ],
    ids=lambda options: options["sync"],
)
def test_broken_exchange_does_not_skip_the_later_exchanges_of_the_step(options: dict[str, Any]) -> None:
    """The other neighbours have not noticed the loss and wait in those exchanges."""

    def requests(*, broken: bool) -> list[Any]:
        sync = make_synchroniser(Settings(**options))
        x = torch.ones(6)
        sync.begin(x[:4])
        mixing = sync.mix(x, 1, Group(1, (0, 1, 2, 3), "test"))
        found = []
        next(mixing)
        with contextlib.suppress(StopIteration):
            request = mixing.send(ReplicaContext(0, 1, (0, 1, 2, 3)))
            while True:
                found.append(getattr(request, "stream", "broadcast"))
                if broken:
                    request = mixing.throw(GroupBroken(2))
                else:
                    request = mixing.send(request.payloads if isinstance(request, Exchange) else request.x)
        return found

    assert requests(broken=True) == requests(broken=False) and len(requests(broken=True)) >= 2


def test_state_appended_to_the_weights_is_mixed_uncompressed() -> None:
    """Momentum and running statistics, if synchronised, follow the weights in the flat vector."""
    x = torch.from_numpy(apart(4, 6))
    syncs = [make_synchroniser(Settings(sync="parallel_choco", compressor="sign")) for _ in x]
    for sync in syncs:
        sync.begin(x[0][:4])
    replicas = Replicas(list(x))
    for step in (1, 2):
        replicas.mix(syncs, step)
    rest = np.stack([model[4:].numpy() for model in replicas.models.values()])
    np.testing.assert_allclose(rest, ring(4) @ ring(4) @ x[:, 4:].numpy())


# start-up message and validation


def test_start_up_message_reports_the_consensus_rate() -> None:
    output = {name: quality(read_topology(name).of(8)) for name in ("complete", "ring", "base-k", "binary-trees")}
    assert output == {
        "complete": "exact consensus after every step",
        "ring": "spectral gap 0.195",
        "base-k": "exact consensus after 3 steps",
        "binary-trees": "spectral gap 0.304 in 2 steps",
    }
    assert DPsgd(read_topology("ring")).describe(stages=2, pipelines=8) == "ring of 8: spectral gap 0.195"
    assert DPsgd(read_topology("hypercube")).describe(stages=2, pipelines=1) == ""


@pytest.mark.parametrize(
    ("sync", "topology", "words"),
    [
        (
            "parallel_choco",
            "one-peer-exponential",
            "CHOCO-SGD needs a static graph and an undirected graph; for 8 replicas use "
            "complete, ring, torus, star, chain, hypercube, random-regular",
        ),
        ("d_psgd", "torus:2", "torus takes no parameter; use torus"),
        ("d_psgd", "social", "not defined for 8 replicas; the nearest valid sizes are 32"),
    ],
)
def test_unsuitable_topology_is_rejected(sync: str, topology: str, words: str) -> None:
    with pytest.raises(UserError) as error:
        make_synchroniser(Settings(sync=sync, topology=topology)).describe(1, 8)
    assert str(error.value) == f"--topology {topology}: {words}"


@pytest.mark.parametrize("compressor", ["random-k-unbiased:0.1", "qsgd:4"])
def test_non_contractive_compressor_is_rejected(compressor: str) -> None:
    for sync in ("parallel_choco", "beer"):
        with pytest.raises(UserError, match=f"--compressor {compressor} is not contractive: .* or qsgd-biased:4"):
            make_synchroniser(Settings(sync=sync, compressor=compressor))


# jobs


@pytest.mark.integration
@thorough
def test_jobs_gossip_on_a_ring_and_report_bytes_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HETURUN_NO_PLOTS")
    options: dict[str, Any] = {"task": {"train_size": 48}, "batch_size": 4, "pipeline": "dp", "microbatches": None}
    options |= {"epochs": 1, "consensus_every": 1}
    output = heturun(tmp_path / "ring", "local_1x4", launcher="threads", sync="d_psgd", topology="ring", **options)
    assert "ring of 4: spectral gap 0.667" in output
    output = heturun(tmp_path / "choco", "local_1x4", launcher="local", sync="parallel_choco", **options)
    assert "ring of 4: spectral gap 0.667, consensus step size 0.46" in output
    options |= {"launcher": "threads", "sync": "parallel_choco"}
    output = heturun(tmp_path / "auto", "local_1x4", consensus_stepsize="auto", local_steps=2, **options)
    assert "ring of 4: spectral gap 0.667, consensus step size to be tuned" in output
    heturun(tmp_path / "led", "local_1x4", sync_momentum="quasi-global", momentum=0.9, **options)
    sent = [summary(tmp_path / name)["ranks"][0]["mixing"]["mixed_bytes"] for name in ("ring", "choco")]
    assert sent[1] < sent[0]
    events = [json.loads(line) for line in (tmp_path / "ring" / "metrics.jsonl").read_text().splitlines()]
    (sent_event,) = [event for event in events if event["event"] == "sent"]
    everybody = [rank["mixing"] for rank in summary(tmp_path / "ring")["ranks"]]
    assert sent_event["bytes"] == pytest.approx(sum(mixing["mixed_bytes"] for mixing in everybody), rel=0.01)
    assert sent_event["payload_bytes"] == pytest.approx(sum(mixing["payload_bytes"] for mixing in everybody), rel=0.01)
    assert sent_event["bytes_per_update"] == sent_event["bytes"] / sent_event["update"] > 0
    assert (tmp_path / "ring" / "out" / "accuracy.png").exists()
