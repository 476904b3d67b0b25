"""The process of a serving stage, until it has its model. Does not import torch.

It waits for the program's first call, and adopts the program's environment. If the model cannot be sent, a child
process repeats the program's start.

A repeated start has its output hidden and its trackers off, and `input()` gets the answers that the program got. The
program's ports are taken by then.
"""

import io
import json
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.cluster.process_tree import PR_SET_PDEATHSIG, prctl
from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.errors import UserError
from pipeline.split.gpu_choice import SCRIPTS_GPUS, VISIBLE_GPUS
from pipeline.split.muting import TENSORBOARD_WRITERS

FIRST_VARIABLES = "HETURUN_SPLIT_FIRST_VARIABLES"  # checksums of the program's initial environment variables
REPEAT = "HETURUN_SPLIT_REPEAT"  # a `Repeat`
TO_REPEAT = "HETURUN_SPLIT_TO_REPEAT"  # the arguments of `repeat_start`, for a stage that has replaced its process
LAST_OUTPUT_S = 1.0  # time to wait for a repeated start's last output; a leftover process may hold the pipe
_SILENT_TRACKERS = {
    "WANDB_MODE": "disabled",
    "SWANLAB_MODE": "disabled",
    "NEPTUNE_MODE": "debug",
    "COMET_MODE": "DISABLED",
    "CLEARML_OFFLINE_MODE": "1",
}


# --- the program's surroundings


def note_first_variables() -> None:
    os.environ.setdefault(FIRST_VARIABLES, json.dumps(_checksums_of_variables()))


def _checksums_of_variables() -> dict[str, int]:
    return {name: zlib.crc32(os.fsencode(value)) for name, value in os.environ.items()}


def programs_surroundings() -> dict[str, Any]:
    """Return the variables that the program has changed, its directory, arguments, import path and log level."""
    before = json.loads(os.environ.get(FIRST_VARIABLES) or "null") or _checksums_of_variables()
    now = _checksums_of_variables()
    changed = {name: os.environ.get(name) for name in before | now if before.get(name) != now.get(name)}
    changed.pop(VISIBLE_GPUS, None)
    return {
        "variables": changed,
        "directory": os.getcwd(),
        "arguments": list(map(str, sys.argv)),
        "path": list(map(str, sys.path)),
        "log_level": logging.getLogger().level,
    }


def take_on(surroundings: Mapping[str, Any]) -> None:
    for name, value in surroundings["variables"].items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[VISIBLE_GPUS if name == SCRIPTS_GPUS else name] = value
    with suppress(OSError):  # the directory may exist only on the program's host
        os.chdir(surroundings["directory"])
    sys.argv = surroundings["arguments"]
    sys.path[:] = dict.fromkeys([*surroundings["path"], *sys.path])
    if surroundings["log_level"] != logging.WARNING:
        logging.basicConfig(level=surroundings["log_level"])


# --- a repeated start


class Repeat(NamedTuple):
    """One attempt to repeat the start: its private directory, what the user has typed, and which files it hides."""

    root: str
    typed_answers: list[str]
    hidden_since: float

    @staticmethod
    def of_this_process() -> Repeat | None:
        return Repeat(*json.loads(os.environ[REPEAT])) if REPEAT in os.environ else None

    @property
    def marker(self) -> Path:
        """The file that exists once the start has reached the model's call."""
        return Path(self.root, "arrived")

    def show_output(self) -> None:
        """Write to the stage's own output from now on."""
        for descriptor in (1, 2):
            pipe = os.open(self._pipe_to(descriptor), os.O_WRONLY)
            os.dup2(pipe, descriptor)
            os.close(pipe)

    @contextmanager
    def output_passed_on(self) -> Iterator[None]:
        """Context in which the stage's own process writes what the repeated start shows.

        The pipes have names, since a child that trains would inherit no descriptor, and Landlock bars /proc/PID/fd.
        """
        with ExitStack() as stack:
            for descriptor in (1, 2):
                path = self._pipe_to(descriptor)
                os.mkfifo(path)
                reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                writer = os.open(path, os.O_WRONLY)  # without a writer, the reader would see EOF at once
                os.set_blocking(reader, True)
                copier = threading.Thread(target=_copy_output, args=(reader, descriptor), daemon=True)
                copier.start()
                stack.callback(copier.join, LAST_OUTPUT_S)
                stack.callback(os.close, writer)
            yield

    def _pipe_to(self, descriptor: int) -> Path:
        return Path(self.root, f"to-{descriptor}")


def _copy_output(reader: int, descriptor: int) -> None:
    with open(reader, "rb", buffering=0) as pipe:
        while data := pipe.read(io.DEFAULT_BUFFER_SIZE):
            with suppress(OSError):  # nobody reads the stage's output any more, which must not block the writer
                while data:
                    data = data[os.write(descriptor, data) :]


def repeat_start(stage: int, typed_answers: list[str], started_at: float) -> int:
    """Run this worker's command in a child, which then serves; return its exit status.

    The child first sees the files that the program has made. If it refuses to start then, a second attempt hides them.
    """
    for hidden_since in (inf, started_at):
        with tempfile.TemporaryDirectory(prefix="heturun.stage.", ignore_cleanup_errors=True) as root:
            repeat = Repeat(root, typed_answers, hidden_since)
            log = Path(root, "output")
            with log.open("wb") as output, repeat.output_passed_on():
                status = subprocess.call(
                    [sys.executable, *sys.orig_argv[1:]],
                    env={**os.environ, REPEAT: json.dumps(repeat), "TMPDIR": root},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
                )
            if repeat.marker.exists():
                return status if status >= 0 else 128 - status
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
    raise UserError(
        f"--split: stage {stage} re-ran the program's start-up code, but the program exited before calling the model "
        f"({last_line or f'status {status}':.300}); make sure that its data is already prepared on every host"
    )


# --- silence


def silence_trackers() -> None:
    os.environ.update(_SILENT_TRACKERS)
    os.environ["MLFLOW_TRACKING_URI"] = Path(tempfile.gettempdir(), f"heturun-mlflow-{os.getpid()}").as_uri()
    for name in TENSORBOARD_WRITERS:
        when_imported(name, _silence_tensorboard)


def discard_output() -> None:
    with open(os.devnull, "wb") as nowhere:
        for descriptor in (1, 2):
            os.dup2(nowhere.fileno(), descriptor)


@contextmanager
def without_output() -> Iterator[Callable[[], None]]:
    """Discard this process's output until the body ends, or calls the function that is yielded."""
    sys.stdout.flush()
    sys.stderr.flush()
    originals = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}

    def show_output() -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        for descriptor, original in originals.items():
            os.dup2(original, descriptor)

    discard_output()
    try:
        yield show_output
    finally:
        show_output()


class _NoWriter:
    """Stands for TensorBoard's writer of a file."""

    def __getattr__(self, name: str) -> Callable[..., str]:
        return lambda *args, **kwargs: tempfile.gettempdir()  # `get_logdir` must return a directory


def _silence_tensorboard(module: Any) -> None:
    patches.SILENT_TRACKERS.set(module, FileWriter=lambda *args, **kwargs: _NoWriter())
