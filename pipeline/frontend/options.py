"""Resolve the options of `fit` and `Pipeline`: defaults < keyword arguments < HETURUN_ARGS < `argv`."""

import os
import sys
import threading
import traceback
from collections.abc import Iterable, Mapping, Sequence
from numbers import Number
from typing import Any, NamedTuple

import numpy as np
import torch

from pipeline.cli import GivenOptionsParser, only_rank_zero_warns, values_of_run
from pipeline.core.extra_arguments import ADDED_ARGS, USER_ARGS, arguments_in
from pipeline.core.log import set_log_level
from pipeline.core.options.flags import OFF_IS_A_CHOICE, Flag, negation, option
from pipeline.core.registry import nearest
from pipeline.errors import UserError
from pipeline.frontend.trainer_names import advice_for
from pipeline.precedence import Layer, Merged, merge
from pipeline.report.progress import in_notebook
from pipeline.settings import FIT_FLAGS, FLAGS, Settings, fit_settings

_OWN_FLAGS = "if the script has its own flags, pass argv=[], or set argv= to the leftovers of parse_known_args"


class Options(NamedTuple):
    """The settings of a call, and where they came from.

    Attributes:
        keywords: field -> value, for the keyword arguments that are in effect.
        flags: field -> value, for the flags that are in effect.
        notes: a line for each option that a flag has displaced.
    """

    settings: Settings
    keywords: Mapping[str, Any]
    flags: Mapping[str, Any]
    notes: tuple[str, ...] = ()

    @property
    def given(self) -> frozenset[str]:
        """The fields that are not defaults."""
        return frozenset({*self.keywords, *self.flags})


def resolve_options(
    keywords: Mapping[str, Any], argv: Sequence[str] | None = None, *, of_loader: Mapping[str, int] | None = None
) -> Options:
    """Return the options of a call. `argv` defaults to `default_argv()`.

    Args:
        of_loader: the batch size and the workers of a DataLoader, which count as keyword arguments.

    Raises:
        UserError: an option is unknown or invalid, or two conflict.
    """
    if isinstance(argv, str):
        raise UserError(f"argv={argv!r}: expected a list of strings, as in argv={argv.split()}")
    if argv is not None and (isinstance(argv, Mapping | bytes) or not isinstance(argv, Iterable)):
        raise UserError(f"argv={_shown(argv)}: expected a list of strings, as in argv=['--epochs', '3']")
    if argv is None:
        argv = default_argv()
    arguments = [str(argument) for argument in argv]
    loader_options = of_loader or {}
    with only_rank_zero_warns():
        parser = GivenOptionsParser()
        keyword_flags = []
        for name, value in keywords.items():
            keyword_flags += _as_words(name, value)
        by_keyword = parser.given(keyword_flags)

        loader_size = loader_options.get("batch_size")
        keyword_size = keywords.get("batch_size")
        if loader_size is not None and keyword_size is not None and _plain(keyword_size) != loader_size:
            raise UserError(
                f"batch_size={keyword_size}, but the DataLoader has {loader_size}; set it in only one place"
            )
        loader_flags = [f"{option(name)}={value}" for name, value in loader_options.items()]
        by_keyword = parser.given(loader_flags) | by_keyword

        sources = [
            by_keyword,
            parser.given(arguments_in(os.environ, USER_ARGS), note=f"in {USER_ARGS}"),
            parser.given(arguments, note=_note_on(arguments)),
            parser.given(arguments_in(os.environ, ADDED_ARGS)),
        ]
        options = merge([Layer(source) for source in sources], _options_of)
    set_log_level(options.settings.log_level)
    return options


def _options_of(merged: Merged) -> Options:
    """Return the options of a call whose first layer is its keyword arguments."""
    settings = fit_settings(values_of_run(merged))
    keywords = {}
    flags = {}
    for name, value in merged.values.items():
        if merged.changed_by[name] == 0:
            keywords[name] = value
        else:
            flags[name] = value
    return Options(settings, keywords, flags, tuple(entry.note for entry in merged.dropped))


def _note_on(words: Sequence[str]) -> str:
    """Return the remedy for an unknown flag among `words`."""
    known_names = {spelling for flag in FLAGS for spelling in (flag.field, flag.alias)}
    for argument in words:
        if not argument.startswith("--"):
            continue
        given_flag = argument.partition("=")[0]
        name = given_flag.removeprefix("--").replace("-", "_")
        if name in known_names:
            continue
        advice = advice_for(name)
        if advice:
            return f"{given_flag} is a Trainer option: {advice}; {_OWN_FLAGS}"
    return _OWN_FLAGS


def default_argv() -> list[str]:
    """Return the script's arguments; none in a notebook or under pytest, where they are another program's."""
    # pytest's environment variables are unreliable here: a script that a test starts inherits them.
    main_thread_id = threading.main_thread().ident or 0
    frames = traceback.walk_stack(sys._current_frames().get(main_thread_id))
    in_pytest = any(str(frame.f_globals.get("__name__")).startswith("_pytest.") for frame, _ in frames)
    if in_notebook() or in_pytest:
        return []
    return sys.argv[1:]


def _as_words(name: str, value: Any) -> list[str]:
    """Return the flag that a keyword argument stands for, so that both are converted and checked alike."""
    flag = _flag_named(name)
    value = _plain(value)
    if name == "warmup_steps" and isinstance(value, float) and 0 < value < 1:  # as TrainingArguments reads it
        return _as_words("warmup_ratio", value)
    if flag.metavar == "BOOL" and isinstance(value, bool):
        value = str(value)
    if name == "report_to" and value in ([], ()):
        value = None
    takes_no_value = flag.convert is None or flag.const is not None
    has_on_and_off = isinstance(flag.choices, tuple) and "on" in flag.choices and "off" in flag.choices
    if has_on_and_off and isinstance(value, bool):
        value = "on" if value else "off"
    if value is False and name in OFF_IS_A_CHOICE:
        return [negation(name)]
    if value is None or (takes_no_value and value is False):
        return []
    if takes_no_value and value is True:
        return [option(name)]
    takes_list = name in ("batch_size", "microbatches") or "," in (flag.metavar or "")
    if takes_list and isinstance(value, tuple | list):
        values = [_plain(item) for item in value]
    else:
        values = [value]
    kinds, expected = _accepted(flag, takes_list=takes_list)
    if not values or any(isinstance(item, bool) or not isinstance(item, kinds) for item in values):
        raise UserError(f"{name}={_shown(value)}: expected {expected}; --help describes {option(name)}")
    texts = [os.fsdecode(item) if isinstance(item, os.PathLike) else str(item) for item in values]
    return [f"{option(name)}={','.join(texts)}"]


def _accepted(flag: Flag, *, takes_list: bool) -> tuple[tuple[type, ...], str]:
    """Return the types of an option's values, and their description. A string is read as on the command line."""
    if flag.convert is None:
        return (), "True or False"
    if flag.metavar == "BOOL":
        return (str,), "True or False"
    if flag.metavar == "NAME,NAME":
        return (str,), "a name or a list of names"
    if takes_list:
        return (str, Number), "a number or a list of numbers"
    if flag.metavar in ("FILE", "DIR"):
        description = "a path" if flag.const is None else "a path, True or False"
        return (str, os.PathLike), description
    if flag.field == "name":
        return (str, os.PathLike, Number), "a string"
    if flag.convert is str or flag.choices:
        return (str, os.PathLike, torch.device), "a string"
    return (str, Number), "a number"


def _plain(value: Any) -> Any:
    """Return a scalar of NumPy or torch as a Python value."""
    is_scalar = isinstance(value, torch.Tensor | np.ndarray | np.bool_) and value.ndim == 0
    return value.item() if is_scalar else value


def _shown(value: Any) -> str:
    return f"{' '.join(repr(value).split()):.80}"


def _flag_named(name: str) -> Flag:
    flags = {spelling: flag for flag in FIT_FLAGS for spelling in (flag.field, flag.alias) if spelling}
    if name in flags:
        return flags[name]
    if any(flag.field == name for flag in FLAGS):
        raise UserError(f"{name}= applies only to the built-in models and data sets; remove it")
    if name == "replan":
        raise UserError(
            "replan= is a launcher option; pass --replan to heturun, as in heturun -w 4 --replan python3 SCRIPT"
        )
    advice = advice_for(name)
    if advice:
        raise UserError(f"{name}= is not an option of heturun; {advice}")
    suggestion = "learning_rate" if name == "lr" else nearest(name, list(flags))
    remedy = f"did you mean {suggestion}=?" if suggestion else "--help lists the options"
    raise UserError(f"unknown option {name}=; {remedy}")
