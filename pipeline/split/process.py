"""A worker's process under `heturun --split`. Does not import torch, since the program may set its variables first."""

from __future__ import annotations

import argparse
import atexit
import json
import os
import random
import re
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from pipeline.api.mapped_loading import install_hooks
from pipeline.cluster.exit_handler import ERROR_STATUS, control_channel
from pipeline.cluster.gpus import count_gpus
from pipeline.cluster.rank_info import MPI_VARIABLES, RankInfo, identify
from pipeline.core import patches
from pipeline.core.extra_arguments import SPLIT_SEED, USER_ARGS, arguments_in
from pipeline.core.import_hooks import when_imported
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.log import get_logger
from pipeline.errors import PeerLost, UserError
from pipeline.split.interrupts import PROGRAMS_SIGNALS

if TYPE_CHECKING:
    from pipeline.api.following import Follower
    from pipeline.split.link import Link
    from pipeline.split.program import Program

logger = get_logger(__name__)

ANSWER_TIMEOUT_S = 300.0
ARRIVAL_TIMEOUT_S = 6 * 3600.0  # for all stages to reach the model's first call; each may prepare its data first
HIDDEN_JOB = "HETURUN_SPLIT_JOB"
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
_OF_THE_JOB = re.compile(  # by which libraries recognise a distributed job
    r"(LOCAL_|GROUP_|NODE_|ROLE_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|TORCHELASTIC_.*|OMPI_COMM_WORLD_.*|PMIX?_.*"
    r"|MPI_LOCAL.*|SLURM_(PROCID|LOCALID|NODEID|NTASKS.*|NPROCS|STEP_NUM_TASKS)|HETURUN_(CONTROL|PLACEMENT)"
)
_SILENT_TRACKERS = {
    "WANDB_MODE": "disabled",
    "SWANLAB_MODE": "disabled",
    "NEPTUNE_MODE": "debug",
    "COMET_MODE": "DISABLED",
    "CLEARML_OFFLINE_MODE": "1",
}
_FOR_REPLICAS = "for replicas, use --trainer or heturun.fit"


def run_split(name: str, arguments: Sequence[str], run: Callable[[], None], follower: Follower) -> None:
    """Run the program `name` as this worker's stage."""
    try:
        _Worker(name, follower).run(run, shows_help=bool({"-h", "--help"} & set(arguments)))
    except PeerLost as error:
        with suppress(OSError, EOFError, ValueError):
            if (control := control_channel()) is not None:
                control.failed(str(error), secondary=True, status=ERROR_STATUS)
        sys.stderr.write(f"error: {error}\n")
        raise SystemExit(ERROR_STATUS) from None


def partition_in(environment: Mapping[str, str]) -> str | None:
    """Return the value of --partition in HETURUN_ARGS, the only one of heturun's options that applies."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--partition", nargs="?")
    flags, others = parser.parse_known_args(arguments_in(environment, USER_ARGS))
    if others:
        raise UserError(
            f"--split: {USER_ARGS} has {others[0]}, but only --partition applies to one pipeline that the program "
            f"drives; {_FOR_REPLICAS}"
        )
    return None if flags.partition in (None, "balanced") else str(flags.partition)


def own_gpu(me: RankInfo, environment: Mapping[str, str], *, gpus: int) -> str | None:
    """Return the value of CUDA_VISIBLE_DEVICES that leaves a worker its own GPU of these many; None keeps it."""
    if not gpus or me.own_gpu:
        return None
    position = me.local_rank if me.placement is None else me.placement.workers()[me.rank].device.index
    index = position % gpus
    return environment[VISIBLE_GPUS].split(",")[index] if VISIBLE_GPUS in environment else str(index)


class _Worker:
    def __init__(self, name: str, follower: Follower) -> None:
        self._name = name
        self._follower = follower
        for key in MPI_VARIABLES:  # the stages need no MPI world, whose end would wait for all of them
            os.environ.pop(key, None)
        os.environ.update(json.loads(os.environ.get(HIDDEN_JOB, "{}")))
        self._job_variables = {key: value for key, value in os.environ.items() if _OF_THE_JOB.fullmatch(key)}
        self._me = identify(os.environ, hostname=socket.gethostname())
        self._partition = partition_in(os.environ)
        self._program: Program | None = None

    def run(self, run: Callable[[], None], *, shows_help: bool) -> None:
        self._keep_to_own_gpu()
        with self._job_hidden():
            if self._me.size == 1:
                run()
                return
            self._run_as_stage(run, shows_help=shows_help)
            if self._program is not None:
                self._program.finish()
            if not (self._follower.has_trained or self._follower.is_child):
                raise UserError(
                    f"--split: {self._name} has ended without calling a model that a torch.optim optimiser trains; "
                    "run it without heturun"
                )

    def _run_as_stage(self, run: Callable[[], None], *, shows_help: bool) -> None:
        _seed_alike()
        when_imported("torch", self._patch_torch)
        install_hooks()
        _refuse_other_parallelism()
        when_imported("torch.utils.tensorboard.writer", _skip_graphs)
        with ExitStack() as stack:
            if self._me.rank < self._me.size - 1:
                stack.enter_context(_serving())
            try:
                with self._follower.following():
                    run()
            except SystemExit as stop:
                if stop.code not in (None, 0) or shows_help:
                    raise

    @contextmanager
    def _job_hidden(self) -> Iterator[None]:
        """Hide the job's variables in one of ours, for children; an error brings them back, to be reported."""
        for key in self._job_variables:
            del os.environ[key]
        os.environ[HIDDEN_JOB] = json.dumps(self._job_variables)
        try:
            yield
        except BaseException:
            os.environ.update(self._job_variables)
            raise

    def _keep_to_own_gpu(self) -> None:
        gpu = own_gpu(self._me, os.environ, gpus=count_gpus(os.environ))
        if gpu is None:
            return
        os.environ[VISIBLE_GPUS] = gpu
        putenv = os.putenv

        def putenv_but_gpus(key: Any, value: Any) -> None:
            if os.fsdecode(key) != VISIBLE_GPUS or not value:
                putenv(key, value)

        patches.OWN_GPU.set(os, putenv=putenv_but_gpus)

    def _patch_torch(self, torch: Any) -> None:
        from pipeline.api.mapped_loading.moves import defer_moves_for_split
        from pipeline.split.program import Program

        program = self._program = Program(self._connect, _leave, self._partition)
        defer_moves_for_split()
        stack = ExitStack()
        stack.enter_context(program.patched())
        atexit.register(_close, stack, os.getpid())  # after the program's threads and exit handlers, which may save

        def adapt_generation(module: Any) -> None:
            generate = program.without_cache(module.GenerationMixin.generate)
            patches.GENERATION_WITHOUT_CACHE.set(module.GenerationMixin, generate=generate)

        when_imported("transformers.generation.utils", adapt_generation)
        compile_function = torch.compile

        def compile_nothing(*args: Any, **kwargs: Any) -> Any:
            torch.compiler.set_stance("force_eager")
            if args and isinstance(args[0], torch.nn.Module):
                _note_no_compiling()
            return compile_function(*args, **kwargs)

        patches.ONE_DEVICE.set(torch, compile=compile_nothing)

    def _connect(self) -> Link:
        from pipeline.cluster.world import join_world
        from pipeline.split.link import Link
        from pipeline.transport.protocol import WorkerId
        from pipeline.transport.torch_dist import TorchTransport

        self._follower.begin_training()
        me = self._me
        timeout_s = float(os.environ.get("HETURUN_TIMEOUT") or ANSWER_TIMEOUT_S)
        program_variables = dict(os.environ)
        os.environ.update(self._job_variables)
        try:
            arrival_s = max(timeout_s, ARRIVAL_TIMEOUT_S)
            world = join_world(f"{me.size}x1", timeout_s=arrival_s, directory=Path())
            world.open_store(world.control)
            group = world.standalone_group(world.store_of_pipeline("split"), me.rank, me.size)
        finally:
            for key in self._job_variables:
                del os.environ[key]
            os.environ.update(program_variables)
        self._world = world  # which keeps the store alive
        if me.rank < me.size - 1:
            timeout_s = MAX_TIMEOUT_S  # the program may do anything between two calls; its end closes the connection
            with suppress(ValueError):  # in a thread; the program may want to save on a signal, and needs this stage
                for number in PROGRAMS_SIGNALS:
                    signal.signal(number, signal.SIG_IGN)
        hosts = tuple(world.hosts_of_pipeline)
        return Link(TorchTransport(group, who=WorkerId(me.rank, 0, hosts), timeout_s=timeout_s), me.rank, hosts)


def _seed_alike() -> None:
    """Let an unseeded program draw the same on every stage, since all of them write the files of its start."""
    if SPLIT_SEED not in os.environ:
        return
    seed = int(os.environ[SPLIT_SEED])
    random.seed(seed)
    when_imported("numpy.random", lambda module: module.seed(seed))
    when_imported("torch", lambda torch: torch.default_generator.manual_seed(seed))


@cache
def _note_no_compiling() -> None:
    logger.info("--split: torch.compile has no effect, since each stage runs only a part of the forward")


def _skip_graphs(tensorboard: Any) -> None:
    def add_graph(*args: Any, **kwargs: Any) -> None:
        logger.info("--split: TensorBoard's add_graph is skipped, since it would trace the whole model")

    patches.ONE_DEVICE.set(tensorboard.SummaryWriter, add_graph=add_graph)


def _close(stack: ExitStack, process: int) -> None:
    if os.getpid() == process:
        with suppress(PeerLost):
            stack.close()


def _leave(link: Link) -> NoReturn:
    """End without unwinding the program, whose handlers might save the part of the model that this stage has."""
    with suppress(PeerLost):
        link.flush()
    os._exit(0)


@contextmanager
def _serving() -> Iterator[None]:
    """Context in which the program shows nothing, and logs to no tracker."""
    os.environ.update(_SILENT_TRACKERS)
    os.environ["MLFLOW_TRACKING_URI"] = Path(tempfile.gettempdir(), f"heturun-mlflow-{os.getpid()}").as_uri()
    when_imported("torch.utils.tensorboard.writer", _silence_tensorboard)
    when_imported("tensorboardX.writer", _silence_tensorboard)
    sys.stdout.flush()
    sys.stderr.flush()
    originals = {descriptor: os.dup(descriptor) for descriptor in (1, 2)}
    with open(os.devnull, "wb") as nowhere:
        for descriptor in originals:
            os.dup2(nowhere.fileno(), descriptor)
    try:
        yield
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        for descriptor, original in originals.items():
            os.dup2(original, descriptor)


class _NoWriter:
    """Stands for TensorBoard's writer of a file."""

    def __getattr__(self, name: str) -> Callable[..., str]:
        return lambda *args, **kwargs: tempfile.gettempdir()  # as `get_logdir` must


def _silence_tensorboard(module: Any) -> None:
    patches.SILENT_TRACKERS.set(module, FileWriter=lambda *args, **kwargs: _NoWriter())


def _refuse_other_parallelism() -> None:
    def refuse(what: str, *args: Any, **kwargs: Any) -> NoReturn:
        raise import_module("pipeline.split.refusal").refusal(
            f"the program uses {what}, but it must run as one process; turn its distributed training off, or "
            f"{_FOR_REPLICAS}"
        )

    def adapt_distributed(module: Any) -> None:
        patches.ONE_DEVICE.set(module, init_process_group=partial(refuse, "a process group, as DDP needs"))

    def adapt_spawning(module: Any) -> None:
        patches.ONE_DEVICE.set(module, start_processes=partial(refuse, "torch.multiprocessing.spawn"))

    when_imported("torch.distributed", adapt_distributed)
    when_imported("torch.multiprocessing.spawn", adapt_spawning)
