"""heturun profile -c FILE.yml -- COMMAND...: measures a model's blocks on every device, and the links between hosts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from heturun.commands import run
from heturun.commands.parser import subcommand_parser
from pipeline.errors import UserError

USAGE = "heturun profile [-c FILE.yml | -w N] [--out FILE] [options] -- COMMAND..."
EPILOG = """Without -c and -w it measures this machine. All options of heturun run may stand before --, too.

COMMAND is the training to come, with its options:

  heturun profile -c config/w0_w1.yml --out w0_w1.json -- \\
      python3 train_resnet.py --model resnet50 --dataset imagenet --data DIR

It trains nothing. Per block of the model FILE has the seconds of forward and backward and the bytes of parameters,
outputs and activations, on every kind of device of every host; per pair of hosts, what messages of many sizes take.
--profile FILE of the training scripts cuts the model by it.
"""


def main(words: Sequence[str]) -> int:
    """Starts the command with --measure; its exit status."""
    parser = subcommand_parser("profile", usage=USAGE, about=__doc__, epilog=EPILOG)
    out = Path("out/profile.json")
    parser.add_argument("--out", type=Path, default=out, metavar="FILE", help=f"where it goes (default: {out})")
    end = words.index("--") if "--" in words else len(words)
    options, launcher = parser.parse_known_args(words[:end])
    command = words[end + 1 :]
    if not command:
        raise UserError("nothing to measure; put the command behind --, as in -- python3 train_resnet.py")
    return run.main([*launcher, *_here(launcher, command), "--", *command, "--measure", str(options.out)])


def _here(launcher: Sequence[str], command: Sequence[str]) -> list[str]:
    """-w for as many workers as the command's layout has, or one, where nobody has said on which machines."""
    given, _ = run.parser().parse_known_args([*launcher, "--"])
    if given.config is not None or given.workers is not None:
        return []
    from heturun.launch.process_plan import layout_of, value_of

    layout = layout_of(command, directory=Path()) if value_of(command, "--placement") else None
    return ["-w", str(len(layout.workers()) if layout else 1)]
