"""`--hetero link:between=replicas`: its syntax, its queue, its frames over TCP, and its simulation."""

import math
import socket
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from pipeline.analysis.simulate import efficiency_of, predict, settings_of
from pipeline.core.replica_link import LinkQueue
from pipeline.errors import UserError
from pipeline.hetero.parse import parse_profile
from pipeline.hetero.slowdowns import check_places
from pipeline.placement import Place, grid
from pipeline.replicas.p2p import frames
from pipeline.replicas.p2p.wire import Wire
from pipeline.replicas.static import StaticReplicas
from pipeline.train.emulated import emulated_replica_link

LINK = "link:between=replicas,bandwidth=1MB"
FLAP = "flap:between=replicas,bandwidth=1MB,every=10,probability=1,lasts=5,factor=4"
PLACES = [Place(pipeline, stage, "w0") for pipeline in range(2) for stage in range(2)]


def test_a_link_is_between_stages_unless_it_says_otherwise():
    profile = parse_profile(f"{LINK},pipeline=last+link:bandwidth=2MB").on(PLACES, seed=0)
    assert profile.edges(PLACES[2:]) == {(0, 1): 2e6, (1, 0): 2e6}
    assert [profile.replica_bandwidth(place) for place in PLACES] == [math.inf, math.inf, 1e6, 1e6]
    assert not parse_profile("link:between=stages,bandwidth=2MB").replica_links


def test_a_flapping_link_is_slow_for_its_share_of_the_time():
    profile = parse_profile(FLAP).on(PLACES, seed=0)
    rates = [profile.replica_bandwidth(PLACES[0], tenths / 10) for tenths in range(100)]
    assert sorted(rates) == [0.25e6] * 50 + [1e6] * 50
    assert profile.first_s(PLACES[:1]) == pytest.approx(rates.index(0.25e6) / 10, abs=0.1)


@pytest.mark.parametrize(
    ("text", "places", "message"),
    [
        ("link:between=hosts,bandwidth=1MB", PLACES, "between= must be stages or replicas, not 'hosts'"),
        ("slow:between=replicas,factor=2", PLACES, "unknown argument between"),
        (f"{LINK},stage=2", PLACES, "selects nothing"),
        (LINK, PLACES[:2], "a single pipeline has no replicas"),
        ("link:bandwidth=1MB", PLACES[::2], "add between=replicas"),
    ],
)
def test_a_link_that_would_slow_nothing_is_refused(text, places, message):
    with pytest.raises(UserError, match=message):
        check_places(parse_profile(text), places, has_servers=False)


def test_nccl_refuses_the_link():
    settings = settings_of("train_resnet.py", f"--preduce --replica-transport nccl --hetero {LINK}".split())
    world = SimpleNamespace(places=PLACES, rank=0, num_pipelines=2, pipeline=0, stage=0, uses_nccl=True)
    with pytest.raises(UserError, match="cannot slow NCCL; remove --replica-transport"):
        emulated_replica_link(settings, world)

    world.replica_link = emulated_replica_link(settings_of("train_resnet.py", ["--hetero", LINK]), world)
    sections = mock.MagicMock(held_by=lambda *place: ())
    with pytest.raises(UserError, match="cannot slow NCCL, which carries this all-reduce"):
        StaticReplicas(SimpleNamespace(world=world), None, None, None, sections=sections, late=frozenset())


def test_messages_queue_but_headers_pass_and_idle_time_is_not_saved_up():
    clock = iter([0.0, 0.5, 10.0])
    queue = LinkQueue(lambda at_s: 1000.0, now=lambda: next(clock))
    assert [queue.enqueue(nbytes) for nbytes in (2000, 1000, 40, 500)] == [2.0, 2.5, 0.0, 0.5]


def test_the_receiver_of_a_frame_waits_and_its_sender_does_not():
    one, other = socket.socketpair()
    with one, other, mock.patch.object(frames.time, "sleep") as sleep:
        sender = Wire(one)
        sender.slow_link = LinkQueue(lambda at_s: 1.0)
        started = time.time()
        sent = frames.send_frame(sender, frames.Header(frames.FrameKind.PART, 3, 0), memoryview(bytes(1000)))
        assert not sleep.called and sent.payload == 1000

        header = frames.receive_header(Wire(other))
    assert (header.kind, header.sender, header.nbytes) == (frames.FrameKind.PART, 3, 1000)
    assert 1000 - (time.time() - started) - 1e-3 <= sleep.call_args.args[0] <= 1000.001


# Each stage has 1 MB of weights and computes for 3 ms, so a step takes about a second for each MB that a worker sends.
@pytest.mark.parametrize(
    ("layout", "flags", "step_s"),
    [
        ((1, 2), "", 1.0),
        ((1, 4), "", 1.5),
        ((2, 4), "", 1.5),
        ((1, 4), "--compressor bf16", 0.75),
        ((1, 4), "--compressor int8", 1.5 * 260 / 1024),
        ((2, 4), "--local-sgd --local-steps 4", 1.5 / 4),
        ((1, 4), "--sync d_psgd --topology ring", 2.0),
        ((1, 2), "--sync dist_sync", 2.0),
    ],
)
def test_a_simulated_step_takes_the_time_of_a_workers_bytes(layout, flags, step_s):
    words = f"--emulate 1,2,1 --batch-size 8 --max-steps 120 --pipeline 1f1b --hetero {LINK} {flags}"
    prediction = predict(settings_of("train_resnet.py", words.split()), grid(*layout), profile=None)
    assert 8 * layout[1] / prediction.samples_per_s == pytest.approx(step_s, rel=0.1)


@pytest.mark.parametrize(("hetero", "is_exact"), [(LINK, False), ("link:bandwidth=1MB", True)])
def test_int8_on_one_machine_is_exact_unless_it_acts_on_this_link(hetero, is_exact):
    words = f"--emulate 1,2,1 --batch-size 8 --max-steps 4 --pipeline 1f1b --compressor int8 --hetero {hetero}"
    settings = settings_of("train_resnet.py", words.split())
    assert efficiency_of(settings, grid(2, 2), predict(settings, grid(2, 2), profile=None)).is_exact == is_exact
