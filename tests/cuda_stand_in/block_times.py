"""Let a model's blocks and its optimiser take the times of a profile on the stand-in."""

from dataclasses import replace
from functools import partial

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from pipeline.models.layered import Block, LayeredModel
from pipeline.models.profile_file import BlockCost, Profile
from pipeline.stage.stage import Stage
from tests.cuda_stand_in.runtime import occupy


def take_time(output: Tensor, *, forward_s: float, backward_s: float) -> None:
    """Occupy the device now, and again when a backward reaches `output`."""
    if output.is_cuda:
        occupy(forward_s)
        if output.requires_grad:
            output.register_hook(lambda _gradient: occupy(backward_s))


def with_block_times(model: LayeredModel, profile: Profile) -> LayeredModel:
    """Return the model with timed blocks, which the measurement at start-up sees too."""

    def build(block: Block, cost: BlockCost) -> nn.Module:
        def after_forward(_module, inputs, outputs) -> None:
            share = len(inputs[0]) / profile.conditions.batch
            take_time(tree_leaves(outputs)[0], forward_s=share * cost.forward_s, backward_s=share * cost.backward_s)

        module = block.build()
        module.register_forward_hook(after_forward)
        return module

    blocks = [
        replace(block, build=partial(build, block, cost))
        for block, cost in zip(model.blocks, profile.costs, strict=True)
    ]
    return replace(model, blocks=tuple(blocks))


def time_optimizers(profile: Profile) -> None:
    """Make every optimiser step of this process take the profile's time for as many bytes of weights."""
    largest = max(profile.costs, key=lambda cost: cost.update_s)
    seconds_per_byte = largest.update_s / largest.parameter_bytes

    update = Stage.update

    def timed_update(stage: Stage, learning_rate: float) -> None:
        update(stage, learning_rate)
        weights = [
            weight for group in stage.updater.optimizer.param_groups for weight in group["params"] if weight.is_cuda
        ]
        if weights:
            occupy(seconds_per_byte * sum(weight.nbytes for weight in weights))

    Stage.update = timed_update  # a step hook would turn off the trial step
