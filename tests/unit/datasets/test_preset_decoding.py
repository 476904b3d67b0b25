"""The ResNet preset decodes with --fast-decode where its images allow it."""

import json
from dataclasses import replace
from unittest import mock

import pytest

import train_resnet
from pipeline.api import recipe
from pipeline.datasets.fast_decode import DecodedCrop
from pipeline.errors import UserError
from tests.helpers import imagenet_forms as forms
from tests.helpers.log_capture import logged_lines

DROPPED = "preset resnet50-imagenet: dropped --fast-decode: "


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Run the script up to its training; return its settings, whether it decodes fast, and why it does not."""
    forms.class_folders(tmp_path / "images", forms.training_photos(2), forms.validation_photos())
    monkeypatch.chdir(tmp_path)

    def run(flags, *, earlier_options=None):
        words = f"train_resnet.py --preset resnet50-imagenet --model resnet18 --data images {flags}"
        monkeypatch.setattr("sys.argv", words.split())
        parts = dict.fromkeys(("join_world", "train", "report_failures"), mock.DEFAULT)
        with mock.patch.multiple(recipe, **parts) as seen, logged_lines() as lines:
            seen["report_failures"].return_value.__exit__.return_value = False
            world = seen["join_world"].return_value
            world.configure_mock(rank=0, num_pipelines=1)
            if earlier_options is not None:
                world.control.peek.return_value = [json.dumps({"options": earlier_options})]
                settings = replace(train_resnet.parse_resnet(words.split()[1:]), attempt=2)
                monkeypatch.setattr(train_resnet, "parse_resnet", lambda *_, **__: settings)
            train_resnet.main()
        decisions, task, _ = seen["train"].call_args.args
        steps = getattr(getattr(task.train.inputs, "transform", None), "steps", ())
        is_fast = any(isinstance(step, DecodedCrop) for step in steps)
        assert decisions.settings.fast_decode == is_fast
        return is_fast, [line.removeprefix(DROPPED) for line in lines if line.startswith(DROPPED)]

    return run


def test_photographs_are_decoded_fast(start):
    assert start("") == (True, [])


@pytest.mark.parametrize("flags", ["--image-size 32", "--dataset synthetic", "--dataset digits --image-size 8"])
def test_other_images_are_read_as_usual_unless_the_flag_is_typed(start, flags):
    assert start(flags) == (False, ["it needs image files that are larger than thumbnails"])
    with pytest.raises(UserError, match=r"--fast-decode cannot be used with --dataset .*; remove the option"):
        start(f"{flags} --fast-decode")


@pytest.mark.parametrize(("earlier", "reasons"), [(True, []), (False, ["the job was started without it"])])
def test_a_job_under_replan_keeps_its_decoding(start, earlier, reasons):
    assert start("", earlier_options={"--fast-decode": earlier}) == (earlier, reasons)
