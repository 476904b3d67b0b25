r"""The CIFAR zoo's cifar.py on heturun's trainer, with the same flags and log lines.

    CUDA_VISIBLE_DEVICES=2,3 python3 -m torch.distributed.launch --nproc_per_node=2 cifar.py -a resnet --depth 110 \
        --epochs 164 --schedule 81 122 --gamma 0.1 --wd 1e-4 --dataset_dir DIR

Every process holds the whole network. Start it with torchrun, mpirun, srun or heturun, or directly.
"""

import os
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from time import perf_counter

import torch

from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.cluster.rank_info import identify
from pipeline.cluster.world import World, control_channel, report_failures
from pipeline.compat.cifar_zoo import log_format
from pipeline.compat.cifar_zoo.checkpoint_dir import ZooCheckpointDir, archive_previous_run
from pipeline.compat.cifar_zoo.translate import ZooJob, fit_batch_size, parse, translate, translate_error
from pipeline.compat.dp_layout import replicas
from pipeline.compat.flag_table import ParsedArgs
from pipeline.core.io.stdout import print_line
from pipeline.datasets.base import Options, Splits
from pipeline.datasets.transforms import Normalise
from pipeline.datasets.vision.cifar import CIFAR10, CIFAR100, load_variant
from pipeline.errors import UserError
from pipeline.models import LayeredModel, build_whole
from pipeline.models.criterion import Classification
from pipeline.train.evaluate import evaluate
from pipeline.train.plan import Task
from pipeline.train.run import deadline, log_on_rank_zero, train, use_threads
from pipeline.zoo import make_model

NORMALISE = Normalise((0.4914, 0.4822, 0.4465), (0.2023, 0.1994, 0.2010))  # the zoo's, for both data sets


def main(argv: Sequence[str], *, script: str) -> None:
    """Run one process of the job."""
    started = perf_counter()
    args = parse(argv, script=script)
    with report_failures(), translated_errors():
        me = identify(os.environ, hostname=socket.gethostname())
        job = translate(args, cores=threads_per_worker(me.local_size), data=os.environ.get("DATASET_DIR"))
        layout = replicas(me, gpus=torch.cuda.device_count())
        world = World(me, layout, timeout_s=deadline(job.settings), control=control_channel())
        use_threads(world)
        splits = load(job)
        job = fit_batch_size(job, samples=splits.train.size, processes=world.size)
        model = make_model(job.settings.model, num_classes=splits.train.num_classes, **job.settings.model_options)
        if world.rank == 0:
            prepare_run(args, job, model, world)
        train_or_evaluate(job, model, splits, world)
        log_on_rank_zero(world)(f"Time elapsed: {perf_counter() - started:.0f} s.")


@contextmanager
def translated_errors() -> Iterator[None]:
    try:
        yield
    except UserError as error:
        raise UserError(translate_error(str(error))) from error


def load(job: ZooJob) -> Splits:
    """Load the data set with the normalisation that the results in the zoo's README use."""
    variant = {"cifar10": CIFAR10, "cifar100": CIFAR100}[job.settings.dataset]
    options = Options(data_dir=Path(job.settings.data or ""), seed=job.settings.seed)
    return load_variant(replace(variant, normalise=NORMALISE), options)


def prepare_run(args: ParsedArgs, job: ZooJob, model: LayeredModel, world: World) -> None:
    """Print the opening lines, and move a previous run's files out of the output directory."""
    gpus = torch.cuda.device_count()
    print_line(log_format.backend_line(gpus=gpus, visible=os.environ.get("CUDA_VISIBLE_DEVICES")))
    with torch.device("meta"):  # count parameters without allocating them
        parameters = sum(parameter.numel() for parameter in build_whole(model, seed=0).parameters())
    opening = log_format.opening_lines(args["dataset"], args["arch"], parameters=parameters, device=str(world.device))
    for line in (*opening, *job.remarks):
        print_line(line)
    if job.settings.checkpoint is not None and job.settings.resume is None:
        archive = archive_previous_run(Path(job.folder))
        if archive is not None:
            print_line(f"{job.folder} held an earlier run, which was moved to {archive}")


def train_or_evaluate(job: ZooJob, model: LayeredModel, splits: Splits, world: World) -> None:
    """Train, or only evaluate."""

    def listen(rank: int) -> log_format.ZooLogger:
        records = rank == 0 and job.settings.checkpoint is not None
        return log_format.ZooLogger(
            rank, say=print_line, keeper=ZooCheckpointDir(Path(job.folder)) if records else None
        )

    task = Task(
        model=model, criterion=Classification(ignore_index=None), train=splits.train, val=splits.val, make_writer=listen
    )
    if job.settings.checkpoint is None:
        log_on_rank_zero(world)("\nEvaluation only")
        evaluate(job.settings, task, world)
    else:
        train(job.settings, task, world)


if __name__ == "__main__":
    main(sys.argv[1:], script="cifar.py")
