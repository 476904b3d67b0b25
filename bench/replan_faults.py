"""The faults of bench/fault_soak.py for jobs with --replan: the launcher is on w0, and w1 and w2 join without ssh."""

import os
import secrets
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from subprocess import Popen, TimeoutExpired
from typing import Any

from bench.replan import BATCH, HOSTS, LIMIT_S, LISTEN, ReplanJob, emulated
from tests.helpers.netns import TwoHosts, two_hosts

REPLAN_SYNCHRONISERS = ("all-reduce", "preduce", "local-sgd")
REPLAN_KINDS = (
    "worker lost", "host killed", "host leaves", "wrong key", "snapshot truncated", "relaunch killed",
    "launcher's host killed",
)  # fmt: skip
CLEANUP_S = 20.0


class Faults:
    """A job on three hosts, which trains on all that it wants before and after each fault."""

    def __init__(self, folder: Path, options: Sequence[str], net: TwoHosts, random: Random, stack: ExitStack) -> None:
        self._command = [*emulated(microbatches=12), "--snapshot-every", "1s", *options]
        self._net = net
        self._random = random
        self._stack = stack
        self.job = stack.enter_context(ReplanJob(folder, self._command, [["w0"]], net=net, more=LISTEN))
        self._joined: dict[str, Popen[Any]] = {}
        self._trains()
        self._join(*HOSTS[1:])

    def inject(self, kind: str) -> None:
        """Carry out a fault; raise `AssertionError` unless the job then trains on from a snapshot."""
        host = self._random.choice(HOSTS[1:])
        before = len(self.job.relaunches())
        if kind == "wrong key":
            (key := self.job.folder / "wrong.key").write_text(secrets.token_hex(32))
            key.chmod(0o600)
            with self.job.joined(self._net, host, self._command, "--key-file", str(key)) as stranger:
                assert stranger.wait(LIMIT_S) == 2, "a wrong key was not refused"
        elif kind == "launcher's host killed":
            self._net.kill("w0")
            (folder := self.job.folder / "again").mkdir()
            listen = [*LISTEN, "--key-file", str(self.job.folder / "key")]
            self.job = self._stack.enter_context(ReplanJob(folder, self._command, [[host]], net=self._net, more=listen))
            self.job.wait_until(self.job.relaunches, within_s=LIMIT_S, what="the adoption")
        elif kind.startswith("host"):
            self._net.kill(host) if kind == "host killed" else self._joined[host].terminate()
            assert self._joined[host].wait(LIMIT_S) == 0 or kind == "host killed", "the host did not leave"
            self._trains()
            self._join(host)
        else:
            for path in self._newest_snapshot(host) if kind == "snapshot truncated" else ():
                with suppress(FileNotFoundError):  # it has just become obsolete
                    os.truncate(path, path.stat().st_size // 2)
            self._kill_workers()
            self.job.wait_until(lambda: self.job.relaunches()[before:], within_s=LIMIT_S, what="a relaunch")
            if kind == "relaunch killed":
                self._kill_workers()
                self.job.wait_until(lambda: self.job.relaunches()[before + 1 :], within_s=LIMIT_S, what="another")
        self._trains()
        attempt = len(self.job.relaunches())
        assert not attempt or self.job.numbers(BATCH, attempt)[0] > 1, f"it started afresh:\n{self.job.tail()}"

    def end_joined_hosts(self) -> None:
        """End the hosts that wait for a new launcher."""
        for process in self._joined.values():
            process.terminate()
            process.wait(LIMIT_S)

    def _trains(self) -> None:
        """Wait until the newest attempt has made some more updates, and so has saved."""
        job = self.job
        known = {(attempt := len(job.relaunches())): len(job.numbers(BATCH, attempt))}

        def has_trained() -> bool:
            return len(job.numbers(BATCH, attempt := len(job.relaunches()))) >= known.get(attempt, 0) + 10

        job.wait_until(has_trained, within_s=LIMIT_S, what="training")

    def _join(self, *hosts: str) -> None:
        for host in hosts:
            before = self.job.text().count(f"host {host} joined")
            self._joined[host] = self._stack.enter_context(self.job.joined(self._net, host, self._command))
            self.job.wait_until(
                lambda host=host, before=before: self.job.text().count(f"host {host} joined") > before,  # type: ignore[misc]
                within_s=LIMIT_S,
                what=f"{host} to join",
            )
            self._trains()

    def _kill_workers(self) -> None:
        """Kill a worker of every pipeline, since an elastic job need not relaunch for one."""

        def workers() -> list[int]:
            pids = [pid for host in HOSTS for pid in self._net.processes_in(host)]
            return [pid for pid in pids if b"\0HETURUN_STAGE=0\0" in _environment(pid)]

        for pid in self.job.wait_until(workers, within_s=LIMIT_S, what="workers"):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _newest_snapshot(self, host: str) -> list[Path]:
        folders = sorted(
            self._net.private(host).glob("*/snapshots/attempt-*"), key=lambda path: path.name.split(".")[1]
        )
        return [path for folder in folders[-1:] for path in folder.glob("*.safetensors")]


def _environment(pid: int) -> bytes:
    with suppress(OSError):
        return b"\0" + Path(f"/proc/{pid}/environ").read_bytes()
    return b""


def run_replan_faults(
    folder: Path, options: Sequence[str], kinds: Sequence[str], random: Random, done: Counter[str]
) -> list[str]:
    """Run one job under these faults, count them in `done`, and return what was wrong."""
    with two_hosts("w2", ssh=False, private=True) as net, ExitStack() as stack:
        try:
            faults = Faults(folder, options, net, random, stack)
            for kind in sorted(kinds, key=lambda kind: kind.startswith("launcher")):  # the others need it on w0
                done[kind] += 1
                faults.inject(kind)
            faults.job.process.terminate()
            status = faults.job.finish(within_s=LIMIT_S)
            faults.end_joined_hosts()
        except (AssertionError, TimeoutExpired) as error:
            return [f"hang: {error}"]
        wrong = [f"status {status}, expected 143"] if status != 128 + signal.SIGTERM else []
        return wrong + [f"orphan {left}" for left in net.wait_until_empty(within_s=CLEANUP_S).items()]
