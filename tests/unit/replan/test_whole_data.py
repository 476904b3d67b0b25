"""Hosts compare every value of data that lie in memory or in Arrow files, whatever their paths and rounding."""

import hashlib
import json

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.own_split import read_by_loaders
from pipeline.loading.split import Split
from pipeline.replan.whole_data import same_values, whole_fingerprint, whole_fingerprints

ROWS = 3000
CHANGED = 1234


def columns():
    generator = torch.Generator().manual_seed(0)
    return {
        "x": torch.randn(ROWS, 30, generator=generator),
        "ids": torch.randint(100, (ROWS, 4), generator=generator),
        "label": [("no", "yes")[row % 2] for row in range(ROWS)],
    }


def records(table):
    return [{name: column[row] for name, column in table.items()} for row in range(ROWS)]


def plain(table):
    return {name: np.asarray(column).tolist() for name, column in table.items()}


class Own(Dataset):
    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __len__(self):
        return ROWS


def arrow(table):
    return pytest.importorskip("datasets").Dataset.from_dict(plain(table))


def numbered(table):
    return TensorDataset(table["x"], table["ids"], torch.tensor([label == "yes" for label in table["label"]]))


FORMS = {
    "records": records,
    "lists": lambda table: records(plain(table)),
    "tensors": numbered,
    "wrapped": lambda table: ConcatDataset([Subset(numbered(table), range(ROWS))]),
    "attributes": lambda table: Own(**table),
    "encodings": lambda table: Own(encodings=plain(table)),
    "arrow": arrow,
    "shuffled arrow": lambda table: arrow(table).shuffle(seed=0).with_format("torch"),
}


def agree(one, other):
    return same_values(*(json.loads(json.dumps(whole_fingerprint(data))) for data in (one, other)))


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_one_changed_value_shows_and_rounding_does_not(form):
    job = whole_fingerprint(form(columns()))
    assert job["is_whole"]
    tables = [columns() for _ in range(4)]
    tables[0]["x"] *= 1 + 2e-7 * torch.randn(ROWS, 30, generator=torch.Generator().manual_seed(1))
    tables[1]["x"][CHANGED, 7] += 0.1
    tables[2]["ids"][CHANGED, 1] += 1
    tables[3]["label"][CHANGED] = "yes"
    assert [same_values(job, whole_fingerprint(form(table))) for table in tables] == [True, False, False, False]


def test_the_order_of_the_rows_counts():
    rows = columns()["x"]
    assert not agree(TensorDataset(rows), TensorDataset(rows.roll(1, 0)))
    assert not agree(Subset(rows, [1, 2]), Subset(rows, [2, 1]))


def test_an_arrow_file_equals_its_table_however_it_is_divided(tmp_path):
    datasets = pytest.importorskip("datasets")
    table = arrow(columns())
    table.save_to_disk(tmp_path, num_shards=7)
    assert agree(table, datasets.load_from_disk(tmp_path))


def test_paths_and_caches_are_left_out():
    def images(root, cache):
        return Own(root=root, files=[f"{root}/{row}.png" for row in range(ROWS)], cache=cache)

    assert agree(images("/home/a", [None] * ROWS), images("/mnt/my data", [torch.ones(1)] + [None] * (ROWS - 1)))
    assert not whole_fingerprint(images("/home/a", {}))["is_whole"]


def test_text_with_a_slash_and_no_space_is_compared_unless_a_release_has_left_it_out():
    assert not agree(["约3/4的人同意"], ["约1/4的人同意"])
    assert agree(["甲/猫.jpg"], ["乙/猫.jpg"])
    of_release = {"format": 1, "digest": hashlib.sha256(b"1:7").hexdigest(), "columns": {}}
    assert same_values(of_release, whole_fingerprint([("约3/4的人同意", 7)]))
    assert not same_values(of_release, whole_fingerprint([("约3/4的人同意", 8)]))


def test_a_relative_path_with_a_space_is_left_out_but_a_sentence_with_a_slash_is_not():
    def photos(root):
        return [(f"{root}/golden retriever/{row}.JPEG", row) for row in range(3)]

    assert agree(photos("data"), photos("/mnt/data"))
    assert not agree(["half of it, or 1/2, is 0.50"], ["half of it, or 1/2, is 0.75"])


def test_a_data_set_that_changes_when_it_is_read_is_compared_only_by_its_samples():
    cached = Own(decoded=torch.zeros(ROWS, 3))
    with whole_fingerprints({"cached": [cached], "fixed": [Own(x=torch.zeros(ROWS))]}) as fingerprints:
        cached.decoded[5] = 1
    assert [values["is_whole"] for values in fingerprints.values()] == [False, True]
    assert same_values(fingerprints["cached"], whole_fingerprint(cached))


@pytest.mark.parametrize("data", [iter([1]), Own(), [object()]], ids=["stream", "computed", "objects"])
def test_what_cannot_be_read_is_not_called_whole(data):
    assert not whole_fingerprint(data)["is_whole"]


class Holding:
    """A script's own samples, which are no `Dataset`."""

    def __init__(self, values):
        self.values = values

    def __len__(self):
        return 3

    def __getitem__(self, key):
        return (self.values[key[1]],)


@pytest.mark.integration
def test_loader_processes_do_not_change_the_fingerprint_of_a_scripts_own_split():
    own = Split(inputs=Holding(torch.arange(3)), targets=Holding(torch.ones(3)), size=3)
    wrapped = read_by_loaders(own, LoaderOptions(workers=2), seed=0, split=0, hosts_may_differ=False)
    wrapped.startup.close()
    assert wrapped.inputs is not own.inputs
    assert whole_fingerprint(wrapped.inputs) == whole_fingerprint(own.inputs)
