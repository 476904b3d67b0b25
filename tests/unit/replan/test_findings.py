"""A relaunch reuses the trace and the check of an unchanged program, and of no other."""

import argparse
import json
import math
import os
import socket
import sys
from dataclasses import asdict
from functools import partial
from types import ModuleType

import pytest
import torch
from torch import nn

from heturun.launch.events import Published
from heturun.replan.findings import MAX_CHARACTERS, Findings
from pipeline.cluster.launcher_client import FINDING
from pipeline.errors import UserError
from pipeline.models.replay import cut as replay
from pipeline.models.replay.plan_values import plan_from_values
from pipeline.replan import findings, program_digest
from pipeline.replan.program_digest import NoDigest
from pipeline.train.checks.stages import _check_cuts

OPTIONS = argparse.Namespace(skips=False)
EXAMPLE = (torch.ones(2, 4), torch.tensor([0, 1]))


class Net(nn.Module):
    scale = 1.0

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))
        self.register_buffer("switch", torch.tensor(0))

    def forward(self, x):
        first = x
        for layer in self.layers:
            x = layer(x) * self.scale
        return x + first if OPTIONS.skips else x


class Job:
    """Attempts in this process, with the launcher's real store. `trials` names those that the last one has run."""

    def __init__(self):
        self.store = Findings({})

    def publish(self, key, value):
        self.store.observe(Published(0, key, value))

    def peek(self, keys):
        return [self.offered.get(key, "") for key in keys]

    def attempt(self, model, first_blocks=(0, 2), example=EXAMPLE, **options):
        self.trials = []
        self.offered = {}
        self.store.offer(self.offered.__setitem__)
        options = replay.CutOptions(in_place=True, find_plan=findings.reuse_plan, **options)
        cut = replay.cut(model, example, options=options)
        _check_cuts(cut, list(first_blocks))
        return cut.recipe.plan


@pytest.fixture
def job(monkeypatch):
    job = Job()

    def noted(name, trial, *args, **kwargs):
        job.trials.append(name)
        return trial(*args, **kwargs)

    monkeypatch.setattr(findings, "_launcher", lambda: job)
    monkeypatch.setattr(replay, "make_plan", partial(noted, "trace", replay.make_plan))
    monkeypatch.setattr(replay, "check_cut", partial(noted, "check", replay.check_cut))
    for module in (findings, program_digest):  # other tests leave modules behind that are newer than this process
        monkeypatch.setattr(module, "users_sources", list)
    # uv marks torch's files as changed whenever it links them into another environment.
    monkeypatch.setattr(program_digest, "_process_start", lambda: math.inf)
    return job


def test_an_unchanged_model_gets_the_same_plan_without_a_trial_on_other_weights_and_samples(job):
    traced = job.attempt(Net())
    assert job.trials == ["trace", "check"]
    reused = job.attempt(Net(), example=(torch.zeros(3, 4), torch.tensor([2, 1, 0])))
    assert job.trials == []
    assert asdict(reused) == asdict(traced)


def test_the_same_hook_under_another_number_changes_nothing(job):
    for expected in (["trace", "check"], []):
        model = Net()
        model.handle = model.layers[1].register_forward_hook(lambda *_: None, with_kwargs=True)
        job.attempt(model)
        assert job.trials == expected


def test_a_new_cut_is_checked_on_the_known_trace(job):
    job.attempt(Net())
    job.attempt(Net(), first_blocks=(0, 1))
    assert job.trials == ["check"]


CHANGES = {
    "a global": lambda model, patch: patch.setattr(OPTIONS, "skips", True),
    "a class attribute": lambda model, patch: patch.setattr(Net, "scale", 2.0),
    "an attribute": lambda model, patch: setattr(model, "scale", 2.0),
    "a buffer": lambda model, patch: model.switch.fill_(1),
    "a hook": lambda model, patch: model.layers[1].register_forward_hook(lambda *_: None),
    "a frozen layer": lambda model, patch: model.layers[1].requires_grad_(False),
    "a tie": lambda model, patch: setattr(model.layers[3], "weight", model.layers[0].weight),
    "a library's forward": lambda model, patch: patch.setattr(nn.Linear, "forward", lambda self, x: x @ self.weight),
    "a library's version": lambda model, patch: patch.setattr(program_digest, "_installation", lambda: ["other"]),
    "the device": lambda model, patch: patch.setattr(findings, "device_name", lambda device: "other"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_program_is_traced_and_checked_again(job, monkeypatch, change):
    job.attempt(Net())
    model = Net()
    CHANGES[change](model, monkeypatch)
    job.attempt(model)
    assert job.trials == ["trace", "check"]


def test_nothing_is_reused_for_a_model_that_reads_the_environment(job):
    model = Net()
    model.layers[1].register_forward_hook(lambda _, __, output: output * float(os.environ.get("SCALE", "1")))
    job.attempt(model)
    assert job.store.to_values() == {}


def test_nothing_is_reused_for_a_model_that_cannot_be_described(job):
    model = Net()
    with socket.socket() as model.connection:
        job.attempt(model)
    assert job.store.to_values() == {}


def test_a_refused_cut_is_refused_again(job, monkeypatch):
    def refuse(*_):
        raise UserError("it cannot be cut")

    monkeypatch.setattr(replay, "check_cut", refuse)
    for _ in range(2):
        with pytest.raises(UserError, match="cannot be cut"):
            job.attempt(Net())


@pytest.mark.parametrize("text", ["{", "[1, 2]", '[["dict", 1], null]', '[["dict"], null]'])
def test_a_damaged_trace_is_made_again(job, text):
    job.attempt(Net())
    trace_key, _ = job.store.to_values()
    job.store = Findings({trace_key: text})
    job.attempt(Net())
    assert job.trials == ["trace", "check"]


def test_a_trace_names_no_class_that_does_more_than_hold_values():
    with pytest.raises(ValueError, match="ArgumentParser"):
        plan_from_values(["class", "argparse", "ArgumentParser"])


def test_a_trace_holds_no_path_of_its_host(job):
    plan = job.attempt(Net())
    assert __file__ in str(plan.last_read)
    assert __file__ not in json.dumps(job.store.to_values())


def test_a_source_that_is_newer_than_the_process_prevents_reuse(tmp_path, monkeypatch):
    module = ModuleType("edited")
    module.__file__ = str(tmp_path / "edited.py")
    (tmp_path / "edited.py").write_text("SCALE = 2")
    with pytest.raises(NoDigest, match=r"edited\.py has changed"), monkeypatch.context() as patch:
        patch.setattr(sys, "modules", {"edited": module, "psutil": sys.modules["psutil"]})
        program_digest.users_sources()


def test_the_launcher_drops_the_oldest_findings():
    store = Findings({})
    for key in "abc":
        store.observe(Published(0, FINDING + key, "x" * (MAX_CHARACTERS // 3)))
    assert list(store.to_values()) == ["b", "c"]
