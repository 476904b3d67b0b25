"""ImageNet in LMDB files gives what its folders give, and what is no such file is said in a line."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import lmdb
import msgpack
import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader

from pipeline import datasets
from pipeline.datasets.base import Splits
from pipeline.errors import UserError


def as_numpys(picture: bytes, label: int) -> list[Any]:
    """What msgpack-numpy makes of an array of uint8 and an int32."""
    return [
        {b"nd": True, b"type": "|u1", b"kind": b"", b"shape": [len(picture)], b"data": picture},
        {b"nd": False, b"type": "<i4", b"data": label.to_bytes(4, "little")},
    ]


def write(path: Path, values: Sequence[bytes], *, listed: bool = True, subdir: bool = False) -> None:
    keys = [b"%08d" % number for number in range(len(values))]
    path.parent.mkdir(exist_ok=True)
    with lmdb.open(str(path), subdir=subdir, lock=False) as database, database.begin(write=True) as writing:
        writing.cursor().putmulti(zip(keys, values, strict=True))
        if listed:
            writing.put(b"__keys__", msgpack.packb(keys))


def with_both(root: Path, entry: Callable[[bytes, int], Any] = as_numpys, **how: bool) -> Path:
    """The same pictures in folders and in databases."""
    chance = np.random.default_rng(0)
    for split in ("train", "val"):
        values = []
        for number in range(6):
            file = root / split / f"n{number // 2}" / f"{number}.JPEG"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(chance.integers(0, 256, (90, 120, 3), dtype=np.uint8)).save(file)
            values.append(msgpack.packb(entry(file.read_bytes(), number // 2)))
        write(root / "lmdb" / f"{split}.lmdb", values, **how)
    return root


def load(root: Path, name: str = "imagenet-lmdb", **options: Any) -> Splits:
    return datasets.load(name, data_dir=root, seed=3, **options)


@pytest.mark.parametrize("how", [{}, {"listed": False}, {"subdir": True}, {"entry": lambda *plain: plain}])
def test_samples_are_those_of_the_folders(tmp_path: Path, how: dict[str, Any]) -> None:
    packed, folders = load(with_both(tmp_path, **how)), load(tmp_path, "imagenet")
    for one, other in ((packed.train, folders.train), (packed.val, folders.val)):
        assert one and other and one.size == other.size == 6
        for key in ((1, index) for index in range(6)):
            torch.testing.assert_close(one.inputs[key], other.inputs[key], rtol=0, atol=0)
            torch.testing.assert_close(one.targets[key], other.targets[key])


@pytest.mark.integration
def test_other_threads_and_processes_read_what_is_open_already(tmp_path: Path) -> None:
    first, second = load(with_both(tmp_path)), load(tmp_path / "lmdb")
    assert torch.equal(first.train.inputs[4][0], pickle.loads(pickle.dumps(second.train.inputs))[4][0])
    forked = DataLoader(first.train.targets, batch_size=6, num_workers=1, multiprocessing_context="fork")
    assert [labels.tolist() for (labels,) in forked] == [[0, 0, 1, 1, 2, 2]]


def test_without_a_second_database_nothing_is_validated(tmp_path: Path) -> None:
    (with_both(tmp_path) / "lmdb" / "val.lmdb").unlink()
    said: list[str] = []
    assert load(tmp_path, warn=said.append).val is None and "without validation" in said[0]


def cut_off(path: Path) -> None:
    write(path, [msgpack.packb([bytes(50_000), 0])] * 4)
    os.truncate(path, 100_000)


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda path: None, "no train.lmdb in"),
        (lambda path: path.write_text("text" * 5000), "cannot be read as an LMDB"),
        (lambda path: path.mkdir(), "cannot be read as an LMDB"),
        (lambda path: write(path, []), "no images in it"),
        (cut_off, "truncated after 100000 of"),
        (lambda path: write(path, [pickle.dumps([b"", 0])]), "key 00000000: expected an image and its class"),
        (lambda path: write(path, [msgpack.packb([{b"type": "|O", b"data": bytes(8)}, 0])]), "expected an image"),
        (lambda path: write(path, [msgpack.packb([b"", 1000])]), "label 1000 is none of the classes"),
        (lambda path: write(path, [msgpack.packb([b"text", 0])]), "key 00000000: not a readable image"),
    ],
)
def test_what_is_wrong_is_said_in_one_line(tmp_path: Path, make: Callable[[Path], object], said: str) -> None:
    make(tmp_path / "train.lmdb")
    with pytest.raises(UserError, match=said) as error:
        load(tmp_path, validation=False).train.inputs[0]
    assert "\n" not in str(error.value)
