"""`Classification` accepts the labels that `F.cross_entropy` accepts, in any dtype, and rejects all others."""

import math

import pytest
import torch
import torch.nn.functional as F

from pipeline.errors import UserError
from pipeline.models.criterion import BertPretraining, Classification


def loss_over_microbatches(criterion, scores, labels):
    """Return the loss and metrics of a batch split into micro-batches of 1, 2 and 3 samples."""
    counts = criterion.count((labels,))
    parts = zip(scores.split([1, 2, 3]), labels.split([1, 2, 3]), strict=True)
    losses, sums = zip(*(criterion((part,), (label,), counts) for part, label in parts), strict=True)
    return sum(losses), criterion.means({name: sum(float(each[name]) for each in sums) for name in criterion.names})


@pytest.mark.parametrize("more", [(), (4,), (2, 3)], ids=["sample", "token", "pixel"])
@pytest.mark.parametrize("dtype", [torch.int64, torch.int32, torch.int8, torch.float16, torch.float64])
@pytest.mark.parametrize("column", [False, True])
def test_class_indices_with_ignored_labels_match_cross_entropy(more, dtype, column):
    scores = torch.randn(6, 4, *more, requires_grad=True)
    classes = torch.randint(4, (6, *more))
    classes.view(-1)[::3] = classes[0] = -100
    labels = (classes[:, None] if column else classes).to(dtype)
    loss, means = loss_over_microbatches(Classification(label_smoothing=0.1, top_k=(1, 2)), scores, labels)
    expected = F.cross_entropy(scores, classes, label_smoothing=0.1)
    torch.testing.assert_close(torch.autograd.grad(loss, scores), torch.autograd.grad(expected, scores))
    kept = classes >= 0
    rank = (scores > scores.gather(1, classes.clamp(min=0)[:, None])).sum(1)[kept]
    hits = {"acc": (rank < 1).float().mean().item(), "acc2": (rank < 2).float().mean().item()}
    assert means == pytest.approx({"loss": expected.item(), **hits}, rel=1e-5)


@pytest.mark.parametrize("labels", [torch.tensor([156, 0, 1, 2, 3, 255]).byte(), torch.arange(6) > 2])
def test_unsigned_labels_are_never_ignored(labels):
    scores = torch.randn(6, 256)
    torch.testing.assert_close(
        loss_over_microbatches(Classification(), scores, labels)[0], F.cross_entropy(scores, labels.long())
    )


@pytest.mark.parametrize("more", [(), (2, 3)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_floats_of_the_scores_shape_are_probabilities(more, dtype):
    scores = torch.randn(6, 4, *more)
    labels = torch.randn(6, 4, *more).softmax(1)
    loss, means = loss_over_microbatches(Classification(label_smoothing=0.1), scores, labels.to(dtype))
    expected = F.cross_entropy(scores, labels, label_smoothing=0.1)
    torch.testing.assert_close(loss, expected)
    accuracy = (scores.argmax(1) == labels.argmax(1)).float().mean().item()
    assert means == pytest.approx({"loss": expected.item(), "acc": accuracy}, rel=1e-5)


def test_a_batch_of_ignored_labels_has_a_gradient_of_zero_and_no_metrics():
    scores = torch.randn(6, 4, requires_grad=True)
    loss, means = loss_over_microbatches(Classification(), scores, torch.full((6,), -100))
    assert torch.equal(torch.autograd.grad(loss, scores)[0], torch.zeros(6, 4))
    assert math.isnan(means["loss"]) and math.isnan(means["acc"])


def test_a_replica_without_masked_tokens_adds_none_to_the_count():
    targets = (torch.full((2, 5), -1), torch.zeros(2, dtype=torch.long))
    assert [float(count) for count in BertPretraining().count(targets)] == [0, 2]


@pytest.mark.parametrize(
    ("shape", "labels", "said"),
    [
        ((2, 1), [[0.3], [0.7]], "one output"),
        ((2, 1), [0, 0], "one output"),
        ((2,), [0.0, 1.0], "one output"),
        ((2, 3), [0.5, 1.0], "0.5 is not a whole number"),
        ((2, 3), [math.nan, 1.0], "nan is not a whole number"),
        ((2, 3), [1, 3], "label 3 is out of range.*0 to 2"),
        ((2, 3), [-1, 0], "label -1 is out of range.*-100 to ignore"),
        ((2, 2), [[-1.5, 0.2], [0.1, 0.9]], "value -1.5.*probabilities"),
        ((2, 2), [[0, 1], [1, 0]], r"one-hot labels with \.float"),
        ((1, 2, 3), [[0, 1]], "movedim"),
        ((2, 3), [[0, 1], [1, 0]], r"shape \(2, 2\).*\(2, 3\).*\(2,\)"),
    ],
)
def test_invalid_labels_are_rejected(shape, labels, said):
    criterion = Classification()
    targets = (torch.tensor(labels),)
    with pytest.raises(UserError, match=said):
        criterion((torch.zeros(shape),), targets, criterion.count(targets))
