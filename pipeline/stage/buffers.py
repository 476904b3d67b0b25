"""Tensors on their way between two actions of a worker, by stage and micro-batch.

    RA3 ─► inputs ─► F3 ─► outputs ─► SA3                          to the worker of the next stage
    SG3 ◄─ input_gradients ◄─ B3 ◄─ gradients ◄─ RG3               and back

Between two stages of one worker nothing travels: what the one puts out the other finds, in the same book.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipeline.core.actions import Action, Op
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.transport.protocol import Tensors

TensorBuffer = dict[int, Tensors]  # by micro-batch


class Route(NamedTuple):
    """What an action sends or receives: with whom, on which channel, out of which book or into it."""

    worker: int
    channel: str
    book: TensorBuffer


@dataclass
class StageBuffers:
    """The books of one stage, `chunk` of those that are held here, and the ways that lead out of them and into them."""

    chunk: int
    first: bool
    last: bool
    inputs: TensorBuffer = field(default_factory=dict)
    outputs: TensorBuffer = field(default_factory=dict)
    gradients: TensorBuffer = field(default_factory=dict)
    input_gradients: TensorBuffer = field(default_factory=dict)
    targets: dict[int, tuple[Tensors, Any]] = field(default_factory=dict)
    ways: dict[Op, Route] = field(default_factory=dict)

    def left(self) -> dict[str, list[int]]:
        """Micro-batches that nobody has fetched, by book; nothing after a program."""
        names = ("inputs", "targets", "outputs", "gradients", "input_gradients")
        return {name: list(getattr(self, name)) for name in names if getattr(self, name)}


def make_buffers(worker: int, shape: PipelineSpec) -> dict[int | None, StageBuffers]:
    """The mail of each stage that `worker` holds, by what its actions call the stage."""
    mails: dict[int | None, StageBuffers] = {}
    for chunk, (name, stage) in enumerate(shape.stages_of(worker).items()):
        mail = mails[name] = StageBuffers(chunk, first=stage == 0, last=stage == shape.stages - 1)
        before = mails.get(stage - 1)
        if before is not None:
            mail.inputs, before.gradients = before.outputs, mail.input_gradients
        books = {
            Op.RECV_ACTIVATION: mail.inputs,
            Op.SEND_ACTIVATION: mail.outputs,
            Op.RECV_GRADIENT: mail.gradients,
            Op.SEND_GRADIENT: mail.input_gradients,
        }
        partners = {op: shape.partner(Action(op, 0, name), worker) for op in books}
        mail.ways = {op: Route(*partner, books[op]) for op, partner in partners.items() if partner is not None}
    return mails
