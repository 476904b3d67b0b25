"""The relay's streams: what they deliver, how they end, what they cost, and who may open one."""

import gc
import os
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import pytest

from heturun.replan.relay import hub, streams
from heturun.replan.relay.hub import ANSWER, ATTACH, OPEN
from pipeline.cluster.relay import client
from pipeline.cluster.relay.protocol import CONTROL_SERVER, HOST_SERVICE, ServiceName, gateway_path
from pipeline.cluster.secure import channel as wire
from tests.helpers.local_hosts import wait_until
from tests.helpers.local_relay import KEY, WAIT_S, address_of, local_relay


@pytest.fixture
def relay():
    with local_relay("a", "b") as relay:
        yield relay


def read_all(sock):
    with sock.makefile("rb") as file:
        return file.read()


def was_dialled(listener):
    events = select.poll()
    events.register(listener, select.POLLIN)
    return bool(events.poll(0))


def line_of(relay, host):
    """Admit a host whose calls the test answers itself."""
    relay.admit(host)
    line = relay.request(ATTACH, host)
    assert line.receive() == {}
    return line


def call(relay, caller, called):
    return relay.request(OPEN, caller, member=called, service=1, attempt=relay.attempt)


# --- streams


@pytest.mark.parametrize("called", ["a", "b"])
def test_a_stream_carries_both_directions_at_once(relay, called):
    ends = relay.stream("a", called)
    data = [os.urandom(3_000_001) for _ in ends]
    with ThreadPoolExecutor() as pool, ends[0].makefile("rb") as first, ends[1].makefile("rb") as second:
        pool.map(socket.socket.sendall, ends, data)
        assert first.read(len(data[1])) == data[1]
        assert second.read(len(data[0])) == data[0]


def test_what_a_process_has_sent_arrives_although_it_closes_with_unread_data(relay):
    leaving, staying = relay.stream("a", "b")
    data = os.urandom(200_000)
    staying.sendall(bytes(1000))
    leaving.recv(1)
    leaving.sendall(data)
    leaving.close()
    staying.sendall(bytes(1_000_000))
    assert read_all(staying) == data


def test_a_paused_reader_holds_the_sender_back_and_loses_nothing():
    lost_s = 3
    with local_relay("a", "b", lost_s=lost_s) as relay:
        sender, reader = relay.stream("a", "b")
        sender.settimeout(lost_s + 1.5)
        sent = 0
        with pytest.raises(TimeoutError):
            while sent < 200e6:  # more than the kernel's buffers of all four connections
                sent += sender.send(bytes(1 << 16))
        sender.close()
        assert len(read_all(reader)) == sent
        assert relay.lost == []


def test_a_connection_to_a_stand_in_outlasts_its_lease(relay):
    listener, exposed = relay.exposed("b")
    for _ in range(20):
        stand_in = relay.client("a").stand_in(exposed.address)
        with socket.create_connection(wire.split_address(stand_in.address)) as sock:
            stand_in.close()
            sock.sendall(b"hello")
        assert read_all(relay.closed_later(listener.accept()[0])) == b"hello"


def test_a_stand_in_refuses_connections_once_its_service_has_ended(relay):
    _, exposed = relay.exposed("b")
    stand_in = relay.closed_later(relay.client("a").stand_in(exposed.address))
    exposed.close()

    def is_refused():
        with socket.socket() as sock:
            return sock.connect_ex(wire.split_address(stand_in.address)) != 0

    wait_until(is_refused, WAIT_S)


def test_a_control_connection_is_one_tcp_connection_to_the_launchers_port(relay):
    relay.hub.set_control_server(lambda sock: wire.accepted(sock, wire.admit(sock, KEY)).send({"hello": 1}))
    control = relay.closed_later(client.connect_channel(str(CONTROL_SERVER), KEY, relay.client("a"), timeout_s=WAIT_S))
    assert control.sock.getpeername() == wire.split_address(relay.address)
    assert control.receive() == {"hello": 1}


def test_the_streams_of_a_host_end_with_its_membership(relay):
    ends = [*relay.stream("a", "b"), *relay.stream("b", "a")]
    relay.hub.revoke("b")
    assert [read_all(end) for end in ends] == [b""] * 4


def test_a_host_without_heartbeats_is_lost_although_tcp_acknowledges(relay, monkeypatch):
    relay.stream("a", "b")
    relay.stream("b", "a")  # both have their lines now
    monkeypatch.setattr(hub, "SILENT_S", 0.2)
    line_of(relay, "c")
    wait_until(lambda: relay.lost == ["c"], WAIT_S)


def test_a_relaunch_ends_the_workers_streams_but_no_copy_of_a_snapshot(relay):
    ends = relay.stream("a", "b")
    with relay.client("a").connect(str(ServiceName("b", HOST_SERVICE))) as copying:
        relay.relaunch()
        assert [read_all(end) for end in ends] == [b"", b""]
        copying.sendall(b"part")
    assert read_all(relay.closed_later(relay.services["b"].accept()[0])) == b"part"


def test_no_thread_or_descriptor_is_left_after_many_attempts(relay):
    def descriptors():
        return len(os.listdir("/proc/self/fd"))

    gc.collect()
    most_threads = threading.active_count() + 8  # the lines may still be connecting
    most_descriptors = descriptors() + 8
    for _ in range(20):
        for end in relay.stream("a", "b"):
            end.close()
        relay.client("a").stand_in("b.relay:999").close()
        with pytest.raises(ConnectionRefusedError):
            relay.client("a").connect("b.relay:999")
        sender, reader = relay.stream("b", "a")
        with sender, reader:
            sender.settimeout(0.01)
            with suppress(TimeoutError):
                sender.sendall(bytes(30_000_000))
            relay.relaunch()
    wait_until(lambda: threading.active_count() <= most_threads and descriptors() <= most_descriptors, WAIT_S)


def test_a_gateway_that_was_out_of_threads_serves_again(relay):
    with mock.patch("heturun.replan.relay.gateway.start_thread", side_effect=OSError), pytest.raises(ConnectionError):
        relay.exposed("b")
    sender, reader = relay.stream("a", "b")
    sender.sendall(b"!")
    assert reader.recv(1) == b"!"


# --- guards


def test_a_wrong_key_is_refused(relay, monkeypatch):
    monkeypatch.setattr(wire, "RETRY_PAUSES_S", ())
    with pytest.raises(PermissionError):
        wire.connect(relay.address, bytes(32), timeout_s=WAIT_S)


def test_a_mapped_port_with_nothing_behind_it_is_not_taken_for_a_wrong_key(relay, monkeypatch):
    monkeypatch.setattr(wire, "RETRY_PAUSES_S", ())
    proxy = relay.listener()
    threading.Thread(target=lambda: proxy.accept()[0].close()).start()
    with pytest.raises(ConnectionResetError):
        wire.connect(address_of(proxy), KEY, timeout_s=WAIT_S)


@pytest.mark.parametrize("kind", hub.REQUESTS)
@pytest.mark.parametrize("host", ["unadmitted", "departed"])
def test_the_key_alone_opens_nothing(relay, host, kind):
    relay.admit("departed")
    relay.hub.revoke("departed")
    reply = relay.request(kind, host, member="b", service=HOST_SERVICE, attempt=relay.attempt, ticket="").receive()
    assert reply == {"error": "this host is not a member of the job", "refused": True}
    assert not was_dialled(relay.services["b"])


def test_a_departed_host_cannot_be_called(relay):
    decoy, exposed = relay.exposed("b")
    relay.hub.revoke("b")
    with pytest.raises(ConnectionRefusedError, match="not a member"):
        relay.client("a").connect(exposed.address)
    assert not was_dialled(decoy)


def test_an_old_attempt_neither_calls_nor_is_called(relay):
    old_client = relay.client("a")
    old_decoy, old_service = relay.exposed("b")
    relay.relaunch()
    new_decoy, new_service = relay.exposed("b")
    for name in (old_service.address, new_service.address, str(CONTROL_SERVER)):
        with pytest.raises(ConnectionRefusedError, match="launch 1 of the job is not running"):
            old_client.connect(name)
    with pytest.raises(ConnectionRefusedError, match="no service 1 in launch 2"):
        relay.client("a").connect(old_service.address)
    assert not was_dialled(old_decoy)
    assert not was_dialled(new_decoy)


def test_a_listener_that_is_not_registered_cannot_be_named(relay, monkeypatch):
    decoy = relay.listener()
    port = decoy.getsockname()[1]
    fields = {"service": port, "port": port, "address": address_of(decoy), "attempt": relay.attempt}
    assert "has no service" in relay.request(OPEN, "a", member="b", **fields).receive()["error"]
    monkeypatch.setenv("HETURUN_RELAY_GATEWAY", relay.gateways["a"].name)
    monkeypatch.setenv("HETURUN_ATTEMPT", str(relay.attempt))
    for reach in (client.stand_in, client.local_gateway().connect):
        with pytest.raises(ConnectionError, match="expected the name of a relayed service"):
            reach(address_of(decoy))
    assert not was_dialled(decoy)


def test_only_a_loopback_listener_can_be_registered(relay):
    with pytest.raises(ConnectionError, match="expected a loopback address"):
        relay.client("a").expose("0.0.0.0:1")


def test_the_gateway_and_its_client_refuse_another_user(relay, monkeypatch):
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.settimeout(WAIT_S)
        sock.connect(gateway_path(relay.gateways["a"].name))
        assert b"serves only the user" in sock.recv(1000)
    with pytest.raises(PermissionError):
        relay.exposed("a")


def test_a_ticket_works_once_and_only_for_the_called_host(relay):
    line = line_of(relay, "c")
    caller = call(relay, "a", "c")
    ticket = line.receive()["ticket"]
    assert relay.request(ANSWER, "b", ticket=ticket).receive()["refused"]
    assert relay.request(ANSWER, "c", ticket=ticket).receive() == {}
    assert relay.request(ANSWER, "c", ticket=ticket).receive()["refused"]
    assert caller.receive() == {}


def test_a_ticket_expires_with_its_call(relay, monkeypatch):
    line = line_of(relay, "c")
    monkeypatch.setattr(hub, "OPEN_S", 3600.0)  # so only the call's own timeout ends it
    with pytest.raises(ConnectionError, match="did not answer"):
        relay.hub.connect("c", timeout_s=0.1)
    assert relay.request(ANSWER, "c", ticket=line.receive()["ticket"]).receive()["refused"]


def test_a_hosts_pending_calls_are_bounded_and_hold_up_no_other_host(relay, monkeypatch):
    monkeypatch.setattr(hub, "MAX_PENDING_CALLS", 2)
    line = line_of(relay, "c")
    for caller in "aab":
        call(relay, caller, "c")
        assert line.receive()["ticket"]
    assert "already waiting for 2 answers" in call(relay, "a", "c").receive()["error"]


def test_a_hosts_streams_are_bounded(relay, monkeypatch):
    monkeypatch.setattr(streams, "MAX_STREAMS", 3)  # one is its line
    relay.stream("a", "b")
    relay.stream("a", "b")
    with pytest.raises(ConnectionError, match="3 relayed connections"):
        relay.stream("a", "b")


def test_a_frame_beyond_the_buffer_ends_its_stream(relay):
    listener, _ = relay.exposed("b")
    caller = call(relay, "a", "b")
    assert caller.receive() == {}
    caller.send_bytes(bytes(streams.FRAME_BYTES))
    with suppress(OSError):
        caller.send_bytes(bytes(streams.FRAME_BYTES + 1))
    assert len(read_all(relay.closed_later(listener.accept()[0]))) == streams.FRAME_BYTES
