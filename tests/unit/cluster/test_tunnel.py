"""Declared tunnels and --require-encryption, without a network."""

import sys
from types import SimpleNamespace

import pytest

from heturun.commands.run import planned
from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.tunnel import bind_to_tunnel
from pipeline.cluster.world import PeerInfo
from pipeline.errors import UserError
from pipeline.settings import fit_settings
from pipeline.train.checks.encryption import check_encryption

LAYOUTS = """from pipeline.placement import rcpu
across = [[rcpu("w0", 0)], [rcpu("w1", 0)]]
beside = [[rcpu("w0", 0), rcpu("w1", 0)]]
"""


@pytest.fixture
def plan(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "layouts.py").write_text(LAYOUTS)

    def plan(layout, *, w0="", w1="", options=(), flags=()):
        nodes = f"[{{host: w0, workers: 1, chief: true, {w0}}}, {{host: w1, workers: 1, {w1}}}]"
        (tmp_path / "hosts.yml").write_text(f"nodes: {nodes}")
        command = ["python3", "train.py", "--placement", f"layouts.py:{layout}", *flags]
        return planned(["-c", "hosts.yml", *options, *command])[1]

    return plan


@pytest.mark.parametrize("where", ["options", "flags"])
def test_launcher_refuses_a_pipeline_that_crosses_hosts_outside_a_tunnel(plan, where):
    required = {where: ["--require-encryption"]}
    with pytest.raises(UserError, match=r"^--require-encryption: .* since no tunnel is configured for w1; "):
        plan("across", w0="tunnel: wg0", w1="interface: wg0", **required)
    assert len(plan("beside", **required).processes) == 2
    first, second = plan("across", w0="tunnel: wg0", w1="tunnel: wg1", **required).processes
    assert (first.env["GLOO_SOCKET_IFNAME"], second.env["OMPI_MCA_btl_tcp_if_include"]) == ("wg0", "wg1")


def test_launcher_accepts_elastic_replicas_without_a_layout_or_a_tunnel(plan, tmp_path):
    plan("beside")
    (tmp_path / "train.py").write_text("import heturun\nheturun.fit(model, data)\n")
    arguments = ["-c", "hosts.yml", "--require-encryption", "python3", "train.py"]
    assert len(planned([*arguments, "--local-sgd"])[1].processes) == 2
    with pytest.raises(UserError, match="no tunnel is configured"):
        planned(arguments)


def test_interface_beside_another_tunnel_is_refused(plan):
    with pytest.raises(UserError, match=r"nodes\[1\]: interface eth0 conflicts with tunnel wg0; remove `interface`"):
        plan("across", w1="tunnel: wg0, interface: eth0")


def test_tunnel_overrides_the_users_network_variables(monkeypatch):
    monkeypatch.delitem(sys.modules, "mpi4py.MPI", raising=False)
    own = {"NCCL_SOCKET_IFNAME": "eth0", "NCCL_IB_DISABLE": "0", "HETURUN_ADDRESS": "192.0.2.1"}
    without = dict(own)
    bound = {**own, "HETURUN_TUNNEL": "wg0"}
    bind_to_tunnel(without)
    bind_to_tunnel(bound)
    assert without == own
    assert [bound.get(name) for name in own] == ["=wg0", "1", None]
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", SimpleNamespace())
    with pytest.raises(UserError, match="has started MPI before"):
        bind_to_tunnel({"HETURUN_TUNNEL": "wg0"})


def check(monkeypatch, peers, *, elastic=False, key="ab" * 32, tunnel="", launcher="torchrun", **options):
    """Run the check of rank 0 in a job on two hosts; `peers` has the host and tunnel of its torch.distributed ranks."""
    monkeypatch.setenv("HETURUN_KEY", key)
    monkeypatch.setenv("HETURUN_TUNNEL", tunnel)
    mpi = launcher == "mpirun"
    me = RankInfo(launcher=launcher, rank=0, size=2, local_rank=0, local_size=1, host="w0", mpi=mpi)
    infos = [PeerInfo(host, False, False, (0,), has_tunnel) for host, has_tunnel in peers.items()]
    world = SimpleNamespace(identity=me, size=2, mpi=mpi, launcher=launcher, pipeline=0, host="w0", peers=infos)
    settings = fit_settings({"require_encryption": True, "preduce": elastic, **options})
    check_encryption(settings, SimpleNamespace(world=world, is_elastic=elastic, connect=lambda: None))


@pytest.mark.parametrize(
    ("peers", "options", "message"),
    [
        ({"w0": False}, {"elastic": True}, None),
        ({"w0": True, "w1": True}, {"tunnel": "wg0"}, None),
        ({"w0": True, "w1": True}, {"tunnel": "wg0", "launcher": "mpirun", "key": ""}, None),
        ({"w0": True}, {"elastic": True, "tunnel": "wg0", "no_encryption": True}, None),
        ({"w0": True, "w1": False}, {"tunnel": "wg0"}, "since no tunnel is configured for w1;"),
        ({"w0": False, "w1": False}, {"elastic": True}, "activations of pipeline 0 would cross hosts"),
        ({"w0": False}, {"elastic": True, "no_encryption": True}, "with --no-encryption: weights would leave w0"),
        ({"w0": False}, {"elastic": True, "replica_transport": "nccl"}, "with --replica-transport nccl"),
        ({"w0": True, "w1": True}, {"tunnel": "wg0", "key": ""}, "under torchrun this job has no secret key"),
        ({"w0": False}, {"elastic": True, "launcher": "mpirun", "key": ""}, "under mpirun this job has no secret key"),
    ],
)
def test_worker_refuses_exactly_the_unprotected_jobs(monkeypatch, peers, options, message):
    if message is None:
        assert check(monkeypatch, peers, **options) is None
    else:
        with pytest.raises(UserError, match=message):
            check(monkeypatch, peers, **options)
