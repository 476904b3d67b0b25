"""How long a job with --replan pauses, and how fast it is afterwards.

    python bench/replan.py                   all scenarios
    python bench/replan.py --only slow       one of them

slow    one of three emulated stages turns three times slower
mild    the device of one of four replicas is 1.2 times slower
loader  one of four replicas reads its samples three times slower, in two loader processes
kill    one of the three hosts of a pipeline is switched off; each host has only its own disk
join    a third host joins a pipeline of two, without ssh and in another directory

The hosts of the last two are network namespaces, which need root.
"""

import argparse
import os
import re
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import harmonic_mean, median
from subprocess import DEVNULL, Popen
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.fault_injection import ROOT, FaultyJob
from tests.helpers.netns import TwoHosts, two_hosts, why_not

HOSTS = ("w0", "w1", "w2")
PORT = 7000  # inside a namespace
SNAPSHOT_S = 5
SLOW_FROM_S = 5
LIMIT_S = 180.0
ANSWER_S = 1200.0
SAMPLE_S = 0.003  # as in replan_replicas.py
SPEED = r"Speed: ([\d.]+)"
BATCH = r"Batch \[(\d+)\]"


def emulated(*, steps: int = 100_000, microbatches: int = 24, ms: float = 0.5) -> list[str]:
    """Return the command of a run on 24 emulated blocks, each with a forward of `ms`, that logs every update."""
    return [
        str(ROOT / "train_resnet.py"), "--emulate", f"{ms:g},{2 * ms:g},0.1", "--emulate-blocks", "24", "--epochs", "1",
        "--max-steps", str(steps), "--pipeline", "1f1b", "--batch-size", str(microbatches),
        "--microbatches", str(microbatches), "--disp-batches", "1",
    ]  # fmt: skip


class ReplanJob(FaultyJob):
    """A job with --replan that is observed through its output.

    Args:
        rows: the layout, with the host of each stage (row) and pipeline (column); "localhost" without `net`.
        net: the hosts; the launcher runs on the first of `rows` and reaches the others by ssh.
        node_options: further entries of the cluster file, by host.
    """

    def __init__(
        self,
        folder: Path,
        command: Sequence[str],
        rows: Sequence[Sequence[str]],
        *,
        net: TwoHosts | None = None,
        more: Sequence[str] = (),
        node_options: dict[str, str] | None = None,
    ) -> None:
        places = [host for row in rows for host in row]
        where = ["--launcher", "auto"]
        if net is not None:
            options = {places[0]: "chief: true", **(node_options or {})}
            nodes = {f"{{host: {host}, workers: {places.count(host)}, {options.get(host, '')}}}": 0 for host in places}
            (folder / "hosts.yml").write_text(f"nodes: [{', '.join(nodes)}]")
            where += ["-c", "hosts.yml", "-i", str(net.key)]
        (folder / "tmp").mkdir(exist_ok=True)
        super().__init__(
            folder,
            stages=len(rows),
            pipelines=len(rows[0]),
            command=command,
            more=["--replan", *where, *more],
            environment={"TMPDIR": str(folder / "tmp"), "XDG_STATE_HOME": str(folder / "tmp")},
            hosts=() if net is None else rows[0],
            prefix=() if net is None else net.command(places[0], []),
        )
        numbers = iter(range(len(places)))
        table = ", ".join(f"[{', '.join(f'rcpu({host!r}, {next(numbers)})' for host in row)}]" for row in rows)
        (folder / "layout.py").write_text(f"from pipeline.placement import rcpu\n\ngrid = [{table}]\n")

    def relaunches(self) -> list[str]:
        return re.findall(r"(?m)^heturun: relaunch \d+: (.*)$", self.text())

    def numbers(self, pattern: str, attempt: int) -> list[float]:
        """Return what `pattern` has matched in the output of an attempt, counted from 0."""
        parts = re.split(r"(?m)^heturun: relaunch \d+: ", self.text())
        return [float(each) for each in re.findall(pattern, parts[attempt])] if attempt < len(parts) else []

    def wait_for_training(self, attempt: int, lines: int = 1) -> float:
        """Wait for that many progress lines of an attempt, and return the time."""
        what = f"{lines} progress lines of attempt {attempt}"

        def has_trained() -> bool:
            assert len(self.relaunches()) <= attempt, f"relaunched before {what}: {self.relaunches()}"
            return len(self.numbers(SPEED, attempt)) >= lines

        self.wait_until(has_trained, within_s=LIMIT_S, what=what)
        return time.monotonic()

    def wait_for_text(self, text: str) -> None:
        self.wait_until(lambda: text in self.text(), within_s=LIMIT_S, what=repr(text))

    @contextmanager
    def joined(self, net: TwoHosts, host: str, command: Sequence[str], *options: str) -> Iterator[Popen[Any]]:
        """Run `heturun join` on a host, in its private directory, for a job with `LISTEN` on the first host."""
        argv = [sys.executable, "-m", "heturun", "join", f"{HOSTS[0]}:{PORT}", "--key-file", str(self.folder / "key")]
        there = ["sh", "-c", f'cd {net.local} && exec "$@"', "join", *argv, *options, "--", sys.executable, *command]
        environment = {"PYTHONPATH": str(ROOT), **os.environ, "OMP_NUM_THREADS": "1"}
        with (self.folder / f"join-{host}.txt").open("a") as output:
            process = net.run_in(host, there, stdin=DEVNULL, stdout=output, stderr=output, env=environment)
        try:
            yield process
        finally:
            process.kill()
            process.wait()


LISTEN = ("--listen", str(PORT), "--key-file", "key")


def speed_of(job: ReplanJob, attempt: int, lines: int) -> tuple[float, float]:
    """Wait for an attempt's next progress lines; return their median speed, and the predicted one."""
    job.wait_for_training(attempt, len(job.numbers(SPEED, attempt)) + lines)
    predicted = job.numbers(r"predicted speed ([\d.]+)", attempt) or [float("nan")]
    return median(job.numbers(SPEED, attempt)[-lines:]), predicted[0]


def slow(folder: Path, lines: int) -> str:
    command = [*emulated(), "--hetero", f"window:stage=1,factor=3,start={SLOW_FROM_S},stop=1e9"]
    with ReplanJob(folder, command, [["localhost"]] * 3) as job:
        began = job.wait_for_training(0)
        job.wait_for_text("the job pauses")
        paused = time.monotonic()
        unmoved = median(job.numbers(SPEED, 0)[-5:])
        resumed = job.wait_for_training(1)
        (speed, predicted) = speed_of(job, 1, lines)
        return (
            f"{len(job.relaunches())} relaunch after {paused - began - SLOW_FROM_S:.0f} s, with a pause of "
            f"{resumed - paused:.0f} s; {speed / unmoved:.2f} times the unmoved speed, {speed / predicted:.0%} of the "
            f"predicted\n    {job.relaunches()[0]}"
        )


def replicas_command(*flags: str) -> list[str]:
    """Return the command of replicas that compute a sample for `SAMPLE_S`."""
    return [str(ROOT / "bench" / "replan_replicas.py"), *flags]


def _mean_speed(job: ReplanJob, attempt: int, lines: int) -> float:
    """Return the samples per second of an attempt's last updates; its first line has no interval to measure.

    Two loader processes deliver together, so short and long updates alternate, and a median would show only one kind.
    """
    return harmonic_mean(job.numbers(SPEED, attempt)[1:][-lines:])


def _one_slow_replica(folder: Path, lines: int, factor: float, *flags: str) -> str:
    """Run replicas of which one takes `factor` times as long per sample. At the limit, none would ever wait."""
    limit = (3 + 1 / factor) / SAMPLE_S
    with ReplanJob(folder, replicas_command(*flags), [["localhost"] * 4]) as job:
        began = job.wait_for_training(0)
        job.wait_until(lambda: "the job pauses" in job.text(), within_s=ANSWER_S, what="the pause")
        paused = time.monotonic()
        before = _mean_speed(job, 0, 2 * lines)
        job.wait_for_training(1, 3 * lines)
        speed = _mean_speed(job, 1, 2 * lines)
        return (
            f"{len(job.relaunches())} relaunch after {paused - began:.0f} s; from {before / limit:.0%} to "
            f"{speed / limit:.0%} of the limit\n    {job.relaunches()[0]}"
        )


def mild(folder: Path, lines: int) -> str:
    return _one_slow_replica(folder, lines, 1.2, "--device-factor", "1.2")


def loader(folder: Path, lines: int) -> str:
    """The others' two processes just keep up with their devices."""
    return _one_slow_replica(folder, lines, 3, "--loader-factor", "3", "--loaders", "2", "--read-s", f"{2 * SAMPLE_S}")


def kill(folder: Path, lines: int) -> str:
    command = [*emulated(), "--snapshot-every", f"{SNAPSHOT_S}s"]
    with two_hosts("w2", private=True) as net, ReplanJob(folder, command, [[host] for host in HOSTS], net=net) as job:
        began = job.wait_for_training(0)
        job.wait_until(lambda: time.monotonic() > began + 2.7 * SNAPSHOT_S)
        killed = time.monotonic()
        net.switch_off("w1")
        resumed = job.wait_for_training(1)
        (speed, predicted) = speed_of(job, 1, lines)
        made = job.numbers(BATCH, 0)
        repeated_s = (made[-1] - job.numbers(BATCH, 1)[0] + 1) * (killed - began) / len(made)
        return (
            f"training again after {resumed - killed:.0f} s; {repeated_s:.1f} s repeated, with a snapshot every "
            f"{SNAPSHOT_S} s; {speed / predicted:.0%} of the predicted speed\n    {job.relaunches()[0]}"
        )


def join(folder: Path, lines: int) -> str:
    with (
        two_hosts("w2", private=True) as net,
        ReplanJob(folder, emulated(), [["w0"], ["w1"]], net=net, more=LISTEN) as job,
    ):
        (before, _) = speed_of(job, 0, 5)
        dialled = time.monotonic()
        with job.joined(net, "w2", emulated()):
            used = job.wait_for_training(1)
            (speed, predicted) = speed_of(job, 1, lines)
        return (
            f"used after {used - dialled:.0f} s; {speed / predicted:.0%} of the predicted speed, {speed / before:.2f} "
            f"times that before\n    {job.relaunches()[0]}"
        )


SCENARIOS = {"slow": slow, "mild": mild, "loader": loader, "kill": kill, "join": join}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument("--updates", type=int, default=15, help="updates per measurement (default: %(default)s)")
    options = parser.parse_args()
    print(f"`python bench/replan.py {' '.join(sys.argv[1:])}`: {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    for name in [options.only] if options.only else SCENARIOS:
        if name in ("kill", "join") and (reason := why_not()) is not None:
            print(f"{name}: skipped: {reason}")
            continue
        with tempfile.TemporaryDirectory(prefix="replan-", ignore_cleanup_errors=True) as folder:
            print(f"{name}: {SCENARIOS[name](Path(folder), options.updates)}", flush=True)


if __name__ == "__main__":
    main()
