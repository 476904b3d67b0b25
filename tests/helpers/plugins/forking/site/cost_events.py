"""A file to which the processes of tests append what they cost. Imports nothing that Python has not at start-up."""

import os
import sys

EVENTS_FILE = "HETURUN_TEST_EVENTS"
CURRENT_TEST = "HETURUN_TEST_ID"

TORCH_IMPORTED = "torch"
CPU_SECONDS = "cpu"  # of a fork server's imports, or of a script that it has run
DECLINED = "declined"  # a fork server has not taken a script; the value is the reason


def append(kind, value="", *, test=None):
    path = os.environ.get(EVENTS_FILE)
    if test is None:
        test = os.environ.get(CURRENT_TEST, "")
    if path and os.access(path, os.W_OK):  # a host of a test may have another user, or its own /tmp
        with open(path, "a") as events:
            events.write(f"{kind}\t{test}\t{value}\n")


def read(path):
    """Return the kind, the test and the value of every event."""
    with open(path) as events:
        return [line.split("\t", 2) for line in events.read().splitlines()]


class _TorchWatcher:
    """An import finder that finds nothing, and reports when torch has begun to run."""

    def find_spec(self, name, path=None, target=None):
        if name == "torch._utils":  # a library that only asks whether torch is installed does not get this far
            append(TORCH_IMPORTED)


def report_import_of_torch():
    sys.meta_path.insert(0, _TorchWatcher())
