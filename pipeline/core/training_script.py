"""Recognise a training script by the calls in its source, whatever the file is called.

A training script uses `heturun.fit`, `heturun.Pipeline` or `heturun.Trainer`. Or it passes its command line to
`parse_resnet` or `parse_bert`, and usually calls `train` or `run_recipe`. The source is parsed and never run: an
unknown program could start real work. Calls into modules next to the script are followed, so
`from train_resnet import main; main()` is a training script too. So is any program under `heturun --trainer`.
"""

import ast
import shutil
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pipeline.core.config.base import FIT
from pipeline.core.options.flags import OFF_IS_A_CHOICE, negation, option
from pipeline.core.python_command import EXECUTABLE, TRAINER_ENTRY, module_of
from pipeline.errors import UserError

TASK_OF_PARSER = {"parse_resnet": "resnet", "parse_bert": "bert"}
API_CALLS = frozenset({"heturun.fit", "heturun.Pipeline"})
NOT_OPTIONS = (  # keywords of those calls that are not flags, or that only act on a run's metrics
    *("model", "data", "val", "test", "loss", "count", "collate", "scheduler", "argv", "label_names", "callbacks"),
    *("report_to", "metric_for_best_model", "load_best_model_at_end", "early_stopping_threshold"),
)
# matched by bare name: a script may pick the module at run time
TRAINERS = frozenset({"Trainer", "Seq2SeqTrainer", "adapt_trainer"})
MAX_SOURCE_BYTES = 1_000_000  # larger files on a command line are data


class TrainingScript(NamedTuple):
    """A training script in a command.

    Attributes:
        position: index of the script in the command; its options follow it.
        path: the script's source file.
        tasks: the tasks whose options the script parses, "resnet", "bert" or "fit".
        calls_train: whether the script calls `train` or the API, which only estimates memory under --dry-run.
        uses_trainer: whether the script trains through transformers' Trainer, whose arguments fill its command line.
        is_adapted: whether the script runs under --trainer. Its source may then be missing on this machine.
        is_installed: whether it is a console script or an installed module, and so has no project files next to it.
    """

    position: int
    path: Path
    tasks: frozenset[str]
    calls_train: bool
    uses_trainer: bool = False
    is_adapted: bool = False
    is_installed: bool = False

    def api_call(self) -> ApiCall:
        """Return what the source shows of the options that the script gives to the Python API."""
        if self.uses_trainer:
            return ApiCall({}, ["batch_size"], has_own_flags=True, reads_command_line=False)
        return read_api_call(self.path)

    def own_flags(self) -> set[str]:
        """Return the flags that the script defines; under --trainer, also the flags of project modules it imports."""
        flags = declared_flags(self.path)
        if self.is_adapted:
            for path in imported_files(self.path):
                flags |= declared_flags(path)
        return flags


def find_training_script(command: Sequence[str], directory: Path) -> TrainingScript | None:
    """Return the first training script that a command names, as a file or after `-m`; None if there is none."""
    if module_of(command) == TRAINER_ENTRY:
        return _adapted_program(command, directory)
    for position, word in enumerate(command):
        is_module = position > 0 and command[position - 1] == "-m"
        path = _module_file(directory, word) if is_module else directory / word
        used = set(_used_names(path, None, set()))
        last_parts = {name.rpartition(".")[2] for name in used}
        tasks = frozenset(task for parser, task in TASK_OF_PARSER.items() if parser in last_parts)
        if tasks and last_parts & {"argv", "parse_known_args"}:
            calls_train = any(
                name.startswith(("pipeline.", "heturun.")) and name.endswith((".train", ".run_recipe")) for name in used
            )
            return TrainingScript(position, path, tasks, calls_train)
        if used & API_CALLS or ("heturun" in used and last_parts & TRAINERS):
            return TrainingScript(position, path, frozenset({FIT}), calls_train=True, uses_trainer=not used & API_CALLS)
    return None


def _adapted_program(command: Sequence[str], directory: Path) -> TrainingScript | None:
    position = command.index(TRAINER_ENTRY) + 1
    if position < len(command) and command[position] in ("-m", EXECUTABLE):
        position += 1
    if position == len(command):
        return None
    name = command[position]
    if command[position - 1] == "-m":
        local = _find_module(name, [directory], "__main__")
        installed = _find_module(name, sys.path, "__main__")
    else:
        local = directory / name if _is_source_file(directory / name) else None
        installed = Path(shutil.which(name) or name)
    return TrainingScript(
        position,
        local or installed or directory / name,
        frozenset({FIT}),
        calls_train=True,
        uses_trainer=True,
        is_adapted=True,
        is_installed=local is None,
    )


def _find_module(name: str, roots: Sequence[str | Path], of_package: str) -> Path | None:
    """Return the source of a module, or a package's submodule `of_package`, without importing anything."""
    for root in roots:
        for module in (name, f"{name}.{of_package}"):
            path = _module_file(Path(root), module)
            if _is_source_file(path):
                return path
    return None


def imported_files(script: Path) -> Iterator[Path]:
    """Yield the modules that a script imports from its directory or package; for a console script, from anywhere."""
    is_console_script = script.suffix != ".py"
    roots = [script.parent]
    for package in script.parents:
        if not (package / "__init__.py").is_file():
            break
        roots.append(package.parent)
    for name in _imports(_parse(script) or ast.Module([], [])).values():
        if is_console_script:
            searched: Sequence[str | Path] = sys.path
        elif name.partition(".")[0] in script.parts:
            searched = roots
        else:  # the directory above an installed package has all other libraries
            searched = roots[:1]
        for module in (name, name.rpartition(".")[0]):
            path = _find_module(module, searched, "__init__") if module else None
            if path is not None:
                yield path


def imports_heturun_late(script: TrainingScript) -> bool:
    """Whether a script may build `TrainingArguments`, or Accelerate's state, before it imports heturun."""
    tree = _parse(script.path)
    if tree is None or script.is_adapted or FIT not in script.tasks:
        return False
    libraries = {name.partition(".")[0] for name in _imports(tree).values()}
    if not script.uses_trainer and not libraries & {"transformers", "trl", "accelerate"}:
        return False
    early_modules = _leading_imports(tree)
    for module in list(early_modules):
        neighbour = _parse(_module_file(script.path.parent, module))
        if neighbour is not None:
            early_modules |= _leading_imports(neighbour)
    return "heturun" not in early_modules


def _leading_imports(tree: ast.Module) -> set[str]:
    """Return the top-level modules that a file imports before its first call, other than to set paths or variables."""
    modules: set[str] = set()
    for statement in tree.body:
        has_call = any(isinstance(node, ast.Call) for node in ast.walk(statement))
        if has_call and not ast.unparse(statement).startswith(("sys.", "os.")):
            break
        if isinstance(statement, ast.Import | ast.ImportFrom):
            modules |= {name.partition(".")[0] for name in _imports(statement).values()}
    return modules


def declared_flags(path: Path) -> set[str]:
    """Return the flags that a script defines itself: by `add_argument`, or as the fields of a dataclass."""
    nodes = list(ast.walk(_parse(path) or ast.Module([], [])))
    calls = (node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("add_argument"))
    classes = (node for node in nodes if isinstance(node, ast.ClassDef) and node.decorator_list)
    fields = (child.target for node in classes for child in node.body if isinstance(child, ast.AnnAssign))
    names = (child.value for call in calls for child in call.args if isinstance(child, ast.Constant))
    return {*map(str, names), *(option(ast.unparse(field)) for field in fields)}


class ApiCall(NamedTuple):
    """What the source shows of a script's first call of `fit` or `Pipeline`.

    Attributes:
        keywords: option -> its command-line arguments, for options whose value is a literal or a module constant.
        unknown: the other options; "**" for unpacked keywords, or if the call is in another module.
        has_own_flags: whether the call passes `argv=`, so that the command line may hold flags that are not heturun's.
        reads_command_line: whether heturun's flags may be given on the command line.
        is_own_loop: whether the call is to `Pipeline`.
    """

    keywords: Mapping[str, Sequence[str]]
    unknown: Sequence[str]
    has_own_flags: bool
    reads_command_line: bool
    is_own_loop: bool = False


def read_api_call(path: Path) -> ApiCall:
    """Read the keyword arguments of the API call in a script."""
    tree = _parse(path) or ast.Module([], [])
    imports = _imports(tree)
    constants = _constants(tree)
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    call = next((node for node in calls if _resolved(node.func, imports) in API_CALLS), None)
    if call is None:
        return ApiCall({}, ["**"], has_own_flags=True, reads_command_line=True)
    argument_nodes = {keyword.arg or "**": keyword.value for keyword in call.keywords}
    keywords = {}
    unknown = []
    for name, node in argument_nodes.items():
        try:
            value = ast.literal_eval(constants.get(node.id, node) if isinstance(node, ast.Name) else node)
        except ValueError, TypeError:
            unknown.append(name)
            continue
        if name == "**":
            unknown.append(name)
        elif name in OFF_IS_A_CHOICE and value is False:
            keywords[name] = [negation(name)]
        elif name not in NOT_OPTIONS and value is not None and value is not False:
            text = ",".join(map(str, value)) if isinstance(value, tuple | list) else str(value)
            keywords[name] = [option(name)] if value is True else [option(name), text]
    return ApiCall(
        keywords,
        unknown,
        has_own_flags="argv" in argument_nodes,
        reads_command_line=not isinstance(argument_nodes.get("argv"), ast.List | ast.Tuple),
        is_own_loop=_resolved(call.func, imports) == "heturun.Pipeline",
    )


def _constants(tree: ast.Module) -> dict[str, ast.expr]:
    """Return the values of the names that are assigned at the top level, and nowhere else."""
    stored = [node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    stored += [node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)]
    assignments = [node for node in tree.body if isinstance(node, ast.Assign)]
    constants = {}
    for assignment in assignments:
        for target in assignment.targets:
            if isinstance(target, ast.Name) and stored.count(target.id) == 1:
                constants[target.id] = assignment.value
    return constants


def _resolved(node: ast.expr, imports: Mapping[str, str]) -> str:
    first, dot, rest = ast.unparse(node).partition(".")
    return imports.get(first, first) + dot + rest


def as_training_script(script: str | Path | TrainingScript) -> TrainingScript:
    """Return the training script in a file, or pass a `TrainingScript` through; raise `UserError` if there is none."""
    if isinstance(script, TrainingScript):
        return script
    recognised = find_training_script([str(script)], Path())
    if recognised is None:
        raise UserError(explain_unrecognised(Path(script)))
    return recognised


def script_task(path: str | Path | TrainingScript) -> str:
    """Return the task whose options a training script takes: "resnet", "bert" or "fit".

    Raises:
        UserError: the file is missing, is not a training script, or parses the options of both tasks.
    """
    script = as_training_script(path)
    if len(script.tasks) > 1:
        raise UserError(
            f"{script.path} calls both parse_resnet and parse_bert; use a script that accepts one set of options"
        )
    return next(iter(script.tasks))


def explain_unrecognised(path: Path) -> str:
    """Return a one-line explanation of why a file is not a training script."""
    if not _is_source_file(path):
        return f"there is no script {path}; check the path, or run heturun init to write the training scripts here"
    if _parse(path) is None:
        return f"{path} cannot be parsed as Python; run it to see the error"
    return (
        f"{path} is not a heturun training script: it must call heturun.fit or heturun.Pipeline, use heturun.Trainer, "
        "or pass sys.argv to parse_resnet or parse_bert, as train_resnet.py does; for a stock Trainer, add --trainer"
    )


def _used_names(path: Path, function: str | None, visited: set[tuple[Path, str | None]]) -> Iterator[str]:
    """Yield the dotted names that a file, or a function or class of it, uses; imports and calls are followed."""
    tree = None if (path, function) in visited else _parse(path)
    visited.add((path, function))
    if tree is None:
        return
    functions = {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    scope = tree if function is None else functions.get(function)
    if scope is None:
        return
    imports = _imports(tree)
    for node in ast.walk(tree):  # not `imports`, since two branches may bind one name
        if getattr(node, "module", None) == "heturun" or (isinstance(node, ast.alias) and node.name == "heturun"):
            yield "heturun"
    fixed_calls = {node.func for node in ast.walk(scope) if isinstance(node, ast.Call) and _has_fixed_options(node)}
    for node in ast.walk(scope):
        if not isinstance(node, ast.Name | ast.Attribute) or node in fixed_calls:
            continue
        first = ast.unparse(node).partition(".")[0]
        name = _resolved(node, imports)
        yield name
        module, _, member = name.rpartition(".")
        if first in imports and module and not name.startswith(("pipeline.", "heturun.")):
            yield from _used_names(_module_file(path.parent, module), member, visited)
        elif function is not None and name in functions:
            yield from _used_names(path, name, visited)


def _has_fixed_options(call: ast.Call) -> bool:
    """Return whether a call's first argument is a literal list, as in `parse_resnet(["--epochs", "1"])`."""
    options = call.args[0] if call.args else None
    return isinstance(options, ast.List) and all(isinstance(item, ast.Constant) for item in options.elts)


def _imports(tree: ast.AST) -> dict[str, str]:
    """Map each name that an import statement binds to the dotted name it stands for."""
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            names |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                names[alias.asname or package] = alias.name if alias.asname else package
    return names


def _module_file(directory: Path, module: str) -> Path:
    return directory / f"{module.replace('.', '/')}.py"


def _is_source_file(path: Path) -> bool:
    try:
        return path.is_file() and path.stat().st_size <= MAX_SOURCE_BYTES
    except OSError:  # for example an argument that is too long to be a file name
        return False


def _parse(path: Path) -> ast.Module | None:
    """Return the syntax tree of a file, or None if it is missing, unreadable or not Python."""
    if not _is_source_file(path):
        return None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reports them when the script runs
            return ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError, RecursionError, MemoryError:
        return None
