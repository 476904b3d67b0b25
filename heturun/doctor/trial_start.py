"""Start an empty program on every worker through the launcher itself, since the probes are started differently."""

import shlex
import sys
import tempfile
from pathlib import Path

from heturun.compare.runner import exit_on_signal, last_line, run_heturun
from heturun.doctor.checks import Finding


def check_start(config: Path | None, *, identity: Path | None, within_s: float) -> Finding:
    """Return whether a job starts on the cluster of the file `config`, or else on this machine."""
    hosts = ["-w", "1"] if config is None else ["-c", str(config)]
    if identity is not None:
        hosts += ["-i", str(identity)]
    argv = [*hosts, "--timeout", f"{within_s:g}", sys.executable, "-I", "-c", "pass"]

    output: list[str] = []
    with exit_on_signal(), tempfile.TemporaryDirectory(prefix="heturun-") as directory:
        status = run_heturun(argv, Path(directory, "log.txt"), printed=output.append)
    if status == 0:
        return Finding("start", "an empty job ran on every worker")
    error = last_line("".join(output))
    return Finding("start", f"an empty job failed: {error}", f"for details, run heturun {shlex.join(hosts)} true")
