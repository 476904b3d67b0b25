"""Which state of a loss stages may not share."""

from collections import deque
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from pipeline.errors import UserError
from pipeline.models.replay.cut import CutOptions, cut
from pipeline.models.replay.loss_state import describe
from tests.helpers.log_capture import logged_lines

BATCH = torch.randn(4, 6, generator=torch.Generator().manual_seed(1)), torch.arange(4) % 3


def stateful_loss(read, write, state, *, affects_inputs=True):
    def loss(model, batch):
        scale = read(state)
        output = model(batch[0] * scale if affects_inputs else batch[0])
        write(state, output.detach())
        return F.cross_entropy(output, batch[1]) * scale

    return loss


def count(state, output):
    state["step"] += 1


def decay(state, output):
    state["noise"] *= 0.99999


def fill_queue(state, output):
    state["queue"][state["pointer"] : state["pointer"] + 4] = output
    state["pointer"] = (state["pointer"] + 4) % 8
    state["step"] += 1


KINDS = {
    "threshold": (lambda state: 1.0 + (state["step"] > 5000), count, {"step": 0}),
    "period": (lambda state: 1.0 + (state["step"] % 4 == 3), count, {"step": 0}),
    "decay": (lambda state: state["noise"], decay, {"noise": 1.0}),
    "tensor": (lambda state: 1 + (state > 100).float(), lambda state, _: state.add_(1), torch.zeros(())),
    "data": (lambda state: 1 + state, lambda state, _: state.data.add_(1e-7), torch.zeros(())),
    "list": (lambda state: 1.0 + (len(state) > 100), lambda state, output: state.append(float(output.sum())), []),
    "window": (lambda state: 1.0 + (len(state) == 9), lambda state, output: state.append(output), deque(maxlen=9)),
    "beside a queue": (
        lambda state: 1.0 + (state["step"] > 5000),
        fill_queue,
        {"queue": torch.zeros(8, 3), "pointer": 0, "step": 0},
    ),
}


def cut_in_two(loss):
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3))
    blocks = cut(model, BATCH, loss=loss, options=CutOptions(in_place=True))
    blocks.check([0, 2])
    return blocks.recipe.plan


@pytest.mark.parametrize("kind", KINDS)
def test_state_that_the_first_stage_uses_and_only_the_last_writes_is_refused(kind):
    with pytest.raises(UserError, match=r"the loss depends on state(\.step|\.noise)?, which an earlier stage reads"):
        cut_in_two(stateful_loss(*KINDS[kind]))


@pytest.mark.parametrize("kind", KINDS)
def test_state_that_is_read_early_but_used_only_after_the_layers_is_allowed(kind):
    plan = cut_in_two(stateful_loss(*KINDS[kind], affects_inputs=False))
    assert plan.loss_writes and all(describe(write[:2]).startswith("state") for write in plan.loss_writes)
    assert bool(plan.loss_logs) == (kind == "list")


def test_the_code_after_the_model_sees_no_step_that_is_made_up(tmp_path):
    def count_and_log(state, output):
        count(state, output)
        with open(tmp_path / "steps", "a") as file:
            print(state["step"], file=file)

    cut_in_two(stateful_loss(lambda state: 1.0, count_and_log, {"step": 0}))
    assert max(map(int, (tmp_path / "steps").read_text().split())) <= 2


class SettingUp:
    """Makes a writer, or puts its teacher into evaluation mode, when `is_first` says so."""

    def __init__(self, is_first, what):
        self.is_first = is_first
        self.what = what
        self.teacher = nn.Dropout(0.0)
        self.writer = None
        self.is_ready = False
        self.step = 0

    def __call__(self, model, batch):
        if self.is_first(self) and self.what == "writer":
            self.writer = SimpleNamespace(write=len)
        elif self.is_first(self):
            self.teacher.eval()
        self.is_ready = True
        self.step += 1
        if self.what == "writer":
            self.writer.write("")
        return F.cross_entropy(model(batch[0]), batch[1])


@pytest.mark.parametrize(
    ("is_first", "what", "is_stored"),
    [
        (lambda loss: not loss.is_ready, "writer", False),
        (lambda loss: not loss.step, "writer", False),
        (lambda loss: not loss.is_ready, "mode", False),
        (lambda loss: loss.writer is None, "writer", True),
    ],
    ids=["flag", "count", "mode", "if missing"],
)
def test_state_is_not_stored_if_a_resumed_run_would_skip_the_set_up(is_first, what, is_stored):
    with logged_lines() as lines:
        plan = cut_in_two(SettingUp(is_first, what))
    stored = {key for holder, key, _ in plan.loss_writes if holder not in plan.loss_logs}
    assert stored == ({"is_ready", "step"} if is_stored else set())
    assert any("starts loss.step afresh" in line for line in lines) != is_stored
