"""Piecewise learning-rate schedules (--lr-pieces): each piece is END_EPOCH:START_LR:END_LR[:SHAPE].

23:0.15:3/46:3:0.15/90:0.15:0.0015              up, down, and further down: one cycle

linear         a + (b - a) t                    t runs from 0 to 1 over the piece
poly           b + (a - b) (1 - t)^2
exponential    a (b / a)^t
convex         1 / (1/a + (1/b - 1/a) t)        which is c / (d + epoch)
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from types import MappingProxyType
from typing import NamedTuple

from pipeline.errors import UserError

SHAPES: Mapping[str, Callable[[float, float, float], float]] = MappingProxyType(
    {
        "linear": lambda a, b, t: a + (b - a) * t,
        "poly": lambda a, b, t: b + (a - b) * (1 - t) ** 2,
        "exponential": lambda a, b, t: float(a * (b / a) ** t),
        "convex": lambda a, b, t: 1 / (1 / a + (1 / b - 1 / a) * t),
    }
)
POSITIVE_SHAPES = ("exponential", "convex")  # these shapes need learning rates above 0


class Piece(NamedTuple):
    """A segment that ends at epoch `end` and takes the learning rate from `first` to `last`."""

    end: float
    first: float
    last: float
    shape: str = "linear"


def parse_lr_pieces(text: str) -> tuple[Piece, ...]:
    """Parse the value of --lr-pieces.

    >>> parse_lr_pieces("5:0:0.1/90:0.1:0.001:exponential")[1]
    Piece(end=90.0, first=0.1, last=0.001, shape='exponential')

    Raises:
        UserError: the text is malformed, or its epochs do not increase.
    """
    pieces: list[Piece] = []
    try:
        for piece_text in text.split("/"):
            end, first, last, *shape = piece_text.split(":")
            pieces.append(Piece(float(end), float(first), float(last), *shape))
    except TypeError, ValueError:
        pieces = []
    ends = [0.0, *(piece.end for piece in pieces)]
    rising = all(before < end < float("inf") for before, end in pairwise(ends))
    if not pieces or not rising or not all(map(_is_valid, pieces)):
        raise UserError(
            f"--lr-pieces {text}: expected END_EPOCH:START_LR:END_LR[:SHAPE]/... "
            f"where the epochs increase and SHAPE is one of {', '.join(SHAPES)}; try 23:0.15:3/46:3:0.15"
        )
    return tuple(pieces)


def _is_valid(piece: Piece) -> bool:
    least = min(piece.first, piece.last)
    return piece.shape in SHAPES and (least > 0 if piece.shape in POSITIVE_SHAPES else least >= 0)


def lr_at(pieces: Sequence[Piece], epoch: float) -> float:
    """Return the learning rate at a fractional epoch; after the last piece it stays constant."""
    begin = 0.0
    for end, first, last, shape in pieces:
        if epoch < end:
            return SHAPES[shape](first, last, (epoch - begin) / (end - begin))
        begin = end
    return pieces[-1].last
