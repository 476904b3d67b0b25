"""The values of `--activation-compression`, and the size of the messages under each."""

from collections.abc import Mapping
from types import MappingProxyType

BYTES_PER_VALUE: Mapping[str, float] = MappingProxyType({"bf16": 2.0, "int8": 1 + 4 / 256})  # a scale per 256 values
MIN_VALUES = 4096  # smaller tensors are sent as they are


def compressed_share(compression: str, *, wide: float, half: float) -> float:
    """Return the share of a message's bytes that is left after compression.

    Args:
        wide, half: the shares of the message's bytes in compressible tensors of float32, and of 16-bit floats.

    >>> compressed_share("bf16", wide=0.5, half=0.25)
    0.75
    """
    size = BYTES_PER_VALUE[compression]
    return 1 - wide * (1 - size / 4) - half * (1 - size / 2)
