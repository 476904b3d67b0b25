"""Counts a starting process's import of torch, and hands it over to the fork server. Python imports this file."""

import gc
import os
import sys

import cost_events

cost_events.report_import_of_torch()
if cost_events.EVENTS_FILE in os.environ:  # in a test, not in a benchmark
    gc.set_threshold(20_000)  # at the default of 700, large imports spend much of their time collecting

_program = sys.argv[0]
_module = sys.orig_argv[-len(sys.argv)] if _program == "-m" else None
# These also run as scripts.
_is_entry = _module in ("heturun.trainer", "heturun.preload", "pipeline.replicas.parameter_server.main")

if "HETURUN_FORK_SERVER" in os.environ and (_program.endswith(".py") or _is_entry):
    import runpy

    if _is_entry:
        sys.argv[0] = os.path.normpath(os.path.join(__file__, "../../../../../..", _module.replace(".", "/") + ".py"))

    # By path: this process may not be able to import the tests, and must not find them imported if it goes on.
    _proxy = runpy.run_path(os.path.join(os.path.dirname(os.path.dirname(__file__)), "proxy.py"))
    _proxy["hand_over"](os.environ["HETURUN_FORK_SERVER"])
    sys.argv[0] = _program  # the server has declined
