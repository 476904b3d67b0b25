"""train_resnet.py on a few JPEG files, for make_fixtures.py and the test of a preset's stopped job.

With `--model preset_script.py:net`, the number of each image that is trained goes to trained.txt: image n has the grey
level 4 n. Once that file has `HELD_AFTER` batches, training waits while a file `hold` exists.
"""

import runpy
import time
from pathlib import Path

import torch
from PIL import Image

import pipeline

IMAGES = 64
CLASSES = 8
HELD_AFTER = 6


class Noting(torch.nn.Conv2d):
    def forward(self, images):
        features = super().forward(images)
        if features.requires_grad and not features.is_meta:
            numbers = ((images[:, 0, 0, 0] * 0.229 + 0.485) * 255 / 4).round().int()
            features.register_hook(lambda _: note(numbers.tolist()))
        return features


def note(numbers):
    with open("trained.txt", "a") as file:
        print(*numbers, file=file)
    while Path("hold").exists() and len(Path("trained.txt").read_text().splitlines()) >= HELD_AFTER:
        time.sleep(0.05)


def net():
    features = torch.nn.Sequential(Noting(3, 4, 2, stride=24), torch.nn.BatchNorm2d(4))
    head = torch.nn.Sequential(torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten(), torch.nn.Linear(4, CLASSES))
    return torch.nn.Sequential(features, head)


def write_images(folder):
    """Write the training images, and the first of each class again for validation."""
    for split, count in (("train", IMAGES), ("val", CLASSES)):
        for number in range(count):
            path = folder / split / f"class{number % CLASSES}" / f"{number:02}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", (16, 16), 4 * number).save(path, quality=95, optimize=True)


if __name__ == "__main__":
    runpy.run_path(str(Path(pipeline.__file__).parents[1] / "train_resnet.py"), run_name="__main__")
