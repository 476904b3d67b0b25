"""The types that keyword options take."""

from pathlib import Path

import numpy as np
import pytest
import torch

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.settings import FIT_FLAGS
from tests.conftest import thorough
from tests.helpers.scripts.short_batch_script import Net, samples, sgd


@thorough(except_cases=["dict", "bytes"])
@pytest.mark.parametrize("value", [{"f1": len}, len, [len], {"a"}, b"a", torch.eye(2), []], ids=lambda v: type(v))
def test_every_option_refuses_what_is_no_text_number_or_path_in_one_line(value):
    for flag in (each for each in FIT_FLAGS if each.field != "report_to" or not isinstance(value, list) or value):
        with pytest.raises(UserError, match=rf"\A{flag.field}=.*: expected .*\Z"):
            resolve_options({flag.field: value})


@pytest.mark.parametrize(
    "keywords",
    [
        {"metrics": ["accuracy"]},
        {"checkpoint": True},
        {"export": False},
        {"out": 3},
        {"resume": 1},
        {"epochs": True},
        {"learning_rate": [0.1, 0.2]},
        {"seed": Path("1")},
        {"argv": 3},
        {"loss": "mse"},
        {"collate": "pad"},
        {"count": 3},
    ],
    ids=str,
)
def test_fit_and_pipeline_refuse_an_argument_of_another_type(keywords, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = Net()
    (name,) = keywords
    with pytest.raises(UserError, match=name):
        heturun.fit(model, samples(8), **keywords)
    with pytest.raises(UserError, match=name):
        heturun.Pipeline(model, sgd(model), **keywords).batches(samples(8))
    assert not list(tmp_path.iterdir())


def test_values_that_stand_for_a_number_or_a_name_are_accepted():
    given = {"epochs": "3", "seed": np.int64(4), "learning_rate": np.float32(0.5), "device": torch.device("cpu")}
    settings = resolve_options({**given, "name": 7, "partition": [2, np.int64(3)], "resume": False}).settings
    assert (settings.epochs, settings.seed, settings.learning_rate, settings.device) == (3, 4, 0.5, "cpu")
    assert (settings.name, settings.partition, settings.resume) == ("7", "2,3", None)
