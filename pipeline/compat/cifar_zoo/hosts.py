"""Translate horovodrun's -np and -H to a host for each process.

horovodrun -np 4 -H localhost:4 CMD     heturun -w 4 CMD
horovodrun -np 3 -H a:2,b:2 CMD         heturun -c FILE CMD, with two workers on a and one on b
"""

import re

from pipeline.core.limits import MAX_WORKERS, check_limit
from pipeline.errors import UserError


def hosts_of(given: str | None, processes: int) -> list[str]:
    """Return the host of every process, filling one host's slots after another.

    Args:
        given: the value of -H, such as a:2,b:2; None means this machine.

    Raises:
        UserError: an entry is malformed, or there are too few slots.
    """
    if processes < 1:
        raise UserError(f"-np {processes}: expected 1 or more processes; try 4")
    check_limit("-np", processes, MAX_WORKERS)
    if given is None:
        return ["localhost"] * processes
    slots: list[str] = []
    for entry in given.split(","):
        match = re.fullmatch(r"\s*([^\s:]+)(?::([1-9]\d*))?\s*", entry)
        if match is None:
            raise UserError(f"-H {given}: {entry!r} is not HOST:SLOTS; write, for example, localhost:4")
        slots += [match[1]] * int(min(float(match[2] or 1), processes - len(slots)))
    if len(slots) < processes:
        raise UserError(f"-np {processes}: -H {given} has {len(slots)} slots; add slots, or use fewer processes")
    return slots
