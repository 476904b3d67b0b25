r"""MXNet's train_imagenet.py on heturun's trainer, with the same flags and log lines.

    python3 examples/mxnet/train_imagenet.py --data-train imagenet1k-train.rec --data-val imagenet1k-val.rec \
        --batch-size 128 --network resnet --num-layers 50 --kv-store local --data-nthreads 8

Every process holds the whole network. Start it with heturun, torchrun, mpirun or srun, or directly.
"""

import os
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from time import perf_counter

import torch
from torch import Tensor

from pipeline import datasets
from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.cluster.rank_info import RankInfo, identify
from pipeline.cluster.world import World, control_channel, report_failures
from pipeline.compat.dp_layout import replicas
from pipeline.compat.mxnet import augmentation
from pipeline.compat.mxnet.flags import MNIST, MxArgs, parse
from pipeline.compat.mxnet.log_format import PREFIX, FanOutWriter, MxLogger, io_benchmark_lines, large_batch_lines
from pipeline.compat.mxnet.monitor import Monitor
from pipeline.compat.mxnet.params_files import ParamsFiles, check_description
from pipeline.compat.mxnet.translate import (
    MxJob,
    needs_servers,
    num_examples_warnings,
    num_usable_gpus,
    translate,
    translate_error,
)
from pipeline.core.io.stdout import print_line
from pipeline.datasets.base import Labels, Split, Splits
from pipeline.datasets.images import Images, TensorImages
from pipeline.datasets.recordio.augment import Augmentation
from pipeline.datasets.recordio.files import find_files, open_records
from pipeline.datasets.recordio.images import record_split
from pipeline.datasets.vision.fashion_mnist import read_idx
from pipeline.errors import UserError
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler
from pipeline.models import LayeredModel
from pipeline.models.criterion import NO_LOG_LINES, Classification
from pipeline.train.lr.large_batch import batches_per_update
from pipeline.train.plan import Task
from pipeline.train.run import deadline, train, use_threads
from pipeline.zoo import make_model
from pipeline.zoo.mxnet.initializers import with_initializer

LinePrinter = Callable[[str], None]
BENCHMARK_BATCHES = 500


def main(argv: Sequence[str], *, script: str = "train_imagenet.py") -> None:
    """Run one process of the job."""
    args = parse(argv, script=script)
    with report_failures(), translated_errors():
        me = identify(os.environ, hostname=socket.gethostname())
        gpus = num_usable_gpus(args, gpus=torch.cuda.device_count())
        if me.launcher == "nobody" and (gpus > 1 or needs_servers(args)):
            relaunch_under_heturun(max(1, gpus), argv)
        job = translate(args, cores=threads_per_worker(me.local_size), gpus=gpus, processes=me.local_size)
        world = join(me, job, gpus=gpus)
        say = make_line_printer(args["log_file"])
        say(f"start with arguments {args.arguments()}")
        if world.rank == 0:
            for remark in job.remarks:
                say(remark)
        splits = load(args, job)
        if world.rank == 0:
            for remark in num_examples_warnings(args, splits.train.size):
                say(remark)
        if args["test_io"]:
            read(splits.train, job, say)
        else:
            work(args, job, splits, world, say)


@contextmanager
def translated_errors() -> Iterator[None]:
    try:
        yield
    except UserError as error:
        raise UserError(translate_error(str(error))) from error


def relaunch_under_heturun(gpus: int, argv: Sequence[str]) -> None:
    """Re-execute this script under heturun, with one process per GPU and the servers that --kv-store needs."""
    launcher = [sys.executable, "-m", "heturun", "-w", str(gpus)]
    os.execv(sys.executable, [*launcher, sys.executable, os.path.abspath(sys.argv[0]), *argv])


def join(me: RankInfo, job: MxJob, *, gpus: int) -> World:
    world = World(me, replicas(me, gpus=gpus), timeout_s=deadline(job.settings), control=control_channel())
    use_threads(world)
    return world


def make_line_printer(log_file: str | None) -> LinePrinter:
    """Return a function that prints a line in MXNet's log format to stdout and appends it to the log file."""
    if log_file is None:
        return lambda line: print_line(PREFIX + line)
    Path(log_file).parent.mkdir(parents=True, exist_ok=True)

    def say(line: str) -> None:
        print_line(PREFIX + line)
        # a single write, so that processes' lines do not interleave
        with open(log_file, "a", encoding="utf-8") as file:
            file.write(f"{PREFIX}{line}\n")

    return say


# ---------------------------------------------------------------- data


def load(args: MxArgs, job: MxJob) -> Splits:
    """Load the training and validation data."""
    if args.script == MNIST:
        folder = Path(args["data_dir"])
        return Splits(*(digits(folder, name, seed=job.settings.seed) for name in ("train", "t10k")))
    if args["benchmark"]:
        num_samples = args["num_examples"] if "num_examples" in args.given else BENCHMARK_BATCHES * args["batch_size"]
        size = job.pictures.height
        classes = args["num_classes"]
        return datasets.load("synthetic", samples=num_samples, image_size=size, num_classes=classes, validation=False)
    if args["data_train"] is None:
        raise UserError("--data-train: no training data; pass a .rec file created by im2rec.py, or --benchmark 1")
    train = records(args, job, "data_train", Augmentation(**augmentation.for_training(args)))
    if args["data_val"] is None:
        return Splits(train, None)
    return Splits(train, records(args, job, "data_val", Augmentation(**augmentation.for_validation(args))))


def records(args: MxArgs, job: MxJob, name: str, augment: Augmentation) -> Split:
    """Open the RecordIO files of --data-train or --data-val."""
    index = args[f"{name}_idx"]
    if index and not Path(index).is_file():
        raise UserError(
            f"--{name.replace('_', '-')}-idx {index}: no such file; omit the option, since the index is optional"
        )
    found = open_records(find_files(args[name]))
    return record_split(found, augment.chain(), seed=job.settings.seed, num_classes=args["num_classes"])


def digits(folder: Path, name: str, *, seed: int) -> Split:
    """Load an MNIST split as images of shape (1, 28, 28) with values in [0, 1]."""
    labels = read_idx(folder / f"{name}-labels-idx1-ubyte.gz").long()
    pixels = read_idx(folder / f"{name}-images-idx3-ubyte.gz")[:, None]
    images = Images(TensorImages(pixels), len(labels), from_zero_to_one, seed)
    return Split(inputs=images, targets=Labels(labels), size=len(labels), num_classes=10)


def from_zero_to_one(pixels: Tensor, generator: torch.Generator) -> Tensor:
    return pixels.float() / 255


def read(split: Split, job: MxJob, say: LinePrinter) -> None:
    """Read every image once and log the speed, for --test-io 1."""
    plan = TrainSampler(size=split.size, batch_size=job.settings.batch_size)
    feed = MicrobatchFeed(split.inputs, plan, stop_microbatch=plan.batches_per_epoch, workers=job.settings.workers or 0)
    sizes = {"batch_size": plan.batch_size, "disp_batches": job.settings.disp_batches}
    for line in io_benchmark_lines(feed, now=perf_counter, **sizes):
        say(line)


# ---------------------------------------------------------------- training


def network(args: MxArgs, job: MxJob) -> LayeredModel:
    channels = job.pictures.channels
    size = job.pictures.height
    model = make_model(job.settings.model, num_classes=args["num_classes"], image_size=size, channels=channels)
    return with_initializer(model, job.initializer) if job.initializer else model


def work(args: MxArgs, job: MxJob, splits: Splits, world: World, say: LinePrinter) -> None:
    """Train, starting from the weights of --load-epoch if it is given."""
    criterion = Classification(
        top_k=(1, args["top_k"] or 1), log_format=NO_LOG_LINES, ignore_index=None
    )  # `MxLogger` logs
    settings = job.settings
    model = network(args, job)
    monitor = Monitor(args["monitor"], say=say) if args["monitor"] else None
    if settings.optimizer == "lbsgd":
        plan = TrainSampler(size=splits.train.size, batch_size=settings.batch_size, pipelines=world.num_pipelines)
        scale = batches_per_update(settings, pipelines=world.num_pipelines)
        for line in large_batch_lines(settings, scale=max(1, scale), batches_per_epoch=plan.batches_per_epoch):
            say(line)
    if job.first_epoch:
        check_description(args)
        say(f"Loaded model {args['model_prefix']}_{job.first_epoch:04d}.params")
        if settings.learning_rate != args["lr"]:
            say(f"Adjust learning rate to {settings.learning_rate:e} for epoch {job.first_epoch}")

    def listen(pipeline: int) -> FanOutWriter:
        lines = MxLogger(
            say=say,
            now=perf_counter,
            metrics=job.metrics,
            means=criterion.means,
            batch_size=settings.batch_size,
            disp_batches=settings.disp_batches,
            first_epoch=job.first_epoch,
            tells_rate=settings.lr_schedule == "step" and settings.optimizer != "lbsgd",
        )
        return FanOutWriter(lines) if monitor is None else FanOutWriter(monitor, lines)

    files = ParamsFiles(args, first_epoch=job.first_epoch, say=say) if args["model_prefix"] else None
    task = Task(
        model=model if monitor is None else monitor.watched(model),
        criterion=criterion,
        train=splits.train,
        val=splits.val,
        make_writer=listen,
        on_epoch_end=None if files is None else files.keep,
    )
    train(settings, task, world)
    if files is not None:
        files.complain()


if __name__ == "__main__":
    main(sys.argv[1:])
