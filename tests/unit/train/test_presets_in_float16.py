"""Both presets, on small models, train in float16 under every synchroniser that the README suggests."""

import json
from functools import partial
from unittest import mock

import pytest

import train_bert
import train_resnet
from pipeline.api import recipe
from pipeline.stage.stage import StageOptions
from tests.conftest import thorough
from tests.helpers.threaded_jobs import train_in_threads

BERT = {"vocab_size": 32, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 8}
PRESETS = {
    "resnet50-imagenet": (train_resnet, ["--model", "resnet8", "--dataset", "digits", "--image-size", "8"]),
    "bert-wikipedia": (
        train_bert,
        ["--bert-config", json.dumps(BERT), "--dataset", "synthetic", "--sequence-length", "8"],
    ),
}
SMALL = "--device cpu --amp fp16 --batch-size 2 --global-batch 32 --max-steps 3 --validate-every 0"


@thorough(except_cases=["bert-*hetpipe"])
@pytest.mark.parametrize("sync", ["--preduce", "--adpsgd", "--local-sgd", "--sync powersgd", "--pipeline hetpipe"])
@pytest.mark.parametrize("preset", PRESETS)
def test_the_replicas_train_and_end_with_the_same_finite_weights(preset, sync, tmp_path, monkeypatch):
    script, model_flags = PRESETS[preset]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["train.py", "--preset", preset, *model_flags, *SMALL.split(), *sync.split()])
    with mock.patch.multiple(recipe, join_world=mock.DEFAULT, train=mock.DEFAULT, report_failures=mock.DEFAULT) as seen:
        seen["report_failures"].return_value.__exit__.return_value = False
        seen["join_world"].return_value.num_pipelines = 2
        script.main()
    settings, task, _ = seen["train"].call_args.args
    # From the usual loss scale, so few updates might all overflow.
    monkeypatch.setattr("pipeline.train.loop.worker.StageOptions", partial(StageOptions, loss_scale=16.0))
    workers = {}

    def collect(worker):
        workers[worker.world.pipeline, worker.world.stage] = worker

    with mock.patch("pipeline.train.run.write_trace", collect):
        train_in_threads(settings, task, stages=2, pipelines=2)
    assert workers[0, 0].settings.accumulate == 8
    assert sum(worker.stage.updater.updates for worker in workers.values()) > 0
    for stage in range(2):
        theirs = workers[1, stage].stage.state.model_state()
        for name, tensor in workers[0, stage].stage.state.model_state().items():
            if tensor.is_floating_point():
                assert tensor.isfinite().all() and tensor.equal(theirs[name]), name
