"""Recovery from killed and frozen processes: the survivors' stall, the time to rejoin, and throughput under faults.

    python bench/recovery_time.py                          all, 20 rounds each and 5 minutes of faults: about 30 minutes
    python bench/recovery_time.py --only kill --rounds 5   only one of kill, freeze, coordinator, server, throughput
    python bench/recovery_time.py --minutes 1              a shorter throughput run

Jobs run under heturun with emulated stages and the real schedule, transport, coordinator and synchroniser. Faults are
injected from outside at seeded times. All measurements come from the workers' event logs (HETURUN_EVENT_LOG).

stall         the longest interval between two updates of any worker of the other pipelines that overlaps the 3 s
              (freeze: heartbeat timeout + 3 s) after the fault; it includes one normal step
coordinator   the longest interval between two updates of any worker, from the fault until all update again; for a
              frozen coordinator it includes the time to notice the silence
server        the same, when one of two parameter servers with copies of each shard is lost under HetPipe
restart       from the start of the restarted pipeline's last process to its first update on all stages
state source  the replica that sends its state: how long it pauses for the copy, and its longest step in the half
              second around it
kept          batches done / (live replica seconds x one replica's batches/s before the first fault); a replica is
              down from its kill until its new process registers, or from SIGSTOP to SIGCONT: rejoining counts as loss
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.fault_injection import FaultyJob, longest_pause, process_start

ENDLESS = 1_000_000  # more updates than any run reaches
COORDINATOR = "pipeline.coordination.server"
SERVER = "pipeline.replicas.parameter_server.main"
PARTS = ("kill", "freeze", "coordinator", "server", "throughput")
WATCH_S = 3.0
CALM_S = 1.0
TIMEOUT_S = 180.0
ALIVE_S = 3.0  # a pipeline that has updated within this time may be the next victim


@contextmanager
def job(
    *, stages: int, pipelines: int, step_ms: float, heartbeat_s: float, sync: Sequence[str], servers: int = 0
) -> Iterator[FaultyJob]:
    """A running job of emulated replicas whose batches take `step_ms`."""
    with tempfile.TemporaryDirectory(prefix="chaos-") as folder:
        options = [
            "--emulate", f"{step_ms / 2:g},{step_ms / 2:g},1", "--batch-size", "1", "--epochs", "1", "--max-steps",
            str(ENDLESS), "--pipeline", "pipedream" if stages > 1 else "dp", "--disp-batches", "1000",
            "--no-predict-weights", "--heartbeat-timeout", f"{heartbeat_s:g}", *sync,
        ]  # fmt: skip
        launcher_options = ["-s", str(servers)] if servers else []
        with FaultyJob(
            Path(folder), stages=stages, pipelines=pipelines, options=options, restarts=99, more=launcher_options
        ) as running:
            running.wait_for_updates(20, within_s=TIMEOUT_S)
            yield running


def survivors_stall(running: FaultyJob, victim: int | None, fault: float, within_s: float) -> float:
    """Return the longest interval between updates of the surviving pipelines after the fault."""
    pauses = []
    for pipeline in range(running.pipelines):
        for stage in range(running.stages):
            if pipeline != victim:
                times = [e.time for e in running.entries("update", pipeline=pipeline, stage=stage, after=fault - 5)]
                pauses.append(longest_pause(times, fault, fault + within_s))
    return max(pauses)


def rejoined_at(running: FaultyJob, victim: int, after: float) -> float:
    """Return the time by which all stages of a pipeline have made their first update since rejoining."""
    joined = running.wait_for("joined", running.stages, pipeline=victim, after=after, within_s=TIMEOUT_S)
    since = max(entry.time for entry in joined)
    firsts = [
        running.wait_for("update", pipeline=victim, stage=stage, after=since)[0].time for stage in range(running.stages)
    ]
    return max(firsts)


def measure_kills(rounds: int, seed: int, **shape: object) -> Iterator[str]:
    """One worker after another is killed, and its pipeline started again."""
    random = Random(seed)
    stalls = []
    starts = []
    holds = []
    pauses = []
    same = 0
    with job(**shape) as running:  # type: ignore[arg-type]
        for _ in range(rounds):
            time.sleep(CALM_S * random.uniform(1.0, 2.0))
            victim = random.randrange(running.pipelines)
            stage = random.randrange(running.stages)
            killed = running.kill(victim, stage=stage)
            start_events = running.wait_for("start", running.stages, pipeline=victim, after=killed, within_s=TIMEOUT_S)
            started = max(process_start(entry.values["pid"]) for entry in start_events)
            starts.append(rejoined_at(running, victim, killed) - started)
            time.sleep(CALM_S)
            stalls.append(survivors_stall(running, victim, killed, WATCH_S))
            for taken in running.entries("took", pipeline=victim, after=killed):
                given = running.entries("gave", pipeline=taken.values["giver"], stage=taken.stage, after=killed)
                equal = [entry for entry in given if entry.values["state"] == taken.values["state"]]
                assert equal, f"the received state {taken} matches none of the sent states: {given}"
                same += 1
                holds.append(equal[-1].values["paused_s"])
                times = [
                    entry.time
                    for entry in running.entries(
                        "update", pipeline=taken.values["giver"], stage=taken.stage, after=killed
                    )
                ]
                pauses.append(longest_pause(times, equal[-1].time - 0.25, equal[-1].time + 0.25))
            print(f"kill: others {stalls[-1]:.3f} s, back after {starts[-1]:.1f} s", file=sys.stderr, flush=True)
    yield row("stall after kill -9", stalls, "s")
    yield row("restart: process start to first update", starts, "s")
    yield row("state source: pause for the copy", [1e3 * hold for hold in holds], "ms")
    yield row("state source: longest step around the copy", [1e3 * pause for pause in pauses], "ms")
    yield f"| copies equal bit for bit | {same} of {same} | | |"


def measure_freezes(rounds: int, seed: int, *, heartbeat_s: float, **shape: object) -> Iterator[str]:
    """One worker after another is stopped for longer than the heartbeat timeout, then continued."""
    random = Random(seed)
    stalls = []
    returns = []
    with job(heartbeat_s=heartbeat_s, **shape) as running:  # type: ignore[arg-type]
        for _ in range(rounds):
            time.sleep(CALM_S * random.uniform(1.0, 2.0))
            victim = random.randrange(running.pipelines)
            stage = random.randrange(running.stages)
            frozen = running.freeze(victim, stage=stage)
            time.sleep(heartbeat_s + 1.5)
            thawed = running.thaw(victim, stage=stage)
            returns.append(rejoined_at(running, victim, thawed) - thawed)
            stalls.append(survivors_stall(running, victim, frozen, heartbeat_s + WATCH_S))
            print(f"freeze: others {stalls[-1]:.3f} s, back after {returns[-1]:.2f} s", file=sys.stderr, flush=True)
    yield row(f"stall after SIGSTOP, heartbeat {heartbeat_s:g} s", stalls, "s")
    yield row("SIGCONT to first update", returns, "s")


def measure_coordinator(rounds: int, seed: int, *, heartbeat_s: float, **shape: object) -> Iterator[str]:
    """The coordinator is killed and frozen in turn, and heturun replaces it."""
    random = Random(seed)
    stalls = {signal.SIGKILL: list[float](), signal.SIGSTOP: list[float]()}
    with job(heartbeat_s=heartbeat_s, **shape) as running:  # type: ignore[arg-type]
        for fault in [*stalls] * rounds:
            time.sleep(CALM_S * random.uniform(1.0, 2.0))
            (old,) = running.running(COORDINATOR)
            began = time.time()
            os.kill(old, fault)
            running.wait_until(lambda old=old: {*running.running(COORDINATOR)} - {old}, what="a new coordinator")
            running.wait_for_updates(20, after=time.time())  # more than the batches that were granted in advance
            stalls[fault].append(survivors_stall(running, None, began, time.time() - began))
            print(f"coordinator, {fault.name}: {stalls[fault][-1]:.2f} s", file=sys.stderr, flush=True)
    yield row("stall after kill -9 of the coordinator", stalls[signal.SIGKILL], "s")
    yield row(f"stall after SIGSTOP of the coordinator, heartbeat {heartbeat_s:g} s", stalls[signal.SIGSTOP], "s")


def measure_servers(rounds: int, *, heartbeat_s: float, **shape: object) -> Iterator[str]:
    """One of two servers is killed or frozen, each time in a new job."""
    shape["sync"] = ["--pipeline", "hetpipe", "--server-replicas", "2"]
    for fault in (signal.SIGKILL, signal.SIGSTOP):
        stalls = []
        for _ in range(rounds):
            with job(heartbeat_s=heartbeat_s, servers=2, **shape) as running:  # type: ignore[arg-type]
                victim, _ = running.running(SERVER)
                began = time.time()
                os.kill(victim, fault)
                running.wait_for_updates(20, after=began + heartbeat_s)
                stalls.append(survivors_stall(running, None, began, time.time() - began))
            print(f"server, {fault.name}: {stalls[-1]:.2f} s", file=sys.stderr, flush=True)
        yield row(f"stall after {fault.name} of a server, heartbeat {heartbeat_s:g} s", stalls, "s")


def active_pipelines(running: FaultyJob, now: float) -> set[int]:
    """The pipelines that have made an update lately."""
    return {p for p in range(running.pipelines) if running.entries("update", pipeline=p, after=now - ALIVE_S)}


def measure_throughput(minutes: float, faults: int, seed: int, *, step_ms: float, **shape: object) -> Iterator[str]:
    """Seeded kills and freezes at random times, two in three of them kills; batches done against alive replicas."""
    random = Random(seed)
    length_s = 60 * minutes
    quiet_s = min(20.0, length_s / 4)
    with job(step_ms=step_ms, **shape) as running:  # type: ignore[arg-type]
        dead: list[tuple[int, float, float]] = []
        begin = time.time()
        time.sleep(quiet_s)
        first = time.time()
        moments = sorted(random.uniform(0.0, length_s * 0.95) for _ in range(faults))
        thaws: list[tuple[float, int, float]] = []
        done = 0
        while time.time() < first + length_s:
            now = time.time()
            for thaw in [thaw for thaw in thaws if thaw[0] <= now]:
                _, victim, since = thaw
                dead.append((victim, since, running.thaw(victim)))
                thaws.remove(thaw)
            due = done < faults and first + moments[done] <= now
            if due and (alive := active_pipelines(running, now) - {frozen for _, frozen, _ in thaws}):
                done += 1
                victim = random.choice(sorted(alive))
                if random.random() < 2 / 3:
                    dead.append((victim, running.kill(victim), float("inf")))
                else:
                    thaws.append((now + random.uniform(1.0, 8.0), victim, running.freeze(victim)))
                print(f"fault {done} at {now - first:.0f} s: pipeline {victim}", file=sys.stderr, flush=True)
            time.sleep(0.02)
        end = time.time()
        for _, victim, since in thaws:
            dead.append((victim, since, end))
            running.thaw(victim)
        updates = [entry for entry in running.entries("update", stage=0) if begin < entry.time < end]
        hellos = running.entries("hello", stage=0)
        pipelines = running.pipelines
    lost_s = 0.0
    for victim, since, until in dead:
        again = min((e.time for e in hellos if e.pipeline == victim and e.time > since), default=end)
        lost_s += min(until, again if until == float("inf") else until, end) - since
    before = len({entry.values["ticket"] for entry in updates if entry.time < first})
    after = len({entry.values["ticket"] for entry in updates if entry.time >= first})
    rate = before / (first - begin) / pipelines
    alive_s = pipelines * (end - first) - lost_s
    kept = after / (alive_s * rate)
    yield (
        f"| throughput kept, {pipelines} replicas, {faults} faults in {minutes:g} min | {kept:.1%} "
        f"| {alive_s / pipelines / (end - first):.1%} alive | {rate:.1f} batches/s each (ideal {1e3 / step_ms:.1f}) |"
    )


def row(what: str, values: Sequence[float], unit: str) -> str:
    digits = 0 if unit == "ms" else 2
    numbers = [f"{number:.{digits}f} {unit}" for number in (median(values), min(values), max(values))]
    return f"| {what} | {numbers[0]} | {numbers[1]} to {numbers[2]} | {len(values)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20, help="number of kills, and of freezes")
    parser.add_argument("--minutes", type=float, default=5.0, help="duration of the throughput run")
    parser.add_argument("--faults", type=int, default=20, help="faults in the throughput run")
    parser.add_argument("--only", choices=PARTS, action="append", help="run only this part; may be repeated")
    parser.add_argument("--stages", type=int, default=2, help="stages of the kill and freeze jobs")
    parser.add_argument("--pipelines", type=int, default=3, help="pipelines of the kill and freeze jobs")
    parser.add_argument("--replicas", type=int, default=8, help="single-stage replicas of the throughput run")
    parser.add_argument("--step-ms", type=float, default=40.0, help="emulated forward and backward time per batch")
    parser.add_argument("--heartbeat", type=float, default=1.0, help="heartbeat timeout in seconds")
    parser.add_argument("--sync", default="--preduce", help="flags of the synchroniser")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out", type=Path, help="also write the table to this Markdown file")
    options = parser.parse_args()
    wanted = options.only or PARTS
    common = {"step_ms": options.step_ms, "heartbeat_s": options.heartbeat, "sync": options.sync.split()}
    shape = {"stages": options.stages, "pipelines": options.pipelines, **common}
    lines = [
        f"`python bench/recovery_time.py {' '.join(sys.argv[1:])}`: "
        f"{options.pipelines} pipelines x {options.stages} stages, "
        f"{options.step_ms:g} ms batches, 1 MB per stage, {options.sync}; {os.cpu_count()} cores, load "
        f"{os.getloadavg()[0]:.1f} at the start",
        "",
        "| | median | range | trials |",
        "|---|---|---|---|",
    ]
    if "kill" in wanted:
        lines += measure_kills(options.rounds, options.seed, **shape)
    if "freeze" in wanted:
        lines += measure_freezes(options.rounds, options.seed, **shape)
    if "coordinator" in wanted:
        lines += measure_coordinator(options.rounds, options.seed, **shape)
    if "server" in wanted:
        lines += measure_servers(options.rounds, **shape)
    if "throughput" in wanted:
        row_shape = {"stages": 1, "pipelines": options.replicas, **common}
        lines += measure_throughput(options.minutes, options.faults, options.seed, **row_shape)
    text = "\n".join(lines) + "\n"
    print(text, end="", flush=True)
    if options.out:
        options.out.write_text(text)


if __name__ == "__main__":
    main()
