"""A Trainer on streams whose length misleads, on samples that are None, and with persistent loader processes."""

import multiprocessing
from functools import partial

import pytest
import torch
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import heturun
from pipeline.errors import UserError
from pipeline.hf_trainer.batches import Batch, KeepingCollator
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.trainer_rows import SAMPLES, Net, build, collate, in_layout, row

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

BATCH = 8
LENGTHS = [33, 41, 25]  # right, too long and too short; each leaves a remainder of one


class Halves(IterableDataset):
    """Has 33 samples, whatever its `length` says. Of two loader processes, one gets 19 and the other 14."""

    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __iter__(self):
        worker = get_worker_info()
        return map(row, range(33) if worker is None else (range(19), range(19, 33))[worker.id])


class WithoutLength(IterableDataset):
    def __iter__(self):
        return map(row, range(33))


def count_labels(prediction):
    return {"samples": len(prediction.label_ids)}


def evaluated(kind, data, **arguments):
    """Return the loss and the count of an evaluation, and the first labels and logits of a prediction."""
    kind = partial(kind, compute_metrics=count_labels)
    trainer = build([row(0)], kind=kind, per_device_eval_batch_size=BATCH, **arguments)
    metrics = trainer.evaluate(data)
    predicted = trainer.predict(data)
    if isinstance(trainer, heturun.Trainer):
        trainer.end()
    return metrics["eval_loss"], metrics["eval_samples"], predicted.label_ids[:, 0], predicted.predictions[:, 0]


def plainly_evaluated(data):
    """The same by a plain loop. Trainer counts the loss of every batch but the last as that of a full one."""
    batches = list(DataLoader(data, BATCH, collate_fn=collate, num_workers=2))
    with torch.no_grad():
        outputs = [Net()(**batch) for batch in batches]
    weights = [BATCH] * (len(batches) - 1) + [len(batches[-1]["labels"])]
    loss = sum(weight * output["loss"].item() for weight, output in zip(weights, outputs, strict=True)) / sum(weights)
    labels = torch.cat([batch["labels"][:, 0] for batch in batches])
    return loss, 33, labels.numpy(), torch.cat([output["logits"][:, 0] for output in outputs]).numpy()


@thorough
@pytest.mark.filterwarnings("ignore:Length of IterableDataset")
@pytest.mark.parametrize("length", LENGTHS)
def test_one_process_evaluates_a_stream_with_a_length_as_the_stock_class_does(tmp_path, monkeypatch, length):
    monkeypatch.chdir(tmp_path)
    expected = evaluated(transformers.Trainer, Halves(length), dataloader_num_workers=2)
    assert_close(evaluated(heturun.Trainer, Halves(length), dataloader_num_workers=2), expected)
    assert_close(plainly_evaluated(Halves(length)), expected)


@scenario("2x2")
@thorough(except_cases=["2x2-33"])
@pytest.mark.parametrize("length", LENGTHS)
@pytest.mark.parametrize("layout", ["2x2", "1x4"])
def test_pipelines_evaluate_every_sample_of_a_stream_with_a_length(layout, length):
    with in_layout(layout):
        found = evaluated(heturun.Trainer, Halves(length), dataloader_num_workers=2)
    assert_close(found, plainly_evaluated(Halves(length)), rtol=0, atol=1e-5)


@thorough
def test_without_dispatching_as_under_trl_the_loss_is_the_stock_one_and_no_sample_is_cut_off(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    expected = evaluated(transformers.Trainer, WithoutLength(), accelerator_config={"dispatch_batches": False})
    assert_close(evaluated(heturun.Trainer, WithoutLength(), accelerator_config={"dispatch_batches": False}), expected)
    assert expected[0] != pytest.approx(evaluated(transformers.Trainer, WithoutLength())[0])

    arguments = {"accelerator_config": {"dispatch_batches": False}, "dataloader_num_workers": 2}
    assert_close(evaluated(heturun.Trainer, Halves(33), **arguments), plainly_evaluated(Halves(33)))


@scenario("2x2")
@thorough
@pytest.mark.parametrize("data", [[row(index) for index in range(9)], WithoutLength()], ids=["indexed", "stream"])
def test_only_an_evaluation_keeps_persistent_loader_processes(data):
    with in_layout("2x2"):
        trainer = build([row(0)], dataloader_num_workers=1, dataloader_persistent_workers=True)
        before = set(multiprocessing.active_children())
        trainer.evaluate(data)
        kept = set(multiprocessing.active_children()) - before
        trainer.evaluate(data)
        trainer.predict(data)
        trainer.predict(data)
        assert kept and set(multiprocessing.active_children()) - before == kept
        trainer.end()


def collate_undamaged(samples):
    return collate([sample for sample in samples if sample is not None])


@scenario("2x2")
@thorough
@pytest.mark.parametrize("kind", ["indexed", "stream"])
def test_a_collator_may_drop_samples_that_are_none(kind):
    rows = [None if index in (0, 1, 6, 12, 13, 14) else row(index) for index in range(SAMPLES - 1)]

    class Stream(IterableDataset):
        def __iter__(self):
            return iter(rows)

    with in_layout("2x2"):
        trainer = build(rows if kind == "indexed" else Stream(), collator=collate_undamaged, max_steps=5)
        trainer.train()
        trainer.end()

    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for batch in DataLoader(rows, BATCH, collate_fn=collate_undamaged):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
    assert_close(trainer.model.state_dict(), model.state_dict())


def test_a_collator_that_is_left_without_samples_gets_a_clear_message():
    with pytest.raises(UserError, match=r"a pipeline's batch of 2 samples contains only None .*return another sample"):
        KeepingCollator(collate_undamaged, seals=False)([None, None])

    def collate_even(samples):
        return collate([sample for sample in samples if sample["index"] % 2 == 0])

    batch = Batch(KeepingCollator(collate_even, seals=False)([row(0), row(1), row(3)]), collate_even, dict)
    with pytest.raises(UserError, match=r"part with 2 of the 3 samples .*return None"):
        batch.part(range(1, 3))
