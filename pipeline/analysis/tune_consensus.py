"""`heturun tune-consensus`: find CHOCO-SGD's consensus step size for a topology and a compressor by trial."""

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
from pipeline.train.checks.output_paths import Output, check_outputs_writable


def tune_consensus(
    *, topology: str, compressor: str, replicas: int, rounds: int, stepsizes: Sequence[float], picture: Path
) -> str:
    """Run gossip with each step size, plot the consensus distance to `picture`, and return the report.

    `topology` and `compressor` take the values of the training options. Empty `stepsizes` means a default grid.

    Raises:
        UserError: a name is unknown, the options conflict, or a number is out of range.
    """
    if replicas < 2 or rounds < 1:
        raise UserError(f"-n {replicas} --rounds {rounds}: expected at least 2 replicas and at least 1 round")
    check_outputs_writable([Output("out", picture, "whole file")])
    settings = Settings(sync="parallel_choco", topology=topology, compressor=compressor)
    tried = {gamma: replace(settings, consensus_stepsize=gamma) for gamma in stepsizes or GRID}
    make_synchroniser(settings).describe(1, replicas)
    compression = make_compressor(compressor, settings)
    proven = proven_stepsize(read_topology(topology).of(replicas)[0], contraction_factor(compression))

    by_stepsize = distances_by_stepsize(
        lambda gamma: make_synchroniser(tried[gamma]), replicas, stepsizes=list(tried), rounds=rounds
    )
    best = best_stepsize(by_stepsize)
    title = f"{topology} of {replicas}, {compressor}"
    draw_distances(picture, by_stepsize, best=best, title=title)
    lines = [
        *_table(by_stepsize, title),
        "",
        _advice(best),
        f"without --consensus-stepsize: {default_stepsize(compression):g}",
    ]
    return "\n".join([*lines, f"proven to converge: {proven:.2g}", f"plot: {picture}"])


def _table(by_stepsize: Mapping[float, Sequence[float]], title: str) -> Iterator[str]:
    """Yield a table of the consensus distance after a quarter, half and all of the rounds."""
    rounds = len(next(iter(by_stepsize.values())))
    shown = sorted({max(1, rounds // 4), max(1, rounds // 2), rounds})
    yield f"{title}: consensus distance, relative to round 0"
    yield f"{'step size':>9}" + "".join(f"{f'round {number}':>12}" for number in shown)
    for gamma, distances in by_stepsize.items():
        yield f"{gamma:9.3g}" + "".join(f"{distances[number - 1]:12.2g}" for number in shown)


def _advice(best: float | None) -> str:
    if best is None:
        return "best: none, since no step size converges; try smaller --stepsizes, or another --compressor"
    return f"best: --consensus-stepsize {best:g}"
