"""Write one small set of images in each of the forms in which ImageNet is shipped."""

import io
import json
import os
import tarfile
from typing import NamedTuple

import numpy as np
from PIL import Image

CLASSES = ("n01440764", "n02099601", "n03000684", "n07753592")
DEVKIT_ORDER = (2, 0, 3, 1)  # the class that the devkit numbers 1, 2 ...


class Photo(NamedTuple):
    name: str
    label: int
    data: bytes


def jpeg(seed, size=(96, 80), mode="RGB", **options):
    coarse = np.random.default_rng(seed).integers(256, size=(5, 6, 3), dtype=np.uint8)
    file = io.BytesIO()
    Image.fromarray(coarse).resize(size, Image.Resampling.BICUBIC).convert(mode).save(file, "JPEG", **options)
    return file.getvalue()


def training_photos(per_class=8):
    return [
        Photo(f"{name}_{number:02d}.JPEG", label, jpeg(100 * label + number))
        for label, name in enumerate(CLASSES)
        for number in range(per_class)
    ]


def validation_photos():
    labels = (3, 1, 0, 2, 2, 0, 1, 3, 1, 1, 0, 2)
    return [Photo(f"ILSVRC2012_val_{n:08d}.JPEG", label, jpeg(1000 + n)) for n, label in enumerate(labels, 1)]


def opened(photo):
    return Image.open(io.BytesIO(photo.data))


def truncated(photos, *indices):
    return [photo._replace(data=photo.data[:900]) if n in indices else photo for n, photo in enumerate(photos)]


def write_files(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


def tar_of(files, mode="w"):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode=mode) as archive:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return file.getvalue()


def devkit_files(val):
    from scipy.io import savemat

    rows = [(number, CLASSES[label], "a thing", 0) for number, label in enumerate(DEVKIT_ORDER, 1)]
    rows.append((len(rows) + 1, "n00001740", "entity", 4))
    fields = [(name, object) for name in ("ILSVRC2012_ID", "WNID", "words", "num_children")]
    meta = io.BytesIO()
    savemat(meta, {"synsets": np.array(rows, dtype=fields).reshape(-1, 1)})
    truth = "".join(f"{DEVKIT_ORDER.index(photo.label) + 1}\n" for photo in val)
    return {
        "ILSVRC2012_devkit_t12/data/meta.mat": meta.getvalue(),
        "ILSVRC2012_devkit_t12/data/ILSVRC2012_validation_ground_truth.txt": truth.encode(),
    }


def in_class_folders(photos):
    return {f"{CLASSES[photo.label]}/{photo.name}": photo.data for photo in photos}


def flat(photos):
    return {photo.name: photo.data for photo in photos}


def class_folders(folder, train, val):
    write_files(folder / "train", in_class_folders(train))
    write_files(folder / "val", in_class_folders(val))


def official_unpacked(folder, train, val):
    write_files(folder / "train", in_class_folders(train))
    write_files(folder / "val" / "ILSVRC2012_img_val", flat(val))
    write_files(folder, devkit_files(val))


def official_archives(folder, train, val):
    by_class = {
        f"{name}.tar": tar_of(flat(photo for photo in train[::-1] if photo.label == label))
        for label, name in enumerate(CLASSES)
    }
    if train:
        write_files(folder, {"ILSVRC2012_img_train.tar": tar_of(by_class)})
    archives = {
        "ILSVRC2012_img_val.tar": tar_of(flat(val[::-1])),
        "ILSVRC2012_img_train_t3.tar": tar_of(by_class),
        "ILSVRC2012_devkit_t12.tar.gz": tar_of(devkit_files(val), "w:gz"),
    }
    write_files(folder, archives)


def kaggle(folder, train, val):
    images = folder / "ILSVRC" / "Data" / "CLS-LOC"
    write_files(images / "train", in_class_folders(train))
    write_files(images / "val", flat(val))
    rows = [f"{photo.name[:-5]},{CLASSES[photo.label]} 8 1 49 27 {CLASSES[photo.label]} 1 2 3 4 \n" for photo in val]
    (folder / "LOC_val_solution.csv").write_text("ImageId,PredictionString\n" + "".join(rows[::-1]))
    (folder / "LOC_synset_mapping.txt").write_text("".join(f"{name} a thing, an item\n" for name in CLASSES))


def webdataset(folder, train, val):
    """Training shards of five images have .cls members, and validation shards only .json."""
    for split, photos in (("train", train), ("validation", val)):
        for start in range(0, len(photos), 5):
            members = {}
            for photo in photos[start : start + 5]:
                key = photo.name[:-5]
                if split == "train":
                    members[f"{key}.cls"] = str(photo.label).encode()
                members[f"{key}.jpg"] = photo.data
                members[f"{key}.json"] = json.dumps({"label": photo.label, "width": 96}).encode()
            write_files(folder, {f"imagenet1k-{split}-{start // 5:04d}.tar": tar_of(members)})


def parquet(folder, train, val, *, group_rows=3, names=None):
    import pyarrow as pa
    import pyarrow.parquet as pq

    features = {"image": {"_type": "Image"}, "label": {"names": names or [f"thing {name}" for name in "dcba"]}}
    (folder / "data").mkdir(parents=True, exist_ok=True)
    unlabelled = [photo._replace(label=-1) for photo in val]
    for split, photos in (("train", train), ("validation", val), ("test", unlabelled)):
        halves = (photos[: len(photos) // 2], photos[len(photos) // 2 :]) if photos else ()
        for number, half in enumerate(halves):
            images = [{"bytes": photo.data, "path": photo.name} for photo in half]
            table = pa.table({"image": images, "label": [photo.label for photo in half]})
            table = table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
            pq.write_table(table, folder / "data" / f"{split}-{number:05d}-of-00002.parquet", row_group_size=group_rows)


FORMS = (class_folders, official_unpacked, official_archives, kaggle, webdataset, parquet)


def into_hub_cache(download, repository, revision="b04c"):
    """Move a download to where `hf download` puts it without --local-dir, and return the snapshot."""
    for number, file in enumerate(sorted(path for path in download.rglob("*") if path.is_file())):
        blob = f"blobs/{revision}{number}"
        write_files(repository, {blob: file.read_bytes(), "refs/main": revision.encode()})
        link = repository / "snapshots" / revision / file.relative_to(download)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(repository / blob, link.parent))
        file.unlink()
    return repository / "snapshots" / revision
