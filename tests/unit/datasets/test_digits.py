"""The digits equal scikit-learn's, whether they are read from its data file or through its loader."""

import pytest
import torch
from sklearn.datasets import load_digits

from pipeline.datasets.vision import digits


@pytest.mark.parametrize("data_file", [digits._DATA_FILE, "moved.csv.gz"])
def test_images_and_labels_are_those_of_scikit_learn(data_file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digits, "_DATA_FILE", data_file)
    expected = load_digits()
    small = torch.from_numpy(expected.images).float()[:, None] / 16
    pixels, labels = digits.read_images(32)
    assert torch.equal(pixels, torch.nn.functional.interpolate(small, size=32, mode="bilinear"))
    assert labels.dtype == torch.int64 and labels.tolist() == expected.target.tolist()
