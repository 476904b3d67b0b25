"""Keep samples as they were before a collator got them, so that they can be collated again.

A collator may change anything in a sample: pop a nested key, read a file to its end, or decode an image. A *sealed*
sample is a pickle, from which each further call of the collator gets a deep copy.
"""

import io
import pickle
from collections import UserDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import FunctionType
from typing import Any, override

from PIL import Image

from pipeline.loading.collate import mapping_like
from pipeline.loading.copies import encoded_bytes, is_undecoded_image
from pipeline.loading.startup_process import ResultPickler


@dataclass(frozen=True)
class _Sealed:
    """A pickled sample. As bytes, it leaves a loader's process through a pipe, and takes no shared memory."""

    data: bytes


def sealed(samples: Sequence[Any]) -> list[Any] | None:
    """Return the samples in a form that `copies_of` copies deeply; None if any sample cannot be pickled."""
    try:
        kept = [sample if isinstance(sample, _Sealed) else _seal(sample) for sample in samples]
        copies_of(kept[:1])  # some classes fail only when they are unpickled
    except Exception:  # a sample's own class may raise anything
        return None
    return kept


def copies_of(samples: Sequence[Any]) -> list[Any]:
    """Return samples that a collator may change. In an unsealed sample, only the dicts and lists are copied."""
    return [pickle.loads(sample.data) if isinstance(sample, _Sealed) else _copy_of(sample) for sample in samples]


def _copy_of(sample: Any) -> Any:
    if not isinstance(sample, Mapping):
        return _copy_of_containers(sample)  # a pack of samples is a list of dicts
    values = {key: _copy_of_containers(value) for key, value in sample.items()}
    if isinstance(sample, UserDict):  # such as a tokenizer's output, whose methods a collator may use
        return mapping_like(sample, values)
    return values


def _copy_of_containers(value: Any) -> Any:
    if type(value) is dict:
        return {key: _copy_of_containers(item) for key, item in value.items()}
    if type(value) is not list:
        return value
    if value and type(value[0]) in (dict, list):
        return [_copy_of_containers(item) for item in value]
    return value.copy()


def _seal(sample: Any) -> _Sealed:
    file = io.BytesIO()
    _SamplePickler(file, pickle.HIGHEST_PROTOCOL).dump(sample)
    return _Sealed(file.getvalue())


class _SamplePickler(ResultPickler):
    """Leaves an opened image undecoded: decoding is the collator's work, and so is the error of a damaged file."""

    @override
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, FunctionType):  # the base class would search for each sample's closure, and keep it
            return NotImplemented
        if not is_undecoded_image(value):
            return super().reducer_override(value)
        if value.decoderconfig:
            raise pickle.PicklingError("cannot pickle a PIL image without decoding it once draft() has been called")
        return _opened_image, (encoded_bytes(value), value.tell(), value.filename, value.info)


def _opened_image(data: bytes, frame: int, filename: str, info: dict[Any, Any]) -> Image.Image:
    image = Image.open(io.BytesIO(data))
    image.seek(frame)
    image.filename = filename
    image.info = info
    return image
