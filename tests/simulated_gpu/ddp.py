"""What a communication hook needs of DDP, whose own C++ code would pass the simulated GPU by."""

from __future__ import annotations

from typing import TypeVar

import torch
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


class DistributedDataParallel(nn.Module):
    """Gives its hook one bucket, once all parameters have a gradient."""

    def __init__(self, module, **_) -> None:
        super().__init__()
        self.module = module

    def forward(self, *inputs):
        return self.module(*inputs)

    def register_comm_hook(self, state, hook) -> None:
        parameters = list(self.parameters())
        ready = []

        def arrived(parameter):
            ready.append(parameter)
            if len(ready) < len(parameters):
                return
            ready.clear()
            mean = hook(state, Bucket(0, parameters, [each.grad for each in parameters], is_last=True)).wait()
            for each, gradient in zip(parameters, mean.split([each.numel() for each in parameters]), strict=True):
                each.grad = gradient.view_as(each)

        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(arrived)


def install() -> None:
    torch.futures.Future = Future
    nn.parallel.DistributedDataParallel = DistributedDataParallel
