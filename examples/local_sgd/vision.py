"""Shared code of cifar.py and imagenet.py: the flags and log lines of local SGD for vision, on heturun's trainer.

The command starts one process per GPU; each loads the data, then trains or evaluates.
"""

import os
import socket
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.multiprocessing.spawn import ProcessExitedException, spawn

from pipeline import datasets
from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.cluster.rank_info import identify
from pipeline.cluster.world import World, report_failures
from pipeline.compat.cifar_zoo.checkpoint_dir import ZooCheckpointDir, archive_previous_run
from pipeline.compat.cifar_zoo.log_format import ZooLogger, backend_line
from pipeline.compat.cifar_zoo.translate import ZooJob, fit_batch_size
from pipeline.compat.dp_layout import replicas
from pipeline.compat.sgd_for_vision import log_format
from pipeline.compat.sgd_for_vision.launch import LaunchPlan, plan_launch
from pipeline.compat.sgd_for_vision.translate import CIFAR, parse, translate, translate_error
from pipeline.core.io.stdout import print_line
from pipeline.datasets.base import Options, Splits
from pipeline.datasets.transforms import Normalise
from pipeline.datasets.vision.cifar import CIFAR10, load_variant
from pipeline.errors import UserError
from pipeline.loading.sampler import TrainSampler
from pipeline.models.criterion import NO_LOG_LINES, Classification
from pipeline.train.evaluate import evaluate
from pipeline.train.plan import Task
from pipeline.train.run import deadline, train, use_threads
from pipeline.zoo import make_model

NETWORKS = Path(__file__).resolve().with_name("networks.py")
HALVES = Normalise((0.5, 0.5, 0.5), (0.5, 0.5, 0.5))


def main(argv: Sequence[str], *, script: str) -> None:
    """Start this node's processes and wait for them; exit with the status of the first that fails."""
    args = parse(argv, script=script)
    with report_failures():
        start = plan_launch(args, gpus=torch.cuda.device_count(), environment=os.environ)
        make_job(args, start, script)  # report a usage error once, before spawning
    if start.here == 1 and start.gpu is None:  # a single process needs no spawn, which would repeat all imports
        work(0, args, start, script)
        return
    if not start.port:
        start = start._replace(port=free_port())
    try:
        spawn(work, (args, start, script), nprocs=start.here)  # type: ignore[no-untyped-call]
    except ProcessExitedException as error:  # the child has printed its error
        sys.exit(error.exit_code if error.exit_code > 0 else 128 - error.exit_code)


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


def make_job(args: Mapping[str, Any], start: LaunchPlan, script: str) -> ZooJob:
    data = "cifar10" if script == CIFAR else "imagenet"
    cores = threads_per_worker(start.here)
    return translate(args, processes=start.size, cores=cores, networks=str(NETWORKS), dataset=data)


def work(number: int, args: Mapping[str, Any], start: LaunchPlan, script: str) -> None:
    """Run local process `number`."""
    if start.size > 1 or start.gpu is not None:
        os.environ.update(start.variables(number))
    with report_failures(), translated_errors():
        me = identify(os.environ, hostname=socket.gethostname())
        job = make_job(args, start, script)
        world = World(me, replicas(me, gpus=torch.cuda.device_count()), timeout_s=deadline(job.settings))
        use_threads(world)
        splits = load(job, script)
        job = fit_batch_size(job, samples=splits.train.size, processes=world.size, called="--batch-size / processes =")
        if world.rank == 0:
            prepare_run(job, world, script)
        if world.device.type == "cuda" and script != CIFAR:
            print_line(f"Use GPU: {world.device.index} for training")
        train_or_evaluate(job, splits, world, script)


@contextmanager
def translated_errors() -> Iterator[None]:
    try:
        yield
    except UserError as error:
        raise UserError(translate_error(str(error))) from error


def load(job: ZooJob, script: str) -> Splits:
    """Load the data set; CIFAR-10 is not augmented."""
    folder = Path(job.settings.data or "")
    seed = job.settings.seed
    if script != CIFAR:
        return datasets.load("imagenet", data_dir=folder, seed=seed)
    return load_variant(replace(CIFAR10, normalise=HALVES, augmented=False), Options(data_dir=folder, seed=seed))


def prepare_run(job: ZooJob, world: World, script: str) -> None:
    """Print the opening lines, and move a previous run's files out of the output directory."""
    settings = job.settings
    gpus = torch.cuda.device_count()
    print_line(backend_line(gpus=gpus, visible=os.environ.get("CUDA_VISIBLE_DEVICES")))
    if script == CIFAR:
        print_line("Start training")
        print_line(f"Local-steps = {settings.local_steps}, #GPU = {world.size}, #Epochs = {settings.epochs}")
    else:
        arch = settings.model.rpartition(":")[2]
        known = arch.removeprefix("pretrained_")
        print_line(f"=> using pre-trained model '{known}'" if known != arch else f"=> creating model '{arch}'")
    if settings.resume is not None:
        print_line(f"=> loading checkpoint '{settings.resume}'")
    for remark in job.remarks:
        print_line(remark)
    if settings.checkpoint is not None and settings.resume is None:
        archive = archive_previous_run(Path(job.folder))
        if archive is not None:
            print_line(f"{job.folder} held an earlier run, which was moved to {archive}")


def train_or_evaluate(job: ZooJob, splits: Splits, world: World, script: str) -> None:
    """Train, or only evaluate."""
    settings = job.settings
    classes = splits.train.num_classes
    plan = TrainSampler(size=splits.train.size, batch_size=settings.batch_size, pipelines=world.size)
    line_format = log_format.CIFAR_FORMAT if script == CIFAR else log_format.IMAGENET_FORMAT

    def listen(rank: int) -> log_format.VisionLogger:
        records = rank == 0 and settings.checkpoint is not None
        log = ZooLogger(rank, say=lambda line: None, keeper=ZooCheckpointDir(Path(job.folder))) if records else None
        return log_format.VisionLogger(rank, line_format, batches=plan.batches_per_epoch, say=print_line, beside=log)

    task = Task(
        model=make_model(settings.model, num_classes=classes, example=splits.train.inputs[0]),
        criterion=Classification(top_k=(1, 5), log_format=NO_LOG_LINES, ignore_index=None),
        train=splits.train,
        val=splits.val,
        make_writer=listen,
    )
    if settings.checkpoint is None:
        evaluate(settings, task, world)
    else:
        train(settings, task, world)
