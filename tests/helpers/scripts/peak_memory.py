"""Run one pipeline worker against fake neighbours, and print its estimated ("told") and measured ("needed") memory.

python tests/helpers/scripts/peak_memory.py '{"model": NAME, "options": {...}, "batch": 8, "schedule": "1f1b", ...}'
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from pipeline.models.criterion import Classification
from pipeline.models.profiler import profile_blocks
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import max_in_flight, program
from pipeline.stage.build import make_stage
from pipeline.stage.executor import Executor
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.stage.optim.factory import make_optimizer
from pipeline.zoo import make_model
from tests.helpers.executor_parts import fed


class ZeroTransport:
    """Transport that receives zero activations and gradients of the given shapes at once."""

    def __init__(self, entering: Any, leaving: Any) -> None:
        self.shapes = {"A": entering, "G": leaving}

    def post(self, source: int, channel: str, microbatch: int) -> None: ...

    def send(self, to: int, channel: str, microbatch: int, tensors: tuple[Tensor, ...]) -> None: ...

    def recv(self, source: int, channel: str, microbatch: int) -> tuple[Tensor, ...]:
        return tuple(torch.zeros(shape) for shape in self.shapes[channel])


def status(name: str) -> int:
    """Return a memory figure of /proc/self/status in bytes: VmRSS (current) or VmHWM (peak)."""
    found = re.search(rf"{name}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


def main() -> None:
    config = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    model = make_model(config["model"], **config["options"])
    batch = config["batch"]
    counts = config["counts"]
    schedule = SCHEDULES[config["schedule"]]
    worker = config["worker"]
    shape = PipelineSpec(stages=len(counts), microbatches=config["microbatches"])
    criterion = Classification()
    labels = (torch.zeros(batch, dtype=torch.long),)

    costs = profile_blocks(
        model, batch=batch, device="cpu", clock=lambda: 0.0, repeats=1, warmup=0, kernels=True,
        loss=lambda outputs: criterion(outputs, labels, criterion.count(labels))[0],
    )  # fmt: skip
    inputs = model.sample(batch)
    estimate = estimate_memory(
        costs, counts, schedule, shape, worker,
        moments=1, input_bytes=sum(tensor.nbytes for tensor in inputs),
    )  # fmt: skip

    ends = [tuple(inputs[0].shape)]
    with torch.no_grad():
        tensor = inputs[0][:2]
        for block in model.blocks:
            tensor = block.build()(tensor)
            ends.append((batch, *tensor.shape[1:]))
    first = sum(counts[:worker])
    last = sum(counts[: worker + 1])
    transport: Any = ZeroTransport([ends[first]], [ends[last]])
    Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
    before = status("VmRSS")
    stage = make_stage(
        model, counts, worker, make_optimizer("sgd", learning_rate=0.1), seed=0, criterion=criterion,
        in_flight=max_in_flight(schedule, shape, worker),
    )  # fmt: skip
    feed = fed(inputs=lambda _: model.sample(batch), targets=lambda _: (labels, criterion.count(labels)))
    executor = Executor(stage, transport, position=worker, spec=shape)
    executor.run(program(schedule, shape, worker, range(shape.microbatches * 4)), feed)
    print(
        json.dumps(
            {
                "told": estimate.total - estimate.communication,
                "needed": status("VmHWM") - before,
                "parts": vars(estimate),
            }
        )
    )


if __name__ == "__main__":
    main()
