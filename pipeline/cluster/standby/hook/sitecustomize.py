"""Start the recorder, and leave no trace: the script and its children get the PYTHONPATH and the hook of the user."""

import os
import sys
from importlib.machinery import SourceFileLoader


def _start_recorder() -> None:
    directory = os.path.dirname(__file__)
    sys.path.remove(directory)
    # By path, since the script must not find `pipeline` imported.
    loader = SourceFileLoader("heturun_recorder", os.path.join(os.path.dirname(directory), "recorder.py"))
    recorder = type(sys)(loader.name)
    recorder.__file__ = loader.path
    loader.exec_module(recorder)
    recorder.start_recording()

    del sys.modules[__name__]
    __import__(__name__)  # if the user has no sitecustomize, `site` ignores the error


if __name__ == "sitecustomize":
    _start_recorder()
