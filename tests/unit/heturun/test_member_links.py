"""Under --replan the hosts measure their links, and the planner keeps a job off a slow one."""

from types import SimpleNamespace

import pytest

from heturun.launch.cluster_config import Node
from heturun.launch.events import Published
from heturun.replan.host import link_speed
from heturun.replan.member_links import MemberLinks
from heturun.replan.networks import DirectNetwork, RelayNetwork
from heturun.replan.replanner import Launch, Replanner
from pipeline.placement import Placement, rgpu
from pipeline.replan.workload import WORKLOAD, Layout
from tests.unit.planning.test_replan import MB, workload


class Link:
    """Both ends of a connection, with a clock that only its traffic advances. Every third request is held up."""

    def __init__(self, latency_s, bytes_per_s):
        self.latency_s = latency_s
        self.bytes_per_s = bytes_per_s
        self.now = 0.0
        self.requests = 0
        self.frames = []

    def send(self, message):
        self.requests += 1
        self.now += 2 * self.latency_s + (self.requests % 3 == 0)
        link_speed.send_filler(message, SimpleNamespace(send_bytes=self.frames.append))

    def receive_bytes(self):
        self.now += len(self.frames[-1]) / self.bytes_per_s
        return self.frames.pop()

    def receive(self):
        assert not self.frames
        return {}


@pytest.mark.parametrize("figures", [(1e-4, 1e9), (0.04, 1.25e7), (0.01, 1e5)])
def test_a_link_is_measured_in_a_few_seconds_in_spite_of_pauses(monkeypatch, figures):
    link = Link(*figures)
    monkeypatch.setattr(link_speed, "perf_counter", lambda: link.now)
    assert link_speed.measure_link(link) == pytest.approx(figures)
    assert link.now < 10


class Hosts:
    """Members w0 and w1, of which only w1 sends at `uplink` bytes per second."""

    network = DirectNetwork(b"")
    relay_host = None

    def __init__(self, uplink):
        self.uplink = uplink
        self.asked = 0
        self.all = [
            SimpleNamespace(
                id=name,
                name=name,
                ip=ip,
                launcher_ip=ip,
                node=Node(host=name, workers=1),
                speeds=None,
                memory=None,
                starter="launcher",
            )
            for name, ip in (("w0", "192.0.2.1"), ("w1", "192.0.2.2"))
        ]

    def alive(self):
        return self.all

    def ask(self, name, message, timeout_s):
        self.asked += 1
        if self.uplink is None:
            raise ConnectionError("gone")
        return {"latency_s": 1e-4, "bytes_per_s": self.uplink if message["peer"] == "w1" else 1e9}


def planner(hosts, layout, **more):
    placement = Placement.of_pipelines("first", [[rgpu(f"w{n}", 0)] for n in range(len(layout.depths))])
    replanner = Replanner(Launch(placement), MemberLinks(hosts).slow, relay_host=hosts.relay_host)
    replanner.observe(Published(0, WORKLOAD, workload(layout, weights=MB, **more).to_json()))
    return replanner


@pytest.mark.parametrize(
    ("uplink", "bandwidth", "depths", "asked"),
    [(1e9, 0, (1, 1), 2), (1e7, 0, (2,), 2), (1e7, 1e9, (1, 1), 0), (None, 0, (1, 1), 2)],
)
def test_replicas_do_not_span_a_link_that_is_slow_in_one_direction(uplink, bandwidth, depths, asked):
    hosts = Hosts(uplink)
    replanner = planner(hosts, Layout(((24,),), (24,), "1f1b"), bandwidth=bandwidth)
    assert [replanner.proposer(hosts.all)().layout.depths for _ in range(2)] == [depths] * 2
    assert hosts.asked == asked  # once in each direction; a failure is tried again


def test_the_running_layout_is_judged_by_the_same_links_as_the_proposal():
    hosts = Hosts(1e7)
    replanner = planner(hosts, Layout(((24,), (24,)), (12, 12), "1f1b"))
    assumed = replanner.speed_without(())
    replanner.proposer(hosts.all)()
    assert replanner.speed_without(()) < assumed / 2


class RelayedHosts(Hosts):
    """The launcher's host w0, and two others with the same private address."""

    network = RelayNetwork()
    relay_host = "w0"

    def __init__(self, uplink):
        super().__init__(uplink)
        fields = {"ip": "192.168.1.2", "speeds": None, "memory": None}
        self.all = [
            SimpleNamespace(
                id=name, name=name, machine=name, node=Node(host=name, workers=1), starter="launcher", **fields
            )
            for name in ("w0", "w1", "w2")
        ]


def test_a_relayed_link_consists_of_both_hosts_links_to_the_launcher():
    hosts = RelayedHosts(1e7)
    links = {(link.source, link.target): link.seconds for link in MemberLinks(hosts).slow(hosts.all)}
    assert links == {
        ("w0", "w1"): pytest.approx((1e-4, 1e-4 + 2**20 / 1e7)),
        ("w1", "w2"): pytest.approx((2e-4, 2e-4 + 2**20 / 1e7)),
    }
    assert hosts.asked == 4


@pytest.mark.parametrize(
    ("layout", "transfers"),
    [
        (Layout(((24,),) * 2, (12,) * 2, "1f1b"), 1),
        (Layout(((24,),) * 3, (8,) * 3, "1f1b"), 2),  # of a ring's three, two leave the launcher's host
        (Layout(((24,),) * 4, (6,) * 4, "1f1b"), 3),
    ],
)
def test_replicas_share_the_link_of_the_relay(layout, transfers):
    direct = planner(Hosts(None), layout, bandwidth=1e3).speed_without(())
    relayed = planner(RelayedHosts(None), layout, bandwidth=1e3).speed_without(())
    assert direct / relayed == pytest.approx(transfers, rel=0.01)
