"""A script's barrier that another rank never reaches."""

import json
import os

import pytest

from pipeline.core.extra_arguments import STARTED_FOR
from pipeline.errors import UserError
from pipeline.unchanged import script_barriers
from tests.helpers.log_capture import logged_lines


class Store(dict):
    publish = dict.__setitem__

    def peek(self, keys):
        return [self.get(key, "") for key in keys]


def wait_alone(monkeypatch, sync):
    job = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", STARTED_FOR: json.dumps({"sync": sync})}
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", job)
        patch.setattr(script_barriers, "_store", [Store()])
        patch.setattr(script_barriers, "WAIT_S", 0.0)
        patch.setattr(script_barriers, "ELASTIC_WAIT_S", 0.0)
        script_barriers.wait_for_everyone()


def test_a_static_job_does_not_pass_the_barrier(monkeypatch):
    with pytest.raises(UserError, match="call the barrier on all ranks"):
        wait_alone(monkeypatch, "allreduce")


def test_an_elastic_job_continues_since_it_may_have_lost_the_rank(monkeypatch):
    with logged_lines() as lines:
        wait_alone(monkeypatch, "preduce")
    assert any("at a barrier in the script; continuing" in line for line in lines)
