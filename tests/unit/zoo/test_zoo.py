"""CIFAR model zoo: parameter counts, equivalence with plain torch modules, and training under any partition.

The expected counts are those of the papers and of bearpaw's implementations.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torchvision.models.densenet import DenseNet
from torchvision.models.resnet import BasicBlock, Bottleneck, ResNet
from torchvision.models.vgg import cfgs, make_layers

from pipeline.cli import parse_resnet
from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.models.layered import Block, LayeredModel, as_tuple, build_blocks, full_state
from pipeline.settings import Settings
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, cuts, run_threads

PARAMETERS = {  # for 10 and for 100 classes
    "resnet8": (78_042, 83_892),
    "resnet20": (272_474, 278_324),
    "resnet110": (1_730_714, 1_736_564),
    "resnet1202": (19_424_026, 19_429_876),
    "resnet164-bottleneck": (1_704_154, 1_727_284),
    "choco-resnet20": (272_474, 278_324),
    "choco-resnet44": (684_058, 707_188),
    "choco-resnet56": (869_530, 892_660),
    "choco-resnet110": (1_704_154, 1_727_284),
    "wrn-28-10": (36_479_194, 36_536_884),
    "vgg11": (9_225_610, 9_271_780),
    "vgg11_bn": (9_231_114, 9_277_284),
    "vgg13": (9_410_122, 9_456_292),
    "vgg13_bn": (9_416_010, 9_462_180),
    "vgg16": (14_719_818, 14_765_988),
    "vgg16_bn": (14_728_266, 14_774_436),
    "vgg19": (20_029_514, 20_075_684),
    "vgg19_bn": (20_040_522, 20_086_692),
    "choco-vgg16": (15_245_130, 15_291_300),
    "choco-vgg16_bn": (15_253_578, 15_299_748),
    "alexnet": (2_472_266, 2_495_396),
    "densenet-bc-100-12": (769_162, 800_032),
    "densenet-bc-190-40": (25_624_430, 25_821_620),
    "preresnet110": (1_730_522, 1_736_372),
    "resnext-29-8x64": (34_426_698, 34_518_948),
    "resnext-29-16x64": (68_155_210, 68_247_460),
}
SMALL = {  # the smallest model of each family, with each of its options
    "resnet8": {},
    "resnet8 of group norms": {"norm": "group"},
    "resnet11-bottleneck": {},
    "wrn-10-2": {},
    "wrn-10-2 with dropout": {"dropout": 0.3},
    "vgg11_bn": {},
    "alexnet": {},
    "densenet-bc-16-4": {},
    "densenet-bc-16-4 again at the backward": {"memory_efficient": True, "dropout": 0.3},
    "preresnet8": {},
    "preresnet11-bottleneck": {},
    "resnext-11-2x4": {},
}


def small(kind: str, **options: object) -> LayeredModel:
    return make_model(kind.split()[0], num_classes=5, image_size=8, **SMALL.get(kind, {}), **options)


def images(microbatch: int, *, size: int = 4, side: int = 8) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
    generator = torch.Generator().manual_seed(microbatch)
    return (torch.randn(size, 3, side, side, generator=generator),), (torch.randint(5, (size,), generator=generator),)


# ---------------------------------------------------------------- weights


def num_weights(block: Block) -> int:
    return sum(parameter.numel() for parameter in block.build().parameters())


@thorough(except_cases=["resnet20", "choco-resnet20", "vgg11", "alexnet", "densenet-bc-100-12"])
@pytest.mark.parametrize("name", PARAMETERS)
def test_parameter_count_matches_the_reference_implementation(name: str) -> None:
    ten, hundred = (make_model(name, num_classes=classes).blocks for classes in (10, 100))
    body = sum(map(num_weights, ten[:-1]))
    assert (body + num_weights(ten[-1]), body + num_weights(hundred[-1])) == PARAMETERS[name]


def he_std(tensor: Tensor) -> float:
    """Return the standard deviation of He initialisation: sqrt(2 / (height x width x output channels))."""
    return math.sqrt(2 / (tensor.shape[0] * tensor.shape[2] * tensor.shape[3]))


@pytest.mark.parametrize(
    "name",
    ["resnet20", "resnet29-bottleneck", "wrn-16-2", "vgg11_bn", "densenet-bc-22-8", "preresnet20", "resnext-11-2x4"],
)
def test_convolutions_use_he_initialisation(name: str) -> None:
    model = make_model(name)
    kernels = {
        name: value for name, value in full_state(model, list(build_whole(model, 0).links)).items() if value.dim() == 4
    }
    assert kernels
    for name, kernel in kernels.items():
        assert float(kernel.std()) == pytest.approx(he_std(kernel), rel=4 / math.sqrt(kernel.numel())), name


# ---------------------------------------------------------------- equivalence with plain modules


def torchvisions_resnet(
    kind: type[BasicBlock] | type[Bottleneck], count: int, *, planes: int = 16, **shape: int
) -> nn.Module:
    """Build torchvision's ResNet with three layers of the given width."""
    plain = ResNet(kind, [1, 1, 1, 1], **shape)
    plain.inplanes = planes
    plain.conv1 = nn.Conv2d(3, planes, 3, padding=1, bias=False)
    plain.bn1 = nn.BatchNorm2d(planes)
    plain.maxpool = nn.Identity()
    plain.layer4 = nn.Identity()
    for layer in range(3):
        made = plain._make_layer(kind, planes << layer, count, stride=2 if layer else 1)
        setattr(plain, f"layer{layer + 1}", made)
    plain.fc = nn.Linear(planes * 4 * kind.expansion, 5)
    return plain


class PlainPreActivated(nn.Module):
    """Pre-activation residual block, as in figure 4e of He et al., "Identity Mappings in Deep Residual Networks"."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.bn1 = nn.BatchNorm2d(inputs)
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride=stride, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.project = nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False) if inputs != outputs else None

    def forward(self, x: Tensor) -> Tensor:
        y = self.conv2(torch.relu(self.bn2(self.conv1(torch.relu(self.bn1(x))))))
        return y + (x if self.project is None else self.project(x))


class PlainPreActivatedBottleneck(nn.Module):
    def __init__(self, inputs: int, planes: int, stride: int) -> None:
        super().__init__()
        self.bn1 = nn.BatchNorm2d(inputs)
        self.conv1 = nn.Conv2d(inputs, planes, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(planes)
        self.conv2 = nn.Conv2d(planes, planes, 3, stride=stride, padding=1, bias=False)
        self.bn3 = nn.BatchNorm2d(planes)
        self.conv3 = nn.Conv2d(planes, 4 * planes, 1, bias=False)
        self.project = nn.Conv2d(inputs, 4 * planes, 1, stride=stride, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        y = self.conv2(torch.relu(self.bn2(self.conv1(torch.relu(self.bn1(x))))))
        return self.conv3(torch.relu(self.bn3(y))) + self.project(x)


class PlainWideBlock(nn.Module):
    """Residual block as in Zagoruyko and Komodakis, "Wide Residual Networks"."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.bn1 = nn.BatchNorm2d(inputs)
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride=stride, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.project = nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False) if inputs != outputs else None

    def forward(self, x: Tensor) -> Tensor:
        active = torch.relu(self.bn1(x))
        y = self.conv2(torch.relu(self.bn2(self.conv1(active))))
        return y + (x if self.project is None else self.project(active))


def preactivation_net(channels: int, *blocks: nn.Module) -> nn.Module:
    """Build a pre-activation network from `blocks`, whose output has `channels` channels."""
    rest = [nn.BatchNorm2d(channels), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 5)]
    return nn.Sequential(nn.Conv2d(3, 16, 3, padding=1, bias=False), *blocks, *rest)


def plain_wide_resnet() -> nn.Module:
    return preactivation_net(128, PlainWideBlock(16, 32, 1), PlainWideBlock(32, 64, 2), PlainWideBlock(64, 128, 2))


def plain_preresnet() -> nn.Module:
    return preactivation_net(
        64, PlainPreActivated(16, 16, 1), PlainPreActivated(16, 32, 2), PlainPreActivated(32, 64, 2)
    )


def plain_bottlenecks() -> nn.Module:
    kind = PlainPreActivatedBottleneck
    return preactivation_net(256, kind(16, 16, 1), kind(64, 32, 2), kind(128, 64, 2))


def torchvisions_vgg(layout: str, *, batch_norm: bool) -> nn.Module:
    """Build torchvision's VGG features with one linear layer in place of its three."""
    features = make_layers(cfgs[layout], batch_norm=batch_norm)
    return nn.Sequential(OrderedDict(features=features, flatten=nn.Flatten(), classifier=nn.Linear(512, 5)))


def plain_alexnet() -> nn.Module:
    """Build the reference AlexNet for 32 x 32 images, which needs no average pooling."""
    return nn.Sequential(
        nn.Conv2d(3, 64, kernel_size=11, stride=4, padding=5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(64, 192, kernel_size=5, padding=2), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(192, 384, kernel_size=3, padding=1), nn.ReLU(),
        nn.Conv2d(384, 256, kernel_size=3, padding=1), nn.ReLU(),
        nn.Conv2d(256, 256, kernel_size=3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(256, 5),
    )  # fmt: skip


def torchvisions_densenet() -> nn.Module:
    """Build torchvision's DenseNet with three blocks and a stem for small images."""
    plain = DenseNet(growth_rate=4, block_config=(2, 2, 2), num_init_features=8, num_classes=5)
    plain.features.conv0 = nn.Conv2d(3, 8, 3, padding=1, bias=False)
    plain.features.norm0 = plain.features.relu0 = plain.features.pool0 = nn.Identity()
    return plain


PLAIN: dict[str, Callable[[], nn.Module]] = {
    "resnet8": lambda: torchvisions_resnet(BasicBlock, 1),
    "resnet11-bottleneck": lambda: torchvisions_resnet(Bottleneck, 1),
    "wrn-10-2": plain_wide_resnet,
    "vgg11": partial(torchvisions_vgg, "A", batch_norm=False),
    "vgg11_bn": partial(torchvisions_vgg, "A", batch_norm=True),
    "alexnet": plain_alexnet,
    "densenet-bc-16-4": torchvisions_densenet,
    "preresnet8": plain_preresnet,
    "preresnet11-bottleneck": plain_bottlenecks,
    "resnext-11-2x4": partial(torchvisions_resnet, Bottleneck, 1, planes=64, groups=2, width_per_group=4),
}


@pytest.mark.parametrize("kind", PLAIN)
def test_forward_and_gradients_are_those_of_a_plain_module_with_the_same_weights(kind: str) -> None:
    model = small(kind)
    plain = PLAIN[kind]()
    whole = build_whole(model, 3)
    plain.load_state_dict(dict(zip(plain.state_dict(), whole.state_dict().values(), strict=True)))  # in their order
    (inputs,), _ = images(0, size=2, side=32)
    ours = whole(inputs)
    theirs = plain(inputs)
    assert torch.equal(ours, theirs)
    ours.square().sum().backward()
    theirs.square().sum().backward()
    for (name, parameter), other in zip(whole.named_parameters(), plain.parameters(), strict=True):
        assert torch.equal(parameter.grad, other.grad), name
    assert all(map(torch.equal, whole.buffers(), plain.buffers()))


@pytest.mark.parametrize(
    "kind", ["resnet8", "resnet11-bottleneck", "vgg11", "vgg11_bn", "densenet-bc-16-4", "resnext-11-2x4"]
)
def test_weights_have_torchvisions_names(kind: str) -> None:
    model = small(kind)
    state = full_state(model, build_blocks(model, 0, len(model.blocks), 0))
    assert state.keys() == PLAIN[kind]().state_dict().keys()


# ---------------------------------------------------------------- partitioned training


@thorough(except_cases=["resnet8", "wrn-10-2 with dropout", "densenet-bc-16-4 again*"])
@pytest.mark.parametrize("kind", SMALL)
def test_stages_under_pipedream_equal_plain_training_bit_for_bit(kind: str) -> None:
    model = small(kind)
    job = Job(model=model, counts=cuts(len(model.blocks), 3), schedule="pipedream", batches=4, batch=images)
    _, state = run_threads(job, local_transports(3, timeout_s=60))
    assert_equal(state, Unsplit(job).train_with_delays(), tolerance=0)


@pytest.mark.parametrize("kind", SMALL)
def test_no_block_writes_to_its_input(kind: str) -> None:
    tensors, _ = images(0)
    for module in build_blocks(model := small(kind), 0, len(model.blocks), 0):
        inputs = tuple(tensor.detach() for tensor in tensors)
        versions = [tensor._version for tensor in inputs]
        tensors = as_tuple(module(*inputs))
        assert [tensor._version for tensor in inputs] == versions


# ---------------------------------------------------------------- DenseNet's memory


def saved_bytes_and_gradients(
    name: str, *, memory_efficient: bool, frozen: str = "none", autocast: bool = False
) -> tuple[int, list[Tensor | None]]:
    """Return the bytes saved for backward, and all gradients and running statistics after it."""
    whole = build_whole(make_model(name, num_classes=5, memory_efficient=memory_efficient), 0)
    for parameter_name, parameter in whole.named_parameters():
        parameter.requires_grad_(frozen not in parameter_name)
    kept: dict[int, Tensor] = {}  # keyed by address, because many tensors are saved more than once

    def keep(tensor: Tensor) -> Tensor:
        kept[tensor.data_ptr()] = tensor
        return tensor

    (inputs,), _ = images(0)
    with (
        torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor),
        torch.autocast("cpu", dtype=torch.bfloat16, enabled=autocast),
    ):
        loss = whole(inputs).square().sum()
    loss.backward()
    size = sum(tensor.untyped_storage().nbytes() for tensor in kept.values())
    return size, [parameter.grad for parameter in whole.parameters()] + list(whole.buffers())


@pytest.mark.parametrize("options", [{}, {"autocast": True}, {"frozen": "norm1"}, {"frozen": "conv"}], ids=str)
def test_memory_efficient_densenet_has_identical_gradients_and_statistics(options: dict[str, Any]) -> None:
    _, usual = saved_bytes_and_gradients("densenet-bc-16-4", memory_efficient=False, **options)
    _, again = saved_bytes_and_gradients("densenet-bc-16-4", memory_efficient=True, **options)
    for ours, theirs in zip(again, usual, strict=True):
        assert (ours is None and theirs is None) or torch.equal(ours, theirs)


def test_memory_efficient_densenet_activations_grow_linearly_with_depth() -> None:
    def growth(*, memory_efficient: bool) -> float:
        """Return the factor by which saved activations grow with four times as many layers."""
        few, many = (
            saved_bytes_and_gradients(f"densenet-bc-{depth}-4", memory_efficient=memory_efficient)[0]
            for depth in (22, 76)
        )
        return many / few

    assert growth(memory_efficient=True) < 4.1 < 6 < growth(memory_efficient=False)


# ---------------------------------------------------------------- names


@pytest.mark.parametrize(
    "name", ["resnet19", "resnet2", "resnet020", "resnet163-bottleneck", "choco-resnet18", "wrn-27-10", "wrn-28"]
)
def test_invalid_depth_for_a_model_family_is_rejected(name: str) -> None:
    with pytest.raises(UserError, match=f"unknown model '{name}'; choose from .*'resnet20'"):
        make_model(name)


def test_an_unknown_norm_is_refused() -> None:
    with pytest.raises(ValueError, match=r"unknown norm 'layer'; choose from \['batch', 'group'\]"):
        make_model("resnet20", norm="layer")


def test_group_norm_output_is_independent_of_the_rest_of_the_batch() -> None:
    whole = build_whole(small("resnet8 of group norms"), 0)
    (inputs,), _ = images(0)
    torch.testing.assert_close(whole(inputs), torch.cat([whole(one) for one in inputs.split(1)]))


def test_options_of_the_command_line_reach_the_models_that_have_them() -> None:
    settings = parse_resnet(["--model", "resnet56", "--norm", "group"])
    assert settings.model_options == {"norm": "group"}
    assert make_model(settings.model, **settings.model_options).name == "resnet56"
    assert Settings().model_options == {}
    with pytest.raises(
        UserError,
        match=r"^--norm cannot be used with --model resnet18, which has no such option; "
        r"it applies to resnet20, resnet110",
    ):
        Settings(norm="group")
