"""MXNet's tools/bandwidth/measure.py on heturun: measure how fast and how accurately a kvstore sums gradients.

    python3 examples/mxnet/measure.py --kv-store device --gpus 0,1 --network resnet --num-layers 200
    python3 examples/mxnet/launch.py -H Hosts -n 2 -s 4 python3 examples/mxnet/measure.py --kv-store dist_sync

One process runs per GPU. Without GPUs, the processes exchange CPU tensors through the same code.
"""

import argparse
import os
import socket
import sys
from collections.abc import Sequence
from time import perf_counter
from typing import Any

import torch

from pipeline.cli import OneLineParser
from pipeline.cluster.rank_info import identify
from pipeline.cluster.world import World, control_channel, report_failures
from pipeline.compat.dp_layout import replicas
from pipeline.compat.mxnet.bandwidth import gigabytes_per_s, lines, measure, open_store, shapes_of
from pipeline.compat.mxnet.flags import MxArgs
from pipeline.compat.mxnet.log_format import PREFIX
from pipeline.compat.mxnet.translate import model_of, parse_image_shape, translate_error
from pipeline.errors import UserError
from pipeline.replicas.collectives import StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.settings import Settings
from pipeline.sync.registry import ALLREDUCE, SERVED
from pipeline.train.run import deadline, log_on_rank_zero, use_threads
from pipeline.zoo import make_model


def main(argv: Sequence[str]) -> None:
    """Run one process of the benchmark."""
    args = parse(argv)
    with report_failures():
        settings = settings_of(args)
        image_shape = parse_image_shape(MxArgs(vars(args)))
        named = len([word for word in args.gpus.split(",") if word.strip()])
        me = identify(os.environ, hostname=socket.gethostname())
        if me.launcher == "nobody" and (named > 1 or settings.synchroniser != ALLREDUCE):
            begin = [sys.executable, "-m", "heturun", "-w", str(max(1, named))]
            os.execv(sys.executable, [*begin, sys.executable, os.path.abspath(__file__), *argv])
        name = model_of(args.network, args.num_layers, side=image_shape.height)
        model = make_model(
            name, num_classes=args.num_classes, image_size=image_shape.height, channels=image_shape.channels
        )
        gpus = min(named, torch.cuda.device_count())
        world = World(me, replicas(me, gpus=gpus), timeout_s=deadline(settings), control=control_channel())
        use_threads(world)
        work(args, settings, world, list(shapes_of(model).values()))


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = OneLineParser(prog="measure.py", description="Measure how fast a kvstore sums a network's gradients.")
    add = parser.add_argument
    add("--network", default="resnet", help="network that determines the gradient shapes")
    add("--gpus", default="0,1", help="GPU indices; one process is started for each")
    add("--num-layers", type=int, default=152, help="depth of the network")
    add("--kv-store", default="device", help="local, device, nccl, dist_sync, dist_async ...")
    add("--num-batches", type=int, default=5, help="timed exchanges, after one warm-up")
    add("--disp-batches", type=int, default=1, help="exchanges between log lines")
    add("--test-results", type=int, default=1, help="0: do not check the sums")
    add("--image-shape", default="3,224,224", help="channels, height, width")
    add("--num-classes", type=int, default=1000)
    add("--optimizer", default="None", help="only None is supported")
    add("--gc-type", default="none", help="none, or 2bit, which has a large error after a single exchange")
    args: argparse.Namespace = parser.parse_args(argv)
    return args


def settings_of(args: argparse.Namespace) -> Settings:
    """Return training settings that select the requested kvstore, with the update rule w <- w - g."""
    if args.optimizer != "None":
        raise UserError(f"--optimizer {args.optimizer}: only communication is measured; remove the option")
    if args.num_batches < 1 or args.disp_batches < 1:
        raise UserError(f"--num-batches {args.num_batches} --disp-batches {args.disp_batches}: expected 1 or more")
    update: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 1.0, "momentum": 0.0, "weight_decay": 0.0}
    try:
        return Settings(pipeline="dp", kvstore=args.kv_store, gc_type=args.gc_type, batch_size=1, **update)
    except UserError as error:
        raise UserError(translate_error(str(error))) from None


def work(args: argparse.Namespace, settings: Settings, world: World, shapes: list[torch.Size]) -> None:
    say = log_on_rank_zero(world)
    size_mb = sum(shape.numel() for shape in shapes) * 4 / 1e6
    say(f"{PREFIX}{args}")
    say(f"{PREFIX}num of arrays = {len(shapes)}, total size = {size_mb:f} MB")
    plain = settings.synchroniser == ALLREDUCE
    served = settings.synchroniser in SERVED
    others = StaticCollectives(world) if plain else ElasticCollectives(world, settings)
    others.connect()
    measured = measure(
        open_store(shapes, settings, others),
        shapes,
        others,
        iterations=args.num_batches + 1,
        checks=bool(args.test_results),
        now=perf_counter,
    )

    def rate(seconds: float) -> float:
        return gigabytes_per_s(size_mb, seconds, processes=world.num_pipelines, served=served)

    for line in lines(measured, every=args.disp_batches, rate=rate):
        say(PREFIX + line)
    others.close()


if __name__ == "__main__":
    main(sys.argv[1:])
