"""The network interfaces that NCCL is given."""

import pytest

from pipeline.cluster.interfaces import Networks, set_interface
from pipeline.core import nccl_config
from pipeline.core.nccl_kernels import order_communicators


@pytest.fixture(autouse=True)
def system_directory(tmp_path, monkeypatch):
    (tmp_path / "etc").mkdir()
    monkeypatch.setattr(nccl_config, "SYSTEM_DIRECTORY", tmp_path / "etc")


def given_to_nccl(names, environment, address="10.0.0.1"):
    """Return NCCL_SOCKET_IFNAME on a host with these interfaces, whose first has the address 10.0.0.1."""
    here = Networks({name: (f"10.{number}.0.1/16",) for number, name in enumerate(names.split())})
    here["lo"] = ("127.0.0.1/8",)
    set_interface(environment, address, here)
    return environment.get("NCCL_SOCKET_IFNAME")


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("eth0 docker0 br-5d1e cni0 tailscale0", "eth0"),
        ("eno1 ens1f0 ens1f1 docker0", "eno1,ens1f0,ens1f1"),
        ("eth0 ib0", None),
        ("eth0 ibp24s0", None),
        ("wg0 eth0", "wg0"),
    ],
)
def test_nccl_keeps_infiniband_and_further_cards_but_no_local_bridge(names, expected):
    assert given_to_nccl(names, {}) == expected


def test_one_host_takes_the_loopback_and_a_named_interface_is_taken_alone():
    assert given_to_nccl("eth0 ib0", {}, "127.0.0.1") == "lo"
    assert given_to_nccl("eth0 eth1", {"HETURUN_INTERFACE": "eth1"}) == "eth1"


@pytest.mark.parametrize("name", ["site.conf", ".nccl.conf", "etc/nccl.conf", "etc/rccl.conf"])
def test_what_a_file_of_nccl_sets_is_left_to_it(tmp_path, name):
    (tmp_path / name).write_text("NCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME==fast0\nNCCL_LAUNCH_ORDER_IMPLICIT=0\n")
    environment = {"HOME": str(tmp_path), "HETURUN_INTERFACE": "eth0"}
    if name == "site.conf":
        environment["NCCL_CONF_FILE"] = str(tmp_path / name)
    assert given_to_nccl("eth0 fast0", environment) is None
    assert environment["GLOO_SOCKET_IFNAME"] == "eth0"
    order_communicators(environment)
    assert "NCCL_LAUNCH_ORDER_IMPLICIT" not in environment


def test_a_comment_and_a_file_that_nccl_does_not_read_set_nothing(tmp_path):
    (tmp_path / "site.conf").write_text("#NCCL_SOCKET_IFNAME=fast0\n")
    (tmp_path / ".nccl.conf").write_text("NCCL_SOCKET_IFNAME=fast0\n")
    assert given_to_nccl("eth0", {"HOME": str(tmp_path), "NCCL_CONF_FILE": str(tmp_path / "site.conf")}) == "eth0"
