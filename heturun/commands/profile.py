"""Measure the compute and memory cost of a model's blocks on every device, and the links between hosts."""

import os
from collections.abc import Sequence
from pathlib import Path

from heturun.commands import run
from heturun.commands.parser import add_trainer_option, subcommand_parser, worker_command
from pipeline.errors import UserError

USAGE = "heturun profile [-c FILE.yml | -w N] [--out FILE] [options] -- COMMAND..."
EPILOG = """Without -c or -w, this machine is profiled. Options of `heturun run` may also be passed before --.
COMMAND is the training command, with its options; nothing is trained:

  heturun profile -c config/w0_w1.yml --out w0_w1.json -- \\
      python3 train_resnet.py --preset resnet50-imagenet --data DIR

For each block of the model and each device type of each host, FILE records the forward and backward time and the sizes
of parameters, outputs and activations. For each pair of hosts it records transfer times for a range of message sizes.
Pass it to a training script with --profile FILE to partition the model, or to `heturun plan` or `heturun simulate`.
"""


def main(argv: Sequence[str]) -> int:
    """Launch the command with --measure and return its exit status."""
    parser = subcommand_parser("profile", usage=USAGE, about=__doc__, epilog=EPILOG)
    out = Path("out/profile.json")
    parser.add_argument("--out", type=Path, default=out, metavar="FILE", help=f"output file (default: {out})")
    add_trainer_option(parser)
    end = argv.index("--") if "--" in argv else len(argv)
    options, launcher = parser.parse_known_args(argv[:end])
    command = worker_command(options, argv[end + 1 :])
    if not command:
        raise UserError("nothing to measure; put the command after --, as in -- python3 train_resnet.py")
    from heturun.launch.script_options import with_added_flags

    workers = _default_workers(launcher, command)
    return run.main(with_added_flags([*launcher, *workers], command, ["--measure", str(options.out)]))


def _default_workers(launcher: Sequence[str], command: Sequence[str]) -> list[str]:
    """Return the default -w option if neither -c nor -w is given: the layout's worker count, or one."""
    launcher_options, _ = run.parser().parse_known_args([*launcher, "--"])
    if launcher_options.config is not None or launcher_options.workers is not None:
        return []
    from heturun.launch.process_plan import layout_of
    from heturun.launch.script_options import ScriptOptions

    options = ScriptOptions.parse(command, os.environ)
    layout = layout_of(command, options, directory=Path()) if options.placement else None
    return ["-w", str(len(layout.workers()) if layout else 1)]
