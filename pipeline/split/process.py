"""A worker's process under `heturun --split`.

The last stage runs the user's program, which must not notice that it is part of a distributed job. Every other stage
serves it. A serving stage either receives the model from the program, or builds the model by running the start of the
program again in a child process.

Does not import torch, since the program may set torch's environment variables first.
"""

from __future__ import annotations

import argparse
import atexit
import builtins
import io
import json
import os
import random
import re
import signal
import socket
import sys
import time
import traceback
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from pipeline.cluster.exit_handler import ERROR_STATUS, control_channel
from pipeline.cluster.launcher_client import SPLIT_PROGRAM
from pipeline.cluster.rank_info import MPI_VARIABLES, identify
from pipeline.cluster.secure import channel
from pipeline.core import patches
from pipeline.core.extra_arguments import SPLIT_SEED, USER_ARGS, arguments_in
from pipeline.core.import_hooks import when_imported
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.log import get_logger, ignore_root_logger
from pipeline.errors import PeerLost, UserError
from pipeline.split import serving_process
from pipeline.split.gpu_choice import keep_to_own_gpu
from pipeline.split.interrupts import PROGRAMS_SIGNALS
from pipeline.split.lines import Line, accept_stages, dial_program
from pipeline.split.private_files import forbid_other_writes, writing_privately
from pipeline.split.serving_process import TO_REPEAT, Repeat
from pipeline.unchanged.mapped_loading import install_hooks

if TYPE_CHECKING:
    from pipeline.split.link import Link
    from pipeline.split.program import Program
    from pipeline.unchanged.following import Follower

logger = get_logger(__name__)

ANSWER_TIMEOUT_S = 300.0
HIDDEN_JOB = "HETURUN_SPLIT_JOB"  # variable that stores the job's variables while they are hidden from the program
_OF_THE_JOB = re.compile(  # the variables by which libraries recognise a distributed job
    r"(LOCAL_|GROUP_|NODE_|ROLE_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|TORCHELASTIC_.*|OMPI_COMM_WORLD_.*|PMIX?_.*"
    r"|MPI_LOCAL.*|SLURM_(PROCID|LOCALID|NODEID|NTASKS.*|NPROCS|STEP_NUM_TASKS)|HETURUN_(CONTROL|PLACEMENT)"
)
_FOR_REPLICAS = "to train replicas, use --trainer or heturun.fit"


def run_split(name: str, arguments: Sequence[str], run: Callable[[], None], follower: Follower) -> None:
    """Run the program `name` as this worker's stage."""
    ignore_root_logger()
    try:
        _Worker(name, follower).run(run, shows_help=bool({"-h", "--help"} & set(arguments)))
    except PeerLost as error:
        with suppress(OSError, EOFError, ValueError):
            if (control := control_channel()) is not None:
                control.failed(str(error), secondary=True, status=ERROR_STATUS)
        sys.stderr.write(f"error: {error}\n")
        raise SystemExit(ERROR_STATUS) from None


def partition_in(environment: Mapping[str, str]) -> str | None:
    """Return the value of --partition in HETURUN_ARGS. Any other option there is refused, since none applies."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--partition", nargs="?")
    flags, others = parser.parse_known_args(arguments_in(environment, USER_ARGS))
    if others:
        raise UserError(
            f"--split: {USER_ARGS} has {others[0]}, but --split runs a single pipeline and accepts only --partition; "
            f"{_FOR_REPLICAS}"
        )
    return None if flags.partition in (None, "balanced") else str(flags.partition)


class _Worker:
    """Runs one stage in this process, and implements `Peers` for it."""

    def __init__(self, name: str, follower: Follower) -> None:
        self._name = name
        self._follower = follower
        for key in MPI_VARIABLES:  # the stages do not use MPI, and finalising it would wait for all of them
            os.environ.pop(key, None)
        os.environ.update(json.loads(os.environ.get(HIDDEN_JOB, "{}")))
        self._job_variables = {key: value for key, value in os.environ.items() if _OF_THE_JOB.fullmatch(key)}
        self._me = identify(os.environ, hostname=socket.gethostname())
        self._partition = partition_in(os.environ)
        self._program: Program | None = None
        self._repeat = Repeat.of_this_process()
        # ends the hiding of a serving stage's output during its start
        self._show_output: Callable[[], None] = lambda: None
        self._typed_answers: list[str] = []
        self._timeout_s = float(os.environ.get("HETURUN_TIMEOUT") or ANSWER_TIMEOUT_S)
        self._key = bytes.fromhex(os.environ.get("HETURUN_KEY", "")) if "HETURUN_CONTROL" in os.environ else b""
        self.is_program = self._me.rank == self._me.size - 1
        self.host = self._me.host

    def run(self, run: Callable[[], None], *, shows_help: bool) -> None:
        """Play this process's role: run the program, repeat its start, or wait for its model."""
        if self.is_program:
            self._run_program(run, shows_help=shows_help)
            return
        if self._repeat is not None:
            self._run_start_again(run, self._repeat)
            return
        _ignore_signals()
        if TO_REPEAT in os.environ:
            raise SystemExit(serving_process.repeat_start(self._me.rank, *json.loads(os.environ.pop(TO_REPEAT))))
        elif self._key:
            self._wait_for_model()
        elif not shows_help:
            raise SystemExit(serving_process.repeat_start(self._me.rank, [], _start_time()))

    def _run_program(self, run: Callable[[], None], *, shows_help: bool) -> None:
        keep_to_own_gpu(self._me)
        patches.PROMPTS.set(builtins, input=partial(self._input, builtins.input))
        with self._job_hidden():
            if self._me.size == 1:
                run()
                return
            serving_process.note_first_variables()
            try:
                self._run_patched(run, shows_help=shows_help)
            except BaseException as error:
                if self._program is not None:
                    self._program.explain(error)
                raise
            if self._program is not None:
                self._program.finish()
                if self._program.has_run_whole:
                    return
            if not (self._follower.has_trained or self._follower.is_child):
                raise UserError(
                    f"--split: {self._name} exited without calling a model that a torch.optim optimiser trains; "
                    "run it without heturun"
                )

    def _wait_for_model(self) -> None:
        """Wait for the program's model and serve it, however long the program takes to start.

        If this stage must repeat the program's start after all, the process replaces itself with a fresh one.
        """
        started_at = _start_time()
        environment = dict(os.environ)
        directory = os.getcwd()
        control = control_channel()
        assert control is not None
        address = control.lookup(SPLIT_PROGRAM, timeout_s=MAX_TIMEOUT_S)
        if not address:
            return
        try:
            line = dial_program(address, self._key, self._me.rank, self.host, timeout_s=self._timeout_s)
        except OSError as error:
            raise PeerLost(f"--split: stage {self._me.rank} cannot reach the script at {address}: {error}") from error
        keep_to_own_gpu(self._me)
        with (
            suppress(PeerLost),  # the program's stage reports the error
            self._job_hidden(),
            serving_process.without_output() as self._show_output,
        ):
            serving_process.take_on(line.receive()[0])
            serving_process.silence_trackers()
            when_imported("torch", _compile_nothing)
            typed_answers = import_module("pipeline.split.program").receive_and_serve(line, self, _leave)
            environment[TO_REPEAT] = json.dumps([typed_answers, started_at])
        if TO_REPEAT in environment:  # this process has some of the program's patches, and may hold GPU memory
            os.chdir(directory)
            os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)

    def _run_start_again(self, run: Callable[[], None], repeat: Repeat) -> None:
        """Run the program on a serving stage to build the model, with its recorded input and in a private directory."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # multiprocessing pools end their workers with SIGTERM
        keep_to_own_gpu(self._me)
        serving_process.silence_trackers()
        sys.stdin = io.StringIO("".join(f"{answer}\n" for answer in repeat.typed_answers))
        forbid_other_writes(repeat.root)
        with self._job_hidden(), writing_privately(repeat.root, hidden_since=repeat.hidden_since):
            try:
                self._run_patched(run, shows_help=False)
            except Exception:  # the parent process reports the error, unless its next attempt succeeds
                traceback.print_exc()
                raise SystemExit(ERROR_STATUS) from None

    def _run_patched(self, run: Callable[[], None], *, shows_help: bool) -> None:
        _seed_alike(self._follower.lineage)
        when_imported("torch", self._patch_torch)
        install_hooks()
        _refuse_other_parallelism()
        when_imported("torch.utils.tensorboard.writer", _skip_graphs)
        try:
            with self._follower.following():
                run()
        except SystemExit as stop:
            if stop.code not in (None, 0) or shows_help:
                raise

    def _input(self, stock: Callable[[], str], prompt: object = "") -> str:
        """Replace `input`, and record the answers before training for the stages that repeat the program's start."""
        sys.stdout.write(f"{prompt}\n")  # the launcher shows only whole lines
        sys.stdout.flush()
        answer = stock()
        if not self._follower.has_trained:
            self._typed_answers.append(answer)
        return answer

    def typed_answers(self) -> list[str]:
        return self._typed_answers

    @contextmanager
    def _job_hidden(self) -> Iterator[None]:
        """Hide the job's environment variables from the program.

        They are stored in `HIDDEN_JOB`, where child processes find them. An exception restores them, so that it can be
        reported to the launcher.
        """
        for key in self._job_variables:
            del os.environ[key]
        os.environ[HIDDEN_JOB] = json.dumps(self._job_variables)
        try:
            yield
        except BaseException:
            os.environ.update(self._job_variables)
            raise

    def _patch_torch(self, torch: Any) -> None:
        from pipeline.split.program import Program
        from pipeline.unchanged.mapped_loading.moves import defer_moves_for_split

        program = self._program = Program(self, _leave, self._partition)
        defer_moves_for_split()
        stack = ExitStack()
        stack.enter_context(program.patched())
        # runs after the program's threads and exit handlers, which may save
        atexit.register(_close, stack, os.getpid())

        def adapt_generation(module: Any) -> None:
            generate = program.without_cache(module.GenerationMixin.generate)
            patches.GENERATION_WITHOUT_CACHE.set(module.GenerationMixin, generate=generate)

        when_imported("transformers.generation.utils", adapt_generation)
        _compile_nothing(torch)

    @contextmanager
    def _job_visible(self) -> Iterator[None]:
        """Restore the job's environment variables while heturun's own code needs them."""
        programs_values = {key: os.environ[key] for key in self._job_variables if key in os.environ}
        os.environ.update(self._job_variables)
        try:
            yield
        finally:
            for key in self._job_variables:
                del os.environ[key]
            os.environ.update(programs_values)

    def open_lines(self) -> list[Line]:
        self._follower.begin_training()
        if not self._key:
            return []
        host = os.environ["HETURUN_ADDRESS"]
        listener = channel.listen(local_only=host == "127.0.0.1")
        with self._job_visible():
            control = control_channel()
        assert control is not None
        control.publish(SPLIT_PROGRAM, channel.join_address(host, listener.getsockname()[1]))
        lines = accept_stages(listener, self._key, self._me.size - 1, timeout_s=self._timeout_s)
        for line in lines:
            line.send(serving_process.programs_surroundings())
        return lines

    def connect(self) -> Link:
        from pipeline.cluster.world import join_world
        from pipeline.split.link import Link
        from pipeline.transport.protocol import WorkerId
        from pipeline.transport.torch_dist import TorchTransport

        self._follower.begin_training()
        me = self._me
        timeout_s = self._timeout_s
        if self._repeat is not None:
            self._repeat.marker.touch()
            self._show_output = self._repeat.show_output
            serving_process.discard_output()
        with self._job_visible():  # a repeated start may take any time; the launcher notices its end
            world = join_world(f"{me.size}x1", timeout_s=MAX_TIMEOUT_S, directory=Path())
            world.open_store(world.control)
            group = world.standalone_group(world.store_of_pipeline("split"), me.rank, me.size)
        self._world = world  # this reference keeps the store alive
        if not self.is_program:
            timeout_s = MAX_TIMEOUT_S  # the program may do anything between two calls; its end closes the connection
            _ignore_signals()
            self._show_output()
        hosts = tuple(world.hosts_of_pipeline)
        return Link(TorchTransport(group, who=WorkerId(me.rank, 0, hosts), timeout_s=timeout_s), me.rank, hosts)


def _start_time() -> float:
    """Return the time at which this process started, which is about when the program's process did."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age_s


def _ignore_signals() -> None:
    """Keep a serving stage alive through signals, since the program's signal handler may want to save the model."""
    with suppress(ValueError):  # only the main thread can set a handler
        for number in PROGRAMS_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


def _compile_nothing(torch: Any) -> None:
    """Make `torch.compile` run eagerly, since each stage runs only a part of the forward pass."""
    compile_function = torch.compile

    def compile_eagerly(*args: Any, **kwargs: Any) -> Any:
        torch.compiler.set_stance("force_eager")
        if args and isinstance(args[0], torch.nn.Module):
            _note_no_compiling()
        return compile_function(*args, **kwargs)

    patches.ONE_DEVICE.set(torch, compile=compile_eagerly)


def _seed_alike(lineage: str) -> None:
    """Seed the generators equally on all stages, so that a repeated start of an unseeded program draws the same values.

    Args:
        lineage: as `Follower.lineage`. It gives each child process of the program another seed.
    """
    if SPLIT_SEED not in os.environ:
        return
    seed = zlib.crc32(lineage.encode(), int(os.environ[SPLIT_SEED]))
    process = os.getpid()

    def seed_unless_forked(set_seed: Callable[[int], object]) -> None:
        if os.getpid() == process:  # a forked process that imports the library itself keeps its own random seed
            set_seed(seed)

    random.seed(seed)
    when_imported("numpy.random", lambda module: seed_unless_forked(module.seed))
    when_imported("torch", lambda torch: seed_unless_forked(torch.default_generator.manual_seed))


@cache
def _note_no_compiling() -> None:
    logger.info("--split: torch.compile has no effect, since each stage runs only a part of the forward pass")


def _skip_graphs(tensorboard: Any) -> None:
    def add_graph(*args: Any, **kwargs: Any) -> None:
        logger.info("--split: TensorBoard's add_graph is skipped, since it would trace the whole model")

    patches.ONE_DEVICE.set(tensorboard.SummaryWriter, add_graph=add_graph)


def _close(stack: ExitStack, process: int) -> None:
    if os.getpid() == process:
        with suppress(PeerLost):
            stack.close()


def _leave(link: Link) -> NoReturn:
    """Exit without unwinding the program, whose handlers might save this stage's incomplete copy of the model."""
    with suppress(PeerLost):
        link.flush()
    os._exit(0)


def _refuse_other_parallelism() -> None:
    """Make process groups, DDP and `torch.multiprocessing.spawn` raise an error that names the alternative."""
    for_ddp = "use --ddp instead of --split"

    def refuse(what: str, alternative: str, *args: Any, **kwargs: Any) -> NoReturn:
        raise import_module("pipeline.split.refusal").refusal(
            f"the program uses {what}, but it must run as one process; turn its distributed training off, or "
            f"{alternative}"
        )

    def adapt_distributed(module: Any) -> None:
        patches.ONE_DEVICE.set(module, init_process_group=partial(refuse, "a torch.distributed process group", for_ddp))

    def adapt_ddp(module: Any) -> None:
        patches.ONE_DEVICE.set(module.DistributedDataParallel, __init__=partial(refuse, "DDP", for_ddp))

    def adapt_spawning(module: Any) -> None:
        patches.ONE_DEVICE.set(module, start_processes=partial(refuse, "torch.multiprocessing.spawn", _FOR_REPLICAS))

    when_imported("torch.distributed", adapt_distributed)
    when_imported("torch.nn.parallel.distributed", adapt_ddp)
    when_imported("torch.multiprocessing.spawn", adapt_spawning)
