"""The parameters, buffers and extra state of a stage's modules, under their names in the whole model.

model.layer1.0.conv1.weight         a parameter: the optimiser updates it (`weights.py`)
model.layer1.0.bn1.running_mean     a statistic of a norm layer: replicas average it
model.quantiser.codes               any other buffer: replicas copy it from one replica (`replicas/buffers.py`)
model.quantiser._extra_state        likewise; what `get_extra_state` returns, as JSON in a tensor unless it is a tensor

A forward may assign a buffer anew, with any shape, or set it to None. So no buffer is kept here, only its `Home`.
"""

import json
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.replay.plan import EXTRA_STATE as EXTRA_STATE
from pipeline.stage.json_state import decode, encode

logger = get_logger(__name__)

Modules = Sequence[tuple[str, nn.Module]]  # (prefix of the module's names, module)

STATISTICS = ("running_mean", "running_var")
PACKED = b'["heturun extra state", '  # first bytes of a tensor that holds a non-tensor value as JSON
_warn_once = cache(logger.warning)


class Home(NamedTuple):
    """Where a module keeps a buffer, or its extra state."""

    module: nn.Module
    attribute: str

    @property
    def is_extra(self) -> bool:
        return self.attribute == EXTRA_STATE

    @property
    def is_persistent(self) -> bool:
        return self.attribute not in self.module._non_persistent_buffers_set

    @property
    def is_statistic(self) -> bool:
        """Whether the buffer holds or counts running statistics, in any module that has both of `STATISTICS`."""
        is_norm = all(name in self.module._buffers for name in STATISTICS)
        return is_norm and (self.attribute in (*STATISTICS, "num_batches_tracked") or not self.is_persistent)

    @property
    def buffer(self) -> Tensor | None:
        """The present buffer; None for extra state."""
        return self.module._buffers.get(self.attribute)

    @property
    def is_unset(self) -> bool:
        """Whether this is a persistent buffer that is None now, but that a forward may fill."""
        return self.buffer is None and self.is_persistent and not (self.is_extra or self.is_statistic)

    @property
    def takes_any_shape(self) -> bool:
        """Whether the present value is only a placeholder, or the module resizes its buffers when it loads them."""
        resizes = not self.is_statistic and _overrides(self.module, "_load_from_state_dict")
        return self.buffer is None or resizes or (self.buffer.numel() <= 1 and not self.is_statistic)

    def write(self, value: Tensor | None, device: torch.device | None) -> None:
        """Store a copy of `value`: in place if it fits, else on the device of the present value or on `device`."""
        present: Any = self.module.get_extra_state() if self.is_extra else self.buffer
        if isinstance(present, Tensor) and not present.is_meta:
            device = present.device
        if self.is_extra:
            state = unpacked(value, like=present, device=device)
            if _overrides(self.module, "set_extra_state"):
                self.module.set_extra_state(state.to(device, copy=True) if isinstance(state, Tensor) else state)
        elif value is None:
            self.module._buffers[self.attribute] = None
        else:
            converts = present is not None and present.is_floating_point() and value.is_floating_point()
            dtype = present.dtype if converts else value.dtype
            is_writable = present is not None and not present.is_meta and 0 not in present.stride()
            if is_writable and (present.shape, present.dtype) == (value.shape, dtype):
                present.data.copy_(value)  # `.data`: autograd has saved running statistics, but never reads them
            else:
                self.module._buffers[self.attribute] = value.to(device, dtype, copy=True)


def _overrides(module: nn.Module, method: str) -> bool:
    return getattr(getattr(module, method), "__func__", None) is not getattr(nn.Module, method)


def find_homes(modules: Modules) -> dict[str, Home]:
    """Return the homes of all extra state and all dense buffers, including buffers that are None or not persistent."""
    homes = {}
    for prefix, module in modules:
        for path, part in module.named_modules(remove_duplicate=False):
            names = [
                name
                for name, buffer in part._buffers.items()
                if buffer is None or (buffer.layout is torch.strided and not buffer.is_quantized)
            ]
            if _overrides(part, "get_extra_state"):
                names.append(EXTRA_STATE)
            for name in names:
                homes[f"{prefix}{path}.{name}" if path else prefix + name] = Home(part, name)
    return homes


def read_homes(homes: Mapping[str, Home], *, strict: bool = False) -> dict[str, Tensor | None]:
    """Return the present values. Extra state that cannot be stored is left out with a warning.

    Raises:
        UserError: in place of that warning, if `strict` is set.
    """
    values = {}
    for name, home in homes.items():
        value = home.module.get_extra_state() if home.is_extra else home.buffer
        try:
            values[name] = None if value is None and not home.is_extra else packed(value).detach()
        except TypeError as error:
            problem = (
                f"the extra state of {name.removeprefix('model.').rpartition('.')[0] or 'the model'} cannot be saved "
                f"or sent ({error}); make get_extra_state return tensors, numbers, strings, bytes or containers of "
                "these"
            )
            if strict:
                raise UserError(problem) from None
            _warn_once(problem)
    return values


def packed(value: Any) -> Tensor:
    """Return a tensor as it is, and any other value as JSON in a uint8 tensor; raises `TypeError` if not encodable."""
    if isinstance(value, Tensor):
        return value
    text = json.dumps(encode(value, strict=True, records=True)).encode()
    return torch.frombuffer(bytearray(PACKED + text + b"]"), dtype=torch.uint8)


def unpacked(value: Any, *, like: Any = None, device: torch.device | None = None) -> Any:
    """Invert `packed`; `like` and `device` are as in `decode`. Raises `UserError` if the JSON is damaged."""
    is_bytes = isinstance(value, Tensor) and value.dtype is torch.uint8 and value.dim() == 1
    if not is_bytes or bytes(value[: len(PACKED)].tolist()) != PACKED:
        return value
    try:
        return decode(parse_json(value.cpu().numpy().tobytes())[1], like=like, device=device)
    except (ValueError, TypeError, LookupError, RuntimeError, AttributeError) as error:
        raise UserError(f"a module's stored extra state is damaged ({error}); use an intact file") from None


def model_state(modules: Modules, aliases: frozenset[str], *, strict: bool = False) -> dict[str, Tensor]:
    """Return views of the parameters, persistent buffers and extra state, except those named in `aliases`."""
    state = {prefix + name: value for prefix, module in modules for name, value in module.state_dict().items()}
    tensors = {name: value for name, value in state.items() if not name.endswith(EXTRA_STATE)}
    tensors |= read_homes({name: home for name, home in find_homes(modules).items() if home.is_extra}, strict=strict)
    return {
        f"model.{name}": value for name, value in tensors.items() if name not in aliases and isinstance(value, Tensor)
    }


def buffer_names(modules: Modules) -> set[str]:
    """Return the names of all buffers, as in `model_state`."""
    return {f"model.{prefix}{name}" for prefix, module in modules for name, _ in module.named_buffers()}


def averaged_homes(modules: Modules) -> list[Home]:
    """Return the homes of the running means and variances of the norm layers, each once."""
    return [
        home
        for home in dict.fromkeys(find_homes(modules).values())
        if home.attribute in STATISTICS and home.is_statistic and home.is_persistent
    ]


def floating_buffers(homes: Sequence[Home]) -> list[Tensor]:
    """Return the `.data` of the floating-point buffers that these homes hold now."""
    return [buffer.data for home in homes if (buffer := home.buffer) is not None and buffer.is_floating_point()]


def copied(tensor: Tensor) -> Tensor:
    """Return a detached copy on the CPU."""
    return tensor.detach().to("cpu", copy=True)
