r"""ChocoSGD's run.py on heturun, with the same flags and log lines. It starts train_resnet.py or train_bert.py.

    python3 examples/chocosgd/run.py --arch resnet20 --optimizer parallel_choco --comm_op sign --graph_topology ring \
        --n_mpi_process 4 --data cifar10 --data_dir DIR --batch_size 128 --lr 0.1 --num_epochs 10
"""

from __future__ import annotations

import json
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from heturun.launch.hosts import LOCAL, is_here, num_gpus
from pipeline.checkpointing.dcp import read_values
from pipeline.checkpointing.directory import checkpoints
from pipeline.cluster.hardware.cpu_limits import available_cores
from pipeline.compat.chocosgd import hostfile, log_format
from pipeline.compat.chocosgd.architectures import dataset_name, is_text
from pipeline.compat.chocosgd.flags import parse
from pipeline.compat.chocosgd.lr_options import curve, graph, learning_rate, scale
from pipeline.compat.chocosgd.sync_options import equivalent_compressor
from pipeline.compat.chocosgd.translate import ChocoJob, processes, static_argv, translate
from pipeline.compat.flag_table import ParsedArgs
from pipeline.core.io.encoding import to_json
from pipeline.core.io.text_files import read_text
from pipeline.core.limits import MAX_WORKERS, check_limit
from pipeline.errors import UserError

if TYPE_CHECKING:
    from pipeline.datasets.base import Splits

ROOT = Path(__file__).resolve().parents[2]  # the directory of train_resnet.py and train_bert.py
TIME = "%Y-%m-%d %H:%M:%S"
REPEATED = "\tSpeed: "  # marks heturun's progress lines, which `runtime:` lines replace


def main(argv: Sequence[str]) -> int:
    """Run the job and return its exit status, or print a usage error and return 2."""
    args = parse(argv)
    try:
        static_argv(args)  # reject unsupported flags before loading data
        os.chdir(args["work_dir"] or ".")
        hosts = hosts_of(args)
        data = data_directory(args)
        gpus = num_gpus(os.environ) if args["on_cuda"] else 0
        far = any(host != LOCAL for host in hosts)
        started = str(int(datetime.now().timestamp()))
        splits = load(args, data)
        job = translate(
            args, samples=splits.train.size, started=started, cores=len(available_cores()), gpus=gpus, far=far
        )
        command = build_command(args, job, hosts, gpus=gpus, data=data)
    except (UserError, OSError) as error:
        print(f"run.py: error: {error}", file=sys.stderr)
        return 2
    print_lines(*log_format.parameter_lines(args.values.items()), *job.remarks)
    if args["on_cuda"] and not gpus and not far:
        print_lines("--on_cuda True: no GPU found; training on CPUs")
    print_lines(f"\nRun the following cmd:\n{shlex.join(command)}\n")
    near = graph(args)[0][0]
    world = hostfile.read_world(args["world"], len(hosts)) or [0] * len(hosts)
    print_lines(*log_format.platform_lines(hosts[0], gpus=world[:1] if gpus else (), world=world, near=near))
    return run(args, job, command, splits)


def data_directory(args: ParsedArgs) -> Path:
    """Return the subdirectory of --data_dir named after the data set, as ChocoSGD expects, else --data_dir itself."""
    given = Path(args["data_dir"])
    if not given.is_dir():
        raise UserError(f"--data_dir {given}: no such directory; pass a directory that contains {args['data']}/")
    inside = given / args["data"]
    return inside if inside.is_dir() else given


def load(args: ParsedArgs, folder: Path) -> Splits:
    from pipeline import datasets

    options: dict[str, Any] = {}
    if is_text(args):
        options = {"kind": "tokens", "sequence_length": args["rnn_bptt_len"]}
        options |= {"batch_size": args["batch_size"], "pipelines": args["n_mpi_process"]}
    return datasets.load(dataset_name(args), data_dir=folder, seed=0, **options)


def hosts_of(args: ParsedArgs) -> list[str]:
    """Return the host of every process; a worker's subprocesses are adjacent, and this machine is localhost."""
    workers = args["n_mpi_process"]
    if workers < 1:
        raise UserError(f"--n_mpi_process {workers}: expected 1 or more; try 4")
    check_limit("--n_mpi_process", workers, MAX_WORKERS)
    check_limit("--n_mpi_process times --n_sub_process is", processes(args), MAX_WORKERS)
    if args["hostfile"] is None:
        return [LOCAL] * processes(args)
    text = read_text(args["hostfile"], option="--hostfile")
    # Assume that every host has as many cores as this one.
    found = hostfile.hosts_of(hostfile.read_hostfile(text, cores=len(available_cores())), workers)
    here = {host: is_here(host) for host in set(found)}
    return [LOCAL if all(here.values()) else host for host in found for _ in range(args["n_sub_process"])]


def build_command(args: ParsedArgs, job: ChocoJob, hosts: Sequence[str], *, gpus: int, data: Path) -> list[str]:
    """Return the heturun command, writing the placement and cluster files that it needs to the run directory."""
    folder = Path(job.folder)
    workers = len(hosts)
    folder.mkdir(parents=True, exist_ok=True)
    layout = folder / "workers.py"
    layout.write_text(hostfile.layout(hosts, hostfile.read_world(args["world"], workers), gpus=gpus), encoding="utf-8")
    (folder / "arguments.json").write_text(to_json(dict(args.values), indent=1), encoding="utf-8")
    where = ["-w", str(workers)]
    script = "train_bert.py" if is_text(args) else "train_resnet.py"
    if any(host != LOCAL for host in hosts):
        (folder / "cluster.yml").write_text(hostfile.cluster(hosts), encoding="utf-8")
        where = ["-c", str(folder / "cluster.yml")]
    return [
        *(sys.executable, "-m", "heturun", *where, *job.launching, sys.executable, str(ROOT / script)),
        *("--placement", f"{layout}:workers", "--data", str(data), *job.options, *resume_argv(args)),
    ]


def run(args: ParsedArgs, job: ChocoJob, command: Sequence[str], splits: Splits) -> int:
    """Run the job to completion, printing its progress in ChocoSGD's format."""
    folder = Path(job.folder)
    metrics = folder / "metrics.jsonl"
    metrics.unlink(missing_ok=True)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, encoding="utf-8", errors="replace") as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # heturun gets Ctrl-C from the terminal too; wait for it
        log = print_header(args, job, splits)
        position = 0
        assert process.stdout is not None
        for line in process.stdout:
            if REPEATED not in line:
                print_lines(line.rstrip("\n"))
            position = follow(metrics, position, log)
    follow(metrics, position, log)
    finish(args, folder, log)
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def print_header(args: ParsedArgs, job: ChocoJob, splits: Splits) -> log_format.ChocoLog:
    """Print the data, model and schedule, and return the log formatter."""
    from pipeline.compat.chocosgd.model_size import message_bytes, parameter_sizes

    options = dict(zip(job.options, job.options[1:], strict=False))
    train = splits.train
    known = {"vocab_size": train.vocab_size} if is_text(args) else {"num_classes": train.num_classes or 10}
    sizes = parameter_sizes(options["--model"], **known)
    workers = args["n_mpi_process"]
    batch_size = job.batch_size
    iterations = job.iterations
    print_lines(
        *log_format.data_lines(args["data"], train.size, workers=workers, batch_size=batch_size, iterations=iterations)
    )
    print_lines(log_format.model_line(args["arch"], sum(sizes)))
    if args["lr_scaleup"] and args["lr_scaleup_type"] == "linear":
        print_lines(log_format.lr_scaling_line(scale(args), learning_rate(args)))
    print_lines(log_format.scheduler_line(curve(args)))
    print_lines(f"write --> data to path: {job.folder}\n")
    tests = 0 if splits.val is None else math.ceil(splits.val.size / (workers * batch_size))
    return log_format.ChocoLog(message_bytes(sizes, equivalent_compressor(args)), batch_size, iterations, tests)


def follow(metrics: Path, position: int, log: log_format.ChocoLog) -> int:
    """Print the metrics written since byte `position`, and return the position after the last complete line."""
    if not metrics.is_file():
        return position
    with metrics.open("rb") as file:
        file.seek(position)
        for event in whole_lines(file):
            print_lines(*log.lines(event, time=datetime.now().strftime(TIME)))
            position = file.tell()
    return position


def whole_lines(file: IO[bytes]) -> Iterator[dict[str, Any]]:
    while (line := file.readline()).endswith(b"\n"):
        yield json.loads(line)


def finish(args: ParsedArgs, folder: Path, log: log_format.ChocoLog) -> None:
    """Prune checkpoints, write log-1.json and print the timer summary."""
    if args["save_some_models"]:
        prune_checkpoints(folder / "checkpoints", args["save_some_models"])
    (folder / "log-1.json").write_text(to_json(log.records), encoding="utf-8")
    trace = folder / "report" / "trace.json"
    if args["track_time"] and args["display_tracked_time"] and not args["train_fast"] and trace.is_file():
        print_lines(*log_format.timer_summary(json.loads(trace.read_text(encoding="utf-8"))))


def prune_checkpoints(folder: Path, epochs: Sequence[int]) -> None:
    """Delete all checkpoints, with their per-replica state, except the last three and those after `epochs`."""
    for path in checkpoints(folder)[:-3]:
        if epochs_before(path) not in epochs:
            for each in (path, *folder.glob(f"replica-*/{path.name}")):
                shutil.rmtree(each)


def resume_argv(args: ParsedArgs) -> list[str]:
    """Return the --resume option for the checkpoint that --checkpoint_index selects."""
    index = args["checkpoint_index"]
    if index is None or args["resume"] is None:
        return []
    found = {epochs_before(path): path for path in checkpoints(Path(args["resume"], "checkpoints"))}
    if index not in found:
        available = ", ".join(str(epoch) for epoch in found if epoch is not None) or "none"
        raise UserError(
            f"--checkpoint_index {index}: {args['resume']} has checkpoints for epochs {available}; choose one"
        )
    return ["--resume", str(found[index])]


def epochs_before(checkpoint: Path) -> int | None:
    """Return the number of epochs completed at a checkpoint; None if it was written mid-epoch."""
    position = read_values(checkpoint)["position"]
    return None if position["samples"] else int(position["epoch"])


def print_lines(*lines: str) -> None:
    for line in lines:
        print(line, flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
