"""The vocabulary of a pipeline: what a worker does to a micro-batch, all that is known of it, and its text form.

A program is a sequence of actions. `F3 SA3 RG0 B0 SG0 U0` reads: forward of micro-batch 3, send its activations,
receive the gradient of micro-batch 0, backward, send the gradient on, update the weights. On a worker that holds
several stages `5F3` is the forward of stage 5, and `U0` the update of all that it holds.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple


class Box(NamedTuple):
    """How the timeline shows an action; colours are those that Okabe and Ito chose for all kinds of eyes (2008)."""

    label: str
    colour: str


OTHER = Box("wait, send, receive", "#d8d8d8")
_OF_REPLICAS = Box("reduce over replicas", "#cc79a7")


@dataclass(frozen=True, kw_only=True)
class Traits:
    """What is known of an operation, for whoever writes, carries out, imitates or draws programs.

    computes: its time is busy time. slowed: a simulated straggler makes it last longer. waits: it may have to wait for
    somebody else. holds_device: a device does nothing else meanwhile, however quick its host.
    begins_graph: makes activations, and the graph that leads back. makes_input_gradients: what the stage before waits
    for. ends_graph: the gradients of the weights are complete, and an update may follow.
    sends, receives: the channel of its message; hop: how many stages further on its other end is, 0 for that of a tie.
    meets: the "replicas" of its worker, or all workers of its "pipeline", who do the same together.
    launches_sends, launches_receives: it is an exchange, which launches the device transfers between two workers.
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
        """Whether it lasts until others have done their part; mixing with replicas, too, waits for the last of them."""
        return self.waits or self.holds_device

    @property
    def is_exchange(self) -> bool:
        return self.launches_sends or self.launches_receives

    @property
    def is_tied(self) -> bool:
        """Whether it moves tied parameters or their gradients."""
        return bool(self.sends or self.receives) and not self.hop


_PLAIN = Traits()


class Op(str, Enum):
    """What is done: the letters of the text form, and the traits. The one table that everybody reads them from."""

    traits: Traits

    def __new__(cls, letters: str, traits: Traits = _PLAIN) -> Op:
        op = str.__new__(cls, letters)
        op._value_, op.traits = letters, traits
        return op

    FORWARD = "F", Traits(computes=True, slowed=True, begins_graph=True, box=Box("forward", "#0072b2"))
    BACKWARD = (
        "B",
        Traits(computes=True, slowed=True, makes_input_gradients=True, ends_graph=True, box=Box("backward", "#e69f00")),
    )
    UPDATE = "U", Traits(computes=True, box=Box("update", "#000000"))
    # from here on, a bucket of gradients leaves for the replicas as soon as it is final
    OPEN_REDUCE = "RO"
    # wait for the mean of the gradients over the replicas
    REDUCE = "R", Traits(meets="replicas", waits=True, box=_OF_REPLICAS)
    # agree with the other workers of this pipeline on the norm of the whole gradient
    NORM = "N", Traits(meets="pipeline", waits=True, box=_OF_REPLICAS)
    # wait until this micro-batch may begin, which others may have to catch up with, and take the weights that it needs
    PACE = "C", Traits(waits=True, box=Box("wait for the clock", "#f0e442"))
    JOIN = "J"  # ask for a group of replicas to mix weights with, whose answer is needed after the update
    MIX = "X", Traits(holds_device=True, box=Box("mix with replicas", "#009e73"))  # the newest weights with the group's
    WAIT = "W", Traits(waits=True, box=Box("wait for a group", "#f0e442"))
    # take the micro-batch from the data feed: inputs on the first stage, targets on the last
    LOAD = "L", Traits(box=Box("load data", "#56b4e9"))
    SEND_ACTIVATION = "SA", Traits(sends="A", hop=+1)
    RECV_ACTIVATION = "RA", Traits(receives="A", hop=-1, waits=True)
    SEND_GRADIENT = "SG", Traits(sends="G", hop=-1)
    RECV_GRADIENT = "RG", Traits(receives="G", hop=+1, waits=True)
    SEND_TIED_GRADIENT = "ST", Traits(sends="T")  # of a parameter that another worker owns
    RECV_TIED_GRADIENT = "RT", Traits(receives="T", waits=True)
    SEND_TIED_WEIGHT = "SW", Traits(sends="W")  # of a parameter that another worker borrows
    RECV_TIED_WEIGHT = "RW", Traits(receives="W", waits=True)
    # under NCCL: launch the transfers to a peer, from it, or both (`schedules/launch_order.py`)
    EXCHANGE_SEND = "XS", Traits(launches_sends=True)
    EXCHANGE_RECV = "XR", Traits(launches_receives=True)
    EXCHANGE_BOTH = "XB", Traits(launches_sends=True, launches_receives=True)

    __hash__ = str.__hash__  # the enum's own is a Python-level call in the hot loop


class Action(NamedTuple):
    """One step of a program; `str(Action(Op.FORWARD, 3)) == "F3"`.

    stage: that it concerns; None where it concerns all that the worker holds, which is one stage as a rule.
        The transfer of tied parameters has the number of its link here, and None for link 0.
        An exchange has its peer here, and as `microbatch` the number of exchanges that the two have made before.
    """

    op: Op
    microbatch: int
    stage: int | None = None

    def __str__(self) -> str:
        return f"{'' if self.stage is None else self.stage}{self.op.value}{self.microbatch}"

    @property
    def link(self) -> int:
        """Of a transfer of tied parameters: its place in `PipelineSpec.links`."""
        return self.stage or 0

    @property
    def peer(self) -> int:
        """Of an exchange: the other worker."""
        assert self.stage is not None
        return self.stage

    def stage_on(self, worker: int) -> int:
        """The stage that it concerns when `worker` does it: the only one of a worker is called like the worker."""
        return worker if self.stage is None else self.stage


Handlers = dict[Op, Callable[[Action], object]]  # how each kind of action is carried out


_ACTION = re.compile(r"(\d*)([A-Z]+)(\d+)")


def parse(text: str) -> list[Action]:
    """The actions written in `text`, separated by blanks.

    >>> parse("F0 5SA0") == [Action(Op.FORWARD, 0), Action(Op.SEND_ACTIVATION, 0, stage=5)]
    True

    Raises:
        ValueError: a word that is no action.
    """
    actions = []
    for word in text.split():
        match = _ACTION.fullmatch(word)
        if match is None or match[2] not in Op._value2member_map_:
            raise ValueError(f"{word!r} is not an action; write a letter of {[op.value for op in Op]} and a number")
        actions.append(Action(Op(match[2]), int(match[3]), int(match[1]) if match[1] else None))
    return actions


def render(actions: Iterable[Action]) -> str:
    """The text form of `actions`: the inverse of `parse`."""
    return " ".join(map(str, actions))
