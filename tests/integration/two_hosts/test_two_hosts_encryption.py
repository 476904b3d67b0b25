"""Tensors between hosts: heturun's own encryption, and a WireGuard tunnel between hosts that reach only a hub."""

import contextlib
import socket
import subprocess
import time

import pytest

from tests.conftest import thorough
from tests.helpers.netns import NAMES, PacketCapture, find, two_hosts
from tests.integration.two_hosts.test_two_hosts import Launch
from tests.integration.two_hosts.test_two_hosts_secrets import needs_mpi

pytestmark = pytest.mark.forkable

PATTERN = b"TOP?" * 8
LAYOUTS = """from pipeline.placement import rcpu
across = [[rcpu("w0", 0)], [rcpu("w1", 0)]]
beside = [[rcpu("w0", 0), rcpu("w1", 0)]]
"""
SCRIPT = f"""
import torch, heturun
pattern = torch.frombuffer(bytearray({PATTERN!r} * 8), dtype=torch.float32)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8), torch.nn.Linear(8, 2))
with torch.no_grad():
    model[0].weight.zero_()
    model[0].bias.copy_(pattern[:8])  # and so the first activations
    model[1].weight.copy_(pattern.view(8, 8))
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(32, 8), torch.randint(2, (32,)))
loss = lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
heturun.fit(model, data, loss=loss, optimizer="sgd", learning_rate=1e-20)
print("TRAINED")
"""
TUNNEL_ADDRESSES = {"hub": "10.9.0.1", "w0": "10.9.0.2", "w1": "10.9.0.3"}
PORT = 51820


def captured_job(launch, launcher, layout, *, options=(), arguments=(), **variables):
    """Run the script; return the launcher's status and lines, and the packets on the link of w0."""
    (launch.folder / "layouts.py").write_text(LAYOUTS)
    capture = PacketCapture(launch.net)
    try:
        options = ("--timeout", "240", *options)
        job = launch.start(launcher, SCRIPT, layout=layout, options=options, arguments=arguments, **variables)
        status, lines = launch.end(job, within_s=280)
    finally:
        heard = capture.cut()
    return status, lines, heard


@thorough(except_cases=["default"])
@pytest.mark.parametrize(("options", "shows"), [((), False), (("--no-encryption",), True)], ids=["default", "off"])
def test_weights_show_in_a_capture_only_without_encryption(tmp_path, options, shows):
    with two_hosts() as net:
        launch = Launch(net, tmp_path)
        status, lines, heard = captured_job(launch, "ssh", "beside", options=options, arguments=["--local-sgd"])
        assert status == 0, "\n".join(lines)
        assert heard
        assert (PATTERN in heard) == shows


@thorough
def test_required_encryption_refuses_all_reduce_without_a_tunnel(tmp_path):
    with two_hosts() as net:
        launch = Launch(net, tmp_path)
        status, lines, heard = captured_job(launch, "ssh", "beside", arguments=["--require-encryption"])
        assert status == 2 and "since no tunnel is configured for w0, w1;" in "\n".join(lines), lines
        assert PATTERN not in heard


def is_listening(interface):
    """Ask without `wg`, which deletes the socket of any daemon that does not listen yet, and so ends that daemon."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(f"/var/run/wireguard/{interface}.sock") == 0


@contextlib.contextmanager
def wireguard(net):
    """Join w0 and w1 through the hub, as examples/wireguard/README.md does; yield each host's interface."""

    def run(host, line):
        return subprocess.run(net.command(host, line.split()), check=True, capture_output=True, text=True, timeout=60)

    names = {host: f"wg{net.tag}{host}" for host in TUNNEL_ADDRESSES}  # the hosts share /var/run/wireguard
    daemons = []
    public = {}
    try:
        for host, name in names.items():
            argv = [find("wireguard-go"), "--foreground", name]
            daemons.append(net.run_in(host, argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            deadline = time.monotonic() + 60
            while not is_listening(name):
                if daemons[-1].poll() is not None:
                    pytest.skip("wireguard-go cannot create a TUN device here")
                assert time.monotonic() < deadline
                time.sleep(0.05)
            (net.folder / name).write_text(run(host, "wg genkey").stdout)
            run(host, f"wg set {name} private-key {net.folder / name} listen-port {PORT}")
            run(host, f"ip address add {TUNNEL_ADDRESSES[host]}/24 dev {name}")
            run(host, f"ip link set {name} up")
            public[host] = run(host, f"wg show {name} public-key").stdout.strip()
        for host in NAMES:
            run("hub", f"wg set {names['hub']} peer {public[host]} allowed-ips {TUNNEL_ADDRESSES[host]}/32")
            hub = f"endpoint {net.addresses['hub']}:{PORT} persistent-keepalive 25"
            run(host, f"wg set {names[host]} peer {public['hub']} allowed-ips 10.9.0.0/24 {hub}")
        forward = ["sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"]
        subprocess.run(net.command("hub", forward), check=True, timeout=60)
        with net.one_way("w0", "w1"), net.one_way("w1", "w0"):
            yield names
    finally:
        for daemon in daemons:
            daemon.terminate()
            daemon.wait(60)


@thorough
@pytest.mark.skipif(None in (find("wg"), find("wireguard-go")), reason="apt-get install wireguard-go wireguard-tools")
@pytest.mark.parametrize(
    ("launcher", "layout", "arguments"),
    [
        pytest.param("mpi", "across", ["--backend", "mpi"], marks=needs_mpi, id="pipeline over MPI"),
        pytest.param("ssh", "beside", [], id="all-reduce over Gloo"),
        pytest.param("ssh", "beside", ["--preduce", "--no-encryption"], id="partial reduce"),
    ],
)
def test_hosts_that_reach_only_a_hub_train_through_the_tunnel(tmp_path, monkeypatch, launcher, layout, arguments):
    with two_hosts("hub") as net, wireguard(net) as names:
        listed = net.processes_in
        monkeypatch.setattr(
            net,
            "processes_in",
            lambda host: {pid: line for pid, line in listed(host).items() if "wireguard" not in line},
        )
        launch = Launch(net, tmp_path)
        launch.cluster(
            f"{{host: w0, workers: 1, chief: true, tunnel: {names['w0']}}}",
            f"{{host: w1, workers: 1, address: {TUNNEL_ADDRESSES['w1']}, tunnel: {names['w1']}}}",
        )
        outside = {"GLOO_SOCKET_IFNAME": "e0", "OMPI_MCA_btl_tcp_if_include": "e0"}
        status, lines, heard = captured_job(
            launch, launcher, layout, options=["--require-encryption"], arguments=arguments, **outside
        )
    assert status == 0 and sum("TRAINED" in line for line in lines) == 2, "\n".join(lines)
    assert len(heard) > 10_000 and PATTERN not in heard and b"SSH-2.0" not in heard
