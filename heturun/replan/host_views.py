"""Each host's share of a layout, for `heturun top`, and the job's status for the hosts that have joined."""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from heturun.launch.supervisor.job_view import JobView
from heturun.replan.members import Members
from heturun.replan.replanner import Launch

STATUS_S = 2.0  # interval at which the joined hosts are sent a view


def describe_share(launch: Launch, host: str) -> str:
    """Return a host's part in a layout, such as "stage 1 of 2, 3 of 8 blocks"; "" if it has no worker."""
    placement = launch.placement
    workers = [worker for worker in placement.workers() if worker.device.host == host]
    if not workers:
        return ""
    if launch.only_measures:
        return "measuring the model"
    shares = []
    for pipeline in sorted({worker.pipeline for worker in workers}):
        stages = [worker.stage for worker in workers if worker.pipeline == pipeline]
        shares.append(_share_of_pipeline(launch, pipeline, stages))
    return "; ".join(shares)


def _share_of_pipeline(launch: Launch, pipeline: int, stages: list[int]) -> str:
    depths = launch.placement.depths
    layout = launch.layout
    parts = ["the whole model"]
    if len(stages) < depths[pipeline]:
        parts = [f"stage {','.join(map(str, stages))} of {depths[pipeline]}"]
        if layout is not None and layout.stages_per_worker == 1:
            counts = layout.partitions[pipeline]
            parts.append(f"{sum(counts[stage] for stage in stages)} of {sum(counts)} blocks")
    if len(depths) > 1 and layout is not None:
        parts.append(f"{layout.shares[pipeline] / sum(layout.shares):.0%} of the batch")
    return ", ".join(parts)


def send_status(members: Members, view: Callable[[], JobView], closed: threading.Event) -> None:
    """Until `closed`, send the joined hosts the job's view, without the launcher's command and messages."""
    while not closed.wait(STATUS_S):
        joined = [member for member in members.alive() if not member.starter]
        if not joined:
            continue
        message = {"type": "status", "view": replace(view(), command="", notes=(), checkpoint=None).to_values()}
        for member in joined:
            with suppress(OSError):  # this host's reader thread notices the broken connection
                member.channel.send(message)
