"""MXNet's im2rec.py on heturun, with the same flags and file formats. It needs neither MXNet nor OpenCV.

python3 examples/mxnet/im2rec.py --list --recursive --train-ratio 0.95 pets images    # pets_{train,val}.lst
python3 examples/mxnet/im2rec.py --resize 480 --num-thread 16 pets images             # .rec and .idx of each
python3 train_resnet.py --dataset recordio --data pets_train.rec

With --pass-through, the output equals MXNet's byte for byte.
"""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from pipeline.core.io.text_files import open_text
from pipeline.datasets.recordio.files import RecordWriter
from pipeline.datasets.recordio.index_files import list_line, read_list
from pipeline.datasets.recordio.packing import Encoding, encode_records, list_images, shuffled, split_lists
from pipeline.errors import UserError

LOG_EVERY = 1000  # records


def main(argv: Sequence[str]) -> int:
    """Return the exit status: 1 if there is no list, 2 for bad input, such as a list of which nothing is packed."""
    args = parse(argv)
    try:
        return make_lists(args) if args.list else pack_lists(args)
    except (UserError, OSError) as error:
        return report(error)


def report(error: Exception) -> int:
    """Print an error in one line, and return its exit status."""
    sys.stdout.flush()
    print(f"im2rec.py: error: {error}", file=sys.stderr)
    return 2


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Create image lists, or pack them into RecordIO files")
    parser.add_argument("prefix", type=Path, help="path prefix of the lists and records, or a directory of lists")
    parser.add_argument("root", type=Path, help="directory of the images")
    lists = parser.add_argument_group("lists")
    lists.add_argument("--list", action="store_true", help="create lists instead of packing all PREFIX*.lst files")
    lists.add_argument("--exts", nargs="+", default=[".jpeg", ".jpg", ".png"], help="image file extensions")
    lists.add_argument("--chunks", type=int, default=1, help="number of lists")
    lists.add_argument("--train-ratio", type=float, default=1.0, help="fraction of images to train on")
    lists.add_argument("--test-ratio", type=float, default=0.0, help="fraction of images to test on")
    lists.add_argument(
        "--recursive", action="store_true", help="search subdirectories of ROOT, giving each its own label"
    )
    lists.add_argument("--no-shuffle", dest="shuffle", action="store_false", help="keep the images sorted by name")
    records = parser.add_argument_group("records")
    records.add_argument("--pass-through", action="store_true", help="store files as they are")
    records.add_argument(
        "--resize", type=int, default=0, help="resize the shorter side to this length; 0: keep the size"
    )
    records.add_argument("--center-crop", action="store_true", help="crop to the central square")
    records.add_argument("--quality", type=int, default=95, help="JPEG quality, 1 to 100, or PNG compression, 1 to 9")
    records.add_argument("--num-thread", type=int, default=1, help="encoding processes; the order is preserved")
    records.add_argument("--color", type=int, default=1, choices=[-1, 0, 1], help="1: colour, 0: grey, -1: unchanged")
    records.add_argument("--encoding", default=".jpg", choices=[".jpg", ".png"], help="format of the stored images")
    records.add_argument("--pack-label", action="store_true", help="store all of each image's labels")
    return parser.parse_args(argv)


def make_lists(args: argparse.Namespace) -> int:
    if args.chunks < 1:
        raise UserError(f"--chunks is {args.chunks}; use 1 or more")
    for option, share in (("--train-ratio", args.train_ratio), ("--test-ratio", args.test_ratio)):
        if not 0 <= share <= 1:
            raise UserError(f"{option} is {share:g}; use a fraction from 0 to 1")
    images, folders = list_images(args.root, [suffix.lower() for suffix in args.exts], recursive=args.recursive)
    if not images:
        raise UserError(f"{args.root}: no images ({' '.join(args.exts)}) found; --recursive searches subdirectories")
    if args.recursive:
        for label, folder in enumerate(folders):
            print(folder, label)
    images = shuffled(images) if args.shuffle else images
    for name, listed in split_lists(images, chunks=args.chunks, train=args.train_ratio, test=args.test_ratio):
        path = Path(f"{os.path.abspath(args.prefix)}{name}.lst")
        path.write_text("".join(map(list_line, listed)), encoding="utf-8", errors="surrogateescape")
    return 0


def pack_lists(args: argparse.Namespace) -> int:
    lists = find_lists(args.prefix)
    status = 0
    for path in lists:
        print(f"Creating .rec file from {path} in {path.parent}")
        try:
            pack_list(path, args)
        except UserError as error:  # the other lists may be fine
            status = report(error)
    if not lists:
        print(f"Did not find and list file with prefix {args.prefix}")
    return status if lists else 1


def find_lists(prefix: Path) -> list[Path]:
    """Return all lists in the folder `prefix`; if it has none or is no folder, the lists PREFIX*.lst."""
    prefix = prefix.absolute()
    inside = [path for path in prefix.glob("*.lst") if path.is_file()]
    beside = [path for path in prefix.parent.glob("*.lst") if path.is_file() and path.name.startswith(prefix.name)]
    return sorted(inside or beside)


def pack_list(path: Path, args: argparse.Namespace) -> None:
    """Write the .rec and .idx of a list; if no image is packed, raise `UserError` and leave existing ones alone."""
    encoding = Encoding(
        pass_through=args.pass_through,
        center_crop=args.center_crop,
        resize=args.resize,
        color=args.color,
        quality=args.quality,
        suffix=args.encoding,
    )
    begin = time.time()
    count = 0
    malformed: list[str] = []
    unreadable: list[str] = []

    def skip_line(message: str) -> None:
        malformed.append(message)
        print(f"{path}: {message}")

    def skip_image(message: str) -> None:
        unreadable.append(message)
        print(message)

    with open_text(path, errors="surrogateescape") as lines:
        images = list(read_list(lines, skip_line))
    with RecordWriter(path.with_suffix("")) as writer:
        made = encode_records(
            images, args.root, encoding, all_labels=args.pack_label, processes=args.num_thread, say=skip_image
        )
        for number, record in made:
            writer.write(number, record)
            if count % LOG_EVERY == 0:
                before = begin
                begin = time.time()
                print(f"time: {begin - before}  count: {count}")
            count += 1
        if not count:
            why = "it is empty"
            if unreadable:
                why = f"none of its images can be read; are its paths relative to {args.root}?"
            elif malformed:
                why = f"none of its lines can be read ({malformed[0]})"
            raise UserError(f"{path}: no records were written: {why}")
    if malformed or unreadable:
        print(f"{path}: packed {count} of {len(images) + len(malformed)} lines; the skipped lines are listed above")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
