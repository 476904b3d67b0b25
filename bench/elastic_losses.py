"""The elastic jobs of `losses.py`. They run in this process, and reach every mixer that runs on CPUs.

A real job repeats exactly if its pipelines step together, or if there is only one. The batches and groups of the other
synchronisers depend on timing, so their jobs are simulated: the real mixers then run on a virtual clock.
"""

import io
import os
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.zoo.mlp import mlp
from tests.fuzz.jobs import LONGEST_S, ONE_ELEMENT, Case
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob
from tests.helpers.scripts.tiny_task import BLOCKS, losses, tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_in_threads

WIDE = 512  # the weights then exceed a slice, so a blocking round runs on a thread, and a codec rounds them


def real(
    folder: Path, *, depths: tuple[int, ...] = (1, 1), hosts: int = 1, width: int = 16, **options: Any
) -> list[float]:
    """Train a perceptron on pipelines of these `depths`, and return the loss of each update."""
    model = mlp(inputs=12, width=width, depth=BLOCKS, num_classes=5, activation="tanh", batchnorm=True)
    task = replace(tiny_task(train_size=64), model=model)
    defaults = {"pipeline": "dp", "microbatches": None, "validate_every": 0, "disp_batches": 1, "no_plots": True}
    settings = tiny_settings(folder, **{**defaults, **options})
    with mock.patch.dict(os.environ, {PRETEND_HOSTS: str(hosts)}), redirect_stdout(io.StringIO()):
        train_in_threads(settings, task, depths=depths)
    return losses(folder)


def simulated(folder: Path, *, codec: str | None = None, **values: Any) -> list[float]:
    """Return the sum of each worker's weights before the final average, and the virtual time at the end."""
    uneven = {"pipelines": 3, "samples": 240, "hetero": "slow:pipeline=0,factor=3", "delay_s": 0.001}
    case = Case.of(**{**uneven, "forward_s": 0.003, "backward_s": 0.006, **values})
    sums = []
    average = ElasticReplicas._average

    def record(replicas: ElasticReplicas, local: list[Tensor]) -> Any:
        sums.append(float(torch.cat(local).sum()))
        return average(replicas, local)

    def rounding(job: CheckedJob, weights: int) -> WeightRounding | None:
        return WeightRounding(codec, [slice(0, weights)]) if codec else None

    with mock.patch.object(ElasticReplicas, "_average", record), mock.patch.object(CheckedJob, "rounding", rounding):
        run = CheckedRun(case.job).run(LONGEST_S)
    return [*sums, run.engine.now]


MATCHED: Mapping[str, Any] = {"sync": "adpsgd", "adpsgd_matching": "sync"}
LOCAL_SGD: Mapping[str, Any] = {"sync": "local_sgd", "local_steps": 2}
TWO_STAGES: Mapping[str, Any] = {"pipeline": "pipedream", "partition": "4,4"}
UNEQUAL: Mapping[str, Any] = {"stages": 2, "partitions": ((2, 4), (3, 3), (6,)), "schedule": "1f1b"}
REAL_JOBS: Mapping[str, Mapping[str, Any]] = {
    "matched adpsgd": {**MATCHED, **TWO_STAGES, "depths": (2, 2), "sync_momentum": "reset"},
    "matched adpsgd, tcp": {**MATCHED, "no_shared_memory": True},
    "matched adpsgd, with momentum": {**MATCHED, "sync_momentum": "average"},
    "matched adpsgd, wide, int8": {**MATCHED, "width": WIDE, "hosts": 2, "compressor": "int8", "epochs": 1},
    "diloco": {**LOCAL_SGD, "outer": "diloco"},
    "local sgd, unequal": {**LOCAL_SGD, "depths": (1, 2), "pipeline": "1f1b", "partition": "8/4,4"},
    "streaming diloco": {**LOCAL_SGD, "outer": "diloco", "fragments": 2, "overlap_steps": 1},
    "d_psgd": {"sync": "d_psgd"},
    "choco": {"sync": "parallel_choco"},
    "ef_sgd": {"sync": "ef_sgd"},
    "hetpipe, one pipeline": {"sync": "hetpipe", **TWO_STAGES, "depths": (2,), "overlap_sync": False},
    "dist_async, one pipeline": {"sync": "dist_async", "depths": (1,)},
}
SIMULATED_JOBS: Mapping[str, Mapping[str, Any]] = {
    "preduce": {"sync": "preduce, overlapped", "stages": 2},
    "preduce, unequal": {"sync": "preduce, overlapped", **UNEQUAL},
    "blocking preduce": {"sync": "preduce"},
    "blocking preduce, on a thread": {"sync": "preduce", "min_slice_bytes": ONE_ELEMENT},
    "blocking preduce, unequal": {"sync": "preduce", **UNEQUAL},
    "blocking preduce, nccl": {"sync": "preduce", "replica_transport": "nccl"},
    "blocking preduce, unequal, nccl": {"sync": "preduce", "replica_transport": "nccl", **UNEQUAL},
    "adpsgd": {"sync": "adpsgd"},
    "adpsgd, bf16": {"sync": "adpsgd", "codec": "bf16", "host_pattern": "ab"},
    "hetpipe": {"sync": "hetpipe", "stages": 2},
    "overlapped hetpipe": {"sync": "hetpipe, D = 4, overlapped", "stages": 2},
}
ELASTIC_JOBS: Mapping[str, Callable[[Path], list[float]]] = {
    **{f"elastic {name}": partial(real, **options) for name, options in REAL_JOBS.items()},
    **{f"elastic {name}, simulated": partial(simulated, **values) for name, values in SIMULATED_JOBS.items()},
}
