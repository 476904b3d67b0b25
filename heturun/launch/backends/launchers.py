"""How agents come to their hosts: the commands of the three launchers, mpi, local and ssh.

mpi      one mpirun per MPI world, one agent per rank       local, ssh    one agent per host
A helper has an agent of its own, here or over ssh, and so have the processes of a pipeline that starts again.

What the launcher has started on this machine: an mpirun, an ssh or an agent, its last words and its end.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from heturun.agent.main import LOOPBACK, interface_address
from heturun.launch import hosts
from heturun.launch.backends import key_delivery, mpi, ssh
from heturun.launch.process_plan import Process, ProcessPlan, is_outer_job_variable
from heturun.launch.roles import Helper
from pipeline.cluster import channel
from pipeline.errors import UserError

PACKAGE_PARENT = str(Path(__file__).resolve().parents[3])
AGENT_DEPENDENCIES = ("cryptography", "_cffi_backend")  # all that an agent imports beyond the standard library
TIED = (
    "import ctypes, os, sys; sys.platform == 'linux' and ctypes.CDLL(None).prctl(1, 15, 0, 0, 0); "
    "os.execvp(sys.argv[1], sys.argv[1:])"
)
FAR_PARENT = Path("/tmp")  # on other hosts, for what a launcher's TMPDIR has here


@dataclass(frozen=True)
class LaunchCommand:
    """A program to run here, and the ranks whose agents it brings up. `key_on_stdin`: it must be told the job's key."""

    name: str
    argv: tuple[str, ...]
    ranks: tuple[int, ...]
    key_on_stdin: bool = False
    incarnation: int = 0


@dataclass(frozen=True)
class Routes:
    """Which hosts are this machine, and the launcher's address as each host must call it."""

    here: frozenset[str]
    launcher: Mapping[str, str]  # host -> address without port
    ssh_config: Path | None  # None when every host is this machine
    subnet: str | None

    @property
    def local_only(self) -> bool:
        return self.ssh_config is None


def choose(launcher: str, plan: ProcessPlan) -> mpi.Mpirun | None:
    """The mpirun to use, or None for plain processes, as `--launcher` says.

    Raises:
        UserError: mpi without an Open MPI, or local with other hosts in the cluster.
    """
    if launcher == "mpi":
        return mpi.require_mpirun()
    if launcher == "local":
        far = [node.host for node in plan.all_nodes if not hosts.is_here(node.host, node.address)]
        if far:
            raise UserError(f"--launcher local: {far[0]} is another machine; use --launcher ssh, mpi or auto")
    return mpi.find_mpirun() if launcher == "auto" else None


def find_routes(plan: ProcessPlan, *, folder: Path, identity: Path | None) -> Routes:
    """Looks up every host of the job, and writes the ssh configuration if there is one to reach.

    Raises:
        UserError: a host has no address, or there is no way to it.
    """
    here = frozenset(node.host for node in plan.all_nodes if hosts.is_here(node.host, node.address))
    far = [node for node in plan.all_nodes if node.host not in here]
    if not far:
        return Routes(here, dict.fromkeys(here, LOOPBACK), None, None)
    config = folder / "ssh_config"
    ssh.write_config(config, far, identity=identity, lost_s=plan.lost_s)
    reached = {node.host: node.address or ssh.real_name(config, node) for node in far}
    towards = {host: _own_address(plan, here, name) for host, name in reached.items()}
    own = next(iter(towards.values()))
    subnet = hosts.common_subnet(own, reached.values())
    return Routes(here, {**dict.fromkeys(here, own), **towards}, config, subnet)


@dataclass(frozen=True)
class LaunchCommands:
    """What must be started here for a job: at first, for a helper, and for a pipeline that starts again.

    mpirun: None for plain processes. port: where the launcher listens. folder: a private directory.
    """

    plan: ProcessPlan
    routes: Routes
    mpirun: mpi.Mpirun | None
    port: int
    folder: Path

    def first(self) -> list[LaunchCommand]:
        """For all workers."""
        if self.mpirun is None:
            return [self._plain(node.host, self.plan.on(node.host), 0) for node in self.plan.nodes]
        return [self._mpirun(self.mpirun, world, 0) for world in self.plan.worlds()]

    def again(self, pipeline: Sequence[Process], incarnation: int) -> list[LaunchCommand]:
        """For the processes of one pipeline."""
        if self.mpirun is not None:
            return [self._mpirun(self.mpirun, pipeline, incarnation)]
        used = dict.fromkeys(process.host for process in pipeline)
        return [self._plain(host, [p for p in pipeline if p.host == host], incarnation) for host in used]

    def helper(self, helper: Helper, incarnation: int) -> LaunchCommand:
        return self._plain(helper.host, [helper], incarnation)

    def _agent(self, processes: Sequence[Process | Helper], incarnation: int) -> list[str]:
        """The command of the agent of these processes, all on one host."""
        address = channel.join_address(self.routes.launcher[processes[0].host], self.port)
        ranks = [process.rank for process in processes]
        command = agent_command(address, ranks, incarnation, lost_s=self.plan.lost_s)
        return [*command, "--folder", str(self.folder)] if processes[0].host in self.routes.here else command

    def _plain(self, host: str, processes: Sequence[Process | Helper], incarnation: int) -> LaunchCommand:
        ranks, agent = tuple(process.rank for process in processes), self._agent(processes, incarnation)
        if host in self.routes.here or self.routes.ssh_config is None:
            return LaunchCommand(f"agent on {host}", tuple(agent), ranks, incarnation=incarnation)
        remote = shlex.join(["exec", *agent, "--key-on-stdin"])
        argv = ssh.command(self.routes.ssh_config, self.plan.node(host), remote)
        return LaunchCommand(f"ssh to {host}", tuple(argv), ranks, key_on_stdin=True, incarnation=incarnation)

    def _mpirun(self, mpirun: mpi.Mpirun, world: Sequence[Process], incarnation: int) -> LaunchCommand:
        remote_dir = str(FAR_PARENT / f"{self.folder.name}.{world[0].pipeline}.{incarnation}")
        far = dict.fromkeys(process.host for process in world if process.host not in self.routes.here)
        interfaces = _interfaces(self.plan, self.routes)
        argv = mpi.command(
            mpirun,
            world,
            host_name=self._name_for_mpirun,
            agent=lambda process: self._agent_of_mpirun(process, remote_dir, incarnation),
            network=mpi.Network(
                self.routes.ssh_config, *interfaces, lost_s=self.plan.lost_s, remote_dir=remote_dir if far else None
            ),
            folder=self.folder,
        )
        if far:
            argv = self._delivering(world, list(far), remote_dir) + argv
        name = "mpirun" if self.plan.placement is None else f"mpirun of pipeline {world[0].pipeline}"
        ranks = tuple(process.rank for process in world)
        return LaunchCommand(name, tuple(argv), ranks, key_on_stdin=bool(far), incarnation=incarnation)

    def _agent_of_mpirun(self, process: Process, remote_dir: str, incarnation: int) -> list[str]:
        """Here the key is in mpirun's environment; elsewhere it was laid down beforehand."""
        agent = self._agent([process], incarnation)
        if process.host in self.routes.here:
            return agent
        return [*agent, "--folder", remote_dir, "--key-file", key_delivery.key_file(remote_dir, process.rank)]

    def _delivering(self, world: Sequence[Process], far: Sequence[str], remote_dir: str) -> list[str]:
        """What becomes mpirun once the key is on these hosts."""
        argv = isolated_command("heturun.launch.backends.key_delivery")
        argv += ["--ssh-config", str(self.routes.ssh_config), "--folder", remote_dir]
        for host in far:
            ranks = ",".join(str(process.rank) for process in world if process.host == host)
            argv += ["--to", f"{ssh.alias(self.plan.node(host))}={ranks}"]
        return [*argv, "--"]

    def _name_for_mpirun(self, host: str) -> str:
        return hosts.LOCAL if host in self.routes.here else ssh.alias(self.plan.node(host))


def isolated_command(module: str) -> list[str]:
    """Return the command that runs `module.main()` with `python -I`, on any host with the same installation paths.

    Isolated mode keeps a user's json.py, in the working directory or on PYTHONPATH, from shadowing the standard
    library. It also hides the user's site-packages, so the directories of the dependencies go last on `sys.path`.
    """
    origins = [Path(spec.origin) for name in AGENT_DEPENDENCIES if (spec := find_spec(name)) and spec.origin]
    directories = sorted({str(path.parents[1] if path.name == "__init__.py" else path.parent) for path in origins})
    search = f"sys.path[:] = [{PACKAGE_PARENT!r}, *sys.path, *{directories!r}]"
    return [sys.executable, "-I", "-c", f"import sys; {search}; from {module} import main; sys.exit(main())"]


def agent_command(address: str, ranks: Sequence[int], incarnation: int, *, lost_s: int) -> list[str]:
    """Starts an agent, on any host that has this Python and heturun in the same places."""
    whose = ["--connect", address, "--ranks", ",".join(map(str, ranks)), "--incarnation", str(incarnation)]
    return [*isolated_command("heturun.agent.main"), "--lost-after", str(lost_s), *whose]


def tied(argv: Sequence[str]) -> list[str]:
    """The same command, which the kernel ends when the launcher's main thread does; it keeps its process id.

    For what is started when the launcher has threads, beside which `preexec_fn` is not safe.
    """
    return [sys.executable, "-I", "-c", TIED, *argv]


def environment(environ: Mapping[str, str], key: str) -> dict[str, str]:
    """For starters: ours, without the traces of a job that heturun itself runs in."""
    clean = {name: value for name, value in environ.items() if not is_outer_job_variable(name)}
    return {**clean, "HETURUN_KEY": key}


def _own_address(plan: ProcessPlan, here: frozenset[str], name: str) -> str:
    """This machine's address for `name`: of the interface that the cluster file gives it, else of the way."""
    own = next((node for node in plan.nodes if node.host in here), None)
    if own is not None and own.interface is not None:
        try:
            return interface_address(own.interface)
        except ValueError as error:
            raise UserError(str(error)) from error
    return hosts.address_towards(name)


def _interfaces(plan: ProcessPlan, routes: Routes) -> tuple[str | None, str | None]:
    """For MPI's messages and for mpirun's own: the configured interfaces, else the subnet that all hosts share."""
    names = {node.interface for node in plan.nodes if node.interface is not None}
    if names and all(node.interface is not None for node in plan.nodes):
        return ",".join(sorted(names)), ",".join(sorted(names))
    return routes.subnet, None


StartMessage = Callable[[Sequence[int], int], channel.ControlMessage]


def start_message(plan: ProcessPlan, routes: Routes, extra: Mapping[str, str]) -> StartMessage:
    """What an agent is told to run, by its ranks, which are all on one host, and their incarnation.

    `extra`: variables of this launcher. Helpers run where this package lies, so that it is found.
    """

    def message(ranks: Sequence[int], incarnation: int) -> channel.ControlMessage:
        first, again = plan.who(ranks[0]), {"HETURUN_INCARNATION": str(incarnation)}
        command, directory, nodes = plan.command, plan.directory, plan.nodes
        if isinstance(first, Helper):
            command, directory, nodes = first.role.command, PACKAGE_PARENT, plan.all_nodes
        node, alone = plan.node(first.host), len(nodes) == 1
        return {
            "type": "start",
            "directory": directory,
            "env": {**extra, **plan.env},
            "address": LOOPBACK if alone else node.address,
            "interface": None if alone else node.interface,
            "processes": [{"rank": r, "command": command, "env": {**plan.who(r).env, **again}} for r in ranks],
        }

    return message


WORDS = 200  # lines of a starter that are kept


class LaunchEnded(NamedTuple):
    """mpirun, ssh or a local agent ended; `status` as Popen has it."""

    running: LaunchedProcess
    status: int


@dataclass(eq=False)
class LaunchedProcess:
    """A starter that was started, and its last words. `told`: to end, by us."""

    starter: LaunchCommand
    process: subprocess.Popen[bytes]
    words: deque[str] = field(default_factory=lambda: deque(maxlen=WORDS))
    told: bool = False

    def signal(self, number: int) -> None:
        self.told = True
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    def kill(self) -> None:
        """Ends it and what it has started: mpirun would leave an ssh behind that waits for a host that is gone."""
        others = _session(self.process.pid)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        for pid in others:  # agents among them still tidy up
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)


def _session(leader: int) -> list[int]:
    """The processes of a session; none where the system does not list processes as Linux does."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has just ended
            fields = entry.read_bytes().rpartition(b")")[2].split()  # state, parent, group, session, ...
            found += [int(entry.parent.name)] if int(fields[3]) == leader else []
    return found
