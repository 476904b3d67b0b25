"""Write the model in a checkpoint as files that its own library loads, without the training script."""

import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from heturun.commands.parser import subcommand_parser
from heturun.replan.saved_work import warning_for_reader

USAGE = "heturun export CHECKPOINT DIR [--merge]"
EPILOG = """A transformers model becomes a directory for from_pretrained, with its tokenizer or processor, and a peft
model becomes its adapter. Any other model, or a checkpoint of an earlier release, becomes DIR/model.safetensors.
With --merge, CHECKPOINT may also be the directory of an adapter, such as a Trainer's output_dir.
"""


def main(argv: Sequence[str]) -> int:
    """Export the model, and print where it was written."""
    parser = subcommand_parser("export", usage=USAGE, about=__doc__, epilog=EPILOG)
    parser.add_argument("checkpoint", type=Path, metavar="CHECKPOINT", help="a checkpoint, or a directory of them")
    parser.add_argument("target", type=Path, metavar="DIR", help="the directory to write, or a .safetensors file")
    parser.add_argument(
        "--init", metavar="WEIGHTS", help="location of the frozen weights that the checkpoint omits, if they have moved"
    )
    parser.add_argument("--merge", action="store_true", help="write the whole model, with its adapter merged into it")
    options = parser.parse_args(argv)
    warning = warning_for_reader(options.checkpoint)
    if warning is not None:
        print(f"heturun: {warning}", file=sys.stderr)
    exporter = import_module("pipeline.export.from_checkpoint")  # loaded lazily: imports torch
    export = exporter.merge_stored if options.merge else exporter.export_checkpoint
    print(export(options.checkpoint, options.target, options.init))
    return 0
