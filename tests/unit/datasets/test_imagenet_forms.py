"""ImageNet as it is shipped: class folders, flat folders with label files, tars and Parquet."""

import shutil
import tarfile
from io import BytesIO

import pytest
import torch
from PIL import ExifTags, Image
from torchvision.models import resnet18
from torchvision.transforms import v2

import train_resnet
from pipeline import datasets
from pipeline.datasets.vision import imagenet, parquet_shards, tar_shards
from pipeline.errors import UserError
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.sampler import TrainSampler
from tests.helpers import imagenet_forms as forms
from tests.helpers.imagenet_forms import CLASSES, FORMS

TRAIN = forms.training_photos()
VAL = forms.validation_photos()
PLAIN = v2.Compose(
    [
        v2.Resize(82),
        v2.CenterCrop(72),
        v2.PILToTensor(),
        v2.ToDtype(torch.float32, scale=True),
        v2.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
    ]
)


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("XDG_CACHE_HOME", str(directory))
    return directory


@pytest.fixture
def tiny_imagenet(monkeypatch):
    """Makes `TRAIN` and `VAL` the whole of ImageNet."""
    monkeypatch.setattr(imagenet, "CLASSES", len(CLASSES))
    monkeypatch.setattr(imagenet, "IMAGES", {"training": len(TRAIN), "validation": len(VAL)})


def load(folder, name="imagenet", **options):
    return datasets.load(name, data_dir=folder, image_size=72, **options)


def contents(split):
    return sorted((int(split.targets[n][0]), split.inputs[n][0].numpy().tobytes()) for n in range(split.size))


def expected(photos):
    return sorted((photo.label, PLAIN(forms.opened(photo)).numpy().tobytes()) for photo in photos)


def assert_refused(folder, message, **options):
    with pytest.raises(UserError, match=message) as caught:
        load(folder, **options)
    assert "\n" not in str(caught.value)


def unpack(archive, folder, *, keep=False):
    with tarfile.open(archive) as members:
        forms.write_files(folder, {member.name: members.extractfile(member).read() for member in members})
    if not keep:
        archive.unlink()


def unpacked_where_they_lay(folder, train, val):
    forms.official_archives(folder, train, val)
    unpack(folder / "ILSVRC2012_img_train.tar", folder)
    unpack(folder / "ILSVRC2012_img_val.tar", folder)


def unpacked_twice_where_they_lay(folder, train, val):
    unpacked_where_they_lay(folder, train, val)
    for name in CLASSES:
        unpack(folder / f"{name}.tar", folder / name)


def archive_beside_its_tars(folder, train, val):
    forms.official_archives(folder, train, val)
    unpack(folder / "ILSVRC2012_img_train.tar", folder / "train", keep=True)
    shutil.move(folder / "ILSVRC2012_img_train.tar", folder / "train")


def half_unpacked(folder, train, val):
    archive_beside_its_tars(folder, train, val)
    unpack(folder / "train" / f"{CLASSES[1]}.tar", folder / "train" / CLASSES[1])
    forms.write_files(folder / "train", forms.in_class_folders(train[-2:]))  # here it broke off


def hub_cache(folder, train, val):
    forms.parquet(folder.parent / "download", train, val)
    forms.into_hub_cache(folder.parent / "download", folder)


LEFT_BY_USERS = (
    unpacked_where_they_lay,
    unpacked_twice_where_they_lay,
    archive_beside_its_tars,
    half_unpacked,
    hub_cache,
)


@pytest.mark.parametrize("form", FORMS + LEFT_BY_USERS)
def test_every_form_gives_the_same_images_and_class_numbers(tmp_path, form, tiny_imagenet):
    forms.class_folders(tmp_path / "folders", TRAIN, VAL)
    form(tmp_path / "form", TRAIN, VAL)
    before = sorted((tmp_path / "form").rglob("*"))
    warnings = []
    splits = load(tmp_path / "form", warn=warnings.append)
    assert contents(splits.val) == expected(VAL)
    assert splits.train.num_classes == 4 and splits.train.targets.labels.tolist() == [photo.label for photo in TRAIN]
    folders = load(tmp_path / "folders").train
    assert all(torch.equal(splits.train.inputs[1, n][0], folders.inputs[1, n][0]) for n in range(len(TRAIN)))
    assert sorted((tmp_path / "form").rglob("*")) == before and not warnings


@pytest.mark.parametrize("form", FORMS)
def test_an_evaluation_needs_no_training_images(tmp_path, form):
    form(tmp_path, [], VAL)
    splits = load(tmp_path, training=False)
    assert contents(splits.val) == expected(VAL) and splits.train.num_classes == 4
    assert_refused(tmp_path, "no directory .*train")


def test_the_counts_are_stated_with_their_difference_from_imagenets_and_the_rest_is_named(tmp_path, capsys):
    archive_beside_its_tars(tmp_path, TRAIN, VAL)
    warnings = []
    load(tmp_path, warn=warnings.append)
    log = capsys.readouterr().out
    assert "32 training images of 4 classes" in log and "12 validation images of 4 classes" in log
    assert f"ignoring {tmp_path}/ILSVRC2012_img_train_t3.tar, {tmp_path}/train/n01440764.tar" in log
    assert f"1,281,167 training images in 1,000 classes, but {tmp_path}/train has 32 (1,281,135 fewer)" in warnings[0]
    assert "50,000 validation images" in warnings[1] and "12 (49,988 fewer) in 4" in warnings[1]


@pytest.mark.parametrize(
    ("form", "original", "copy"),
    [
        (forms.parquet, "data/train-00000-of-00002.parquet", "data/train-00000-of-00002 (1).parquet"),
        (archive_beside_its_tars, "train/n01440764.tar", "train/fish.tar"),
    ],
)
def test_a_copy_of_some_images_is_left_out(tmp_path, form, original, copy, tiny_imagenet):
    form(tmp_path, TRAIN, VAL)
    shutil.copy(tmp_path / original, tmp_path / copy)
    warnings = []
    assert load(tmp_path, warn=warnings.append).train.targets.labels.tolist() == [photo.label for photo in TRAIN]
    assert len(warnings) == 1 and copy in warnings[0]


@pytest.mark.parametrize(
    ("form", "folder"),
    [(forms.class_folders, "val"), (forms.official_unpacked, "val"), (forms.kaggle, "ILSVRC/Data/CLS-LOC/val")],
)
def test_an_evaluation_takes_the_validation_folder_itself(tmp_path, form, folder):
    form(tmp_path, TRAIN, VAL)
    assert contents(load(tmp_path / folder, training=False).val) == expected(VAL)
    assert_refused(tmp_path / folder, f"pass --data {(tmp_path / folder).parent},")


def test_data_further_down_are_pointed_to(tmp_path):
    hub_cache(tmp_path / "hub/datasets--a--b", TRAIN, VAL)
    snapshot = tmp_path / "hub/datasets--a--b/snapshots/b04c"
    assert_refused(tmp_path, f"pass --data {snapshot}$", training=False)
    assert contents(load(snapshot).val) == expected(VAL)


@pytest.mark.parametrize("training", [False, True])
@pytest.mark.parametrize("name", ["a-train.arrow", "default/0.0.0/b04c/a-train.arrow", "train/data-0-of-1.arrow"])
def test_arrow_files_are_refused_with_the_way_to_parquet(tmp_path, name, training):
    forms.write_files(tmp_path, {name: b"\xff\xff\xff\xff"})
    assert_refused(tmp_path, f"{name} is an Arrow file .*to_parquet", training=training)


def test_numbered_folders_in_a_doubtful_order_are_reported_with_remedies_that_work(tmp_path):
    photos = [photo._replace(label=number) for number, photo in enumerate(VAL)]
    forms.write_files(tmp_path / "val", {f"{photo.label}/{photo.name}": photo.data for photo in photos})

    def evaluate():
        warnings = []
        return contents(load(tmp_path, "imagefolder", training=False, warn=warnings.append).val), "".join(warnings)

    assert_refused(tmp_path, "directory 10 becomes class 2.* mv 9 09; .* as train/", training=False)
    shutil.copytree(tmp_path / "val", tmp_path / "train")
    as_text = sorted(range(12), key=str)
    assert evaluate()[0] == expected(photo._replace(label=as_text.index(photo.label)) for photo in photos)
    shutil.rmtree(tmp_path / "train")
    for number in range(10):
        (tmp_path / f"val/{number}").rename(tmp_path / f"val/0{number}")
    assert evaluate() == (expected(photos), "")

    shutil.rmtree(tmp_path / "val/01")
    assert "directory 02 becomes class 1" in evaluate()[1]
    (tmp_path / "LOC_synset_mapping.txt").write_text("\n".join(f"{number:02}" for number in range(12)))
    assert evaluate() == (expected([photos[0], *photos[2:]]), "")


FOLDER_NAMES = {"devkit": lambda photo: forms.DEVKIT_ORDER.index(photo.label) + 1, "one": lambda photo: "all"}


@pytest.mark.parametrize("train", [TRAIN, []], ids=["with training", "alone"])
@pytest.mark.parametrize("folders", FOLDER_NAMES)
def test_validation_folders_that_are_no_classes_need_a_label_file(tmp_path, folders, train):
    data = tmp_path / "data"
    forms.write_files(data / "train", forms.in_class_folders(train))
    forms.write_files(data / "val", {f"{FOLDER_NAMES[folders](photo)}/{photo.name}": photo.data for photo in VAL})
    assert_refused(data, "pass --val-labels FILE", training=bool(train))

    (tmp_path / "labels").write_text("".join(f"{photo.name} {CLASSES[photo.label]}\n" for photo in VAL))
    assert contents(load(data, val_labels=tmp_path / "labels", training=bool(train)).val) == expected(VAL)
    forms.write_files(data, forms.devkit_files(VAL))
    assert contents(load(data, training=bool(train)).val) == expected(VAL)


def test_folders_numbered_from_one_are_not_taken_for_stored_class_numbers(tmp_path):
    forms.webdataset(tmp_path, TRAIN, [])
    forms.write_files(tmp_path / "val", {f"{FOLDER_NAMES['devkit'](photo)}/{photo.name}": photo.data for photo in VAL})
    assert_refused(tmp_path, "are numbered 1 to 4, but the classes of .* 0 to 3")


def test_a_label_file_is_refused_for_images_of_one_name_in_several_folders(tmp_path):
    forms.write_files(tmp_path, {"val/a/1.jpg": VAL[0].data, "val/b/1.jpg": VAL[1].data, "labels": b"1.jpg a"})
    assert_refused(tmp_path, "cannot tell apart 2 images named '1'", val_labels=tmp_path / "labels", training=False)


@pytest.mark.parametrize("form", FORMS)
def test_the_default_data_set_names_the_option_for_imagenet(tmp_path, form):
    form(tmp_path, TRAIN, VAL)
    assert_refused(tmp_path, "pass --dataset imagenet", name="cifar100")


@pytest.mark.parametrize("form", [forms.official_unpacked, forms.kaggle])
def test_missing_validation_images_shift_neither_labels_nor_class_numbers(tmp_path, form):
    form(tmp_path, [], VAL)
    for photo in VAL:
        if photo.label == 0:
            next(tmp_path.rglob(photo.name)).unlink()
    splits = load(tmp_path, training=False)
    assert contents(splits.val) == expected(photo for photo in VAL if photo.label) and splits.train.num_classes == 4


@pytest.mark.parametrize("form", [forms.class_folders, forms.webdataset])
def test_a_list_of_all_classes_lets_a_model_be_evaluated_on_some(tmp_path, form):
    some = [photo for photo in VAL if photo.label in (1, 2)]
    form(tmp_path, [], some)
    (tmp_path / "LOC_synset_mapping.txt").write_text("\n".join(CLASSES))
    splits = load(tmp_path, training=False)
    assert contents(splits.val) == expected(some) and splits.train.num_classes == 4


def test_kaggles_labels_are_found_from_its_folder_of_images(tmp_path):
    forms.kaggle(tmp_path, TRAIN, VAL)
    images = tmp_path / "ILSVRC" / "Data" / "CLS-LOC"
    assert contents(load(images).val) == expected(VAL)
    roots = {"IMAGENET_VAL_ROOT": str(images / "val")}
    assert contents(load(None, environment=roots, training=False).val) == expected(VAL)


@pytest.mark.parametrize(
    "text",
    [
        "\ufeff" + "".join(f"{CLASSES[photo.label]}\r\n" for photo in VAL) + "\r\n",
        "".join(f"{photo.name} {photo.label}\n" for photo in VAL),
        "".join(f'"{photo.name}";"{CLASSES[photo.label]}"\n' for photo in VAL),
    ],
    ids=["tensorflow", "caffe", "spreadsheet"],
)
def test_other_label_files_are_given_by_name(tmp_path, text):
    forms.write_files(tmp_path / "train", forms.in_class_folders(TRAIN))
    forms.write_files(tmp_path / "val", forms.flat(VAL))
    assert_refused(tmp_path, "12 of 12 images have no label.*LOC_val_solution.csv.*--val-labels")
    (tmp_path / "labels.txt").write_bytes(text.encode())
    assert contents(load(tmp_path, val_labels=tmp_path / "labels.txt").val) == expected(VAL)


@pytest.mark.parametrize(
    ("heading", "line"),
    [
        ("Labels of 2012,,\n\nfile,label\n", "{name},{words}\n"),
        ("Image ID\tClass\n", "{name}\t{words}\t0.9\n"),
        ("# by hand\n", "{name} {words}\n"),
        ("", "{name};{number}.0\n"),
    ],
)
def test_headings_and_classes_of_several_words_shift_no_class_number(tmp_path, heading, line):
    words = ("sea lion", "sea otter", "tree frog", "wolf")
    lines = [line.format(name=photo.name, words=words[photo.label], number=photo.label) for photo in VAL]
    forms.write_files(tmp_path / "val", forms.flat(VAL))
    (tmp_path / "labels").write_text(heading + "".join(lines))
    splits = load(tmp_path, val_labels=tmp_path / "labels", training=False)
    assert contents(splits.val) == expected(VAL) and splits.train.num_classes == 4


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["synset", *(CLASSES[photo.label] for photo in VAL)], "expected WordNet IDs .* found 'synset'"),
        ([*(f"{photo.name} {photo.label}" for photo in VAL), "1.jpg N/A"], "expected class numbers .* found 'N/A'"),
        ([*(f"{photo.name} {photo.label}" for photo in VAL), f"{VAL[0].name} 0"], "has two classes, '3' and '0'"),
        ([photo.name for photo in VAL], "expected a class, found 'ILSVRC2012_val_00000001.JPEG'"),
    ],
    ids=["heading", "word", "twice", "no classes"],
)
def test_a_label_file_with_a_stray_line_is_refused(tmp_path, lines, message):
    forms.write_files(tmp_path / "val", forms.flat(VAL))
    (tmp_path / "labels").write_text("\n".join(lines))
    assert_refused(tmp_path, message, val_labels=tmp_path / "labels", training=False)


def test_images_of_one_name_in_a_tar_keep_their_own_labels(tmp_path):
    with tarfile.open(tmp_path / "val-0.tar", "w") as archive:
        for photo in VAL:
            forms.write_files(tmp_path / "sample", {"1.jpg": photo.data, "1.cls": str(photo.label).encode()})
            archive.add(tmp_path / "sample", "sample")
    assert contents(load(tmp_path, training=False).val) == expected(VAL)


def test_the_official_labels_are_refused_without_the_devkits_class_names(tmp_path):
    forms.official_unpacked(tmp_path, TRAIN, VAL)
    devkit = tmp_path / "ILSVRC2012_devkit_t12"
    shutil.move(devkit / "data" / "ILSVRC2012_validation_ground_truth.txt", tmp_path)
    assert contents(load(tmp_path).val) == expected(VAL)
    shutil.rmtree(devkit)
    assert_refused(tmp_path, "numbers the classes in the devkit's order.*meta.mat")


def test_numbers_name_class_folders_that_are_numbers(tmp_path):
    names = ("1", "2", "10", "3")
    forms.write_files(tmp_path / "train", {f"{names[photo.label]}/{photo.name}": photo.data for photo in TRAIN})
    forms.write_files(tmp_path / "val", forms.flat(VAL))
    (tmp_path / "labels").write_text("".join(f"{photo.name} {names[photo.label]}\n" for photo in VAL))
    renumbered = [photo._replace(label=sorted(names).index(names[photo.label])) for photo in VAL]
    assert contents(load(tmp_path, val_labels=tmp_path / "labels").val) == expected(renumbered)


def test_validation_folders_that_are_numbers_name_the_numbered_training_classes(tmp_path):
    photos = [photo._replace(label=number) for number, photo in enumerate(VAL)]  # as text, 10 comes before 2
    members = {f"{photo.label}.jpg": photo.data for photo in photos}
    members |= {f"{photo.label}.cls": str(photo.label).encode() for photo in photos}
    forms.write_files(tmp_path, {"train-0000.tar": forms.tar_of(members)})
    forms.write_files(tmp_path / "val", {f"{photo.label}/{photo.name}": photo.data for photo in photos})
    splits = load(tmp_path)
    assert splits.train.num_classes == 12 and contents(splits.val) == expected(photos)


ANIMALS = ["dog", "cat", "emu", "ant"]


def in_folders(photos, names):
    return {f"{names[photo.label]}/{photo.name}": photo.data for photo in photos}


def numbered_by(order, photos):
    return [photo._replace(label=order.index(ANIMALS[photo.label])) for photo in photos]


@pytest.mark.parametrize("folders", [ANIMALS, CLASSES, "0123"], ids=["names", "wordnet", "numbers"])
def test_validation_folders_get_the_numbers_of_parquet_files_with_unsorted_names(tmp_path, folders):
    forms.parquet(tmp_path, TRAIN, [], names=ANIMALS)
    forms.write_files(tmp_path / "val", in_folders(VAL, folders))
    assert contents(load(tmp_path).val) == expected(VAL)


def test_validation_parquet_files_are_matched_to_the_training_classes_by_name(tmp_path):
    forms.write_files(tmp_path / "folders" / "train", in_folders(TRAIN, ANIMALS))
    forms.parquet(tmp_path / "folders", [], VAL, names=ANIMALS)
    assert contents(load(tmp_path / "folders").val) == expected(numbered_by(sorted(ANIMALS), VAL))
    forms.parquet(tmp_path / "hub", TRAIN, [], names=ANIMALS)
    forms.parquet(tmp_path / "hub", [], numbered_by(ANIMALS[::-1], VAL), names=ANIMALS[::-1])
    assert contents(load(tmp_path / "hub").val) == expected(VAL)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["dog", "cat", "emu", "bee"], "no class 'ant' in"),
        (["dog", "cat", "emu", "emu"], "two classes with the same name"),
    ],
    ids=["unknown", "ambiguous"],
)
def test_validation_folders_that_parquet_files_do_not_name_are_refused(tmp_path, names, message):
    forms.parquet(tmp_path, TRAIN, [], names=names)
    forms.write_files(tmp_path / "val", in_folders(VAL, ANIMALS))
    assert_refused(tmp_path, message)


def test_parquet_files_of_one_split_must_number_their_classes_alike(tmp_path):
    forms.parquet(tmp_path / "hub", TRAIN, VAL, names=ANIMALS)
    forms.parquet(tmp_path / "other", TRAIN, VAL, names=sorted(ANIMALS))
    forms.parquet(tmp_path / "named", [photo._replace(label=ANIMALS[photo.label]) for photo in TRAIN], [])
    second = "data/train-00001-of-00002.parquet"
    shutil.copy(tmp_path / "other" / second, tmp_path / "hub" / second)
    assert_refused(tmp_path / "hub", f"{second}: class 0 is 'ant', but 'dog' in train-00000")
    shutil.copy(tmp_path / "named" / second, tmp_path / "hub" / second)
    assert_refused(tmp_path / "hub", "one uses class names and the other class numbers")


@pytest.mark.parametrize(
    ("form", "name", "length", "message"),
    [
        (forms.webdataset, "imagenet1k-train-0001.tar", 1700, "not a complete, uncompressed tar"),
        (forms.webdataset, "imagenet1k-train-0001.tar", 1024, "is truncated at byte 1024"),
        (forms.official_archives, "ILSVRC2012_devkit_t12.tar.gz", 100, "cannot be read"),
        (forms.parquet, "data/train-00001-of-00002.parquet", 2000, "not a complete Parquet file"),
    ],
)
def test_a_download_that_broke_off_is_named(tmp_path, form, name, length, message):
    form(tmp_path, TRAIN, VAL)
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:length])
    assert_refused(tmp_path, f"{name}: .*{message}")


def test_missing_and_compressed_shards_are_reported(tmp_path):
    forms.parquet(tmp_path / "hub", TRAIN, VAL)
    (tmp_path / "hub" / "data" / "train-00001-of-00002.parquet").unlink()
    warnings = []
    assert load(tmp_path / "hub", "imagefolder", warn=warnings.append).train.num_classes == 4
    assert len(warnings) == 1 and "complete the download" in warnings[0]
    assert_refused(tmp_path / "hub", "but should have 2; complete the download", needs_all_shards=True)
    forms.webdataset(tmp_path / "tars", TRAIN, VAL)
    (tmp_path / "tars" / "imagenet1k-train-0002.tar").unlink()
    load(tmp_path / "tars", "imagefolder", warn=warnings.append)
    assert len(warnings) == 2 and "has 6 files named like imagenet1k-train-0000.tar, but should have 7" in warnings[1]
    forms.write_files(tmp_path / "old", {"train_images_0.tar.gz": forms.tar_of(forms.flat(TRAIN), "w:gz")})
    assert_refused(tmp_path / "old", "decompress it")


def test_a_tar_is_indexed_once_until_it_changes(tmp_path, monkeypatch, cache):
    forms.webdataset(tmp_path, TRAIN, VAL)
    load(tmp_path)
    indexed = []
    index = tar_shards._index
    monkeypatch.setattr(tar_shards, "_index", lambda path: indexed.append(path.name) or index(path))
    assert load(tmp_path).train.size == 32 and not indexed
    forms.webdataset(tmp_path, TRAIN[:2], [])
    assert load(tmp_path).train.size == 29 and indexed == ["imagenet1k-train-0000.tar"]

    (cache / "file").touch()
    warnings = []
    splits = load(tmp_path, environment={"XDG_CACHE_HOME": str(cache / "file")}, warn=warnings.append)
    assert contents(splits.val) == expected(VAL) and "XDG_CACHE_HOME" in warnings[0]


@pytest.mark.integration
def test_batches_mix_the_classes_of_sorted_parquet_files_and_read_each_row_group_once(tmp_path, monkeypatch):
    train = forms.training_photos(per_class=24)
    forms.parquet(tmp_path / "hub", train, VAL)
    forms.class_folders(tmp_path / "folders", train, VAL)
    monkeypatch.setattr(parquet_shards, "WINDOW_BYTES", sum(len(photo.data) for photo in train) // 3)
    split = load(tmp_path / "hub").train
    reads = tmp_path / "reads"
    read_group = parquet_shards.ParquetImages._read_group

    def noted(images, number):
        with reads.open("a") as file:
            file.write(f"{number}\n")
        return read_group(images, number)

    monkeypatch.setattr(parquet_shards.ParquetImages, "_read_group", noted)
    sampler = TrainSampler(size=96, batch_size=8, order=split.shard_shuffle)
    folders = load(tmp_path / "folders").train
    for number, (images,) in MicrobatchFeed(split.inputs, sampler, stop_microbatch=12, workers=2):
        assert torch.equal(images, torch.stack([folders.inputs[key][0] for key in sampler.keys(number)]))
    batches = [sampler.indices(batch) for batch in range(12)]
    assert sorted(index for batch in batches for index in batch) == list(range(96))
    assert sum(len({train[index].label for index in batch}) for batch in batches) / 12 > 2.7
    assert split.shard_shuffle.window < 32 and len(reads.read_text().split()) <= 33


def test_a_new_run_refuses_parquet_files_whose_batches_would_have_few_classes(tmp_path, monkeypatch, capsys):
    train = [photo._replace(label=number // 2) for number, photo in enumerate(forms.training_photos(per_class=6))]
    forms.parquet(tmp_path / "hub", train, VAL, group_rows=2, names=list("abcdefghijkl"))
    monkeypatch.setattr(parquet_shards, "WINDOW_BYTES", 1)
    monkeypatch.chdir(tmp_path)
    command = "train_resnet.py --dataset imagenet --data hub --image-size 32 --workers 0 --batch-size 4 --no-plots"
    command += " --validate-every 0 --checkpoint ck --resume --max-steps"
    monkeypatch.setattr("sys.argv", [*command.split(), "1"])
    with pytest.raises(SystemExit, match="2"):
        train_resnet.main()
    assert "a batch mixes only about 4 of 12 classes; write the files again" in capsys.readouterr().err
    for flags in ("1 --shuffle shards", "2"):  # a typed order is obeyed, and its run resumes
        monkeypatch.setattr("sys.argv", f"{command} {flags}".split())
        train_resnet.main()
    assert (tmp_path / "ck" / "step-00000002").is_dir()


def test_weights_of_all_classes_are_evaluated_on_some_by_following_the_advice(tmp_path, monkeypatch, capsys):
    some = [[photo for photo in photos if photo.label in (1, 2)] for photos in (TRAIN, VAL)]
    forms.class_folders(tmp_path, *some)
    (tmp_path / "LOC_synset_mapping.txt").write_text("\n".join(CLASSES))
    model = resnet18(num_classes=4)
    model.fc.weight.data.zero_()
    model.fc.bias.data = torch.eye(4)[1]
    torch.save(model.state_dict(), tmp_path / "weights.pth")
    monkeypatch.chdir(tmp_path)
    command = "train_resnet.py --dataset imagenet --image-size 72 --workers 0 --evaluate --init weights.pth --data"
    monkeypatch.setattr("sys.argv", [*command.split(), "."])
    with pytest.raises(SystemExit) as stop:
        train_resnet.main()
    assert stop.value.code == 2
    assert "such as DIR/val, and list all" in capsys.readouterr().err
    monkeypatch.setattr("sys.argv", [*command.split(), "val"])
    train_resnet.main()
    assert f"acc {4 / 7:.4f}" in capsys.readouterr().out


def test_the_resnet_preset_trains_without_validation_images(tmp_path, monkeypatch, capsys):
    forms.write_files(tmp_path / "train", forms.in_class_folders(TRAIN))
    monkeypatch.chdir(tmp_path)
    command = "train_resnet.py --preset resnet50-imagenet --model resnet18 --data . --image-size 72 --device cpu"
    command += " --global-batch 2 --batch-size 2 --max-steps 1 --workers 0 --no-plots --checkpoint saved"
    monkeypatch.setattr("sys.argv", command.split())
    train_resnet.main()
    assert "continues without validation" in capsys.readouterr().out
    assert (tmp_path / "saved/step-00000001").is_dir()


@pytest.mark.parametrize("form", [forms.parquet, forms.class_folders])
def test_an_exif_tag_turns_images_from_parquet_but_not_from_folders(form, tmp_path):
    def tagged(photo):
        tags = Image.Exif()
        tags[ExifTags.Base.Orientation] = 6
        Image.open(BytesIO(photo.data)).convert("RGB").save(data := BytesIO(), "JPEG", exif=tags)
        return photo._replace(data=data.getvalue())

    photos = list(map(tagged, VAL))
    form(tmp_path, TRAIN, photos)
    images = datasets.load("imagenet", kind="images", data_dir=tmp_path).val.inputs.read
    stored = [Image.open(BytesIO(photo.data)) for photo in photos]
    expected = [image.rotate(-90, expand=True) if form is forms.parquet else image for image in stored]
    found = [images(index) for index in range(len(photos))]
    assert sorted(image.tobytes() for image in found) == sorted(image.tobytes() for image in expected)
