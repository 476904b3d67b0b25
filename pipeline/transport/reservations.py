"""Reserve the layouts of future NCCL transfers, so that their receiver can launch them before their headers come.

    transfer     0  1  2  3  4  5  6  7        from the fourth equal transfer on, each header reserves the next few
    tensors      a  a  a  a  a  b  b  b
    reserved                 a  a  a           here two; 5 and 6 do not fit

A reservation is never cancelled, so both ends launch the same sizes however far one is ahead. If the tensors do not
fit, NCCL carries zeros in their place, and the tensors travel with their header. That is slow, so the sender then waits
much longer before it reserves again.
"""

from typing import NamedTuple

from pipeline.transport.protocol import Layout

MIN_REPEATS = 4
MIN_REPEATS_AFTER_MISFIT = 256


class Terms(NamedTuple):
    """The reservation fields in a transfer's header.

    Attributes:
        fits: whether NCCL carries the transfer's tensors.
        reserved: how many further transfers have the same layouts.
    """

    fits: bool
    reserved: int


class Reservation:
    """The layouts that the headers of one direction have fixed so far; sender and receiver each keep a copy.

    Attributes:
        layouts: the layouts that NCCL carries in the last header's transfer, and in all later ones before `stop`.
    """

    def __init__(self) -> None:
        self.layouts: tuple[Layout, ...] = ()
        self.headers = 0
        self.stop = 0

    def add(self, layouts: tuple[Layout, ...], terms: Terms) -> None:
        """Record the next header."""
        self.headers += 1
        if terms.fits:
            self.layouts = layouts
            self.stop = max(self.stop, self.headers + terms.reserved)


class ReservationPolicy:
    """Chooses the `Terms` of each transfer for the sender, reserving up to `ahead` transfers."""

    def __init__(self, ahead: int = 0) -> None:
        self.reservation = Reservation()
        self._ahead = ahead
        self._repeats = 0
        self._min_repeats = MIN_REPEATS

    def next_terms(self, layouts: tuple[Layout, ...]) -> Terms:
        """Return the terms of the next transfer, whose tensors have these layouts."""
        reservation = self.reservation
        is_repeated = layouts == reservation.layouts
        fits = is_repeated or reservation.headers >= reservation.stop
        self._repeats = self._repeats + 1 if is_repeated else int(fits)
        if layouts and not fits:  # an empty message costs nothing
            self._min_repeats = MIN_REPEATS_AFTER_MISFIT
        is_steady = bool(layouts) and self._repeats >= self._min_repeats
        terms = Terms(fits, self._ahead if is_steady else 0)
        reservation.add(layouts, terms)
        return terms
