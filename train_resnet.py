"""Train an image classifier, a ResNet by default, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_resnet.py --dataset digits --placement local_2x2
    python3 train_resnet.py --model torchvision:efficientnet_b0 --dataset imagefolder --data DIR

A recipe says how to load the data and how to build the task; `run_recipe` does the rest. Copy this file under
any name to change it. For a model and data that need no flags, `heturun.fit` is shorter.

    the model        pipeline/zoo/resnet.py
    the data         pipeline/datasets/vision/
    the loop         pipeline/train/loop/fit_loop.py
    --pipeline       pipeline/schedules/
    --preduce etc.   pipeline/sync/
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from heturun.recipes import (
    DATASETS,
    IGNORE_INDEX,
    PHOTOS,
    Classification,
    Load,
    Settings,
    Splits,
    Task,
    is_plugin,
    parse_resnet,
    readable_samples,
    recipe_task,
    run_recipe,
    stem_for,
)


def images(settings: Settings, load: Load) -> Splits:
    """Load the images of --dataset."""
    return load(image_size=settings.image_size)


def classification(settings: Settings, splits: Splits) -> Task:
    """Build the task: --model with the cross-entropy, or with --loss."""
    (example,) = readable_samples(splits.train.inputs, 1)
    side = example[0].shape[-1]
    ignore_index = IGNORE_INDEX if is_plugin(settings.dataset) else None  # built-in data sets label every sample
    criterion = Classification(
        label_smoothing=settings.label_smoothing, top_k=(settings.top_k or 1,), ignore_index=ignore_index
    )
    task = recipe_task(
        settings,
        splits,
        criterion,
        num_classes=splits.train.num_classes,
        stem=stem_for(settings.dataset, side),
        image_size=side,
        **settings.model_options,
    )
    return replace(task, imagenet_style=settings.dataset in PHOTOS)


def main() -> None:
    settings = parse_resnet(sys.argv[1:], data_sets=DATASETS["images"])
    run_recipe(settings, images, classification, directory=Path(__file__).parent)


if __name__ == "__main__":
    main()
