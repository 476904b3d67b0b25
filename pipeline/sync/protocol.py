"""The synchroniser interface: a small core, optional protocols, and base classes that supply the defaults.

A synchroniser keeps the replicas of one stage consistent. It does no I/O itself: methods that communicate are
generators of requests (`comm_ops.py`).

    Synchroniser        with whom and when it communicates       every synchroniser
    ParameterMixing     `mix` weights after the update           partial reduce, local SGD, gossip
    GradientCombining   `combine` gradients before the update    all-reduce, PowerSGD, Signum
    HasState            state for checkpoints and joiners        error feedback, outer optimisers
    PeerServing         answers peers at any time                AD-PSGD
    StalenessGating     may delay a forward                      HetPipe
    UsesServers         talks to parameter servers               dist_sync, dist_async, HetPipe

Their place in a step (F forward, B backward, U update, J and W: request and await a group):

    gradients     F B  J R U            R: `combine`
    parameters    F B  U W X            X: `mix`
                C F B  U W X            C: `renew`

A new algorithm subclasses one base class and overrides one method: `BaseSynchroniser.mix`,
`GradientSynchroniser.combine`, or `decentralized.base.Gossip.gossip`. A `FILE.py:NAME` plug-in needs no base class
(`plugin.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, Payload, ReplicaContext, average
from pipeline.sync.timing import Timing

ActsOn = Literal["gradients", "parameters"]
Partners = Literal["partial", "all", "matching", "none"]

ERROR = "error_memory"  # state key of the error-feedback residual


class Part(NamedTuple):
    """The place of one parameter in a flat vector: x[start : start + shape.numel()]."""

    name: str
    shape: Size
    start: int


class Slice(NamedTuple):
    """Elements [start, stop) of a flat vector, and the parameter server that stores them."""

    server: int
    start: int
    stop: int

    def of(self, x: Tensor) -> Tensor:
        return x[self.start : self.stop]

    def overlaps(self, part: Part) -> bool:
        return part.start < self.stop and self.start < part.start + part.shape.numel()


class Synchroniser(Protocol):
    """The core of every synchroniser: with whom and when the replicas of one stage communicate.

    Attributes (of all protocols here) are read once, when the job is built.

    Attributes:
        acts_on: "gradients" (`GradientCombining`), "parameters" (`ParameterMixing`), or both.
        partners: how the coordinator forms groups: "partial" (whoever is ready), "all", "matching" (pairs), or "none"
            (the synchroniser picks its own peers).
        even: every pipeline processes the same number of batches; otherwise fast pipelines process more.
        timing: whether the next update waits for the communication (`timing.py`).
        at_stops: at a sync point (epoch end, validation, checkpoint) replicas adopt the result of `settle`
            ("average"), or only validate and save it and continue with their own weights ("keep").
    """

    @property
    def acts_on(self) -> frozenset[ActsOn]: ...
    @property
    def partners(self) -> Partners: ...
    @property
    def even(self) -> bool: ...
    @property
    def timing(self) -> Timing: ...
    @property
    def at_stops(self) -> Literal["average", "keep"]: ...

    def says(self, stages: int, pipelines: int) -> str:
        """Check the configuration against the layout, and describe it for the start-up log ("" for nothing).

        Raises:
            UserError: the configuration does not work with this layout.
        """

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        """Initialise from this replica's weights x, (weights,), and the layout of the parameters in them.

        Gradients have the same layout. The vector given to `mix` may be longer: optimiser state and running statistics
        follow the weights, and are only ever averaged. On resuming or joining late, `load_state` follows this call.

        It is also called after every checkpoint, so that an uninterrupted run equals a resumed one. Whatever is not
        part of `state` (compressors' RNG state, for example) must follow from that state and the step number.
        """

    def scope(self, step: int) -> str | None:
        """Return whom to communicate with at update `step` (from 1): "" all replicas, "host" this host's, or None."""

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """Return the consensus weights at a sync point, bit-identical on all live replicas; raises as `average`."""

    def notes(self) -> Mapping[str, float]:
        """Return extra values for the event log's record of each update."""


class ParameterMixing(Synchroniser, Protocol):
    """A synchroniser that changes the weights after an update.

    Attributes:
        every: updates between two calls of `mix`.
    """

    @property
    def every(self) -> int: ...

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """Return the weights to continue with after update `step`.

        Args:
            x: (n,); must not be modified.
            group: the replicas to mix with; None if `partners` is "none".
            learning_rate: the learning rate of that update.

        Returns:
            A new tensor, or x itself if nothing changed (the replica was alone, or a member was lost).
        """

    def adopted(self) -> None:
        """Note that the result of the last `mix` or `renew` is now in the weights; overlap can delay this."""

    def wind_up(self, x: Tensor, step: int, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """Flush pending communication after the last update before a sync point; returns weights as `mix` does."""


class GradientCombining(Synchroniser, Protocol):
    """A synchroniser that replaces the gradient before an update.

    Attributes:
        joins: `combine` gets no group, and requests one itself if it needs one (`comm_ops.join`).
    """

    @property
    def joins(self) -> bool: ...

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        """Return the gradient for update `step`, given this replica's, (weights,); conventions as for `mix`."""


class HasState(Protocol):
    """State that a resumed run or a joining replica needs besides the weights.

    Attributes:
        remembers: the keys that `state` may return, as NAME or NAME-NUMBER; each value is shaped like the weights.
        differs: the keys whose values differ between replicas.
    """

    @property
    def remembers(self) -> frozenset[str]: ...
    @property
    def differs(self) -> frozenset[str]: ...

    def state(self) -> dict[str, Tensor]:
        """Return the state tensors; they may be live tensors rather than copies."""

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Load the `state` of another replica or an earlier run; a missing key means its initial value."""

    def values(self) -> Mapping[str, Any]:
        """Return the remaining state as JSON values."""

    def load_values(self, values: Mapping[str, Any]) -> None:
        """Load `values`, after `load_state`. {} means that the state is no longer consistent with the peers'."""


class PeerServing(Protocol):
    """A synchroniser that answers peers' requests at any time, on a transport thread.

    Attributes:
        serves: the streams of `comm_ops.Exchange` that `answer` handles.
    """

    @property
    def serves(self) -> frozenset[str]: ...

    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        """Return the reply to a peer's payload, and the correction to add to this replica's weights x."""


class StalenessGating(Protocol):
    """A synchroniser that bounds staleness by refreshing the weights before a forward.

    Attributes:
        paced: whether `renews` is called before every forward.
    """

    @property
    def paced(self) -> bool: ...

    def renews(self, microbatch: int) -> bool:
        """Return whether `renew` must run before the forward of this micro-batch."""

    def renew(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        """Return the weights for that forward, after `step` updates; conventions as for `mix`."""


class UsesServers(Protocol):
    """A synchroniser that pushes to and pulls from parameter servers.

    Attributes:
        uses_servers: whether the job needs servers.
        slices: how the vector is sharded over them; empty before the first request.
        updates_elsewhere: the servers run the optimiser. `mix` then finds the gradient in x, after the weights.
        sends_early: `send_early` is called during the backward.
        gives_early: the result of `mix` or `combine` is the vector pulled from the servers, so the next forward may
            start while it is still arriving.
    """

    @property
    def uses_servers(self) -> bool: ...
    @property
    def slices(self) -> Sequence[Slice]: ...
    @property
    def updates_elsewhere(self) -> bool: ...
    @property
    def sends_early(self) -> bool: ...
    @property
    def gives_early(self) -> bool: ...

    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        """Send gradient[start:], which is final although the backward is still running.

        `combine` gets the whole gradient later. With `updates_elsewhere`, `mix` gets it, and `learning_rate` is set.
        """


class FullSynchroniser(
    ParameterMixing, GradientCombining, HasState, PeerServing, StalenessGating, UsesServers, Protocol
):
    """All protocols together, with defaults for those an algorithm does not use; `make_synchroniser` returns this."""


class StatefulSynchroniser(Synchroniser, HasState, Protocol):
    """The core together with `HasState`."""


def begin_anew(sync: StatefulSynchroniser, x: Tensor, parts: Sequence[Part], context: ReplicaContext) -> None:
    """Call `sync.begin` with the weights x, (weights,), and preserve its state tensors across the call."""
    state = {name: tensor.clone() for name, tensor in sync.state().items()}
    sync.begin(x, parts, context)
    if state:
        sync.load_state(state)


def pushes_early(sync: UsesServers, *, norm: bool) -> bool:
    """Return whether gradients go to the servers' optimiser during the backward: not if their norm rescales them."""
    return sync.updates_elsewhere and sync.sends_early and not norm


class BaseSynchroniser:
    """Default for every member of every protocol: stateless, and mixes parameters (as a no-op) after each update."""

    acts_on: frozenset[ActsOn] = frozenset({"parameters"})
    partners: Partners = "partial"
    even: bool = False
    timing: Timing = "blocking"
    every: int = 1
    at_stops: Literal["average", "keep"] = "average"
    serves: frozenset[str] = frozenset()
    paced: bool = False
    joins: bool = False
    sends_early: bool = False
    gives_early: bool = False
    updates_elsewhere: bool = False
    uses_servers: bool = False

    @property
    def slices(self) -> Sequence[Slice]:
        return ()

    @property
    def remembers(self) -> frozenset[str]:
        return frozenset()

    @property
    def differs(self) -> frozenset[str]:
        return self.remembers & {ERROR}

    def says(self, stages: int, pipelines: int) -> str:
        return ""

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        return None

    def scope(self, step: int) -> str | None:
        return ""

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        return x
        yield

    def renews(self, microbatch: int) -> bool:
        return False

    def adopted(self) -> None:
        return None

    def notes(self) -> Mapping[str, float]:
        return {}

    def renew(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        return x
        yield

    def wind_up(self, x: Tensor, step: int, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        return x
        yield

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        return average(group, x)

    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        return None
        yield

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        return gradient
        yield

    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        raise ValueError(f"{type(self).__name__} serves no stream {stream!r}")

    def state(self) -> dict[str, Tensor]:
        return {}

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        return None

    def values(self) -> Mapping[str, Any]:
        return {}

    def load_values(self, values: Mapping[str, Any]) -> None:
        return None


class GradientSynchroniser(BaseSynchroniser):
    """Base class for algorithms in which all replicas `combine` their gradients before every update."""

    acts_on: frozenset[ActsOn] = frozenset({"gradients"})
    partners: Partners = "all"
    even: bool = True
