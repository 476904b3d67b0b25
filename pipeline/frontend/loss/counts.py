"""Decide whether the number that a loss divides by is one that heturun can count, whatever the data are.

The few operators that compute it from the batch's entries are run again on made-up entries, which have every kind of
label. So it does not matter which labels happen to be in the traced samples.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from pipeline.frontend.loss.trace import CROSS_ENTROPY, ENTRY, LAYER, Node, nodes_in
from pipeline.loading.counting import LabelCount
from pipeline.models.labels import IGNORE_INDEX

DRAWS = 24
TOLERANCE = 2e-5  # allows for the epsilon in a denominator
REPEATS = 1 << 16  # a batch is also taken to be repeated this often, so that an upper limit on its count shows
MAX_REPLAYED = 64  # operators
MAX_COMPARED = 8  # elements of a constant that are tried as labels
MAX_LABEL = 1 << 30  # a comparison with a larger number singles out no label
_CLASSES = (0, 1, 2, 3)
_WEIGHTS = (0.0, 0.25, 1.0, 2.5)
_MISSING = (-1.0, math.nan, math.inf, -math.inf)  # what marks a missing target
_NEVER_NEGATIVE = ("input_ids", "attention_mask")
_ZERO_IF_FIRST_IS = frozenset(
    """div neg abs pow sqrt relu sum mean view _unsafe_view squeeze unsqueeze permute transpose t expand select slice
    clone detach alias _to_copy""".split()  # noqa: SIM905
)


class CannotReplay(Exception):
    """A value depends on more than the batch's entries and small constants."""


def count_of(divisors: Sequence[Node], sizes: Sequence[int], *, power: int = 0) -> LabelCount | None:
    """Return the count that a divisor is a constant multiple of; None for the number of samples.

    Args:
        divisors: the divisor in each trace; or the mask that selects, or the cross-entropy that divides by its labels.
        sizes: each trace's number of samples. The divisor is multiplied by this `power` of it.

    Raises:
        CannotReplay: it is no such count.
    """
    nodes = _ancestors(divisors[0])
    entries = [node for node in nodes if node.name == ENTRY]
    compared = [node.arguments.get(name) for node in nodes for name in ("other", "ignore_index", "test_element")]
    for constant in (parent for node in nodes if node.is_mask for parent in node.parents if not parent.is_of_batch):
        compared += _replay(constant, {}).flatten()[:MAX_COMPARED].tolist()
    numbers = {value for value in compared if isinstance(value, int | float) and abs(value) < MAX_LABEL}
    counts = [count for entry in entries for count in _candidates(entry, nodes, numbers)]
    masks = [entry.key for entry in entries if entry.key is not None]
    masked = [replace(count, mask=key) for count in counts for key in masks if key != count.key]
    candidates = [None, *counts, *(masked if _counts_labels(divisors[0]) else ())]
    for is_mask in (False, True):  # an entry of zeros and ones is first tried with other values too
        for count in candidates:
            ratios = _ratios(divisors, sizes, count, numbers, power=power, is_mask=is_mask)
            try:
                first = next(ratios, 0.0)
                if first > 0 and all(math.isclose(ratio, first, rel_tol=TOLERANCE) for ratio in ratios):
                    return count
            except IndexError, RuntimeError:  # the made-up labels do not suit the loss
                continue
    raise CannotReplay


def _ancestors(node: Node) -> list[Node]:
    found = [node]
    for each in found:
        parents = (
            nodes_in([each.arguments["target"], each.arguments["weight"]]) if _counts_labels(each) else each.parents
        )
        if each.name == LAYER or len(found) > MAX_REPLAYED:
            raise CannotReplay
        found += [parent for parent in dict.fromkeys(parents) if parent not in found]
    return found


def _counts_labels(node: Node) -> bool:
    return node.name == CROSS_ENTROPY


def _candidates(entry: Node, nodes: Sequence[Node], numbers: set[float]) -> Iterator[LabelCount]:
    assert entry.value is not None
    if entry.key is None:
        return
    weights: list[tuple[float, ...]] = [()]
    for node in nodes:
        for table in nodes_in([node.arguments.get("weight"), node.arguments.get("self")]):
            if not table.is_of_batch and len(table.shape) == 1 and node.name in (CROSS_ENTROPY, "index", "gather"):
                weights.append(tuple(_replay(table, {}).tolist()))
    for shifted in (False, True)[: entry.value.dim()]:
        if entry.value.dtype is torch.bool:
            yield from (LabelCount(entry.key, shifted, ignored) for ignored in (0, 1))
            continue
        labels = sorted(int(number) for number in numbers if number == int(number))
        weighted = LabelCount(entry.key, shifted, ignored=0, adds_values=True)
        if entry.value.is_floating_point():
            yield weighted
            yield from (LabelCount(entry.key, shifted, ignored) for ignored in (0, *labels))
        else:
            for ignored in dict.fromkeys([IGNORE_INDEX, min(0, int(entry.value.min())), *labels]):
                yield from (LabelCount(entry.key, shifted, ignored, each) for each in weights)
            yield weighted
        yield from (LabelCount(entry.key, shifted, each, ignores_negative=True) for each in (IGNORE_INDEX, *labels))


def _ratios(
    divisors: Sequence[Node],
    sizes: Sequence[int],
    count: LabelCount | None,
    numbers: set[float],
    *,
    power: int,
    is_mask: bool,
) -> Iterator[float]:
    """Yield the divisor over the count for made-up entries.

    Some have only one element to count. In others, each further entry has a single value, as `any` may look for.
    """
    generator = torch.Generator().manual_seed(0)
    for divisor, size in zip(divisors, sizes, strict=True):
        nodes = _ancestors(divisor)
        compares = any(node.is_mask and node.name != ENTRY for node in nodes)
        entries = [node for node in nodes if node.name == ENTRY]
        domains = {}
        for entry in entries:
            may_be_labels = _counts_labels(divisor) and count is not None and entry.key not in (count.key, count.mask)
            may_be_labels |= divisor.is_mask and "mask" not in str(entry.key)  # as in `output[classes == 1]`
            domains[entry] = _domain(entry, count, numbers, is_mask=is_mask and not may_be_labels, compares=compares)
        further = [entry for entry in entries if count is None or entry.key != count.key]
        for draw in range(DRAWS + max((len(domains[entry]) for entry in further), default=0)):
            values = {}
            for entry, domain in domains.items():
                values[entry] = domain[torch.randint(len(domain), entry.shape, generator=generator, device="cpu")]
                if entry in further and draw >= DRAWS:
                    values[entry].fill_(domain[draw % len(domain)])
                elif count is not None and entry.key == count.key and draw < len(domain):
                    values[entry].fill_(count.ignored).view(-1)[-1] = domain[draw]
            counted = size if count is None else count({entry.key: value for entry, value in values.items()})
            if counted:
                repeats = REPEATS if draw == DRAWS - 1 else 1
                yield _divisor_value(divisor, values, repeats) * (size * repeats) ** power / (counted * repeats)


def _domain(entry: Node, count: LabelCount | None, numbers: set[float], *, is_mask: bool, compares: bool) -> Tensor:
    """Return the values that an entry may have: those that it has, and others that a loss may treat differently.

    If the divisor `compares` values, a float entry is taken for targets, and never for a mask.
    """
    value = entry.value
    assert value is not None
    if value.dtype is torch.bool:
        return torch.tensor([False, True], device="cpu")
    seen = torch.unique(value)
    seen = torch.cat([seen[:4], seen[-2:]]).tolist()
    own = count if count is not None and count.key == entry.key else None
    is_float = value.is_floating_point()
    if own:
        may_be_mask = own.ignored == 0 and not (is_float and compares)
    else:
        may_be_mask = count is not None and not is_float
    if is_mask and may_be_mask and value.dim() > 1 and set(seen) <= {0, 1}:
        return torch.tensor([0, 1], dtype=value.dtype, device="cpu")
    if is_float:
        near = [number + step for number in sorted(numbers) for step in (-1, 0, 1)]
        others = [] if own and own.adds_values else [*near, *_MISSING]
        return torch.tensor([*_WEIGHTS, *seen, *others], device="cpu").to(value.dtype)

    values = {*seen, *_CLASSES, *(int(number) + step for number in numbers for step in (0, 1) if number >= 0)}
    negative = {IGNORE_INDEX, -1, *(int(number) for number in numbers if number < 0)}
    if own and own.class_weights:
        values = {label for label in values if label < len(own.class_weights)}
    if own and (own.adds_values or own.class_weights):
        negative = {own.ignored if own.adds_values or own.ignored < 0 else IGNORE_INDEX}
    if value.dtype.is_signed and entry.key not in _NEVER_NEGATIVE:
        values |= negative
    return torch.tensor(sorted(values), device="cpu").to(value.dtype)


def _divisor_value(node: Node, entries: Mapping[Node, Tensor], repeats: int) -> float:
    """Return a divisor for a batch that consists of `repeats` copies of these entries."""
    if node.is_mask:
        return repeats * float(_replay(node, entries).sum())
    if not _counts_labels(node):
        sums = [each for each in _ancestors(node) if _adds_rows(each)] if repeats > 1 else []
        first = [each for each in sums if not any(map(_adds_rows, _ancestors(each)[1:]))]
        return float(_replay(node, {**entries, **{each: repeats * _replay(each, entries).float() for each in first}}))
    labels = _replay(node.arguments["target"], entries).long()
    labels = labels[labels != node.arguments["ignore_index"]]
    weight = node.arguments["weight"]
    return repeats * float(len(labels) if weight is None else _replay(weight, entries)[labels[labels >= 0]].sum())


def _adds_rows(node: Node) -> bool:
    if node.name not in ("sum", "count_nonzero", "dot") or not node.is_of_batch:
        return False
    dims = node.arguments.get("dim") or [0]
    return any(dim in (0, -len(node.arguments["self"].shape)) for dim in (dims if isinstance(dims, list) else [dims]))


def _replay(node: Node, entries: Mapping[Node, Tensor]) -> Tensor:
    """Return a node's value on the CPU, if the entries have these values."""
    if node in entries:
        return entries[node]
    if node.op is None:
        if node.is_of_batch or node.value is None:
            raise CannotReplay
        return node.value.detach().cpu()
    if torch.Tag.nondeterministic_seeded in node.op.tags:
        raise CannotReplay

    def value_of(argument: Any) -> Any:
        if isinstance(argument, list):
            return [value_of(item) for item in argument]
        if isinstance(argument, torch.device):
            return torch.device("cpu")
        if argument is torch.float16:  # a count of repeated samples would overflow
            return torch.float32
        return _replay(argument, entries).clone() if isinstance(argument, Node) else argument

    schema = node.op._schema.arguments
    args = [value_of(node.arguments[argument.name]) for argument in schema if not argument.kwarg_only]
    kwargs = {argument.name: value_of(node.arguments[argument.name]) for argument in schema if argument.kwarg_only}
    result = node.op(*args, **kwargs)
    return result if isinstance(result, Tensor) else result[node.output]


def vanishes(node: Node, count: LabelCount) -> bool:
    """Whether a sum is zero for samples with nothing to count, which get no weight."""

    def blank(part: Any) -> Tensor | None:
        """Return an argument's value if nothing is to be counted; None if it depends on other data."""
        if not isinstance(part, Node):
            return torch.tensor(part, device="cpu")
        try:
            entries = [each for each in _ancestors(part) if each.name == ENTRY and each.key == count.key]
            return _replay(part, {each: torch.full_like(each.value, count.ignored) for each in entries})  # type: ignore[arg-type]
        except CannotReplay, IndexError, RuntimeError:
            return None

    def is_zero(part: Any) -> bool:
        if (value := blank(part)) is not None:
            return not value.any()
        arguments = part.arguments
        if part.name in ("mul", "dot", "mm", "bmm", "mv", "bitwise_and"):
            return any(map(is_zero, part.parents))
        if part.name in ("add", "sub"):
            return is_zero(arguments["self"]) and is_zero(arguments["other"])
        if part.name == CROSS_ENTROPY:
            labels = blank(arguments["target"])
            if labels is None:
                return False
            if count.ignores_negative and arguments["ignore_index"] < 0:  # it accepts no other negative label
                return bool((labels < 0).all())
            return bool((labels == arguments["ignore_index"]).all())
        if part.name in ("where", "masked_fill"):
            names = ("condition", "self", "other") if part.name == "where" else ("mask", "value", "self")
            condition, if_true, if_false = (arguments[name] for name in names)
            chosen = blank(condition)
            if chosen is not None and chosen.all() == chosen.any():
                return is_zero(if_true if chosen.all() else if_false)
        if arguments.get("weight") is not None and part.name.startswith("binary_cross_entropy"):
            return is_zero(arguments["weight"])
        return part.name in _ZERO_IF_FIRST_IS and is_zero(arguments["self"])

    return is_zero(node)
