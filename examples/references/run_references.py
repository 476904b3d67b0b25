"""Run the commands of `reference_commands.py` one by one and print a result line for each.

    python examples/references/run_references.py                     all of them
    python examples/references/run_references.py zoo mxnet/top-k     those of one system, or a single command
    python examples/references/run_references.py --data DIR          with other inputs: see small_data.py

Output goes to out/references/NAME/output.txt. A command that has passed is skipped until that directory is removed, so
an interrupted run continues where it stopped.
"""

import argparse
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parent))

import small_data
from reference_commands import REFERENCES, Reference

EXAMPLES = Path(__file__).resolve().parents[1]
ROOT = EXAMPLES.parent
FOLDERS = {  # environment variable -> directory
    "ROOT": ROOT,
    "CHOCO": EXAMPLES / "chocosgd",
    "LOCAL": EXAMPLES / "local_sgd",
    "ZOO": EXAMPLES / "cifar_zoo",
    "REFERENCES": EXAMPLES / "references",
    "MX_DIR": EXAMPLES / "mxnet",
    "TOOL_DIR": EXAMPLES / "mxnet",
    "BW_DIR": EXAMPLES / "mxnet",
}
MARK = "REFERENCE_RUN"  # a variable that every process of a command inherits
EXIT_TIMEOUT_S = 10.0  # time allowed for those processes to exit after the command


class Outcome(NamedTuple):
    """How a command ended. `status` is None after a timeout; `left` counts the processes that outlived it."""

    status: int | None
    left: int
    output: str
    seconds: float


def main(argv: Sequence[str]) -> int:
    """Return 0 if every selected command has passed, now or earlier; 1 if one failed; 130 if interrupted."""
    args = parse(argv)
    chosen = [each for each in REFERENCES if not args.names or {each.name, each.system} & set(args.names)]
    data = (args.data or args.out / "data").resolve()
    if not data.is_dir():
        if args.data is not None:
            print(f"--data {data}: no such directory; omit --data to generate sample data", file=sys.stderr)
            return 2
        small_data.make(data)
    try:
        failed = [each.name for each in chosen if not run_unless_passed(each, data, args.out / each.name, args.limit)]
    except KeyboardInterrupt:
        print("interrupted; run the same command again to continue")
        return 130
    print(f"{len(chosen) - len(failed)} of {len(chosen)} commands succeeded")
    return 1 if failed else 0


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="systems or commands to run (default: all)")
    parser.add_argument("--data", type=Path, metavar="DIR", help="input data (default: generated in --out)")
    parser.add_argument("--out", type=Path, default=Path("out/references"), metavar="DIR", help="output directory")
    parser.add_argument("--limit", type=float, default=900.0, metavar="S", help="time limit per command, in seconds")
    args = parser.parse_args(argv)
    known = {name for each in REFERENCES for name in (each.name, each.system)}
    unknown = set(args.names) - known
    if unknown:
        parser.error(f"{min(unknown)}: no such command; choose from {', '.join(sorted(known))}")
    return args


def run_unless_passed(reference: Reference, data: Path, folder: Path, limit_s: float) -> bool:
    """Run a command unless it has passed before, print its result line, and return whether it passed."""
    passed = folder / "passed"
    ran = f"{data}: {reference.line}"
    if passed.is_file() and passed.read_text(encoding="utf-8") == ran:
        print_result("earlier", "", reference.name)
        return True
    shutil.rmtree(folder, ignore_errors=True)
    outcome = run(reference, data, folder, limit_s)
    failure = complaint(reference, outcome)
    took = f"{outcome.seconds:.0f} s"
    if failure:
        print_result("FAILED", took, f"{reference.name}: {failure}; see {folder / 'output.txt'}")
        return False
    shutil.rmtree(folder / "files")  # weights, mostly
    passed.write_text(ran, encoding="utf-8")
    print_result("ok", took, reference.name)
    return True


def print_result(result: str, took: str, rest: str) -> None:
    print(f"{result:<8}{took:>6}  {rest}", flush=True)


def complaint(reference: Reference, outcome: Outcome) -> str | None:
    """Return why a command failed, or None if it passed."""
    if outcome.status is None:
        return f"timed out after {outcome.seconds:.0f} s"
    if outcome.status:
        return f"status {outcome.status}"
    if outcome.left:
        return f"{outcome.left} processes were left running"
    missing = [each for each in reference.says if not re.search(each, outcome.output)]
    return f"the output does not contain {missing[0]!r}" if missing else None


def run(reference: Reference, data: Path, folder: Path, limit_s: float) -> Outcome:
    """Run a command in `folder`/files, and make sure that none of its processes survives."""
    (folder / "files").mkdir(parents=True)
    mark = secrets.token_hex(8)
    started = perf_counter()
    status = None
    with (folder / "output.txt").open("wb") as output:
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-c", reference.line],
            cwd=folder / "files",
            env={**environment(data), MARK: mark},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            status = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            pass
        finally:
            seconds = perf_counter() - started
            left = end(mark, at_once=status is None)
    text = (folder / "output.txt").read_text(encoding="utf-8", errors="replace")
    return Outcome(status, left, text, seconds)


def environment(data: Path) -> dict[str, str]:
    """Return this process's environment plus the paths that commands use, this Python as `python`, and a free port."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    return {
        **os.environ,
        **{name: str(folder) for name, folder in FOLDERS.items()},
        **{"DATA": str(data), "IMGNET_DIR": str(data), "DATASET_DIR": str(data)},
        **{"PORT": port, "PET_MASTER_PORT": port},  # the second is read by torch.distributed.launch
        "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath))),
        "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    }


def end(mark: str, *, at_once: bool) -> int:
    """Wait for the processes with this mark to exit, kill the rest, and return how many were killed."""
    processes = marked(mark)
    if at_once:
        for process in processes:
            send_signal(process, signal.SIGTERM)
    psutil.wait_procs(processes, timeout=EXIT_TIMEOUT_S)
    left = marked(mark)
    for process in left:
        send_signal(process, signal.SIGKILL)
    psutil.wait_procs(left, timeout=EXIT_TIMEOUT_S)
    return len(left)


def send_signal(process: psutil.Process, what: signal.Signals) -> None:
    with suppress(psutil.NoSuchProcess):
        process.send_signal(what)


def marked(mark: str) -> list[psutil.Process]:
    """Return the live processes that inherited the mark."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get(MARK) == mark and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.Error, OSError:  # exited, a zombie, or another user's
            continue
    return found


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # is an interruption, too
    sys.exit(main(sys.argv[1:]))
