"""Profile files: format versions, errors in hand-written profiles, and profiles of unusual models."""

import json
from dataclasses import replace

import pytest
import torch
from torch import nn

from pipeline.analysis.simulate import predict
from pipeline.analysis.stage_costs import check_model, profiled_costs
from pipeline.cli import parse_bert, parse_resnet
from pipeline.datasets.base import Split
from pipeline.errors import UserError
from pipeline.models.criterion import Classification, NextWord
from pipeline.models.profile_file import BlockCost, Conditions, Profile, profile_of, read_profile_file, save_profile
from pipeline.placement import grid
from pipeline.train.plan import Task
from pipeline.train.profiling.measure import device_costs
from pipeline.zoo import make_model
from tests.helpers.heturun_jobs import ROOT


def hand_written_values():
    block = {"forward_s": 0.001, "backward_s": 0.002, "output_bytes": 4, "parameter_bytes": 8}
    conditions = {"model": "m", "batch": 8, "inputs": "3x8x8", "device": "cpu", "precision": "float32"}
    return {"conditions": conditions, "costs": [{"name": name, **block} for name in "ab"]}


HAND_WRITTEN = Profile(
    Conditions("m", 8, "3x8x8", "cpu", "float32"), tuple(BlockCost(name, 0.001, 0.002, 4, 8) for name in "ab")
)


def read(tmp_path, values, encoding="utf-8"):
    (tmp_path / "p.json").write_text(values if isinstance(values, str) else json.dumps(values), encoding=encoding)
    return read_profile_file(tmp_path / "p.json")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_profile_accepts_hand_written_number_formats_and_comments(tmp_path, encoding):
    values = hand_written_values() | {"_comment": "from the data sheet"}
    values["conditions"] |= {"batch": "8", "inputs": "3 x 8 X 8"}
    values["costs"][0] |= {"forward_s": "1e-3", "output_bytes": 4.0, "activation_bytes": None}
    assert read(tmp_path, values, encoding) == HAND_WRITTEN


def test_a_name_may_be_a_number(tmp_path):
    values = hand_written_values()
    values["conditions"]["device"] = 4090
    values["costs"][0]["name"] = 0
    profile = read(tmp_path, values)
    assert (profile.conditions.device, profile.costs[0].name) == ("4090", "0")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"forward_s": -0.001}, "forward_s is -0.001, expected a number from 0"),
        ({"backward_s": float("nan")}, "backward_s is nan"),
        ({"update_s": True}, "update_s is True"),
        ({"update_ms": 3}, "unknown key 'update_ms'; did you mean update_s"),
        ({"backward_s": None}, "the key 'backward_s' is missing"),
        ({"output_bytes": 0.5}, "output_bytes is 0.5, expected `int`"),
        ({"output_float16": 1.5}, "output_float16 is 1.5, expected `float` <= 1"),
        ({"parameter_bytes": 10**400}, "parameter_bytes is 1000"),
    ],
)
def test_invalid_block_value_is_reported_with_block_and_key(tmp_path, change, expected):
    values = hand_written_values()
    values["costs"][1] |= change
    with pytest.raises(UserError, match=f"block 1, 'b': {expected}") as caught:
        read(tmp_path, values)
    assert len(str(caught.value)) < 250 + len(str(tmp_path))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('"batch": 8', '"batch": 8, "batch": 4', "key 'batch' appears twice"),
        ('"3x8x8"', '"3,8,8"', "inputs is '3,8,8', expected the shape"),
        ('"3x8x8"', '"999999999x999999999"', "expected the shape"),
        ('"costs"', '"link": [], "costs"', "unknown key 'link'; did you mean links"),
        ('"costs"', '"format": "2", "costs"', "format is '2', expected a whole number"),
        ('"costs"', '"format": 3, "novel": 1, "costs"', "has format 3, and this version .* up to 2; upgrade"),
    ],
)
def test_invalid_top_level_fields_and_newer_formats_are_rejected(tmp_path, old, new, expected):
    with pytest.raises(UserError, match=expected):
        read(tmp_path, json.dumps(hand_written_values()).replace(old, new))


def test_a_profile_is_saved_with_its_format(tmp_path):
    save_profile(tmp_path / "p.json", HAND_WRITTEN)
    assert json.loads((tmp_path / "p.json").read_text())["format"] == 2


class Joined(nn.Module):
    """Takes any inputs, and returns features, an integer for each sample and a scalar."""

    def forward(self, *inputs):
        features = torch.cat([each.reshape(len(each), -1).float() for each in inputs], dim=1)[:, :4]
        return features, features.argmax(1), features.mean()


class First(nn.Module):
    def forward(self, features, *others):
        return features


def unusual(num_classes):
    assert num_classes == 3
    return [Joined, First, lambda: nn.Linear(4, num_classes)]


def without_parameters():
    return [Joined, First]


def measured(tmp_path, settings, task):
    save_profile(tmp_path / "p.json", profile_of([device_costs(settings, task, torch.device("cpu"), "")]))
    return read_profile_file(tmp_path / "p.json")


@pytest.mark.parametrize(
    ("name", "example", "sample_bytes"),
    [
        ("unusual", (torch.zeros(2, 4), torch.zeros(5)), 32 + 20),
        ("unusual", (torch.zeros(4, dtype=torch.uint8), torch.tensor(1), torch.zeros(2, dtype=torch.float64)), 28),
        ("without_parameters", (torch.zeros(4, dtype=torch.bfloat16),), 8),
    ],
)
def test_the_profile_of_an_unusual_model_is_simulated(tmp_path, name, example, sample_bytes):
    given = f"{ROOT}/tests/unit/models/test_profile_file.py:{name}"
    settings = parse_resnet(f"--model {given} --pipeline gpipe --microbatches 1 --batch-size 2 --max-steps 5".split())
    train = Split(inputs=[example] * 2, targets=[(torch.tensor(0),)] * 2, size=2, num_classes=3)
    task = Task(
        model=make_model(given, example=example, num_classes=3), criterion=Classification(), train=train, val=None
    )
    profile = measured(tmp_path, settings, task)
    assert profiled_costs(settings, grid(2, 2), profile).input_bytes == 2 * sample_bytes
    assert predict(settings, grid(2, 2), profile=tmp_path / "p.json").updates == 5
    step_s = sum(cost.forward_s + cost.backward_s + cost.update_s for cost in profile.costs)
    alone = predict(settings, grid(1, 1), profile=tmp_path / "p.json")
    assert alone.samples_per_s == pytest.approx(2 / step_s, rel=0.01)


def test_the_profile_of_an_lstm_is_simulated_with_its_vocabulary(tmp_path):
    words = "--model lstm-2-8 --dataset ptb --data . --pipeline gpipe --batch-size 4 --max-steps 5"
    settings = parse_bert(words.split())
    length = settings.sequence_length
    train = Split(inputs=[], targets=[(torch.zeros(length, dtype=torch.int64),)] * 2, size=2, vocab_size=50, places=4)
    task = Task(
        model=make_model("lstm-2-8", vocab_size=50, places=4, seq_length=length),
        criterion=NextWord(),
        train=train,
        val=None,
    )
    profile = measured(tmp_path, settings, task)
    for either_format in (profile, replace(profile, data=None)):
        assert check_model(settings, either_format).blocks[0].build().weight.shape == (50, 8)
    assert predict(settings, grid(2, 1), profile=tmp_path / "p.json").updates == 5
