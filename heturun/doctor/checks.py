"""Turn the hosts' reports into one line per check, with a remedy where something is wrong.

ok     python        3.14.8
note   clocks        w1 is 2.5 s behind; the hosts' traces will be misaligned; sync the clocks with chrony or ntpd
WRONG  torch         2.14.0 on w0; 2.13.1 on w1; install the same on every host

WRONG is for what would stop a job or change its result. What only costs speed, or harms only some jobs, is a note.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, override

from heturun.doctor.host_info import HostInfo
from heturun.doctor.link_benchmark import ONLY_SMALL_MESSAGES
from heturun.doctor.runner import HostReport, LinkResult, NcclResult
from heturun.launch.error_hints import hint_for, login
from pipeline.cluster.hardware import nvidia
from pipeline.core.io.formatting import plural

SKEW_S = 0.1  # traces of different hosts are aligned by their clocks
PORTS_PER_WORKER = 64  # connections to the launcher, the coordinator, its neighbours and replicas, and MPI's own
FILES_PER_WORKER = 64
ADVISED_FILES = 1024
ADVISED_SHARED_BYTES = 1 << 30  # used by data loader processes, MPI and NCCL
SLOW_BYTES_PER_S = 1e9  # a little below what 10 Gbit/s Ethernet carries
SAME_EVERYWHERE = "install the same version on every host"
# ssh has connected, but its key exchange, which needs full packets, has not ended. A quiet ssh gives only its status.
STALLED_LOGIN = re.compile(r"no answer within|Connection to \S+ port \d+ timed out|Timeout, server|status 255")
MTU_REMEDY = "the hosts' MTU may exceed that of a switch or tunnel; try ip link set INTERFACE mtu 1400 on both"


class Finding(NamedTuple):
    """The result of one check.

    Attributes:
        remedy: is set if the check has failed.
        doubt: is set if the check could not be decided.
        advice: is set if jobs can run, but the user should know of a cost or a limit.
    """

    about: str
    text: str
    remedy: str = ""
    doubt: str = ""
    advice: str = ""

    @override
    def __str__(self) -> str:
        line = f"{self.about:<12}  {self.text}"
        if self.remedy:
            return f"WRONG  {line}; {self.remedy}"
        if self.doubt:
            return f"?      {line}; {self.doubt}"
        if self.advice:
            return f"note   {line}; {self.advice}"
        return f"ok     {line}"


class ReachedHost(NamedTuple):
    """A host that was reached."""

    visit: HostReport
    facts: HostInfo

    @property
    def host(self) -> str:
        return self.visit.node.host


def findings(
    reports: Sequence[HostReport], links: Sequence[LinkResult], *, directory: str, nccl: Sequence[NcclResult] = ()
) -> list[Finding]:
    """Run all checks. Unreachable hosts are listed first."""
    reached_hosts = [ReachedHost(visit, visit.facts) for visit in reports if visit.facts is not None]
    lost = [_not_reached(visit) for visit in reports if visit.facts is None]
    if not reached_hosts:
        return lost
    reached = ", ".join(
        f"{reached_host.host}{' (this machine)' if reached_host.visit.here else ''}" for reached_host in reached_hosts
    )
    return [
        *lost,
        Finding("hosts", f"reached {reached}"),
        *(finding for check in CHECKS for finding in check(reached_hosts)),
        _directory(reached_hosts, directory),
        *map(_link, links),
        *_slowest_link(links),
        *map(_nccl, nccl),
    ]


def _not_reached(visit: HostReport) -> Finding:
    node = visit.node
    lines = visit.trouble.strip().splitlines() or ["no output"]
    remedy = hint_for(visit.trouble, node) or f"try ssh {login(node)}"
    if STALLED_LOGIN.search(visit.trouble):
        remedy = f"if ping works, {MTU_REMEDY}; otherwise, {remedy}"
    return Finding("hosts", f"{node.host} could not be reached: {lines[-1]}", remedy)


def shared(values: Sequence[tuple[str, str]]) -> str:
    """Summarise (host, value) pairs, grouping the hosts that have the same value.

    >>> shared([("w0", "3.11"), ("w1", "3.11")]), shared([("w0", "3.11"), ("w1", "3.10"), ("w2", "3.11")])
    ('3.11', '3.11 on w0, w2; 3.10 on w1')
    """
    by_value: dict[str, list[str]] = {}
    for host, value in values:
        by_value.setdefault(value, []).append(host)
    if len(by_value) == 1:
        return next(iter(by_value))
    return "; ".join(f"{value} on {', '.join(hosts)}" for value, hosts in by_value.items())


def _each(
    about: str,
    value: Callable[[ReachedHost], str],
    remedy: Callable[[ReachedHost], str] = lambda host: "",
    advice: Callable[[ReachedHost], str] = lambda host: "",
) -> Callable[[Sequence[ReachedHost]], list[Finding]]:
    """Return a per-host check, which gives a line for each host with a remedy or advice, or else one line for all."""

    def check(reached_hosts: Sequence[ReachedHost]) -> list[Finding]:
        remarks = [
            Finding(about, f"{reached.host}: {value(reached)}", remedy(reached), advice=advice(reached))
            for reached in reached_hosts
            if remedy(reached) or advice(reached)
        ]
        return remarks or [Finding(about, shared([(reached.host, value(reached)) for reached in reached_hosts]))]

    return check


def _heturun(reached_hosts: Sequence[ReachedHost]) -> list[Finding]:
    versions = [(host.host, host.facts.version_string) for host in reached_hosts]
    if len({version for _, version in versions}) > 1:
        return [Finding("heturun", shared(versions), SAME_EVERYWHERE)]
    return [Finding("heturun", shared(versions))]


def _python(reached_hosts: Sequence[ReachedHost]) -> list[Finding]:
    """Note different minor versions. Hosts exchange only plain values and tensors, so heturun itself is unaffected."""
    versions = [(host.host, host.facts.python) for host in reached_hosts]
    if len({version.rpartition(".")[0] for _, version in versions}) > 1:
        return [Finding("python", shared(versions), advice="your script and its libraries must support each version")]
    return [Finding("python", shared(versions))]


def _torch(reached_hosts: Sequence[ReachedHost]) -> list[Finding]:
    """Check that all hosts have one release of torch. Builds may differ, since old and new GPUs need different ones."""
    versions = [(host.host, host.facts.torch or "none") for host in reached_hosts]
    releases = {version.partition("+")[0] for _, version in versions}
    builds = {version for _, version in versions}
    num_vendors = len({host.facts.rocm is None for host in reached_hosts})
    if len(releases) > 1 or "none" in releases:
        return [Finding("torch", shared(versions), SAME_EVERYWHERE)]
    if len(builds) > num_vendors:
        return [
            Finding(
                "torch", shared(versions), advice="if NCCL fails between hosts, install the same build on all hosts"
            )
        ]
    return [Finding("torch", shared(versions))]


def _mpirun(each: ReachedHost) -> str:
    return "none" if each.facts.mpirun is None else f"Open MPI {each.facts.mpirun}"


def _network(each: ReachedHost) -> str:
    address = each.facts.address
    if address is None:
        return f"{each.facts.no_address}"
    return f"{address} ({each.facts.interface or 'the loopback'})"


def _network_remedy(each: ReachedHost) -> str:
    if each.facts.address is None:
        return "correct `interface:` or `address:` in the cluster file"
    local = address_is_local(each.facts.address) and not each.visit.here
    return "other hosts cannot reach that address; set `interface:` for this host in the cluster file" if local else ""


def address_is_local(address: str) -> bool:
    """Whether `address` is a loopback address."""
    return address.startswith("127.") or address == "::1"


def _gpus(each: ReachedHost) -> str:
    return shared([(f"GPU {i}", gpu) for i, gpu in enumerate(each.facts.gpus)]) if each.facts.gpus else "none"


def _gpus_remedy(each: ReachedHost) -> str:
    wanted = each.visit.node.gpus
    gpu_count = len(each.facts.gpus)
    if wanted is not None and gpu_count < wanted:
        return f"the cluster file has `gpus: {wanted}`; correct it, or check nvidia-smi and CUDA_VISIBLE_DEVICES"
    return ""


def _cuda(reached_hosts: Sequence[ReachedHost]) -> list[Finding]:
    """Check the driver and the compute capabilities against torch's wheel, on the hosts that have GPUs."""

    def describe(each: ReachedHost) -> str:
        if each.facts.rocm is not None:
            return f"torch for ROCm {each.facts.rocm}"
        capabilities = ", ".join(dict.fromkeys(each.facts.capabilities)) or "unknown"
        driver = each.facts.driver or "unknown"
        cuda = each.facts.cuda or "none"
        return f"driver {driver}, compute capability {capabilities}, torch for CUDA {cuda}"

    with_gpus = [host for host in reached_hosts if host.facts.gpus]
    if not with_gpus:
        return []
    results = _each("CUDA", describe, lambda host: host.facts.wheel_problem())(with_gpus)
    if all(host.facts.rocm is not None or nvidia.is_known_wheel(host.facts.cuda) for host in with_gpus):
        return results
    doubt = "heturun does not know which GPUs this torch build supports; test yours with heturun doctor --train"
    return [result._replace(doubt=doubt) for result in results]


def _nccl(result: NcclResult) -> Finding:
    where = f"{plural(result.gpus, 'GPU')} of {', '.join(result.hosts)}"
    if any(result.networks):
        networks = [network or "an unknown network" for network in result.networks]
        where += f" ({shared(list(zip(result.hosts, networks, strict=True)))})"
    if not result.error:
        bandwidth = f"; an all-reduce carries {result.bytes_per_s * 8e-9:.3g} Gbit/s" if result.bytes_per_s else ""
        return Finding("NCCL", f"round trip over {where}{bandwidth}")
    if len(result.hosts) > 1:
        remedy = "check `interface:` and the firewall, or try NCCL_IB_DISABLE=1"
    else:
        remedy = "if NCCL hangs, try NCCL_P2P_DISABLE=1"
    return Finding(
        "NCCL",
        f"round trip over {where} failed: {result.error}",
        f"{remedy}; --backend gloo avoids NCCL between stages",
    )


def _clocks(reached_hosts: Sequence[ReachedHost]) -> Iterator[Finding]:
    """Check the hosts' clocks against this machine's."""
    most = max(reached_hosts, key=lambda host: abs(host.visit.skew_s) - host.visit.unsure_s)
    off_s = abs(most.visit.skew_s)
    surely_off = off_s - most.visit.unsure_s > SKEW_S
    direction = "ahead" if most.visit.skew_s > 0 else "behind"
    if surely_off:
        advice = "the hosts' traces will be misaligned; sync the clocks with chrony or ntpd"
        yield Finding("clocks", f"{most.host} is {off_s:.3g} s {direction}", advice=advice)
    else:
        yield Finding("clocks", f"agree within {max(off_s, most.visit.unsure_s) * 1e3:.3g} ms")


def _ports_remedy(each: ReachedHost) -> str:
    least = PORTS_PER_WORKER * max(1, each.visit.node.workers)
    few = each.facts.ports is not None and each.facts.ports < least
    return f"{least} or more ports are needed; run sysctl net.ipv4.ip_local_port_range='15000 60999'" if few else ""


def _files_remedy(each: ReachedHost) -> str:
    least = FILES_PER_WORKER * max(1, each.visit.node.workers)
    if each.facts.open_files >= least:
        return ""
    return f"raise the limit (ulimit -Hn) to {max(least, ADVISED_FILES)} or more in /etc/security/limits.conf"


def _files_advice(each: ReachedHost) -> str:
    if each.facts.open_files >= ADVISED_FILES:
        return ""
    return f"large jobs need {ADVISED_FILES} or more; raise the limit (ulimit -Hn) in /etc/security/limits.conf"


def _memory_advice(each: ReachedHost) -> str:
    """Advise a larger /dev/shm. A small one is no failure, since heturun falls back to sockets and NCCL is tested."""
    free = each.facts.shared_bytes
    if free is None or free >= ADVISED_SHARED_BYTES:
        return ""
    return (
        "below 1 GB, heturun may use slower sockets, and NCCL or torch's own DataLoader may fail: "
        "docker run --shm-size=8g, or mount -o remount,size=8G /dev/shm"
    )


CHECKS: tuple[Callable[[Sequence[ReachedHost]], list[Finding] | Iterator[Finding]], ...] = (
    _heturun,
    _python,
    _torch,
    _each("mpirun", _mpirun),
    _each("network", _network, _network_remedy),
    _each("free ports", lambda host: str(host.facts.ports or "unknown"), _ports_remedy),
    _each("GPUs", _gpus, _gpus_remedy),
    _cuda,
    _clocks,
    _each("open files", lambda host: f"up to {host.facts.open_files}", _files_remedy, _files_advice),
    _each(
        "/dev/shm",
        lambda host: "none" if host.facts.shared_bytes is None else f"{host.facts.shared_bytes / 1e9:.3g} GB free",
        advice=_memory_advice,
    ),
)


def _directory(reached_hosts: Sequence[ReachedHost], directory: str) -> Finding:
    lacking = [reached.host for reached in reached_hosts if not reached.facts.directory]
    if lacking:
        return Finding("directory", f"{', '.join(lacking)}: no {directory}", "create it there, or share the directory")
    return Finding("directory", f"{directory} is on all hosts" if len(reached_hosts) > 1 else directory)


def _link(link: LinkResult) -> Finding:
    about = f"{link.source} to {link.to}"
    if link.why == ONLY_SMALL_MESSAGES:
        return Finding(about, link.why, MTU_REMEDY)
    if link.carried is None:
        return Finding(
            about, link.why, "allow TCP between the hosts in their firewalls, or choose another `interface:`"
        )
    latency_s, rate = link.carried
    return Finding(about, f"{latency_s * 1e3:.3g} ms, {rate * 8e-9:.3g} Gbit/s")


def _slowest_link(links: Sequence[LinkResult]) -> list[Finding]:
    """Return a note with the flags that suit the slowest link, if it is slow."""
    rates = [link.carried.bytes_per_s for link in links if link.carried is not None]
    if not rates or min(rates) >= SLOW_BYTES_PER_S:
        return []
    megabits = max(1, round(min(rates) * 8e-6))
    advice = (
        "between replicas, use --compressor int8, alone or with --preduce or --local-sgd; "
        f"keep pipelines inside hosts, or partition them with --bandwidth {megabits}Mbit"
    )
    return [Finding("links", f"the slowest link carries {min(rates) * 8e-9:.3g} Gbit/s", advice=advice)]
