"""The installed torch's Gloo connects through the relay, and an address that cannot be translated is never dialled."""

import re
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from pipeline.cluster.relay import gloo
from pipeline.cluster.secure.authenticated_store import sign
from pipeline.errors import UntrustedMessage, UserError
from tests.helpers.local_relay import KEY, WAIT_S, local_relay


def sockaddr(ip):
    return (struct.pack("H", socket.AF_INET) + struct.pack("!H", 4711) + socket.inet_aton(ip)).ljust(136, b"\0")


def value_of(address, host=b"w1"):
    return struct.pack("N", len(host)) + host + struct.pack("N", len(address)) + address


def test_gloo_sums_across_hosts_for_as_long_as_the_relay_carries_it():
    hosts = "abac"
    store = dist.HashStore()
    tensors = [torch.arange(100_003.0) * 2**rank for rank in range(len(hosts))]
    with local_relay("a", "b", "c") as relay, ThreadPoolExecutor(len(hosts)) as pool:

        def connect(rank):
            gateway = relay.client(hosts[rank])
            return gloo.connect_group(store, rank, len(hosts), timedelta(seconds=WAIT_S), gateway=gateway, key=KEY)

        def all_reduce():
            return [group.allreduce([tensor]) for group, tensor in zip(groups, tensors, strict=True)]

        groups = list(pool.map(connect, range(len(hosts))))
        for work, tensor in zip(all_reduce(), tensors, strict=True):
            work.wait()
            assert torch.equal(tensor, torch.arange(100_003.0) * 15)

        relay.hub.revoke("b")
        with pytest.raises(RuntimeError, match="by peer"):
            groups[0].recv([tensors[0]], 1, 0).wait()


def test_admission_accepts_the_installed_gloo_and_explains_an_unknown_format_in_one_line(monkeypatch):
    gloo.check_translation()
    monkeypatch.setattr(gloo, "_SOCKADDR", re.compile(b"another format"))
    with pytest.raises(UserError, match=r"^--relay: under torch \S+, .*unknown format; install .* WireGuard [^\n]*$"):
        gloo.check_translation()


@pytest.mark.parametrize(
    "value",
    [
        b"",
        value_of(b"127.77.0.2:4711"),
        value_of(sockaddr("127.0.0.1")),
        value_of(sockaddr("127.77.0.2") + sockaddr("127.77.0.3")),
        value_of(sockaddr("127.0.0.1"), host=sockaddr("127.77.0.2")),
    ],
    ids=["empty", "text", "outside the relay", "two", "misplaced"],
)
def test_a_value_must_hold_exactly_one_address_of_the_relay_where_gloo_reads_it(value):
    assert gloo.find_address(value_of(sockaddr("127.77.0.2"))) == ("127.77.0.2", 4711, 20)
    with pytest.raises(UserError, match="unknown format"):
        gloo.find_address(value)


def test_a_value_with_a_wrong_signature_is_not_translated():
    store = dist.HashStore()
    store.set("1", sign(bytes(32), "1", b"b.relay:1 " + value_of(sockaddr("127.77.0.2"))))
    with pytest.raises(UntrustedMessage):
        gloo.TranslatingStore(store, KEY, gateway=None, leases=ExitStack()).get("1")
