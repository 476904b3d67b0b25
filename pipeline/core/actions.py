"""Actions of a pipeline schedule: the operations, their traits, and their text form.

A program is a sequence of actions. `F3 SA3 RG0 B0 SG0 U0` reads: forward of micro-batch 3, send its activations,
receive the gradient of micro-batch 0, backward, send the gradient on, update the weights. On a worker that holds
several stages `5F3` is the forward of stage 5, and `U0` the update of all that it holds. Zero-bubble
schedules split `B0` into `BI0`, which gives the gradients of the inputs, and a later `BW0` for those of the weights.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple, override


class Box(NamedTuple):
    """Label and colour of an action in the timeline. The colours are the colour-blind-safe palette of Okabe and Ito."""

    label: str
    colour: str


OTHER = Box("wait, send, receive", "#d8d8d8")
_BACKWARD_BOX = Box("backward", "#e69f00")
_UPDATE_BOX = Box("update", "#000000")
_REDUCE_BOX = Box("reduce over replicas", "#cc79a7")


@dataclass(frozen=True, kw_only=True)
class Traits:
    """Properties of an operation, read by schedule passes, the executor, the simulator and the plots.

    Attributes:
        computes: its duration counts as busy time.
        slowed: a simulated straggler prolongs it.
        waits: it may block on another process.
        holds_device: the device does nothing else meanwhile, however fast its host is.
        begins_graph: it produces activations and their autograd graph.
        makes_input_gradients: it produces the gradients that the previous stage waits for.
        ends_graph: the weight gradients are complete afterwards, so an update may follow.
        sends, receives: the channel of its message.
        hop: the offset of the stage at the other end of the message; 0 for tied parameters.
        meets: who takes part if it is a collective: the worker's "replicas", or the workers of its "pipeline".
        launches_sends, launches_receives: it is an exchange, which launches device transfers between two workers.
    """

    computes: bool = False
    slowed: bool = False
    waits: bool = False
    holds_device: bool = False
    begins_graph: bool = False
    makes_input_gradients: bool = False
    ends_graph: bool = False
    sends: str = ""
    receives: str = ""
    hop: int = 0
    meets: str = ""
    launches_sends: bool = False
    launches_receives: bool = False
    box: Box = OTHER

    @property
    def needs_others(self) -> bool:
        """Whether the operation cannot finish before other processes have done their part, as when replicas mix."""
        return self.waits or self.holds_device

    @property
    def is_exchange(self) -> bool:
        return self.launches_sends or self.launches_receives

    @property
    def is_tied(self) -> bool:
        """Whether the operation moves tied parameters or their gradients."""
        return bool(self.sends or self.receives) and not self.hop


_NO_TRAITS = Traits()


class Op(StrEnum):
    """The operations of a program; each has its letters in the text form as its value, and `traits`."""

    traits: Traits

    def __new__(cls, letters: str, traits: Traits = _NO_TRAITS) -> Op:
        op = str.__new__(cls, letters)
        op._value_ = letters
        op.traits = traits
        return op

    FORWARD = "F", Traits(computes=True, slowed=True, begins_graph=True, box=Box("forward", "#0072b2"))
    BACKWARD = "B", Traits(computes=True, slowed=True, makes_input_gradients=True, ends_graph=True, box=_BACKWARD_BOX)
    BACKWARD_INPUTS = "BI", Traits(computes=True, slowed=True, makes_input_gradients=True, box=_BACKWARD_BOX)
    BACKWARD_WEIGHTS = "BW", Traits(computes=True, slowed=True, ends_graph=True, box=Box("weight gradients", "#d55e00"))
    UPDATE = "U", Traits(computes=True, box=_UPDATE_BOX)
    # from here on, each gradient bucket is all-reduced as soon as it is complete
    OPEN_REDUCE = "RO"
    # wait for the mean of the gradients over the replicas
    REDUCE = "R", Traits(meets="replicas", waits=True, box=_REDUCE_BOX)
    # compute the global gradient norm with the other workers of this pipeline
    NORM = "N", Traits(meets="pipeline", waits=True, box=_REDUCE_BOX)
    # NORM without a barrier: send this worker's norm, and some updates later wait until all have sent theirs
    SEND_NORM = "SN"
    RECV_NORM = "RN", Traits(meets="pipeline", waits=True, box=_REDUCE_BOX)
    KEEP_WEIGHTS = "K"  # forwards use the weights of this moment from here on, even after an update
    # forwards use an estimate of the pending update's result from here on
    PREDICT_WEIGHTS = "P", Traits(computes=True, box=_UPDATE_BOX)
    DROP_WEIGHTS = "D"  # forwards use the newest weights again
    # wait until the staleness bound lets this micro-batch start, and load the weights that it needs
    PACE = "C", Traits(waits=True, box=Box("wait for the clock", "#f0e442"))
    JOIN = "J"  # request an averaging group; the reply is needed after the update
    MIX = "X", Traits(holds_device=True, box=Box("mix with replicas", "#009e73"))  # average weights with the group
    WAIT = "W", Traits(waits=True, box=Box("wait for a group", "#f0e442"))
    # take the micro-batch from the data feed: inputs on the first stage, targets on the last
    LOAD = "L", Traits(box=Box("load data", "#56b4e9"))
    SEND_ACTIVATION = "SA", Traits(sends="A", hop=+1)
    RECV_ACTIVATION = "RA", Traits(receives="A", hop=-1, waits=True)
    SEND_GRADIENT = "SG", Traits(sends="G", hop=-1)
    RECV_GRADIENT = "RG", Traits(receives="G", hop=+1, waits=True)
    SEND_TIED_GRADIENT = "ST", Traits(sends="T")  # gradient of a parameter that another worker owns
    RECV_TIED_GRADIENT = "RT", Traits(receives="T", waits=True)
    SEND_TIED_WEIGHT = "SW", Traits(sends="W")  # sent by the parameter's owner to a worker with a copy
    RECV_TIED_WEIGHT = "RW", Traits(receives="W", waits=True)
    # under NCCL: launch the transfers to a peer, from it, or both (`schedules/launch_order.py`)
    EXCHANGE_SEND = "XS", Traits(launches_sends=True)
    EXCHANGE_RECV = "XR", Traits(launches_receives=True)
    EXCHANGE_BOTH = "XB", Traits(launches_sends=True, launches_receives=True)

    __hash__ = str.__hash__  # Enum's own __hash__ is a Python-level call in the hot loop


# The parts of a split backward, and the share of its time that emulation and simulation give to each.
BACKWARD_SHARES = {Op.BACKWARD_INPUTS: 0.5, Op.BACKWARD_WEIGHTS: 0.5}


class Action(NamedTuple):
    """One operation on one micro-batch; `str(Action(Op.FORWARD, 3)) == "F3"`.

    Attributes:
        stage: the stage that it applies to; None for all stages of the worker, which usually has one. A transfer of
            tied parameters stores its link index here (None for link 0). An exchange stores its peer here, and in
            `microbatch` the number of earlier exchanges with that peer.
    """

    op: Op
    microbatch: int
    stage: int | None = None

    @override
    def __str__(self) -> str:
        return f"{'' if self.stage is None else self.stage}{self.op.value}{self.microbatch}"

    @property
    def link(self) -> int:
        """The index in `PipelineSpec.links`, for a transfer of tied parameters."""
        return self.stage or 0

    @property
    def peer(self) -> int:
        """The other worker, for an exchange."""
        assert self.stage is not None
        return self.stage

    def stage_on(self, worker: int) -> int:
        """Return the stage that the action applies to on `worker`; a worker's only stage has the worker's index."""
        return worker if self.stage is None else self.stage


Handlers = dict[Op, Callable[[Action], object]]  # the function that executes each operation


_ACTION = re.compile(r"(\d*)([A-Z]+)(\d+)")


def parse(text: str) -> list[Action]:
    """Parse space-separated actions.

    >>> parse("F0 5SA0") == [Action(Op.FORWARD, 0), Action(Op.SEND_ACTIVATION, 0, stage=5)]
    True

    Raises:
        ValueError: a token is not an action.
    """
    actions = []
    for word in text.split():
        match = _ACTION.fullmatch(word)
        if match is None or match[2] not in Op._value2member_map_:
            raise ValueError(f"{word!r} is not an action; write a letter from {[op.value for op in Op]} and a number")
        actions.append(Action(Op(match[2]), int(match[3]), int(match[1]) if match[1] else None))
    return actions


def render(actions: Iterable[Action]) -> str:
    """Return the text form of `actions`; the inverse of `parse`."""
    return " ".join(map(str, actions))
