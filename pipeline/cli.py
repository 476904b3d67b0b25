"""Command lines of train_resnet.py and train_bert.py, generated from the flags of `Settings`.

    >>> parse_resnet(["--epochs", "3", "--pipeline", "1f1b"]).num_microbatches
    4

This module does not import torch.
"""

import os
from argparse import SUPPRESS, Action, ArgumentTypeError, Namespace, RawDescriptionHelpFormatter
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import groupby
from types import MappingProxyType
from typing import Any, NoReturn, override

from pipeline.cluster.exit_handler import USER_STATUS, report_user_error
from pipeline.core.config.base import FIT
from pipeline.core.extra_arguments import USER_ARGS, arguments_in
from pipeline.core.log import get_logger, muted, set_log_level
from pipeline.core.options.argparser import Parser, launcher_option_error
from pipeline.core.options.flags import NAMES, Convert, Flag, option
from pipeline.core.options.presets import read_preset
from pipeline.core.options.value_parsers import InvalidValue
from pipeline.core.plugins import PLUGIN_SYNTAX
from pipeline.core.startup import resume_gc
from pipeline.core.trials import with_own_state
from pipeline.errors import UserError
from pipeline.path_options import with_expanded_paths
from pipeline.precedence import Layer, Merged, merge
from pipeline.preset_defaults import settings_with_preset
from pipeline.settings import FIT_FLAGS, FLAGS, Settings, default_settings
from pipeline.zoo.bert_config import config_beside_weights

logger = get_logger(__name__, rank_zero_only=True)

GROUPS: Mapping[str, tuple[Flag, ...]] = MappingProxyType(
    {title: tuple(flags) for title, flags in groupby(FLAGS, lambda flag: flag.group)}
)
COMMON_OPTIONS = (  # fields of the options that a script's --help shows; --help-all shows them first
    *("preset", "model", "dataset", "data", "vocab", "sequence_length", "image_size", "init"),
    *("epochs", "max_steps", "batch_size", "global_batch"),
    *("optimizer", "learning_rate", "weight_decay", "lr_schedule", "amp"),
    *("placement", "device", "pipeline", "microbatches"),
    *("preduce", "adpsgd", "local_sgd", "sync", "compressor", "hetero"),
    *("dry_run", "checkpoint", "resume", "export", "evaluate"),
)
_EXAMPLES = {
    "resnet": """\
  heturun -w 4 python3 train_resnet.py --dataset digits --placement 2x2 \\
      --model resnet8 --batch-size 32 --epochs 5 --lr-schedule cosine
  heturun -c config/w0_w1.yml python3 train_resnet.py --preset resnet50-imagenet \\
      --data DIR --pipeline pipedream --preduce --checkpoint checkpoints --resume""",
    "bert": """\
  heturun -w 2 python3 train_bert.py --dataset synthetic --placement 2x1 \\
      --batch-size 4 --max-steps 5
  heturun -c config/w0_w1.yml python3 train_bert.py --preset bert-wikipedia \\
      --data DIR --pipeline pipedream --preduce --checkpoint checkpoints --resume""",
}
_NEGATIONS = "--no-NAME turns off the switch --NAME, and --plots turns off --no-plots."
_COMMON_MODELS = {"resnet": "resnet50, resnet20, torchvision:NAME", "bert": "bert-base, bert-large, lstm-2-200"}
_SHORT_HELP = {
    "sync": "synchroniser: allreduce (default), preduce, adpsgd, local_sgd or hetpipe; --help-all lists more",
    "compressor": "compress what replicas send, for slow links: int8 or bf16; --help-all lists more",
}
LAYOUT_GROUPS = (  # groups of the flags that the launcher takes from the command line of a Trainer script
    *("placement and partition", "pipeline schedule", "replica synchronisation", "model averaging"),
    *("gossip", "compression", "parameter servers"),
)
_OTHER_TRAINER_FLAGS = ("batch_size", "snapshot_every", "stay_split")
# Variables in which heturun, torchrun, MPI and Slurm give a process its rank. Reading them initialises nothing.
_RANK_VARIABLES = ("RANK", "OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "SLURM_PROCID")


def parse_resnet(argv: Sequence[str], *, data_sets: Collection[str] = ()) -> Settings:
    """Parse the arguments of train_resnet.py; on a usage error, print one line and exit with status 2.

    Args:
        data_sets: the names that --help lists for --dataset.
    """
    return _parse(argv, make_parser("resnet", data_sets=data_sets), task="resnet")


def parse_bert(argv: Sequence[str], *, data_sets: Collection[str] = ()) -> Settings:
    """Parse the arguments of train_bert.py, as `parse_resnet` does for its script."""
    return _parse(argv, make_parser("bert", data_sets=data_sets), task="bert")


def make_parser(task: str, *, data_sets: Collection[str] = ()) -> OneLineParser:
    """Return the parser of a task ("resnet" or "bert"). Its `format_help` is what --help-all prints."""
    model = "a language model (BERT or LSTM)" if task == "bert" else "an image classifier"
    frame: dict[str, Any] = {
        "prog": f"train_{task}.py",
        "usage": "%(prog)s [options]",
        "description": f"Train {model} with pipeline and data parallelism.\n\nexamples:\n{_EXAMPLES[task]}",
        "formatter_class": RawDescriptionHelpFormatter,
        "add_help": False,
    }

    class ShortHelp(Action):
        @override
        def __call__(self, *_: Any, **__: Any) -> None:
            short = Parser(epilog=f"{_NEGATIONS}\n--help-all lists all options.", **frame)
            _add_common_options(short, task, data_sets)
            short.print_help()
            short.exit()

    parser = OneLineParser(allow_abbrev=False, epilog=_NEGATIONS, **frame)
    parser.add_argument("-h", "--help", action=ShortHelp, nargs=0, default=SUPPRESS, help="show the common options")
    parser.add_argument("--help-all", action="help", help="show all options")
    _add_options(parser, task, data_sets)
    return parser


def _add_common_options(parser: Parser, task: str, data_sets: Collection[str]) -> None:
    """Add the options of the short help, which names only the commonest models, synchronisers and compressors."""
    by_field = {flag.field: flag for flag in FLAGS if flag.applies_to(task)}
    for field, text in {"model": f"model, such as {_COMMON_MODELS[task]}", **_SHORT_HELP}.items():
        by_field[field] = replace(by_field[field], help=text)
    defaults = default_settings(task)
    group = parser.add_argument_group("common options")
    for field in COMMON_OPTIONS:
        if field in by_field:
            names = accepted_names(by_field[field], task, data_sets)
            group.add_argument(option(field), **_argument(by_field[field], names, getattr(defaults, field)))


def _add_options(parser: Parser, task: str, data_sets: Collection[str] = ()) -> None:
    by_field = {flag.field: flag for flag in FLAGS}
    sections = {"common options": [by_field[field] for field in COMMON_OPTIONS]}
    sections |= {title: [flag for flag in flags if flag.field not in COMMON_OPTIONS] for title, flags in GROUPS.items()}
    defaults = default_settings(task)
    for title, flags in sections.items():
        group = parser.add_argument_group(title)
        for flag in flags:
            if flag in FIT_FLAGS if task == FIT else flag.applies_to(task):
                names = accepted_names(flag, task, data_sets)
                group.add_argument(*flag.spellings, **_argument(flag, names, getattr(defaults, flag.field)))
                if flag.negations:
                    turned_off = {"action": "store_const", "const": flag.default, "dest": flag.field}
                    group.add_argument(*flag.negations, default=SUPPRESS, help=SUPPRESS, **turned_off)


def accepted_names(flag: Flag, task: str, data_sets: Collection[str]) -> Collection[str]:
    """Return the names that a flag accepts; for --dataset, the script supplies them."""
    return data_sets if flag.field == "dataset" else flag.choices_for(task)


def flag_description(flag: Flag, names: Collection[str]) -> str:
    """Return a flag's help with its valid names, in place of `NAMES` or else at the end."""
    listed = ", ".join(names) + (f" or {PLUGIN_SYNTAX}" if flag.plugin else "")
    if NAMES in flag.help:
        return flag.help.replace(NAMES, listed.removeprefix(" or "))
    if names:
        return f"{flag.help}. Choices: {listed}"
    return flag.help


class _ScriptParser(Parser):
    @override
    def _misplaced(self, arguments: Sequence[str]) -> str | None:
        return launcher_option_error(arguments)


class OneLineParser(_ScriptParser):
    """Parser of a training script. Under heturun it reports errors to the launcher, which prints each only once."""

    @override
    def error(self, message: str) -> NoReturn:
        line = self.format_error(message)
        self.exit(USER_STATUS, "" if report_user_error(line) else f"{line}\n")

    @override
    def parse_args(self, args: Any = None, namespace: Any = None) -> Any:
        resume_gc()
        return super().parse_args(args, namespace)


class GivenOptionsParser(_ScriptParser):
    """Parser of the options of `heturun.fit`. It raises `UserError` instead of exiting."""

    def __init__(self) -> None:
        description = "Train with pipeline and data parallelism. These flags override the script's keyword arguments."
        super().__init__(usage="%(prog)s [options]", description=description, epilog=_NEGATIONS, allow_abbrev=False)
        _add_options(self, FIT)
        for action in self._actions:
            action.default = SUPPRESS

    def given(self, argv: Sequence[str], *, note: str = "") -> dict[str, Any]:
        """Return field -> value of the options in `argv`; the error for an unknown option ends in `note`."""
        parsed, unknown = self.parse_known_args(list(argv))
        if unknown:
            self.error(self._unknown(unknown) + (f" ({note})" if note else ""))
        return vars(parsed)

    @override
    def error(self, message: str) -> NoReturn:
        raise UserError(" ".join(message.split()))


def split_layout_flags(words: Sequence[str], own: Collection[str] = ()) -> tuple[list[str], list[str]]:
    """Divide the arguments of a Trainer script into heturun's and the script's, which include its `own` flags.

    --batch-size is heturun's if it has a size per pipeline.

    >>> split_layout_flags("--seed 1 --local-sgd --batch-size 6,2 --placement=2x2 --do_train".split())
    (['--local-sgd', '--batch-size', '6,2', '--placement=2x2'], ['--seed', '1', '--do_train'])
    """
    known = (flag for flag in FIT_FLAGS if flag.group in LAYOUT_GROUPS or flag.field in _OTHER_TRAINER_FLAGS)
    flags = {spelling: flag for flag in known for spelling in (*flag.spellings, *flag.negations)}
    ours = list[str]()
    others = list[str]()
    rest = list(words)
    while rest:
        name, equals, _ = rest[0].partition("=")
        flag = flags.get(name)
        takes_value = flag is not None and flag.convert is not None and not equals
        has_value = takes_value and len(rest) > 1 and not rest[1].startswith("--")
        argument = [rest.pop(0)]
        if has_value:
            argument.append(rest.pop(0))
        if name == "--batch-size":
            is_ours = "," in argument[-1]
        else:
            is_ours = flag is not None and name not in own
        if is_ours:
            ours += argument
        else:
            others += argument
    return ours, others


def only_rank_zero_warns() -> AbstractContextManager[None]:
    """Return a context for parsing options: every rank parses the same options, and only rank 0 warns."""
    rank = next((os.environ[name] for name in _RANK_VARIABLES if name in os.environ), "0")
    return nullcontext() if rank == "0" else muted()


def values_of_run(merged: Merged) -> dict[str, Any]:
    """Return merged options as this process uses them: with a trial's own paths, and all paths expanded."""
    values = with_own_state(merged.values, os.environ)
    return with_expanded_paths(values, os.environ, from_preset=merged.from_preset)


def _parse(argv: Sequence[str], parser: OneLineParser, *, task: str) -> Settings:
    defaults = vars(parser.parse_args([]))

    def typed_in(words: Sequence[str]) -> Layer:
        not_typed = object()
        parsed = vars(parser.parse_args(words, Namespace(**dict.fromkeys(defaults, not_typed))))
        return Layer({field: value for field, value in parsed.items() if value is not not_typed})

    def build(merged: Merged) -> Settings:
        values = defaults | values_of_run(merged)
        set_log_level(values["log_level"])
        values["pipeline"] = merged.schedule
        has_typed_model = "model" in merged.values and "model" not in merged.from_preset
        if task == "bert" and values["init"] and values["bert_config"] is None and not has_typed_model:
            values["bert_config"] = config_beside_weights(values["init"], values["model"])
        typed = sorted(merged.values.keys() - merged.from_preset)
        settings = Settings(task=task, typed=tuple(typed), **values)
        for entry in merged.dropped:
            if entry.layer.preset is None:
                logger.info(f"{USER_ARGS}: {entry.note}")
        return settings

    with only_rank_zero_warns():
        try:
            of_variable = typed_in(arguments_in(os.environ, USER_ARGS))
            of_command = typed_in(argv)
            preset = of_command.values.get("preset", of_variable.values.get("preset"))
            if preset is None:
                return merge([of_variable, of_command], build)
            return settings_with_preset(read_preset(preset, os.environ), [of_variable, of_command], build, task=task)
        except UserError as error:
            parser.error(str(error))


def _argument(flag: Flag, names: Collection[str], default: Any) -> dict[str, Any]:
    shown = format_default(default)
    text = (
        flag_description(flag, names)
        if NAMES in flag.help
        else flag.help + (f", or {PLUGIN_SYNTAX}" if flag.plugin else "")
    )
    text = (text + (f" (default: {shown})" if shown else "")).replace("%", "%%")
    if flag.convert is None:
        return {"action": "store_true", "default": default, "help": text}
    extra = {} if flag.const is None else {"nargs": "?", "const": flag.const}
    metavar = flag.metavar or "{" + ",".join(names) + "}"
    return {"type": _converter(flag.convert), "default": default, "help": text, "metavar": metavar, **extra}


def _converter(convert: Convert) -> Convert:
    """Wrap `convert` to raise ArgumentTypeError: argparse shows its message, but not a ValueError's."""

    def converted(text: str) -> Any:
        try:
            return convert(text)
        except InvalidValue as error:
            raise ArgumentTypeError(error.reason) from None  # argparse names the option
        except UserError as error:
            raise ArgumentTypeError(str(error)) from None
        except ValueError:
            kind = "a whole number" if convert is int else "a number"
            raise ArgumentTypeError(f"{text!r} is not {kind}") from None

    return converted


def format_default(default: Any) -> str:
    if default is None or isinstance(default, bool) or default == "":
        return ""
    if isinstance(default, tuple):
        return ",".join(map(format_default, default))
    return f"{default:g}" if isinstance(default, float) else str(default)
