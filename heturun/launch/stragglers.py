"""Refuse a --hetero that names a pipeline or a stage which the layout lacks, before any worker starts."""

from collections.abc import Sequence
from pathlib import Path

from heturun.launch.script_options import flag_values
from pipeline.core.training_script import find_training_script
from pipeline.errors import UserError, attempt
from pipeline.placement import Place, Placement


def check_stragglers(command: Sequence[str], layout: Placement | None) -> None:
    """Raise `UserError` as the workers would. Only they check files and host names, which may differ on their hosts."""
    flags = flag_values(command)
    hetero = flags.get("--hetero") or ""
    names_a_place = "pipeline=" in hetero or "stage=" in hetero
    if layout is None or not names_a_place or "host" in hetero or "--evaluate" in flags:
        return
    script = find_training_script(command, Path())
    if script is None or "--hetero" in script.own_flags():
        return

    from pipeline.hetero.load import read_profile
    from pipeline.hetero.slowdowns import check_places

    slowdowns = attempt(lambda: read_profile(hetero))
    if not isinstance(slowdowns, UserError):
        check_places(
            slowdowns, [Place(worker.pipeline, worker.stage, worker.device.host) for worker in layout.workers()]
        )
