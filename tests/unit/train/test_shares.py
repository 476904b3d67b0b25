"""A number of micro-batches per pipeline: options, samples, weighted averages, and jobs against plain loops."""

import json
import sys

import pytest
import torch
from safetensors.torch import load_file

from pipeline.checkpointing.migrations import restore_settings
from pipeline.cli import parse_resnet
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.train.lr.schedules import with_scaled_lr
from pipeline.train.plan import make_sampler
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun
from tests.helpers.scripts import layout_script as script
from tests.helpers.sync_harness import Replicas

pytestmark = pytest.mark.forkable


def test_counts_divide_the_global_batch_and_keep_the_learning_rate():
    settings = parse_resnet(["--microbatches", "24,8", "--scale-lr", "linear"])
    assert (settings.pipeline, settings.batch_sizes, settings.global_batch_size(2)) == ("1f1b", (192, 64), 256)
    assert [settings.microbatches_of(each) for each in (0, 1)] == [24, 8]
    assert [settings.relative_microbatch_size(each) for each in (0, 1)] == [1, 1]
    assert with_scaled_lr(settings, pipelines=2).learning_rate == 0.2
    assert restore_settings(settings.to_values()) == settings
    assert (settings.without_shares().batch_size, settings.without_shares().microbatches) == (128, 16)
    assert resolve_options({"microbatches": [24, 8], "batch_size": 16}, []).settings.batch_sizes == (24, 8)
    assert Settings(pipeline="1f1b", batch_size=(96, 32), microbatches=(24, 8)).batch_sizes == (96, 32)
    with pytest.raises(UserError, match="--microbatches 24,8 has 2 counts, but the layout has 3"):
        settings.global_batch_size(3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"preduce": True}, "--microbatches 24,8 cannot be used with --preduce: only all-reduce and local SGD"),
        ({"sync": "powersgd"}, "only all-reduce and local SGD"),
        ({"local_sgd": True, "team": 2}, "--team 2"),
        ({"batch_size": 8}, "or --batch-size 16 or more"),
        ({"batch_size": (60, 4)}, "each micro-batch needs at least one sample"),
        ({"batch_size": (64, 64, 16)}, "one count per pipeline"),
        ({"microbatches": (4, 0)}, "expected 1 or more"),
        ({"pipeline": "pipedream"}, "does not split"),
    ],
)
def test_impossible_counts_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        Settings(**{"pipeline": "1f1b", "microbatches": (24, 8), **options})


@pytest.mark.parametrize("every_sample", [False, True])
@pytest.mark.parametrize("size", range(20, 41))
def test_shares_train_the_samples_of_equal_pipelines(size, every_sample):
    def batches(microbatches):
        settings = Settings(pipeline="1f1b", batch_size=10, microbatches=microbatches, every_sample=every_sample)
        own = [make_sampler(settings, size, pipelines=2, pipeline=each) for each in (0, 1)]
        parts = [(sampler, part) for sampler in own for part in range(sampler.microbatches)]
        assert own[0].batches_per_epoch == own[1].batches_per_epoch
        return [
            list(dict.fromkeys(index for sampler, part in parts for index in sampler.microbatch_indices(batch, part)))
            for batch in range(2 * own[0].batches_per_epoch)
        ]

    assert batches((5, 1)) == batches(3)


def test_local_sgd_weights_whichever_replicas_are_in_the_group():
    settings = Settings(pipeline="1f1b", batch_size=8, microbatches=(4, 1, 3), local_sgd=True, local_steps=1)
    syncs = [make_synchroniser(settings) for _ in range(3)]
    (a, b, c) = torch.randn(3, 5)
    torch.testing.assert_close(Replicas([a, b, c]).settle(syncs), [(4 * a + b + 3 * c) / 8] * 3)
    replicas = Replicas([a, b, c], groups=lambda waiting, step: [(1, 2), (0,)])
    replicas.mix(syncs, 1)
    torch.testing.assert_close(replicas.models, {0: a, 1: (b + 3 * c) / 4, 2: (b + 3 * c) / 4})


def fit(folder, workers, *flags, **keywords):
    command = ("-w", str(workers), sys.executable, script.__file__, "fit", "0", *flags)
    done = heturun(*command, cwd=folder, KEYWORDS=json.dumps(keywords))
    assert done.returncode == 0, done.stdout + done.stderr
    return load_file(folder / "model.safetensors")


@thorough(except_cases=["1"])
@pytest.mark.integration
@pytest.mark.parametrize("stages", [1, 2])
def test_all_reduce_with_shares_equals_a_plain_loop(tmp_path, stages):
    found = fit(tmp_path, 2 * stages, "--placement", f"{stages}x2", microbatches=[5, 2], epochs=2)
    expected, _ = script.plain_loop(torch.tensor(script.ORDER).split(16) * 2)
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)


@thorough
@pytest.mark.integration
def test_local_sgd_with_shares_equals_a_plain_loop(tmp_path):
    found = fit(
        tmp_path,
        4,
        *["--placement", "2x2", "--local-sgd", "--local-steps", "2", "--microbatches", "3,1", "--max-steps", "3"],
    )
    models = [script.Model(), script.Model()]
    optimisers = [script.optimiser_of(model) for model in models]
    for update, batch in enumerate(torch.tensor(script.ORDER).split(16)[:3], 1):
        for model, optimiser, share in zip(models, optimisers, batch.split(12), strict=True):
            script.step(model, *optimiser, share)
        for large, small in zip(*(model.parameters() for model in models), strict=True) if update > 1 else ():
            small.data.copy_(large.data.copy_(0.75 * large.data + 0.25 * small.data))
    expected = dict(models[0].named_parameters())
    torch.testing.assert_close({name: found[name] for name in expected}, expected, atol=1e-5, rtol=0)
