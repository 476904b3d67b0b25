"""Runs the references' commands one after the other, says a line of each, and goes on where it was interrupted.

    python examples/references/run_references.py                     all of them
    python examples/references/run_references.py zoo mxnet/top-k     those of a system, or one
    python examples/references/run_references.py --data DIR          with other inputs: see small_data.py

What was said is in out/references/NAME/output.txt. What went well is not run again until that folder is removed.
"""

from __future__ import annotations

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
FOLDERS = {  # what the commands call the places of scripts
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
GONE_S = 10.0  # in which these have to be gone when it is over


class Outcome(NamedTuple):
    """status: None if the time was up. left: processes that outlived the command."""

    status: int | None
    left: int
    output: str
    seconds: float


def main(argv: Sequence[str]) -> int:
    """0 if all that was asked for went well, now or earlier; 130 when interrupted."""
    args = parse(argv)
    chosen = [each for each in REFERENCES if not args.names or {each.name, each.system} & set(args.names)]
    data = (args.data or args.out / "data").resolve()
    if not data.is_dir():
        if args.data is not None:
            print(f"--data {data}: no such folder; without --data one is made", file=sys.stderr)
            return 2
        small_data.make(data)
    try:
        failed = [each.name for each in chosen if not went_well(each, data, args.out / each.name, args.limit)]
    except KeyboardInterrupt:
        print("interrupted; the same command goes on from here")
        return 130
    print(f"{len(chosen) - len(failed)} of {len(chosen)} commands went well")
    return 1 if failed else 0


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a system or a command (default: all)")
    parser.add_argument("--data", type=Path, metavar="DIR", help="inputs (default: made in --out)")
    parser.add_argument("--out", type=Path, default=Path("out/references"), metavar="DIR", help="outputs")
    parser.add_argument("--limit", type=float, default=900.0, metavar="S", help="seconds that a command may take")
    args = parser.parse_args(argv)
    known = {name for each in REFERENCES for name in (each.name, each.system)}
    unknown = set(args.names) - known
    if unknown:
        parser.error(f"{min(unknown)}: no such command; there are {', '.join(sorted(known))}")
    return args


def went_well(reference: Reference, data: Path, folder: Path, limit_s: float) -> bool:
    """Runs it, unless it went well before, and says a line."""
    passed, ran = folder / "passed", f"{data}: {reference.line}"
    if passed.is_file() and passed.read_text(encoding="utf-8") == ran:
        say("earlier", "", reference.name)
        return True
    shutil.rmtree(folder, ignore_errors=True)
    outcome = run(reference, data, folder, limit_s)
    wrong = complaint(reference, outcome)
    took = f"{outcome.seconds:.0f} s"
    if wrong:
        say("FAILED", took, f"{reference.name}: {wrong}; see {folder / 'output.txt'}")
        return False
    shutil.rmtree(folder / "files")  # weights, mostly
    passed.write_text(ran, encoding="utf-8")
    say("ok", took, reference.name)
    return True


def say(result: str, took: str, rest: str) -> None:
    print(f"{result:<8}{took:>6}  {rest}", flush=True)


def complaint(reference: Reference, outcome: Outcome) -> str | None:
    """What is wrong with how a command ended; None: nothing."""
    if outcome.status is None:
        return f"had not ended after {outcome.seconds:.0f} s"
    if outcome.status:
        return f"status {outcome.status}"
    if outcome.left:
        return f"{outcome.left} processes outlived it"
    missing = [each for each in reference.says if not re.search(each, outcome.output)]
    return f"it did not say {missing[0]!r}" if missing else None


def run(reference: Reference, data: Path, folder: Path, limit_s: float) -> Outcome:
    """Runs a command in `folder`/files; whatever happens, none of its processes stays."""
    (folder / "files").mkdir(parents=True)
    mark, started, status = secrets.token_hex(8), perf_counter(), None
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
    said = (folder / "output.txt").read_text(encoding="utf-8", errors="replace")
    return Outcome(status, left, said, seconds)


def environment(data: Path) -> dict[str, str]:
    """Ours, with the paths that commands name, this Python as `python`, and a port that nobody uses."""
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
    """Waits until no process with this mark is left; the number of those that had to be killed."""
    processes = marked(mark)
    if at_once:
        for process in processes:
            tell(process, signal.SIGTERM)
    psutil.wait_procs(processes, timeout=GONE_S)
    left = marked(mark)
    for process in left:
        tell(process, signal.SIGKILL)
    psutil.wait_procs(left, timeout=GONE_S)
    return len(left)


def tell(process: psutil.Process, what: signal.Signals) -> None:
    with suppress(psutil.NoSuchProcess):
        process.send_signal(what)


def marked(mark: str) -> list[psutil.Process]:
    """Processes that are alive and have inherited the mark."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.environ().get(MARK) == mark and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except (psutil.Error, OSError):  # gone, a zombie, or somebody else's
            continue
    return found


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # is an interruption, too
    sys.exit(main(sys.argv[1:]))
