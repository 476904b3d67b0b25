"""What the launcher prints, and how long it waits, when signals arrive while the workers train or save."""

import signal
from contextlib import closing

import pytest

from heturun.launch.events import Published, Signalled
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.grace_period import GracePeriod
from pipeline.cluster.signals import SAVES


@pytest.fixture
def notes():
    return []


@pytest.fixture
def grace(notes):
    with closing(ControlServer(bytes(32), local_only=True, start=None, deliver=None)) as control:
        grace = GracePeriod(control, notes.append)
        grace.observe(Published(0, SAVES, "25"))
        yield grace


def test_a_signal_is_acknowledged_once_and_starts_the_grace_period(grace, notes):
    assert grace.absorbs(signal.SIGTERM, 100.0, stopping=False)
    assert grace.absorbs(signal.SIGTERM, 101.0, stopping=False)
    assert notes == ["SIGTERM: saving a checkpoint, for at most 25 s"]
    assert (grace.verdict(124.0), grace.verdict(125.0)) == (None, Signalled(signal.SIGTERM))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP])
def test_a_signal_during_a_drain_is_acknowledged_once_and_lets_the_save_finish(grace, notes, number):
    grace.drain(100.0, 300.0)
    assert grace.absorbs(number, 120.0, stopping=False)
    assert grace.absorbs(number, 121.0, stopping=False)
    (note,) = notes
    assert note.startswith(f"{number.name}: the workers are already saving") and note.endswith("at most 280 s")
    assert grace.verdict(399.0) is None


def test_ctrl_c_during_a_drain_stops_the_job_at_once(grace, notes):
    grace.drain(100.0, 300.0)
    assert not grace.absorbs(signal.SIGINT, 120.0, stopping=False)
    assert notes == []
