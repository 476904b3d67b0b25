"""The one rule by which options from several sources combine.

    defaults < preset < keyword arguments < HETURUN_ARGS < command line < flags of a trial or a plan

Each source is a `Layer`, and `merge` applies them in order:

1. An option overrides the same option of earlier layers, and the options that its `replaces` lists. A choice of the
   synchroniser replaces any earlier choice.
2. An option that depends on others is dropped if a later layer has changed what it needs. A preset's option is dropped
   whenever it does not suit the command. By the same rule, a synchroniser that sends exact values by default, such as
   all-reduce, never inherits a compressor, from a preset or from before the layer that chooses the synchroniser.
3. Any other conflict is an error, so an option is never dropped in favour of an earlier layer.

This module does not import torch.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipeline.core.options.flags import Flag, as_typed, option
from pipeline.errors import UserError
from pipeline.schedules.config import SPLITTING
from pipeline.settings import FLAGS
from pipeline.sync.config import synchroniser_name
from pipeline.sync.registry import SWITCHES, SYNC_FIELDS, SYNCHRONISERS, chooses_synchroniser, chosen, takes_codecs

FLAGS_BY_FIELD: Mapping[str, Flag] = {flag.field: flag for flag in FLAGS}
SYNCHRONISER = "synchroniser"  # pseudo-field for the synchroniser that the real fields choose


class Layer(NamedTuple):
    """The options from one source, as field -> value.

    Attributes:
        preset: the value of --preset, if the layer is that file.
    """

    values: Mapping[str, Any]
    preset: str | None = None


class Dropped(NamedTuple):
    """An option that is not in effect.

    Attributes:
        is_replaced: whether another option has taken its place; else it conflicts with the other options.
    """

    field: str
    value: Any
    layer: Layer
    reason: str
    is_replaced: bool

    @property
    def note(self) -> str:
        """The line that tells the user about the dropped option."""
        return f"dropped {as_typed(self.field, self.value)}: {self.reason}"


@dataclass
class Merged:
    """The options that are in effect after some layers.

    Attributes:
        values: field -> value, without defaults.
        changed_by: field -> the number of the last layer that has set or removed the field.
    """

    layers: list[Layer] = field(default_factory=list)
    values: dict[str, Any] = field(default_factory=dict)
    changed_by: dict[str, int] = field(default_factory=dict)
    dropped: list[Dropped] = field(default_factory=list)

    def layer_of(self, name: str) -> Layer:
        """Return the layer from which a field of `values` comes."""
        return self.layers[self.changed_by[name]]

    @property
    def from_preset(self) -> tuple[str, ...]:
        """The fields that have their values from a preset."""
        return tuple(name for name in self.values if self.layer_of(name).preset is not None)

    @property
    def schedule(self) -> str:
        """A script's --pipeline: as given; else the default, unless the strongest layer that cares needs PipeDream."""
        if "pipeline" in self.values:
            return str(self.values["pipeline"])
        if chosen(self.values.get) == "hetpipe":
            return "pipedream"
        default: str = FLAGS_BY_FIELD["pipeline"].default
        for name in sorted(self.values, key=self.changed_by.__getitem__, reverse=True):
            flag = FLAGS_BY_FIELD[name]
            suited = [each for each in (default, "pipedream") if flag.suits_schedule(self.values[name], each)]
            if len(suited) == 1:
                return suited[0]
        return default

    def add(self, layer: Layer) -> None:
        """Apply a layer over the earlier ones."""
        number = len(self.layers)
        self.layers.append(layer)
        synchroniser = chosen(self.values.get)
        for name, winner in _replaced(self.values, layer.values).items():
            if name in self.values and name not in layer.values:
                self._drop(name, f"{winner} overrides it", by=number, is_replaced=True)
        self.values |= layer.values
        self.changed_by |= dict.fromkeys(layer.values, number)
        if chooses_synchroniser(layer.values.get) or chosen(self.values.get) != synchroniser:
            self.changed_by[SYNCHRONISER] = number

    def loser_of(self, error: UserError) -> str | None:
        """Return the option to drop in a conflict; None if the user must resolve the conflict."""
        for name in error.options:
            if name not in self.values or not FLAGS_BY_FIELD[name].is_dependent:
                continue
            if self.layer_of(name).preset is not None or self.changed_by[name] < self._latest(error):
                return name
        return None

    def settle(self, error: UserError) -> bool:
        """Drop the option that loses a conflict, and return whether there is such an option."""
        loser = self.loser_of(error)
        if loser is None:
            return False
        self._drop(loser, error.problem, by=self._latest(error), is_replaced=False)
        return True

    def _latest(self, error: UserError) -> int:
        return max(self.changed_by.get(name, -1) for name in error.options)

    def _drop(self, name: str, reason: str, *, by: int, is_replaced: bool) -> None:
        self.dropped.append(Dropped(name, self.values.pop(name), self.layer_of(name), reason, is_replaced))
        self.changed_by[name] = by


def merge[T](layers: Sequence[Layer], build: Callable[[Merged], T]) -> T:
    """Combine layers, the weakest first, and return what `build` makes of the result.

    Args:
        build: raises `UserError` at a conflict, with the fields that take part as its `options`. It is called again
            after each option that is dropped.

    Raises:
        UserError: from `build`, if no option can be dropped.
    """
    merged = Merged()
    for layer in layers:
        merged.add(layer)
    while True:
        if takes_codecs(merged.values.get):
            name = synchroniser_name(chosen(merged.values.get))
            problem = f"{name} sends uncompressed data unless you also pass --compressor bf16 or int8"
            merged.settle(UserError(problem, options=("compressor", SYNCHRONISER)))
        try:
            return build(merged)
        except UserError as error:
            if not merged.settle(error):
                raise


def by_declarations(merged: Merged) -> Merged:
    """A `build` for a command that is only read: find the conflicts that the options declare, and refuse nothing.

    The values may be the flags' text, and need not be all of a script's options.
    """
    for error in _unmet_needs(merged):
        if merged.loser_of(error) is not None:
            raise error
    return merged


def _unmet_needs(merged: Merged) -> Iterator[UserError]:
    values = merged.values
    others = {flag.field: flag.default for flag in FLAGS} | values
    others["pipeline"] = merged.schedule
    others[SYNCHRONISER] = chosen(values.get)
    for name, value in values.items():
        flag = FLAGS_BY_FIELD[name]
        yield from flag.unmet_needs(value, others)
        if not flag.suits_synchroniser(others[SYNCHRONISER]):
            yield UserError(f"{option(name)} does not apply to this synchroniser", options=(name, SYNCHRONISER))
        if "optimizer" in values and not flag.suits_optimizer(values["optimizer"]):
            yield UserError(f"{option(name)} does not apply to this optimiser", options=(name, "optimizer"))


def _replaced(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields that the options in `later` replace, each with what replaces it."""
    replaced: dict[str, str] = {}
    for name in later:
        replaced |= dict.fromkeys(FLAGS_BY_FIELD[name].replaced_among(earlier), option(name))

    old_synchroniser = chosen(earlier.get)
    if old_synchroniser in SWITCHES and later.get(old_synchroniser) is False:  # for example --no-preduce
        replaced |= dict.fromkeys(sorted(SYNC_FIELDS), as_typed(old_synchroniser, False))
    if chooses_synchroniser(later.get):
        winner = "the command's synchroniser"
        replaced |= dict.fromkeys(sorted(SYNC_FIELDS), winner)
        entry = SYNCHRONISERS.get(chosen(later.get))
        has_own_schedule = entry is not None and bool(entry.schedule)
        schedule = earlier.get("pipeline")
        if chooses_synchroniser({"pipeline": schedule}.get) or (has_own_schedule and schedule in SPLITTING):
            replaced["pipeline"] = winner
    return replaced


class Argument(NamedTuple):
    """One of heturun's flags on a command line, or any other word, whose `field` is empty.

    Attributes:
        value: the text after the flag; True or False for a switch; None if the text is missing or turned off.
    """

    words: Sequence[str]
    field: str = ""
    value: str | bool | None = None


def read_arguments(words: Sequence[str], own_flags: Collection[str] = ()) -> list[Argument]:
    """Divide a command line into arguments, without converting or checking a value.

    Args:
        own_flags: the flags that the script defines itself.

    >>> [argument[1:] for argument in read_arguments("a.py --seed=1 --resume --no-preduce".split())]
    [('', None), ('seed', '1'), ('resume', ''), ('preduce', False)]
    """
    by_spelling = {spelling: flag for flag in FLAGS for spelling in (*flag.spellings, *flag.negations)}
    arguments = []
    rest = list(words)
    while rest:
        word = rest.pop(0)
        name, equals, text = word.partition("=")
        flag = by_spelling.get(name)
        if flag is None or name in own_flags:
            arguments.append(Argument([word]))
        elif name in flag.negations:
            arguments.append(Argument([word], flag.field, flag.default))
        elif flag.convert is None:
            arguments.append(Argument([word], flag.field, True))
        elif equals:
            arguments.append(Argument([word], flag.field, text))
        elif rest and not rest[0].startswith("--"):
            text = rest.pop(0)
            arguments.append(Argument([word, text], flag.field, text))
        else:
            arguments.append(Argument([word], flag.field, flag.const))
    return arguments


def layer_of_words(words: Sequence[str], own_flags: Collection[str] = ()) -> Layer:
    """Return heturun's flags among `words`, with their text as values. A repeated flag keeps its last value."""
    arguments = read_arguments(words, own_flags)
    return Layer({argument.field: argument.value for argument in arguments if argument.field})


def without_overridden(words: Sequence[str], later: Sequence[str], own_flags: Collection[str] = ()) -> list[str]:
    """Return a command line without what the flags in `later` override, so that `later` can be appended to it.

    >>> without_overridden("a.py --preduce --overlap-sync --seed 1".split(), ["--sync", "allreduce"])
    ['a.py', '--seed', '1']
    """
    earlier = layer_of_words(words, own_flags)
    merged = merge([earlier, layer_of_words(later)], by_declarations)
    kept: list[str] = []
    for argument in read_arguments(words, own_flags):
        is_in_effect = argument.field in merged.values and merged.layer_of(argument.field) is earlier
        if is_in_effect or not argument.field:
            kept += argument.words
    return kept
