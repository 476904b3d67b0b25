"""What a synchroniser is: what it acts on, with whom and when, and the dialogues by which it does.

    gradients     F B  J R U            R: `combine` makes the gradient that the update uses
    parameters    F B  U W X            X: `mix` makes the weights to go on with
                C F B  U W X            C: `renew` makes those for the next forward, where it may run ahead only so far

An algorithm may do both: those that track gradients exchange them beside the weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.sync.comm_ops import CommGenerator, Payload, ReplicaContext, average
from pipeline.sync.timing import Timing

if TYPE_CHECKING:
    from pipeline.sync.parameter_server.client import Slice

ActsOn = Literal["gradients", "parameters"]
Partners = Literal["partial", "all", "matching", "none"]


class Part(NamedTuple):
    """Where a parameter lies in a flat vector: x[start : start + shape.numel()]."""

    name: str
    shape: Size
    start: int


ERROR = "error_memory"  # what compression has left out so far


class Synchroniser(Protocol):
    """Keeps the replicas of one stage together.

    Attributes (read when the job is built):
        acts_on: gradients, parameters, or both.
        partners: how the coordinator forms the groups: of whoever is ready, of all, in pairs; "none": it finds its own.
        even: every pipeline does the same number of batches; else fast ones do more.
        timing: the next update waits for the mixing, or it goes on in the background.
        every: updates between two calls of `mix`, which stands in the program only there.
        at_stops: all replicas adopt their mean where a run stops, or validate and save it and keep their own weights.
        serves: streams of exchanges that `answer` answers at any time.
        paced: it is asked before every forward whether that may begin, and with these weights (`renews`).
        joins: its `combine` asks for the group itself, when the others may have what it has said to servers.
        sends_early: it takes the end of a gradient before all of it is there (`send_early`).
        gives_early: the vector that it asks servers for is what its dialogue comes to: it may be used while it comes.
        updates_elsewhere: the update here only keeps the gradient, which `mix` finds behind the weights.
        uses_servers: there are servers to `ask`. slices: what they keep, once they were asked.
        remembers: the names of what `state` may give, NAME or NAME-NUMBER; each is a vector like the weights.
        differs: those of them that each replica has for itself.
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
    def every(self) -> int: ...
    @property
    def at_stops(self) -> Literal["average", "keep"]: ...
    @property
    def serves(self) -> frozenset[str]: ...
    @property
    def paced(self) -> bool: ...
    @property
    def joins(self) -> bool: ...
    @property
    def sends_early(self) -> bool: ...
    @property
    def gives_early(self) -> bool: ...
    @property
    def updates_elsewhere(self) -> bool: ...
    @property
    def uses_servers(self) -> bool: ...
    @property
    def slices(self) -> Sequence[Slice]: ...
    @property
    def remembers(self) -> frozenset[str]: ...
    @property
    def differs(self) -> frozenset[str]: ...

    def says(self, stages: int, pipelines: int) -> str:
        """What follows from its settings for so many pipelines of so many stages, in words; "" for nothing.

        Raises:
            UserError: they do not go together.
        """

    def begin(self, x: Tensor, parts: Sequence[Part] = (), standing: ReplicaContext | None = None) -> None:
        """Hears of the weights that this replica starts from, (weights,), and which parameters lie in them.

        Gradients lie alike. What `mix` gets may be longer: optimiser state and statistics follow the weights, which are
        only ever averaged. One that resumes, or joins later, hears this too, and then gets its state by `load_state`.

        So does everybody after a checkpoint, for whoever goes on from there has no more than `state`: the rest (what
        compressors draw, and begin with) has to follow from that and from the steps, which are counted on.
        """

    def scope(self, step: int) -> str | None:
        """Whom it wants to meet after update `step`, from 1: "" all replicas, "host" its host's; None: nobody."""

    def mix(self, x: Tensor, step: int, group: Group | None, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """The weights to go on with after update `step`.

        Args:
            x: (n,), not written.
            group: whom it meets; None where it finds its own partners.
            learning_rate: that of the update.

        Returns:
            New memory, or x itself when nothing happened (nobody else was there, or a member was lost).
        """

    def renews(self, microbatch: int) -> bool:
        """Hears of every forward before it; whether `renew` must come first."""

    def adopted(self) -> None:
        """Hears that the weights have what its last `mix` or `renew` came to: later, where that was beside updates."""

    def notes(self) -> Mapping[str, float]:
        """What the event log says of every update, where this algorithm has more to tell."""

    def renew(self, x: Tensor, step: int) -> CommGenerator[Tensor]:
        """The weights for that forward, after `step` updates, as `mix`."""

    def wind_up(self, x: Tensor, step: int, *, learning_rate: float = 1.0) -> CommGenerator[Tensor]:
        """After the last update before a stop: what is still to be said; the weights, as `mix`."""

    def settle(self, x: Tensor, group: Group) -> CommGenerator[Tensor]:
        """What all live replicas, who have wound up, adopt at a stop, equal bit for bit; raises as `average`."""

    def send_early(self, gradient: Tensor, start: int, step: int, *, learning_rate: float = 1.0) -> CommGenerator[None]:
        """Hears, while the backward runs, that a gradient is final from number `start` on.

        `combine` gets all of it; or `mix`, where it `updates_elsewhere`, and only then is the learning rate told.
        """

    def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
        """The gradient to make update `step` with, of this replica's (weights,); as `mix` otherwise."""

    def answer(self, x: Tensor, payload: Payload, stream: str) -> tuple[Payload, Tensor]:
        """What a peer gets for its payload, and what is added to x therefore, whatever this replica is doing."""

    def state(self) -> dict[str, Tensor]:
        """What a joining replica or a resumed run needs besides the weights; live tensors, not copies."""

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Takes over what `state` gave, of another replica or an earlier run; what is absent has not begun."""

    def values(self) -> Mapping[str, Any]:
        """What else it needs, as JSON."""

    def load_values(self, values: Mapping[str, Any]) -> None:
        """Takes that over, after `load_state`; {}: the state is not, or not any more, what the others count on."""


def begin_anew(sync: Synchroniser, x: Tensor, parts: Sequence[Part], standing: ReplicaContext) -> None:
    """Tells it of the weights, (weights,), and where they lie; what it remembers it keeps."""
    known = {name: tensor.clone() for name, tensor in sync.state().items()}
    sync.begin(x, parts, standing)
    if known:
        sync.load_state(known)


def pushes_early(sync: Synchroniser, *, norm: bool) -> bool:
    """Whether gradients leave during the backward, for an update elsewhere: not if their `norm` scales them later."""
    return sync.updates_elsewhere and sync.sends_early and not norm


class BaseSynchroniser:
    """What a `Synchroniser` is unless it says otherwise: mixes parameters after every update, and remembers nothing."""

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
