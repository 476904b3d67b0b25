"""Train an image classifier, a ResNet by default, with pipeline and data parallelism.

    heturun -c config/local.yml python3 train_resnet.py --dataset digits --placement local_2x2

Every process parses the settings, joins the job, loads the data, builds the model and the loss, and trains. Copy this
file under any name to start a script of your own.
"""

from __future__ import annotations

import sys
from pathlib import Path

from pipeline.core.startup import pause_gc

if __name__ == "__main__":
    pause_gc()  # speeds up the imports below; parsing the arguments resumes it

from pipeline import datasets
from pipeline.cli import parse_resnet
from pipeline.cluster.world import join_world, report_failures
from pipeline.core.plugins import is_plugin
from pipeline.models import make_model
from pipeline.models.criterion import Classification
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.registry import stem_for
from pipeline.train.emulated import make_emulated
from pipeline.train.plan import Task
from pipeline.train.run import deadline, say_on_rank_zero, train, use_threads


def main() -> None:
    settings = parse_resnet(sys.argv[1:], data_sets=datasets.DATASETS["images"])
    with report_failures():
        world = join_world(settings.placement, timeout_s=deadline(settings), directory=Path(__file__).parent)
        world.select_device(settings.device)
        use_threads(world)
        if settings.emulate:
            task = make_emulated(settings, stages=world.num_stages, pipelines=world.num_pipelines)
            train(settings, task, world)
            return

        splits = datasets.load(
            settings.dataset,
            data_dir=settings.data,
            image_size=settings.image_size,
            seed=settings.seed,
            validation=settings.validate_every > 0 or settings.evaluate,
            warn=say_on_rank_zero(world),
        )
        if settings.test_io:
            if world.rank == 0:
                datasets.test_io(
                    splits.train,
                    batch_size=settings.batch_size,
                    workers=settings.workers or 0,
                    disp_batches=settings.disp_batches,
                )
            return

        example = splits.train.inputs[0]
        side = example[0].shape[-1]
        stem = stem_for(settings.dataset, side)
        model = make_model(
            settings.model,
            num_classes=splits.train.num_classes,
            stem=stem,
            image_size=side,
            example=example,
            init_seed=settings.seed,
            **settings.model_options,
        )
        ignore_index = IGNORE_INDEX if is_plugin(settings.dataset) else None  # built-in data sets label every sample
        criterion = Classification(top_k=(settings.top_k or 1,), ignore_index=ignore_index)
        photos = settings.dataset in datasets.PHOTOS
        task = Task(model=model, criterion=criterion, train=splits.train, val=splits.val, photos=photos)
        train(settings, task, world)


if __name__ == "__main__":
    main()
