"""Hands a starting Python process over to the fork server. Python imports this file if it is on PYTHONPATH."""

import os
import sys

if "HETURUN_FORK_SERVER" in os.environ and sys.argv[0].endswith(".py"):
    import runpy

    # By path: this process may not be able to import the tests, and must not find them imported if it goes on.
    _proxy = runpy.run_path(os.path.join(os.path.dirname(os.path.dirname(__file__)), "proxy.py"))
    _proxy["hand_over"](os.environ["HETURUN_FORK_SERVER"])
