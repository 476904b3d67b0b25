"""An evaluation's batch in micro-batches, against the same function on the whole batch."""

import pytest
import torch
from torch.testing import assert_close

pytest.importorskip("accelerate")

from pipeline.hf_trainer.microbatched import IN_FLOAT32, Microbatched, MicrobatchSizes, Output
from pipeline.loading.counting import LabelCount

EQUAL = {"labels": torch.arange(1, 16).view(5, 3)}
UNEQUAL = {"labels": torch.tensor([[9, -100, -100], [1, 2, 3], [4, 4, -100], [2, 7, 1], [5, -100, -100]])}


def over_labels(batch):
    labels = batch["labels"]
    return Output(labels[labels >= 0].float().mean(), {"all": labels, "counted": labels[labels >= 0], "none": None})


def over_samples(batch):
    labels = batch["labels"]
    return Output((labels.clamp(min=0).sum(1) / (labels >= 0).sum(1)).mean(), None)


def with_a_total(batch):
    return Output(None, batch["labels"].sum())


def with_rows_second(batch):
    return Output(None, batch["labels"].T)


@pytest.mark.parametrize(
    ("function", "expected_sizes"),
    [
        (over_labels, [[2, 2, 1], [2, 2, 1]]),
        (over_samples, [[2, 2, 1], [5]]),  # only unequal lengths show that the labels are the wrong weights
        (with_a_total, [[5], [5]]),
        (with_rows_second, [[5], [5]]),
    ],
)
def test_a_batch_is_split_only_while_that_gives_its_result(function, expected_sizes):
    sizes = []

    def run(microbatches, is_test):
        if not is_test:
            sizes.append([len(part["inputs"]["labels"]) for part in microbatches])
        return [function(part["inputs"]) for part in microbatches]

    of_training = MicrobatchSizes(samples=2, count=2, min_samples=1)
    microbatched = Microbatched(of_training, LabelCount("labels"), IN_FLOAT32, may_split=True, is_tested=False)
    for batch in (EQUAL, UNEQUAL):
        assert_close(microbatched(run, batch, None), function(batch))
    assert sizes == expected_sizes
