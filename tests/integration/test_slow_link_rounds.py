"""Partial reduce on a link on which a round takes several updates, replayed by `examples/algorithms.py`."""

import time
from collections import Counter
from unittest import mock

import pytest
import torch
from torch import nn

from pipeline.replicas.p2p import frames
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.replayed_jobs import Job, Overflowing, events, largest_difference
from tests.helpers.scripts.algorithms_script import WIDTH

HIDDEN = 40_000  # a layer has 4 MB, and so eight parts
BYTES_PER_S = 4.8e6  # of each connection
PAUSE_S = 0.1  # of each pass


class Wide(Overflowing):
    def __init__(self):
        super().__init__()
        layers = [nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, WIDTH)) for _ in range(2)]
        self.layers = nn.ModuleList(layers).to(torch.float64)


def slow_link():
    send_frame = frames.send_frame

    def send_slowly(wire, header, *payload):
        if header.kind == frames.FrameKind.PART:
            time.sleep(sum(map(len, payload)) / BYTES_PER_S)
        return send_frame(wire, header, *payload)

    return mock.patch.object(frames, "send_frame", send_slowly)


@thorough(except_cases=["2"])
@scenario("2x2")
@pytest.mark.parametrize("stages", [2, 1])
def test_long_rounds_have_young_corrections_and_replay_to_equal_weights(stages):
    job = Job(stages=stages, batches=48 // stages, model_class=Wide, learning_rate=0.0001, momentum=0.5)
    pauses = f"random:probability=1,seconds={PAUSE_S}+random:pipeline=1,probability=1,seconds={2 * PAUSE_S}"
    with slow_link():
        result = job.train(f"--preduce --overlap-sync --no-shared-memory --hetero {pauses}")
    if not result.is_main:
        return
    assert largest_difference(result.weights, job.replay(job.recorded_averaging())) < 1e-9

    for pipeline in range(job.pipelines):
        times_averaged = Counter()
        for event in events(pipeline, 0, "round"):
            for name, start, stop in event["weights"]:
                times_averaged[name] += (stop - start) / result.weights[name].numel()
        assert max(times_averaged.values()) == pytest.approx(min(times_averaged.values()))

    last = len(events(0, 0, "update"))
    parts = [event for event in events(0, 0, "round") if event["step"] < last]
    first_round = [event for event in parts if event["round"] == parts[0]["round"]]
    assert first_round[-1]["applied"] - first_round[0]["step"] >= 2, "the link is slow"
    # A part is read only when its turn comes. By then, all but the two before it have returned, and are added with the
    # next update at the latest. So a correction's age does not grow with the round, however busy the machine is.
    for returned, later in zip(parts, parts[3:], strict=False):
        if later["round"] == returned["round"]:
            assert returned["applied"] <= later["step"] + 1
    assert first_round[-1]["step"] > first_round[0]["step"]
