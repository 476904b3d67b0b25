"""horovodrun's command line as heturun's: which hosts, and how many processes on each.

horovodrun -np 4 -H localhost:4 CMD     heturun -w 4 CMD
horovodrun -np 3 -H a:2,b:2 CMD         heturun -c FILE CMD, with two workers on a and one on b
"""

from __future__ import annotations

import re

from pipeline.core.limits import MAX_WORKERS, check_limit
from pipeline.errors import UserError


def hosts_of(given: str | None, processes: int) -> list[str]:
    """The host of every process: one host's slots are filled after the other's.

    Args:
        given: what -H says, as in a:2,b:2; None: this machine.

    Raises:
        UserError: no host with its slots, or too few of them.
    """
    if processes < 1:
        raise UserError(f"-np {processes}: expected 1 or more processes; give e.g. 4")
    check_limit("-np", processes, MAX_WORKERS)
    if given is None:
        return ["localhost"] * processes
    slots: list[str] = []
    for word in given.split(","):
        match = re.fullmatch(r"\s*([^\s:]+)(?::([1-9]\d*))?\s*", word)
        if match is None:
            raise UserError(f"-H {given}: {word!r} is no host with its slots; write it as in localhost:4")
        slots += [match[1]] * int(min(float(match[2] or 1), processes - len(slots)))
    if len(slots) < processes:
        raise UserError(f"-np {processes}: -H {given} has {len(slots)} slots; add some, or ask for fewer processes")
    return slots
