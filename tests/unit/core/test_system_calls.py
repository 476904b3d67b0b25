"""The system calls that conda's Python lacks."""

import os
import select
import subprocess

import pytest

from pipeline.core.system_calls import memfd_create, pidfd_open


@pytest.fixture(autouse=True)
def as_under_conda(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.delattr(os, "pidfd_open", raising=False)


def test_a_file_in_memory_has_its_name_and_is_not_inherited():
    with open(memfd_create("rows"), "r+b", buffering=0) as file:
        file.write(b"abc")
        assert os.pread(file.fileno(), 9, 0) == b"abc"
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:rows (deleted)"
        assert not os.get_inheritable(file.fileno())


def test_a_process_descriptor_is_readable_once_the_process_has_ended():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        descriptor = pidfd_open(process.pid)
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        assert not poller.poll(0)
    assert poller.poll(0)
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
