"""What a communication hook needs of DDP, whose own C++ code would pass the simulated GPU by."""

from types import SimpleNamespace
from typing import TypeVar

import torch
import torch.distributed as dist
from torch import nn

from tests.simulated_gpu import streams

T = TypeVar("T")


class Future(torch.futures.Future[T]):
    """Given a device, it makes the stream that waits for it wait for the one that has set its result."""

    def __init__(self, *, devices=None) -> None:
        super().__init__()
        self._devices = devices or []
        self._events = []

    def set_result(self, result) -> None:
        self._events = [streams.current_stream(device).record_event() for device in self._devices]
        super().set_result(result)

    def wait(self):
        result = super().wait()
        for device, event in zip(self._devices, self._events, strict=True):
            streams.current_stream(device).wait_event(event)
        return result

    def then(self, callback):
        child = Future(devices=self._devices)
        self.add_done_callback(lambda _: child.set_result(callback(self)))
        return child


class Bucket:
    """Stands in for `dist.GradBucket`, with a copy of these gradients."""

    def __init__(self, index, parameters, gradients, *, is_last) -> None:
        buffer = torch.cat([gradient.flatten() for gradient in gradients])
        self.buffer = lambda: buffer
        self.index = lambda: index
        self.parameters = lambda: parameters
        self.is_last = lambda: is_last


class DistributedDataParallel(nn.parallel.DistributedDataParallel):
    """Gives its hook one bucket, once all parameters have a gradient. It sets its attributes in DDP's order."""

    def __init__(self, module, *, init_sync=True, **_) -> None:
        nn.Module.__init__(self)
        self._join_config = SimpleNamespace(enable=False)
        self._use_python_reducer = False
        self.require_forward_param_sync = False
        self.dim = 0
        self.parameters_to_ignore = set()
        self.process_group = dist.group.WORLD
        self._module_parameters = list(module.parameters())
        self.device = self._module_parameters[0].device
        self.device_type = self.device.type
        self.module = module
        self.reducer = None
        self._comm_hooks = []
        self._ready = 0
        for parameter in self._module_parameters:
            parameter.register_post_accumulate_grad_hook(self._arrived)

    def forward(self, *inputs):
        return self.module(*inputs)

    def register_comm_hook(self, state, hook) -> None:
        self._comm_hooks.append((hook, state))

    def _get_ddp_logging_data(self):
        return {"comm_hook": "a hook"} if self._comm_hooks else {}

    def _arrived(self, _) -> None:
        parameters = self._module_parameters
        self._ready += 1
        if self._ready % len(parameters):
            return
        ((hook, state),) = self._comm_hooks
        mean = hook(state, Bucket(0, parameters, [each.grad for each in parameters], is_last=True)).wait()
        for each, gradient in zip(parameters, mean.split([each.numel() for each in parameters]), strict=True):
            each.grad = gradient.view_as(each)


def install() -> None:
    torch.futures.Future = Future
    nn.parallel.DistributedDataParallel = DistributedDataParallel
