"""Tables that map ChocoSGD's architectures and data sets to heturun's.

--arch wideresnet28 --wideresnet_widen_factor 10    ──►    --model wrn-28-10
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from pipeline.compat.flag_table import ParsedArgs
from pipeline.errors import UserError
from pipeline.zoo.registry import find_model


class Architecture(NamedTuple):
    """A family of --arch values.

    Attributes:
        pattern: regular expression for its names.
        model: format string for heturun's --model, filled from the pattern's groups and the flags; "" if unsupported.
        doc: its entry in the manual's table.
        flags: the architecture flags that apply to it.
        domain: the kind of data it is for.
    """

    pattern: str
    model: str
    doc: str
    flags: tuple[str, ...] = ()
    domain: str = "small images"


class Data(NamedTuple):
    """A --data value.

    Attributes:
        dataset: heturun's --dataset; "" if unsupported.
        doc: its entry in the manual's table.
        domain: the kind of data, as in `Architecture`.
        in_lmdb: heturun's --dataset under --use_lmdb_data, if there is one.
    """

    dataset: str
    doc: str
    domain: str = "small images"
    in_lmdb: str = ""


UNSUPPORTED = "not supported"
LARGE = "large images"
TEXT = "text"
NETWORKS: dict[str, Architecture] = {
    "resnet20, any of 6n + 2": Architecture(
        r"resnet(\d+)", "choco-resnet{0}", "`choco-resnet20`; `--norm group` suits non-IID data", ("norm",)
    ),
    "resnet18, 34, 50, 101, 152": Architecture(
        r"resnet(18|34|50|101|152)", "resnet{0}", "`resnet50`, with `--data imagenet`", domain=LARGE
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
        r"vgg(11|13|16|19)(_bn|)",
        "choco-vgg{0}{1}",
        "`choco-vgg16_bn`; `--drop_rate` applies to its classifier",
        ("drop_rate",),
    ),
    "rnn_lm": Architecture(
        "rnn_lm",
        "lstm-{rnn_n_layers}-{rnn_n_hidden}",
        "`lstm-2-200`, with `--data wikitext2` or `ptb`; `--drop_rate` and `--rnn_...`",
        (
            *("drop_rate", "rnn_n_layers", "rnn_n_hidden", "rnn_bptt_len", "rnn_clip", "rnn_tie_weights"),
            "rnn_use_pretrained_emb",
        ),
        domain=TEXT,
    ),
    "lenet, mlp": Architecture("lenet|mlp", "", UNSUPPORTED),
}
DATA: dict[str, Data] = {
    "cifar10": Data("cifar10", "the same"),
    "cifar100": Data("cifar100", "the same"),
    "fashion-mnist": Data("fashion-mnist", "new"),
    "imagenet": Data("imagenet", "the same, as image directories or with `--use_lmdb_data`", LARGE, "imagenet-lmdb"),
    "wikitext2": Data(
        "wikitext2", "the same, in torchtext's directory layout or as plain files; nothing is downloaded", domain=TEXT
    ),
    "ptb": Data(
        "ptb", "the same, in torchtext's directory layout or as plain files; nothing is downloaded", domain=TEXT
    ),
    **dict.fromkeys(("mnist", "svhn", "stl10", "epsilon", "rcv1"), Data("", UNSUPPORTED)),
}


def find_architecture(args: ParsedArgs) -> Architecture:
    """Return the family of --arch among those that suit --data.

    Raises:
        UserError: the architecture is unknown or unsupported.
    """
    arch = args["arch"]
    domain = find_dataset(args).domain
    for network in NETWORKS.values():
        if network.domain == domain and network.model and re.fullmatch(network.pattern, arch):
            return network
    supported = [name for name, network in NETWORKS.items() if network.model and network.domain == domain]
    known = any(re.fullmatch(network.pattern, arch) for network in NETWORKS.values())
    raise UserError(
        f"--arch {arch}: {UNSUPPORTED if known else 'unknown'} for --data {args['data']}; use {'; or '.join(supported)}"
    )


def find_dataset(args: ParsedArgs) -> Data:
    """Return the table entry of --data; raise `UserError` if it is unknown or unsupported."""
    data = args["data"]
    supported = ", ".join(name for name, data_set in DATA.items() if data_set.dataset)
    if data not in DATA or not DATA[data].dataset:
        raise UserError(f"--data {data}: {UNSUPPORTED if data in DATA else 'unknown'}; use one of {supported}")
    return DATA[data]


def dataset_name(args: ParsedArgs) -> str:
    """Return heturun's --dataset for --data."""
    data = find_dataset(args)
    return data.in_lmdb if args["use_lmdb_data"] and data.in_lmdb else data.dataset


def is_text(args: ParsedArgs) -> bool:
    """Return whether --data is a language-modelling corpus."""
    return find_dataset(args).domain == TEXT


def model_argv(args: ParsedArgs) -> Iterator[str]:
    """Yield heturun's options for the model and the data set; raise `UserError` for unsupported ones."""
    network = find_architecture(args)
    if "densenet_bc_mode" in network.flags:
        for name, expected in (("densenet_bc_mode", True), ("densenet_compression", 0.5)):
            if args[name] != expected:
                raise UserError(
                    f"--{name} {args[name]}: only DenseNet-BC with compression 0.5 is supported; use {expected}"
                )
    match = re.fullmatch(network.pattern, args["arch"])
    assert match is not None
    model = network.model.format(*match.groups(), **args.values)
    if find_model(model) is None:
        (family,) = (name for name, other in NETWORKS.items() if other is network)
        raise UserError(f"--arch {args['arch']}: unsupported depth; use {family}")
    yield from ("--model", model, "--dataset", dataset_name(args))
    if "norm" in network.flags:
        if args["norm"] not in ("batch", "group"):
            raise UserError(f"--norm {args['norm']}: unknown normalisation; use batch or group")
        yield from ("--norm", args["norm"])
    if "drop_rate" in network.flags and args["drop_rate"]:
        yield from ("--dropout", f"{args['drop_rate']:g}")
