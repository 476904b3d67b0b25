"""What every front end checks and prints before its job starts."""

from pathlib import Path

from torch import nn

from pipeline.cluster.world import World
from pipeline.core.io.formatting import plural
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.released import Released
from pipeline.settings import Settings
from pipeline.train.checks.output_paths import Output, check_outputs_writable
from pipeline.train.lr.large_batch import batches_per_update


def module_of(model: nn.Module | LayeredModel) -> nn.Module | None:
    """Return the module that is to hold the trained weights; hand-written blocks have none."""
    module = model.recipe.template if isinstance(model, CutModel) else model
    return module if isinstance(module, nn.Module) else None


def describe_batch(
    model: nn.Module | LayeredModel, settings: Settings, world: World, *, accumulate: int | None = None
) -> str:
    """Return the first line of a run, which states the global batch; a Trainer has its own `accumulate`."""
    accumulate = accumulate or batches_per_update(settings, pipelines=world.num_pipelines)
    name = model.name if isinstance(model, LayeredModel) else type(model).__name__
    total = settings.global_batch_size(world.num_pipelines) * accumulate
    counted = settings.counted_pipelines(world.num_pipelines)
    if settings.unequal_batches:
        parts = f"{settings.batch_size_text} on {world.num_pipelines} pipelines"
    elif counted != world.num_pipelines:
        parts = f"{settings.batch_size} per pipeline x {plural(counted, 'pipeline')} initially"
    else:
        parts = f"{settings.batch_size} per pipeline x {plural(world.num_pipelines, 'pipeline')}"
    accumulated = f" x {accumulate} accumulated" if accumulate > 1 else ""
    return f"{name}: global batch {total} ({parts}{accumulated})"


def check_start(model: nn.Module | LayeredModel, settings: Settings, world: World) -> None:
    """Raise `UserError` if the model lacks weights that the options do not provide, or --export cannot be written."""
    module = module_of(model)
    is_partial = module is not None and any(isinstance(parameter, Released) for parameter in module.parameters())
    if is_partial and (settings.init is None or module is not model):
        raise UserError(
            "after fit on several ranks, each rank holds only its stage of this model; "
            "export the result, and rebuild the model from the export, or pass the export as init="
        )
    if settings.export is not None and world.rank == 0 and not settings.dry_run:
        check_outputs_writable([Output("export", Path(settings.export).absolute().parent, "folder")])
