"""Import it to give this process's host only $PC_BYTES of memory, if that is set."""

import os

_sysconf = os.sysconf


def _small_sysconf(name):
    if name == "SC_PHYS_PAGES" and "PC_BYTES" in os.environ:
        return int(os.environ["PC_BYTES"]) // _sysconf("SC_PAGE_SIZE")
    return _sysconf(name)


os.sysconf = _small_sysconf
