"""Change the fault deadlines of the launchers, agents and services that a test starts."""

import json

from pipeline.core.deadlines import VARIABLE, Deadlines

# A switched-off host is noticed sooner, yet a busy machine may delay an answer by some seconds.
QUICK_HOST_LOSS = {"member_silent_s": 6, "member_answer_s": 6.0}


def set_deadlines(monkeypatch, **seconds):
    """Set fields of `Deadlines`. Workers that are forked from a fork server keep the defaults."""
    Deadlines(**seconds)  # a misspelt name fails here, and not in a job
    monkeypatch.setenv(VARIABLE, json.dumps(seconds))
