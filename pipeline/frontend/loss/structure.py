"""Decide from a loss's operators, not from its values, whether a batch may be split.

The loss is traced on two and on three samples (`trace.py`). The axis whose size differs is that of the samples.
From the batch's entries and the last layers' outputs on, each tensor is one of:

    a constant    no sample affects it
    rows          each element belongs to one sample; only operators that keep the samples apart preserve this
    selected      the rows at which a mask of the batch is true
    a total       a sum of terms, each of which is a sum or a mean over the samples

A loss may be split if it is a total whose terms are all sums, or all means with one count. Means with several
counts allow it for the batches in whose parts the counts are proportional.

An operator that no table lists, or that gets rows in another argument than its table names, leaves the loss unproven.
"""

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from pipeline.frontend.loss.counts import CannotReplay, count_of, vanishes
from pipeline.frontend.loss.trace import CONSTANT, CROSS_ENTROPY, ENTRY, GIVEN_COUNT, LAYER, WRITE, Node, nodes_in
from pipeline.loading.counting import Counts, LabelCount

SIZES = (2, 3)  # the samples in the two traces


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


def _table(text: str) -> dict[str, list[str]]:
    """Return operator -> the arguments that may hold rows: those after its colon, or else `self`."""
    items = (item.partition(":") for item in text.split())
    return {name: (arguments or "self").split(",") for name, _, arguments in items}


_COPIES = _names("detach alias clone _to_copy lift_fresh lift_fresh_copy")
_RESHAPES = _names("view _unsafe_view _reshape_alias")
_MOVES = _names("squeeze unsqueeze permute transpose t expand")
_FACTORIES = _names("""empty zeros ones full empty_strided new_empty new_zeros new_ones new_full new_empty_strided rand
    randn randint normal""")
_REDUCING_LOSSES = _table("""mse_loss:self,target smooth_l1_loss:self,target huber_loss:self,target
    binary_cross_entropy:self,target,weight binary_cross_entropy_with_logits:self,target,weight,pos_weight
    soft_margin_loss:self,target multi_margin_loss:self,target""")
# Beside those with torch's tag "pointwise", which may have rows in any argument:
_ELEMENTWISE = _table("""copy:self,src fill zero where:condition,self,other masked_fill:self,mask empty_like zeros_like
    ones_like full_like rand_like randn_like randint_like uniform bernoulli:self,p normal:self,mean,std exponential
    native_dropout:input log_sigmoid_forward softplus hardtanh leaky_relu elu gelu silu mish hardswish hardsigmoid
    floor_divide:self,other rsub:self,other bucketize isin:elements embedding:indices view_as_real view_as_complex""")
# These work along their argument `dim` or `dims`; none means along all axes.
_ALONG_AXES = _table("""sum nansum mean amax amin max:self,other min:self,other argmax argmin prod logsumexp _softmax
    _log_softmax _safe_softmax cumsum cumprod logcumsumexp sort topk var std var_mean norm linalg_vector_norm any
    all count_nonzero gather:self,index scatter:self,index,src index_select:self,index select slice split
    split_with_sizes unbind cat:tensors flip roll _fft_r2c""")
# These treat each index of their first axis by itself, if there are further axes.
_BATCH_FIRST = _table("""convolution:input native_layer_norm:input native_group_norm:input _fused_rms_norm:input
    avg_pool2d avg_pool3d max_pool2d_with_indices _adaptive_avg_pool2d upsample_nearest2d upsample_nearest3d
    upsample_bilinear2d upsample_bicubic2d upsample_trilinear3d constant_pad_nd reflection_pad1d reflection_pad2d
    replication_pad2d pixel_shuffle repeat grid_sampler_2d:input,grid""")
# These treat each matrix in a batch of matrices by itself.
_ON_MATRICES = _table("""tril triu _cdist_forward:x1,x2 _scaled_dot_product_flash_attention:query,key,value
    _scaled_dot_product_flash_attention_for_cpu:query,key,value,attn_mask
    _scaled_dot_product_efficient_attention:query,key,value,attn_bias
    _scaled_dot_product_cudnn_attention:query,key,value,attn_bias""")
_PRODUCTS = {"mm": ("self", "mat2"), "bmm": ("self", "mat2"), "mv": ("self", "vec"), "dot": ("self", "tensor")}
_PRODUCTS |= {"addmm": ("mat1", "mat2"), "baddbmm": ("batch1", "batch2")}
ROWS_IN = _REDUCING_LOSSES | _ELEMENTWISE | _ALONG_AXES | _BATCH_FIRST | _ON_MATRICES
ROWS_IN |= _table(" ".join(_COPIES | _RESHAPES | _MOVES))
ROWS_IN |= _table("""stack:tensors index:self,indices index_put:self,indices,values native_batch_norm:input
    _ctc_loss:log_probs,targets,input_lengths,target_lengths""")
ROWS_IN |= {name: ["self", *factors] for name, factors in _PRODUCTS.items()}
ROWS_IN |= {WRITE: ["self", "other"], LAYER: ["self"], CROSS_ENTROPY: ["input", "target"]}
_TAKE_SIZES = _RESHAPES | _FACTORIES
_TAKE_SIZES |= _names("expand repeat arange slice split split_with_sizes native_group_norm _ctc_loss")
_INDICES = _names("argmax argmin bucketize randint randint_like")
_MEAN = 1  # the argument `reduction` of torch's operators
_NO_END = 1 << 62  # a slice without an end has a larger one


class Term(Enum):
    """A part of a total; a mean with a count other than the samples is its `LabelCount` instead."""

    SUM = auto()
    SAMPLES = auto()  # a mean over the samples
    GIVEN = auto()  # a sum over a count that heturun supplies, and scales to fit any weighting
    WEIGHTS = auto()  # a function of trained weights alone, such as a penalty
    OTHER = auto()


class Structure(NamedTuple):
    """What the operators show.

    Attributes:
        term: what all terms of the loss are, or the counts of its means; None if the values have to show it.
        doubt: why the loss is not proven, as a predicate of "the loss"; empty if it is.
        is_coupled: whether the doubt is that it evidently combines samples.
    """

    term: Term | LabelCount | Counts | None = None
    doubt: str = ""
    is_coupled: bool = False


class _Constant(NamedTuple):
    power: int | None = 0  # it is proportional to this power of the number of samples, if to any
    is_given: bool = False


class _Rows(NamedTuple):
    """Rows, of which each sample has `block` in a row, in turn; None if that is unknown.

    Attributes:
        are_positions: whether their values are their own indices, as from `torch.arange(len(batch))`.
    """

    block: int | None
    are_positions: bool = False


class _Selected(NamedTuple):
    """Elements that were selected by their values; `items` counts the batch's mask which did so, if one did.

    Attributes:
        rows: how many entries of the first axis belong to each counted item.
    """

    items: LabelCount | None = None
    rows: int = 1


class _Total(NamedTuple):
    terms: frozenset[Term | LabelCount]


type _Value = _Constant | _Rows | _Selected | _Total
type _Pair = tuple[Node, Node]  # a tensor in both traces

_OTHER = _Total(frozenset([Term.OTHER]))
_PAIRS = "pairs samples"
SELECTS = "selects elements before a mean"
SEVERAL_COUNTS = "adds means whose counts may differ"
_VARIES = "has other operators for other batches"


class _Stop(Exception):
    """Ends the analysis with its `Structure`."""


def _coupled(doubt: str) -> _Stop:
    return _Stop(Structure(None, doubt, is_coupled=True))


def structure_of(losses: _Pair, *, has_read: bool) -> Structure:
    """Return what the nodes of the loss in the two traces show; `has_read` is as in a `LossTrace`."""
    read = "reads a value of the batch in Python" if has_read else ""
    if all(map(_is_of_library, losses)):
        return Structure(doubt=read)
    analysis = _Analysis()
    try:
        total = analysis.run(losses)
    except _Stop as stop:
        structure: Structure = stop.args[0]
        return structure
    doubt = read or analysis.doubt
    if doubt or not isinstance(total, _Total):
        return Structure(doubt=doubt or "does not depend on the samples")
    if total.terms == {Term.SUM}:
        return Structure(Term.SUM)
    if Term.SUM in total.terms:
        return Structure(doubt="adds a sum over the samples to other terms")
    means = total.terms - {Term.GIVEN, Term.WEIGHTS}
    if len(means) > 1:
        counts = (None if isinstance(mean, Term) else mean for mean in sorted(means, key=repr))
        return Structure(Counts(tuple(counts)))
    return Structure(next(iter(means), None))


def mixes_samples(gradients: _Pair) -> bool:
    """Whether the rows of a tensor, such as the result of a gradient hook, evidently depend on other samples."""
    try:
        if _differing_axes(gradients):
            _Analysis().run(gradients)
    except _Stop as stop:
        return bool(stop.args[0].is_coupled)
    return False


def _is_of_library(node: Node) -> bool:
    """Whether a loss is one of a known library, times a constant."""
    while not node.is_of_library:
        of_batch = [parent for parent in node.parents if parent.is_of_batch]
        is_scaling = node.name == "mul" or (node.name == "div" and of_batch == [node.arguments["self"]])
        if len(of_batch) != 1 or not (is_scaling or node.name in _COPIES | _RESHAPES | {"mean", "squeeze"}):
            return False
        (node,) = of_batch
    return node.is_of_batch and node.shape.numel() == 1 and node.name not in (ENTRY, LAYER)


def _differing_axes(pair: _Pair) -> list[int]:
    few, many = (node.shape for node in pair)
    if len(few) != len(many):
        raise _Stop(Structure(doubt=_VARIES))
    return [axis for axis, sizes in enumerate(zip(few, many, strict=True)) if sizes[0] != sizes[1]]


def _is_proportional(few: float, many: float, power: int = 1) -> bool:
    return math.isclose(few * SIZES[1] ** power, many * SIZES[0] ** power, rel_tol=1e-6)


def _axis_of(pair: _Pair) -> int | None:
    """Return the axis of the samples, if a tensor has one."""
    axes = _differing_axes(pair)
    if len(axes) > 1 or any(not _is_proportional(*(node.shape[axis] for node in pair)) for axis in axes):
        raise _coupled(_PAIRS)
    return axes[0] if axes else None


def _argument(pair: _Pair, name: str) -> Any:
    few, many = pair
    return few.arguments[name], many.arguments[name]


class _Analysis:
    """Finds the value of every tensor that the loss depends on.

    Attributes:
        doubt: the first reason why the loss is not proven. The analysis goes on, since it may yet find a coupling.
    """

    def __init__(self) -> None:
        self.doubt = ""
        self._values: dict[_Pair, _Value] = {}
        self._sums_selected = False

    def run(self, losses: _Pair) -> _Value:
        stack = [losses]
        while stack:
            missing = [operand for operand in self._operands(stack[-1]) if operand not in self._values]
            if missing:
                stack += missing
            elif (pair := stack.pop()) not in self._values:
                self._values[pair] = self._value_of(pair)
        return self._values[losses]

    def _note(self, doubt: str) -> None:
        self.doubt = self.doubt or doubt

    def _operands(self, pair: _Pair) -> list[_Pair]:
        """Return the tensors whose values decide that of `pair`."""
        few, many = pair
        if few.name != many.name or few.output != many.output or len(few.parents) != len(many.parents):
            raise _Stop(Structure(doubt=_VARIES))
        if few.name in _FACTORIES - {"normal"} or (few.name == LAYER and len(_differing_axes(pair)) == 1):
            return []
        if self._divides_by_data(pair):
            return [_argument(pair, "self")]
        return list(zip(few.parents, many.parents, strict=True))

    def _divides_by_data(self, pair: _Pair) -> bool:
        few, _ = pair
        divisor = few.arguments.get("other")
        is_division = few.name == "div" and isinstance(divisor, Node) and few.arguments.get("rounding_mode") is None
        return is_division and divisor.is_of_batch and divisor.shape.numel() == 1 and not _differing_axes(pair)  # type: ignore[union-attr]

    def _value_of(self, pair: _Pair) -> _Value:
        few, _ = pair
        operands = [self._values[operand] for operand in self._operands(pair)]
        if few.op is None and not operands:
            return self._leaf(pair)
        if self._divides_by_data(pair):
            return self._divided_by_count(pair, operands[0])
        if few.is_selected or any(isinstance(operand, _Selected) for operand in operands):
            if (known := self._of_selected(pair, operands)) is not None:
                return known
            if few.name == "mean" or few.arguments.get("reduction") in (_MEAN, "mean"):
                raise _coupled(SELECTS)
            self._note("selects elements by their values")
            return _Selected() if few.is_selected or _differing_axes(pair) else _OTHER
        has_rows = _axis_of(pair) is not None
        rows = [operand for operand in operands if isinstance(operand, _Rows)]
        if any(isinstance(operand, _Total) for operand in operands):
            if has_rows or rows:
                raise _coupled("uses a total of the batch for each sample")
            return self._of_totals(pair)
        powers = [operand.power for operand in operands if isinstance(operand, _Constant)]
        if not has_rows and not rows and few.name in _COPIES | _RESHAPES:
            return operands[0]
        if any(powers) or (few.name not in _TAKE_SIZES and _numbers(pair[0]) != _numbers(pair[1])):
            self._note("uses a number that depends on the batch")
        if not has_rows and not rows:
            if _numbers(pair[0]) != _numbers(pair[1]):
                self._note("uses a number that depends on the batch")
            return _Constant(is_given=any(operand.is_given for operand in operands))  # type: ignore[union-attr]
        if not rows:
            return self._new_rows(pair)
        if any(each.are_positions for each in rows):
            return self._with_positions(pair, rows)
        if len({each.block for each in rows} - {None}) > 1 and few.name not in (WRITE, "_ctc_loss"):
            raise _coupled(_PAIRS)
        block = next((each.block for each in rows if each.block is not None), None)
        value = self._of_rows(pair, block) if has_rows else self._total_of_rows(pair)
        if not self._takes_rows(pair):
            self._note(f"uses {few.name}, which is not known to keep samples apart")
        return value

    def _takes_rows(self, pair: _Pair) -> bool:
        """Whether an operator is known, and has rows only in the arguments that may hold them."""
        few, _ = pair
        if few.op is not None and torch.Tag.pointwise in few.op.tags:
            return True
        others = [name for name in few.arguments if name not in ROWS_IN.get(few.name, ())]
        operands = zip(*(nodes_in(node.arguments[name] for name in others) for node in pair), strict=True)
        return all(isinstance(self._values[operand], _Constant) for operand in operands)

    # --- tensors that come from no rows

    def _leaf(self, pair: _Pair) -> _Value:
        few, many = pair
        axes = _differing_axes(pair)
        if few.name == GIVEN_COUNT:
            return _Constant(is_given=True)
        if few.name == CONSTANT and not axes:
            if few.value is None or many.value is None or torch.equal(few.value, many.value):
                return _Constant()
            power = _power(float(few.value), float(many.value)) if few.value.numel() == 1 else None
            if power is None:
                self._note("uses a number that depends on the batch")
            return _Constant(power or 0)
        is_regular = len(axes) == 1 and _is_proportional(few.shape[axes[0]], many.shape[axes[0]])
        if not is_regular or (few.name != LAYER and axes != [0]):
            raise _Stop(Structure(doubt="uses a tensor that has no row for each sample"))
        if few.is_subset:
            self._note("selects elements by their values")
        return _Rows(1 if few.shape[axes[0]] == SIZES[0] else None)

    def _new_rows(self, pair: _Pair) -> _Rows:
        few, _ = pair
        axis = _axis_of(pair)
        assert axis is not None
        is_identity = few.name == "arange" and few.arguments.get("start", 0) == 0 and few.arguments.get("step", 1) == 1
        if few.name == "randperm":
            raise _coupled(_PAIRS)
        is_broadcast = few.name == "expand" or (few.name == "repeat" and few.shape[axis] == SIZES[0])
        if not is_identity and not is_broadcast and few.name not in _FACTORIES:
            self._note(f"uses {few.name}")
        elif few.name in ("full", "new_full") and len(set(_argument(pair, "fill_value"))) > 1:
            self._note("uses a number that depends on the batch")
        return _Rows(1 if few.shape[axis] == SIZES[0] else None, is_identity)

    # --- operators on rows

    def _with_positions(self, pair: _Pair, rows: Sequence[_Rows]) -> _Value:
        """Positions may only be copied, or select each sample's own row, as in `x[torch.arange(len(x)), labels]`."""
        few, _ = pair
        if few.name in _COPIES | _RESHAPES | _MOVES:
            return rows[0]
        if few.name in ("index", "index_put") and _axis_of(pair) is not None:
            source = _argument(pair, "self")
            axis = _axis_of(source)
            indices = list(zip(*_argument(pair, "indices"), strict=True))
            positions = [number for number, index in enumerate(indices) if _are_positions(self._values.get(index))]
            is_only_use = positions == [axis] and sum(each.are_positions for each in rows) == 1
            if axis is not None and is_only_use and indices[axis][0].shape.numel() == source[0].shape[axis]:
                return self._values[source]
        self._note("uses the positions of the samples in their batch")
        return _OTHER if _axis_of(pair) is None else _Rows(None)

    def _of_rows(self, pair: _Pair, block: int | None) -> _Rows:
        """Return the rows that an operator makes of rows."""
        few, _ = pair
        name = few.name
        if name in _RESHAPES:
            return _Rows(_reshaped_block(pair, block))
        if name in _ALONG_AXES and self._is_along_samples(pair):
            return _Rows(_cut_block(pair, block))
        if name in ("index", "index_put") and self._indexes_samples(pair):
            raise _coupled(_PAIRS)
        if name in _PRODUCTS and _contracts_samples(pair):
            raise _coupled(_PAIRS)
        if name == CROSS_ENTROPY or name in _REDUCING_LOSSES:
            _check_classes(pair)
        if name == "native_batch_norm" and few.arguments["training"]:
            raise _coupled("normalises over the samples")
        if not self._keeps_apart(pair):
            self._note(f"uses {name} in a way that is not known to keep samples apart")
        return _Rows(block)

    def _keeps_apart(self, pair: _Pair) -> bool:
        """Whether the samples lie on an axis that the operator treats index by index."""
        few, _ = pair
        axis = _axis_of(pair)
        operands = self._operands(pair)
        axes = [_axis_of(operand) for operand in operands]
        if few.name in _ON_MATRICES:
            return axis == 0 and len(few.shape) > 2 and set(axes) <= {0, None}
        if few.name in _BATCH_FIRST:
            is_shifted = any(few.arguments.get("pad", [])[2 * len(few.shape) - 2 :])
            return axes[0] == axis == 0 and operands[0][0].shape[0] == few.shape[0] and not is_shifted
        if few.name in ("gather", "scatter") and None in axes:  # a constant has no row of its own for a sample
            return few.name == "gather" and axis == few.arguments["dim"] % len(few.shape)
        return True

    def _is_along_samples(self, pair: _Pair) -> bool:
        few, _ = pair
        if "other" in few.arguments:  # the elementwise form of max or min
            return False
        source = self._operands(pair)[0]
        axis = _axis_of(source)
        dims = few.arguments.get("dim", few.arguments.get("dims"))
        dims = [dims] if isinstance(dims, int) else dims
        return axis is not None and (not dims or axis in [dim % len(source[0].shape) for dim in dims])

    def _indexes_samples(self, pair: _Pair) -> bool:
        """Whether an index tensor chooses among the samples. A mask of rows only chooses where a number is written."""
        axis = _axis_of(_argument(pair, "self"))
        indices = pair[0].arguments["indices"]
        if axis is None:
            return False
        given = [index for index in zip(*_argument(pair, "indices"), strict=True) if index[0] is not None]
        if any(_axis_of(index) is not None for index in given):
            writes_number = pair[0].name == "index_put" and pair[0].arguments["values"].shape.numel() == 1
            return not (writes_number and len(indices) == 1 and given[0][0].is_mask and _axis_of(given[0]) == axis)
        indexed = [index is not None for index in indices for _ in (index.shape if index and index.is_mask else [1])]
        return axis < len(indexed) and indexed[axis]

    # --- operators on selected rows

    def _of_selected(self, pair: _Pair, operands: Sequence[_Value]) -> _Value | None:
        """Return what an operator makes of the rows that one mask of the batch selects; None if that is unknown."""
        few, many = pair
        name = few.name
        if not any(isinstance(operand, _Selected) for operand in operands):
            return self._selection(pair, operands)
        selected, *others = set(operands) - {_Constant()}
        if others or not isinstance(selected, _Selected) or selected.items is None or not self._takes_rows(pair):
            return None
        shapes = [node.shape for node, value in zip(few.parents, operands, strict=True) if value == selected]
        source = shapes[0]
        if name in _RESHAPES and few.shape and few.shape[1:] == many.shape[1:]:
            rows, rest = divmod(selected.rows * source[1:].numel(), few.shape[1:].numel() or 1)
            return None if rest else _Selected(selected.items, rows)
        if _numbers(few) != _numbers(many):
            return None
        if not few.shape and not few.output:
            total = self._total_of_rows(pair, selected.items)
            self._sums_selected |= Term.SUM in total.terms
            return total if total != _OTHER else None
        dims = few.arguments.get("dim")
        if name in _ALONG_AXES or name in ("squeeze", "unsqueeze"):
            rank = max(len(source), len(few.shape))
            is_apart = dims not in (None, []) and all(dim % rank for dim in (dims if type(dims) is list else [dims]))
            return selected if is_apart and len(shapes) == len(operands) else None
        is_pointwise = few.op is not None and torch.Tag.pointwise in few.op.tags
        is_elementwise = is_pointwise or name in (*_COPIES, *_ELEMENTWISE, *_REDUCING_LOSSES)
        ranks = [len(node.shape) for node in few.parents if node.is_selected or node.shape[:1] != (1,)]
        is_aligned = {len(shape) for shape in shapes} == {len(few.shape)} and ranks.count(len(few.shape)) == len(shapes)
        return selected if name == CROSS_ENTROPY or (is_elementwise and is_aligned) else None

    def _selection(self, pair: _Pair, operands: Sequence[_Value]) -> _Selected | None:
        """Return the result of `rows[mask]`, if the samples come one after another and the mask can be counted."""
        few, _ = pair
        if few.name not in ("index", "masked_select") or len(few.arguments.get("indices", [None])) != 1:
            return None
        source, mask = self._operands(pair)
        for operand, value in zip((source, mask), operands, strict=True):
            if _axis_of(operand) != 0 or value not in (_Rows(None), _Rows(operand[0].shape[0] // SIZES[0])):
                return None
        unexpanded = mask[0]
        while unexpanded.name in _COPIES | {"expand"}:
            (unexpanded,) = unexpanded.parents
        full = mask[0] if few.name == "index" else source[0]
        try:
            count = count_of(mask, SIZES)
        except CannotReplay:
            return None
        return None if count is None else _Selected(count, full.shape[-1] if unexpanded.shape[-1] == 1 else 1)

    # --- operators that make totals

    def _total_of_rows(self, pair: _Pair, items: Term | LabelCount = Term.SAMPLES) -> _Total:
        """Return what an operator makes of rows, of which there are as many as `items`, if its result has none."""
        few, _ = pair
        name = few.name
        reduction = few.arguments.get("reduction")
        if not any(parent.is_selected for parent in few.parents):
            _check_classes(pair)
        if name == CROSS_ENTROPY and reduction == "mean":
            return self._mean_of_labels(pair, items)
        if name == "mean" or (name in _REDUCING_LOSSES and reduction == _MEAN):
            return _Total(frozenset([items]))
        if name in ("sum", "nansum", CROSS_ENTROPY, "dot", "mm", "mv") or name in _REDUCING_LOSSES:
            return _Total(frozenset([Term.SUM]))
        if (name in _ALONG_AXES and not name.endswith("norm")) or name.startswith("index"):
            raise _coupled(f"uses {name} along the samples")
        self._note(f"uses {name} over the samples")
        return _OTHER

    def _mean_of_labels(self, pair: _Pair, items: Term | LabelCount) -> _Total:
        target = pair[0].arguments["target"]
        while target.name in _COPIES | _RESHAPES | _MOVES:
            (target,) = target.parents
        are_indices = target.name in _INDICES or (target.name in ("max", "min") and target.output == 1)
        is_never_ignored = are_indices and pair[0].arguments["ignore_index"] < 0
        if is_never_ignored and pair[0].arguments["weight"] is None:
            return _Total(frozenset([items]))
        try:
            return _Total(frozenset([count_of(pair, SIZES) or Term.SAMPLES]))
        except CannotReplay:
            self._note("is a mean over labels that it computes itself")
            return _OTHER

    # --- operators on totals

    def _divided_by_count(self, pair: _Pair, numerator: _Value) -> _Total:
        if isinstance(numerator, _Total) and numerator.terms in ({Term.SUM}, {Term.SAMPLES}):
            try:
                count = count_of(_argument(pair, "other"), SIZES, power=int(Term.SAMPLES in numerator.terms))
                summed = [self._values[operand] for operand in self._operands(_argument(pair, "self"))]
                is_of_selected = bool(summed) and all(isinstance(each, _Selected) for each in summed)
                if count is None or (is_of_selected and summed[0][0] == count) or vanishes(pair[0].parents[0], count):
                    return _Total(frozenset([count or Term.SAMPLES]))
            except CannotReplay:
                pass
        raise _coupled("divides by a total of the batch")

    def _of_totals(self, pair: _Pair) -> _Total:
        few, many = pair
        name = few.name
        operands = self._operands(pair)
        totals = [value for operand in operands if isinstance(value := self._values[operand], _Total)]
        terms = frozenset(term for total in totals for term in total.terms)
        constants = [operand for operand in operands if not isinstance(self._values[operand], _Total)]
        if name in ("mul", "div", "dot", "mv") and few.arguments.get("rounding_mode") is None:
            if name == "div" and isinstance(self._values.get(_argument(pair, "other")), _Total):
                raise _coupled("divides by a total of the batch")
            if len(totals) == 1:
                factors = [self._values[operand] for operand in constants]
                factor = factors[0] if factors else _Constant(_power(*_argument(pair, "other")))
                assert isinstance(factor, _Constant)
                return self._scaled(terms, factor, divides=name == "div")
        is_sum = name in (WRITE, LAYER, "add", "sub", "rsub", "copy", "stack", "cat")
        is_linear = is_sum or name in _COPIES | _RESHAPES | _MOVES | _names("neg sum mean select slice unbind")
        if not is_linear:
            self._note(f"applies {name} to a total of the batch")
            return _OTHER
        if _numbers(few) != _numbers(many) or any(self._values[operand] != _Constant() for operand in constants):
            self._note("uses a number that depends on the batch")
        has_weights = any(constant.is_trained for constant, _ in constants)
        return _Total(terms | {Term.WEIGHTS} if has_weights else terms)

    def _scaled(self, terms: frozenset[Term | LabelCount], factor: _Constant, *, divides: bool) -> _Total:
        if factor == _Constant():
            return _Total(terms)
        if factor.is_given and divides and terms == {Term.SUM}:
            return _Total(frozenset([Term.GIVEN]))
        # Some of torch's losses divide by the number of selected rows, which may happen to grow like the samples.
        if factor.power is not None and not factor.is_given and not self._sums_selected:
            power = -factor.power if divides else factor.power
            if (terms == {Term.SUM} and power == -1) or (terms == {Term.SAMPLES} and power == 1):
                return _Total(frozenset([Term.SAMPLES if power < 0 else Term.SUM]))
        self._note("is scaled by a number that depends on the batch")
        return _OTHER


def _are_positions(value: _Value | None) -> bool:
    return isinstance(value, _Rows) and value.are_positions


def _numbers(node: Node) -> list[Any]:
    """Return a call's arguments other than its tensors, in a form in which NaN equals itself."""
    return [repr(value) for value in node.arguments.values() if not nodes_in([value])]


def _power(few: float, many: float) -> int | None:
    """Return the power of the number of samples to which a number is proportional, if there is one."""
    return next((power for power in (0, 1, -1) if _is_proportional(few, many, power)), None)


def _reshaped_block(pair: _Pair, block: int | None) -> int | None:
    if block is None:
        return None
    source = _argument(pair, "self")
    before, after = (math.prod(each[0].shape[(_axis_of(each) or 0) + 1 :]) for each in (source, pair))
    new_block, rest = divmod(block * before, after)
    if rest or pair[0].shape[_axis_of(pair) or 0] % (new_block * SIZES[0]):
        raise _coupled(_PAIRS)
    return new_block


def _cut_block(pair: _Pair, block: int | None) -> int | None:
    """Return the block of rows that are joined or cut along the samples' axis, as two views of a batch are."""
    few, _ = pair
    if few.name not in ("cat", "slice", "split", "split_with_sizes"):
        raise _coupled(f"uses {few.name} along the samples")
    bounds = {node.arguments.get("end", node.arguments.get("split_size")) or _NO_END for node in pair}
    if len(bounds) == 1 and bounds.pop() < _NO_END:  # torch has clamped it to the few samples
        raise _coupled(_PAIRS)
    if few.name == "slice":
        step = few.arguments["step"]
        starts = [start or 0 for start in _argument(pair, "start")]
        if step > 1 and starts[0] == starts[1] and 0 <= starts[0] < step and (block or step) % step == 0:
            return block and block // step
        if step > 1 or not _is_proportional(*starts) or starts[0] % (SIZES[0] * (block or 1)):
            raise _coupled(_PAIRS)
    if few.shape[_axis_of(pair) or 0] % (SIZES[0] * (block or 1)):
        raise _coupled(_PAIRS)
    return block


def _contracts_samples(pair: _Pair) -> bool:
    left = _argument(pair, _PRODUCTS[pair[0].name][0])
    return _axis_of(left) == len(left[0].shape) - 1


def _check_classes(pair: _Pair) -> None:
    """Refuse a loss whose classes are the samples."""
    name = pair[0].name
    if name == CROSS_ENTROPY or "margin_loss" in name.removeprefix("soft_margin"):
        scores = _argument(pair, "input" if name == CROSS_ENTROPY else "self")
        if _axis_of(scores) == min(1, len(scores[0].shape) - 1):
            raise _coupled(_PAIRS)
