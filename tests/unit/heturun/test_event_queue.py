"""The queue of the launcher's and the agents' main loops."""

import signal
import threading
from queue import Empty

import pytest

from heturun.launch.event_queue import EventQueue

pytestmark = pytest.mark.timeout(60)


@pytest.mark.parametrize("timeout", [0, 1e-6])
def test_a_timeout_that_expires_at_once_ends_the_wait(timeout):
    for _ in range(5000):  # enough for SimpleQueue to hang
        with pytest.raises(Empty):
            EventQueue().get(timeout=timeout)


@pytest.mark.parametrize("timeout", [None, 30])
def test_the_events_of_each_thread_arrive_in_order(timeout):
    events = EventQueue()

    def send(sender):
        for number in range(2000):
            events.put((sender, number))

    received = {sender: [] for sender in "abc"}
    for sender in received:
        threading.Timer(0.01, send, [sender]).start()
    for _ in range(6000):
        sender, number = events.get(timeout=timeout)
        received[sender].append(number)
    assert list(received.values()) == [list(range(2000))] * 3


def test_a_signal_handler_wakes_the_reader_that_it_interrupts():
    events = EventQueue()
    previous = signal.signal(signal.SIGUSR1, lambda number, _: events.put(number))
    try:
        threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1]).start()
        assert events.get(timeout=30) == signal.SIGUSR1
    finally:
        signal.signal(signal.SIGUSR1, previous)
