"""The start-up line that says how a synchroniser's updates differ from all-reduce's under the same flags."""

from pipeline.settings import Settings, option
from pipeline.sync import make_synchroniser
from pipeline.sync.config import selecting_option
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.choices.sgd_defaults import synchroniser_defaults


def describe_differences(settings: Settings, *, pipelines: int) -> str:
    """Return the start-up line; "" if nothing differs, or for a plug-in, whose update rule is unknown."""
    entry = SYNCHRONISERS.get(settings.synchroniser)
    replicas = pipelines // settings.team
    if entry is None or not settings.elastic or replicas == 1:
        return ""
    sync = make_synchroniser(settings)
    readers = "the optimiser sees" if settings.clip_grad_norm is None else "the optimiser and clipping see"
    differences = []
    if "parameters" in sync.acts_on:
        differences.append(f"{readers} only one replica's gradient")
        if sync.server_side_optimizer or settings.push_scale == "sum":
            differences.append(f"the {replicas} replicas' updates add up, like {replicas} times the learning rate")
        elif settings.outer != "none":
            differences.append(f"the mean of the {replicas} replicas' updates is rescaled by --outer {settings.outer}")
    elif not entry.servers or settings.compressor is not None or settings.gc_type != "none":
        differences.append(f"{readers} the global batch's gradient after compression")

    if (
        settings.synchroniser == "local_sgd"
        and settings.initial_steps
        and settings.initial_step_method == "single_process"
    ):
        differences.append(
            f"during the {settings.initial_steps} --initial-steps, each replica trains alone, and only the first "
            "replica's weights are kept (--initial-step-method multiple_processes averages them)"
        )

    for name, default in synchroniser_defaults(settings.to_values(), pipelines=pipelines).items():
        value = getattr(settings, name)
        if value > default:
            differences.append(f"{option(name)} {value:g} is kept, although its default here is {default:g}")
    if not differences:
        return ""
    return f"{selecting_option(settings.synchroniser)}, unlike all-reduce: {'; '.join(differences)}"
