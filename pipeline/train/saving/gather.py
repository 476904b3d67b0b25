"""Gather a model's weights from the stages of a pipeline, over the network: the hosts need no shared disk.

    every stage ── the names, dtypes and shapes of the tensors that it owns ──► all stages
                ── the names that it wants ──────────────────────────────────► all stages
    owner       ── one tensor at a time ──► one stage of each host that wants it ──► that host's other stages

`--export`, the result of `fit`, `Pipeline.export` and Trainer all get their weights in this way.
"""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.core.extra_arguments import started_for
from pipeline.core.startup import report_progress
from pipeline.models.dtypes import dtype_name
from pipeline.models.tensor_access import as_bytes
from pipeline.replicas.collectives import Collectives, Done, main_rank


def empty_on_host(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialised tensor in host memory."""
    return torch.empty(shape, dtype=dtype, device="cpu")


def gather_weights(
    owned: Mapping[str, Tensor],
    world: World,
    *,
    wants: Callable[[str], bool],
    allocate: Callable[[Sequence[int], torch.dtype], Tensor] = empty_on_host,
) -> Iterator[tuple[str, Tensor]]:
    """Yield the other stages' tensors that this stage wants. All stages of the pipeline must iterate to the end.

    Args:
        owned: this stage's tensors, on any device. A name that several stages own is taken from the first owner.
        allocate: returns the host memory into which a tensor is received.
    """
    group = world.pipeline_group()
    if group is None:
        return
    layout = {name: [dtype_name(tensor.dtype), list(tensor.shape)] for name, tensor in owned.items()}
    layouts = gather_values(layout, group)
    owners: dict[str, int] = {}
    for stage, stage_layout in enumerate(layouts):
        for name in stage_layout:
            owners.setdefault(name, stage)

    wanted_names = [name for name in owners if name not in owned and wants(name)]
    wanted_by_stage = [set(names) for names in gather_values(wanted_names, group)]
    for name, owner in owners.items():
        receivers = [stage for stage, names in enumerate(wanted_by_stage) if name in names]
        senders = choose_senders(owner, receivers, world.hosts_of_pipeline)
        if world.stage in receivers:
            dtype, shape = layouts[owner][name]
            tensor = allocate(shape, getattr(torch, dtype))
            dist.recv(as_bytes(tensor), dist.get_global_rank(group, senders[world.stage]), group=group)
        elif world.stage == owner:
            tensor = owned[name]
        else:
            continue
        for receiver, sender in senders.items():
            if sender == world.stage:
                dist.send(as_bytes(tensor), dist.get_global_rank(group, receiver), group=group)
        report_progress()
        if world.stage != owner:
            yield name, tensor


def choose_senders(owner: int, receivers: Sequence[int], hosts: Sequence[str]) -> dict[int, int]:
    """Map each receiver of a tensor to the stage that sends it there, so that the tensor enters each host only once.

    >>> choose_senders(0, [1, 2, 3], ["w0", "w0", "w1", "w1"])
    {1: 0, 2: 0, 3: 2}
    """
    first_on_host = {hosts[owner]: owner}
    senders = {}
    for receiver in receivers:
        senders[receiver] = first_on_host.get(hosts[receiver], owner)
        first_on_host.setdefault(hosts[receiver], receiver)
    return senders


def run_on_main_pipeline[T](
    collectives: Collectives, act: Callable[[int], T], *, is_candidate: bool = True
) -> T | None:
    """Call `act` with the main rank's stage, on all stages of that rank's pipeline. All ranks call this function.

    If that pipeline is lost meanwhile, the next pipeline takes over.

    Returns:
        What `act` returns, on the main rank; None on the others.
    """
    world = collectives.world
    chief = started_for(os.environ).get("chief") or world.places[0].host
    while True:
        main = main_rank(collectives, chief, is_candidate=is_candidate)
        if main is None:
            return None
        result = None
        if world.places[main].pipeline == world.pipeline:
            result = act(world.places[main].stage)
        is_main = world.rank == main
        if collectives.agree(Done(is_main), patient=True).is_done:
            return result if is_main else None
