"""The options that change how images are cropped, augmented and decoded."""

import io

import pytest
import torch
from PIL import Image
from torchvision.transforms import v2

from pipeline import datasets
from pipeline.cli import parse_resnet
from pipeline.core.config.images import ImageConfig
from pipeline.datasets.batch_augmentation import BatchAugmentation
from pipeline.datasets.fast_decode import DecodedCrop, EncodedImage
from pipeline.datasets.image_options import make_policy, with_image_options
from pipeline.datasets.transforms import RandomResizedCrop
from pipeline.errors import DamagedSample, UserError
from tests.helpers import imagenet_forms as forms

BILINEAR = v2.InterpolationMode.BILINEAR


def generator(seed):
    return torch.Generator().manual_seed(seed)


@pytest.fixture(scope="module")
def photos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("photos")
    forms.class_folders(folder, forms.training_photos(2), forms.validation_photos())
    return datasets.load("imagenet", data_dir=folder)


def changed(splits, **options):
    return with_image_options(splits, ImageConfig(**options), dataset="these")


def test_a_smaller_training_crop_leaves_the_validation_crop_at_224(photos):
    splits = changed(photos, train_crop_size=176, val_resize_size=232)
    assert splits.train.inputs[0][0].shape == (3, 176, 176)
    assert splits.val.inputs.transform.steps[0].resize == 232 and splits.val.inputs[0][0].shape == (3, 224, 224)
    assert changed(photos, val_crop_size=112).val.inputs.transform.steps[0].resize == 128


@pytest.mark.parametrize(
    ("name", "theirs"),
    [
        ("ta_wide", v2.TrivialAugmentWide(interpolation=BILINEAR)),
        ("ra", v2.RandAugment(interpolation=BILINEAR, magnitude=20)),
        ("augmix", v2.AugMix(interpolation=BILINEAR)),
        ("imagenet", v2.AutoAugment(v2.AutoAugmentPolicy.IMAGENET, interpolation=BILINEAR)),
    ],
)
def test_a_policy_is_torchvisions_and_leaves_the_global_generator_alone(name, theirs):
    image = Image.open(io.BytesIO(forms.jpeg(0)))
    for seed in range(5):
        state = torch.get_rng_state()
        ours = make_policy(name, ra_magnitude=20)(image, generator(seed))
        assert torch.equal(torch.get_rng_state(), state)
        torch.manual_seed(int(torch.randint(2**32, (), generator=generator(seed))))
        assert ours.tobytes() == theirs(image).tobytes()


def test_a_policy_changes_only_training_images_also_those_held_as_tensors():
    digits = datasets.load("digits")
    splits = changed(digits, auto_augment="ta_wide")
    different = [not torch.equal(splits.train.inputs[n][0], digits.train.inputs[n][0]) for n in range(40)]
    assert sum(different) > 20 and splits.val is digits.val


def test_mixed_labels_give_the_share_of_each_image():
    train = datasets.load("synthetic", num_classes=3).train
    augmentation = BatchAugmentation.of(ImageConfig(mixup_alpha=1.0, cutmix_alpha=1.0), train, seed=0)
    images = torch.eye(3)[:, :, None, None].expand(3, 3, 32, 32)  # image c fills channel c
    pasted = 0
    for epoch in range(20):
        keys = [(epoch, 5), (epoch, 1), (epoch, 9)]
        (mixed,) = augmentation.inputs((images,), keys)
        (labels,) = augmentation.targets((torch.arange(3),), keys)
        torch.testing.assert_close(labels, mixed.mean((2, 3)))
        pasted += len(mixed.unique()) == 2
    assert 3 < pasted < 17


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"mode": "L"},
        {"size": (701, 533)},
        {"progressive": True},
        {"mode": "CMYK"},
        {"exif": b"Exif\0\0\xff\xc0\xff\xd9"},
    ],
    ids=str,
)
def test_fast_decoding_gives_nearly_the_pixels_of_the_same_crop(options, capfd):
    data = forms.jpeg(0, **{"size": (200, 150), "quality": 95, **options})
    crop = RandomResizedCrop(72)
    for seed in range(6):
        exact = v2.functional.pil_to_tensor(crop(Image.open(io.BytesIO(data)).convert("RGB"), generator(seed)))
        fast = DecodedCrop(crop, as_pil=True)(EncodedImage(data, "a.jpg"), generator(seed))
        assert (v2.functional.pil_to_tensor(fast).float() - exact).abs().mean() < 2.5
    assert not capfd.readouterr().err


def test_fast_decoding_notices_a_truncated_file_and_keeps_the_other_transforms(photos):
    with pytest.raises(DamagedSample, match=r"a\.jpg: not a readable image"):
        DecodedCrop(RandomResizedCrop(72))(EncodedImage(forms.jpeg(0)[:900], "a.jpg"), generator(0))
    fast = changed(photos, fast_decode=True).train.inputs
    assert all((fast[1, n][0] - photos.train.inputs[1, n][0]).abs().mean() < 0.1 for n in range(8))
    raw, normalise = fast.split_normalisation(torch.device("cpu"))
    torch.testing.assert_close(normalise(raw[0][0][None])[0], fast[0][0])


@pytest.mark.parametrize("option", [{"auto_augment": "ra"}, {"train_crop_size": 8}, {"skip_damaged": 1}], ids=str)
def test_an_option_that_would_do_nothing_to_these_data_is_refused(option):
    with pytest.raises(UserError, match=r"with --dataset these: .*; remove the option"):
        changed(datasets.load("synthetic"), **option)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--random-erase 10", "a probability from 0 to 1"),
        ("--label-smoothing 1", "that is at least 0 and less than 1"),
        ("--ra-magnitude 7", "also set --auto-augment ra"),
        ("--model-ema-decay 0.9", "also set --model-ema"),
        ("--model-ema --model-ema-decay 1", "that is at least 0 and less than 1"),
    ],
)
def test_a_wrong_value_of_the_recipe_is_refused(words, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        parse_resnet(words.split())
    assert message in capsys.readouterr().err
