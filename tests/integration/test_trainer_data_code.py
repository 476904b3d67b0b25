"""Where and how often a Trainer's pipelines run the code of a data set or a stream, against plain loops."""

import gc
import io
import json
import os
import random
import weakref
import zipfile
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
import torch
from PIL import Image
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import heturun
from pipeline.hf_trainer.row_reading import COMPARED_SAMPLES
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import scenario
from tests.helpers.trainer_rows import (
    PIPELINE_OF_RANK,
    SAMPLES,
    SHARES,
    Net,
    Rows,
    build,
    collate,
    collate_with_noise,
    in_layout,
    logged,
    note,
    noted,
    plain_loop,
    rank,
    row,
)

pytest.importorskip("accelerate")
transformers = pytest.importorskip("transformers")

READS_ALL = "reads the whole global batch"
EVALUATES_ALL = "evaluates the entire evaluation set"
RECORD_BYTES = 9000  # more than a file's buffer


def trained(layout, data, **arguments):
    """Return the trainer after its training, and the lines of this rank."""
    with in_layout(layout), logged_lines() as lines:
        trainer = build(data, **arguments)
        trainer.train()
        trainer.end()
    return trainer, lines


def count_on_main_rank(text, lines):
    """Return how many lines have this text; other ranks must have none."""
    count = sum(text in line for line in lines)
    assert rank() == 0 or not count
    return count


def forked(workers):
    """Return the arguments for loader processes that need not pickle their data set."""
    return {"dataloader_num_workers": workers, "dataloader_multiprocessing_context": "fork" if workers else None}


def plain_loss(data):
    """Return Trainer's `eval_loss` of the untrained model, in batches of 2."""
    with torch.no_grad():
        batches = list(DataLoader(data, 2, collate_fn=collate))
        return sum(Net()(**batch)["loss"].item() * len(batch["labels"]) for batch in batches) / len(data)


# --- loader processes


class OpenedLazily(Rows):
    """Opens its storage at the first read, which must be in a loader process."""

    def __init__(self, kind, indices=range(SAMPLES)):
        super().__init__(size=len(indices))
        self.kind = kind
        self.path = f"{kind}-{rank()}"
        self.handle = None
        records = [json.dumps(row(index)).ljust(RECORD_BYTES).encode() for index in indices]
        if kind == "file":
            Path(self.path).write_bytes(b"".join(records))
        elif kind == "zip":
            with zipfile.ZipFile(self.path, "w") as archive:
                for index, record in enumerate(records):
                    archive.writestr(str(index), record)
        else:
            import lmdb

            with lmdb.open(self.path) as database, database.begin(write=True) as transaction:
                for index, record in enumerate(records):
                    transaction.put(b"%d" % index, record)

    def __getitem__(self, index):
        if get_worker_info() is None:
            note("in training process", index)  # a comparison would only swallow the error
            raise RuntimeError("read outside a loader process")
        if self.kind == "file":
            self.handle = self.handle or open(self.path, "rb")  # noqa: SIM115
            self.handle.seek(index * RECORD_BYTES)
            return json.loads(self.handle.read(RECORD_BYTES))
        if self.kind == "zip":
            self.handle = self.handle or zipfile.ZipFile(self.path)
            return json.loads(self.handle.read(str(index)))
        import lmdb

        self.handle = self.handle or lmdb.open(self.path, readonly=True)
        with self.handle.begin() as transaction:
            return json.loads(transaction.get(b"%d" % index))


@scenario("2x2")
@thorough
@pytest.mark.parametrize(("kind", "layout"), [("file", "2x2"), ("zip", "1x4"), ("lmdb", "1+3")])
def test_only_loader_processes_read_samples(kind, layout):
    data = OpenedLazily(kind)
    with in_layout(layout), logged_lines() as lines:
        trainer = build(data, dataloader_num_workers=2, dataloader_persistent_workers=kind == "zip", num_train_epochs=2)
        if kind != "file":  # the job then starts outside a training step
            assert trainer.evaluate(data)["eval_loss"] == pytest.approx(plain_loss(Rows()), abs=1e-5)
        trainer.train()
        predicted = trainer.predict(data)
        trainer.end()
    assert not noted("in training process")
    assert_close(trainer.model.state_dict(), plain_loop(epochs=2)[0])
    assert predicted.label_ids[:, 0].tolist() == [row(index)["labels"][0] for index in range(SAMPLES)]
    assert not [line for line in lines if "warning" in line or READS_ALL in line], lines


@scenario("2x2")
@thorough
def test_only_loader_processes_read_data_that_differ_between_the_ranks():
    data = OpenedLazily("file", [*range(SAMPLES - 1), SAMPLES - 1 + rank()])
    trainer, lines = trained("1x4", data, dataloader_num_workers=2, num_train_epochs=2)
    assert not noted("in training process")
    assert_close(trainer.model.state_dict(), plain_loop(epochs=2)[0])
    assert count_on_main_rank("only rank 0's batches are used for training", lines) == (rank() == 0)


class Collecting(Rows):
    def __getitem__(self, index):
        gc.collect()
        return row(index)


@thorough
@scenario("2x2")
def test_after_a_job_a_loader_process_leaves_its_parents_garbage_alone():
    """That holds the job's process groups, whose destructors may crash a fork."""
    trained("2x2", Rows(), max_steps=1)
    gc.disable()  # as if no collection happened to precede the fork
    try:
        garbage = Rows()
        garbage.cycle = garbage
        weakref.finalize(garbage, lambda: note("collected by", os.getpid()))
        del garbage
        assert list(DataLoader(Collecting(size=1), collate_fn=list, num_workers=1)) == [[row(0)]]
    finally:
        gc.enable()
    gc.collect()
    assert noted("collected by") == [os.getpid()]


class Windows(Rows):
    """Ignores its index."""

    def __init__(self, size=SAMPLES):
        super().__init__(size=size)
        self.generator = random.Random(1)

    def __getitem__(self, index):
        return row(self.generator.randrange(1000))


def reseed(number):
    process = get_worker_info()
    assert type(process.dataset) is Windows and process.id == number and torch.initial_seed() == process.seed
    process.dataset.generator.seed(process.seed)
    note("seeds", [process.num_workers, process.seed])


@scenario("2x2")
@thorough
def test_worker_init_fn_gets_the_programs_data_set_and_a_seed_for_each_pipeline_epoch_and_process():
    class OwnLoader(heturun.Trainer):
        def get_train_dataloader(self):
            size = self.args.per_device_train_batch_size
            return DataLoader(self.train_dataset, size, collate_fn=collate, num_workers=2, worker_init_fn=reseed)

    _, lines = trained("2x2", Windows(), kind=OwnLoader, num_train_epochs=2)
    assert not [line for line in lines if "warning" in line or READS_ALL in line]
    seeds = [{seed for count, seed in noted("seeds", each) if count == 2} for each in range(4)]
    assert seeds[0] == seeds[1] and seeds[2] == seeds[3]
    assert len(seeds[0] | seeds[2]) == 2 * 2 * 2
    (of_comparisons,) = {seed for each in range(4) for count, seed in noted("seeds", each) if count == 1}
    assert of_comparisons not in seeds[0] | seeds[2]


# --- copies


@scenario("2x2")
@thorough(except_cases=["1x4-0"])
@pytest.mark.parametrize(("layout", "workers"), [("1x4", 0), ("2x2", 1), ("1+3", 2)])
def test_a_data_set_with_a_generator_of_its_own_trains_the_samples_of_one_process(layout, workers):
    trainer, lines = trained(layout, Windows(), dataloader_num_workers=workers, num_train_epochs=2, logging_steps=1)
    weights, losses, _ = plain_loop(Windows(), epochs=2, workers=workers)
    assert logged(trainer, "loss") == pytest.approx(losses, abs=1e-5)
    assert_close(trainer.model.state_dict(), weights)
    assert count_on_main_rank("uses its own random generator", lines) == (rank() == 0)
    assert not [line for line in lines if "warning" in line]


@scenario("2x2")
@thorough
def test_masks_do_not_hide_such_copies():
    _, lines = trained("2x2", Windows(), collator=collate_with_noise, gradient_accumulation_steps=2)
    assert count_on_main_rank("uses its own random generator", lines) == (rank() == 0)


@scenario("2x2")
@thorough
@pytest.mark.parametrize("workers", [0, 1])
def test_such_a_data_set_is_evaluated_on_the_samples_of_one_process(workers):
    with in_layout("2x2"), logged_lines() as lines:
        trainer = build(Rows(), dataloader_num_workers=workers)
        loss = trainer.evaluate(Windows(12))["eval_loss"]
        trainer.end()
    assert loss == pytest.approx(plain_loss(Windows(12)), abs=1e-5)
    assert not [line for line in lines if "warning" in line]


@scenario("2x2")
@thorough
@pytest.mark.parametrize(("period", "reads_all"), [(1, False), (4, True)])
def test_a_data_set_that_repeats_its_rows_is_trained(period, reads_all):
    rows = [row(index % period) for index in range(SAMPLES)]
    trainer, lines = trained("2x2", rows)
    assert_close(trainer.model.state_dict(), plain_loop(rows)[0])
    assert count_on_main_rank(READS_ALL, lines) == (reads_all and rank() == 0)


# --- streams


class Raw(IterableDataset):
    """Yields what `decode` makes rows of."""

    def __init__(self, indices=range(SAMPLES), extra=None):
        self.indices = indices
        self.extra = extra

    def __iter__(self):
        for index in self.indices:
            yield {"index": index, "marks": [], "extra": self.extra and self.extra()}


def decode(samples):
    for sample in samples:
        sample["marks"].append("decoded")
        assert sample["marks"] == ["decoded"]
        note("decoded", [sample["index"], get_worker_info() is not None])
    return collate([row(sample["index"]) for sample in samples])


@scenario("2x2")
@thorough(except_cases=["1x4-0"])
@pytest.mark.parametrize(("layout", "workers"), [("1x4", 0), ("2x2", 1)])
def test_a_pipeline_collates_only_its_rows_of_a_stream(layout, workers):
    arguments = {"max_steps": 6, "logging_steps": 1, "include_num_input_tokens_seen": "all"}
    trainer, lines = trained(layout, Raw(), collator=decode, dataloader_num_workers=workers, **arguments)
    weights, losses, tokens = plain_loop()
    assert_close(trainer.model.state_dict(), weights)
    assert logged(trainer, "loss") == pytest.approx(losses, abs=1e-5)
    assert trainer.state.num_input_tokens_seen == sum(tokens)
    assert not [line for line in lines if "warning" in line or READS_ALL in line]

    pipeline = PIPELINE_OF_RANK[layout][rank()]
    first = sum(SHARES[layout][:pipeline])
    own = [index for index in range(SAMPLES - 1) if first <= index % 8 < first + SHARES[layout][pipeline]]
    further = Counter(index for index, _ in noted("decoded"))
    further.subtract([*own, SAMPLES - 1, *range(8)])  # the first batch is also collated whole
    probed = [index for index in own if index < 8] if SHARES[layout][pipeline] > 1 else range(8)
    further.subtract([*probed, *probed[:2]])  # the collator's first samples are tried singly, and as one pair
    assert min(further.values()) == 0 and further.total() == COMPARED_SAMPLES
    assert {in_loader for _, in_loader in noted("decoded")} == {bool(workers)}


class Consumed(IterableDataset):
    """Yields what can be collated only once. The images of the samples 2 and 19 are truncated."""

    def __iter__(self):
        for index in range(SAMPLES):
            picture = io.BytesIO()
            Image.frombytes("L", (32, 32), random.Random(index).randbytes(1024)).save(picture, "JPEG")
            image = Image.open(io.BytesIO(picture.getvalue()[: 600 if index % 17 == 2 else None]))
            yield {"file": io.BytesIO(bytes([index])), "meta": {"index": index}, "image": image}


def consume(samples):
    indices = [sample["meta"].pop("index") for sample in samples]
    for index, sample in zip(indices, samples, strict=True):
        assert sample["file"].read() == bytes([index])
        try:
            sample["image"].load()
        except OSError:
            assert index % 17 == 2
    return collate([row(index) for index in indices])


@scenario("2x2")
@thorough(except_cases=["2x2-0"])
@pytest.mark.parametrize(("layout", "workers"), [("2x2", 0), ("1x4", 1)])
def test_a_collator_may_use_up_a_streams_samples(layout, workers):
    with in_layout(layout), logged_lines() as lines:
        trainer = build(Consumed(), collator=consume, max_steps=12, dataloader_num_workers=workers)
        loss = trainer.evaluate(Consumed())["eval_loss"]
        trainer.train()
        trainer.end()
    assert loss == pytest.approx(plain_loss(Rows()), abs=1e-5)
    assert_close(trainer.model.state_dict(), plain_loop(epochs=2)[0])
    assert not [line for line in lines if "warning" in line or READS_ALL in line or EVALUATES_ALL in line]


def evaluated(layout, data, **arguments):
    """Return the loss of an evaluation, the labels of a prediction, and the lines of this rank."""
    with in_layout(layout), logged_lines() as lines:
        trainer = build(Rows(), collator=decode_or_collate, **arguments)
        loss = trainer.evaluate(data)["eval_loss"]
        labels = trainer.predict(data).label_ids[:, 0].tolist()
        trainer.end()
    return loss, labels, lines


def decode_or_collate(samples):
    return decode(samples) if "marks" in samples[0] else collate(samples)


def assert_evaluated_like_one_process(loss, labels, size=SAMPLES):
    assert loss == pytest.approx(plain_loss([row(index) for index in range(size)]), abs=1e-5)
    assert labels == [row(index)["labels"][0] for index in range(size)]


@scenario("2x2")
@thorough(except_cases=["2x2-1"])
@pytest.mark.parametrize(("layout", "workers"), [("1x4", 0), ("2x2", 1), ("1+3", 1)])
def test_each_batch_of_an_evaluations_stream_is_collated_by_one_pipeline(layout, workers):
    processes = {"dataloader_num_workers": workers, "dataloader_persistent_workers": layout == "1+3"}
    loss, labels, lines = evaluated(layout, Raw(), **processes)
    assert_evaluated_like_one_process(loss, labels)
    assert not [line for line in lines if "warning" in line or EVALUATES_ALL in line]

    first_ranks = {PIPELINE_OF_RANK[layout].index(pipeline) for pipeline in PIPELINE_OF_RANK[layout]}
    decoded = Counter(index for each in first_ranks for index, _ in noted("decoded", each))
    assert decoded == Counter(2 * [*range(SAMPLES)])
    assert {in_loader for _, in_loader in noted("decoded")} == {bool(workers)}


class DividedAmongWorkers(Raw):
    """Each loader process yields every other batch, so the samples keep their order."""

    def __iter__(self):
        worker = get_worker_info()
        return (sample for sample in super().__iter__() if sample["index"] // 2 % worker.num_workers == worker.id)


class WithLength(Raw):
    def __len__(self):
        return len(self.indices)


@scenario("2x2")
@thorough
@pytest.mark.parametrize("layout", ["2x2", "1x4"])
@pytest.mark.parametrize(
    ("kind", "arguments"),
    [(DividedAmongWorkers, {"dataloader_num_workers": 2}), (WithLength, {}), (Raw, {"per_device_eval_batch_size": 1})],
    ids=["two processes", "with a length", "batches of one"],
)
def test_pipelines_divide_the_evaluation_of_other_kinds_of_stream(layout, kind, arguments):
    loss, labels, lines = evaluated(layout, kind(), **arguments)
    rows = [row(index) for index in range(SAMPLES)]
    expected = plain_loss(rows)
    if "per_device_eval_batch_size" in arguments:
        expected = sum(plain_loss([each]) for each in rows) / SAMPLES
    assert loss == pytest.approx(expected, abs=1e-5)
    assert labels == [each["labels"][0] for each in rows]
    assert not [line for line in lines if "warning" in line or EVALUATES_ALL in line]


@scenario("2x2")
@thorough
def test_batch_eval_metrics_gets_every_batch_of_a_stream_and_is_told_of_the_last():
    labels = []

    def compute_metrics(prediction, compute_result):
        labels.extend(prediction.label_ids[:, 0].tolist())
        return {"samples": len(labels)} if compute_result else None

    kind = partial(heturun.Trainer, compute_metrics=compute_metrics)
    with in_layout("2x2"):
        trainer = build(Rows(), kind=kind, collator=decode_or_collate, batch_eval_metrics=True)
        metrics = trainer.evaluate(Raw())
        trainer.end()
    assert metrics["eval_samples"] == SAMPLES
    assert_evaluated_like_one_process(metrics["eval_loss"], labels)


class Encoded(Raw):
    def __iter__(self):
        return (transformers.BatchEncoding(row(index)) for index in self.indices)


def collate_attributes(samples):
    return collate([{"input_ids": sample.input_ids, "labels": sample.labels} for sample in samples])


@scenario("2x2")
@thorough
def test_a_collator_gets_a_streams_samples_in_their_own_class():
    with in_layout("2x2"):
        trainer = build(Encoded(), collator=collate_attributes, max_steps=6)
        loss = trainer.evaluate(Encoded())["eval_loss"]
        trainer.train()
        trainer.end()
    assert loss == pytest.approx(plain_loss(Rows()), abs=1e-5)
    assert_close(trainer.model.state_dict(), plain_loop()[0])


class Counting(heturun.Trainer):
    """Keeps something of the batches of an evaluation, from the second round on."""

    seen = 0

    def prediction_step(self, model, inputs, *more, **named):
        if inputs["input_ids"][0].tolist()[:3] == row(20)["input_ids"][:3]:
            self.seen += 1
        result = super().prediction_step(model, inputs, *more, **named)
        inputs.clear()
        return result


@scenario("2x2")
@thorough
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("cause", ["other order", "longer", "not picklable", "side effect"])
def test_all_pipelines_evaluate_the_rest_of_a_stream_that_they_cannot_divide(cause, workers):
    indices = list(range(SAMPLES))
    if rank() and cause == "other order":
        indices[20:] = reversed(indices[20:])
    if rank() and cause == "longer":
        indices += range(5)
    extra = (lambda: (letter for letter in "text")) if cause == "not picklable" else None
    kind = Counting if cause == "side effect" else heturun.Trainer
    loss, labels, lines = evaluated("2x2", Raw(indices, extra), kind=kind, **forked(workers))
    assert_evaluated_like_one_process(loss, labels)
    assert count_on_main_rank(EVALUATES_ALL, lines) == (rank() == 0)


def decode_with_noise(samples):
    note("draws", [len(samples), random.random()])
    return collate_with_noise([row(sample["index"]) for sample in samples])


@scenario("2x2")
@thorough
@pytest.mark.parametrize("workers", [0, 1])
def test_a_streams_collator_draws_numbers_of_its_own_and_the_same_after_a_resume(workers):
    class Sized(Raw):
        def __len__(self):
            return len(self.indices)

    def train(checkpoint):
        trainer = build(Sized(range(40)), collator=decode_with_noise, **arguments)
        trainer.train(resume_from_checkpoint=checkpoint)
        trainer.end()
        return trainer.model.state_dict()

    arguments = {"num_train_epochs": 2, "save_strategy": "steps", "save_steps": 7}
    arguments |= {**forked(workers), "dataloader_persistent_workers": bool(workers)}
    with in_layout("2x2"):
        uninterrupted = train(None)
        numbers = [number for size, number in noted("draws") if size == 4]
        assert_close(train("out/checkpoint-7"), uninterrupted, rtol=0, atol=0)
    assert len(set(numbers)) == 10
    of_pipelines = [{number for size, number in noted("draws", each) if size == 4} for each in (0, 2)]
    assert not of_pipelines[0] & of_pipelines[1]


@scenario("2x2")
@thorough
@pytest.mark.parametrize(("first_swapped", "workers"), [(0, 0), (0, 1), (17, 0), (17, 1)])
def test_a_stream_in_another_order_follows_the_main_rank(first_swapped, workers):
    indices = list(range(SAMPLES))
    if rank():
        indices[first_swapped:] = reversed(indices[first_swapped:])
    trainer, lines = trained("1x4", Raw(indices), collator=decode, max_steps=6, dataloader_num_workers=workers)
    assert_close(trainer.model.state_dict(), plain_loop()[0])
    assert count_on_main_rank("since the ranks' batches differ", lines) == (rank() == 0)
    assert not [line for line in lines if "warning" in line]


@scenario("2x2")
@thorough
@pytest.mark.parametrize("extra", ["local path", "large", "not picklable"])
def test_what_the_collator_drops_from_a_streams_samples_does_not_matter(extra):
    extras = {
        "local path": lambda: f"/scratch/{os.getpid()}",
        "large": lambda: torch.zeros(10, 10_000)[3],
        "not picklable": lambda: (letter for letter in "text"),
    }
    trainer, lines = trained("1x4", Raw(extra=extras[extra]), collator=decode, max_steps=6, **forked(1))
    assert_close(trainer.model.state_dict(), plain_loop()[0])
    assert not [line for line in lines if "warning" in line or READS_ALL in line]


class ShuffledShare(IterableDataset):
    """Like WebDataset: a generator other than `__iter__` takes the rank's share, and shuffles it without a seed."""

    def __init__(self, shuffles):
        self.shuffles = shuffles

    def __iter__(self):
        return self._rows()

    def _rows(self):
        indices = list(range(int(os.environ["RANK"]), 40, int(os.environ["WORLD_SIZE"])))
        if self.shuffles:
            random.SystemRandom().shuffle(indices)
        yield from map(row, indices)


@scenario("2x2")
@thorough
@pytest.mark.parametrize("workers", [0, 1])
def test_all_samples_of_a_stream_that_shuffles_without_a_seed_are_trained(workers):
    """The weights stay as they are, so the sum of the losses depends on the samples, and not on their order."""

    def summed(outputs, labels, num_items_in_batch=None):
        return torch.nn.functional.cross_entropy(outputs["logits"].transpose(1, 2), labels, reduction="sum")

    class Summing(heturun.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return summed(model(**inputs), inputs["labels"]) / len(inputs["labels"])

    arguments = {"kind": Summing, "max_steps": 5, "learning_rate": 0.0, "logging_steps": 1}
    trainer, lines = trained("2x2", ShuffledShare(shuffles=True), dataloader_num_workers=workers, **arguments)
    everything = collate([row(index) for index in range(40)])
    expected = summed(Net()(**everything), everything["labels"]).item()
    assert 8 * sum(logged(trainer, "loss")) == pytest.approx(expected, rel=1e-5)
    assert not [line for line in lines if "warning" in line]


@scenario("2x2")
@thorough
def test_a_stream_finds_itself_alone_in_processes_that_are_no_forks():
    processes = {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "forkserver"}
    trainer, lines = trained("2x2", ShuffledShare(shuffles=False), max_steps=5, **processes)
    assert_close(trainer.model.state_dict(), plain_loop([row(index) for index in range(40)])[0])
    assert not [line for line in lines if "warning" in line or READS_ALL in line]
