"""Parameter-server client: how a stage's vector is sharded, and the requests that push and pull it.

    the weights of a stage, (n,)    | 0 | 1 | 2 | 3 | 4 | 5 |     slices: the unit of a request and its reply
    the server that stores it         0   1   0   1   0   1       in proportion to `ReplicaContext.shares`

A request is (`SliceHeading`, tensors ...), and its stream names the operation, which
`pipeline.replicas.parameter_server.shard_store` carries out. Requests are idempotent. If a slice is replicated, every
copy gets the same request (`fan_out`).
"""

import json
from bisect import bisect
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from math import inf, isfinite
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.peers import SERVERS, Group, Peer, server
from pipeline.core.server_ring import ServerRing
from pipeline.core.stateless_rng import draw
from pipeline.sync.comm_ops import CommGenerator, Payload, ReplicaContext, ask, ask_for_vector, locate
from pipeline.sync.compression.error_feedback import ErrorFeedbackCodec, is_biased
from pipeline.sync.compression.per_parameter import check_finite
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.protocol import ERROR, Part, Slice

ALIGNED = 16  # elements; no word of a packed payload and no SIMD vector of a fused step spans two slices
MAX_SLICE_BYTES = 4 << 20
MIN_SLICE_BYTES = 128 << 10
SLICES_PER_SERVER = 16
FIRST_SLICE_DIVISOR = 8  # the first slices are this much smaller
SMALLEST_BYTES = 64 << 10  # the floor for first and last slices


class SliceHeading(NamedTuple):
    """The header of every request: the slice, the sender's generation, and a sequence number for deduplication.

    Attributes:
        generation: the generation of the sending pipeline.
        number: counts the requests that change something.
        answered: 0 if another copy of the slice replies, and this server only applies the request.
    """

    stage: int
    start: int
    generation: int
    number: int
    answered: int = 1


def cut(
    count: int, shares: Sequence[float], most: int, *, first: int | None = None, last: int | None = None
) -> tuple[Slice, ...]:
    """Split a vector of `count` elements into slices of about `most`.

    Each stripe of the vector is divided among all servers, so that all are busy whichever part is pushed or pulled.

    Args:
        first: the approximate length of the first stripe's slices.
        last: towards the end each stripe is half of the remainder, down to slices of this length, so that little is
            left to pull once everything has been pushed.

    >>> [tuple(each) for each in cut(100, (0.5, 0.5), 32)]
    [(0, 0, 32), (1, 32, 64), (0, 64, 80), (1, 80, 100)]
    >>> [each.stop - each.start for each in cut(400, (1,), 128, last=32)]
    [128, 128, 64, 32, 48]
    """
    stripe, small, least = (
        max(ALIGNED, int(size / max(shares)) // ALIGNED * ALIGNED) for size in (most, first or most, last or most)
    )
    slices: list[Slice] = []
    start = 0
    while start < count:
        left = count - start
        length = min(small if start < stripe else stripe, left)
        if last is not None and length > left // 2:
            length = left if left < 2 * least else max(least, left // 2 // ALIGNED * ALIGNED)
        ends = [
            length if end > 1 - 1e-9 else min(length, round(length * end / ALIGNED) * ALIGNED)
            for end in accumulate(shares)
        ]
        pieces = enumerate(zip([0, *ends], ends, strict=False))
        slices += [Slice(number, start + begin, start + end) for number, (begin, end) in pieces if begin < end]
        start += length
    return tuple(slices)


def balance_slices(slices: Sequence[Slice], shares: Sequence[float]) -> tuple[Slice, ...]:
    """Reassign the slices, largest first, each to the server that is furthest below its share."""
    deficits = [share * sum(piece.stop - piece.start for piece in slices) for share in shares]
    servers = dict[Slice, int]()
    for piece in sorted(slices, key=lambda piece: piece.start - piece.stop):
        servers[piece] = deficits.index(max(deficits))
        deficits[servers[piece]] -= piece.stop - piece.start
    return tuple(piece._replace(server=servers[piece]) for piece in slices)


def align_to_parameters(slices: Sequence[Slice], parts: Sequence[Part], count: int) -> tuple[Slice, ...]:
    """Move each slice's end to the nearest parameter boundary, so that no parameter spans two slices."""
    starts = [part.start for part in parts] + [count]
    aligned = []
    begin = 0
    for piece in slices:
        after = bisect(starts, piece.stop)
        end = min(starts[max(0, after - 1) : after + 1], key=lambda start: abs(start - piece.stop))
        if end > begin:
            aligned.append(Slice(piece.server, begin, end))
            begin = end
    return tuple(aligned)


def fan_out(requests: Sequence[tuple[Peer, Payload]], ring: ServerRing) -> tuple[list[tuple[Peer, Payload]], list[int]]:
    """Address each request to all copies of its slice; also return the indices of the requests that get replies.

    Reads go to all copies too: they carry which pipelines were lost, and what this pipeline has seen.
    """
    addressed: list[tuple[Peer, Payload]] = []
    first = []
    for peer, request in requests:
        answering, *others = ring.live_copies(peer - SERVERS)
        first.append(len(addressed))
        addressed += [(server(answering), request), *((server(other), _without_reply(request)) for other in others)]
    return addressed, first


def _without_reply(request: Payload) -> Payload:
    heading = SliceHeading(*request[0].tolist())._replace(answered=0)
    return (torch.tensor(heading), *request[1:])


class ParameterServerClient:
    """One replica's client for one stage's vector on the servers; methods that communicate are `CommGenerator`s.

    Every push carries its update number, which seeds a random compressor. Pulled vectors are new tensors, which the
    caller may change.

    Args:
        compressor: compresses pushes, with error feedback if it is biased.
        seed: seeds a random compressor.
        slice_bytes: the largest slice; by default 1/16 of a server's share, between 128 KiB and 4 MiB.
        rules: the servers' configuration, as JSON values.
        keys: the per-weight state keys of the servers' optimiser.
        whole: whether the servers' optimiser needs whole parameters (layer-wise norms), so none may span two slices.

    Attributes:
        slices: the slices of the whole vector; empty before the first request.
    """

    def __init__(
        self,
        *,
        compressor: Compressor | None = None,
        seed: int = 0,
        slice_bytes: int | None = None,
        rules: Mapping[str, Any] | None = None,
        keys: Sequence[str] = (),
        whole: bool = False,
    ) -> None:
        self._compressor = compressor
        self._seed = seed
        self._slice_bytes = slice_bytes
        self._keys = tuple(sorted(keys))
        self._rules = {**(rules or {}), "whole": whole}
        self._whole = whole
        self._parts: Sequence[Part] = ()
        self.slices: tuple[Slice, ...] = ()
        self._sliced_for: object = None
        self._largest_bytes = 0  # size of the largest slice
        self._number = 0
        self._pushed_from: float = inf  # the current gradient has been pushed from this element on
        self._codecs: dict[Slice, ErrorFeedbackCodec] = {}
        self._error: Tensor | None = None  # the residual in pushed units, (n,), until the codecs exist
        self._server_state: Mapping[str, Tensor] = {}  # the servers' optimiser state at the last `read`

    def begin(self, parts: Sequence[Part]) -> None:
        """Set the parameter layout, and reset the compression state."""
        self._parts = parts
        self._codecs = {}
        self._error = None
        self._sliced_for = None

    def start(self, x: Tensor) -> CommGenerator[Tensor]:
        """Initialise the servers with x unless they already have weights, and return their weights."""
        known = [self._server_state.get(key, torch.zeros_like(x)) for key in self._keys] if self._server_state else []
        rules = {**self._rules, "parts": [[part.start, *part.shape] for part in self._parts]}
        config = torch.frombuffer(bytearray(json.dumps(rules).encode()), dtype=torch.uint8)
        answer = yield from self._request_all("start", x, lambda piece: (config, piece.of(x), *map(piece.of, known)))
        return answer[0]

    def read(self, like: Tensor) -> CommGenerator[Tensor]:
        """Return the servers' weights, and have the servers fence off the pipelines that were lost."""
        generations = (yield from locate()).generations
        known = torch.tensor([number for pair in generations.items() for number in pair], dtype=torch.int64)
        if not self._keys:  # the replies are only weights
            requests = yield from self._requests(like, lambda piece: (known,))
            self._server_state = {}
            return (yield from ask_for_vector(requests, "read", like, slice_bytes=self._largest_bytes))
        weights, *theirs = yield from self._request_all("read", like, lambda piece: (known,))
        self._server_state = dict(zip(self._keys, theirs, strict=False))
        return weights

    def note(self, like: Tensor, segment: int, wave: int) -> CommGenerator[None]:
        """Record that the servers have this pipeline's waves up to `wave`; `waves` reads the record."""
        numbers = torch.tensor([segment, wave])
        yield from self._request_all("note", like, lambda piece: (numbers,))

    def waves(self, like: Tensor) -> CommGenerator[Mapping[int, tuple[int, int, int]]]:
        """Return each pipeline's (generation, segment, wave) that every slice is known to contain."""
        (rows,) = yield from self._request_all("waves", like, lambda piece: ())
        noted: dict[int, list[tuple[int, int, int]]] = {}
        for pipeline, generation, segment, wave in rows.tolist():
            noted.setdefault(pipeline, []).append((generation, segment, wave))
        most = max(map(len, noted.values()), default=0)
        return {pipeline: min(of_slices) for pipeline, of_slices in noted.items() if len(of_slices) == most}

    def add(
        self, delta: Tensor, *, factor: float, unit: float = 1.0, reply: bool = True, update: int = 0
    ) -> CommGenerator[Tensor]:
        """Add `factor * delta` on the servers; return their weights, or delta without `reply`.

        The compressor sees delta / unit.
        """
        return self._push("add" if reply else "add only", delta, factor=factor, unit=unit, reply=reply, update=update)

    def step(
        self,
        gradient: Tensor,
        rate: float,
        *,
        start: int | None = None,
        unit: float = 1.0,
        update: int = 0,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[Tensor]:
        """Have the servers' optimiser step on the part of the gradient that has not been pushed yet.

        Returns the updated weights of that range, (m,). `start` is as for `offer`; `unused` parameters are skipped.
        """
        left = yield from self._take_unpushed(gradient, start)
        if not left:
            return gradient[:0]
        return (
            yield from self._push(
                "step", gradient, left, factor=1.0, unit=unit, rate=rate, update=update, unused=unused
            )
        )

    def offer(
        self,
        gradient: Tensor,
        *,
        start: int | None = None,
        unit: float = 1.0,
        update: int = 0,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[None]:
        """Push the part of the gradient that has not been pushed yet, for `mean`.

        Args:
            start: the gradient is final from this element on. None: the whole gradient is final, and the next call
                starts a new gradient.
            unused: the parameters that have no gradient, for `unused_by_all`.
        """
        left = yield from self._take_unpushed(gradient, start)
        if left:
            yield from self._push(
                "offer", gradient, left, factor=1.0, unit=unit, reply=False, update=update, unused=unused
            )

    def _take_unpushed(self, gradient: Tensor, start: int | None) -> CommGenerator[list[Slice]]:
        """Return the unpushed slices from `start` on, and mark them as pushed."""
        slices = self._slices((yield from locate()), gradient)
        left = [piece for piece in slices if (start or 0) <= piece.start < self._pushed_from]
        self._pushed_from = inf if start is None else min([self._pushed_from, *(piece.start for piece in left)])
        return left

    def mean(self, group: Group, like: Tensor) -> CommGenerator[Tensor]:
        """Return the mean of the members' offers, summed in member order, so bit-identical on all."""
        members = torch.tensor([group.round, *group.members], dtype=torch.int64)
        requests = yield from self._requests(like, lambda piece: (members,))
        return (yield from ask_for_vector(requests, "mean", like, slice_bytes=self._largest_bytes))

    def unused_by_all(self, group: Group, like: Tensor, unused: Sequence[Part]) -> CommGenerator[list[Part]]:
        """Return this replica's `unused` parameters that no member of the group used; call this after `mean`."""
        members = torch.tensor([group.round, *group.members], dtype=torch.int64)
        answers = yield from ask((yield from self._requests(like, lambda piece: (members,))), "unused")
        starts = {start for (answer,) in answers for start in answer.tolist()}
        return [part for part in unused if part.start in starts]

    def _push(
        self,
        stream: str,
        x: Tensor,
        slices: Sequence[Slice] = (),
        *,
        factor: float,
        unit: float,
        update: int,
        rate: float = 0.0,
        reply: bool = True,
        unused: Sequence[Part] = (),
    ) -> CommGenerator[Tensor]:
        """Push these adjacent slices of x (default: all); return the servers' values there, or x without `reply`."""
        self._number += 1
        context = yield from locate()
        slices = slices or self._slices(context, x)
        seed = draw(self._seed, context.stage, context.pipeline, update)
        payloads = dict(zip(slices, self._compress(x, slices, unit, seed), strict=True))
        scale = unit if self._compressor is not None else 1.0
        numbers = torch.tensor([factor * scale, rate], dtype=torch.float64)

        def request(piece: Slice) -> Payload:
            """Return [factor, learning rate, offsets of this slice's unused parameters], then its payload."""
            starts = [part.start for part in unused if piece.overlaps(part)]
            return (torch.cat((numbers, numbers.new_tensor(starts))) if starts else numbers, *payloads[piece])

        requests = yield from self._requests(x, request, slices)
        if reply:
            count = sum(piece.stop - piece.start for piece in slices)
            return (yield from ask_for_vector(requests, stream, x[:count], slice_bytes=self._largest_bytes))[:count]
        yield from ask(requests, stream, slice_bytes=self._largest_bytes)
        return x

    def _compress(self, x: Tensor, slices: Sequence[Slice], unit: float, seed: int) -> list[Payload]:
        compressor = self._compressor
        if compressor is None:
            return [(piece.of(x),) for piece in slices]
        if slices and not isfinite(x[slices[0].start : slices[-1].stop].sum()):
            check_finite(x, self._parts)
        payloads = []
        for piece in slices:
            if piece not in self._codecs:
                error = None if self._error is None else piece.of(self._error)
                self._codecs[piece] = ErrorFeedbackCodec(
                    compressor, piece.of(x), error=error, seed=draw(seed, piece.start)
                )
            codec = self._codecs[piece]
            payloads += codec.cut(codec.encode(piece.of(x) / unit))
        return payloads

    def _slices(self, context: ReplicaContext, x: Tensor) -> tuple[Slice, ...]:
        """Return the slices of x, which are cached.

        The first slices are small, so that replies start before pushes saturate the link that carries their
        acknowledgements. The last slices are small, since no push overlaps with their replies.
        """
        if self._sliced_for == (x.nbytes, context.shares):
            return self.slices
        default = min(MAX_SLICE_BYTES, max(MIN_SLICE_BYTES, int(x.nbytes * max(context.shares)) // SLICES_PER_SERVER))
        most = self._slice_bytes or default
        first = most if most <= MIN_SLICE_BYTES else max(SMALLEST_BYTES, most // FIRST_SLICE_DIVISOR)
        last = min(most, SMALLEST_BYTES)
        lengths = {"first": first // x.itemsize, "last": last // x.itemsize}
        shares = (1.0,) if self._whole else context.shares
        slices = cut(x.numel(), shares, most // x.itemsize, **lengths)
        if self._whole:
            slices = balance_slices(align_to_parameters(slices, self._parts, x.numel()), context.shares)
        self.slices = slices
        self._sliced_for = (x.nbytes, context.shares)
        self._largest_bytes = max((piece.stop - piece.start for piece in slices), default=0) * x.itemsize
        return self.slices

    def _request_all(
        self, stream: str, like: Tensor, request: Callable[[Slice], Payload]
    ) -> CommGenerator[list[Tensor]]:
        """Send a request for every slice; return the joined replies, (n,) each, or [like] if they are empty."""
        answers = yield from ask((yield from self._requests(like, request)), stream)
        if not answers or not all(answers):
            return [like]
        return [torch.cat(column).to(like.device) for column in zip(*answers, strict=True)]

    def _requests(
        self, like: Tensor, request: Callable[[Slice], Payload], slices: Sequence[Slice] = ()
    ) -> CommGenerator[list[tuple[Peer, Payload]]]:
        """Build the addressed request for each of these slices (default: all)."""
        context = yield from locate()
        generation = context.generations.get(context.pipeline, 0)
        slices = slices or self._slices(context, like)
        headings = torch.tensor(
            [SliceHeading(context.stage, piece.start, generation, self._number) for piece in slices]
        )
        pairs = zip(headings.unbind(), slices, strict=True)
        return [(server(piece.server), (heading, *request(piece))) for heading, piece in pairs]

    # --- state

    @property
    def state_keys(self) -> frozenset[str]:
        keeps = self._compressor is not None and is_biased(self._compressor)
        return frozenset({*self._keys, *([ERROR] if keeps else [])})

    def state(self) -> dict[str, Tensor]:
        """Return the state tensors, as `BaseSynchroniser.state`."""
        errors = [codec.error() for _, codec in sorted(self._codecs.items(), key=lambda item: item[0].start)]
        known = [error for error in errors if error is not None]
        error = torch.cat(known) if known else self._error
        return {**self._server_state, **({} if error is None else {ERROR: error})}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load the state; `start` passes the optimiser's part on to servers that have no weights yet."""
        known = {key: tensor.clone() for key, tensor in tensors.items()}
        self._codecs = {}
        self._error = known.pop(ERROR, None)
        self._pushed_from = inf
        self._server_state = known
