"""Run a program with the int8 hook on its DDP models. `heturun --ddp --compressor int8` starts this; so can torchrun.

python3 -m heturun.ddp_int8 (SCRIPT | -m MODULE | CONSOLE_SCRIPT) [ARGUMENTS]
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Any

from heturun.worker.program import check_interpreter, find_program
from pipeline.cluster.exit_handler import USER_STATUS
from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger, ignore_root_logger
from pipeline.core.nccl_kernels import order_communicators
from pipeline.core.python_command import DDP_ENTRY
from pipeline.core.registry import RegistryEntry, load
from pipeline.errors import UserError

logger = get_logger("pipeline.api.ddp_automatic")

AUTOMATIC_HOOKS = RegistryEntry(entry_point="pipeline.api.ddp_automatic:AutomaticHooks", help="runs in the workers")
WHEN_WRAPPING = RegistryEntry(entry_point="pipeline.api.ddp_wrappers:when_wrapping", help="runs in the workers")


def main(words: Sequence[str]) -> None:
    program = find_program(words, DDP_ENTRY)
    if program.interpreter:
        check_interpreter(program.interpreter[0], DDP_ENTRY)
    program.switch_interpreter(DDP_ENTRY)
    program.set_import_path()
    ignore_root_logger()
    order_communicators(os.environ)  # the hook's communicators run beside the program's
    hooks: Any = None

    def watch(wrapper: Any, model: Any) -> None:
        nonlocal hooks
        hooks = hooks or load(AUTOMATIC_HOOKS)()  # not with torch, whose importer may be the hook's own module
        hooks.watch(wrapper, model)

    when_imported("torch", lambda _: load(WHEN_WRAPPING)(watch))  # the program may first set torch's variables

    def warn_if_unused() -> None:
        has_met_a_model = hooks is not None and hooks.has_met_a_model
        asks_for_help = {"-h", "--help"} & set(program.arguments)
        if not has_met_a_model and not asks_for_help and os.environ.get("RANK", "0") == "0":
            logger.warning(
                f"warning: --compressor int8 has had no effect, since {program.name} has trained no "
                "DistributedDataParallel model in its own process; FSDP and DeepSpeed are not covered"
            )

    try:
        program.run()
    except SystemExit as stop:
        if stop.code in (None, 0):
            warn_if_unused()
        raise
    warn_if_unused()


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        print(f"heturun: {error}", file=sys.stderr)
        sys.exit(USER_STATUS)
