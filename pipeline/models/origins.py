"""Read a parameter from the weights that `init=` names, and record where it came from.

A frozen parameter whose bits have not changed since the read need not be stored or sent: its `Origin` stands for it.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import NamedTuple

import torch
from torch import Tensor, nn

from pipeline.core.startup import report_progress
from pipeline.errors import UserError
from pipeline.models.checksums import checksum
from pipeline.models.quantised import VALUE, Entries, Quantisation, scales_of, set_scales

Read = Callable[[str], Tensor]  # name in the source -> a tensor that no model holds
BASE = "base."  # key prefix, in place of "model.", of an origin that stands for a parameter


@dataclass(frozen=True)
class Origin:
    """Where a parameter's value comes from.

    Attributes:
        source: an absolute path or a name on the hub; "" for a source that may not last, such as a checkpoint.
        names: key of `Entries` -> name in the source, which has scales if it is quantised already.
        dtype: what the value is converted to, before any `quantisation`; "" keeps the stored dtype.
        checksum: the checksum of the value after that conversion. Quantising may round differently on another device.
        shapes: the shapes of the resulting `Entries`.
        converted_for: if the source does not store `names`, the transformers class whose conversion of it has them.
    """

    source: str
    names: Mapping[str, str]
    dtype: str
    quantisation: Quantisation | None = None
    checksum: int | None = None
    shapes: Mapping[str, list[int]] = field(default_factory=dict)
    converted_for: str = ""

    def fetch(self, read: Read, device: torch.device | str = "cpu") -> tuple[Entries, Origin]:
        """Read the parameter, quantising it on `device`; return it, and this origin with its checksum and shapes."""
        entries = {key: read(name) for key, name in self.names.items()}
        if self.dtype:
            entries[VALUE] = entries[VALUE].to(getattr(torch, self.dtype))
        digest = checksum(entries)
        report_progress()
        if self.quantisation is not None:
            entries = self.quantisation.apply(entries[VALUE].to(device))
        return entries, replace(
            self, checksum=digest, shapes={key: list(entry.shape) for key, entry in entries.items()}
        )

    def is_same_value(self, other: Origin) -> bool:
        """Whether both origins stand for the same value, wherever it is stored."""
        return (self.checksum, self.dtype, self.quantisation) == (other.checksum, other.dtype, other.quantisation)

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    def to_tensor(self) -> Tensor:
        """Return this origin as JSON in a tensor, which is stored and sent like any other tensor."""
        return torch.frombuffer(bytearray(self.to_json().encode()), dtype=torch.uint8)

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> Origin:
        """Invert `to_tensor`; raises `UserError` for anything else."""
        return cls.from_json(bytes(tensor.to(torch.uint8).flatten().tolist()))

    @classmethod
    def from_json(cls, text: str | bytes) -> Origin:
        """Invert `to_json`; raises `UserError` for anything else."""
        try:
            values = json.loads(text)
            return cls(**values | {"quantisation": values["quantisation"] and Quantisation(*values["quantisation"])})
        except (ValueError, TypeError, KeyError) as error:
            raise UserError(f"a frozen weight's metadata is damaged ({error}); use an intact checkpoint") from None


class Loaded(NamedTuple):
    """A parameter's origin, and the checksum that its `Entries` had in the model just after they were read."""

    origin: Origin
    bits: int | None


@dataclass
class Origins:
    """What a stage knows of the origins of its frozen parameters.

    Attributes:
        loaded: each of a parameter's names -> its origin and checksum.
        init: the run's --init, if the stage did not read those weights while it was built.
        self_contained: whether every parameter is stored by value, and never as its origin.
    """

    loaded: dict[str, Loaded] = field(default_factory=dict)
    init: str | None = None
    self_contained: bool = False

    @property
    def source(self) -> str | None:
        """Where this run's initial weights are, if that is known."""
        return self.init or next((loaded.origin.source for loaded in self.loaded.values()), None)


class StoredTensor(NamedTuple):
    """A tensor of the model that is stored in the weights that `init=` names."""

    origin: Origin
    read: Read

    @property
    def name(self) -> str:
        """The tensor's name in the source."""
        return self.origin.names[VALUE]

    def value(self) -> Tensor:
        """Return the tensor as it is stored."""
        return self.read(self.name)


def finish_loading(layer: nn.Module | None, entries: Entries, origin: Origin) -> Loaded:
    """Give a layer the scales among the fetched `entries`, if there are any, once its weight has their value."""
    if len(entries) == 1:
        return Loaded(origin, origin.checksum)
    set_scales(layer, {key: tensor for key, tensor in entries.items() if key != VALUE})
    return Loaded(origin, checksum({VALUE: entries[VALUE]} | scales_of(layer)))
