"""The step size for CHOCO-SGD with a topology and a compressor: tried here, drawn, and said beside the proven one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from pipeline.core.topologies.topology import read_topology
from pipeline.errors import UserError
from pipeline.report.plots import draw_distances
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.compression import make_compressor
from pipeline.sync.decentralized.neighbor_estimates import contraction_factor, default_stepsize
from pipeline.sync.decentralized.stepsize_tuning import GRID, best_stepsize, distances_by_stepsize, proven_stepsize
from pipeline.train.output_paths import Output, check_outputs_writable


def tune_consensus(
    *, topology: str, compressor: str, replicas: int, rounds: int, stepsizes: Sequence[float], picture: Path
) -> str:
    """Writes the picture; what was found, in lines. Names are those of the trainer's options; no step sizes: a grid.

    Raises:
        UserError: names that are unknown or do not go together, or numbers out of range.
    """
    if replicas < 2 or rounds < 1:
        raise UserError(f"{replicas} replicas, {rounds} rounds: give at least -n 2 and --rounds 1")
    check_outputs_writable([Output("out", picture, "whole file")])
    settings = Settings(sync="parallel_choco", topology=topology, compressor=compressor)
    tried = {gamma: replace(settings, consensus_stepsize=gamma) for gamma in stepsizes or GRID}
    make_synchroniser(settings).says(1, replicas)
    made = make_compressor(compressor, settings)
    proven = proven_stepsize(read_topology(topology).of(replicas)[0], contraction_factor(made))

    found = distances_by_stepsize(
        lambda gamma: make_synchroniser(tried[gamma]), replicas, stepsizes=list(tried), rounds=rounds
    )
    best, title = best_stepsize(found), f"{topology} of {replicas}, {compressor}"
    draw_distances(picture, found, best=best, title=title)
    said = [*_table(found, title), "", _advice(best), f"without --consensus-stepsize: {default_stepsize(made):g}"]
    return "\n".join([*said, f"proven to converge: {proven:.2g}", f"picture: {picture}"])


def _table(found: Mapping[float, Sequence[float]], title: str) -> Iterator[str]:
    """How far apart replicas are after a quarter of the rounds, a half, and all."""
    rounds = len(next(iter(found.values())))
    shown = sorted({max(1, rounds // 4), max(1, rounds // 2), rounds})
    yield f"{title}: distance to the mean, of that at first"
    yield f"{'step size':>9}" + "".join(f"{f'round {each}':>12}" for each in shown)
    for gamma, distances in found.items():
        yield f"{gamma:9.3g}" + "".join(f"{distances[each - 1]:12.2g}" for each in shown)


def _advice(best: float | None) -> str:
    if best is None:
        return "best: none; replicas come nearer with none of these: give smaller --stepsizes, or another --compressor"
    return f"best: --consensus-stepsize {best:g}"
