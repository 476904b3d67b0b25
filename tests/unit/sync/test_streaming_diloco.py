"""Streaming DiLoCo and SparseLoCo in simulated jobs, against a plain loop and under faults; and their options."""

from collections import defaultdict
from functools import partial
from math import inf
from typing import Any

import pytest
import torch
from torch import Size, Tensor

from pipeline.checkpointing.migrations import restore_settings
from pipeline.cli import parse_resnet
from pipeline.settings import Settings
from pipeline.simulation.events.fake_weights import FakeWeights
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.model_averaging.fragments import FragmentSchedule, WeightOrder, split_into_fragments
from pipeline.sync.model_averaging.local_sgd import LocalSgd
from pipeline.sync.model_averaging.streaming_diloco import StreamingDiLoCo
from pipeline.sync.protocol import Part
from tests.conftest import thorough
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob, Fault
from tests.helpers.references.streaming_loop import StreamingLoop, fragments_of, int8, top_k

SHAPES = (Size((40, 16)), Size((16,)), Size((10, 13)), Size((14,)))
SIZES = [shape.numel() for shape in SHAPES]
STREAMING = {"outer": "diloco", "local_steps": 8, "fragments": 4, "overlap_steps": 1, "compressor": "int8"}


def initial() -> Tensor:
    return torch.linspace(-1, 1, sum(SIZES), dtype=torch.float64)


def step_of(x: Tensor, pipeline: int, update: int) -> Tensor:
    """Return a step that depends on the replica and on all weights, so that a late or early correction shows."""
    target = torch.randn(len(x), generator=torch.Generator().manual_seed(1000 * pipeline + update), dtype=x.dtype)
    return 0.1 * (target - x - x.flip(0).sin())


class Weights(FakeWeights):
    size = sum(SIZES)
    parts = tuple(Part(f"p{at}", shape, sum(SIZES[:at])) for at, shape in enumerate(SHAPES))

    def __init__(self, seed: int, stage: int, pipeline: int) -> None:
        super().__init__(seed, stage, pipeline)
        self.x = initial()
        self._pipeline = pipeline

    def update(self, rate: float) -> None:
        self.x = self.x + step_of(self.x, self._pipeline, self.updates)
        self.updates += 1


def simulate(options: dict[str, Any], *, batches: int, **job: Any) -> CheckedRun:
    sync = partial(make_synchroniser, Settings(local_sgd=True, **options))
    run = CheckedRun(CheckedJob(sync=sync, numbers=Weights, samples=batches, batch_size=1, **job))
    run.run(300.0)
    assert not run.unfinished()
    return run


@pytest.mark.parametrize(
    ("options", "reference"),
    [
        (STREAMING, {"steps": 8, "fragments": 4, "overlap": 1, "compress": int8}),
        ({"outer": "diloco", "overlap_steps": 1}, {"steps": 4, "overlap": 1}),
        ({"outer": "diloco", "local_steps": 7, "fragments": 3}, {"steps": 7, "fragments": 3}),
        ({"outer": "diloco", "fragments": 4, "overlap_steps": 4}, {"steps": 4, "fragments": 4, "overlap": 4}),
        ({"outer": "sparseloco"}, {"steps": 4, "compress": top_k, "sparse": True}),
        (
            {**STREAMING, "outer": "sparseloco"},
            {"steps": 8, "fragments": 4, "overlap": 1, "compress": partial(top_k, values=int8), "sparse": True},
        ),
    ],
)
def test_jobs_equal_the_plain_loop_whatever_the_latency(options: dict[str, Any], reference: dict[str, Any]) -> None:
    """Three replicas make 19 updates an epoch."""
    replicas = [initial() for _ in range(3)]
    loop = StreamingLoop([list(map(Tensor.view, x.split(SIZES), SHAPES)) for x in replicas], **reference)
    for update in range(38):
        for pipeline, x in enumerate(replicas):
            x += step_of(x, pipeline, update)
        loop.after_update()
        if update % 19 == 18:
            loop.end_segment()
    for delay_s in (0.0, 0.02):
        run = simulate(options, batches=57, pipelines=3, epochs=2, delay_s=delay_s)
        for worker in run.workers.values():
            torch.testing.assert_close(worker.numbers.x, replicas[0], atol=1e-6, rtol=0)
            assert torch.equal(worker.numbers.x, worker.sync.state()["anchor"])


def test_a_round_that_a_finished_replica_would_miss_is_left_to_the_end_of_the_segment() -> None:
    """The first of two replicas makes a fourth update, after which a fragment is due."""
    replicas = [initial() for _ in range(2)]
    loop = StreamingLoop([list(map(Tensor.view, x.split(SIZES), SHAPES)) for x in replicas], steps=4, fragments=2)
    for update in range(4):
        for pipeline, x in enumerate(replicas[: 2 if update < 3 else 1]):
            x += step_of(x, pipeline, update)
        loop.after_update(only=None if update < 3 else [0])
    loop.end_segment()
    run = simulate({"outer": "diloco", "fragments": 2}, batches=7, epochs=1)
    for worker in run.workers.values():
        torch.testing.assert_close(worker.numbers.x, replicas[0], atol=1e-6, rtol=0)


@pytest.mark.parametrize("is_alike", [True, False])
def test_the_start_copies_only_weights_that_differ_and_no_outer_state(is_alike: bool) -> None:
    def numbers(seed: int, stage: int, pipeline: int) -> Weights:
        made = Weights(seed, stage, pipeline)
        made.x[-1] += 0 if is_alike else pipeline
        return made

    sync = partial(make_synchroniser, Settings(local_sgd=True, outer="sparseloco"))
    run = CheckedRun(CheckedJob(sync=sync, numbers=numbers, samples=2, batch_size=1, epochs=1)).run(300.0)
    first, second = run.workers.values()
    assert round(first.elastic_group.p2p.sent.frames / initial().nbytes) == (0 if is_alike else 1)
    assert torch.equal(first.numbers.x, second.numbers.x)


def test_one_fragment_without_overlap_is_blocking_diloco() -> None:
    found = [simulate({"outer": "diloco", **more}, batches=24, epochs=2) for more in ({}, {"fragments": 1})]
    assert [type(run.workers[0, 0].sync) for run in found] == [LocalSgd, StreamingDiLoCo]
    torch.testing.assert_close(*(run.workers[0, 0].numbers.x for run in found), atol=1e-12, rtol=0)


@thorough(except_cases=["diloco"])
@pytest.mark.parametrize("outer", ["diloco", "sparseloco"])
def test_anchors_agree_two_rounds_after_a_kill_and_after_the_return(outer: str, monkeypatch: Any) -> None:
    """Kills at many moments: some break a round at one survivor only, and a replica that returns is always stale."""
    rounds: dict[tuple[int, int, int], list[tuple[tuple[int, ...], tuple[int, float]]]] = defaultdict(list)
    usual = StreamingDiLoCo.round
    runs = 0
    differed = 0

    def observed(sync: StreamingDiLoCo, fragment: Any, sent: Tensor, group: Any, **more: Any) -> Any:
        found = fragment.number, float(fragment.take(sync.state()["anchor"]).sum())
        key = runs, group.round, fragment.number if more.get("is_last") else 0
        rounds[key].append((tuple(group.generations[each] + 100 * each for each in group.members), found))
        return usual(sync, fragment, sent, group, **more)

    monkeypatch.setattr(StreamingDiLoCo, "round", observed)
    options = {"outer": outer, "local_steps": 4, "fragments": 2, "overlap_steps": 1}
    for runs in range(6):
        kill = Fault(0.1 + 0.0013 * runs, "killed", runs % 3, 0, (0.01, inf)[runs // 3])
        simulate(options, batches=210, pipelines=3, epochs=1, delay_s=0.003, faults=(kill,), seed=runs)
        members = ()
        since = 0
        settled = set()
        for (run, *_), seen in sorted(rounds.items()):
            if run == runs:
                since = since + 1 if seen[0][0] == members else 0
                members = seen[0][0]
                agree = len({found for _, found in seen}) == 1
                assert agree or since < 2 * options["fragments"]
                differed += not agree
                settled |= {members} if since > 2 * options["fragments"] else set()
        assert any(each != (0, 100, 200) and len(each) == 3 - runs // 3 for each in settled)
    assert differed


@pytest.mark.parametrize("name", COMPRESSORS)
def test_every_compressor_leaves_equal_replicas(name: str) -> None:
    run = simulate({**STREAMING, "compressor": name}, batches=20, epochs=1)
    first, second = (worker.numbers.x for worker in run.workers.values())
    assert torch.equal(first, second) and first.isfinite().all()


@pytest.mark.parametrize("count", [1, 2, 3, 8, 50])
def test_fragments_cover_each_weight_once_as_the_reference_divides_them(count: int) -> None:
    order = WeightOrder.of((part.name, part.name, part.shape.numel()) for part in Weights.parts)
    ours = split_into_fragments(Weights.parts, order, count)
    expected = [
        [(f"p{index}", sum(SIZES[:index]) + span.start, span.stop - span.start) for index, span in each]
        for each in fragments_of([torch.empty(shape) for shape in SHAPES], count)
    ]
    assert [[(part.name, part.start, part.shape.numel()) for part in each] for each in ours] == expected


def test_every_fragment_is_due_once_in_every_period() -> None:
    for steps in range(1, 20):
        for count in range(1, steps + 1):
            due = map(FragmentSchedule(local_steps=steps, fragments=count).due, range(1, 2 * steps + 1))
            assert [each for each in due if each is not None] == 2 * list(range(count))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--fragments 2", "--fragments needs --local-sgd"),
        ("--local-sgd --compressor top-k", "which accepts bf16 or int8; use one of these, or use --outer diloco"),
        ("--local-sgd --outer slowmo --fragments 2", "needs --outer diloco or --outer sparseloco"),
        ("--local-sgd --outer diloco --fragments 8", "--fragments 8 with --local-steps 4: expected at most 4"),
        ("--local-sgd --outer diloco --overlap-steps 5", "--overlap-steps 5 with --local-steps 4"),
        ("--local-sgd --outer diloco --fragments 2 --host-steps 2", "--host-steps does not work with --fragments 2"),
        ("--local-sgd --outer sparseloco --sync-buffers", "--sync-buffers does not work with --outer sparseloco"),
        ("--local-sgd --outer sparseloco --outer-momentum 0.5", "uses error feedback instead"),
        ("--local-sgd --outer sparseloco --compressor sign", "choose top-k:FRACTION"),
        ("--sync osgp --overlap-steps 0", "osgp needs at least 1"),
    ],
)
def test_options_that_do_not_fit_are_refused(flags: str, message: str, capsys: Any) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse_resnet(flags.split())
    assert message in capsys.readouterr().err


def test_the_overlap_that_releases_stored_by_default_leaves_diloco_blocking() -> None:
    stored = Settings(local_sgd=True, outer="diloco").to_values() | {"overlap_steps": 1}
    assert restore_settings(stored).streams
    del stored["fragments"]
    assert not restore_settings(stored).streams
