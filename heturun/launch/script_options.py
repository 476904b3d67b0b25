"""A training script's options: how they reach it, and what the launcher reads of them (`ScriptOptions`).

A script that calls `heturun.fit` may have an argument parser of its own, which would reject or swallow heturun's flags.
So the user may put those flags into HETURUN_ARGS, and the launcher passes its own in HETURUN_ADDED_ARGS. A Trainer
script's parser knows no heturun flags, so the launcher moves them from the script's command line to HETURUN_ARGS.
"""

import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from pathlib import Path

from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import ADDED_ARGS, USER_ARGS, arguments_in
from pipeline.core.options.flags import option
from pipeline.core.options.paths import expand_path
from pipeline.core.options.presets import Preset, read_preset
from pipeline.core.python_command import with_preload_entry
from pipeline.core.registry import RegistryEntry, load
from pipeline.core.training_script import (
    ApiCall,
    TrainingScript,
    find_training_script,
    imports_heturun_late,
)
from pipeline.errors import UserError
from pipeline.sync.registry import STORE_OPTIONS, SWITCHES, chosen

# The keywords that shape a run. The batch size is not among them, since a profile records it.
SHAPES_THE_RUN = ("microbatches", "accumulate", "pipeline", "recompute", "partition", "**")
TRAINER_BATCH = {"per_device_train_batch_size": "--batch-size", "gradient_accumulation_steps": "--accumulate"}
SPLIT_FLAGS = RegistryEntry(entry_point="pipeline.cli:split_layout_flags", help="loaded lazily: imports all configs")
FLAGS_IN_EFFECT = replace(SPLIT_FLAGS, entry_point="pipeline.preset_defaults:flags_in_effect")
WITHOUT_OVERRIDDEN = replace(SPLIT_FLAGS, entry_point="pipeline.precedence:without_overridden")
OUTPUT_FLAGS = ("--export", "--out", "--metrics", "--trace")
PATH_FLAGS = ("--placement", "--profile", "--sync", "--checkpoint", "--resume", *OUTPUT_FLAGS)


@dataclass(frozen=True, kw_only=True)
class ScriptOptions:
    """The options of a command that the launcher needs before any worker runs; None where one is not given.

    The command may be any program, so values are not validated: the script reports an invalid one itself.

    Attributes:
        schedule: --pipeline.
        emulates_blocks: whether the command line itself has --emulate-blocks.
        synchroniser: the name of the synchroniser that the options select.
        written_checkpoint: --checkpoint before `~` and variables are expanded.
        resumes: whether --resume is given, with or without a directory.
        resume_from: the directory given with --resume.
        outputs: the path of each of `OUTPUT_FLAGS` that is given.
        preset: the file of --preset, whose flags count here unless others override them.
        flags: all flags in effect, in the format of `flag_values`.
    """

    placement: str | None
    device: str | None
    backend: str | None
    schedule: str | None
    profile: str | None
    emulates_blocks: bool
    synchroniser: str
    kvstore: str | None
    min_replicas: int
    server_replicas: int
    checkpoint: str | None
    written_checkpoint: str | None
    resumes: bool
    resume_from: str | None
    grace: str | None
    outputs: Mapping[str, str]
    requires_encryption: bool
    preset: Preset | None = None
    flags: Mapping[str, str | None] = field(default_factory=dict)

    @classmethod
    def parse(
        cls, command: Sequence[str], env: Mapping[str, str | None], *, call: ApiCall | None = None
    ) -> ScriptOptions:
        """Read the options that a command will find on its command line and in `env`.

        Args:
            call: the script's call of `fit`, if its literal keyword arguments are to count too.

        Raises:
            UserError: --placement has no value, a preset is unreadable, or the quotes of a variable are unbalanced.
        """
        keywords = [] if call is None else [word for words in call.keywords.values() for word in words]
        sources = [keywords, arguments_in(env, USER_ARGS), list(command), arguments_in(env, ADDED_ARGS)]
        flags: dict[str, str | None] = {}
        for words in sources:
            flags |= flag_values(words)
        preset = _preset_of(command, flags.get("--preset"), env)
        has_several_sources = preset is not None or sum(bool(flag_values(words)) for words in sources) > 1
        if has_several_sources or any(name.startswith("--no-") for name in flags):
            flags = load(FLAGS_IN_EFFECT)(preset, sources)
        written_checkpoint = flags.get("--checkpoint")
        flags = _with_expanded_paths(flags, env)
        if "--placement" in flags and flags["--placement"] is None:
            raise UserError("--placement needs a value; add a layout name after it")

        resume_from = flags.get("--resume")
        if not resume_from or resume_from.startswith("-"):  # a bare --resume
            resume_from = None
        return cls(
            placement=flags.get("--placement"),
            device=flags.get("--device"),
            backend=flags.get("--backend"),
            schedule=flags.get("--pipeline"),
            profile=flags.get("--profile"),
            emulates_blocks="--emulate-blocks" in flag_values(command),
            synchroniser=chosen(partial(_value_of, flags)),
            kvstore=_kvstore(flags),
            min_replicas=_count(flags.get("--min-replicas")),
            server_replicas=_count(flags.get("--server-replicas")),
            checkpoint=flags.get("--checkpoint"),
            written_checkpoint=written_checkpoint,
            resumes="--resume" in flags,
            resume_from=resume_from,
            grace=flags.get("--grace"),
            outputs={name: path for name in OUTPUT_FLAGS if (path := flags.get(name)) is not None},
            requires_encryption="--require-encryption" in flags,
            preset=preset,
            flags=flags,
        )


def _kvstore(flags: Mapping[str, str | None]) -> str | None:
    return next((flags[name] for name in STORE_OPTIONS if flags.get(name) is not None), None)


def _value_of(flags: Mapping[str, str | None], name: str) -> str | bool | None:
    """Return the value of an option that may choose the synchroniser."""
    if name in SWITCHES:
        return option(name) in flags
    if name == "kvstore":
        return _kvstore(flags)
    return flags.get(option(name))


def _preset_of(command: Sequence[str], name: str | None, env: Mapping[str, str | None]) -> Preset | None:
    """Return the preset of a training script. Any other program may have a --preset of its own."""
    if name is None:
        return None
    script = find_training_script(command, Path())
    if script is None or FIT in script.tasks or "--preset" in script.own_flags():
        return None
    return read_preset(name, env)


def _with_expanded_paths(flags: Mapping[str, str | None], env: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return the flags with their paths as a worker on this host reads them."""
    environment = {**os.environ, **{name: value for name, value in env.items() if value is not None}}
    expanded = dict(flags)
    for name in PATH_FLAGS:
        if path := flags.get(name):
            expanded[name] = expand_path(path, environment)
    return expanded


def flag_values(words: Sequence[str]) -> dict[str, str | None]:
    """Map each long flag to what follows it. A repeated flag keeps its last value, as in argparse.

    >>> flag_values(["train.py", "--lr=1", "--device", "cpu", "--lr", "2", "--resume"])
    {'--lr': '2', '--device': 'cpu', '--resume': None}
    """
    values: dict[str, str | None] = {}
    for word, following in zip_longest(words, words[1:]):
        if word.startswith("--"):
            name, equals, value = word.partition("=")
            values[name] = value if equals else following
    return values


def _count(text: str | None) -> int:
    """Return the value of an integer option whose default is 1."""
    if text is None or not text.isdecimal():
        return 1
    return int(text)


def uses_api(command: Sequence[str], directory: Path = Path()) -> bool:
    """Return whether a command runs a script that calls `heturun.fit` or `heturun.Pipeline`."""
    script = find_training_script(command, directory)
    return script is not None and FIT in script.tasks


def with_early_import(command: Sequence[str]) -> list[str]:
    """Return a command that imports heturun first, if its script would do so too late; see `heturun.preload`."""
    script = find_training_script(command, Path())
    if script is None or not imports_heturun_late(script):
        return list(command)
    return with_preload_entry(command)


def without_layout_flags(command: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return a Trainer script's command without heturun's flags, and those flags. Other commands stay unchanged."""
    script = find_training_script(command, Path())
    if script is None or not script.uses_trainer:
        return list(command), []
    taken, remaining = load(SPLIT_FLAGS)(command[script.position + 1 :], script.own_flags())
    return [*command[: script.position + 1], *remaining], taken


def with_added_flags(launcher: Sequence[str], command: Sequence[str], flags: Sequence[str]) -> list[str]:
    """Return the arguments of `heturun run` that give the script these flags besides those of `command`."""
    if uses_api(command):
        return [*launcher, "--env", f"{ADDED_ARGS}={shlex.join(flags)}", "--", *command]
    return [*launcher, "--", *command, *flags]


def script_flags(script: TrainingScript, command: Sequence[str], env: Mapping[str, str] = os.environ) -> list[str]:
    """Return all flags of a script that is read but not run: its literal keyword arguments come first."""
    script_arguments = command[script.position + 1 :]
    if FIT not in script.tasks:
        return list(script_arguments)
    if script.uses_trainer:
        values = flag_values(script_arguments)
        sizes = []
        for name, flag in TRAINER_BATCH.items():
            value = values.get(f"--{name}") or values.get(option(name))
            if value is not None:
                sizes += [flag, value]
        return [*sizes, *arguments_in(env, USER_ARGS), *without_layout_flags(command)[1]]
    call = script.api_call()
    flags = _followed_by(arguments_in(env, USER_ARGS), script_arguments if call.reads_command_line else ())
    named = {word.partition("=")[0] for word in flags}
    for name in call.unknown:
        if name in SHAPES_THE_RUN and option(name) not in named:
            what, remedy = ("the options", "them as flags") if name == "**" else (f"{name}=", option(name))
            print(
                f"heturun: cannot infer {what} from {script.path}, so defaults are assumed; pass {remedy}",
                file=sys.stderr,
            )
    return _followed_by([word for words in call.keywords.values() for word in words], flags)


def _followed_by(earlier: Sequence[str], later: Sequence[str]) -> list[str]:
    """Merge two sources of flags into one command line, in which `later` overrides `earlier`."""
    return [*load(WITHOUT_OVERRIDDEN)(earlier, later), *later]
