"""Follow a command that trains in a process of its own, as `swift sft` and `llamafactory-cli train` do.

    the program starts                       this rank starts
    python3 sft.py                           python3 -m ENTRY --followed 1:MARKER sft.py
    torchrun --nproc-per-node 2 sft.py       the same: heturun has started the workers already

Nobody knows in advance whether a child will train, so every child in this interpreter runs through the entry module. A
child that begins to train creates the directory MARKER, whose parents are the markers of its ancestors. The ancestors
then forward signals to that child, and exit with its status. Does not import torch.
"""

import atexit
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import wraps
from itertools import count
from pathlib import Path
from threading import current_thread, main_thread
from types import FrameType
from typing import Any, NamedTuple

from pipeline.cluster.exit_handler import report_failures
from pipeline.cluster.signals import PREEMPTION_SIGNALS
from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger
from pipeline.core.python_command import launcher_in, own_launcher
from pipeline.core.signatures import signature_of
from pipeline.errors import UserError
from pipeline.unchanged.child_command import ChildCommand, child_command, split_shell_line

logger = get_logger(__name__)

FOLLOWED = "--followed"
_MARKERS = "heturun.followed."  # prefix of the temporary directory that holds the markers


class _Child(NamedTuple):
    process: subprocess.Popen[Any]
    marker: Path


class Follower:
    """Runs the programs that this process starts through an entry module, until this process or a child trains.

    An entry module parses its arguments with `from_words`, runs its program inside `reporting` and `following`, and
    calls `begin_training` when that program first trains.

    Attributes:
        depth: the number of this process's ancestors within its rank.
    """

    def __init__(self, entry: str, depth: int = 0, marker: Path | None = None) -> None:
        self.depth = depth
        self._entry = entry
        self._marker = marker
        self._directory = marker  # directory that holds the children's markers
        self._pid = os.getpid()
        self._has_begun = False
        self._children: list[_Child] = []
        self._ordinals = count()

    @classmethod
    def from_words(cls, entry: str, words: Sequence[str]) -> tuple[Follower, Sequence[str]]:
        """Parse the arguments of the entry module `entry`; return this process's follower and the program's argv."""
        if len(words) < 2 or words[0] != FOLLOWED:
            return cls(entry), words
        depth, _, marker = words[1].partition(":")
        return cls(entry, int(depth), Path(marker) if marker else None), words[2:]

    @property
    def is_child(self) -> bool:
        """Whether a parent waits for this process, which then need not train."""
        return self._marker is not None

    @property
    def lineage(self) -> str:
        """This process's name within its rank: "2/0" is the first child of the program's third child."""
        return str(self._marker or "").rpartition(_MARKERS)[2].partition("/")[2]

    @property
    def has_children(self) -> bool:
        return bool(self._children)

    @property
    def has_trained(self) -> bool:
        """Whether this process or one of its children has begun to train."""
        return self._has_begun or any(child.marker.exists() for child in self._children)

    def begin_training(self) -> None:
        """Follow no further commands, and tell the ancestors.

        Raises:
            UserError: a child has trained already; each rank can take part in the rendezvous with one process only.
        """
        if self._has_begun:
            return
        if self.has_trained:
            raise UserError("the program and its subprocess cannot both train in one job; run each as a separate job")
        self._has_begun = True
        self._mark()
        self._replace_handlers(self._pass_on, signal.SIG_DFL)

    def _mark(self) -> None:
        if self._marker is not None:
            with suppress(OSError):  # the parent has ended without waiting
                self._marker.mkdir(parents=True, exist_ok=True)

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Like `report_failures`, but leave the error of a child that has not trained for its parent to handle."""
        try:
            yield
        except BaseException as error:
            if self.is_child and not self._has_begun and not isinstance(error, UserError):
                raise
            if isinstance(error, UserError):
                self._mark()
            with report_failures():
                raise

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow commands from now on, and end the body with the status of a child that has failed in training."""
        self._patch_subprocess()
        self._patch_os()
        when_imported("torch.distributed.launcher.api", self._patch_torchrun)
        try:
            yield
        except SystemExit, subprocess.CalledProcessError:
            self._exit_if_child_failed()
            raise
        self._exit_if_child_failed()

    def _exit_if_child_failed(self) -> None:
        for child in self._children:
            status = child.process.wait() if child.marker.exists() else 0
            if status:  # the child has reported the cause
                raise SystemExit(status if status > 0 else 128 - status)

    # --- the ways to start a program

    def _patch_subprocess(self) -> None:
        start_stock = patches.FOLLOWED_COMMANDS.original(subprocess.Popen, "__init__")
        signature = signature_of(start_stock)

        @wraps(start_stock)
        def start(process: subprocess.Popen[Any], *more: Any, **named: Any) -> None:
            call = signature.bind(process, *more, **named)
            command = call.arguments["args"]
            words, rest_of_line = _words(command, in_shell=bool(call.arguments.get("shell")))
            child = self._to_follow(words, call.arguments.get("env"), call.arguments.get("cwd"))
            if child is None or (call.arguments.get("executable") and rest_of_line is None):
                return start_stock(process, *more, **named)  # type: ignore[no-any-return]
            marker = self._new_marker()
            followed = self._behind_entry(child, marker)
            call.arguments["args"] = followed if rest_of_line is None else _shell_line(followed, rest_of_line)
            start_stock(*call.args, **call.kwargs)
            process.args = command
            self._children.append(_Child(process, marker))
            self._replace_handlers(signal.SIG_DFL, self._pass_on)

        patches.FOLLOWED_COMMANDS.set(subprocess.Popen, __init__=start)

    def _patch_os(self) -> None:
        stock_system = patches.FOLLOWED_COMMANDS.original(os, "system")
        stock_execv = patches.FOLLOWED_COMMANDS.original(os, "execv")
        stock_execve = patches.FOLLOWED_COMMANDS.original(os, "execve")

        def system(command: Any) -> Any:
            words, _ = _words(command, in_shell=True)
            if self.has_trained or child_command(words, os.environ, Path()) is None:
                self._to_follow(words, None, None)  # raises for a launcher that cannot be followed
                return stock_system(command)
            status = subprocess.call(command, shell=True)
            return status << 8 if status >= 0 else -status  # the status encoding of `os.wait`

        def replacement(path: Any, argv: Any, env: Any) -> tuple[Any, Any]:
            if isinstance(path, int) or os.getpid() != self._pid:
                return path, argv
            words, _ = _words([path, *argv[1:]], in_shell=False)
            child = self._to_follow(words, env, None)
            if child is None:
                return path, argv
            followed = self._behind_entry(child, self._marker)
            return shutil.which(followed[0]), followed

        patches.FOLLOWED_COMMANDS.set(
            os,
            system=system,
            execv=lambda path, argv: stock_execv(*replacement(path, argv, None)),
            execve=lambda path, argv, env: stock_execve(*replacement(path, argv, env), env),
        )

    def _patch_torchrun(self, module: Any) -> None:
        """Follow a program that calls the code of torchrun or `accelerate launch` in its own process."""
        launch_stock = patches.FOLLOWED_COMMANDS.original(module, "launch_agent")

        @wraps(launch_stock)
        def launch_agent(config: Any, entrypoint: Any, args: Any, *more: Any, **named: Any) -> Any:
            if self.has_trained:
                return launch_stock(config, entrypoint, args, *more, **named)
            command = [entrypoint, *map(str, args)]
            if not isinstance(entrypoint, str) or child_command(command, os.environ, Path()) is None:
                raise own_launcher("torchrun")
            subprocess.run(command, check=True)
            return {}

        patches.FOLLOWED_COMMANDS.set(module, launch_agent=launch_agent)

    # --- a child

    def _to_follow(self, words: list[str], env: Mapping[Any, Any] | None, cwd: Any) -> ChildCommand | None:
        """Return the program of a command, or None to leave it alone.

        Raises:
            UserError: the command is a launcher that cannot be followed.
        """
        if self._has_begun or "--version" in words:
            return None
        environment: Mapping[str, str] = os.environ
        if env is not None:
            environment = {os.fsdecode(name): os.fsdecode(value) for name, value in env.items()}
        child = None
        if environment.get("RANK") == os.environ.get("RANK"):  # else the child could not reach the other ranks
            child = child_command(words, environment, Path(os.fsdecode(cwd or ".")))
        if self.has_trained:
            if child is not None:
                _tell(f"{shlex.join(words):.80} starts after training, so it runs unchanged, once per rank")
            return None
        launcher = launcher_in(words)
        if child is None and launcher is not None:
            raise own_launcher(launcher)
        if child is not None and child.launcher is not None:
            without = f", without {' and '.join(child.dropped)}" if child.dropped else ""
            _tell(f"heturun replaces {child.launcher}{without}")
        return child

    def _behind_entry(self, child: ChildCommand, marker: Path | None) -> list[str]:
        return [*child.python, "-m", self._entry, FOLLOWED, f"{self.depth + 1}:{marker or ''}", *child.program]

    def _new_marker(self) -> Path:
        if self._directory is None:
            self._directory = Path(tempfile.mkdtemp(prefix=_MARKERS))
            atexit.register(shutil.rmtree, self._directory, ignore_errors=True)
        ordinal = next(self._ordinals)  # threads and forks may start children at the same time
        return self._directory / (str(ordinal) if os.getpid() == self._pid else f"{os.getpid()}.{ordinal}")

    def _replace_handlers(self, old: Any, new: Any) -> None:
        if current_thread() is main_thread():  # only the main thread may set handlers
            for number in PREEMPTION_SIGNALS:
                if signal.getsignal(number) == old:
                    signal.signal(number, new)

    def _pass_on(self, number: int, _: FrameType | None) -> None:
        """Forward a signal to training children and stay alive while they save: this process's exit ends the rank."""
        training = [child.process for child in self._children if child.marker.exists()]
        running = [process for process in training if process.returncode is None and os.getpid() == self._pid]
        for process in running:
            process.send_signal(number)
        if not running:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


def _words(command: Any, *, in_shell: bool) -> tuple[list[str], str | None]:
    """Return the words of a command as `subprocess` takes it, and under a shell the rest of its line."""
    if isinstance(command, str | bytes | os.PathLike):
        return split_shell_line(os.fsdecode(command)) if in_shell else ([os.fsdecode(command)], None)
    if isinstance(command, list | tuple) and not in_shell:
        return [os.fsdecode(word) for word in command], None
    return [], None  # reading an iterator would empty it


def _shell_line(words: Sequence[str], rest: str) -> str:
    is_alone = not set(rest) & set(";&|\n")  # `exec` may then replace the shell, which would intercept signals
    return f"{'exec ' if is_alone else ''}{shlex.join(words)}{rest}"


def _tell(line: str) -> None:
    if os.environ.get("RANK", "0") == "0":
        logger.info(line)
