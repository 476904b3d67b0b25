"""A Trainer whose program takes part in the loading itself: with a fetcher, or with `get_resumed_dataloader`."""

import subprocess
import sys
from functools import wraps
from unittest import mock

import pytest
import torch
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils import fetch

import heturun
from pipeline.errors import UserError
from tests.conftest import ROOT, thorough
from tests.helpers import heturun_jobs
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.trainer_rows import SAMPLES, Net, build, collate, in_layout, plain_loop, rank, row

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

ROWS = [row(index) for index in range(SAMPLES)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)

    def __len__(self):
        return SAMPLES


def with_checked_fetch(fetcher):
    """Return a context with a fetcher that relies on torch's types, and that looks like torch's by its names."""
    stock = fetcher.fetch

    @wraps(stock)
    def checked(self, indices):
        batch = stock(self, list(indices))
        assert "input_ids" in batch
        return batch

    return mock.patch.object(fetcher, "fetch", checked)


@scenario("2x2")
@thorough(except_cases=["2x2-map-map"])
@pytest.mark.parametrize(
    ("layout", "data", "replaced"), [("2x2", "map", "map"), ("1x4", "stream", "stream"), ("1+3", "stream", "map")]
)
def test_a_replaced_fetcher_gets_whole_batches_in_training_and_evaluation(layout, data, replaced):
    fetcher = fetch._MapDatasetFetcher if replaced == "map" else fetch._IterableDatasetFetcher
    rows = ROWS if data == "map" else Stream()
    with in_layout(layout), logged_lines() as lines, with_checked_fetch(fetcher):
        trainer = build(rows)
        trainer.train()
        eval_loss = trainer.evaluate(rows)["eval_loss"]
        trainer.end()
    plain = Net()
    plain.load_state_dict(plain_loop()[0])
    assert_close(trainer.model.state_dict(), plain.state_dict())
    batches = DataLoader(ROWS, 2, collate_fn=collate)
    expected = sum(plain(**batch)["loss"].item() * len(batch["labels"]) for batch in batches) / SAMPLES
    assert eval_loss == pytest.approx(expected, abs=1e-5)
    assert sum("replaced the DataLoader's batch fetcher" in line for line in lines) == 2 * (
        rank() == 0 and data == replaced
    )
    assert not [line for line in lines if line.startswith("warning")]


@scenario("2x2")
@thorough
@pytest.mark.parametrize("way", ["new loader", "get_train_dataloader"])
def test_an_override_of_get_resumed_dataloader_seeks_by_the_global_batch(way):
    class Seeking(heturun.Trainer):
        def get_resumed_dataloader(self, dataloader, num_batches):
            if way == "new loader":
                size = self.args.train_batch_size
                return DataLoader(ROWS[num_batches * size :], size, collate_fn=self.data_collator)
            rest = ROWS[num_batches * self.get_total_train_batch_size(self.args) :]
            with mock.patch.object(self, "train_dataset", rest):
                return self.get_train_dataloader()

    for checkpoint in (None, "out/checkpoint-4"):
        with in_layout("2x2"), logged_lines() as lines:
            trainer = build(ROWS, kind=Seeking, save_strategy="steps", save_steps=4)
            trainer.train(checkpoint)
            trainer.end()
        assert_close(trainer.model.state_dict(), plain_loop()[0])
        assert sum("since Seeking overrides get_resumed_dataloader" in line for line in lines) == (rank() == 0)


@scenario("2x2")
@thorough
def test_a_batch_that_cannot_be_divided_is_refused_with_the_setting_that_helps():
    class WithBounds(Net):
        def forward(self, input_ids, labels, bounds):
            return super().forward(input_ids, labels)

    class OwnLoader(heturun.Trainer):
        def get_train_dataloader(self):
            return DataLoader(ROWS, 8, collate_fn=lambda rows: collate(rows) | {"bounds": torch.arange(9)})

    with in_layout("2x2"), with_checked_fetch(fetch._MapDatasetFetcher):
        trainer = build(ROWS, kind=OwnLoader, model=WithBounds())
        with pytest.raises(UserError, match=r"cannot be divided .* multipack_real_batches: true"):
            trainer.train()


@thorough
@pytest.mark.integration
@pytest.mark.forkable(transformers=True)
def test_packed_samples_train_as_under_the_stock_class_and_no_start_up_line_is_filtered(tmp_path):
    program = [sys.executable, str(ROOT / "tests/helpers/scripts/packing_program.py")]
    options = {"cwd": tmp_path, "env": heturun_jobs.clean_environment(), "timeout": heturun_jobs.JOB_LIMIT_S}
    subprocess.run([*program, "stock", "4"], check=True, **options)
    done = heturun_jobs.heturun("-w", "2", "--trainer", *program, "ours", "2", "--placement", "1x2", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_close(torch.load(tmp_path / "ours.pt"), torch.load(tmp_path / "stock.pt"))
    assert "the loss of a batch is a mean over" in done.stdout
    assert done.stdout.count("since the program has replaced the DataLoader's batch fetcher") == 4
    assert done.stderr.count("so some of them idle") == 1 and "multipack_real_batches: true" in done.stderr
