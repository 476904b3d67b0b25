"""Adapt a complete training command to the flags of a trial of `heturun compare`. Imports no torch.

command    --preduce --overlap-sync --max-steps 70000 --checkpoint bert --resume --data DIR
trial      --sync adpsgd --max-steps 120
kept       --checkpoint TRIAL/checkpoint --data DIR
"""

from collections.abc import Collection, Sequence

from pipeline.core.options.flags import option
from pipeline.core.trials import OWN_PATHS
from pipeline.precedence import read_arguments, without_overridden


def command_for_trial(
    command: Sequence[str], flags: Sequence[str], *, directory: str, own_flags: Collection[str]
) -> list[str]:
    """Return a command without what a trial's `flags` replace, and with its state in `directory`.

    Args:
        own_flags: the flags that the script defines itself, which are kept.
    """
    words: list[str] = []
    for argument in read_arguments(without_overridden(command, flags, own_flags), own_flags):
        if argument.field in OWN_PATHS:
            words += [option(argument.field), f"{directory}/{OWN_PATHS[argument.field]}"]
        elif argument.field != "resume":
            words += argument.words
    return words
