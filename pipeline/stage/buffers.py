"""Buffers for the tensors that pass between two actions of a worker, by stage and micro-batch.

    RA3 ─► inputs ─► F3 ─► outputs ─► SA3                          to the worker of the next stage
    SG3 ◄─ input_gradients ◄─ B3 ◄─ gradients ◄─ RG3               and back

Adjacent stages on one worker share a buffer, so nothing is sent between them.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pipeline.core.actions import Action, Op
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.transport.protocol import Tensors

TensorBuffer = dict[int, Tensors]  # tensors by micro-batch


class Route(NamedTuple):
    """The peer, the channel and the buffer of a send or receive action."""

    worker: int
    channel: str
    buffer: TensorBuffer


@dataclass
class StageBuffers:
    """The buffers of one stage, and the routes into and out of them; `chunk` is its index among the worker's stages."""

    chunk: int
    first: bool
    last: bool
    inputs: TensorBuffer = field(default_factory=dict)
    outputs: TensorBuffer = field(default_factory=dict)
    gradients: TensorBuffer = field(default_factory=dict)
    input_gradients: TensorBuffer = field(default_factory=dict)
    targets: dict[int, tuple[Tensors, Any]] = field(default_factory=dict)
    routes: dict[Op, Route] = field(default_factory=dict)

    def pending(self) -> dict[str, list[int]]:
        """Return the unconsumed micro-batches by buffer; empty after a complete program."""
        names = ("inputs", "targets", "outputs", "gradients", "input_gradients")
        return {name: list(getattr(self, name)) for name in names if getattr(self, name)}


def make_buffers(worker: int, spec: PipelineSpec) -> dict[int | None, StageBuffers]:
    """Return the buffers of each stage of `worker`, keyed by the `stage` field of its actions."""
    by_stage: dict[int | None, StageBuffers] = {}
    for chunk, (name, stage) in enumerate(spec.stages_of(worker).items()):
        buffers = by_stage[name] = StageBuffers(chunk, first=stage == 0, last=stage == spec.stages - 1)
        before = by_stage.get(stage - 1)
        if before is not None:
            buffers.inputs = before.outputs
            before.gradients = buffers.input_gradients
        by_op = {
            Op.RECV_ACTIVATION: buffers.inputs,
            Op.SEND_ACTIVATION: buffers.outputs,
            Op.RECV_GRADIENT: buffers.gradients,
            Op.SEND_GRADIENT: buffers.input_gradients,
        }
        partners = {op: spec.partner(Action(op, 0, name), worker) for op in by_op}
        buffers.routes = {op: Route(*partner, by_op[op]) for op, partner in partners.items() if partner is not None}
    return by_stage
