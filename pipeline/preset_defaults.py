"""A preset as the weakest layer of a training script's options, and the checks that keep its values consistent.

`pipeline.precedence` combines the layers. A preset's learning rate is meant for its optimiser and its global batch, so
typed flags that change either of the two are checked here.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.core.options.flags import OFF_IS_A_CHOICE, Flag, option
from pipeline.core.options.flags import as_typed as as_typed
from pipeline.core.options.presets import SWITCH_VALUES, Preset, read_preset
from pipeline.core.registry import nearest
from pipeline.errors import UserError, attempt
from pipeline.precedence import FLAGS_BY_FIELD, SYNCHRONISER, Layer, Merged, by_declarations, layer_of_words, merge
from pipeline.settings import FLAGS, Settings, default_settings
from pipeline.sync.registry import SYNC_FIELDS

_RATES = ("learning_rate", "warmup_from", "lr_pieces")  # the options whose values are learning rates


def settings_with_preset(
    preset: Preset, typed: Sequence[Layer], build: Callable[[Merged], Settings], *, task: str
) -> Settings:
    """Return the settings of a command with a preset.

    Args:
        typed: the flags that the user has given.
        build: makes the settings from merged options, and the script's defaults for all other options.

    Raises:
        UserError: the preset has an unknown flag or an invalid value, or options conflict.
    """
    values = preset_values(preset, task)

    def build_with_record(merged: Merged) -> Settings:
        unsuited = [entry.field for entry in merged.dropped if entry.layer.preset and not entry.is_replaced]
        settings = replace(build(merged), from_preset=merged.from_preset, preset_unsuited=tuple(unsuited))
        notes = [entry.note for entry in merged.dropped if entry.layer.preset]
        notes += [*_optimizer_notes(settings, values), *_global_batch_notes(settings, values)]
        return replace(settings, preset_notes=tuple(notes), rate_batch=_rate_batch(settings, values))

    try:
        settings = merge([Layer(values, preset.name), *typed], build_with_record)
    except UserError as error:
        typed_fields = {name for layer in typed for name in layer.values}
        involved = [name for name in error.options if name in values and name not in typed_fields]
        if involved:
            raise UserError(f"{error} (--preset {preset.name} sets {option(involved[0])})") from None
        without_preset = attempt(lambda: merge(typed, build))
        if isinstance(without_preset, UserError) and str(without_preset) == str(error):
            raise
        raise UserError(f"{error} (with the flags of --preset {preset.name})") from None
    _check_rates(settings, values)
    return settings


def with_choice(settings: Settings, options: Mapping[str, Any]) -> Settings:
    """Return the settings as if `options` had been typed in place of the command's schedule or synchroniser.

    The flags of a preset that depend on this choice are dropped or applied, as in a run with these options.

    Raises:
        UserError: `options` conflict with another typed option.
    """
    adaptable = {}
    if settings.preset is not None:
        for name, value in preset_values(read_preset(settings.preset, os.environ), settings.task).items():
            is_left_to_preset = name in settings.from_preset or name in settings.preset_unsuited
            if is_left_to_preset and _depends_on_choice(FLAGS_BY_FIELD[name]):
                adaptable[name] = value
    choice = {name: getattr(settings, name) for name in (*SYNC_FIELDS, "pipeline")}
    defaults = {name: FLAGS_BY_FIELD[name].default for name in (*adaptable, *choice)}
    layers = [Layer(adaptable, settings.preset), Layer(choice), Layer(options)]
    typed = tuple(sorted({*settings.typed, *options}))

    def build(merged: Merged) -> Settings:
        values: dict[str, Any] = defaults | merged.values | {"pipeline": merged.schedule}
        return replace(settings, typed=typed, **values)

    return merge(layers, build)


def _depends_on_choice(flag: Flag) -> bool:
    return bool(flag.requires_sync) or any(need.field in ("pipeline", SYNCHRONISER) for need in flag.needs)


def flags_in_effect(preset: Preset | None, sources: Sequence[Sequence[str]]) -> dict[str, str | None]:
    """Return flag -> text of a command that is only read; None for a switch. `sources` are words, the weakest first."""
    layers = [layer_of_words(words) for words in sources]
    if preset is not None:
        texts: dict[str, Any] = {}
        for flag in FLAGS:
            for spelling in set(flag.spellings) & preset.flags.keys():
                text = preset.flags[spelling]
                texts[flag.field] = _switch_value(flag, text) if _sets_switch(flag, text) else text
        layers.insert(0, Layer(texts, preset.name))

    flags: dict[str, str | None] = {}
    for name, value in merge(layers, by_declarations).values.items():
        flag = FLAGS_BY_FIELD[name]
        if not (flag.is_switch and value == flag.default):
            flags[option(name)] = value if isinstance(value, str) else None
    return flags


def describe_preset(settings: Settings) -> list[str]:
    """Return the lines that say what a run's preset has set, and what it has not."""
    if settings.preset is None:
        return []
    flags = " ".join(as_typed(field, getattr(settings, field)) for field in settings.from_preset)
    heading = f"preset {settings.preset}"
    return [f"{heading} sets {flags or 'nothing'}", *(f"{heading}: {note}" for note in settings.preset_notes)]


def _optimizer_of(values: Mapping[str, Any], task: str) -> str:
    """Return the optimiser that a preset is written for."""
    return str(values.get("optimizer") or default_settings(task).optimizer)


def _check_rates(settings: Settings, values: Mapping[str, Any]) -> None:
    """Refuse a preset's learning rates under an optimiser that needs rates of a different magnitude."""
    meant_for = _optimizer_of(values, settings.task)
    if settings.evaluate or meant_for not in OPTIMIZERS or settings.optimizer not in OPTIMIZERS:
        return
    usual_rate = OPTIMIZERS[settings.optimizer].usual_rate
    if OPTIMIZERS[meant_for].usual_rate == usual_rate:
        return
    for name in _RATES:
        if name in settings.from_preset and getattr(settings, name):
            remedy = f"also set {option(name)}"
            if name == "learning_rate":
                remedy += f", such as {usual_rate:g}"
            raise UserError(
                f"--optimizer {settings.optimizer} needs learning rates of a different magnitude: "
                f"--preset {settings.preset} sets {as_typed(name, values[name])}, which is meant for {meant_for}",
                remedy=remedy,
                options=("optimizer", name),
            )


def _optimizer_notes(settings: Settings, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note for each value of a preset that may mean something else under the typed optimiser."""
    meant_for = _optimizer_of(values, settings.task)
    if settings.optimizer == meant_for:
        return
    before = OPTIMIZERS.get(meant_for)
    now = OPTIMIZERS.get(settings.optimizer)
    if before is None or now is None:  # nothing is known about a plug-in optimiser
        doubtful = ["learning_rate", "weight_decay"]
    else:
        doubtful = ["weight_decay"] if before.decouples_decay != now.decouples_decay else []
    if settings.optimizer == "muon":
        doubtful.append("momentum")
    for name in doubtful:
        if name in settings.from_preset and values[name]:
            yield f"{as_typed(name, values[name])} is meant for {meant_for}; check that it suits {settings.optimizer}"


def _global_batch_notes(settings: Settings, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note for each value of a preset that is meant for a global batch other than the typed global batch."""
    global_batch = values.get("global_batch")
    if global_batch in (None, settings.global_batch):
        return
    meant_for = f"is meant for a global batch of {global_batch}"
    for name in ("max_steps", "warmup_steps"):
        if name in settings.from_preset and values[name]:
            yield f"{as_typed(name, values[name])} {meant_for}, and now covers a different number of samples"


def _rate_batch(settings: Settings, values: Mapping[str, Any]) -> int | None:
    """Return `Settings.rate_batch`. A preset that sets --scale-lr itself gives the learning rate of one batch."""
    if "learning_rate" not in settings.from_preset or values.get("scale_lr", "none") != "none":
        return None
    return values.get("global_batch")


def preset_values(preset: Preset, task: str) -> dict[str, Any]:
    """Return field -> value of a preset, without the switches that it leaves off, unless off is a choice."""
    known: dict[str, Flag] = {}
    for flag in FLAGS:
        if flag.applies_to(task):
            known |= dict.fromkeys(flag.spellings, flag)

    values = {}
    try:
        for name in preset.flags:
            if name == "--preset":
                raise UserError("a preset cannot include another preset; copy that preset's lines instead")
            if name not in known:
                raise UserError(f"train_{task}.py has no option {name}; {_remedy_for_unknown(name, list(known))}")
        for name, text in preset.flags.items():
            flag = known[name]
            if not _sets_switch(flag, text):
                values[flag.field] = _converted(flag, text, task)
            elif SWITCH_VALUES[text.lower()] or flag.field in OFF_IS_A_CHOICE:
                values[flag.field] = _switch_value(flag, text)
    except UserError as error:
        raise UserError(f"--preset {preset.name}: {error}") from None
    return values


def _sets_switch(flag: Flag, text: str) -> bool:
    return flag.is_switch and text.lower() in SWITCH_VALUES


def _switch_value(flag: Flag, text: str) -> Any:
    if not SWITCH_VALUES[text.lower()]:
        return flag.default
    return True if flag.convert is None else flag.const


def _remedy_for_unknown(name: str, known: list[str]) -> str:
    for flag in FLAGS:
        if option(flag.field) == name:
            return f"use this preset with train_{flag.tasks[0]}.py"
        if name in flag.negations:
            return f"write `{option(flag.field).removeprefix('--')}: false`"
    near = nearest(name, known)
    return f"did you mean {near}?" if near else "--help-all lists the options"


def _converted(flag: Flag, text: str, task: str) -> Any:
    given = f"{option(flag.field)} {text}"
    if flag.convert is None:
        raise UserError(f"{given}: expected true or false")
    if flag.metavar == "BOOL":  # YAML's other words for true and false
        text = str(SWITCH_VALUES.get(text.lower(), text))
    if flag.convert is int and "e" in text.lower():  # as in 1e5
        with suppress(ValueError):
            text = f"{float(text):.17g}"
    try:
        value = flag.convert(text)
    except UserError:
        raise
    except ValueError:
        raise UserError(f"{given}: expected {'a whole number' if flag.convert is int else 'a number'}") from None
    flag.check(value, task)
    return value
