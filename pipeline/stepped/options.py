"""The options that `heturun.Pipeline` refuses, since the loop is the user's."""

from pipeline.cluster.world import World
from pipeline.core.options.flags import option
from pipeline.errors import UserError
from pipeline.frontend.options import Options
from pipeline.schedules.orders import schedule_of
from pipeline.sync.config import any_of
from pipeline.sync.registry import STEPPED, nearest

_LOGS = "log what pipe.step returns"
_COMPARES = "compare pipe.metrics after pipe.evaluate"
REMEDIES = {  # field of Settings -> what to do in its place
    **dict.fromkeys(("checkpoint", "checkpoint_every", "checkpoint_errors", "grace"), "call pipe.save(directory)"),
    **dict.fromkeys(("evaluate", "validate_every", "eval_steps"), "call pipe.evaluate(data)"),
    **dict.fromkeys(("metric_for_best_model", "greater_is_better", "load_best_model_at_end"), _COMPARES),
    **dict.fromkeys(("early_stopping_patience", "early_stopping_threshold"), _COMPARES),
    **dict.fromkeys(("metrics", "report_to", "runs", "name", "out", "disp_batches", "nan", "consensus_every"), _LOGS),
    "log_style": _LOGS,
    **dict.fromkeys(("partition_data", "team"), "remove it"),
    "resume": "call pipe.load(directory)",
    "export": "call pipe.export(path)",
    "global_batch": "set the per-pipeline batch size with --batch-size",
    "accumulate": "multiply --batch-size and --microbatches by its value instead",
}


def check_loop_options(options: Options) -> None:
    """Raise `UserError` if an option needs the loop of `fit`."""
    settings = options.settings
    for name, remedy in REMEDIES.items():
        if name == "accumulate" and settings.accumulate <= 1:
            continue
        if name in options.given:
            raise UserError(f"{option(name)} has no effect in a custom training loop; {remedy}, or use heturun.fit")
    has_one_stage = settings.pipeline == "dp"  # with one stage, nothing is in flight after a step
    if not has_one_stage and not schedule_of(settings.pipeline).flushes:
        raise UserError(
            f"--pipeline {settings.pipeline} does not flush after each batch, so a step cannot return its loss; "
            "choose dp, 1f1b, gpipe, interleaved or a zero-bubble schedule, or use heturun.fit"
        )
    if settings.synchroniser not in STEPPED:
        raise UserError(
            f"{settings.given_synchroniser} does not work in a custom training loop; "
            f"choose {any_of(nearest(settings.synchroniser, STEPPED)[:2])}, or use heturun.fit"
        )


def check_loop_launcher(world: World) -> None:
    """Raise `UserError` if the workers are threads, of which only one would run the user's loop."""
    if world.identity.threads:
        raise UserError(
            "--launcher threads runs the script once, but every worker needs to run its own loop; use --launcher local"
        )
