"""A stage unpickles only what a holder of its launcher's key has sent, unaltered."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from pipeline.cluster.secure import channel
from pipeline.errors import PeerLost
from pipeline.split.lines import accept_stages, dial_program
from pipeline.split.pickling import receive_pickle

KEY = b"k" * 32


class Marker:
    """Creates a file when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return self.path.touch, ()


@pytest.fixture
def program():
    """The address of a program that awaits one stage, and the future of its lines."""
    listener = channel.listen(local_only=True)
    with ThreadPoolExecutor(1) as pool:
        yield channel.join_address(*listener.getsockname()), pool.submit(accept_stages, listener, KEY, 1, timeout_s=60)


@pytest.mark.parametrize("key", [b"", b"x" * 32])
def test_there_is_no_line_without_the_launchers_key(program, key, monkeypatch):
    monkeypatch.setattr(channel, "RETRY_PAUSES_S", ())
    address, lines = program
    with pytest.raises(PermissionError):
        dial_program(address, key, 0, "stranger", timeout_s=60)
    with closing(dial_program(address, KEY, 0, "w1", timeout_s=60)), closing(lines.result()[0]) as line:
        assert line.host == "w1"


@pytest.mark.parametrize("is_altered", [False, True])
def test_a_pickle_is_encrypted_and_is_not_read_if_a_byte_is_altered(program, tmp_path, is_altered):
    address, lines = program
    with closing(dial_program(address, KEY, 0, "w1", timeout_s=60)) as stage, closing(lines.result()[0]) as line:
        wire = bytearray()
        sock = line._connection.sock
        line._connection.sock = SimpleNamespace(sendall=wire.extend)
        line.send(None, [pickle.dumps(Marker(tmp_path / "unpickled")) + pickle.dumps([])])
        line._connection.sock = sock
        assert b"unpickled" not in wire
        wire[-17] ^= is_altered  # the last byte before the tag, which lies behind the marker
        sock.sendall(wire)
        if is_altered:
            with pytest.raises(PeerLost):
                receive_pickle(stage)
        else:
            receive_pickle(stage)
    assert (tmp_path / "unpickled").exists() != is_altered
