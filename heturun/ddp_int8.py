"""Run a program with the int8 hook on its DDP models. `heturun --ddp --compressor int8` starts this; so can torchrun.

python3 -m heturun.ddp_int8 (SCRIPT | -m MODULE | CONSOLE_SCRIPT) [ARGUMENTS]
"""

import atexit
import os
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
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
PATIENCE_S = 60.0  # how long to wait for a DDP model, once the program seems to train without DDP
POLL_S = 1.0
GROUP_THREADS = ("pt_gloo_", "pt_nccl_")  # how the names of a process group's threads begin


class ModelWatch:
    """Hands the program's DDP models to `AutomaticHooks`, and warns once if there are none."""

    def __init__(self, program_name: str, *, may_warn: bool) -> None:
        self._program_name = program_name
        self._may_warn = may_warn
        self._hooks: Any = None
        self._step_hook: Any = None
        self._has_stepped = False

    def on_torch(self, _: object) -> None:
        """Register with torch, once the program has imported it."""
        load(WHEN_WRAPPING)(self._on_wrapper)
        self._step_hook = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(self._on_step)

    def _on_wrapper(self, wrapper: Any, model: Any) -> None:
        if self._hooks is None:
            self._hooks = load(AUTOMATIC_HOOKS)()  # not in on_torch: the hook's own module may be importing torch
            self._step_hook.remove()
        self._hooks.watch(wrapper, model)

    def _on_step(self, *_: object) -> None:
        self._has_stepped = True

    def wait_for_a_model(self) -> None:
        """Warn if the program steps an optimiser or has ranks of its own for too long without a model. It blocks."""
        waited_s = 0.0
        while self._may_warn and self._hooks is None:
            waited_s = waited_s + POLL_S if self._has_stepped or _has_own_ranks() else 0.0
            if waited_s > PATIENCE_S:
                self.warn_if_unused(" so far")
            time.sleep(POLL_S)

    def warn_if_unused(self, when: str = "") -> None:
        if not self._may_warn or (self._hooks is not None and self._hooks.has_met_a_model):
            return
        self._may_warn = False
        logger.warning(
            f"warning: --compressor int8 has had no effect{when}: it needs a DistributedDataParallel model in "
            f"{self._program_name}'s own process, so it cannot serve FSDP, DeepSpeed or ranks that the program spawns"
        )


def _has_own_ranks() -> bool:
    """Return whether a child process has made a process group, which a tracker's or a loader's does not."""
    # This module must run where only torch is installed, so it cannot ask psutil.
    with suppress(OSError):  # a process or thread has ended meanwhile
        for children in Path("/proc/self/task").glob("*/children"):
            for pid in children.read_text().split():
                threads = Path(f"/proc/{pid}/task").glob("*/comm")
                if any(name.read_text(errors="replace").startswith(GROUP_THREADS) for name in threads):
                    return True
    return False


def main(words: Sequence[str]) -> None:
    program = find_program(words, DDP_ENTRY)
    if program.interpreter:
        check_interpreter(program.interpreter[0], DDP_ENTRY)
    program.switch_interpreter(DDP_ENTRY)
    program.set_import_path()
    ignore_root_logger()
    order_communicators(os.environ)  # the hook's communicators run concurrently with the program's
    asks_for_help = bool({"-h", "--help"} & set(program.arguments))
    watch = ModelWatch(program.name, may_warn=os.environ.get("RANK", "0") == "0" and not asks_for_help)
    when_imported("torch", watch.on_torch)  # the program may first set torch's variables
    threading.Thread(target=watch.wait_for_a_model, name="the wait for a DDP model", daemon=True).start()

    try:
        program.run()
    except SystemExit as stop:
        if stop.code not in (None, 0):
            raise
    atexit.register(watch.warn_if_unused)  # one of the program's threads may still train


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        print(f"heturun: {error}", file=sys.stderr)
        sys.exit(USER_STATUS)
