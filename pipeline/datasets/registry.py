"""The registry of data sets. A new one is a file with a function `Options -> Splits`, and one entry here."""

from collections.abc import Mapping
from dataclasses import dataclass

from pipeline.core.registry import FilteredNames, RegistryEntry


@dataclass(frozen=True, kw_only=True)
class DatasetEntry(RegistryEntry):
    """A registered data set. `imagenet_style` files get loader processes and ImageNet's LR schedule."""

    imagenet_style: bool = False
    needs_directory: bool = False  # it cannot be loaded without --data


CIFAR = "`--data DIR` with torchvision's `cifar-10-batches-py` or `cifar-100-python`"
SYNTHETIC_HELP = "generated images or tokens, for benchmarks"

DATASETS: Mapping[str, dict[str, DatasetEntry]] = {  # kind of sample -> name -> entry
    "images": {
        "cifar10": DatasetEntry(
            entry_point="pipeline.datasets.vision.cifar:load_cifar10", help=CIFAR, needs_directory=True
        ),
        "cifar100": DatasetEntry(
            entry_point="pipeline.datasets.vision.cifar:load_cifar100", help=CIFAR, needs_directory=True
        ),
        "imagenet": DatasetEntry(
            entry_point="pipeline.datasets.vision.imagenet:load",
            help="`--data DIR` with class directories, the official tars, Kaggle's download, the Hub's Parquet files "
            "or WebDataset's tars",
            imagenet_style=True,
        ),
        "imagenet-lmdb": DatasetEntry(
            entry_point="pipeline.datasets.vision.imagenet_lmdb:load",
            help="`--data DIR` with `train.lmdb` and `val.lmdb`, in the tensorpack format that ChocoSGD uses",
            imagenet_style=True,
            needs_directory=True,
        ),
        "imagefolder": DatasetEntry(
            entry_point="pipeline.datasets.vision.imagefolder:load",
            help="`--data DIR` with `train/` and `val/` (or `test/`), or shards; for your own images, of any size",
            imagenet_style=True,
            needs_directory=True,
        ),
        "recordio": DatasetEntry(
            entry_point="pipeline.datasets.recordio.images:load",
            help="`--data DIR` with MXNet's `*train*.rec` and `*val*.rec`, or `--data FILE.rec`; "
            "`examples/mxnet/im2rec.py` creates them from directories",
            imagenet_style=True,
            needs_directory=True,
        ),
        "digits": DatasetEntry(
            entry_point="pipeline.datasets.vision.digits:load",
            help="scikit-learn's 1797 handwritten digits, upscaled to 32x32; nothing to download",
        ),
        "fashion-mnist": DatasetEntry(
            entry_point="pipeline.datasets.vision.fashion_mnist:load",
            help="70,000 images of clothes, from Debian's or Ubuntu's package `dataset-fashion-mnist`, or "
            "`--data DIR` with the four files",
        ),
        "synthetic": DatasetEntry(entry_point="pipeline.datasets.synthetic:load_images", help=SYNTHETIC_HELP),
    },
    "tokens": {
        "synthetic": DatasetEntry(entry_point="pipeline.datasets.synthetic:load_tokens", help=SYNTHETIC_HELP),
        "wiki": DatasetEntry(
            entry_point="pipeline.datasets.nlp.bert_shards:load",
            help="`--data DIR` with HDF5 shards in the format of NVIDIA's DeepLearningExamples",
            needs_directory=True,
        ),
        "wikitext2": DatasetEntry(
            entry_point="pipeline.datasets.nlp.language_modeling:load_wikitext2",
            help="for an lstm: `--data DIR` with `wiki.train.tokens` and `wiki.valid.tokens`, or torchtext's directory",
            needs_directory=True,
        ),
        "ptb": DatasetEntry(
            entry_point="pipeline.datasets.nlp.language_modeling:load_ptb",
            help="for an lstm: `--data DIR` with the Penn Treebank's `ptb.train.txt` and `ptb.valid.txt`",
            needs_directory=True,
        ),
    },
}
PHOTOS = FilteredNames(DATASETS["images"], lambda data: data.imagenet_style)
