"""Find the best consensus step size for compressed gossip (CHOCO-SGD), without training."""

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.core.limits import MAX_PROCESSES_PER_HOST, MAX_ROUNDS, check_limit
from pipeline.core.registry import RegistryEntry, load
from pipeline.errors import UserError

USAGE = "heturun tune-consensus [--topology NAME] [-n N] [--compressor NAME] [options]"
EPILOG = """Replicas start from random vectors and gossip in this process as they would in a job. The plot shows their
consensus distance after each round. Use the best step size as --consensus-stepsize with --sync parallel_choco.
"""
TUNER = RegistryEntry(
    entry_point="pipeline.analysis.tune_consensus:tune_consensus", help="loaded lazily: imports torch"
)


def main(argv: Sequence[str]) -> int:
    """Print the best step size and a table, and write the plot."""
    parser = subcommand_parser("tune-consensus", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("--topology", default="ring", metavar="NAME", help="gossip topology, as in training (default: ring)")
    add("-n", "--replicas", type=int, default=8, metavar="N", help="number of replicas (default: 8)")
    add("--compressor", "--comm-op", default="sign", metavar="NAME", help="compressor, as in training (default: sign)")
    add("--rounds", type=int, default=100, metavar="N", help="gossip rounds per step size (default: 100)")
    add("--stepsizes", default="", metavar="X,X,...", help="step sizes to try (default: ten from 1 to 0.01)")
    add(
        "--out",
        type=Path,
        default=Path("out/consensus.png"),
        metavar="FILE",
        help="output file for the plot (default: %(default)s)",
    )
    options = parser.parse_args(argv)
    check_limit("-n", options.replicas, MAX_PROCESSES_PER_HOST)
    check_limit("--rounds", options.rounds, MAX_ROUNDS)
    print(
        load(TUNER)(
            topology=options.topology, compressor=options.compressor, replicas=options.replicas,
            rounds=options.rounds, stepsizes=_numbers(options.stepsizes), picture=options.out,
        )
    )  # fmt: skip
    return 0


def _numbers(text: str) -> tuple[float, ...]:
    try:
        return tuple(float(word) for word in text.split(",") if text)
    except ValueError:
        raise UserError(f"--stepsizes {text}: expected numbers, as in 0.5,0.2,0.1") from None
