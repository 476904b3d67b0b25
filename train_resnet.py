"""Train an image classifier, a ResNet by default, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_resnet.py --dataset digits --placement local_2x2
    python3 train_resnet.py --model torchvision:efficientnet_b0 --dataset imagefolder --data DIR

A recipe says how to load the data and how to build the task; `heturun.run_recipe` does the rest. Copy this file under
any name to change it. For a model and data that need no flags, `heturun.fit` is shorter.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from pipeline.core.startup import pause_gc

if __name__ == "__main__":
    pause_gc()  # speeds up the imports below; parsing the arguments resumes it

from heturun import recipe_task, run_recipe
from pipeline import datasets
from pipeline.api.recipe import Load
from pipeline.cli import parse_resnet
from pipeline.core.plugins import is_plugin
from pipeline.loading.damaged import readable_samples
from pipeline.models.criterion import Classification
from pipeline.models.labels import IGNORE_INDEX
from pipeline.settings import Settings
from pipeline.train.plan import Task
from pipeline.zoo.registry import stem_for


def images(settings: Settings, load: Load) -> datasets.Splits:
    """Load the images of --dataset."""
    return load(image_size=settings.image_size)


def classification(settings: Settings, splits: datasets.Splits) -> Task:
    """Build the task: --model with the cross-entropy, or with --loss."""
    (example,) = readable_samples(splits.train.inputs, 1)
    side = example[0].shape[-1]
    ignore_index = IGNORE_INDEX if is_plugin(settings.dataset) else None  # built-in data sets label every sample
    task = recipe_task(
        settings,
        splits,
        Classification(
            label_smoothing=settings.label_smoothing, top_k=(settings.top_k or 1,), ignore_index=ignore_index
        ),
        num_classes=splits.train.num_classes,
        stem=stem_for(settings.dataset, side),
        image_size=side,
        **settings.model_options,
    )
    return replace(task, imagenet_style=settings.dataset in datasets.PHOTOS)


def main() -> None:
    settings = parse_resnet(sys.argv[1:], data_sets=datasets.DATASETS["images"])
    run_recipe(settings, images, classification, directory=Path(__file__).parent)


if __name__ == "__main__":
    main()
