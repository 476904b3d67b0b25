"""A file in memory that a user's processes on one host find by a name, without sending a message.

The file needs no space in /dev/shm, and is freed when the last process closes it. Each process listens on an abstract
socket, NAME-0, NAME-1 ..., and never accepts: a connection only tells the caller whose /proc/PID/fd has the file. So a
restarted process finds the file as long as any other process is alive, even a frozen one.
"""

import os
import socket
import struct
import time
import weakref
from contextlib import suppress
from pathlib import Path

from pipeline.core.system_calls import memfd_create

ADDRESSES = 32  # number of socket addresses; further processes use the file without offering it
LISTEN_S = 0.05  # time for a process that has just bound an address to start listening on it
_CREDENTIALS = struct.Struct("iII")  # process, user, group


class HostMemory:
    """The in-memory file `name` of `size` bytes, which begin as zeros and take memory only once they are written.

    Without a name, or if the other processes cannot be reached, the file is shared only with this process's forks.
    """

    def __init__(self, name: str | None, size: int) -> None:
        self._name = f"heturun-{os.getuid()}-{name or 'private'}"
        self.descriptor = memfd_create(self._name)
        weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, size)
        if name is not None:
            self._share()

    def _share(self) -> None:
        listener = socket.socket(socket.AF_UNIX)
        weakref.finalize(self, listener.close)
        addresses = [f"\0{self._name}-{number}" for number in range(ADDRESSES)]
        is_adopted = False
        for address in addresses:
            # If several processes start at once, one binds the address, and the others then find its file.
            is_adopted = is_adopted or any(map(self._adopt, addresses))
            try:
                listener.bind(address)
            except OSError:
                if not is_adopted:
                    time.sleep(LISTEN_S)
            else:
                listener.listen(socket.SOMAXCONN)
                return

    def _adopt(self, address: str) -> bool:
        """Replace this file by the file of the process at `address`; return whether that succeeded."""
        with suppress(OSError), socket.socket(socket.AF_UNIX) as caller:
            caller.setblocking(False)
            caller.connect(address)
            credentials = caller.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            process, user, _ = _CREDENTIALS.unpack(credentials)
            if user == os.getuid():
                return any(map(self._reopen, Path(f"/proc/{process}/fd").iterdir()))
        return False

    def _reopen(self, link: Path) -> bool:
        with suppress(OSError):  # the other process may have closed the descriptor
            is_named = os.readlink(link).startswith(f"/memfd:{self._name} ")
            if is_named and not os.path.samestat(link.stat(), os.fstat(self.descriptor)):  # ranks may be threads
                with link.open("r+b", buffering=0) as file:
                    os.dup2(file.fileno(), self.descriptor, inheritable=False)
                return True
        return False
