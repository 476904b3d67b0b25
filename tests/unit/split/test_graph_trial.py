"""The trial of a graph runs a program's own backward, through private fields of autograd's nodes."""

import pytest
import torch

from pipeline.split.graph_trial import GraphTrial


class Scaling(torch.autograd.Function):
    """Its backward multiplies by `factor`, which its forward ignores."""

    @staticmethod
    def forward(ctx, inputs, factor):
        ctx.save_for_backward(inputs, None)
        ctx.factor = factor
        return inputs.clone()

    @staticmethod
    def backward(ctx, gradient):
        inputs, _ = ctx.saved_tensors
        return gradient * inputs * ctx.factor, None


def examine(factor, *, is_kept=True, runs_backward=False):
    def forward():
        outputs = Scaling.apply(torch.ones(3, requires_grad=True), factor)
        if runs_backward:
            outputs.sum().backward()
        return outputs

    trial = GraphTrial(is_kept=is_kept)
    trial.run(forward)
    return trial


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_sums_show_a_change_that_only_the_backward_has(is_kept):
    (plain,) = examine(1, is_kept=is_kept).backwards["Scaling"]
    (doubled,) = examine(2, is_kept=is_kept).backwards["Scaling"]
    assert any(plain)
    assert doubled == [2 * value for value in plain]


def test_a_backward_that_cannot_run_is_recorded_with_its_error():
    for trial, error in ((examine(None), "TypeError"), (examine(1, runs_backward=True), "RuntimeError")):
        assert trial.backwards == {}
        assert trial.failed_backwards["Scaling"].startswith(error)
        assert trial.leaves == 1
