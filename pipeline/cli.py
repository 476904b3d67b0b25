"""The command lines of train_resnet.py and train_bert.py: options and help as `Settings` declares them.

    >>> parse_resnet(["--epochs", "3", "--pipeline", "1f1b"]).num_microbatches
    4

Nothing here imports torch.
"""

from __future__ import annotations

import os
from argparse import ArgumentTypeError
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import groupby
from types import MappingProxyType
from typing import Any, NoReturn

from pipeline.cluster.exit_handler import USER_STATUS, report_user_error
from pipeline.core.log import muted, set_log_level
from pipeline.core.options.argparser import Parser
from pipeline.core.options.flags import NAMES, Convert, Flag, option
from pipeline.core.plugins import PLUGIN_SYNTAX
from pipeline.core.startup import resume_gc
from pipeline.errors import UserError
from pipeline.settings import FLAGS, TASKS, Settings, default_settings

GROUPS: Mapping[str, tuple[Flag, ...]] = MappingProxyType(
    {title: tuple(flags) for title, flags in groupby(FLAGS, lambda flag: flag.group)}
)
COMMON_OPTIONS = (  # fields of the options that --help shows first
    *("model", "dataset", "data", "init"),
    *("epochs", "max_steps", "batch_size", "optimizer", "learning_rate", "lr_schedule", "amp"),
    *("placement", "device", "pipeline", "microbatches", "sync", "dry_run"),
    *("checkpoint", "resume", "export"),
)
# Variables in which heturun, torchrun, MPI and Slurm give a process its rank. Reading them initialises nothing.
_RANK_VARIABLES = ("RANK", "OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "SLURM_PROCID")


def parse_resnet(argv: Sequence[str], *, data_sets: Collection[str] = ()) -> Settings:
    """Settings of train_resnet.py; a mistake prints one line and exits with status 2.

    `data_sets`: the names that --help shows for --dataset.
    """
    return _parse(argv, make_parser("resnet", data_sets=data_sets), task="resnet")


def parse_bert(argv: Sequence[str], *, data_sets: Collection[str] = ()) -> Settings:
    """Settings of train_bert.py, likewise."""
    return _parse(argv, make_parser("bert", data_sets=data_sets), task="bert")


def make_parser(task: str, *, data_sets: Collection[str] = ()) -> OneLineParser:
    """Return the parser of a task ("resnet" or "bert"); its help lists `COMMON_OPTIONS`, then the rest by group."""
    model = "a language model (BERT or LSTM)" if task == "bert" else "an image classifier"
    parser = OneLineParser(
        prog=f"train_{task}.py",
        usage="%(prog)s [options]",
        description=f"Train {model} with pipeline and data parallelism. Most runs need only the common options.",
        allow_abbrev=False,
    )
    by_field = {flag.field: flag for flag in FLAGS}
    sections = {"common options": [by_field[field] for field in COMMON_OPTIONS]}
    sections |= {title: [flag for flag in flags if flag.field not in COMMON_OPTIONS] for title, flags in GROUPS.items()}
    defaults = default_settings(task)
    for title, flags in sections.items():
        group = parser.add_argument_group(title)
        for flag in flags:
            if flag.applies_to(task):
                names = _names(flag, task, data_sets)
                spellings = [option(name) for name in (flag.field, flag.alias) if name]
                group.add_argument(*spellings, **_argument(flag, names, getattr(defaults, flag.field)))
    return parser


def flags_as_markdown(data_sets: Mapping[str, Collection[str]] = MappingProxyType({})) -> str:
    """Every option in Markdown, a table for each of `GROUPS`: option, default (ResNet's / BERT's), meaning.

    `data_sets`: the names of each task's.
    """
    return "\n\n".join(
        "\n".join(
            [
                f"### {title.capitalize()}\n\n| option | default | meaning |\n|---|---|---|",
                *(row for flag in flags for row in _rows(flag, data_sets)),
            ]
        )
        for title, flags in GROUPS.items()
    )


def _rows(flag: Flag, data_sets: Mapping[str, Collection[str]]) -> Iterator[str]:
    """One, or where tasks differ in more than the default one for each."""
    whose: dict[str, list[str]] = {}  # what is said -> of which tasks
    for task in filter(flag.applies_to, TASKS):
        whose.setdefault(_meaning(flag, _names(flag, task, data_sets.get(task, ()))), []).append(task)
    for text, tasks in whose.items():
        defaults = [_shown(getattr(default_settings(task), flag.field)) for task in tasks]
        value = " / ".join(dict.fromkeys(word for word in defaults if word))
        only = "" if len(tasks) == len(TASKS) else f" ({', '.join(tasks)})"
        also = f", `{option(flag.alias)}`" if flag.alias else ""
        yield f"| `{option(flag.field)}`{also}{only} | {value} | {text} |"


def _names(flag: Flag, task: str, data_sets: Collection[str]) -> Collection[str]:
    """What may be given, if it is one of some names; only the scripts know the data sets."""
    return data_sets if flag.field == "dataset" else flag.choices_for(task)


def _meaning(flag: Flag, names: Collection[str]) -> str:
    """A flag's help with the names that may be given: where it asks for them, else behind it."""
    listed = ", ".join(names) + (f" or {PLUGIN_SYNTAX}" if flag.plugin else "")
    if NAMES in flag.help:
        return flag.help.replace(NAMES, listed.removeprefix(" or "))
    return f"{flag.help}: {listed}" if names else flag.help


class OneLineParser(Parser):
    """A training script's: where heturun has started it, that says once what all ranks find."""

    def error(self, message: str) -> NoReturn:
        line = self.format_error(message)
        self.exit(USER_STATUS, "" if report_user_error(line) else f"{line}\n")

    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        resume_gc()
        return super().parse_args(args, namespace)


def _parse(argv: Sequence[str], parser: OneLineParser, *, task: str) -> Settings:
    rank = next((os.environ[name] for name in _RANK_VARIABLES if name in os.environ), "0")
    with nullcontext() if rank == "0" else muted():  # every rank parses the same options; one warns about them
        given = vars(parser.parse_args(list(argv)))
        set_log_level(given["log_level"])
        try:
            return Settings(task=task, **given)
        except UserError as error:
            parser.error(str(error))


def _argument(flag: Flag, names: Collection[str], default: Any) -> dict[str, Any]:
    shown = _shown(default)
    text = _meaning(flag, names) if NAMES in flag.help else flag.help + (f", or {PLUGIN_SYNTAX}" if flag.plugin else "")
    text = (text + (f" (default: {shown})" if shown else "")).replace("%", "%%")
    if flag.convert is None:
        return {"action": "store_true", "default": default, "help": text}
    extra = {} if flag.const is None else {"nargs": "?", "const": flag.const}
    metavar = flag.metavar or "{" + ",".join(names) + "}"
    return {"type": _converter(flag.convert), "default": default, "help": text, "metavar": metavar, **extra}


def _converter(convert: Convert) -> Convert:
    """argparse hides the text of a ValueError but shows that of an ArgumentTypeError."""

    def converted(text: str) -> Any:
        try:
            return convert(text)
        except UserError as error:
            raise ArgumentTypeError(str(error).partition(": ")[2]) from None
        except ValueError:
            kind = "a whole number" if convert is int else "a number"
            raise ArgumentTypeError(f"{text!r} is not {kind}") from None

    return converted


def _shown(default: Any) -> str:
    if default is None or isinstance(default, bool) or default == "":
        return ""
    if isinstance(default, tuple):
        return ",".join(map(_shown, default))
    return f"{default:g}" if isinstance(default, float) else str(default)
