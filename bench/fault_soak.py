"""Soak test: seeded real faults of all kinds; no job may hang, leave anything behind or end with a wrong status.

    python bench/fault_soak.py                          60 faults
    python bench/fault_soak.py --faults 20 --seed 7     fewer faults, another seed
    python bench/fault_soak.py --only mpi:local-sgd     one launcher and synchroniser

Every job runs under heturun, with emulated stages and the real schedule, transport, coordinator and synchroniser.
Workers, the coordinator and parameter servers are killed (SIGKILL) or frozen (SIGSTOP) for a while. Jobs of the ssh
launcher span two network namespaces, whose link goes one-way or flaps; this needs root. The next fault is always of the
kind that has been rarest so far. In some jobs the last fault is to kill heturun itself.

Jobs of the "replan" launcher run with --replan on three namespaces without a shared disk, as root. They lose hosts,
gain hosts that have the right key or a wrong one, have snapshots truncated, and lose workers during relaunches. After
each fault they must train again from a snapshot. If heturun is killed, it is started on another host.

hang        the job had not ended HANG_TIMEOUT_S after its last fault
orphan      a process of the job lives CLEANUP_TIMEOUT_S after heturun has ended
status      a job must end with 0; all-reduce without --max-restarts with 137 when a worker was killed
file        anything left in the job's temporary directory, in /dev/shm, or of the coordinator's journal
"""

import argparse
import getpass
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.fault_injection import FaultyJob
from bench.replan_faults import REPLAN_KINDS, REPLAN_SYNCHRONISERS, run_replan_faults
from tests.helpers.netns import NAMES, TwoHosts, two_hosts, why_not

SERVERS = 3  # each holds all shards, so a job survives the loss of two
REPLICATED = ["--server-replicas", str(SERVERS)]
SYNCHRONISERS = {
    "all-reduce": [],
    "all-reduce-restarted": ["--checkpoint", "checkpoints", "--checkpoint-every", "50"],
    "preduce": ["--preduce", "--no-overlap-sync"],
    "preduce-overlapped": ["--preduce"],
    "adpsgd": ["--adpsgd"],
    "local-sgd": ["--local-sgd", "--local-steps", "2"],
    "dist-async": ["--kvstore", "dist_async", *REPLICATED],
    "dist-sync": ["--kvstore", "dist_sync", *REPLICATED],
}
LAUNCHERS = ("local", "mpi", "ssh")
SHAPES = ((1, 3), (2, 2), (2, 3))  # stages, pipelines
STEP_MS = 40.0
HEARTBEAT_S = 2.0
STEPS = 750  # of an elastic job: 30 s on an idle machine
FAULTS_PER_JOB = 6
HANG_TIMEOUT_S = 180.0
CLEANUP_TIMEOUT_S = 20.0
HEALTHY_S = 2.0  # a pipeline is healthy if all its stages have made an update within this time
TORCH_CACHE = f"torchinductor_{getpass.getuser()}"  # a cache that torch makes in the temporary directory and keeps
KINDS = (
    "worker killed", "coordinator killed", "server killed", "one-way link",
    "worker frozen", "coordinator frozen", "server frozen", "flapping link",
)  # fmt: skip
LAUNCHER_KILLED = "heturun killed"
REPLAN = "replan"


@dataclass(frozen=True)
class Case:
    """One job, and the seed of its faults."""

    launcher: str
    sync: str
    stages: int = 1
    pipelines: int = 2
    seed: int = 0
    kills_launcher: bool = False

    @property
    def elastic(self) -> bool:
        return not self.sync.startswith("all-reduce")

    @property
    def has_servers(self) -> bool:
        return self.sync.startswith("dist-")

    def kinds(self) -> list[str]:
        """Return the kinds of fault that can hit this job."""
        if self.launcher == REPLAN:
            return list(REPLAN_KINDS)
        links = self.elastic and self.launcher == "ssh"
        has = {"worker": True, "coordinator": self.elastic, "server": self.has_servers}
        return [kind for kind in KINDS if has.get(kind.split()[0], links)]

    def options(self) -> list[str]:
        return [
            "--emulate", f"{STEP_MS / 2:g},{STEP_MS / 2:g},1", "--batch-size", "1", "--epochs", "1", "--max-steps",
            str(STEPS if self.elastic else STEPS // 3), "--pipeline",
            "pipedream" if self.stages > 1 else "dp", "--disp-batches", "20", "--heartbeat-timeout",
            f"{HEARTBEAT_S:g}", *SYNCHRONISERS[self.sync],
        ]  # fmt: skip


@dataclass
class Outcome:
    """The faults that hit a job, and what was wrong in the end."""

    faults: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)


def possible_cases(only: str | None) -> list[Case]:
    """Return each launcher with each synchroniser, as far as `only` and this machine allow."""
    if (reason := why_not()) is not None:
        print(f"no link or host faults: {reason}", file=sys.stderr)
    found = [
        Case(launcher, sync) for sync in SYNCHRONISERS for launcher in LAUNCHERS if launcher != "ssh" or not reason
    ]
    found += [Case(REPLAN, sync) for sync in REPLAN_SYNCHRONISERS if not reason]
    wanted = [case for case in found if only is None or only in f"{case.launcher}:{case.sync}"]
    if not wanted:
        raise SystemExit(
            f"--only {only}: matches no LAUNCHER:SYNCHRONISER pair from {(*LAUNCHERS, REPLAN)} and {[*SYNCHRONISERS]}"
        )
    return wanted


def next_case(possible: Sequence[Case], results: Sequence[tuple[Case, Outcome]], random: Random) -> Case:
    """Draw a job that the rarest kind of fault can hit, preferring the least used synchroniser and launcher."""
    done = sum((outcome.faults for _, outcome in results), Counter[str]())
    used = Counter(name for case, _ in results for name in (case.sync, case.launcher))
    rarest = min((kind for case in possible for kind in case.kinds()), key=done.__getitem__)
    suitable = [case for case in possible if rarest in case.kinds()]
    if len(results) % 4 == 1:  # all-reduce jobs take one fault each, and would otherwise never have a turn
        suitable = [case for case in possible if not case.elastic] or suitable
    case = min(suitable, key=lambda case: (used[case.sync], used[case.launcher], random.random()))
    stages, pipelines = random.choice(SHAPES)
    pipelines = len(NAMES) if case.launcher == "ssh" else pipelines
    return Case(case.launcher, case.sync, stages, pipelines, random.getrandbits(32), random.random() < 0.15)


def make_job(case: Case, folder: Path, net: TwoHosts | None) -> FaultyJob:
    more = ["-s", str(SERVERS)] if case.has_servers else []
    if net is not None:  # the coordinator runs on the host with the servers
        roles = {NAMES[case.seed % 2]: f", servers: {SERVERS}, chief: true"}
        nodes = [f"{{host: {host}, workers: {case.stages}{roles.get(host, '')}}}" for host in NAMES]
        (folder / "hosts.yml").write_text(f"nodes: [{', '.join(nodes)}]")
        more = ["-c", "hosts.yml", "-i", str(net.key), "--env", "HETURUN_EVENT_LOG", "--env", "TMPDIR"]
    return FaultyJob(
        folder,
        stages=case.stages,
        pipelines=case.pipelines,
        options=case.options(),
        launcher=case.launcher,
        restarts=0 if case.sync == "all-reduce" else 99,
        more=more,
        environment={"TMPDIR": str(folder / "tmp")},
        hosts=() if net is None else NAMES,
        prefix=() if net is None else net.command(NAMES[0], []),
    )


def run_case(case: Case, max_faults: int, earlier: Counter[str]) -> Outcome:
    """Run one job under faults; `earlier` counts those of the jobs before it."""
    outcome = Outcome()
    shared = shared_memory_names()
    journals = remote_journals()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-", ignore_cleanup_errors=True)))
        if case.launcher == REPLAN:
            kinds = sorted(Random(case.seed).sample(REPLAN_KINDS, len(REPLAN_KINDS)), key=earlier.__getitem__)
            kinds = kinds[: min(max_faults, FAULTS_PER_JOB)]
            options = SYNCHRONISERS[case.sync]
            outcome.wrong = run_replan_faults(folder, options, kinds, Random(case.seed), outcome.faults)
            return outcome
        (folder / "tmp").mkdir()
        net = stack.enter_context(two_hosts()) if case.launcher == "ssh" else None
        with make_job(case, folder, net) as job:
            try:
                if case.elastic:
                    job.wait_for_updates(5, within_s=HANG_TIMEOUT_S)
                else:
                    job.wait_until(lambda: "Speed:" in job.text(), within_s=HANG_TIMEOUT_S, what="its first updates")
                Injector(job, case, net).run(max_faults, earlier, outcome.faults)
                status = job.finish(within_s=HANG_TIMEOUT_S)
            except AssertionError as error:
                outcome.wrong.append(f"hang: {error}")
                return outcome  # what is killed by force cannot clean up
            outcome.wrong += [*wrong_status(case, outcome, status), *left_processes(job)]
            if net is not None:
                outcome.wrong += [f"orphan {left}" for left in net.wait_until_empty(within_s=CLEANUP_TIMEOUT_S).items()]
            outcome.wrong += [f"file {path}" for path in (*left_files(folder / "tmp"), *remote_journals() - journals)]
            outcome.wrong += [f"file /dev/shm/{left}" for left in left_in_shared_memory(shared)]
            if outcome.wrong:
                outcome.wrong.append(job.tail(25))
    return outcome


class Injector:
    """Injects the faults of one job. An elastic job always keeps a healthy pipeline and a server."""

    def __init__(self, job: FaultyJob, case: Case, net: TwoHosts | None) -> None:
        self._job = job
        self._case = case
        self._net = net
        self._random = Random(case.seed)
        self._quiet_since = 0.0  # when the last fault was over
        self._servers = sorted(job.running("pipeline.replicas.parameter_server.main"))  # those not hit yet
        self._targets: Mapping[str, Callable[[], int]] = {
            "worker": self._worker,
            "coordinator": lambda: job.running("pipeline.coordination.server")[0],
            "server": lambda: self._servers.pop(self._random.randrange(len(self._servers))),
        }

    def run(self, max_faults: int, earlier: Counter[str], done: Counter[str]) -> None:
        """Inject faults at seeded times until the job ends, and count them in `done`."""
        wanted = min(max_faults, FAULTS_PER_JOB if self._case.elastic else 1)
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while done.total() < wanted and self._wait(0.3, 1.5) and time.monotonic() < deadline:
            if self._case.elastic and not self._healthy():
                continue
            kinds = [kind for kind in self._case.kinds() if len(self._servers) > 1 or not kind.startswith("server")]
            kind = min(kinds, key=lambda kind: earlier[kind] + done[kind])
            if self._case.kills_launcher and done.total() == wanted - 1:
                kind = LAUNCHER_KILLED
            try:
                self._inject(kind)
            except ProcessLookupError, LookupError:
                continue  # the process has just ended
            done[kind] += 1
            self._quiet_since = time.time() + 1.0  # batches that were granted in advance are done by then

    def _inject(self, kind: str) -> None:
        what, how = kind.split()
        if kind == LAUNCHER_KILLED:
            self._job.process.kill()
        elif how == "link":
            self._break_link(what)
        elif how == "killed":
            os.kill(self._targets[what](), signal.SIGKILL)
        else:
            os.kill(pid := self._targets[what](), signal.SIGSTOP)
            self._wait(0.2, 3 * HEARTBEAT_S)
            with suppress(ProcessLookupError):  # heturun has replaced it
                os.kill(pid, signal.SIGCONT)

    def _break_link(self, how: str) -> None:
        assert self._net is not None
        self._servers.clear()  # the outage may cost servers, and then any of them may hold the last copy
        source, to = self._random.sample(NAMES, 2)
        if how == "one-way":
            with self._net.one_way(source, to):
                self._wait(0.2, 3 * HEARTBEAT_S)
            return
        for _ in range(self._random.randint(2, 5)):
            self._net.unplug(source)
            self._wait(0.1, HEARTBEAT_S)
            self._net.plug(source)
            self._wait(0.1, HEARTBEAT_S / 2)

    def _worker(self) -> int:
        return self._job.ranks()[self._random.randrange(self._case.stages * self._case.pipelines)]

    def _healthy(self) -> bool:
        """Return whether all stages of two pipelines have made an update lately, and since the last fault."""
        updates = self._job.entries("update", after=max(time.time() - HEALTHY_S, self._quiet_since))
        stages = Counter(pipeline for pipeline, _ in {(entry.pipeline, entry.stage) for entry in updates})
        return sum(count == self._case.stages for count in stages.values()) >= 2

    def _wait(self, min_s: float, max_s: float) -> bool:
        """Wait for a random time; return whether the job still runs."""
        deadline = time.monotonic() + self._random.uniform(min_s, max_s)
        while time.monotonic() < deadline and self._job.process.poll() is None:
            time.sleep(0.02)
        return self._job.process.poll() is None


def wrong_status(case: Case, outcome: Outcome, status: int) -> list[str]:
    expected = 137 if case.sync == "all-reduce" and outcome.faults["worker killed"] else 0
    expected = -signal.SIGKILL if outcome.faults[LAUNCHER_KILLED] else expected
    return [] if status == expected else [f"status {status}, expected {expected}"]


def remote_journals() -> set[Path]:
    return set(Path("/tmp").glob("heturun-*.coordinator"))


def left_processes(job: FaultyJob) -> list[str]:
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    while (left := job.processes()) and time.monotonic() < deadline:
        time.sleep(0.1)
    return [f"orphan {pid}: {line}" for pid, line in left.items()]


def left_files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if TORCH_CACHE not in path.parts)


def left_in_shared_memory(before: set[str]) -> list[str]:
    """Return new entries of /dev/shm that persist, except those that other jobs on this machine use."""
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    while (left := shared_memory_names() - before) and time.monotonic() < deadline:
        time.sleep(0.1)
    used = b"".join(map(environment_of, Path("/proc").glob("[0-9]*"))) if left else b""
    return sorted(name for name in left if f"/dev/shm/{name}\0".encode() not in used)


def environment_of(process: Path) -> bytes:
    """Return a process's environment, which names its shared-memory directory."""
    with suppress(OSError):
        return (process / "environ").read_bytes()
    return b""


def shared_memory_names() -> set[str]:
    folder = Path("/dev/shm")
    return {path.name for path in folder.iterdir()} if folder.is_dir() else set()


def table(results: Sequence[tuple[Case, Outcome]]) -> list[str]:
    """Return a row per kind of fault."""
    lines = ["| fault | times | jobs | failed jobs |", "|---|---|---|---|"]
    for kind in (*KINDS, LAUNCHER_KILLED, *REPLAN_KINDS):
        hit = [outcome for _, outcome in results if outcome.faults[kind]]
        times = sum(outcome.faults[kind] for outcome in hit)
        wrong = sum(bool(outcome.wrong) for outcome in hit)
        lines.append(f"| {kind} | {times} | {len(hit)} | {wrong} |")
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", type=int, default=60, help="total faults over all jobs (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", help="run only jobs whose LAUNCHER:SYNCHRONISER contains this text")
    options = parser.parse_args()
    possible = possible_cases(options.only)
    random = Random(options.seed)
    results: list[tuple[Case, Outcome]] = []
    started = time.monotonic()
    done = Counter[str]()
    while done.total() < options.faults:
        case = next_case(possible, results, random)
        outcome = run_case(case, options.faults - done.total(), done)
        results.append((case, outcome))
        done += outcome.faults
        progress = f"{done.total()} faults, {time.monotonic() - started:.0f} s: {case} {dict(outcome.faults)}"
        print(progress, *outcome.wrong, sep="\n  ", file=sys.stderr, flush=True)
        if outcome.wrong and not outcome.faults:
            break  # jobs fail without any fault
    kinds = Counter(line.split()[0].rstrip(":") for _, outcome in results for line in outcome.wrong[:1])
    command = f"python bench/fault_soak.py {' '.join(sys.argv[1:])}"
    print(f"`{command}`: {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}\n", *table(results), sep="\n")
    seconds = time.monotonic() - started
    print(f"\n{done.total()} faults in {len(results)} jobs, {seconds:.0f} s; failures: {dict(kinds) or 'none'}")
    sys.exit(1 if kinds else 0)


if __name__ == "__main__":
    main()
