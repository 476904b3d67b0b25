"""Registry of compressors. A new compressor is one file with a class, and one entry here.

The settings read this module without importing torch; `pipeline.sync.compression.make_compressor` builds a compressor.
"""

from dataclasses import dataclass

from pipeline.core.registry import RegistryEntry, did_you_mean
from pipeline.errors import UserError


@dataclass(frozen=True, kw_only=True)
class CompressorEntry(RegistryEntry):
    """What is known of a compressor without importing it; `entry_point` names its class or factory function.

    Attributes:
        number: the default of NUMBER in NAME:NUMBER; None if the compressor takes no argument.
        needs_shapes: whether the compressor needs the shapes of parameters, which parameter servers do not keep.
        coarse: whether a message drops much of its input, which error feedback then delivers several updates late.
    """

    number: float | None = None
    needs_shapes: bool = False
    coarse: bool = False


COMPRESSORS: dict[str, CompressorEntry] = {
    "none": CompressorEntry(entry_point="pipeline.sync.compression.cast:Uncompressed", help="no compression"),
    "fp16": CompressorEntry(
        entry_point="pipeline.sync.compression.cast:Float16",
        help="cast to float16 (11 bits of precision): 1/2 of the bytes",
    ),
    "bf16": CompressorEntry(
        entry_point="pipeline.sync.compression.cast:BFloat16",
        help="cast to bfloat16 (the range of float32): 1/2 of the bytes",
    ),
    "int8": CompressorEntry(
        entry_point="pipeline.sync.compression.int8:Int8",
        help="block-wise 8-bit quantisation (Dettmers et al., 2022), with one scale per 256 elements: 1/4 of the bytes",
    ),
    "int8-unbiased": CompressorEntry(
        entry_point="pipeline.sync.compression.int8:UnbiasedInt8",
        help="`int8` with stochastic rounding: unbiased, so it needs no error feedback",
    ),
    "top-k": CompressorEntry(
        entry_point="pipeline.sync.compression.sparsification:TopK",
        coarse=True,
        help="top-k sparsification (Stich et al., 2018): each parameter's elements of largest magnitude, and their "
        "indices. The default, `top-k:0.01`, keeps 1 %: 1/50 of the bytes",
        number=0.01,
    ),
    "random-k": CompressorEntry(
        entry_point="pipeline.sync.compression.sparsification:RandomK",
        coarse=True,
        help="random-k sparsification (Stich et al., 2018): random elements, and the seed that selects them. The "
        "default, `random-k:0.01`, sends 1/100 of the bytes",
        number=0.01,
    ),
    "random-k-unbiased": CompressorEntry(
        entry_point="pipeline.sync.compression.sparsification:unbiased",
        help="`random-k` scaled by n/k (Wangni et al., 2018): unbiased",
        number=0.01,
    ),
    "qsgd": CompressorEntry(
        entry_point="pipeline.sync.compression.qsgd:Qsgd",
        help="QSGD (Alistarh et al., 2017): stochastic quantisation to b bits (a sign and 2^(b-1) - 1 levels), scaled "
        "by the parameter's L2 norm. The default, `qsgd:8`, sends 1/4 of the bytes. ChocoSGD's `--quantize_level L` "
        "corresponds to `qsgd:L+1`",
        number=8,
    ),
    "qsgd-biased": CompressorEntry(
        entry_point="pipeline.sync.compression.qsgd:biased",
        help="`qsgd` scaled by 1/(1 + w), where w is its variance bound (Koloskova et al., 2019): biased, but "
        "contractive",
        number=8,
    ),
    "natural": CompressorEntry(
        entry_point="pipeline.sync.compression.natural:Natural",
        help="natural compression (Horvath et al., 2019): stochastic rounding to a power of two, 9 bits per element",
    ),
    "terngrad": CompressorEntry(
        entry_point="pipeline.sync.compression.terngrad:TernGrad",
        help="TernGrad (Wen et al., 2017): stochastic quantisation to 0 or plus or minus the parameter's largest "
        "magnitude: 1/16 of the bytes",
    ),
    "2bit": CompressorEntry(
        entry_point="pipeline.sync.compression.two_bit:TwoBit",
        coarse=True,
        help="MXNet's 2-bit compression (after Strom, 2015): quantisation to -T, 0 or +T, which sends 1/16 of the "
        "bytes. The default is `2bit:0.5`; the threshold T applies to gradients summed over a batch",
        number=0.5,
    ),
    "ternary": CompressorEntry(
        entry_point="pipeline.sync.compression.ternary:Ternary",
        coarse=True,
        help="ternary quantisation (Li et al., 2016): like `2bit`, with the threshold and scale derived from each "
        "parameter's mean magnitude",
    ),
    "sign": CompressorEntry(
        entry_point="pipeline.sync.compression.sign:ScaledSign",
        coarse=True,
        help="scaled sign (Karimireddy et al., 2019): one bit per element, and each parameter's mean magnitude: 1/32 "
        "of the bytes",
    ),
    "onebit": CompressorEntry(
        entry_point="pipeline.sync.compression.onebit:OneBit",
        coarse=True,
        help="1-bit SGD (Seide et al., 2014): one bit per element, and the means of each parameter's positive and "
        "negative elements",
    ),
    "low-rank": CompressorEntry(
        entry_point="pipeline.sync.compression.low_rank:LowRank",
        help="PowerSGD's low-rank factors (Vogels et al., 2019), computed per replica; the default is `low-rank:4`, "
        "and vectors are sent uncompressed",
        number=4,
        needs_shapes=True,
    ),
}


def read_compressor(given: str) -> tuple[str, float | None]:
    """Parse NAME or NAME:NUMBER into a registered compressor's name and its argument.

    >>> read_compressor("sign"), read_compressor("top-k"), read_compressor("top-k:0.1")
    (('sign', None), ('top-k', 0.01), ('top-k', 0.1))

    Raises:
        UserError: the name is unknown, or the argument is not a number or not expected.
    """
    name, colon, text = given.partition(":")
    if name not in COMPRESSORS:
        raise UserError(f"--compressor {given}: choose from {', '.join(COMPRESSORS)}{did_you_mean(name, COMPRESSORS)}")
    default = COMPRESSORS[name].number
    if not colon:
        return name, default
    if default is None:
        raise UserError(f"--compressor {given}: {name} takes no parameter; use {name}")
    try:
        return name, float(text)
    except ValueError:
        raise UserError(
            f"--compressor {given}: {text!r} is not a number; use a number, as in {name}:{default:g}"
        ) from None
