"""train_resnet.py with torchvision's recipe and with damaged images, against a plain loop."""

import copy
import json
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torchvision.transforms import v2

from pipeline import datasets
from pipeline.checkpointing import dcp
from pipeline.core.config.images import ImageConfig
from pipeline.core.stateless_rng import draw
from pipeline.datasets.batch_augmentation import ERASING, MIXING
from pipeline.datasets.image_options import with_image_options
from pipeline.export.from_checkpoint import export_checkpoint
from pipeline.loading.sampler import epoch_order
from tests.conftest import thorough
from tests.helpers import imagenet_forms as forms
from tests.helpers.heturun_jobs import clean_environment
from tests.helpers.scripts import image_recipe_script as script

pytestmark = [pytest.mark.forkable, pytest.mark.xdist_group("image_recipe")]

TRAIN = forms.training_photos()
VAL = forms.validation_photos()
DAMAGED_TRAIN = (0, 7, 8)  # 7 is the last of its class
DAMAGED_VAL = (2, 5, 7)  # the first two are first in their class, and fill a micro-batch of two
EPOCHS = 2
PER_IMAGE = {"train_crop_size": 24, "val_crop_size": 32, "val_resize_size": 34, "auto_augment": "ta_wide"}
RECIPE = (
    *(word for name, value in PER_IMAGE.items() for word in (f"--{name.replace('_', '-')}", value)),
    *("--mixup-alpha", 0.8, "--cutmix-alpha", 1, "--random-erase", 0.5),
    *("--model-ema", "--model-ema-steps", 2, "--model-ema-decay", 0.95),
)
SKIPPING = ("--skip-damaged", 6)
SMOOTHED = ("--label-smoothing", 0.1)
EMA_DECAY = 1 - 0.05 * 8 * 2 / EPOCHS


def flags(directory, name, *more, data="clean", model="layers", pipelines=1, recipe=(*RECIPE, *SMOOTHED)):
    out = directory / name
    words = (
        *("--dataset", "imagenet", "--data", directory / data, "--image-size", 72, "--workers", 0, "--timeout", 60),
        *("--model", f"{script.__file__}:{model}", "--init", directory / "init.safetensors"),
        *("--epochs", EPOCHS, "--batch-size", 8 // pipelines, "--learning-rate", 0.1, "--weight-decay", 0),
        *("--lr-schedule", "constant", "--warmup-steps", 1, "--pipeline", "1f1b", "--microbatches", 2),
        *("--out", out, "--runs", out, "--metrics", out / "metrics.jsonl", "--export", out / "ema.safetensors"),
        *("--checkpoint", out / "checkpoints", "--placement", f"2x{pipelines}", "--backend", "gloo", *recipe, *more),
    )
    if model == "layers" and "--partition" not in more:  # which spares measuring the blocks
        words += ("--partition", "1,2")
    return list(map(str, words))


def launch(directory, runs, *, workers):
    forms.class_folders(directory / "clean", TRAIN, VAL)
    damaged = (forms.truncated(TRAIN, *DAMAGED_TRAIN), forms.truncated(VAL, *DAMAGED_VAL))
    forms.webdataset(directory / "damaged", *damaged)
    forms.parquet(directory / "damaged-parquet", *damaged)
    torch.manual_seed(0)
    save_file(script.layers().state_dict(), directory / "init.safetensors")
    (directory / "runs.json").write_text(json.dumps(runs))
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={workers}")
    command = ["timeout", "--kill-after", "30", "200", *torchrun, "--no-python", sys.executable, script.__file__]
    environment = clean_environment()
    done = subprocess.run([*command, "runs.json"], cwd=directory, env=environment, capture_output=True, text=True)
    return done.stdout + done.stderr


def seed(stream, epoch, index):
    torch.manual_seed(draw(0, stream, epoch, index))


def augmented(train, epoch, indices, damaged):
    readable = [min(set(range(index, len(TRAIN))) - set(damaged)) for index in indices]
    images = torch.stack([train.inputs[epoch, index][0] for index in readable])
    labels = torch.tensor([TRAIN[index].label for index in readable])
    seed(ERASING, epoch, indices[0])
    erase = v2.RandomErasing()
    for row in torch.nonzero(torch.rand(len(images)) < 0.5)[:, 0]:
        images[row] = erase.transform(images[row], erase.make_params([images[row]]))
    seed(MIXING, epoch, indices[0])
    return v2.RandomChoice([v2.MixUp(alpha=0.8, num_classes=4), v2.CutMix(alpha=1.0, num_classes=4)])(images, labels)


def plain_loop(directory, *, pipelines=1, damaged=(), pipedream=False):
    """Return the trained model and its average. Replicas share their parameters, but not their statistics."""
    splits = datasets.load("imagenet", data_dir=directory / "clean", image_size=72)
    train = with_image_options(splits, ImageConfig(**PER_IMAGE), dataset="imagenet").train
    model = script.layers()
    model.load_state_dict(load_file(directory / "init.safetensors"))
    replicas = [copy.deepcopy(model, {id(p): p for p in model.parameters()}) for _ in range(pipelines)]
    averages = [AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(EMA_DECAY), use_buffers=True) for _ in replicas]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    parts = 1 if pipedream else 2 * pipelines
    first_stage = model[0]
    for epoch in range(EPOCHS):
        stashed = copy.deepcopy(first_stage)  # the pipeline drains for each validation
        for batch, indices in enumerate(epoch_order(32, epoch=epoch, seed=0).view(4, 8)):
            optimizer.zero_grad()
            for part, part_indices in enumerate(indices.view(parts, -1).tolist()):
                images, labels = augmented(train, epoch, part_indices, damaged)
                scores = model[1:](stashed(images)) if pipedream else replicas[part // 2](images)
                (cross_entropy(scores, labels, label_smoothing=0.1) / parts).backward()
            if pipedream:
                gradients = [parameter.grad for parameter in stashed.parameters()]
                stashed = copy.deepcopy(first_stage)
                for parameter, gradient in zip(first_stage.parameters(), gradients, strict=True):
                    parameter.grad = gradient
            optimizer.step()
            if 4 * epoch + batch in (2, 4, 6):
                for average, replica in zip(averages, replicas, strict=True):
                    average.update_parameters(replica)
        for group in (replicas, [average.module for average in averages]):
            for buffers in zip(*(member.buffers() for member in group), strict=True):
                mean = torch.stack(buffers).double().mean(0)
                for buffer in buffers:
                    buffer.copy_(mean)
    return replicas[0], averages[0].module


def validation_loss(model, left_out=()):
    crop = v2.Compose([v2.Resize(34), v2.CenterCrop(32), v2.PILToTensor(), v2.ToDtype(torch.float32, scale=True)])
    normalise = v2.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
    photos = [photo for number, photo in enumerate(VAL) if number not in left_out]
    images = torch.stack([normalise(crop(forms.opened(photo))) for photo in photos])
    labels = torch.tensor([photo.label for photo in photos])
    return cross_entropy(model.eval()(images), labels, label_smoothing=0.1).item()


def validations(folder):
    events = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == "validation"]


def results(job, name):
    """Return a run's weights, its exported average, and its last validation."""
    directory, output = job
    assert (directory / name / "ema.safetensors").exists(), output[-6000:]
    validation = validations(directory / name)[-1]
    weights = dcp.read_weights(dcp.latest(directory / name / "checkpoints"))
    return weights, load_file(directory / name / "ema.safetensors"), validation


def assert_equals_plain_loop(job, name, *, left_out=(), **options):
    weights, exported, validation = results(job, name)
    model, average = plain_loop(job[0], **options)
    for ours, theirs in ((weights, model), (exported, average)):
        for key, value in theirs.state_dict().items():
            if value.is_floating_point():
                torch.testing.assert_close(ours[key], value, atol=2e-5, rtol=1e-4, msg=key)
    assert validation["loss"] == pytest.approx(validation_loss(model, left_out), abs=1e-4)
    assert validation["eval_ema_loss"] == pytest.approx(validation_loss(average, left_out), abs=1e-4)


@pytest.fixture(scope="module")
def two_stages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("two_stages")
    runs = [
        flags(directory, "whole"),
        flags(directory, "resumed", "--max-steps", 5),
        flags(directory, "resumed", "--resume", "--partition", "2,1"),
        flags(directory, "pipedream", "--pipeline", "pipedream", "--no-predict-weights", "--microbatches", 1),
        flags(directory, "damaged", *SKIPPING, data="damaged"),
        flags(directory, "too_many", "--skip-damaged", 2, data="damaged"),
    ]
    return directory, launch(directory, runs, workers=2)


def test_two_stages_follow_the_recipe(two_stages):
    assert_equals_plain_loop(two_stages, "whole")


def test_a_resumed_run_ends_with_the_same_weights_and_average(two_stages):
    for whole, resumed in zip(results(two_stages, "whole")[:2], results(two_stages, "resumed")[:2], strict=True):
        torch.testing.assert_close(resumed, whole, atol=0, rtol=0)


def test_the_export_of_a_checkpoint_is_the_average_too(two_stages, tmp_path):
    _, exported, _ = results(two_stages, "whole")
    line = export_checkpoint(two_stages[0] / "whole" / "checkpoints", tmp_path / "again.safetensors")
    assert "moving average" in line
    torch.testing.assert_close(load_file(tmp_path / "again.safetensors"), exported, atol=0, rtol=0)


def test_under_pipedream_the_average_follows_the_newest_weights(two_stages):
    _, exported, _ = results(two_stages, "pipedream")
    _, average = plain_loop(two_stages[0], pipedream=True)
    for name, parameter in average.named_parameters():
        torch.testing.assert_close(exported[name], parameter.data, atol=2e-5, rtol=1e-4)


def test_damaged_images_are_skipped_and_no_label_shifts(two_stages):
    assert_equals_plain_loop(two_stages, "damaged", damaged=DAMAGED_TRAIN, left_out=DAMAGED_VAL)


def test_each_damaged_image_is_named_once_and_too_many_end_the_run(two_stages):
    directory, output = two_stages
    assert output.count(f"member {VAL[DAMAGED_VAL[0]].name[:-5]}.jpg: not a readable image") == 1, output[-6000:]
    assert "more images are damaged than --skip-damaged 2 allows" in output
    assert not (directory / "too_many" / "ema.safetensors").exists()


@pytest.fixture(scope="module")
def variants(tmp_path_factory):
    directory = tmp_path_factory.mktemp("variants")
    worst = ("--metric-for-best-model", "ema_loss", "--greater-is-better", "--load-best-model-at-end")
    own_loss = ("--loss", f"{script.__file__}:smoothed_loss")
    runs = [
        flags(directory, "best", *worst),
        [word for word in flags(directory, "best_in_memory", *worst) if "checkpoint" not in word],
        flags(directory, "loaders", *SKIPPING, "--workers", 1, data="damaged"),
        flags(directory, "loaders", *SKIPPING, "--resume", "--evaluate", "--batch-size", 4, data="damaged"),
        flags(directory, "own_loss", *own_loss, *SKIPPING, data="damaged", recipe=RECIPE),
        flags(directory, "cut", *SKIPPING, data="damaged", model="module"),
    ]
    return directory, launch(directory, runs, workers=2)


@thorough
@pytest.mark.parametrize("name", ["best", "best_in_memory"])
def test_the_best_validation_brings_its_average_back(variants, name):
    directory, output = variants
    assert (directory / name / "ema.safetensors").exists(), output[-6000:]
    first, last = (validation["eval_ema_loss"] for validation in validations(directory / name))
    model = script.layers()
    model.load_state_dict(load_file(directory / name / "ema.safetensors"))
    assert first > last + 1e-3 and validation_loss(model) == pytest.approx(first, abs=1e-5)


@thorough
@pytest.mark.parametrize("name", ["loaders", "own_loss", "cut"])
def test_mixing_and_skipping_also_work_with(variants, name):
    assert_equals_plain_loop(variants, name, damaged=DAMAGED_TRAIN, left_out=DAMAGED_VAL)
    assert "Exception ignored" not in variants[1]


ELASTIC = {
    "preduce": ("--preduce",),
    "adpsgd": ("--adpsgd",),
    "unequal": ("--preduce", "--placement", "1+3", "--partition", "3/1,1,1"),
}


@pytest.fixture(scope="module")
def two_pipelines(tmp_path_factory):
    directory = tmp_path_factory.mktemp("two_pipelines")
    runs = [flags(directory, "allreduce", pipelines=2)]
    for name, synchroniser in ELASTIC.items():
        run = flags(directory, name, *synchroniser, *SKIPPING, data="damaged-parquet", pipelines=2)
        runs += [[*run, "--max-steps", "5"], [*run, "--resume"]]
    return directory, launch(directory, runs, workers=4)


@thorough
def test_replicas_under_all_reduce_combine_the_averages_of_their_statistics(two_pipelines):
    assert_equals_plain_loop(two_pipelines, "allreduce", pipelines=2)


@thorough
@pytest.mark.parametrize("name", ELASTIC)
def test_elastic_replicas_all_validate_the_average_that_is_exported(two_pipelines, name):
    weights, exported, validation = results(two_pipelines, name)
    for state, key in ((weights, "loss"), (exported, "eval_ema_loss")):
        model = script.layers()
        model.load_state_dict(state)
        assert validation[key] == pytest.approx(validation_loss(model, DAMAGED_VAL), abs=1e-5)
    assert validation["samples"] == 9 and abs(validation["loss"] - validation["eval_ema_loss"]) > 1e-4
