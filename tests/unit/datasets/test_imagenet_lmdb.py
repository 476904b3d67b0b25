"""ImageNet in LMDB: the same samples as from image folders, and one-line errors for invalid databases."""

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


def msgpack_numpy_entry(image: bytes, label: int) -> list[Any]:
    """Encode an image as a uint8 array and its label as an int32, as msgpack-numpy does."""
    return [
        {b"nd": True, b"type": "|u1", b"kind": b"", b"shape": [len(image)], b"data": image},
        {b"nd": False, b"type": "<i4", b"data": label.to_bytes(4, "little")},
    ]


def write(path: Path, values: Sequence[bytes], *, listed: bool = True, subdir: bool = False) -> None:
    keys = [b"%08d" % number for number in range(len(values))]
    path.parent.mkdir(exist_ok=True)
    with lmdb.open(str(path), subdir=subdir, lock=False) as database, database.begin(write=True) as writing:
        writing.cursor().putmulti(zip(keys, values, strict=True))
        if listed:
            writing.put(b"__keys__", msgpack.packb(keys))


def write_folders_and_lmdb(root: Path, entry: Callable[[bytes, int], Any] = msgpack_numpy_entry, **how: bool) -> Path:
    """Write the same images as class folders and as LMDB databases."""
    rng = np.random.default_rng(0)
    for split in ("train", "val"):
        values = []
        for number in range(6):
            file = root / split / f"n{number // 2}" / f"{number}.JPEG"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(0, 256, (90, 120, 3), dtype=np.uint8)).save(file)
            values.append(msgpack.packb(entry(file.read_bytes(), number // 2)))
        write(root / "lmdb" / f"{split}.lmdb", values, **how)
    return root


def load(root: Path, name: str = "imagenet-lmdb", **options: Any) -> Splits:
    return datasets.load(name, data_dir=root, seed=3, **options)


@pytest.mark.parametrize("how", [{}, {"listed": False}, {"subdir": True}, {"entry": lambda *plain: plain}])
def test_lmdb_samples_equal_image_folder_samples(tmp_path: Path, how: dict[str, Any]) -> None:
    packed = load(write_folders_and_lmdb(tmp_path, **how))
    folders = load(tmp_path, "imagenet")
    for one, other in ((packed.train, folders.train), (packed.val, folders.val)):
        assert one and other and one.size == other.size == 6
        for key in ((1, index) for index in range(6)):
            torch.testing.assert_close(one.inputs[key], other.inputs[key], rtol=0, atol=0)
            torch.testing.assert_close(one.targets[key], other.targets[key])


@pytest.mark.integration
def test_open_database_is_readable_from_a_pickled_copy_and_a_forked_worker(tmp_path: Path) -> None:
    first = load(write_folders_and_lmdb(tmp_path))
    second = load(tmp_path / "lmdb")
    assert torch.equal(first.train.inputs[4][0], pickle.loads(pickle.dumps(second.train.inputs))[4][0])
    forked = DataLoader(first.train.targets, batch_size=6, num_workers=1, multiprocessing_context="fork")
    assert [labels.tolist() for (labels,) in forked] == [[0, 0, 1, 1, 2, 2]]


def test_missing_val_database_disables_validation_with_a_warning(tmp_path: Path) -> None:
    (write_folders_and_lmdb(tmp_path) / "lmdb" / "val.lmdb").unlink()
    warnings: list[str] = []
    assert load(tmp_path, warn=warnings.append).val is None and "without validation" in warnings[0]


def write_truncated(path: Path) -> None:
    write(path, [msgpack.packb([bytes(50_000), 0])] * 4)
    os.truncate(path, 100_000)


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda path: None, "no train.lmdb in"),
        (lambda path: path.write_text("text" * 5000), "cannot be read as an LMDB"),
        (lambda path: path.mkdir(), "cannot be read as an LMDB"),
        (lambda path: write(path, []), "contains no images"),
        (write_truncated, "truncated after 100000 of"),
        (lambda path: write(path, [pickle.dumps([b"", 0])]), "key 00000000: expected an image and its class"),
        (lambda path: write(path, [msgpack.packb([{b"type": "|O", b"data": bytes(8)}, 0])]), "expected an image"),
        (lambda path: write(path, [msgpack.packb([b"", 1000])]), "label 1000 is outside the class range"),
        (lambda path: write(path, [msgpack.packb([b"text", 0])]), "key 00000000: not a readable image"),
    ],
)
def test_invalid_database_gives_a_one_line_error(tmp_path: Path, make: Callable[[Path], object], said: str) -> None:
    make(tmp_path / "train.lmdb")
    with pytest.raises(UserError, match=said) as error:
        load(tmp_path, validation=False).train.inputs[0]
    assert "\n" not in str(error.value)
