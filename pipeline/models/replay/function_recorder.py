"""Run a function of the model other than its loss through the stages, although that may fail.

The function was never traced, so it may take a path that the stages cannot follow. A stage on which it fails passes an
empty message on, so that the program ends as usual and the caller can try another way.
"""

from collections.abc import Callable
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.models.boundary import Tensors, from_host_data, to_host_data
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.outputs import OutputRecorder
from pipeline.torch_internals import tree_map_only


class FunctionRecorder(OutputRecorder):
    """Collects what `function` returns for each micro-batch, of a model whose loss has no further values.

    Attributes:
        results: what `function` has returned, in host memory, on the last stage.
    """

    def __init__(self, function: Loss, device: torch.device, *, needs_outputs: bool) -> None:
        super().__init__(None, device=device, function=function, keeps=False)
        self.needs_outputs = needs_outputs
        self.results: list[Any] = []

    @override
    def call(self, loss: Loss, model: nn.Module, batch: Any) -> Any:
        assert self._function is not None
        result = self._function(model, batch)
        # Copy while the replay is still active, so that it rejects a tensor whose value is on another stage.
        self.results.append(tree_map_only(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), result))
        return self._zero()

    @override
    def run_stage(self, run: Callable[[], Tensors], received: Tensors, *, is_last: bool) -> Tensors:
        has_failed_earlier = len(received) == 2 and from_host_data(received[0]) is None
        if not has_failed_earlier and self.error is None:
            try:
                return run()
            except Exception as error:
                self.error = error
        if is_last:
            return (self._zero(),)
        return to_host_data(None), self._zero()

    def _zero(self) -> Tensor:
        return torch.zeros((), device=self._device)
