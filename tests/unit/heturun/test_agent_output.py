"""How an agent turns output into lines."""

import os
from itertools import pairwise

from heturun.agent import output
from heturun.agent.output import LineBuffer, read_lines


def test_a_bar_is_shown_every_few_seconds_and_more_rarely_as_it_ages():
    buffer = LineBuffer()
    shown_at = []
    for now in range(20_000):
        assert not buffer.add(f"\r{now:>80}".encode(), now)  # more than the longest line in all
        for line in buffer.due_state(now):
            assert int(line) == now
            shown_at.append(now)
    pauses = [later - earlier for earlier, later in pairwise(shown_at)]
    assert shown_at[:3] == [3, 6, 9] and pauses == sorted(pauses) and pauses[-1] == 60
    assert buffer.add(b"\rdone\nnext", 20_000) == ["done"] and buffer.rest() == ["next"]


def test_an_unchanged_bar_a_cleared_one_and_an_unfinished_plain_line_are_not_shown():
    buffer = LineBuffer()
    buffer.add(b"1/2\r", 0.0)
    assert buffer.due_state(5.0) == ["1/2"] and buffer.due_at is None
    for chunk in (b"\r   \r", b"\nloading ..."):
        buffer.add(chunk, 6.0)
        assert buffer.due_at is None


def test_a_bar_that_stands_still_is_shown_without_further_output(monkeypatch):
    monkeypatch.setattr(output, "SHORTEST_PAUSE_S", 0.01)
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe:
        batches = read_lines(pipe)
        os.write(writing, b"\r0/2\r1/2")
        assert next(batches) == ["1/2"]
        os.write(writing, b"\r2/2\n")
        os.close(writing)
        assert list(batches) == [["2/2"]]
