"""heturun compare -c FILE.yml --run ... -- COMMAND...: trains in several ways, in turn, and says how they differ."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.commands import run
from heturun.commands.parser import subcommand_parser
from pipeline.core.limits import MAX_ROUNDS, check_limit
from pipeline.core.options.argparser import Parser
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.compare.results import Comparison, Trial
    from heturun.compare.variants import Variant

USAGE = "heturun compare (-c FILE.yml | -w N) --run NAME[:OPTION[=VALUE],...] ... [options] -- COMMAND..."
EPILOG = """All other options of heturun run may stand before --, too.

  heturun compare -w 4 --run allreduce --run preduce:overlap-sync --run hetpipe:staleness=1 \\
      --run 'large steps: --sync local_sgd --local-steps 16' --hetero 0 --hetero slow:pipeline=3,factor=5 \\
      -- python3 train_resnet.py --placement 1x4 --pipeline dp --emulate 5,10 --batch-size 8

  heturun compare -w 8 --max-restarts 99 --run all --hetero all:scale=600 --steps 1500 \\
      -- python3 train_resnet.py --placement 2x4 --emulate 5,10 --batch-size 8

compares every synchroniser on even machines and under every profile of config/hetero, of which a run of half a minute
shows five hours. It takes two hours; with --run allreduce --run preduce:overlap-sync, ten minutes.
DIR then holds results.json, table.md, pictures, and index.html with all of it; the same command goes on where it was
interrupted, tries again what failed, and takes runs and rounds that are new. heturun report DIR makes the page again.
"""


def parser() -> Parser:
    """The options that are compare's own."""
    made = subcommand_parser("compare", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = made.add_argument
    add(
        "--run", action="append", default=[], metavar="RUN", help="a synchroniser, with its options, or all; repeatable"
    )
    add("--hetero", action="append", default=[], metavar="PROFILE", help="also on such machines (0: even ones), or all")
    add("--steps", type=int, default=100, metavar="N", help="updates that are measured (default: 100)")
    add("--warmup", type=int, default=20, metavar="N", help="updates before those (default: 20)")
    add("--rounds", type=int, default=1, metavar="R", help="do all of it R times (default: 1)")
    add("--out", type=Path, default=Path("out/compare"), metavar="DIR", help="of all results (default: out/compare)")
    add("--dry-run", action="store_true", help="print what would be started, and start nothing")
    return made


def main(words: Sequence[str]) -> int:
    """Runs what has no figures yet, and writes the page; exit status 0, 1 if a run failed, or 128 + signal."""
    options, launcher, command = _read(words)

    from heturun.compare.results import Comparison, plan_trials, resume_comparison
    from heturun.compare.storage import lock_directory, read_comparison, write_report
    from heturun.compare.table import aggregate_results, markdown
    from heturun.compare.variants import check_variants, expand_heteros, parse_variants

    variants = parse_variants(options.run, command)
    check_variants(variants, options.hetero, command)
    asked = Comparison(command=command, launcher=launcher, warmup=options.warmup, steps=options.steps)
    heteros = expand_heteros(options.hetero, lacking=_lacking(asked, variants[0]))
    trials, out = plan_trials(variants, heteros, options.rounds), options.out
    with nullcontext() if options.dry_run else lock_directory(out):
        begun = read_comparison(out)
        comparison = asked if begun is None else resume_comparison(begun, asked, variants, where=str(out))
        if options.dry_run:
            for trial in trials:
                print("heturun", shlex.join(comparison.words(trial, f"{out}/trials/N")))
            return 0
        comparison = _carry_out_all(comparison, trials, out)
    print(markdown(aggregate_results(comparison.results), for_terminal=True))
    print(write_report(out, {"": comparison}))
    return 1 if any(result.why for result in comparison.results) else 0


def _read(words: Sequence[str]) -> tuple[argparse.Namespace, tuple[str, ...], tuple[str, ...]]:
    """Compare's own options, those of the launcher, and the command.

    Raises:
        UserError: something is missing, unknown or out of range.
    """
    end = words.index("--") if "--" in words else len(words)
    options, launcher = parser().parse_known_args(words[:end])
    command = tuple(words[end + 1 :])
    known = (*run.parser()._option_string_actions, *parser()._option_string_actions)
    wrong = next((word for word in launcher if word.startswith("--") and word.partition("=")[0] not in known), None)
    if wrong is not None:
        raise UserError(
            f"unknown option {wrong}{did_you_mean(wrong, known)}; what belongs to the command stands behind --"
        )
    if not command:
        raise UserError("nothing to run; put the command behind --, as in -- python3 train_resnet.py --dataset digits")
    if not options.run:
        raise UserError("nothing to compare; give --run allreduce --run preduce, for example")
    for name, least in (("steps", 1), ("warmup", 0), ("rounds", 1)):
        if getattr(options, name) < least:
            raise UserError(f"--{name} {getattr(options, name)}: expected {least} or more")
    check_limit("--rounds", options.rounds, MAX_ROUNDS)
    return options, tuple(launcher), command


def _lacking(comparison: Comparison, variant: Variant) -> list[str]:
    """What profiles of --hetero may need, and this job has not.

    Raises:
        UserError: cluster, layout and command do not go together.
    """
    from heturun.compare.results import Trial

    options, plan = run.planned(comparison.words(Trial(variant, "", 0), "")[1:])
    layout = plan.placement
    lacking = {
        "links": layout is not None and layout.num_stages == 1,
        "pipelines": layout is not None and layout.num_pipelines == 1,
        "processes": options.launcher == "threads",
        "host w1": layout is None or "w1" not in layout.hosts,
    }
    return [need for need, lacks in lacking.items() if lacks]


def _carry_out_all(comparison: Comparison, trials: Sequence[Trial], out: Path) -> Comparison:
    """Trial after trial, each kept at once; whoever is interrupted goes on from there another time."""
    from heturun.compare.progress import ProgressDisplay
    from heturun.compare.results import next_trial
    from heturun.compare.runner import exit_on_signal, run_trial
    from heturun.compare.storage import save_comparison, write_report

    failed: list[Trial] = []
    with ProgressDisplay(len(trials)) as screen, exit_on_signal():
        try:
            if next_trial(trials, comparison, failed) is None:
                screen.say(f"{out} has figures of all of it; more --rounds measure again, as does another --out")
            while (trial := next_trial(trials, comparison, failed)) is not None:
                screen.begin(trials.index(trial), str(trial))
                result = run_trial(trial, comparison, out, printed=screen.printed)
                comparison = comparison.with_result(result)
                save_comparison(out, comparison)
                failed += [trial] if result.why else []
                screen.say(str(result))
        except SystemExit:
            screen.say(f"stopped; the same command goes on from what is in {out}")
            if comparison.results:
                screen.say(f"so far: {write_report(out, {'': comparison})}")
            raise
    return comparison
