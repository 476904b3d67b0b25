"""Keep a replica that has diverged from spoiling the others.

    before a round   all finite? ── no ──► the coordinator declares the pipeline lost ──► it rejoins as a healthy copy
                         └── yes: warn if the weights have jumped away from the result of the last round

The other members of the round see a lost pipeline, and keep their own weights. A round in the background checks each
part before the part is sent, and looks for a jump when the round ends.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import isfinite
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.coordination.rpc.client_api import ClientApi
from pipeline.core.log import get_logger
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.sync_driver import DEFERRED_ERRORS

logger = get_logger(__name__)

COORDINATES = 1024  # approximate number of weights sampled for distances
HISTORY_SIZE = 32  # past rounds that a distance is compared with
MIN_HISTORY = 2
JUMP = 100.0  # a distance counts as a jump above this multiple of the largest recent distance
NEGLIGIBLE = 0.1  # a distance below this fraction of the weights' norm is never a jump
ROUNDING = 1e-6  # a distance below this fraction of the norm is a rounding error, and stays out of the history


def all_finite(x: Tensor) -> bool:
    """Return whether `x` has no NaN or infinity. The sum is the cheaper test, but it may overflow."""
    return isfinite(x.sum()) or bool(x.isfinite().all())


class Measures(NamedTuple):
    """A sample of the weights; `values`, (3,): the weights' sum, distance from the last sample, that sample's norm."""

    sample: Tensor
    values: Tensor


class ReplicaHealth:
    """Checks what one stage of a replica contributes to rounds.

    Args:
        client: None turns all checks off.
        weights: the number of leading elements of a vector that are weights; buffers may be infinite by design.
        name: names the stage in warnings.

    Attributes:
        on_jump: called with a message if the weights have jumped, perhaps on a background thread.
    """

    def __init__(self, client: ClientApi | None = None, *, weights: int = 0, name: str = "") -> None:
        self._client = client
        self._weights = weights
        self._name = name
        self.on_jump: Callable[[str], None] = lambda problem: logger.warning(f"warning: {problem}")
        self._stride = max(1, weights // COORDINATES) | 1  # odd, so that it does not stay in one column of a matrix
        self._last: Tensor | None = None  # sampled weights after the last round
        self._step = 0  # step of the last round
        self._speeds: deque[float] = deque(maxlen=HISTORY_SIZE)  # distance per update

    def begin(self, x: Tensor) -> None:
        """Turn the checks off if the initial weights are not finite, as with some learnt masks."""
        if not self.may_share(x):
            self._client = None

    @property
    def is_on(self) -> bool:
        return self._client is not None

    def may_share(self, x: Tensor, start: int = 0) -> bool:
        """Return whether the weights in `x`, from element `start` on, are fit for other replicas; thread-safe."""
        return self._client is None or all_finite(x[: max(0, self._weights - start)])

    def stay_out(self) -> bool:
        """Report that this replica has diverged; return whether its pipeline is now fenced, and so will rejoin."""
        client = self._client
        if client is None:
            return False
        if not client.fenced:
            with suppress(*DEFERRED_ERRORS):
                client.diverged().result()
                self._client = None  # the coordinator sees no remedy
        return client.fenced

    def screen(self, x: Tensor) -> Tensor:
        """Return the weights or gradient `x`; if they are not finite, fence the pipeline and return a finite stand-in.

        A fenced pipeline sends nothing. The stand-in keeps NaN out of compressors and the synchroniser's own state.
        """
        return x if self.may_share(x) or not self.stay_out() else torch.zeros_like(x)

    def screen_part(self, x: Tensor, start: int) -> bool:
        """Return whether the part that begins at element `start` may be sent; if not, fence the pipeline."""
        if self.may_share(x, start):
            return True
        self.stay_out()
        return not self.is_on

    def measure(self, x: Tensor) -> Measures | None:
        """Compute what `before_round` judges, without waiting for a GPU; None if the checks are off."""
        if self._client is None:
            return None
        sample = self.sample(x)
        last = sample if self._last is None else self._last.to(sample.device)
        values = [x[: self._weights].sum().float(), torch.dist(sample, last), torch.linalg.vector_norm(last)]
        return Measures(sample, torch.stack(values))

    def before_round(self, x: Tensor, step: int, measures: Measures | None = None) -> Tensor:
        """Return `screen(x)` for the weights after update `step`, and warn if they have jumped.

        Args:
            measures: the result of `measure(x)`, if it is already known.
        """
        measures = measures or self.measure(x)
        if self._client is None or measures is None:
            return x
        total, distance, norm = measures.values.tolist()  # one wait for all three values, if they are on a GPU
        if not isfinite(total) and not self.may_share(x):
            return self.screen(x)
        self._note_distance(distance, norm, step)
        self._last = measures.sample
        return x

    def after_parts(self, sent: Tensor, mean: Tensor, step: int, copier: HostCopier) -> None:
        """Warn if the weights of a background round had jumped, given samples of the sent weights and of the mean."""
        (last,) = copier.to_host([sent if self._last is None else self._last])
        self._note_distance(float(torch.dist(sent, last)), float(torch.linalg.vector_norm(last)), step)
        self._last = mean

    def _note_distance(self, distance: float, norm: float, step: int) -> None:
        """Compare the distance from the last round's result, whose norm is `norm`, with recent distances."""
        updates = max(1, step - self._step)
        self._step = step
        if self._last is not None and self._client is not None and not self._client.fenced:
            usual = max(self._speeds) * updates if len(self._speeds) >= MIN_HISTORY else 0.0
            if 0 < JUMP * usual < distance and distance > NEGLIGIBLE * norm:
                self.on_jump(
                    f"after update {step}, {self._name} is {distance / usual:.3g} times as far from the other replicas "
                    "as usual, and its weights are being averaged into theirs"
                )
            if distance > ROUNDING * norm:  # else no update has changed the weights since the last round
                self._speeds.append(distance / updates)

    def after_round(self, x: Tensor) -> None:
        """Note the weights that a round has agreed on."""
        if self._client is not None:
            self._last = self.sample(x)

    def continue_from(self, step: int) -> None:
        """Count the next round's updates from `step`, which need not follow this replica's last step."""
        self._step = step

    def rejoined(self) -> None:
        """Forget the sample of the weights from before this replica rejoined."""
        self._last = None

    def sample(self, x: Tensor, start: int = 0) -> Tensor:
        """Return the sampled weights in `x`, which begins at element `start` of the vector."""
        return x[-start % self._stride : max(0, self._weights - start) : self._stride].to(torch.float32, copy=True)


NO_CHECKS = ReplicaHealth()
