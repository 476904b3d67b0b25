"""A --replan job on three hosts without a shared disk. It has --invite, and so --relay, if they are behind NAT."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor

from pipeline.cluster.snapshots.plan import safe
from pipeline.cluster.snapshots.store import SnapshotStore
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.local_hosts import LIMIT_S, Command, wait_until
from tests.helpers.nat_network import HOSTS, INNER_PORT, OUTER_PORT, NatHosts, nat_hosts
from tests.helpers.netns import TwoHosts, two_hosts
from tests.helpers.plugins.forking.proxy import script_pid
from tests.helpers.scripts import fixed_layout, relay_script


class Job:
    """Starts the commands of a job, each on its host's own disk.

    Attributes:
        launcher: the latest, on w0.
        guests: the latest `heturun join` of each other host.
        variables: further environment variables of the commands.
    """

    launcher: Command

    def __init__(self, net: TwoHosts, logs: Path, script: Sequence[str]) -> None:
        self.net = net
        self.script = [sys.executable, *script]
        self.is_relayed = isinstance(net, NatHosts)
        self.guests: dict[str, Command] = {}
        self.commands: list[Command] = []
        self.variables = {"LAST_STEP": str(net.folder / "last_step")}
        self._logs = logs
        self.allow(2)

    def launch(self, *options: str, starter: Sequence[str] = HETURUN, workers: int = 1) -> Command:
        listen = ["--replan", "--listen", str(INNER_PORT), "--key-file", "job.key"]
        if self.is_relayed:
            listen = ["--invite", "job.key", "--public-address", f"{self.net.addresses['w0']}:{OUTER_PORT}"]
        self.launcher = self._start("w0", [*starter, "-w", str(workers), *listen, *options, *self.script])
        self.launcher.wait_for("hosts can join")
        return self.launcher

    def join(self, host: str, *options: str) -> Command:
        original = self.net.private("w0") / "job.key"
        key = self.net.private(host) / "job.key"
        key.write_bytes(original.read_bytes())
        key.chmod(0o600)
        os.chown(key, original.stat().st_uid, -1)
        join = ["join", f"{self.net.addresses['w0']}:{INNER_PORT}", "--key-file", "job.key", *options]
        if self.is_relayed:
            join = ["join", "job.key", *options]
        self.guests[host] = self._start(host, [*HETURUN, *join, "--", *self.script])
        return self.guests[host]

    def spread(self, shape: str, *options: str, hosts: int = len(HOSTS), joins_with: Sequence[str] = ()) -> None:
        """Start relay_script.py on w0, and return once it has made a step as "stages" or "replicas" on all hosts."""
        self.launch(*options, starter=[sys.executable, "-m", fixed_layout.__name__, shape, str(hosts)])
        trainer = [option for option in options if option == "--trainer"]
        for guest in [self.join(host, *trainer, *joins_with) for host in HOSTS[1:hosts]]:
            guest.wait_for("joined the job")
        self.launcher.wait_for(fixed_layout.PLANNED)
        self.step_until("relaunch 1: ")
        layout = f"{hosts}x1" if shape == "stages" else f"1x{hosts}"
        assert self.launcher.wait_for(r"relaunch 1: .*layout (\S+)")[1] == layout
        self.launcher.wait_for("(?s)relaunch 1: .*made step")

    @property
    def step(self) -> int:
        return int(re.findall(r"made step (\d+)\.", self.launcher.text())[-1])

    def allow(self, last_step: int) -> None:
        """Let relay_script.py train up to this step."""
        Path(self.variables["LAST_STEP"]).write_text(str(last_step))

    def wait_for_copies(self, step: int) -> None:
        """Wait until each part of a snapshot of this step is on two hosts."""

        def is_safe() -> bool:
            states = [path for host in HOSTS for path in self.net.private(host).glob("heturun.*/snapshots")]
            inventories = {str(path): SnapshotStore(path).inventory() for path in states}
            return any(snapshot.step == step for snapshot in safe(inventories))

        wait_until(is_safe)

    def step_until(self, pattern: str) -> None:
        """Train slowly until the launcher's output matches."""
        deadline = time.monotonic() + LIMIT_S
        while not re.search(pattern, self.launcher.text()):
            assert self.launcher.process.poll() is None and time.monotonic() < deadline, self.launcher.text()
            self.allow(self.step + 1)
            time.sleep(1)

    def finish(self, weights: str = "tuned/model.safetensors") -> dict[str, Tensor]:
        """Train to the end, and return the weights that w0 has written."""
        self.allow(sys.maxsize)
        self.launcher.ends_with(0)
        for guest in self.guests.values():
            guest.ends_with(0, "the job has finished")
        assert self.net.wait_until_empty() == {}
        return load_file(self.net.private("w0") / weights)

    def workers(self, host: str) -> list[int]:
        """Return the process ids of a host's workers."""
        return sorted(set(self._workers_and_proxies(host).values()))

    def _workers_and_proxies(self, host: str) -> dict[int, int]:
        """Map each of these processes to the one that runs its script."""
        workers = {}
        for pid in self.net.processes_in(host):
            with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                if b"HETURUN_STAGE=" in Path(f"/proc/{pid}/environ").read_bytes():
                    workers[pid] = script_pid(pid)
        return workers

    def services(self) -> list[int]:
        """Return the ids of all other processes: the launcher, the relay, the hosts' services and their agents."""
        return [pid for host in HOSTS for pid in self.net.processes_in(host).keys() - self._workers_and_proxies(host)]

    def _start(self, host: str, command: list[str]) -> Command:
        home = str(self.net.local)
        environment = clean_environment(HOME=home, HF_HUB_OFFLINE="1", **self.variables)
        for name in ("XDG_CACHE_HOME", "XDG_STATE_HOME", "HETURUN_MAPPED_DIR", "HF_HOME", "TORCHINDUCTOR_CACHE_DIR"):
            environment.pop(name, None)
        log = self._logs / f"{self.net.tag}-{len(self.commands)}-{host}.log"
        with log.open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = self.net.run_in(host, ["env", "--chdir", home, *command], env=environment, **streams)
        self.commands.append(Command(process, log))
        return self.commands[-1]


def script_of(kind: str, *flags: str) -> list[str]:
    return [relay_script.__file__, kind, "--pipeline", "1f1b", "--microbatches", "3", *flags]


@contextmanager
def three_hosts(logs: Path, script: Sequence[str], *, behind_nat: bool = True) -> Iterator[Job]:
    """Yield a job that has not started yet, and kill what is left of it afterwards."""
    network = nat_hosts() if behind_nat else two_hosts("w2", ssh=False, private=True)
    with network as net:
        job = Job(net, logs, script)
        try:
            yield job
        finally:
            for command in job.commands:
                command.process.kill()
                command.process.wait()
