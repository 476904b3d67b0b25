"""Run several training configurations one after another, or take finished jobs, and compare speed and quality."""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from heturun.commands import run
from heturun.commands.parser import subcommand_parser
from heturun.launch.script_options import flag_values
from heturun.replan.host.stored_job import record_beside
from pipeline.core.extra_arguments import USER_ARGS, arguments_in
from pipeline.core.limits import MAX_ROUNDS, check_limit
from pipeline.core.options.argparser import Parser
from pipeline.core.options.paths import expand_path
from pipeline.core.registry import did_you_mean
from pipeline.core.target import Target
from pipeline.core.training_script import find_training_script
from pipeline.core.trials import CHECKPOINT
from pipeline.errors import UserError

if TYPE_CHECKING:
    from heturun.compare.results import Comparison, Trial
    from heturun.compare.variants import Variant
    from pipeline.placement import Placement

STEPS = 100
WARMUP = 20
SHIPPED_SCRIPTS = ("train_resnet.py", "train_bert.py")
USAGE = """heturun compare (-c FILE.yml | -w N) --run NAME[:OPTION[=VALUE],...] ... [options] -- COMMAND...
       heturun compare DIR... [--target METRIC=VALUE] [--warmup N] [--out DIR]"""
FOR_DIRECTORIES = ("--target", "--warmup", "--out")
EPILOG = """Options of `heturun run` may also be given before --. COMMAND may be that of a real run: each trial
replaces its synchroniser and length, and uses only its own directory. Each DIR is the --out of a finished or
running job, or its --metrics file; nothing is trained then. Jobs that differ only in --seed are rounds of one run.

examples:
  heturun compare -w 4 --run allreduce --run preduce --run hetpipe:staleness=1 \\
      --run 'large steps: --sync local_sgd --local-steps 16' --hetero 0 --hetero slow:pipeline=3,factor=5 \\
      -- python3 train_resnet.py --placement 1x4 --pipeline dp --emulate 5,10 --batch-size 8

  heturun compare -w 8 --max-restarts 99 --run all --hetero all:scale=600 --steps 1500 \\
      -- python3 train_resnet.py --placement 2x4 --emulate 5,10 --batch-size 8

  heturun compare -w 3 --run allreduce --run preduce --target acc=95% --stop-at-target --rounds 3 \\
      -- python3 train_resnet.py --placement 1x3 --dataset digits --model resnet8 --image-size 8 --epochs 8 \\
      --lr-schedule cosine

  heturun compare --simulate -c config/32_gpus.yml --run allreduce --run preduce \\
      --scenario '8: --placement 4x2' --scenario '16: --placement 4x4' --scenario '32: --placement 4x8' \\
      -- python3 train_resnet.py --model resnet50 --batch-size 64 --profile config/profiles/resnet50.json

  heturun compare out/allreduce out/preduce --target acc=75%

The second example runs every synchroniser without stragglers and under every preset in config/hetero, with five hours
of each preset compressed into 30 seconds. It takes about two hours, or ten minutes with only two synchronisers.

The output directory gets index.html (the report), table.md, a matrix of runs by scenarios as CSV and LaTeX,
the charts, each panel as a PDF for a paper's column, the curves' data as CSV, and results.json.
Repeating the command resumes an interrupted comparison, retries failed runs and adds new runs or rounds.
You may then also change options that affect no measurement, such as --max-restarts and --grace.
With --target, an interrupted trial saves a checkpoint, and continues from it.
`heturun report DIR` rebuilds the report.
"""


def parser() -> Parser:
    """Return the parser for compare's own options."""
    result_parser = subcommand_parser("compare", usage=USAGE, about=__doc__, epilog=EPILOG)
    add = result_parser.add_argument
    add(
        "--run",
        action="append",
        default=[],
        metavar="RUN",
        help="a configuration: SYNCHRONISER[:OPTION=VALUE,...], 'LABEL: --any --flags', or all; repeatable. "
        "The first one is the baseline",
    )
    add(
        "--scenario",
        action="append",
        default=[],
        dest="scenarios",
        type=_scenario,
        metavar="'LABEL: FLAGS'",
        help="conditions under which to try every run, as any flags of the script; repeatable. "
        "If all labels are numbers, the speed is drawn as a line over them",
    )
    add(
        "--hetero",
        action="append",
        default=[],
        dest="scenarios",
        metavar="PROFILE",
        help="short for a scenario with only the scripts' --hetero; 0 for no stragglers, all for every preset",
    )
    add(
        "--target",
        metavar="METRIC=VALUE",
        help="report the time, samples and bytes until validation reaches this value, such as acc=88.3%% or loss=2.5",
    )
    add(
        "--stop-at-target",
        action="store_true",
        help="stop each trial as soon as it reaches --target, without shortening its learning-rate schedule",
    )
    add(
        "--simulate",
        action="store_true",
        help="predict the speeds from the command's --profile, as heturun simulate does; starts no job",
    )
    add("--steps", type=int, metavar="N", help=f"measured steps per run (default: {STEPS}; with --target, all)")
    add(
        "--warmup",
        type=int,
        default=WARMUP,
        metavar="N",
        help=f"unmeasured warm-up steps of a real job (default: {WARMUP}); a simulation needs none",
    )
    add(
        "--rounds",
        type=int,
        default=1,
        metavar="R",
        help="repeat all runs with R seeds, counting up from the command's --seed, and take medians (default: 1)",
    )
    add("--out", type=_path, default=Path("out/compare"), metavar="DIR", help="output directory (default: out/compare)")
    add("--dry-run", action="store_true", help="print the commands; start nothing")
    return result_parser


def _scenario(text: str) -> str:
    from heturun.compare.scenarios import parse_scenario

    try:
        return parse_scenario(text)
    except UserError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _path(text: str) -> Path:
    """Expand a path as the trials' workers do, which must write into the same directory."""
    return Path(expand_path(text, os.environ))


def main(argv: Sequence[str]) -> int:
    """Run the trials that have no results yet and write the report; return 0, or 1 if a trial has no result."""
    if _names_directories(argv):
        return _compare_jobs(argv)
    options, launcher, command = _parse(argv)

    from heturun.compare.launcher_options import without_env_values
    from heturun.compare.results import Comparison, plan_trials, resume_comparison
    from heturun.compare.storage import lock_directory, read_comparison, save_comparison
    from heturun.compare.variants import check_variants, parse_variants
    from heturun.launch.script_options import ScriptOptions

    variants = parse_variants(options.run, command)
    target = None if options.target is None else Target.parse(options.target)
    check_variants(variants, options.scenarios, has_target=target is not None)
    default_steps = STEPS if target is None and not options.simulate else 0
    steps = options.steps or default_steps
    script_options = ScriptOptions.parse(command, os.environ)
    if script_options.resume_from:
        print(
            "heturun: a comparison's trials cannot resume an earlier run; "
            f"to start from that run's weights, pass --init {script_options.resume_from}",
            file=sys.stderr,
        )
    preset = {} if script_options.preset is None else script_options.preset.flags
    requested = Comparison(
        command=command,
        launcher=launcher,
        warmup=0 if options.simulate else options.warmup,
        steps=steps,
        target=target,
        stops_at_target=options.stop_at_target,
        preset=preset,
    )
    if target is not None and _has_built_in_metrics(requested, variants):
        target.check_range()
    scenarios = _checked_scenarios(requested, variants, options.scenarios, simulates=options.simulate)
    trials = plan_trials(variants, scenarios, options.rounds)
    out = options.out
    with nullcontext() if options.dry_run else lock_directory(out):
        stored = read_comparison(out)
        if stored is None or stored.is_simulated:  # a simulation is repeated, since its profile may have changed
            comparison = requested
        elif options.simulate:
            raise UserError(f"--out {out} contains a comparison of real jobs; use another --out for --simulate")
        else:
            comparison = resume_comparison(stored, requested, variants, scenarios, where=str(out))
        _check_key_is_free(comparison)
        if options.dry_run:
            shown = replace(comparison, launcher=without_env_values(launcher))
            for trial in trials:
                print("heturun", shlex.join(shown.argv(trial, f"{out}/trials/N")))
            return 0
        comparison = comparison.typed_as(argv, trials).asking_for(trials)
        if options.simulate:
            from heturun.compare.simulated import simulate_trials

            comparison = simulate_trials(comparison, trials)
            save_comparison(out, comparison)
        else:
            comparison = _run_trials(comparison, trials, out)
    _report(comparison, out)
    tried = [result for result in comparison.results if result.why or result.has_ended]
    return 0 if all(result.is_final(target) for result in tried) else 1


def _checked_scenarios(
    comparison: Comparison, variants: Sequence[Variant], texts: Sequence[str], *, simulates: bool
) -> list[str]:
    """Return the scenarios that the command asks for.

    Raises:
        UserError: the cluster cannot hold a trial's layout, or a --hetero names a place that the layout lacks.
    """
    from heturun.compare.results import Trial
    from heturun.compare.scenarios import expand_scenarios, scenario_options
    from heturun.compare.simulated import simulated_layout
    from heturun.launch.stragglers import check_stragglers

    layouts: dict[str | None, Placement | None] = {}  # by the --placement of a run or a scenario

    def layout_of(variant: Variant, scenario: str) -> Placement | None:
        name = flag_values([*variant.options, *scenario_options(scenario)]).get("--placement")
        if name not in layouts:
            trial = Trial(variant, "" if name is None else scenario, 1)
            if simulates:
                layouts[name] = simulated_layout(trial, comparison)
            else:
                launcher_options, plan = run.planned(comparison.argv(trial, "")[1:])
                layouts[name] = None if launcher_options.guesses_layout else plan.placement
        return layouts[name]

    first = layout_of(variants[0], next(iter(texts), ""))
    scenarios = expand_scenarios(texts, lacking=_lacking(first, as_threads=comparison.as_threads))
    for scenario in scenarios or [""]:
        for variant in variants:
            layout = layout_of(variant, scenario)
            if variant is variants[0]:  # another run's trial may fail alone
                check_stragglers([*comparison.command, *scenario_options(scenario)], layout)
    return scenarios


def _report(comparison: Comparison, out: Path) -> None:
    """Print the notes and the matrix, write the report, and print its path."""
    from heturun.compare.matrix import Matrix
    from heturun.compare.notes import Notes
    from heturun.compare.storage import aggregates_of, write_report

    aggregates = aggregates_of(comparison)
    notes = Notes.of(comparison, aggregates)
    failures = dict.fromkeys(f"{row.label}: {row.why}" for row in aggregates if row.why)
    lines = filter(None, [notes.partial, *failures, *notes.paragraphs()])
    print(*lines, "", Matrix(aggregates).for_terminal(), "", sep="\n")
    print(write_report(out, {"": comparison}))


def _names_directories(argv: Sequence[str]) -> bool:
    """Return whether the arguments are the directories of jobs, rather than runs and a command."""
    _, words = _split(argv)
    if not words or "--" in argv or "--run" in flag_values(argv):
        return False
    return Path(words[0]).is_dir() or shutil.which(words[0]) is None


def _compare_jobs(argv: Sequence[str]) -> int:
    """Report on the directories of finished or running jobs."""
    from heturun.compare.storage import RESULTS, load_standalone_runs

    for word in argv:
        name, _, _ = word.partition("=")
        if name.startswith("-") and not name[1:].isdecimal() and name not in (*FOR_DIRECTORIES, "-h", "--help"):
            raise UserError(
                f"{name} cannot be used when comparing existing jobs (only {', '.join(FOR_DIRECTORIES)} can); "
                "remove it, or start new runs with --run and a command after --"
            )
    with_places = parser()
    with_places.add_argument("places", nargs="+", type=Path, help=argparse.SUPPRESS)
    options = with_places.parse_intermixed_args(argv)
    if options.warmup < 0:
        raise UserError(f"--warmup {options.warmup}: expected 0 or more")
    for place in options.places:
        if not place.exists():
            raise UserError(f"{place}: no such file or directory; pass the --out directories of jobs")
        if (place / RESULTS).is_file():
            raise UserError(f"{place} contains a comparison, not a job; heturun report {place} rebuilds its report")
    if (options.out / RESULTS).is_file():
        raise UserError(
            f"--out {options.out} already contains the report of a comparison made with --run; choose another --out"
        )

    comparison = load_standalone_runs(options.places, warmup=options.warmup).typed_as(argv, ())
    if options.target is not None:
        comparison = replace(comparison, target=Target.parse(options.target))
        _check_target_of_jobs(comparison)
    _report(comparison, options.out)
    return 0


def _check_target_of_jobs(comparison: Comparison) -> None:
    """Raise `UserError` if the files of a job cannot tell whether it has reached the target."""
    assert comparison.target is not None
    for result in comparison.results:
        figures = result.figures
        if not figures.settings and not figures.validations:
            raise UserError(f"--target needs the metrics of {result.folder}; pass that job's --metrics file")
    _check_target(comparison)


def _parse(argv: Sequence[str]) -> tuple[argparse.Namespace, tuple[str, ...], tuple[str, ...]]:
    """Split the arguments into compare's options, the launcher's options and the command.

    Raises:
        UserError: an option is missing, unknown or out of range.
    """
    before, command = _split(argv)
    options, launcher = parser().parse_known_args(before)
    known = (*run.parser()._option_string_actions, *parser()._option_string_actions)
    unknown = next((word for word in launcher if word.startswith("--") and word.partition("=")[0] not in known), None)
    if unknown is not None:
        raise UserError(f"unknown option {unknown}{did_you_mean(unknown, known)}; the command's options go after --")
    if not command:
        raise UserError("nothing to run; put the command after --, as in -- python3 train_resnet.py --dataset digits")
    if options.stop_at_target and options.target is None:
        raise UserError("--stop-at-target needs a target; set one, such as --target acc=75%")
    if options.simulate and options.target is not None:
        raise UserError("--target cannot be used with --simulate, which trains no model; remove one of them")
    if Path(command[0]).is_dir():
        raise UserError(
            f"{command[0]} is a directory, but --run needs a command; to compare finished jobs, omit --run and --"
        )
    if not options.run:
        raise UserError("nothing to compare; pass --run allreduce --run preduce, for example")
    for name, minimum in (("steps", 1), ("warmup", 0), ("rounds", 1)):
        value = getattr(options, name)
        if value is not None and value < minimum:
            raise UserError(f"--{name} {value}: expected {minimum} or more")
    check_limit("--rounds", options.rounds, MAX_ROUNDS)
    return options, tuple(launcher), tuple(command)


def _split(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the options of compare and the launcher, and the command, which may have been pasted with its `heturun`.

    >>> _split("--run preduce -- heturun -w 4 --no-standby python3 train.py --out x".split())
    (['--run', 'preduce', '-w', '4', '--no-standby'], ['python3', 'train.py', '--out', 'x'])
    """
    actions = run.parser()._option_string_actions | parser()._option_string_actions
    options: list[str] = []
    rest = list(argv)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        if word == "--":
            break
        options.append(word)
        if word in actions and actions[word].nargs != 0 and rest:
            options.append(rest.pop(0))
    if not rest or Path(rest[0]).name != "heturun":
        return options, rest
    start = 2 if rest[1:2] == ["run"] else 1
    launcher, command = _split(rest[start:])
    return [*options, *launcher], command


def _check_key_is_free(comparison: Comparison) -> None:
    """Raise `UserError` if the key of --replan belongs to a stopped job other than the interrupted trial."""
    resumable = [result for result in comparison.results if not result.is_final(comparison.target)]
    checkpoints = [f"trials/{Path(result.folder).name}/{CHECKPOINT}" for result in resumable]
    for name in ("--invite", "--key-file"):
        key_file = flag_values(comparison.launcher).get(name)
        if not key_file or not record_beside(Path(key_file)).exists():
            continue
        record = ""
        with suppress(OSError):
            record = record_beside(Path(key_file)).read_text(encoding="utf-8", errors="replace")
        if not any(checkpoint in record for checkpoint in checkpoints):
            raise UserError(f"{name} {key_file} would make the comparison resume an unfinished job; use a new file")


def _has_built_in_metrics(comparison: Comparison, variants: Sequence[Variant]) -> bool:
    """Return whether the command is one of the shipped scripts, with its own loss."""
    script = find_training_script(comparison.command, Path())
    words = [*comparison.command, *comparison.preset, *arguments_in(os.environ, USER_ARGS)]
    for variant in variants:
        words += variant.options
    return script is not None and script.path.name in SHIPPED_SCRIPTS and "--loss" not in flag_values(words)


def _lacking(layout: Placement | None, *, as_threads: bool) -> list[str]:
    """Return the requirements of --hetero presets that a job does not meet."""
    lacking = {
        "links": layout is not None and max(layout.depths) == 1,
        "pipelines": layout is not None and layout.num_pipelines == 1,
        "processes": as_threads,
        "host w1": layout is None or "w1" not in layout.hosts,
    }
    return [need for need, lacks in lacking.items() if lacks]


def _check_target(comparison: Comparison) -> None:
    """Raise `UserError` if a run shows that the target cannot be met, so that no further trial runs in vain."""
    from heturun.compare.target import check_target

    if comparison.target is not None:
        for result in comparison.results:
            check_target(comparison.target, result)


def _run_trials(comparison: Comparison, trials: Sequence[Trial], out: Path) -> Comparison:
    """Run the pending trials in order, saving after each so that an interrupted comparison can resume.

    Raises:
        UserError: the command has a usage error that all trials would meet.
    """
    from heturun.compare.progress import ProgressDisplay
    from heturun.compare.results import next_trial
    from heturun.compare.runner import exit_on_signal, place_trial, remove_state, run_trial, standby_for_trials
    from heturun.compare.storage import read_comparison, save_comparison, write_report
    from heturun.compare.usage_errors import common_usage_error

    failed: list[Trial] = []
    _check_target(comparison)
    with ProgressDisplay(len(trials)) as display, exit_on_signal(), standby_for_trials() as standby:
        try:
            if next_trial(trials, comparison, failed) is None:
                save_comparison(out, comparison)  # the target may be a new one
                display.log(
                    f"{out} already has results for all runs; use more --rounds or another --out to measure again"
                )
            while (trial := next_trial(trials, comparison, failed)) is not None:
                display.begin(trials.index(trial), str(trial))
                placed = place_trial(trial, comparison, out, note=display.log)
                if comparison.target is not None:  # so that even a killed comparison finds its checkpoints
                    comparison = comparison.with_result(placed)
                save_comparison(out, comparison)
                result = run_trial(placed, comparison, out, standby, printed=display.printed)
                comparison = comparison.with_result(result)
                save_comparison(out, comparison)
                error = common_usage_error(result, trials, comparison)
                if error is not None:
                    raise error
                if result.is_final(comparison.target):
                    remove_state(result)
                else:
                    failed.append(trial)
                display.log(f"{trials.index(trial) + 1} of {len(trials)}: {result}")
                _check_target(comparison)
        except SystemExit:
            display.log(f"stopped; run the same command again to resume from {out}")
            comparison = read_comparison(out) or comparison
            if comparison.results:
                display.log(f"partial report: {write_report(out, {'': comparison})}")
            raise
    return comparison
