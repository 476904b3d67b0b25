"""Parse hostfiles as Open MPI, MPICH, PBS, SGE and Slurm write them.

w0                              w0:2222         [fd00::8]:2222
w0 slots=4 max_slots=8          w0 4 all.q@w0 UNDEFINED
"""

import re
from typing import NamedTuple

from pipeline.core.io.text_files import content_lines
from pipeline.core.limits import MAX_HOSTFILE_SLOTS, quoted
from pipeline.errors import UserError

_HOST = re.compile(r"(?:\[([\w.:%-]+)\]|([\w.%@+-]+))(?::([0-9]+))?|([\w.%@-]*:[\w.%-]*:[\w.:%-]*)", re.ASCII)
_SGE = re.compile(r"([0-9]+)\s+\S+@.*")
_KEYS = {"slots": "slots", "cpu": "slots", "count": "slots", "max_slots": "max_slots", "slots_max": "max_slots"}
_LONGEST_LINE = 1000


class HostEntry(NamedTuple):
    """One line of a hostfile; a field is None if the line omits it.

    Attributes:
        suffix: the number in HOST:NUMBER, which MXNet reads as a port and MPICH as the slot count.
    """

    host: str
    suffix: int | None
    slots: int | None


def parse_hostfile(text: str) -> list[HostEntry]:
    """Return an entry for each line that is not empty or a comment.

    >>> parse_hostfile("w0 slots=4 max_slots=8\\nw1:22  # old")
    [HostEntry(host='w0', suffix=None, slots=4), HostEntry(host='w1', suffix=22, slots=None)]

    Raises:
        UserError: a line is malformed, or the file has no slots or too many.
    """
    entries = []
    total = 0
    try:
        for number, line in content_lines(text):
            entry = parse_entry(line)
            if entry is None:
                raise ValueError(
                    f"line {number}: {quoted(line)} is not a host entry; "
                    "write one host per line, as in w0 or w0 slots=4"
                )
            total += entry.slots or 1
            if max(total, entry.suffix or 0) > MAX_HOSTFILE_SLOTS:
                raise ValueError(
                    f"line {number}: {quoted(line)} exceeds the limit of {MAX_HOSTFILE_SLOTS:,} slots; use fewer slots"
                )
            entries.append(entry)
    except ValueError as error:
        raise UserError(f"--hostfile: {error}") from None
    if all(entry.slots == 0 for entry in entries):
        raise UserError("--hostfile: no host has any slots; write one host per line, as in localhost slots=4")
    return entries


def parse_entry(line: str) -> HostEntry | None:
    """Return the entry of a line that has no comment and is not blank; None if it is malformed."""
    if len(line) > _LONGEST_LINE:
        return None
    name, *rest = line.strip().split(maxsplit=1)
    host = _HOST.fullmatch(name)
    options = "".join(rest)
    if host is None:
        return None
    sge = _SGE.fullmatch(options)
    counts: dict[str, int] = {}
    for setting in [f"slots={sge[1]}"] if sge else re.sub(r"\s*=\s*", "=", options).split():
        key, _, value = setting.lower().replace("-", "_").partition("=")
        if key not in _KEYS or _KEYS[key] in counts or not value.isdecimal():
            return None
        counts[_KEYS[key]] = int(value)
    slots = counts.get("slots", counts.get("max_slots"))  # as Open MPI does
    return HostEntry(host[1] or host[2] or host[4], int(host[3]) if host[3] else None, slots)
