"""Join the job from a user's script, and check its options against what the launcher has started."""

import ast
import linecache
import os
import socket
import sys
import traceback
from collections.abc import Mapping
from contextlib import redirect_stderr
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from pipeline.cluster.exit_handler import report_failures
from pipeline.cluster.rank_info import RankInfo, identify
from pipeline.cluster.world import World, join_world
from pipeline.core import patches
from pipeline.core.attempt import current_attempt
from pipeline.core.extra_arguments import USER_ARGS, started_for
from pipeline.core.log import get_logger
from pipeline.core.named_directory import name_checkpoint
from pipeline.core.options.flags import option
from pipeline.errors import UserError
from pipeline.frontend.options import Options
from pipeline.frontend.script_group import join_script_group
from pipeline.placement import DEFAULT_FILE, load_placement
from pipeline.settings import Settings
from pipeline.sync.registry import ALLREDUCE, SYNC_FIELDS, chosen
from pipeline.train.run import deadline, use_threads
from pipeline.unchanged.accelerate_state import has_own_group, has_prepared_loader, may_have_prepared_loader, take_over

logger = get_logger(__name__)

_WHERE = f"on heturun's command line, after the script, or in {USER_ARGS}"
_worlds: list[World] = []  # one world per run of this process, under a launcher


def report_uncaught_errors() -> None:
    """Under a launcher, make an exception that the script does not catch end the job as `report_failures` does."""
    if _identity().launcher != "nobody" and sys.excepthook is sys.__excepthook__:
        patches.UNCAUGHT_ERRORS.note()
        sys.excepthook = _report


def _report(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if not isinstance(error, Exception):
        sys.__excepthook__(kind, error, trace)
        return
    # torch.distributed wraps this hook, and discards the hook's output if the hook raises SystemExit.
    with redirect_stderr(sys.__stderr__), report_failures():
        raise error


def join_job(options: Options, *, amp_source: str = "keyword", wrapper: DistributedDataParallel | None = None) -> World:
    """Return this process's `World`, which has not selected its device yet. Only under mpirun are peers contacted.

    Without a layout, every process is a pipeline of one stage.

    Args:
        amp_source: the value for `World.amp_source`, unless --amp overrides the script.
        wrapper: the DDP wrapper in which the script has passed its model, if any.

    Raises:
        UserError: the options disagree with the processes that were started.
    """
    report_uncaught_errors()
    if amp_source != "trainer":  # a Trainer may be built outside the guard
        check_main_guard()
    identity = _identity()
    settings = options.settings
    directory = _script_directory()
    attempt = current_attempt(os.environ)
    if attempt is None or not attempt.is_relaunch:  # else the launcher's layout replaces the script's
        _check_placement(options, identity, directory)
    if identity.launcher == "heturun":
        _check_started_for(options, started_for(os.environ))
    has_default_file = identity.size > 1 and (directory / DEFAULT_FILE).is_file()
    if settings.placement:
        spec = settings.placement
    elif has_default_file:
        spec = None  # `join_world` reads the file
    else:
        spec = f"1x{identity.size}"
    world = join_world(spec, timeout_s=deadline(settings), directory=directory)
    if amp_source != "trainer":  # a Trainer names its directory once it knows whether it resumes
        name_checkpoint(settings, world, evaluates=settings.evaluate)
    if world.rank == 0:
        for note in options.notes:
            logger.info(note)
    world.amp_source = "flag" if "amp" in options.flags else amp_source
    world.counts_runs = identity.launcher != "nobody"
    if world.counts_runs:
        world.earlier_runs = len(_worlds)
        _worlds.append(world)
    check_may_run_again(settings, world)
    if amp_source != "trainer" and _has_script_group(world, wrapper):
        join_script_group(world, wrapper)
    elif identity.launcher != "nobody" and (not world.earlier_runs or has_own_group()):
        world.ended_group = take_over(keeps_group=_has_group_of_a_job())
    if world.size > 1:
        use_threads(world)
        if world.launcher == "mpirun" and not settings.dry_run:  # the start-up progress can only be kept in the store
            world.open_store(None)
    return world


def check_main_guard() -> None:
    """Raise `UserError` in a process that multiprocessing has started, while it imports the script."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals.get("__name__") == "__mp_main__" and frame.f_code.co_name == "<module>":
            raise _unguarded(frame)


def check_has_guard() -> None:
    """Raise `UserError` if a new process, which imports the script, would certainly reach this call again."""
    main = sys.modules["__main__"]
    is_package = getattr(main.__spec__, "name", "").endswith("__main__")  # multiprocessing imports no such module
    calls = [frame for frame, _ in traceback.walk_stack(None) if frame.f_globals is vars(main)]
    source = "".join(linecache.getlines(calls[-1].f_code.co_filename)) if calls else ""
    if is_package or not hasattr(main, "__file__") or not source or "__name__ " in source or "__name__=" in source:
        return
    lines = {frame.f_lineno for frame in calls}
    branches = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.If)]
    if not any(line in range(node.lineno, (node.end_lineno or 0) + 1) for node in branches for line in lines):
        raise _unguarded(calls[-1])


def _unguarded(frame: FrameType) -> UserError:
    return UserError(
        f"a new process, such as a data loader's, imports {Path(frame.f_code.co_filename).name} and would train a "
        'second time; put the training under if __name__ == "__main__":'
    )


def _has_group_of_a_job() -> bool:
    return dist.is_initialized() and any(world.job_group is dist.group.WORLD for world in _worlds)


def _has_script_group(world: World, wrapper: DistributedDataParallel | None) -> bool:
    """Return whether the script has made torch's default process group for data parallelism of its own."""
    if not dist.is_initialized() or _has_group_of_a_job():
        return False
    if has_own_group():  # under torchrun, TrainingArguments start Accelerate's group unasked
        if wrapper is not None or has_prepared_loader():
            return True
        # With one stage the group is harmless. With several stages, `OwnBatchCheck` detects if a loader has used it.
        return may_have_prepared_loader() and max(world.placement.depths) == 1
    return True


def check_may_run_again(settings: Settings, world: World) -> None:
    """Refuse a second run that needs heturun's coordinator, which has ended with the first run.

    A run that was refused before it connected has not used the coordinator.
    """
    is_second = any(other.has_connected or other.identity.threads for other in _worlds if other is not world)
    is_elastic = settings.is_elastic_on(world.num_pipelines)
    if is_second and world.launcher == "heturun" and (is_elastic or world.identity.threads):
        cause = "--launcher threads" if world.identity.threads else f"--sync {settings.synchroniser}"
        raise UserError(
            f"a job with {cause} can train only once; to train again, start a new job and pass init= or resume="
        )


def chief_host(world: World) -> str:
    """Return the host that is to hold the results: the cluster's chief, else rank 0's host."""
    return str(started_for(os.environ).get("chief") or world.places[0].host)


def _identity() -> RankInfo:
    return identify(os.environ, hostname=socket.gethostname())


def _script_directory() -> Path:
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    return Path(script or "notebook").parent


def _check_placement(options: Options, me: RankInfo, directory: Path) -> None:
    """Raise `UserError` if the script asks for another layout than the one that was started."""
    if me.launcher == "heturun":  # heturun has read the flags, so only a keyword argument can disagree
        wanted = options.keywords.get("placement")
    else:
        wanted = options.settings.placement
    if wanted is None or wanted == started_for(os.environ).get("placement"):
        return
    if wanted == "auto":
        raise UserError(f"placement auto needs heturun's launcher; pass --placement auto {_WHERE}")
    layout = load_placement(wanted, directory=directory)
    if me.launcher == "nobody" and layout.size > 1:
        raise UserError(
            f"--placement {wanted} needs {layout.size} processes, but only one is running; "
            f"start the script with heturun -w {layout.size} python3 SCRIPT --placement {wanted}"
        )
    started = f"1x{me.size}" if me.placement is None else me.placement.name
    if me.launcher == "heturun" and layout.name != started:
        raise UserError(
            f"placement={wanted!r}, but the launcher cannot see keyword arguments and started the job as {started}; "
            f"pass --placement {wanted} {_WHERE}, or remove the keyword"
        )


def _check_started_for(options: Options, started: Mapping[str, Any]) -> None:
    """Raise `UserError` if the synchroniser or its servers differ from what the launcher has read from the flags."""
    if not started:
        return
    settings = options.settings
    keywords = options.keywords
    keyword_sync = chosen(keywords.get)
    has_sync_keyword = keyword_sync != ALLREDUCE or bool(SYNC_FIELDS & keywords.keys())
    wanted = {
        "sync": keyword_sync if has_sync_keyword else None,
        "server_replicas": keywords.get("server_replicas"),
        "min_replicas": keywords.get("min_replicas"),
    }
    for name, value in wanted.items():
        actual = settings.synchroniser if name == "sync" else getattr(settings, name)
        if value is not None and value != started[name]:
            switch = ""
            if name == "sync" and keywords.get(value) is True:  # as in preduce=True
                switch = f"{option(value)}, or "
            raise UserError(
                f"a keyword argument asks for {option(name)} {value}, but the launcher cannot see keyword arguments "
                f"and started the job with {option(name)} {started[name]}; pass {switch}{option(name)} {value} "
                f"{_WHERE}, or remove the keyword"
            )
        if actual != started[name]:
            raise UserError(
                f"heturun started the job with {option(name)} {started[name]}, but argv= selects {option(name)} "
                f"{actual}; include sys.argv[1:] in argv=, or set the flag in the environment variable {USER_ARGS}"
            )
