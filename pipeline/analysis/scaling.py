"""Predict how the synchronisers' throughput scales with the number of pipelines, by simulating up to 1,024."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from math import inf
from time import perf_counter
from typing import Any

from pipeline.errors import UserError
from pipeline.placement import Device, Placement
from pipeline.planning.links import CLONE_SEPARATOR
from pipeline.preset_defaults import with_choice
from pipeline.settings import Settings
from pipeline.sync.registry import SYNCHRONISERS

MAX_PIPELINES = 1024
STEPS = 10  # updates per pipeline: enough to fill the pipeline and to average a few times
MAX_SIMULATION_S = 180.0  # a job that would probably take longer to simulate is left out
INT8 = "allreduce with int8"
CORE = ("allreduce", INT8, "preduce", "adpsgd", "local_sgd", "hetpipe")
Predict = Callable[[Settings, Placement], float]  # -> samples per second


def scaling_curves(
    settings: Settings,
    placement: Placement,
    predict: Predict,
    *,
    names: Iterable[str] | None = None,
    most: int = MAX_PIPELINES,
    add_note: Callable[[str], None],
) -> dict[str, list[tuple[int, float]]]:
    """Return synchroniser -> [(pipelines, samples per second)], quadrupling the layout's pipelines up to `most`.

    `names` defaults to the core synchronisers and the command's own. One that conflicts with the other settings is
    left out, and `add_note` receives the reason.
    """
    most -= most % settings.team
    curves: dict[str, list[tuple[int, float]]] = {}
    for name in names or dict.fromkeys([*CORE, settings.synchroniser]):
        try:
            curve = _curve(with_sync(settings, name), placement, predict, most=most)
        except UserError as error:
            add_note(f"without {name}: {error}")
            continue
        curves[name] = curve
        if curve[-1][0] < most:
            add_note(f"simulating {name} only up to {curve[-1][0]} pipelines: larger jobs would take minutes")
    return curves


def with_sync(settings: Settings, name: str) -> Settings:
    """Return the settings with another synchroniser.

    Raises:
        UserError: the synchroniser conflicts with the other settings.
    """
    options: dict[str, Any] = {"sync": name, "max_steps": STEPS}
    if name == INT8:
        options |= {"sync": "allreduce", "compressor": "int8"}
    if name in SYNCHRONISERS and SYNCHRONISERS[name].schedule:
        options["pipeline"] = SYNCHRONISERS[name].schedule
    return with_choice(settings, options)


def _curve(settings: Settings, placement: Placement, predict: Predict, *, most: int) -> list[tuple[int, float]]:
    curve = []
    count = placement.num_pipelines
    took_s = inf
    while True:
        started = perf_counter()
        curve.append((count, predict(settings, with_pipelines(placement, count))))
        before_s = took_s
        took_s = perf_counter() - started
        expected_s = took_s * max(4.0, took_s / before_s)
        if count >= most or expected_s > MAX_SIMULATION_S:
            return curve
        count = min(4 * count, most)


def with_pipelines(placement: Placement, count: int) -> Placement:
    """Return the layout resized to `count` pipelines; extra pipelines run on clones of its hosts.

    >>> from pipeline.placement import rgpu
    >>> print(*with_pipelines(Placement("one", ((rgpu("w0", 0),),)), 3).rows[0])
    w0:gpu0 w0+1:gpu0 w0+2:gpu0
    """
    return Placement(f"{placement.num_stages}x{count}", tuple(_extend_row(row, count) for row in placement.rows))


def _extend_row(row: Sequence[Device], count: int) -> tuple[Device, ...]:
    rounds = (divmod(number, len(row)) for number in range(count))
    return tuple(
        replace(row[at], host=f"{row[at].host}{CLONE_SEPARATOR}{turn}") if turn else row[at] for turn, at in rounds
    )
