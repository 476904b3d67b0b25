"""Data passed to `fit`: collation, label counting and streams; updates equal those of the whole batch."""

import copy
from itertools import count

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import IterableDataset

from pipeline.cluster.world import join_world
from pipeline.datasets.base import Splits
from pipeline.errors import UserError
from pipeline.loading import streams
from pipeline.loading.sampler import ENDLESS
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_batches import prepare_data
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.cut import cut
from pipeline.train.checks.data import fingerprint, same_labels
from pipeline.train.plan import Task
from pipeline.train.run import train
from tests.helpers.model_families import FAMILIES, SEQ2SEQ, TOKENS, built
from tests.helpers.scripts.tiny_task import ROOT, tiny_settings

X = torch.randn(24, 6, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 3
KEYS = [(0, 1), (0, 2)]


def splits_of(data):
    return Splits(data.split(data.train), data.split(data.held_out["val"]) if data.held_out else None)


def net():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


class Stream(IterableDataset):
    starts = 0

    def __iter__(self):
        self.starts += 1
        return zip(X, Y, strict=True)


class SizedStream(Stream):
    def __len__(self):
        return len(X)


def trained(folder, model, data, *, given=None, **options):
    """Return the weights after plain SGD in the engine; `given` goes to `prepare_data`."""
    given = given or {}
    file = folder / "weights.safetensors"
    plain = {"momentum": 0.0, "weight_decay": 0.0, "lr_schedule": "constant", "warmup_epochs": 0.0, "epochs": 1}
    settings = tiny_settings(folder, **plain | {"learning_rate": 0.1, "export": str(file)} | options)
    given = dict(given)
    given["held_out"] = {"val": given.pop("val", None)}
    prepared = prepare_data(model, data, **given)
    splits = splits_of(prepared)
    blocks = cut(copy.deepcopy(model), prepared.example, loss=given.get("loss"))
    task = Task(model=blocks, criterion=WeightedMean(uneven=prepared.uneven), train=splits.train, val=splits.val)
    train(settings, task, join_world(None, timeout_s=60, directory=ROOT))
    return load_file(file)


def assert_equals_plain_sgd(found, model, batches, loss):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
    for name, value in model.named_parameters():
        torch.testing.assert_close(found[name], value.detach(), atol=2e-6, rtol=0)


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def padded(rows):
    pad = {"input_ids": 0, "labels": -100}
    return {
        key: nn.utils.rnn.pad_sequence([torch.tensor(row[key]) for row in rows], True, value)
        for key, value in pad.items()
    }


def test_micro_batches_of_changing_length_give_the_update_of_the_whole_batch(tmp_path):
    torch.manual_seed(0)
    model = FAMILIES["llama"].model()
    texts = [torch.randint(3, 90, (length,)).tolist() for length in (2, 11, 3, 7, 1, 15, 4, 9)]
    rows = [{"input_ids": ids, "labels": ids} for ids in texts]
    found = trained(tmp_path, model, rows, given={"collate": padded}, microbatches=8, epochs=2)
    assert_equals_plain_sgd(found, model, [padded(rows)] * 2, lambda model, batch: model(**batch).loss)


def test_micro_batch_with_zero_count_does_not_corrupt_the_gradients(tmp_path):
    def loss(model, batch):
        return (model(batch["x"]).square().sum(1) * batch["mask"]).sum() / batch["mask"].sum()

    columns = {"x": X[:8], "mask": torch.tensor([0.0, 0, 0, 1, 0, 0, 1, 0])}
    given = {"loss": loss, "count": lambda batch: batch["mask"].sum(), "val": columns}
    assert_equals_plain_sgd(trained(tmp_path, net(), columns, given=given, microbatches=4), net(), [columns], loss)


def test_the_default_cross_entropy_is_weighted_by_the_labels_that_are_not_ignored(tmp_path):
    labels = torch.tensor([0, -100, -100, -100, 1, 2, -100, 1])
    rows = [{"image": x.tolist(), "label": int(y), "name": "a"} for x, y in zip(X, labels, strict=False)]
    assert_equals_plain_sgd(trained(tmp_path, net(), rows, microbatches=4), net(), [(X[:8], labels)], cross_entropy)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (FAMILIES["gpt2"].model, 4),
        (FAMILIES["llama+lora"].model, 4),
        (lambda: FAMILIES["llama"].model().to("meta"), 4),
        (FAMILIES["bert"].model, 6),
        (FAMILIES["t5"].model, 6),
        (lambda: built("BartForCausalLM", **TOKENS | SEQ2SEQ), 6),
    ],
)
def test_tokens_are_counted_as_the_model_counts_them(make, expected):
    data = prepare_data(make(), [{"input_ids": [5, 6, 7, 8], "labels": [5, 6, 7, -100]}] * 4)
    assert splits_of(data).train.targets.together(KEYS)[0].sum() == expected


@pytest.mark.parametrize("seed", [None, 3])
def test_the_first_and_the_last_stage_see_the_same_random_masks(seed):
    from transformers import BertTokenizer, DataCollatorForLanguageModeling

    from datasets import Dataset

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *(f"w{number}" for number in range(60))]
    tokenizer = BertTokenizer(vocab={word: number for number, word in enumerate(words)})
    rows = Dataset.from_list([{"input_ids": list(range(5, 40 + length)), "text": "a"} for length in range(8)])
    collate = DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.5, seed=seed)
    first, last = (splits_of(prepare_data(FAMILIES["bert"].model(), rows, collate=collate)).train for _ in range(2))
    labels = [first.inputs.together([(epoch, 1), (epoch, 2)])[-1] for epoch in range(4)]
    weights = [last.targets.together([(epoch, 1), (epoch, 2)])[0].sum() for epoch in (3, 2, 1, 0)]
    assert [(each != -100).sum() for each in labels] == weights[::-1]
    assert not torch.equal(labels[0], labels[1])


def test_non_deterministic_count_function_is_rejected():
    numbers = count()
    data = prepare_data(net(), (X, Y), count=lambda batch: next(numbers))
    with pytest.raises(UserError, match="labels that count towards the loss changes each time"):
        splits_of(data)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ([{"x": [1] * size} for size in (3, 4)], r"sample 0\['x'\] has shape \(3,\), .* has \(4,\).*collate"),
        ([{"x": 1}, {"y": 1}], r"a dict with the keys \['x'\], but sample 1 is a dict with the keys \['y'\]"),
        ([(object(), 1)], "cannot be converted to a tensor"),
        ([], "data has no samples"),
        ({"train": [1], "test": [2]}, r"such as data\['train'\]"),
        ((X, Y * 0 - 100), "no labels to average over"),
        (3, "data cannot be 3"),
    ],
)
def test_unusable_data_are_refused(data, message):
    with pytest.raises(UserError, match=message):
        prepare_data(net(), data)


def test_single_samples_may_differ_in_shape():
    rows = [(torch.ones(size), 0) for size in (3, 4)]
    assert splits_of(prepare_data(net(), rows, microbatch_size=1)).train.inputs.together([(0, 1)])[0].shape == (1, 4)


def test_fingerprint_depends_on_the_samples_rather_than_their_loss_weights():
    def of(rows):
        return fingerprint(splits_of(prepare_data(net(), (rows,), loss=lambda model, batch: None)).train)

    assert same_labels(of(X), of(X.clone()))
    assert not same_labels(of(X), of(X.flip(0)))


def test_a_stream_is_read_in_order_in_every_epoch(tmp_path):
    stream = SizedStream()
    found = trained(tmp_path, net(), stream, given={"val": Stream()}, epochs=2)
    assert_equals_plain_sgd(found, net(), [*zip(X.split(8), Y.split(8), strict=True)] * 2, cross_entropy)
    assert stream.starts == 2


def test_stream_without_a_length_needs_max_steps_and_resumes_at_its_position(tmp_path):
    with pytest.raises(UserError, match="without a length; pass --max-steps"):
        trained(tmp_path, net(), Stream())
    kept = str(tmp_path / "kept")
    trained(tmp_path, net(), Stream(), max_steps=2, checkpoint=kept)
    found = trained(tmp_path, net(), Stream(), max_steps=6, checkpoint=kept, resume=kept)
    assert_equals_plain_sgd(found, net(), [*zip(X.split(8), Y.split(8), strict=True)] * 2, cross_entropy)


def test_hugging_face_stream_is_reshuffled_on_each_pass():
    from datasets import Dataset

    stream = Dataset.from_dict({"x": list(range(20))}).to_iterable_dataset().shuffle(seed=0, buffer_size=20)
    source = prepare_data(net(), stream, loss=cross_entropy).train
    first, second = source.batch([(0, index) for index in range(40)])["x"].view(2, 20).tolist()
    assert len(source) == ENDLESS and sorted(first) == sorted(second) == list(range(20)) and first != second


def test_a_stream_gives_the_same_samples_in_any_order_of_reading(monkeypatch):
    class Noise(SizedStream):
        def __iter__(self):
            return (torch.rand(()) for _ in range(len(self)))

    monkeypatch.setattr(streams, "WINDOW_BYTES", 10_000)
    keys, one, other = (
        [(epoch, index) for epoch in range(3) for index in range(24)],
        *(StreamReader(Noise(), 0) for _ in "ab"),
    )
    in_order = {key: one.read(*key) for key in keys}
    assert len({float(value) for value in in_order.values()}) == len(keys)
    for number in torch.randperm(len(keys), generator=torch.Generator().manual_seed(0)):
        assert other.read(*keys[number]) == in_order[keys[number]]


def test_exhausted_one_shot_iterator_raises():
    with pytest.raises(UserError, match="cannot be restarted"):
        StreamReader(iter(range(3)), 0).read(0, 3)
