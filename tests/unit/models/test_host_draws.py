"""Start-up finds a loss's draws from NumPy and `random`, even those that its trials do not make."""

import importlib.util

import pytest
import torch
from torch import nn

from pipeline.models.replay.cut import CutOptions, cut

BATCH = torch.randn(4, 6, generator=torch.Generator().manual_seed(1)), torch.arange(4) % 3
HELPERS = "import random\ndef weight(): return random.uniform(0, 1)"
LOSS = """
import torch
def loss(model, batch):
    scale = {draw} if IS_DUE else 1.0
    return torch.nn.functional.cross_entropy(model(batch[0] * scale), batch[1])
"""
FORMS = {
    "random's method": ("from random import uniform", "uniform(0, 1)"),
    "random's built-in": ("from random import random as draw", "draw()"),
    "NumPy's function": ("from numpy.random import beta", "beta(1, 1)"),
    "alias": ("import numpy.random as npr", "npr.rand()"),
    "late import": ("def f():\n from numpy.random import rand\n return rand()", "f()"),
    "nested helpers": ("import random as r\ndef h(): return r.gauss()\ndef g(): return h()\nf = lambda: g()", "f()"),
    "another file": ("", "helpers.weight()"),
    "method": ("import numpy\nclass Mix:\n def f(self): return numpy.random.rand()\nmix = Mix()", "mix.f()"),
    "static method": ("import numpy\nclass Mix:\n @staticmethod\n def f(): return numpy.random.rand()", "Mix.f()"),
}


def imported(path, text):
    path.write_text(text)
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def draws_on_host(folder, before, draw, *, is_due):
    script = imported(folder / "script.py", before + LOSS.format(draw=draw))
    vars(script).update(IS_DUE=is_due, helpers=imported(folder / "helpers.py", HELPERS))
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 3))
    return cut(model, BATCH, loss=script.loss, options=CutOptions(in_place=True)).recipe.plan.draws_on_host


@pytest.mark.parametrize("is_due", [True, False], ids=["at once", "later in the run"])
@pytest.mark.parametrize("form", FORMS)
def test_a_draw_is_found(tmp_path, form, is_due):
    assert draws_on_host(tmp_path, *FORMS[form], is_due=is_due)


def test_a_loss_that_draws_only_with_torch_pays_for_no_seeding(tmp_path):
    assert not draws_on_host(tmp_path, "import numpy, random", "torch.rand(()) * numpy.pi", is_due=True)
