"""heturun tune-consensus: tries step sizes of compressed gossip (CHOCO-SGD) without training, and names the best."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from pipeline.core.limits import MAX_PROCESSES_PER_HOST, MAX_ROUNDS, check_limit
from pipeline.core.registry import RegistryEntry, load
from pipeline.errors import UserError

USAGE = "heturun tune-consensus [--topology NAME] [-n N] [--compressor NAME] [options]"
EPILOG = """Replicas begin with random numbers, and gossip in this process as they would in a job. The picture shows how
far they are apart after every round. The best step size is one for --consensus-stepsize of --sync parallel_choco.
"""
TUNER = RegistryEntry(
    home="pipeline.analysis.tune_consensus:tune_consensus", help="needs torch, which heturun does not"
)


def main(words: Sequence[str]) -> int:
    """Prints the best step size and a table, and draws a picture."""
    parser = subcommand_parser("tune-consensus", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = parser.add_argument
    add("--topology", default="ring", metavar="NAME", help="as the trainer's (default: ring)")
    add("-n", "--replicas", type=int, default=8, metavar="N", help="pipelines that gossip (default: 8)")
    add("--compressor", "--comm-op", default="sign", metavar="NAME", help="as the trainer's (default: sign)")
    add("--rounds", type=int, default=100, metavar="N", help="of gossip, with each step size (default: 100)")
    add("--stepsizes", default="", metavar="X,X,...", help="to be tried (default: ten from 1 to 0.01)")
    add("--out", type=Path, default=Path("out/consensus.png"), metavar="FILE", help="default: out/consensus.png")
    options = parser.parse_args(words)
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
        return tuple(float(each) for each in text.split(",") if text)
    except ValueError:
        raise UserError(f"--stepsizes {text}: expected numbers, as 0.5,0.2,0.1") from None
