"""Run `trl sft`, `trl dpo` and `trl reward` in this process; TRL's command would start new processes for them."""

import os
import sys
from importlib import import_module
from pathlib import Path

import yaml

from heturun.launch.script_options import flag_values
from heturun.worker.program import Program
from pipeline.core.io.text_files import read_text
from pipeline.errors import UserError

SUBCOMMANDS = ("sft", "dpo", "reward")


def is_trl_command(program: Program) -> bool:
    if program.is_module:
        return program.name in ("trl.cli", "trl.cli.main")
    return Path(program.name).name == "trl"


def trl_script(command: Program) -> Program:
    """Return the script that a `trl` command would launch.

    Raises:
        UserError: the subcommand is not in `SUBCOMMANDS`, or has an argument that the script does not take.
    """
    subcommand = next(iter(command.arguments), "without a subcommand")
    if subcommand not in SUBCOMMANDS:
        raise UserError(
            f"--trainer: trl {subcommand} is not supported; the supported TRL commands are {', '.join(SUBCOMMANDS)}"
        )
    script = Program(f"trl.scripts.{subcommand}", command.arguments[1:], is_module=True)
    config = flag_values(script.arguments).get("--config")
    if config is not None:
        _set_variables(config)

    # The script ignores unknown keys of its config file, because the command passes them on to its launcher.
    parser = import_module(script.name).make_parser()
    sys.modules.pop(script.name, None)  # runpy warns of a script that is already imported
    *_, unknown = parser.parse_args_and_config(list(script.arguments), return_remaining_strings=True)
    if unknown:
        raise UserError(
            f"trl {subcommand}: its script has no argument {unknown[0]}; "
            "correct it, or remove it if it is meant for torchrun or accelerate launch, which heturun replaces"
        )
    return script


def _set_variables(path: str) -> None:
    """Apply a config file's `env` before the libraries are imported, as a new process would find it."""
    try:
        config = yaml.safe_load(read_text(path, option="--config"))
    except yaml.YAMLError as error:
        raise UserError(f"--config {path} is not valid YAML: {error}") from None
    if not isinstance(config, dict) or not isinstance(config.get("env", {}), dict):
        raise UserError(f"--config {path}: expected `name: value` pairs, both at the top level and under `env`")
    for name, value in config.get("env", {}).items():
        os.environ[name] = str(value)
