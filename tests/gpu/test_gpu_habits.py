"""Scripts that put things on the GPU themselves train on simulated GPUs as a plain loop does on the CPU."""

import os

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn

import heturun
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts.habits import STEPS, Layer, Net, Script, X, Y, through

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
PRELOAD = ("pipeline.api.fit", "pipeline.api.loop", "tests.helpers.scripts.habits")


def weights_and_a_teacher_in_the_loss(device):
    criterion = nn.CrossEntropyLoss(weight=torch.linspace(1, 2, 6).to(device))
    teacher = Layer().requires_grad_(False).to(device)

    def loss(model, batch):
        scores = model(batch[0])
        return criterion(scores, batch[1].to(device)) + F.mse_loss(scores, teacher(batch[0]))

    return Script(Net(), loss)


def tensors_made_and_kept_on_the_gpu(device):
    first = "cuda:0" if device == "cuda" else device
    model = Net(body=lambda net, x: through(net, x + net.table) * torch.arange(6, device=first) / 6 + net.table)
    model.table = torch.linspace(0, 1, 6).to(device)
    model.layers[3].scale = torch.full((6,), 0.5).to(device)
    model.layers[3].register_forward_hook(lambda layer, inputs, output: output * layer.scale)
    return Script(model)


def kernels_that_refuse_the_cpu(device):
    class Kernel(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x, weight):
            assert x.device.type == weight.device.type == device and weight.is_contiguous(), "we only support GPU"
            ctx.save_for_backward(x, weight)
            return x @ weight

        @staticmethod
        def backward(ctx, gradient):
            assert gradient.device.type == device, "does not support backward on CPU"
            x, weight = ctx.saved_tensors
            return gradient @ weight.T, x.T @ gradient

    class Fused(Layer):
        def forward(self, x):
            return x + self.b(Kernel.apply(x, self.a.weight).tanh())

    return Script(Net(Fused, tied=True))


def model_on_the_gpu(device):
    model = Net()
    model.layers[0].a = nn.BatchNorm1d(6)
    return Script(model.to(device))


def device_map(device):
    model = Net()
    if device == "cuda":
        places = {"embed": 0, "layers.0": 0, "layers.1": 1, "layers.2": 1, "layers.3": 1, "head": 1}
        pytest.importorskip("accelerate").dispatch_model(model, places)
    return Script(model)


HABITS = [weights_and_a_teacher_in_the_loss, tensors_made_and_kept_on_the_gpu, kernels_that_refuse_the_cpu]
HABITS += [model_on_the_gpu, device_map]


def train_rank(make, directory, layout, own_loop):
    os.chdir(directory)
    torch.manual_seed(0)
    script = make("cuda")
    options = {"placement": layout, "device": "cuda", "tf32": "off", "batch_size": len(X), "microbatches": 1}
    options |= {"pipeline": "gpipe", "loss": script.loss, "argv": []}
    devices = {name: each.device for name, each in script.model.named_parameters()}
    if own_loop:
        with heturun.Pipeline(script.model, script.optimizer, **options) as pipe:
            for _ in range(STEPS):
                pipe.step((X, Y))
            pipe.export("w.safetensors")
    else:
        result = heturun.fit(script.model, (X, Y), val=(X, Y), optimizer=script.optimizer, epochs=STEPS, **options)
        result.export("w.safetensors")
        assert all(each.is_meta or each.device == devices[name] for name, each in script.model.named_parameters())


@thorough(except_cases=["kernels_that_refuse_the_cpu-2x1-*"])
@pytest.mark.parametrize(
    ("make", "layout", "own_loop"),
    [
        *((make, "2x1", False) for make in HABITS),
        *((make, "1x2", True) for make in HABITS),
    ],
)
def test_gpu_code_trains_as_in_a_plain_loop(tmp_path, make, layout, own_loop):
    simulated_gpu.run_ranks(2, train_rank, make, tmp_path, layout, own_loop, timeout_s=240, preload=PRELOAD)
    torch.manual_seed(0)
    script = make("cpu")
    for _ in range(STEPS):
        script.optimizer.zero_grad()
        script.loss(script.model, (X, Y)).backward()
        script.optimizer.step()
    torch.testing.assert_close(
        load_file(tmp_path / "w.safetensors"), dict(script.model.state_dict()), rtol=0, atol=1e-5
    )
