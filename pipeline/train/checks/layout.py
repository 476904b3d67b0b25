"""Check that the options fit the layout, in a real or a simulated job."""

from pipeline.errors import UserError
from pipeline.placement import Placement
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.train.checks.unequal import check_unequal


def check_layout(settings: Settings, placement: Placement) -> None:
    """Raise `UserError` if --pipeline, --microbatches, --team or --min-replicas does not fit the layout."""
    depths = placement.depths
    pipelines = placement.num_pipelines
    check_unequal(settings, placement)
    if settings.pipeline == "dp" and max(depths) > 1:
        raise UserError(
            f"--pipeline dp trains replicas of the whole model, but the layout has {max(depths)} stages; "
            "choose a layout of one stage (such as device_8dp or local_1x2), or another --pipeline"
        )
    settings.global_batch_size(pipelines)  # raises unless there is one share per pipeline
    if not settings.chooses_microbatches:
        for pipeline, depth in enumerate(depths):
            schedule_of(settings.pipeline).check_microbatches(settings.microbatches_of(pipeline), workers=depth)
    if pipelines % settings.team:
        raise UserError(
            f"--team {settings.team}: the layout has {pipelines} pipelines, which cannot be divided into teams of "
            f"that size; choose a layout with a multiple of {settings.team}, or another --team"
        )
    if (settings.min_replicas or 1) > pipelines:
        raise UserError(
            f"--min-replicas {settings.min_replicas}: expected 1 to {pipelines}, the number of pipelines in this job"
        )
