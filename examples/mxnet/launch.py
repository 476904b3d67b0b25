"""MXNet's launch.py on heturun, with the same flags: start servers and workers on the hosts of a hostfile.

    launch.py -n 4 -s 4 --hostfile Hosts --sync-dst-dir ~/sync python3 train_imagenet.py --kv-store dist_sync ...
    launch.py -n 2 --launcher local python3 train_imagenet.py --kv-store dist_sync ...
    launch.py -n 4 --launcher pbs python3 train_imagenet.py ...        writes heturun-pbs.sh and submits it with qsub

Output lines are prefixed with their process. A failed worker, Ctrl-C or the end of this process stops the job on all
hosts, so no kill-mxnet.py is needed.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from heturun.__main__ import main as heturun
from heturun.launch.allocation import Allocation, read_allocation
from heturun.launch.backends import ssh
from heturun.launch.cluster_config import Node, parse_cluster
from heturun.launch.hosts import is_here, num_gpus
from heturun.launch.process_plan import MIRRORED
from pipeline.cli import OneLineParser
from pipeline.cluster.slurm_env import in_job
from pipeline.compat.mxnet.batch_schedulers import BATCH_SCHEDULERS, script, submission
from pipeline.compat.mxnet.hostfile import cluster_file, cluster_of, count_requested_gpus, read_hosts
from pipeline.core.io.text_files import UnreadableFile, read_text
from pipeline.core.limits import MAX_WORKERS, check_limit
from pipeline.errors import UserError

COUNT_GPUS = "ls -d /dev/nvidia[0-9]* 2>/dev/null | wc -l"
SHELL_JAR = "hadoop-yarn-applications-distributedshell*.jar"


def main(argv: Sequence[str]) -> int:
    """Run the job. Return the status of the first failed worker, 128 + signal, or 2 for a usage error."""
    args = parse(argv)
    try:
        check(args)
        if args.launcher in BATCH_SCHEDULERS:
            return submit(args)
        return start_locally(args) if args.hostfile is None else start_on_hosts(args)
    except UserError as error:
        print(f"launch.py: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:  # before the job started; afterwards heturun handles it
        return 130


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = OneLineParser(prog="launch.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("-n", "--num-workers", type=int, required=True, metavar="N", help="number of workers")
    add("-s", "--num-servers", type=int, metavar="N", help="number of servers (default: one per worker)")
    add("-H", "--hostfile", type=Path, metavar="FILE", help="file with one host per line, such as $PBS_NODEFILE")
    add(
        "--sync-dst-dir", type=Path, metavar="DIR", help="copy the working directory to DIR on all hosts, and run there"
    )
    add("--launcher", choices=("local", "ssh", "mpi", *BATCH_SCHEDULERS), help="default: ssh, or srun in a Slurm job")
    add("-i", "--identity", type=Path, metavar="KEYFILE", help="not in MXNet: ssh key for the other hosts")
    add(
        "--queue-options",
        default="",
        metavar="OPTIONS",
        help="not in MXNet: options for qsub, sbatch or yarn, as in '-q gpu'",
    )
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND...", help="the command to run, with its options")
    args: argparse.Namespace = parser.parse_args(argv)
    args.num_servers = args.num_workers if args.num_servers is None else args.num_servers
    return args


def check(args: argparse.Namespace) -> None:
    """Raise `UserError` for invalid or conflicting flags."""
    launcher = args.launcher or "ssh"
    files = args.hostfile is not None
    if args.num_workers < 1 or args.num_servers < 0:
        raise UserError(
            f"-n {args.num_workers} -s {args.num_servers}: expected at least 1 worker and at least 0 servers"
        )
    check_limit("-n", args.num_workers, MAX_WORKERS)
    check_limit("-s", args.num_servers, MAX_WORKERS)
    if not args.command:
        raise UserError("nothing to run; put the command after the flags, e.g. python3 train_imagenet.py")
    if launcher == "ssh" and not files:
        raise UserError("no hosts given; pass --hostfile FILE with one host per line, or --launcher local")
    if files and launcher not in ("ssh", "mpi"):
        who = "runs on this machine" if launcher == "local" else "gets its hosts from the scheduler"
        raise UserError(f"--hostfile {args.hostfile}: --launcher {launcher} {who}; remove one of the two options")
    if args.sync_dst_dir is not None and (launcher in ("local", "yarn") or (launcher == "mpi" and not files)):
        raise UserError(f"--sync-dst-dir {args.sync_dst_dir}: --launcher {launcher} copies no files; remove the option")


# ---------------------------------------------------------------- local and remote jobs


def start_locally(args: argparse.Namespace) -> int:
    processes = args.num_workers * max(1, min(count_requested_gpus(args.command), num_gpus(os.environ)))
    sizes = ["-w", str(processes), "-s", str(args.num_servers)]
    return heturun([*sizes, "--launcher", args.launcher, *args.command])


def start_on_hosts(args: argparse.Namespace) -> int:
    """Write a cluster file, copy the working directory to its hosts if requested, and run heturun."""
    try:
        turns = read_hosts(read_text(args.hostfile, option="--hostfile"))
    except UnreadableFile as error:
        raise UserError(f"--hostfile {args.hostfile}: cannot be read ({error.reason}); pass a text file") from error
    jobs = {"servers": args.num_servers, "workers": args.num_workers, "interface": os.environ.get("DMLC_INTERFACE")}
    nodes = parse_cluster(cluster_of(turns, processes={}, **jobs)).nodes
    identity = [] if args.identity is None else ["-i", str(args.identity.absolute())]
    with tempfile.TemporaryDirectory(prefix="heturun-") as folder:
        config = Path(folder, "ssh_config")
        file = Path(folder, "cluster.yml")
        remote = [node for node in nodes if not is_here(node.host, node.address)]
        ssh.write_config(config, remote, identity=args.identity)
        if args.sync_dst_dir is not None:
            sync_directory(args.sync_dst_dir.absolute(), remote, config)
        named = count_requested_gpus(args.command)
        allocation = None if args.launcher else allocation_of(nodes)
        if allocation is None:
            launcher = args.launcher or "ssh"
            processes = processes_per_worker(named, nodes, remote, config)
        else:
            gpus = {node.host: found.gpus for node in nodes if (found := allocation.find(node.host))}
            counts = {host: num_gpus(os.environ) if number is None else number for host, number in gpus.items()}
            launcher = "slurm"
            processes = {host: max(1, min(named, number)) for host, number in counts.items()}
        file.write_text(cluster_file(cluster_of(turns, processes=processes, **jobs)), encoding="utf-8")
        return heturun(["-c", str(file), "--launcher", launcher, *identity, *args.command])


def allocation_of(nodes: Sequence[Node]) -> Allocation | None:
    """Return the Slurm job that this process runs in, if all of `nodes` belong to it."""
    allocation = read_allocation(os.environ) if in_job(os.environ) else None
    return allocation if allocation and all(allocation.find(node.host) for node in nodes) else None


def processes_per_worker(named: int, nodes: Sequence[Node], remote: Sequence[Node], config: Path) -> dict[str, int]:
    """Return host -> processes per worker: one for each requested GPU that the host has."""
    if named < 2:
        return {}
    output = run_on_hosts(
        {node.host: ssh.command(config, node, COUNT_GPUS) for node in remote}, "asking for GPUs over ssh"
    )
    gpus_by_host = {
        node.host: int(output[node.host]) if node.host in output else num_gpus(os.environ) for node in nodes
    }
    return {host: max(1, min(named, gpus)) for host, gpus in gpus_by_host.items()}


def sync_directory(target: Path, remote: Sequence[Node], config: Path) -> None:
    """Copy the working directory to `target` on the remote hosts and on this one, and change into it."""
    source = Path.cwd()
    inside = [f"--exclude=/{target.relative_to(source)}"] if target != source and target.is_relative_to(source) else []
    copy = ["rsync", "-az", "--protect-args", *inside]
    over_ssh = ["--rsh", f"ssh -F {shlex.quote(str(config))}"]
    made = f"--rsync-path=mkdir -p {shlex.quote(str(target))} && rsync"
    copies = {node.host: [*copy, *over_ssh, made, f"{source}/", f"{ssh.alias(node)}:{target}/"] for node in remote}
    target.mkdir(parents=True, exist_ok=True)
    if not target.samefile(source):
        copies["this machine"] = [*copy, f"{source}/", f"{target}/"]
    for host in copies:
        print(f"rsync {source}/ -> {host}:{target}", flush=True)
    run_on_hosts(copies, "--sync-dst-dir")
    os.chdir(target)


def run_on_hosts(commands: Mapping[str, Sequence[str]], what: str) -> dict[str, str]:
    """Run one command per host in parallel, and return each one's output.

    Raises:
        UserError: a command failed, or its program is not installed.
    """
    try:
        running = {
            host: subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
            for host, argv in commands.items()
        }
    except FileNotFoundError as error:
        raise UserError(f"{what}: {error.filename} was not found; install it") from None
    outputs = {host: process.communicate()[0] for host, process in running.items()}
    failed = [host for host, process in running.items() if process.returncode]
    if failed:
        raise UserError(f"{what}: failed on {', '.join(failed)}; see the errors above, then try again")
    return outputs


# ---------------------------------------------------------------- batch schedulers


def submit(args: argparse.Namespace) -> int:
    """Write the scheduler's job script, and submit it if the scheduler is installed here."""
    scheduler = BATCH_SCHEDULERS[args.launcher]
    file = Path(f"heturun-{args.launcher}.sh")
    if args.launcher == "yarn" and count_requested_gpus(args.command) > 1:
        raise UserError("--launcher yarn: each worker uses one GPU; set -n to the number of GPUs, and omit --gpus")
    flags = ["-n", str(args.num_workers), "-s", str(args.num_servers)]
    flags += [] if args.identity is None else ["-i", str(args.identity.absolute())]
    flags += [] if args.sync_dst_dir is None else ["--sync-dst-dir", str(args.sync_dst_dir.absolute())]
    launcher = [sys.executable, str(Path(__file__).resolve()), *flags]
    env = {name: os.environ.get(name) for name in (*MIRRORED, "LD_LIBRARY_PATH")}
    env["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), env["PATH"] or os.defpath])
    text = script(scheduler, args.command, launcher=launcher, hosts=args.num_workers, folder=os.getcwd(), env=env)
    file.write_text(text, encoding="utf-8")
    if shutil.which(scheduler.program) is None:
        raise UserError(
            f"--launcher {args.launcher}: {scheduler.program} was not found; submit {file} on a host that has it"
        )
    options = shlex.split(args.queue_options)
    jar = shell_jar() if args.launcher == "yarn" else ""
    return subprocess.run(
        submission(scheduler, options=options, file=str(file), hosts=args.num_workers, jar=jar)
    ).returncode


def shell_jar() -> str:
    """Return the jar of Hadoop's distributed shell, which runs a script in containers."""
    output = subprocess.run(["yarn", "classpath"], stdout=subprocess.PIPE, text=True).stdout.strip()
    found = [str(jar) for entry in output.split(":") for jar in Path(entry).parent.glob(SHELL_JAR)]
    if not found:
        raise UserError(f"--launcher yarn: no {SHELL_JAR} on its classpath; install Hadoop's distributed shell")
    return found[0]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
