"""Commands that start the agents for each launcher, and handles for the started processes.

    mpi                  one mpirun per MPI world, one agent per rank
    local, ssh, slurm    one agent per host

Each helper gets its own agent, without mpirun, and so do the processes of a restarted pipeline.
"""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple, override

from heturun.agent.main import LOOPBACK, interface_address
from heturun.launch import hosts
from heturun.launch.backends import key_delivery, mpi, slurm, ssh
from heturun.launch.cluster_config import Node
from heturun.launch.process_plan import Process, ProcessPlan, is_outer_job_variable
from heturun.launch.roles import Helper
from pipeline.cluster.secure import channel
from pipeline.errors import UserError

PACKAGE_PARENT = str(Path(__file__).resolve().parents[3])
AGENT_DEPENDENCIES = ("cryptography", "_cffi_backend")  # all that agents and services need
PDEATHSIG_WRAPPER = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(1, int(sys.argv[1]), 0, 0, 0); "
    "os.execvp(sys.argv[2], sys.argv[2:])"
)
REMOTE_TMP = Path("/tmp")  # parent of the job's directory on remote hosts


@dataclass(frozen=True)
class LaunchCommand:
    """A local command (mpirun, ssh, srun or an agent) that starts the agents of `ranks`.

    Attributes:
        key_on_stdin: whether the command reads the job's key from stdin.
        death_signal: the signal that the command gets if the launcher dies. mpirun would follow up SIGTERM with SIGKILL
            before the workers have saved, whereas it only forwards SIGUSR1.
    """

    name: str
    argv: tuple[str, ...]
    ranks: tuple[int, ...]
    key_on_stdin: bool = False
    incarnation: int = 0
    death_signal: int = signal.SIGTERM


@dataclass(frozen=True)
class Routes:
    """Which hosts are this machine, and the launcher's address as seen from each host."""

    here: frozenset[str]
    launcher: Mapping[str, str]  # host -> address without port
    ssh_config: Path | None  # None when no host is reached over ssh
    subnet: str | None
    identity: Path | None = None  # the key that `ssh_config` names

    @property
    def local_only(self) -> bool:
        return self.here.issuperset(self.launcher)


def choose(launcher: str, plan: ProcessPlan) -> mpi.Mpirun | None:
    """Return the mpirun that `--launcher` selects, or None for plain processes.

    Raises:
        UserError: `mpi` without Open MPI, or `local` with remote hosts.
    """
    if launcher == "mpi":
        return mpi.require_mpirun()
    if launcher == "local":
        remote = [node.host for node in plan.all_nodes if not hosts.is_here(node.host, node.address)]
        if remote:
            raise UserError(f"--launcher local: {remote[0]} is another machine; use --launcher ssh, mpi or auto")
    return None


def find_routes(
    plan: ProcessPlan, *, folder: Path, identity: Path | None, nodes: Sequence[Node] = (), remembers_keys: bool = True
) -> Routes:
    """Resolve every host of the job, or only `nodes`, and write the ssh configuration if any is reached over ssh.

    Args:
        remembers_keys: as for `ssh.write_config`; False where a new machine may take over a host's address.

    Raises:
        UserError: a host does not resolve or has no route.
    """
    nodes = nodes or plan.all_nodes
    steps = {
        node.host: node.address or allocated.address
        for node in nodes
        if (allocated := slurm.allocated_node(plan, node.host)) is not None
    }
    here = frozenset(n.host for n in nodes if hosts.is_here(n.host, steps.get(n.host, n.address)))
    remote = [node for node in nodes if node.host not in here]
    if not remote:
        return Routes(here, dict.fromkeys(here, LOOPBACK), None, None)
    config = folder / "ssh_config"
    over_ssh = [node for node in remote if node.host not in steps]
    if over_ssh:
        ssh.write_config(config, over_ssh, identity=identity, lost_s=plan.lost_s, remembers_keys=remembers_keys)
    reached = {node.host: steps.get(node.host) or node.address or ssh.real_name(config, node) for node in remote}
    towards = {host: _launcher_address(plan, here, name) for host, name in reached.items()}
    own_address = next(iter(towards.values()))
    subnet = hosts.common_subnet(own_address, reached.values())
    addresses = {**dict.fromkeys(here, own_address), **towards}
    return Routes(here, addresses, config if over_ssh else None, subnet, identity)


@dataclass(frozen=True)
class LaunchCommands:
    """Builds a job's launch commands: for the initial start, for helpers and for restarted pipelines.

    Attributes:
        mpirun: None for plain processes.
        port: the control server's port.
        folder: the job's private temporary directory.
    """

    plan: ProcessPlan
    routes: Routes
    mpirun: mpi.Mpirun | None
    port: int
    folder: Path

    def first(self) -> list[LaunchCommand]:
        """Return the commands that start all workers."""
        if self.mpirun is None:
            return [self._plain(node.host, self.plan.on(node.host), 0) for node in self.plan.nodes]
        return [self._mpirun(self.mpirun, world, 0) for world in self.plan.worlds()]

    def again(self, pipeline: Sequence[Process], incarnation: int) -> list[LaunchCommand]:
        """Return the commands that restart one pipeline."""
        if self.mpirun is not None:
            return [self._mpirun(self.mpirun, pipeline, incarnation)]
        used = dict.fromkeys(process.host for process in pipeline)
        return [self._plain(host, [p for p in pipeline if p.host == host], incarnation) for host in used]

    def restore_files(self) -> None:
        """Rewrite the ssh configuration if it is missing, as after a /tmp cleaner that ignores locks."""
        config = self.routes.ssh_config
        if config is None or (config.exists() and ssh.mpirun_agent(config).exists()):
            return
        self.folder.mkdir(mode=0o700, exist_ok=True)
        if self.folder.lstat().st_uid == os.geteuid():  # another user may have taken the name
            remote = [node for node in self.plan.all_nodes if node.host not in self.routes.here]
            ssh.write_config(config, remote, identity=self.routes.identity, lost_s=self.plan.lost_s)

    def helper(self, helper: Helper, incarnation: int) -> LaunchCommand:
        return self._plain(helper.host, [helper], incarnation)

    def _agent(self, processes: Sequence[Process | Helper], incarnation: int) -> list[str]:
        """Return the agent command for processes that share a host."""
        address = channel.join_address(self.routes.launcher.get(processes[0].host, LOOPBACK), self.port)
        ranks = [process.rank for process in processes]
        command = agent_command(address, ranks, incarnation, lost_s=self.plan.lost_s)
        return [*command, "--folder", str(self.folder)] if processes[0].host in self.routes.here else command

    def _plain(self, host: str, processes: Sequence[Process | Helper], incarnation: int) -> LaunchCommand:
        ranks = tuple(process.rank for process in processes)
        agent = self._agent(processes, incarnation)
        if self.plan.allocation is not None and (node := slurm.allocated_node(self.plan, host)) is not None:
            step = (*slurm.step_prefix(self.plan.allocation, node, os.environ), *agent, "--key-on-stdin")
            return LaunchCommand(f"srun on {host}", step, ranks, key_on_stdin=True, incarnation=incarnation)
        if host in self.routes.here or self.routes.ssh_config is None:
            return LaunchCommand(f"agent on {host}", tuple(agent), ranks, incarnation=incarnation)
        remote = shlex.join(["exec", *agent, "--key-on-stdin"])
        argv = ssh.command(self.routes.ssh_config, self.plan.node(host), remote)
        return LaunchCommand(f"ssh to {host}", tuple(argv), ranks, key_on_stdin=True, incarnation=incarnation)

    def _mpirun(self, mpirun: mpi.Mpirun, world: Sequence[Process], incarnation: int) -> LaunchCommand:
        remote_dir = str(REMOTE_TMP / f"{self.folder.name}.{world[0].pipeline}.{incarnation}")
        remote = dict.fromkeys(process.host for process in world if process.host not in self.routes.here)
        interfaces = _interfaces(self.plan, self.routes)
        argv = mpi.command(
            mpirun,
            world,
            host_name=self._name_for_mpirun,
            agent=lambda process: self._mpi_agent(process, remote_dir, incarnation),
            network=mpi.Network(
                self.routes.ssh_config, *interfaces, lost_s=self.plan.lost_s, remote_dir=remote_dir if remote else None
            ),
            folder=self.folder,
        )
        if remote:
            argv = self._key_delivery_prefix(world, list(remote), remote_dir) + argv
        name = "mpirun" if self.plan.placement is None else f"mpirun of pipeline {world[0].pipeline}"
        ranks = tuple(process.rank for process in world)
        return LaunchCommand(
            name, tuple(argv), ranks, key_on_stdin=bool(remote), incarnation=incarnation, death_signal=signal.SIGUSR1
        )

    def _mpi_agent(self, process: Process, remote_dir: str, incarnation: int) -> list[str]:
        """Return an agent command for mpirun. Local agents inherit the key; remote ones read it from a file."""
        agent = self._agent([process], incarnation)
        if process.host in self.routes.here:
            return agent
        return [*agent, "--folder", remote_dir, "--key-file", key_delivery.key_file(remote_dir, process.rank)]

    def _key_delivery_prefix(self, world: Sequence[Process], remote: Sequence[str], remote_dir: str) -> list[str]:
        """Return the command prefix that copies the key to the hosts `remote` and then execs mpirun."""
        argv = isolated_command("heturun.launch.backends.key_delivery")
        argv += ["--ssh-config", str(self.routes.ssh_config), "--folder", remote_dir]
        for host in remote:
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
    """Return the command that starts an agent, on any host with Python and heturun at the same paths."""
    arguments = ["--connect", address, "--ranks", ",".join(map(str, ranks)), "--incarnation", str(incarnation)]
    return [*isolated_command("heturun.agent.main"), "--lost-after", str(lost_s), *arguments]


def tied(argv: Sequence[str], number: int = signal.SIGTERM) -> list[str]:
    """Wrap a command so that it gets a signal when the launcher's main thread exits; the pid stays the same.

    This replaces `preexec_fn`, which is unsafe once the launcher has threads.
    """
    return [sys.executable, "-I", "-c", PDEATHSIG_WRAPPER, str(int(number)), *argv]


def environment(environ: Mapping[str, str], key: str) -> dict[str, str]:
    """Return the environment of launch commands: `environ` plus the key, minus the variables of an enclosing job."""
    clean = {name: value for name, value in environ.items() if not is_outer_job_variable(name)}
    for name in mpi.SESSION_VARIABLES:
        clean.pop(name, None)
    return {**clean, "HETURUN_KEY": key}


def _launcher_address(plan: ProcessPlan, here: frozenset[str], name: str) -> str:
    """Return this machine's address as seen from `name`: its configured interface's address, else the route's."""
    own_node = next((node for node in plan.nodes if node.host in here), None)
    if own_node is not None and own_node.interface is not None:
        try:
            return interface_address(own_node.interface)
        except ValueError as error:
            raise UserError(str(error)) from error
    return hosts.address_towards(name)


def _interfaces(plan: ProcessPlan, routes: Routes) -> tuple[str | None, str | None]:
    """Return the networks for MPI traffic and for mpirun's own: the configured interfaces, else the common subnet."""
    names = {node.interface for node in plan.nodes if node.interface is not None}
    if names and all(node.interface is not None for node in plan.nodes):
        listed = ",".join(sorted(names))
        return listed, listed if len(names) == 1 else routes.subnet  # Open MPI 5's mpirun crashes at random on a list
    # Open MPI refuses to include networks if the user has excluded others.
    has_chosen_for_messages = any(env.get(mpi.EXCLUDED_NETWORKS) for env in (plan.env, *(n.env for n in plan.nodes)))
    has_chosen_for_mpirun = any(os.environ.get(name) for name in mpi.OWN_NETWORKS)
    return None if has_chosen_for_messages else routes.subnet, None if has_chosen_for_mpirun else routes.subnet


MIN_COLUMNS = 40  # minimum width of a rank's terminal
StartMessage = Callable[[Sequence[int], int], channel.ControlMessage]


def start_message(plan: ProcessPlan, routes: Routes, extra: Mapping[str, str]) -> StartMessage:
    """Return a function that builds an agent's start message from its ranks and their incarnation.

    `extra` has additional environment variables. Helpers run in the directory above this package, so they can import
    it.
    """

    def message(ranks: Sequence[int], incarnation: int) -> channel.ControlMessage:
        first = plan.who(ranks[0])
        again = {"HETURUN_INCARNATION": str(incarnation)}
        command = plan.command
        directory = plan.directory
        nodes = plan.nodes
        if isinstance(first, Helper):
            command = first.role.command
            directory = PACKAGE_PARENT
            nodes = plan.all_nodes
        elif plan.is_ddp:
            command = (*isolated_command("heturun.worker.ddp_rank"), *command)
        node = plan.node(first.host)
        alone = len(nodes) == 1
        processes = []
        for process in map(plan.who, ranks):
            entry: dict[str, object] = {"rank": process.rank, "command": command, "env": {**process.env, **again}}
            if plan.terminals:
                prefix = len(f"[{process.where}] ")
                entry["terminals"] = {name: max(MIN_COLUMNS, width - prefix) for name, width in plan.terminals.items()}
            processes.append(entry)
        return {
            "type": "start",
            "directory": directory,
            "env": {**extra, **plan.env, **node.env},
            "address": LOOPBACK if alone else node.address,
            "interface": None if alone else node.interface,
            "program_rank": plan.program_rank,
            "processes": processes,
        }

    return message


TAIL_LINES = 200  # lines of a launch command's output that are kept


class LaunchEnded(NamedTuple):
    """Event: mpirun, ssh or a local agent has exited, with `status` as from Popen."""

    running: Launched
    status: int


class Launched(ABC):
    """A running launch command and the tail of its output. `signalled`: the launcher asked it to end."""

    def __init__(self, launch: LaunchCommand) -> None:
        self.launch = launch
        self.signalled = False
        self.output: deque[str] = deque(maxlen=TAIL_LINES)

    @abstractmethod
    def wait(self) -> int:
        """Collect the command's output until it exits; return its status, as from Popen."""

    @abstractmethod
    def is_alive(self) -> bool: ...

    @abstractmethod
    def signal(self, number: int) -> None: ...

    @abstractmethod
    def kill(self) -> None: ...

    def close(self) -> None:  # noqa: B027
        """Release the command's remaining resources once it has exited."""


class LaunchedProcess(Launched):
    """A launch command that is a child of the launcher."""

    def __init__(self, launch: LaunchCommand, process: subprocess.Popen[bytes]) -> None:
        super().__init__(launch)
        self.process = process

    @override
    def wait(self) -> int:
        assert self.process.stdout is not None
        with self.process.stdout as stdout:
            for raw in stdout:
                self.output.append(raw.decode(errors="replace").rstrip().strip("\0"))
        return self.process.wait()

    @override
    def is_alive(self) -> bool:
        return self.process.poll() is None

    @override
    def signal(self, number: int) -> None:
        self.signalled = True
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    @override
    def close(self) -> None:
        if self.process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):  # the process has not read the key
                self.process.stdin.close()

    @override
    def kill(self) -> None:
        """Kill the process and stop its session: mpirun would leave behind an ssh that waits for a dead host."""
        others = _session(self.process.pid)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        for pid in others:  # SIGTERM lets agents clean up
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)


def _session(leader: int) -> list[int]:
    """Return the pids in a session."""
    pids = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):  # the process has just exited
            if os.getsid(pid) == leader:
                pids.append(pid)
    return pids
