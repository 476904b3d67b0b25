"""`heturun doctor`: its findings for fake host reports, and for two real hosts."""

import os
import re
import subprocess
import sys
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import psutil
import pytest

from heturun.doctor.checks import Finding, findings
from heturun.doctor.host_info import HostInfo
from heturun.doctor.link_benchmark import LinkSpeed, Responder, measure, rounds
from heturun.doctor.probe import network_in, run_ranks
from heturun.doctor.runner import HostReport, LinkResult, NcclResult, check_nccl
from heturun.launch.cluster_config import GpuSpec, Node
from tests.conftest import thorough
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.netns import two_hosts

HEALTHY = HostInfo(
    hostname="w0",
    version_string="0.1.0 (sources 3fa29c1b77aa)",
    python="3.11.4",
    torch="2.14.0",
    cuda="12.8",
    mpirun=5,
    address="10.0.0.4",
    no_address=None,
    networks={"eth0": ["10.0.0.4"]},
    ports=28000,
    gpus=["H200, 140 GB"] * 2,
    driver="570.86.15",
    capabilities=["9.0"] * 2,
    open_files=65536,
    shared_bytes=8 << 30,
    directory=True,
)


def host(name: str, *, skew_s: float = 0.0, node: dict[str, Any] | None = None, **changes: Any) -> HostReport:
    at = Node(host=name, workers=2, **(node or {}))
    return HostReport(node=at, here=name == "w0", facts=replace(HEALTHY, **changes), skew_s=skew_s, unsure_s=0.001)


def diagnose(*seen: HostReport, roads: tuple[LinkResult, ...] = ()) -> list[Finding]:
    return findings(seen, roads, directory="/home/me")


def problems(*seen: HostReport, roads: tuple[LinkResult, ...] = ()) -> list[Finding]:
    return [finding for finding in diagnose(*seen, roads=roads) if finding.remedy]


def test_healthy_hosts_get_one_line_per_check_and_no_remedy() -> None:
    found = diagnose(host("w0"), host("w1"), roads=(LinkResult("w0", "w1", LinkSpeed(1e-4, 1.25e9)),))
    assert not any(finding.remedy for finding in found)
    assert len({finding.about for finding in found}) == len(found)
    assert str(found[-1]) == "ok     w0 to w1      0.1 ms, 10 Gbit/s"


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"torch": "2.13.1"}, "torch .* 2.14.0 on w0; 2.13.1 on w1; install the same"),
        ({"torch": None}, "torch .* 2.14.0 on w0; none on w1; install the same"),
        ({"version_string": "0.1.0 (sources 000)"}, "heturun .* 000. on w1; install the same"),
        ({"address": "127.0.1.1"}, "network .* w1: 127.0.1.1 .the loopback.; .* set `interface:` for this host"),
        ({"address": None, "no_address": "interface ib0: no address"}, "network .* w1: interface ib0: .*; correct"),
        ({"ports": 3}, "free ports .* w1: 3; 128 or more ports are needed"),
        ({"cuda": None}, "CUDA .* w1: .*; torch was built without CUDA; install the cu126 wheel"),
        ({"cuda": "13.0"}, "CUDA .* w1: driver 570.86.15, .* needs driver 580 or newer.*; install the cu126 wheel"),
        (
            {"cuda": "13.0", "driver": "580.65.06", "capabilities": ["7.0"] * 2},
            "CUDA .* w1: .* no kernels for compute capability 7.0; install the cu126 wheel",
        ),
        (
            {"gpus": ["H200, 140 GB"], "node": {"cards": (GpuSpec(), GpuSpec())}},
            "GPUs .* w1: .*; the cluster file has `gpus: 2`",
        ),
        ({"open_files": 100}, "open files .* w1: up to 100; raise the limit .ulimit -Hn. to 1024"),
        ({"directory": False}, "directory .* w1: no /home/me; create it there"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_host_problem_is_one_line_with_host_and_remedy(changes: dict[str, Any], expected: str) -> None:
    (finding,) = problems(host("w0"), host("w1", **changes))
    assert re.search(f"^WRONG  {expected}", str(finding)), finding


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"python": "3.11.9"}, "ok +python .* 3.11.9 on w1$"),
        ({"mpirun": None}, "ok +mpirun +Open MPI 5 on w0; none on w1$"),
        ({"python": "3.10.1"}, "note +python .* 3.11.4 on w0; 3.10.1 on w1; your script"),
        ({"torch": "2.14.0+cpu", "cuda": None, "gpus": []}, "note +torch .* on w1; if NCCL fails"),
        ({"skew_s": -2.5}, "note +clocks .* w1 is 2.5 s behind; .* sync the clocks with chrony"),
        ({"open_files": 256}, "note +open files .* w1: up to 256; large jobs need 1024"),
        ({"shared_bytes": 64 << 20}, "note +/dev/shm .* w1: 0.0671 GB free; .* --shm-size=8g"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_what_stops_no_job_is_shown_and_is_no_failure(changes, expected):
    found = diagnose(host("w0"), host("w1", **changes))
    assert not any(finding.remedy for finding in found)
    assert sum(bool(re.match(expected, str(finding))) for finding in found) == 1, found


def test_hosts_that_all_lack_torch_are_not_healthy():
    assert [finding.about for finding in problems(host("w0", torch=None), host("w1", torch=None))] == ["torch"]


def test_a_clock_is_off_only_by_more_than_its_measurement_is_unsure():
    def clocks(*hosts):
        (finding,) = [finding for finding in diagnose(*hosts) if finding.about == "clocks"]
        return str(finding)

    distant = replace(host("w1", skew_s=0.3), unsure_s=0.25)
    assert clocks(host("w0"), distant) == "ok     clocks        agree within 300 ms"
    assert clocks(distant, host("w2", skew_s=0.2)).startswith("note   clocks        w2 is 0.2 s ahead")


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("alice@w1: Permission denied (publickey).", "ssh-copy-id alice@w1"),
        ("ssh: Could not resolve hostname w1: Name or service not known", "`address:`"),
        ("ssh: connect to host w1 port 22: Connection refused", "ssh server"),
        ("ssh: connect to host w1 port 22: Connection timed out", "switched on"),
        ("ModuleNotFoundError: No module named 'heturun'", "install heturun and its dependencies there"),
        ("exec: /opt/venv/bin/python: not found", "install heturun and its dependencies there"),
        ("something new", "try ssh alice@w1"),
    ],
)
def test_unreachable_host_shows_the_ssh_error_and_a_remedy(words: str, remedy: str) -> None:
    lost = HostReport(node=Node(host="w1", workers=2, user="alice"), here=False, trouble=f"a greeting\n{words}")
    (finding,) = problems(host("w0"), lost)
    assert words in finding.text and remedy in finding.remedy


@pytest.mark.parametrize(("bytes_per_s", "bandwidth"), [(117.5e6, "940Mbit"), (300e6, "2400Mbit"), (2e4, "1Mbit")])
def test_slow_links_get_one_note_with_the_flags_that_suit_the_slowest(bytes_per_s, bandwidth):
    links = (LinkResult("w0", "w1", LinkSpeed(0.03, 400e6)), LinkResult("w1", "w0", LinkSpeed(0.03, bytes_per_s)))
    *_, there, _, note = found = diagnose(host("w0"), host("w1"), roads=links)
    assert not any(finding.remedy for finding in found)
    assert str(there) == "ok     w0 to w1      30 ms, 3.2 Gbit/s"
    assert re.fullmatch(f"note +links .* Gbit/s; .*--compressor int8.*--preduce.*--bandwidth {bandwidth}", str(note))


def test_a_closed_link_has_a_remedy() -> None:
    (finding,) = problems(host("w0"), host("w1"), roads=(LinkResult("w1", "w0", None, "Connection refused"),))
    assert "firewall" in finding.remedy


@pytest.mark.parametrize("count", range(1, 8))
def test_every_pair_of_hosts_is_measured_once_and_no_host_twice_at_a_time(count: int) -> None:
    names = [f"w{i}" for i in range(count)]
    found = rounds(names)
    assert sorted(pair for pairs in found for pair in pairs) == sorted(combinations(names, 2))
    assert all(len({host for pair in pairs for host in pair}) == 2 * len(pairs) for pairs in found)


class FakeProbe:
    def __init__(self, error: str = "") -> None:
        self.error = error
        self.tests: list[dict[str, Any]] = []

    def ask(self, kind: str, **request: Any) -> dict[str, Any]:
        if kind == "port":
            return {"port": 1234}
        self.tests.append(request)
        return {"error": self.error, "network": "Socket via eth0", "bytes_per_s": 1.2e9}


def test_nccl_is_tested_within_each_host_and_then_between_those_that_pass() -> None:
    reports = [host("w0"), host("w1", address="10.0.0.5", networks={"ib0": ["10.0.0.5"]}), host("w2")]
    reports += [host("old driver", cuda="13.0"), host("no GPU", gpus=[])]
    probes: Any = {"w0": FakeProbe(), "w1": FakeProbe(), "w2": FakeProbe("not finished after 120 s")}
    results = check_nccl(reports, probes, map, env={"NCCL_IB_DISABLE": "1"})
    assert results[-1] == NcclResult(("w0", "w1"), 2, "", ("Socket via eth0",) * 2, 1.2e9)
    within, between = probes["w1"].tests
    assert (within["ranks"], within["size"], within["init_method"]) == ([0, 1], 2, None)
    assert within["env"]["HETURUN_ADDRESS"] == "127.0.0.1"
    assert (between["ranks"], between["size"], between["init_method"]) == ([1], 2, "tcp://10.0.0.4:1234")
    assert between["env"] == {"HETURUN_ADDRESS": "10.0.0.5", "NCCL_IB_DISABLE": "1"}
    lines = [each for each in findings(reports, (), directory="/", nccl=results) if each.about == "NCCL"]
    assert [bool(each.remedy) for each in lines] == [False, False, True, False]
    assert "2 GPUs of w2 failed: not finished" in lines[2].text
    assert lines[3].text == "round trip over 2 GPUs of w0, w1 (Socket via eth0); an all-reduce carries 9.6 Gbit/s"


@pytest.mark.parametrize(
    ("transport", "adapters", "expected"),
    [
        ("Socket", "No device found.", "Socket via eth0, eth1"),
        ("IB", "Using [0]mlx5_0:1/IB [1]mlx5_1:1/IB [RO]; OOB eth0:10.0.0.4<0>", "IB via mlx5_0, mlx5_1"),
        ("IBext_v8", "Using [0]mlx5_0:1/RoCE ; OOB eth0:10.0.0.4<0>", "IBext_v8 (RoCE) via mlx5_0"),
        ("AWS Libfabric", "No device found.", "AWS Libfabric"),
    ],
)
def test_the_transport_and_its_interfaces_are_read_from_nccls_log(transport: str, adapters: str, expected: str) -> None:
    sockets = "NET/Socket : Using [0]eth0:10.0.0.4<0> [1]eth1:fd00::4<0>"
    lines = [f"NET/IB : {adapters}", sockets, f"Using network {transport}"]
    assert network_in("".join(f"w0:71:71 [0] NCCL INFO {line}\n" for line in lines)) == expected


@pytest.mark.parametrize(
    ("cuda", "capability", "verdict"),
    [
        ("13.2", "9.0", "ok"),
        ("13.2", "7.0", "WRONG"),
        ("14.1", "7.0", "WRONG"),
        ("14.1", "9.0", "?"),
        ("12.8", "7.0", "?"),
    ],
)
def test_an_unknown_cuda_version_is_not_called_supported(cuda: str, capability: str, verdict: str) -> None:
    report = host("w0", cuda=cuda, driver="600.10", capabilities=[capability] * 2)
    (finding,) = [finding for finding in diagnose(report) if finding.about == "CUDA"]
    assert str(finding).split()[0] == verdict


def test_hosts_of_two_vendors_are_healthy_and_run_nccl_apart() -> None:
    amd = {"torch": "2.14.0+rocm7.1", "cuda": None, "rocm": "7.1", "driver": None, "capabilities": []}
    reports = [host("w0"), host("a0", **amd), host("w1"), host("a1", **amd)]
    probes: Any = {report.node.host: FakeProbe() for report in reports}
    results = check_nccl(reports, probes, map, env={})
    assert [result.hosts for result in results[4:]] == [("w0", "w1"), ("a0", "a1")]
    assert problems(*reports) == []
    assert not any(finding.advice for finding in diagnose(*reports))
    with_third_build = diagnose(*reports, host("w2", torch="2.14.0+cu126"))
    assert [finding.about for finding in with_third_build if finding.advice] == ["torch"]


@thorough
@pytest.mark.integration
def test_a_real_nccl_rank_that_finds_no_gpu_reports_why() -> None:
    report = run_ranks([0], size=1, init_method=None, env={"CUDA_VISIBLE_DEVICES": ""}, timeout_s=100)
    assert report.error == "GPU 0: there is no GPU 0; torch detects 0 GPUs"


def test_link_responder_requires_its_token_and_listens_on_one_address() -> None:
    responder = Responder("127.0.0.1", b"t" * 32)
    listening = [each.laddr for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    assert [address.ip for address in listening if address.port == responder.port] == ["127.0.0.1"]
    carried = measure("127.0.0.1", responder.port, b"t" * 32)
    assert carried.latency_s > 0 and carried.bytes_per_s > 0
    with pytest.raises(OSError):
        measure("127.0.0.1", responder.port, b"x" * 32)


SLOW_SSH = """#!/bin/sh
case " $* " in *" -G "*) exec echo hostname 127.0.0.1;; esac
for command; do :; done
sleep 8
exec sh -c "$command"
"""


@thorough
@pytest.mark.integration
def test_a_host_that_is_slow_to_answer_is_not_called_unreachable(tmp_path: Path) -> None:
    (tmp_path / "ssh").write_text(SLOW_SSH)
    (tmp_path / "ssh").chmod(0o755)
    (tmp_path / "hosts.yml").write_text("nodes:\n  - {host: slow.invalid, workers: 1, chief: true}\n")
    environment = clean_environment(PATH=f"{tmp_path}:{os.environ['PATH']}")
    command = [sys.executable, "-m", "heturun", "doctor", "-c", "hosts.yml"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert re.search(r"ok +hosts +reached slow\.invalid", done.stdout), done.stdout + done.stderr


@pytest.mark.integration
def test_doctor_checks_two_hosts_and_names_an_unreachable_third(tmp_path: Path) -> None:
    nodes = ("{host: w0, workers: 1, chief: true}", "{host: w1, workers: 1}", "{host: nowhere.invalid, workers: 1}")
    (tmp_path / "three.yml").write_text("nodes:\n" + "".join(f"  - {node}\n" for node in nodes))
    with two_hosts(outer_card=True) as net:
        command = [sys.executable, "-m", "heturun", "doctor", "-c", "three.yml", "-i", str(net.key)]
        environment = clean_environment(PATH=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
        done = net.run_in(
            "w0", command, cwd=tmp_path, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        output, _ = done.communicate(timeout=120)
        assert net.wait_until_empty() == {}
    lines = {line[7:].partition("  ")[0]: line for line in output.splitlines()}
    assert done.returncode == 1 and "WRONG  hosts         nowhere.invalid could not be reached" in output, output
    assert "reached w0 (this machine), w1" in lines["hosts"]
    for about in ("heturun", "python", "torch", "mpirun", "network", "clocks", "directory"):
        assert lines[about].startswith("ok"), output
    assert all(f"{net.addresses[name]} (e0) on {name}" in lines["network"] for name in net.addresses)
    for about in ("w0 to w1", "w1 to w0"):
        assert "Gbit/s" in lines[about], output


@thorough
@pytest.mark.integration
def test_doctor_fails_where_a_job_cannot_start_and_suspects_the_mtu_if_only_small_messages_pass(tmp_path):
    (tmp_path / "two.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]")

    def doctor():
        command = net.command("w0", [sys.executable, "-m", "heturun", "doctor", "-c", "two.yml", "-i", str(net.key)])
        done = subprocess.run(command, cwd=tmp_path, env=clean_environment(), capture_output=True, timeout=200)
        assert done.returncode == 1
        return done.stdout.decode()

    with two_hosts() as net, net.ordinary_logins():
        login = net.folder / "login.sh"
        login.write_text(f'case "$SSH_ORIGINAL_COMMAND" in *heturun.agent.main*) exit 127;; esac\n{login.read_text()}')
        output = doctor()
        assert "reached w0 (this machine), w1" in output and re.search(r"WRONG +start +an empty job failed", output), (
            output
        )
        net.lower_switch_mtu()
        assert re.search(r"WRONG +w0 to w1 +small messages pass.*MTU", doctor())
