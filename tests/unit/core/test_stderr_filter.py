"""Filtering the standard error descriptor."""

import os

import pytest

from pipeline.cluster.rendezvous import without_stderr_lines


def test_only_the_named_lines_are_dropped_even_if_the_block_fails(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(KeyError), without_stderr_lines(b"noise"):
        os.write(2, b"first\nsome noise\nlast\n")
        raise KeyError
    os.write(2, b"later noise\n")
    assert capfd.readouterr().err == "first\nlast\nlater noise\n"
