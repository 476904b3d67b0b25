"""The WORLD_SIZE that an unchanged program reads: the number of pipelines, like the number of replicas under DDP.

A script divides its batch or its accumulation steps by WORLD_SIZE, and the stages of a pipeline share one batch.
"""

import ast
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from heturun.launch.script_options import flag_values
from heturun.worker.program import Program
from pipeline.cluster.rank_info import TRUE_SIZES, RankInfo, identify_quietly
from pipeline.core.attempt import current_attempt
from pipeline.core.extra_arguments import USER_ARGS, arguments_in
from pipeline.core.log import get_logger
from pipeline.core.program_code import installed_package
from pipeline.core.training_script import imported_files
from pipeline.placement import DEFAULT_FILE, load_placement

logger = get_logger(__name__)

_BARRIERS = frozenset({"barrier", "wait_for_everyone"})
_MEETINGS = _BARRIERS | {"init_process_group"}
_TO_WHOLE_NUMBER = frozenset({"int", "ceil", "floor", "round"})


class Habits(NamedTuple):
    """What a script and the modules next to it do with WORLD_SIZE.

    Attributes:
        divides: the code divides something by WORLD_SIZE, into a whole number such as a batch size.
        meets: the code reads WORLD_SIZE, and has a barrier or a process group of its own, which may depend on it.
        guards: the code has a barrier, and a barrier or process group is inside an `if` that tests WORLD_SIZE.
    """

    divides: bool = False
    meets: bool = False
    guards: bool = False


def count_pipelines_as_world(program: Program) -> None:
    """Change this process's WORLD_SIZE and LOCAL_WORLD_SIZE, and keep the true sizes where heturun reads them."""
    if "WORLD_SIZE" not in os.environ:
        return
    me = identify_quietly(os.environ)
    source = program.source_file()
    pipelines = _count_pipelines(me, Path.cwd() if source is None else source.parent)
    habits = Habits() if source is None else habits_of(*(path.read_bytes() for path in _project_files(source)))
    size = pipelines
    if habits.meets and not habits.divides:
        size = me.size
    if habits.meets and pipelines != me.size and me.rank == 0:
        _explain(program.name, habits, size)

    for name, true_size in (("WORLD_SIZE", me.size), ("LOCAL_WORLD_SIZE", me.local_size)):
        os.environ[TRUE_SIZES[name]] = str(true_size)
    os.environ["WORLD_SIZE"] = str(size)
    os.environ["LOCAL_WORLD_SIZE"] = str(min(size, me.local_size))


def _project_files(source: Path) -> list[Path]:
    """Return a script and the modules that it imports from its project; of an installed program, only its own file."""
    if source.suffix != ".py" or installed_package(str(source)):
        return [source]
    return [source, *imported_files(source)]


def _explain(name: str, habits: Habits, size: int) -> None:
    if not habits.divides:
        logger.info(
            f"WORLD_SIZE counts all {size} workers, not the pipelines, since {name} uses barriers or a process group"
        )
    elif size == 1 and habits.guards:
        logger.warning(
            f"warning: {name} divides by WORLD_SIZE, so heturun sets it to the number of pipelines (1); "
            "a barrier that runs only when WORLD_SIZE is above 1 will be skipped, so call it unconditionally"
        )


def _count_pipelines(me: RankInfo, directory: Path) -> int:
    attempt = current_attempt(os.environ)
    # The script must compute the same arguments from WORLD_SIZE in a relaunch as in the first attempt.
    if attempt is not None and attempt.first_pipelines:
        return attempt.first_pipelines
    if me.placement is not None:
        return me.placement.num_pipelines
    spec = flag_values(arguments_in(os.environ, USER_ARGS)).get("--placement")
    if me.size == 1 or spec == "auto" or (spec is None and not (directory / DEFAULT_FILE).is_file()):
        return me.size
    return load_placement(spec, directory=directory).num_pipelines


def habits_of(*sources: str | bytes) -> Habits:
    """Return the habits of a program's files. A file that cannot be parsed has none; Python reports its error later.

    >>> habits_of("n = int(os.environ['WORLD_SIZE']); steps = 16 // n")
    Habits(divides=True, meets=False, guards=False)
    """
    tree = ast.Module([], [])
    for source in sources:
        with suppress(SyntaxError, ValueError):
            tree.body += ast.parse(source).body
    if not _has_world_size(tree, set()):
        return Habits()
    variables: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign) and _has_world_size(node.value, variables):
            variables |= {_name_of(part) for target in node.targets for part in ast.walk(target)} - {"", "self"}
        elif isinstance(node, ast.AnnAssign) and node.value and _has_world_size(node.value, variables):
            variables.add(_name_of(node.target))
    conditions = [node for node in ast.walk(tree) if isinstance(node, ast.If) and _has_world_size(node.test, variables)]
    return Habits(
        divides=any(_has_world_size(divisor, variables) for divisor in _whole_divisors(tree)),
        meets=_calls(tree, _MEETINGS),
        guards=_calls(tree, _BARRIERS) and any(_calls(condition, _MEETINGS) for condition in conditions),
    )


def _calls(tree: ast.AST, functions: frozenset[str]) -> bool:
    return any(isinstance(node, ast.Call) and _name_of(node.func) in functions for node in ast.walk(tree))


def _whole_divisors(tree: ast.AST) -> Iterator[ast.expr]:
    for node in ast.walk(tree):
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.FloorDiv):
            yield node.right
        elif isinstance(node, ast.AugAssign) and isinstance(node.op, ast.FloorDiv):
            yield node.value
        elif isinstance(node, ast.Call) and _name_of(node.func) in _TO_WHOLE_NUMBER and len(node.args) == 1:
            for part in ast.walk(node):
                if isinstance(part, ast.BinOp) and isinstance(part.op, ast.Div):
                    yield part.right


def _has_world_size(tree: ast.AST, variables: set[str]) -> bool:
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and node.value in TRUE_SIZES:
            return True
        if _name_of(node) and _name_of(node) in variables:
            return True
    return False


def _name_of(node: ast.AST) -> str:
    if isinstance(node, ast.Name):
        return node.id
    return node.attr if isinstance(node, ast.Attribute) else ""
