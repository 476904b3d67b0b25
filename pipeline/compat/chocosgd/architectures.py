"""ChocoSGD's architectures and data sets in one table: what each is called here, or that it is not here.

--arch wideresnet28 --wideresnet_widen_factor 10    ──►    --model wrn-28-10
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from pipeline.compat.flag_table import ParsedArgs
from pipeline.errors import UserError
from pipeline.models.registry import find_model


class Architecture(NamedTuple):
    """A family of --arch.

    pattern: of its names. model: ours, made of the groups of that and of flags; "" = it is not here. says: what
    docs/coming-from.md tells of it. flags: that it has; others have no effect. of: the kind of data that it is for.
    """

    pattern: str
    model: str
    doc: str
    flags: tuple[str, ...] = ()
    of: str = "small pictures"


class Data(NamedTuple):
    """A data set: our --dataset, "" = it is not here; `of` as of a network; `in_lmdb`: with --use_lmdb_data."""

    dataset: str
    doc: str
    of: str = "small pictures"
    in_lmdb: str = ""


UNSUPPORTED = "not here"
LARGE, TEXT = "large pictures", "text"
NETWORKS: dict[str, Architecture] = {
    "resnet20, any of 6n + 2": Architecture(
        r"resnet(\d+)", "choco-resnet{0}", "`choco-resnet20`; `--norm group` suits unequal data", ("norm",)
    ),
    "resnet18, 34, 50, 101, 152": Architecture(
        r"resnet(18|34|50|101|152)", "resnet{0}", "`resnet50`, with `--data imagenet`", of=LARGE
    ),
    "wideresnet28, any of 6n + 4": Architecture(
        r"wideresnet(\d+)",
        "wrn-{0}-{wideresnet_widen_factor}",
        "`wrn-28-10`; `--wideresnet_widen_factor`, `--drop_rate`",
        ("wideresnet_widen_factor", "drop_rate"),
    ),
    "densenet100, any of 6n + 4": Architecture(
        r"densenet(\d+)",
        "densenet-bc-{0}-{densenet_growth_rate}",
        "`densenet-bc-100-12`, with `--densenet_bc_mode True`; `--densenet_growth_rate`, `--drop_rate`",
        ("densenet_growth_rate", "densenet_bc_mode", "densenet_compression", "drop_rate"),
    ),
    "vgg11, 13, 16, 19, and _bn": Architecture(
        r"vgg(11|13|16|19)(_bn|)", "choco-vgg{0}{1}", "`choco-vgg16_bn`; `--drop_rate`, of its head", ("drop_rate",)
    ),
    "rnn_lm": Architecture(
        "rnn_lm",
        "lstm-{rnn_n_layers}-{rnn_n_hidden}",
        "`lstm-2-200`, with `--data wikitext2` or `ptb`; `--drop_rate` and `--rnn_...`",
        (
            *("drop_rate", "rnn_n_layers", "rnn_n_hidden", "rnn_bptt_len", "rnn_clip", "rnn_tie_weights"),
            "rnn_use_pretrained_emb",
        ),
        of=TEXT,
    ),
    "lenet, mlp": Architecture("lenet|mlp", "", UNSUPPORTED),
}
DATA: dict[str, Data] = {
    "cifar10": Data("cifar10", "the same"),
    "cifar100": Data("cifar100", "the same"),
    "fashion-mnist": Data("fashion-mnist", "new"),
    "imagenet": Data("imagenet", "the same, as folders of pictures or with `--use_lmdb_data`", LARGE, "imagenet-lmdb"),
    "wikitext2": Data("wikitext2", "the same, in torchtext's folder or alone; nothing is downloaded", of=TEXT),
    "ptb": Data("ptb", "the same, in torchtext's folder or alone; nothing is downloaded", of=TEXT),
    **dict.fromkeys(("mnist", "svhn", "stl10", "epsilon", "rcv1"), Data("", UNSUPPORTED)),
}


def find_architecture(args: ParsedArgs) -> Architecture:
    """The family that --arch is of, among those for such data.

    Raises:
        UserError: there is none of that name, or it is not here.
    """
    arch, of = args["arch"], find_dataset(args).of
    for network in NETWORKS.values():
        if network.of == of and network.model and re.fullmatch(network.pattern, arch):
            return network
    here = [name for name, network in NETWORKS.items() if network.model and network.of == of]
    known = any(re.fullmatch(network.pattern, arch) for network in NETWORKS.values())
    raise UserError(
        f"--arch {arch}: {UNSUPPORTED if known else 'unknown'} for --data {args['data']}; give {'; or '.join(here)}"
    )


def find_dataset(args: ParsedArgs) -> Data:
    """What --data is; raises as `find_architecture`."""
    data, here = args["data"], ", ".join(name for name, each in DATA.items() if each.dataset)
    if data not in DATA or not DATA[data].dataset:
        raise UserError(f"--data {data}: {UNSUPPORTED if data in DATA else 'unknown'}; give one of {here}")
    return DATA[data]


def dataset_name(args: ParsedArgs) -> str:
    """Our --dataset; raises as `find_architecture`."""
    data = find_dataset(args)
    return data.in_lmdb if args["use_lmdb_data"] and data.in_lmdb else data.dataset


def is_text(args: ParsedArgs) -> bool:
    """Whether a text is read; raises as `find_architecture`."""
    return find_dataset(args).of == TEXT


def model_argv(args: ParsedArgs) -> Iterator[str]:
    """Our options that say what is trained on what; raises as `find_architecture`."""
    network = find_architecture(args)
    if "densenet_bc_mode" in network.flags:
        for name, expected in (("densenet_bc_mode", True), ("densenet_compression", 0.5)):
            if args[name] != expected:
                raise UserError(f"--{name} {args[name]}: only DenseNet-BC is here, which halves; give {expected}")
    match = re.fullmatch(network.pattern, args["arch"])
    assert match is not None
    model = network.model.format(*match.groups(), **args.values)
    if find_model(model) is None:
        (near,) = (name for name, other in NETWORKS.items() if other is network)
        raise UserError(f"--arch {args['arch']}: there is none of so many layers; give {near}")
    yield from ("--model", model, "--dataset", dataset_name(args))
    if "norm" in network.flags:
        if args["norm"] not in ("batch", "group"):
            raise UserError(f"--norm {args['norm']}: expected batch or group; give one of them")
        yield from ("--norm", args["norm"])
    if "drop_rate" in network.flags and args["drop_rate"]:
        yield from ("--dropout", f"{args['drop_rate']:g}")
