"""Segments of shared memory: views, identity checks, fallbacks and clean-up."""

import gc
import os
import signal
import stat
import subprocess
import sys
import threading
import time

import msgpack
import pytest
import torch

from pipeline.core.cgroups import available_memory
from pipeline.errors import UntrustedMessage
from pipeline.transport import shared_memory
from pipeline.transport.shared_memory import Handle, SharedMemoryUnavailable, attach, create, log_fallback

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")
MIB = 1 << 20


def holders(inode):
    """Count this process's mappings of a segment."""
    with open("/proc/self/maps") as maps:
        return sum(line.split()[4] == str(inode) and "/dev/shm" in line for line in maps)


@pytest.mark.filterwarnings("error")
def test_a_peer_sees_the_owners_writes_through_a_handle_sent_with_msgpack():
    owner = create(64)
    peer = attach(Handle.parse(msgpack.unpackb(msgpack.packb(owner.handle))))
    owner.tensor(torch.bfloat16, 8, 2).fill_(3)
    assert peer.tensor(torch.bfloat16).tolist() == [0] * 4 + [3, 3] + [0] * 26
    assert peer.view().readonly
    attach(owner.handle, writable=True).view(63)[0] = 7
    assert owner.view()[-1] == 7


def test_a_segment_is_nameless_private_and_reserved_in_full():
    segment = create(MIB)
    status = os.stat(segment.handle.path)
    assert (status.st_nlink, stat.S_IMODE(status.st_mode)) == (0, 0o600)
    assert status.st_blocks * 512 >= MIB


def test_views_outlive_the_segment_and_the_last_one_unmaps_it():
    segment = create(16)
    handle = segment.handle
    tensor = segment.tensor(torch.int32)
    segment.close()
    del segment
    gc.collect()
    assert tensor.add_(1).tolist() == [1] * 4
    assert holders(handle.inode) == 1
    with pytest.raises(SharedMemoryUnavailable):
        attach(handle)
    del tensor
    assert holders(handle.inode) == 0


@pytest.mark.parametrize(("offset", "numel"), [(0, 5), (-4, 1), (20, None), (2, 1)])
def test_a_view_outside_the_segment_or_misaligned_is_refused(offset, numel):
    with pytest.raises(ValueError, match=r"outside|aligned"):
        create(16).tensor(torch.float32, offset, numel)


@pytest.mark.parametrize("change", [{"token": "00" * 16}, {"host": "elsewhere"}, {"nbytes": 8}, {"inode": 0}])
def test_a_handle_that_does_not_match_is_not_attached(change):
    segment = create(16)
    with pytest.raises(SharedMemoryUnavailable):
        attach(segment.handle._replace(**change))


@pytest.mark.parametrize("values", [None, [], ["host", "1", 2, 3, 4, "token"]])
def test_a_malformed_handle_is_rejected(values):
    with pytest.raises(UntrustedMessage):
        Handle.parse(values)


def test_a_small_dev_shm_is_left_to_the_data_loaders(monkeypatch):
    docker = os.statvfs_result((4096, 4096, 16384, 16384, 16384, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: docker)
    with pytest.raises(SharedMemoryUnavailable, match=r"has 67.1 MB free, but .* needs [1-9]\S* kB more .*--shm-size"):
        create(4096)


def test_a_missing_dev_shm_or_a_memory_limit_makes_segments_unavailable(monkeypatch, tmp_path):
    monkeypatch.setattr(shared_memory, "available_memory", lambda: 100 * MIB)
    with pytest.raises(SharedMemoryUnavailable, match="of memory is free"):
        create(90 * MIB)
    monkeypatch.setattr(shared_memory, "DIRECTORY", tmp_path / "missing")
    with pytest.raises(SharedMemoryUnavailable, match="No such file"):
        create(16)


def test_available_memory_is_what_the_tightest_limit_leaves_plus_the_page_cache(tmp_path):
    files = {"memory.max": "1000", "memory.current": "900", "memory.stat": "shmem 500\nactive_file 20\ninactive_file 3"}
    for name, text in {**files, "meminfo": "MemAvailable: 2 kB"}.items():
        (tmp_path / name).write_text(text)
    assert available_memory(tmp_path, tmp_path / "none", tmp_path / "meminfo") == 123
    (tmp_path / "memory.max").write_text("max")
    assert available_memory(tmp_path, tmp_path / "none", tmp_path / "meminfo") == 2048


def test_a_fallback_is_logged_once(monkeypatch, capsys):
    monkeypatch.setattr(shared_memory, "_fallback_logged", threading.Lock())
    log_fallback("first")
    log_fallback("second")
    assert capsys.readouterr().err == "warning: using sockets instead of shared memory: first\n"


def test_a_killed_owner_is_noticed_before_it_is_reaped_and_its_data_stay_readable():
    segment = create(16)
    segment.view()[0] = 5
    descriptor = segment.handle.descriptor
    with subprocess.Popen(["sleep", "60"], pass_fds=[descriptor]) as owner:
        try:
            handle = segment.handle._replace(pid=owner.pid)
            segment.close()
            peer = attach(handle)
            owner.send_signal(signal.SIGSTOP)
            assert peer.owner_is_alive()
        finally:
            owner.kill()
        deadline = time.monotonic() + 20
        while peer.owner_is_alive() and time.monotonic() < deadline:
            time.sleep(0.01)
        assert not peer.owner_is_alive()
    assert peer.view()[0] == 5
