"""The cost of a straggler under each synchroniser, relative to the ideal time.

    python bench/hetero.py                          all variants; one of four replicas is 1, 2 and 5 times slower
    python bench/hetero.py --rounds 9 --output table.md
    python bench/hetero.py --variants "preduce, overlapped" --factors 5
    python bench/hetero.py --stages 2               two-stage pipelines with parameter servers
    python bench/hetero.py --stages 2 --pauses      random pauses on all replicas instead of one straggler

Replicas are separate processes under heturun, with the real coordinator and transport; only computation is replaced by
waiting (--emulate). An emulated device finishes a step on time even if its host process, which shares the cores with
the others, notices late. Waiting for data and mixing do count. The work is `--steps` steps per replica, handed out on
demand where the synchroniser allows it.

    ideal       no replica ever idles: total work over the sum of the speeds
    bound       a variant's lower bound: all-reduce, dist_sync and choco run at the slowest replica's speed; with
                HetPipe's staleness D the slowest of P pipelines does at least (W - (P - 1)(D + 1)) / P of W waves
    seconds     from the first replica leaving the start barrier until the last has drained and holds the final
                average; start-up and reporting are excluded; the median over the rounds
    x ideal     seconds / ideal
    group       mean group size as a replica sees it; alone: the fraction of groups with one member
    mixes       averages that a replica takes part in, per update
    waited      the fraction of time that a replica waits for a group; not measured for all-reduce

With --pauses the ideal is "no sync": independent replicas with the same pauses.

"scheduler alone" forms groups but averages nothing: four clients of a real coordinator request a group at the start of
the backward pass and continue once it is known, as partial reduce does.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

REPLICAS = 4
SLOW = REPLICAS - 1  # the replica that is slower
FORWARD_MS, BACKWARD_MS = 2.0, 3.0
WAVE = 2  # micro-batches of a pipeline of two stages
SLOWER = 10  # steps last this many times longer with two stages, as twice as many processes share the cores
PAUSES, PAUSED_WAVES = 0.02, 2  # pause probability per forward or backward pass; duration in waves
GROUPS = "groups_of_"  # prefix of the group-size counters in a summary
TIMEOUT_S = 120  # for one run

ALONE = "scheduler alone"
NO_SYNC = "no sync"
ONE_STAGE: Mapping[str, tuple[str, ...]] = {
    "all-reduce": (),
    "preduce, overlapped": ("--preduce", "--overlap-sync"),
    "preduce": ("--preduce",),
    "adpsgd": ("--adpsgd",),
    "local-sgd, H=4": ("--local-sgd", "--local-steps", "4"),
    "choco": ("--sync", "parallel_choco", "--compressor", "sign"),
}
TWO_STAGES: Mapping[str, tuple[str, ...]] = {
    NO_SYNC: ("--pipeline", "pipedream", "--sync", "bench/hetero.py:no_sync"),
    **{f"hetpipe, D={D}": ("--pipeline", "hetpipe", "--staleness", D) for D in ("0", "1", "4", "inf")},
    "dist_sync": ("--pipeline", "pipedream", "--kvstore", "dist_sync"),
    "dist_async": ("--pipeline", "pipedream", "--kvstore", "dist_async"),
}


VARIANTS: Mapping[int, Mapping[str, tuple[str, ...]]] = {  # by the number of stages
    1: {variant: ("--pipeline", "dp", *options) for variant, options in ONE_STAGE.items()},
    2: TWO_STAGES,
}


def no_sync() -> Any:
    """Return a synchroniser that never synchronises."""
    from pipeline.sync.protocol import BaseSynchroniser

    class NoSync(BaseSynchroniser):
        def scope(self, step: int) -> None:
            return None

    return NoSync()


# --- arithmetic


def slowdowns(factor: float) -> list[float]:
    """Return each replica's slowdown factor."""
    return [1.0] * (REPLICAS - 1) + [factor]


def ideal_s(factors: Sequence[float], steps: int, step_s: float) -> float:
    """Return the total work divided by the sum of the speeds."""
    return len(factors) * steps * step_s / sum(1 / factor for factor in factors)


def bound_s(factors: Sequence[float], steps: int, step_s: float, staleness: float = -1) -> float:
    """Return the minimum time if the straggler may lag by `staleness` waves; -1: all replicas do `steps` steps."""
    behind = (len(factors) - 1) * (staleness + 1) * WAVE / len(factors)
    return max(ideal_s(factors, steps, step_s), (steps - behind) * step_s * max(factors))


def staleness_of(variant: str) -> float:
    """Return how many waves a replica may lag: -1 for lockstep, inf for no bound."""
    if variant in ("all-reduce", "dist_sync", "choco"):
        return -1
    return float(variant.partition("D=")[2] or "inf")


class Outcome(NamedTuple):
    """One run: its duration, group-size histogram, total updates and fraction of time spent waiting."""

    seconds: float
    groups: Mapping[int, int]  # size -> count, summed over the replicas
    updates: int
    waited: float | None


def outcome_of(reports: Iterable[Mapping[str, Any]], batch_size: int) -> Outcome:
    """Build an outcome from the ranks of a summary.json.

    Raises:
        ValueError: the run had intermediate sync points, whose time would be included.
    """
    reports = list(reports)
    stretches = [stretch for report in reports for stretch in report["stretches"]]
    if len(stretches) != len(reports):
        raise ValueError(f"{len(reports)} replicas trained in {len(stretches)} stretches; expected one each")
    seconds = max(end for _, end in stretches) - min(begin for begin, _ in stretches)
    mixing = [report["mixing"] for report in reports if report["mixing"] is not None]
    return Outcome(
        seconds=seconds,
        groups=_sum_counts(_groups(each) for each in mixing),
        updates=sum(report["samples"] for report in reports) // batch_size,
        waited=statistics.mean(each["waited_s"] for each in mixing) / seconds if mixing else None,
    )


def _groups(mixing: Mapping[str, Any]) -> dict[int, int]:
    """Return size -> count from one replica's groups_of_SIZE counters."""
    return {int(name.removeprefix(GROUPS)): times for name, times in mixing.items() if name.startswith(GROUPS)}


def _sum_counts(groups: Iterable[Mapping[int, int]]) -> dict[int, int]:
    total: Counter[int] = Counter()
    for counts in groups:
        total.update(counts)
    return dict(sorted(total.items()))


def mean_size(groups: Mapping[int, int]) -> float:
    """Replicas per group, each group counted by each of its members."""
    return sum(size * times for size, times in groups.items()) / sum(groups.values())


def alone_share(groups: Mapping[int, int]) -> float:
    """Return the fraction of groups with one member; `groups` counts a group of n members n times."""
    return groups.get(1, 0) / sum(times / size for size, times in groups.items())


@dataclass(frozen=True)
class Row:
    """A line of the table."""

    factor: float | None  # None: random pauses
    variant: str
    seconds: float
    ratio: float
    groups: Mapping[int, int]
    updates: int = 0
    waited: float | None = None
    of_bound: float | None = None


def row_of(
    factor: float | None, variant: str, outcomes: Sequence[Outcome], ideal: float, bound: float | None = None
) -> Row:
    """Medians over the rounds; groups of all rounds together."""
    seconds = statistics.median(outcome.seconds for outcome in outcomes)
    waits = [outcome.waited for outcome in outcomes if outcome.waited is not None]
    return Row(
        factor,
        variant,
        seconds,
        seconds / ideal,
        _sum_counts(outcome.groups for outcome in outcomes),
        sum(outcome.updates for outcome in outcomes),
        statistics.median(waits) if waits else None,
        None if bound is None else seconds / bound,
    )


def markdown(rows: Sequence[Row]) -> str:
    """Format the rows as a Markdown table."""
    lines = [
        "| slowdown | variant | seconds | x ideal | x bound | group | alone | mixes | waited |",
        "|---:|---|---:|---:|---:|---:|---:|---:|---:|",
    ]
    return "\n".join([*lines, *(_line(row) for row in rows)])


def _line(row: Row) -> str:
    size, alone, mixes = "", "", ""
    if row.groups:
        size, alone = f"{mean_size(row.groups):.2f}", f"{alone_share(row.groups):.1%}"
        mixes = f"{sum(row.groups.values()) / row.updates:.2f}" if row.updates else ""
    waited = "" if row.waited is None else f"{row.waited:.1%}"
    slower = "pauses" if row.factor is None else f"{row.factor:g}x"
    bound = "" if row.of_bound is None else f"{row.of_bound:.2f}"
    cells = [slower, row.variant, f"{row.seconds:.3f}", f"{row.ratio:.2f}", bound, size, alone, mixes, waited]
    return f"| {' | '.join(cells)} |"


# --- runs


def train(variant: str, factor: float | None, options: argparse.Namespace) -> Outcome:
    """One job under heturun."""
    steps, batch, stages = options.steps, options.batch_size, options.stages
    forward_ms, backward_ms = (
        options.step_ms * each / (FORWARD_MS + BACKWARD_MS) for each in (FORWARD_MS, BACKWARD_MS)
    )
    emulate = f"{forward_ms:g},{backward_ms:g},{options.model_mb:g}"
    with tempfile.TemporaryDirectory() as folder:
        command = [
            sys.executable, "-m", "heturun", "-w", str(stages * REPLICAS), "--launcher", "local",
            sys.executable, str(ROOT / "train_resnet.py"), "--placement", f"{stages}x{REPLICAS}",
            "--emulate", emulate, "--epochs", "1", "--max-steps", str(steps),
            "--batch-size", str(batch), "--momentum", "0", "--weight-decay", "0", "--lr-schedule", "constant",
            "--disp-batches", str(10 * steps), "--trace-steps", "1", *VARIANTS[stages][variant],
        ]  # fmt: skip
        if factor is None:
            pause_s = PAUSED_WAVES * WAVE * options.step_ms / 1e3
            command += ["--hetero", f"random:probability={options.pauses:g},seconds={pause_s:g}"]
        elif factor != 1:
            command += ["--hetero", f"slow:pipeline={SLOW},factor={factor:g}"]
        log = Path(folder) / "log"
        with log.open("w") as output:
            status = run(command, folder, output)
        if status:
            raise SystemExit(f"{variant} ended with status {status}:\n{log.read_text()[-4000:]}")
        summary = json.loads((Path(folder) / "out" / "summary.json").read_text(encoding="utf-8"))
    return outcome_of(summary["ranks"], batch)


def run(command: Sequence[str], folder: str, output: IO[str], limit_s: float = TIMEOUT_S) -> int:
    """Run a command and return its exit status; on timeout send SIGINT, so that it cleans up."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
    try:
        return process.wait(timeout=limit_s)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGINT)
        return process.wait(timeout=TIMEOUT_S)


def schedule_alone(factor: float, options: argparse.Namespace) -> Outcome:
    """Four clients of one coordinator that form groups and average nothing."""
    from pipeline.coordination.server import spawn_coordinator

    key = secrets.token_bytes(32)
    coordinator, address = spawn_coordinator(key, "127.0.0.1")
    clients = [
        subprocess.Popen(
            [sys.executable, __file__, "--client", str(pipeline), "--address", address,
             "--slowdown", str(slowdown), "--steps", str(options.steps)],
            env={**os.environ, "HETURUN_KEY": key.hex()}, stdout=subprocess.PIPE, text=True,
        )
        for pipeline, slowdown in enumerate(slowdowns(factor))
    ]  # fmt: skip
    reports = [json.loads(client.communicate(timeout=120)[0]) for client in clients]
    coordinator.wait(timeout=30)
    if coordinator.stdin is not None:
        coordinator.stdin.close()
    return outcome_of(reports, 1)


def client(options: argparse.Namespace) -> None:
    """Run one client of `schedule_alone`; a step is two waits, for the forward and the backward pass."""
    from pipeline.coordination.rpc.client import Client
    from pipeline.coordination.rpc.messages import JobRules
    from pipeline.hetero.emulator.precise_sleep import SpinClock

    clock = SpinClock()
    rules = JobRules(
        stages=1, pipelines=REPLICAS, policy="partial", max_group=8, connect_within=None, wait="adaptive", seed=0,
        even=False, min_replicas=1, heartbeat_timeout_s=3.0, hosts=(("here",) * REPLICAS,),
    )  # fmt: skip
    connection = Client(
        options.address, bytes.fromhex(os.environ["HETURUN_KEY"]), rules, stage=0, pipeline=options.client, timeout_s=60
    )
    connection.hello()
    connection.gather("start", None, "all", "nothing").result()
    began, groups, waited_s, k = time.time(), Counter[int](), 0.0, 0
    connection.begin(0, 0, REPLICAS * options.steps)
    batch_index = connection.batch_index(0, 0)
    while batch_index.result() is not None:
        batch_index = connection.batch_index(0, k + 1)
        clock.wait(options.slowdown * FORWARD_MS / 1e3)
        reply = connection.ready(k + 1)
        clock.wait(options.slowdown * BACKWARD_MS / 1e3)
        started = clock.now()
        groups[len(reply.result().members)] += 1
        waited_s += clock.now() - started
        connection.done(k)
        k += 1
    connection.final(0).result()
    stretch = (began, time.time())
    mixing = {"waited_s": waited_s, **{f"{GROUPS}{size}": times for size, times in groups.items()}}
    print(json.dumps({"stretches": [stretch], "samples": k, "mixing": mixing}))
    connection.bye()
    connection.close()


def measure(options: argparse.Namespace) -> list[Row]:
    """Run all variants, interleaved round by round."""
    outcomes: dict[tuple[float | None, str], list[Outcome]] = {}
    for number in range(options.rounds):
        for factor in options.factors:
            for variant in options.variants:
                outcome = schedule_alone(factor, options) if variant == ALONE else train(variant, factor, options)
                outcomes.setdefault((factor, variant), []).append(outcome)
                slower = "pauses" if factor is None else f"{factor:g}x"
                print(f"round {number + 1}: {slower} {variant}: {outcome.seconds:.3f} s", file=sys.stderr)
    return [row for factor in options.factors for row in _rows(factor, outcomes, options)]


def _rows(
    factor: float | None, outcomes: Mapping[tuple[float | None, str], list[Outcome]], options: argparse.Namespace
) -> list[Row]:
    if factor is None:
        ideal = statistics.median(outcome.seconds for outcome in outcomes[None, NO_SYNC])
        return [row_of(None, variant, outcomes[None, variant], ideal) for variant in options.variants]
    factors, step_s = slowdowns(factor), options.step_ms / 1e3
    ideal = ideal_s(factors, options.steps, step_s)
    rows = [Row(factor, "ideal", ideal, 1.0, {})]
    for variant in options.variants:
        bound = bound_s(factors, options.steps, step_s, staleness_of(variant))
        rows.append(row_of(factor, variant, outcomes[factor, variant], ideal, bound))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--factors", type=float, nargs="+", default=[1.0, 2.0, 5.0])
    parser.add_argument("--stages", type=int, choices=VARIANTS, default=1, help="stages per pipeline")
    parser.add_argument(
        "--pauses",
        type=float,
        nargs="?",
        const=PAUSES,
        metavar="PROBABILITY",
        help=f"random pauses instead of a straggler; needs --stages 2 (default: {PAUSES})",
    )
    parser.add_argument(
        "--variants", "--ways", nargs="+", metavar="NAME", help=f"any of {', '.join((*ONE_STAGE, ALONE, *TWO_STAGES))}"
    )
    parser.add_argument("--steps", type=int, default=100, help="mean steps per replica")
    parser.add_argument("--step-ms", type=float, help="time per micro-batch and stage (default: 5; 50 with two stages)")
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--model-mb", type=float, default=1.0, help="MB of weights per stage")
    parser.add_argument("--output", help="also write the table to this file")
    parser.add_argument("--client", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--address", help=argparse.SUPPRESS)
    parser.add_argument("--slowdown", type=float, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client is not None:
        client(options)
        return
    if options.pauses and options.stages == 1:
        parser.error("--pauses: give --stages 2 too")
    alone = options.stages == 1 and not options.step_ms  # its clients use the default step time
    options.step_ms = options.step_ms or SLOWER ** (options.stages - 1) * (FORWARD_MS + BACKWARD_MS)
    variants = [*VARIANTS[options.stages], *([ALONE] if alone else [])]
    unknown = set(options.variants or ()) - set(variants)
    if unknown:
        parser.error(f"{unknown.pop()}: with --stages {options.stages} choose from {', '.join(variants)}")
    options.variants = options.variants or variants
    if options.pauses:
        options.factors, options.variants = [None], list(dict.fromkeys((NO_SYNC, *options.variants)))
    table = markdown(measure(options))
    print(table)
    if options.output:
        Path(options.output).write_text(table + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
