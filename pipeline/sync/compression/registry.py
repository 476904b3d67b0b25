"""The compressors by name: a new one is one new file with a class, and one line here.

Read by settings, which import no torch; `pipeline.sync.compression.make_compressor` makes them.
"""

from __future__ import annotations

from dataclasses import dataclass

from pipeline.core.registry import RegistryEntry, as_markdown, did_you_mean
from pipeline.errors import UserError


@dataclass(frozen=True, kw_only=True)
class CompressorEntry(RegistryEntry):
    """`home` makes one: of nothing, or of a number where it has one: NAME:NUMBER; `number` is that of NAME alone.

    needs_shapes: it needs the shapes of parameters, which servers do not keep.
    coarse: a message leaves out much of its input, which error feedback then delivers several updates late.
    """

    number: float | None = None
    needs_shapes: bool = False
    coarse: bool = False


COMPRESSORS: dict[str, CompressorEntry] = {
    "none": CompressorEntry(home="pipeline.sync.compression.cast:Uncompressed", help="all numbers as they are"),
    "fp16": CompressorEntry(
        home="pipeline.sync.compression.cast:Float16",
        help="all numbers, rounded to 16 bits with 11 of precision: a half of the bytes",
    ),
    "bf16": CompressorEntry(
        home="pipeline.sync.compression.cast:BFloat16",
        help="all numbers, rounded to 16 bits with the range of 32: a half of the bytes",
    ),
    "int8": CompressorEntry(
        home="pipeline.sync.compression.int8:Int8",
        help="all numbers, rounded to 8 bits, and the largest size of every 256: a quarter of the bytes",
    ),
    "int8-unbiased": CompressorEntry(
        home="pipeline.sync.compression.int8:UnbiasedInt8",
        help="the same, rounded up or down by chance: right on average, so that nothing has to be added later",
    ),
    "top-k": CompressorEntry(
        home="pipeline.sync.compression.sparsification:TopK",
        coarse=True,
        help="the largest numbers of each parameter and where they stand; `top-k:0.01`, one in a hundred, is a 50th of "
        "the bytes, and what `top-k` means",
        number=0.01,
    ),
    "random-k": CompressorEntry(
        home="pipeline.sync.compression.sparsification:RandomK",
        coarse=True,
        help="numbers that chance chooses, from a seed that is sent with them: `random-k:0.01` is a 100th of the bytes",
        number=0.01,
    ),
    "random-k-unbiased": CompressorEntry(
        home="pipeline.sync.compression.sparsification:unbiased",
        help="the same, each so many times as large that all are right on average",
        number=0.01,
    ),
    "qsgd": CompressorEntry(
        home="pipeline.sync.compression.qsgd:Qsgd",
        help="QSGD: b bits per number, rounded by chance to one of 2^(b-1) - 1 parts of the parameter's length and a "
        "sign; `qsgd:8` is a quarter of the bytes. ChocoSGD's `--quantize_level L` has 2^L - 1 parts and sends L + 1 "
        "bits: `qsgd:L+1`",
        number=8,
    ),
    "qsgd-biased": CompressorEntry(
        home="pipeline.sync.compression.qsgd:biased",
        help="the same, as much smaller as chance would make it longer",
        number=8,
    ),
    "natural": CompressorEntry(
        home="pipeline.sync.compression.natural:Natural",
        help="a power of two for every number, above or below it by chance: 9 bits",
    ),
    "terngrad": CompressorEntry(
        home="pipeline.sync.compression.terngrad:TernGrad",
        help="TernGrad: the largest size of a parameter, its negative or 0, by chance: a 16th of the bytes",
    ),
    "2bit": CompressorEntry(
        home="pipeline.sync.compression.two_bit:TwoBit",
        coarse=True,
        help="MXNet's: two bits per number, the threshold T with its sign or nothing: a 16th of the bytes. `2bit:0.5` "
        "is what `2bit` means; T is compared with gradients added up over a batch",
        number=0.5,
    ),
    "ternary": CompressorEntry(
        home="pipeline.sync.compression.ternary:Ternary",
        coarse=True,
        help="two bits per number, too: the mean size of the larger ones of a parameter with a sign, or nothing. There "
        "is no threshold to choose",
    ),
    "sign": CompressorEntry(
        home="pipeline.sync.compression.sign:ScaledSign",
        coarse=True,
        help="one bit per number, its sign, and their mean size per parameter: a 32nd of the bytes",
    ),
    "onebit": CompressorEntry(
        home="pipeline.sync.compression.onebit:OneBit",
        coarse=True,
        help="1-bit SGD: the sign, and the mean of the positive and of the negative numbers of each parameter",
    ),
    "low-rank": CompressorEntry(
        home="pipeline.sync.compression.low_rank:LowRank",
        help="PowerSGD's factors, each replica's own: matrices as products of two with `low-rank:4` columns; vectors "
        "as they are",
        number=4,
        needs_shapes=True,
    ),
}


def read_compressor(given: str) -> tuple[str, float | None]:
    """The name and the number of a compressor of the table.

    >>> read_compressor("sign"), read_compressor("top-k"), read_compressor("top-k:0.1")
    (('sign', None), ('top-k', 0.01), ('top-k', 0.1))

    Raises:
        UserError: an unknown one, or a number that is none or not wanted.
    """
    name, colon, text = given.partition(":")
    if name not in COMPRESSORS:
        raise UserError(f"--compressor {given}: choose from {', '.join(COMPRESSORS)}{did_you_mean(name, COMPRESSORS)}")
    usual = COMPRESSORS[name].number
    if not colon:
        return name, usual
    if usual is None:
        raise UserError(f"--compressor {given}: {name} has no number; give {name}")
    try:
        return name, float(text)
    except ValueError:
        raise UserError(f"--compressor {given}: {text!r} is not a number; give one as in {name}:{usual:g}") from None


def compressors_as_markdown() -> str:
    """The table of docs/compressors.md."""
    return as_markdown("| `--compressor` | what is sent |", COMPRESSORS.items())
