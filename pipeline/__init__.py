"""Pipeline-parallel training on uneven machines: schedules, stages, transports and the loop that drives them.

Importing this package is cheap and imports no torch; take what you need from its rooms (DESIGN.md). For people with a
loop of their own, `pipeline.get_distributed_optimizer` is imported on first use.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from pipeline.core.lazily import exports
from pipeline.core.moved_modules import MovedModules

if TYPE_CHECKING:
    from pipeline.compat.local_sgd import get_distributed_optimizer as get_distributed_optimizer

__getattr__ = exports(__name__, {"get_distributed_optimizer": "pipeline.compat.local_sgd"})
# Module paths of release caf1492 -> today's.
_MOVED = {
    "actions": "core.actions",
    "arrivals": "coordination.groups.waits",
    "assemble": "stage.build",
    "batchnorm": "stage.batchnorm compat.legacy_names",
    "calendar": "data.epochs",
    "checkpoint": "train.checkpoint train.checkpoint_folder core.durable",
    "consensus": "replicas.consensus",
    "coordinator": "coordination.server",
    "costs": "models.costs models.profile_file",
    "curve": "coordination.keys",
    "diary": "report.event_log",
    "director": "coordination.director",
    "draw": "core.draw",
    "emulated_task": "train.emulated",
    "emulation": "simulation.emulation",
    "executor": "stage.executor stage.tied",
    "failures": "cluster.failures",
    "feed": "data.loader data.plan",
    "flows": "sync.dialogue",
    "gpu_clock": "stage.gpu_clock",
    "groups": "coordination.groups.scheduler coordination.groups.events coordination.groups.policy",
    "hetero": "simulation.profile simulation.parse_profile",
    "identity": "cluster.identity",
    "job": "train.run",
    "local_optimizer": "compat.local_sgd",
    "meeting": "cluster.rendezvous",
    "metrics": "report.run_log report.lines report.writers",
    "models.emulated": "simulation.emulated_model",
    "optim": "train.optim stage.optimizers",
    "partition": "models.partition",
    "progress": "report.progress",
    "reduce": "replicas.gradients stage.executor",
    "seeding": "compat.legacy_names",
    "segments": "data.epochs",
    "shares": "coordination.work_queue",
    "simulate": "schedules.simulate",
    "straggler": "simulation.straggler simulation.read_profile simulation.device simulation.clocks",
    "supply": "data.supply",
    "team": "compat.collectives",
    "threads": "train.threads",
    "topology": "core.topology",
    "trace": "core.trace",
    "training": "train.plan train.trainer",
    "transport.throttled": "simulation.throttled",
    "units": "core.units",
    "vector": "replicas.flat_state",
    "waiting": "simulation.clocks",
    "weights": "stage.weights",
    "world": "cluster.world",
}
sys.meta_path.insert(0, MovedModules(__name__, _MOVED))
