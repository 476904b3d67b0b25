"""Initialise the adapters of a peft model on the meta device.

peft moves new adapters to their base layer's device, which discards their initial values. So once a base layer has been
read, peft wraps it a second time, and the model's adapter takes the values of that new one. This serves every method
and setting alike, also those that look at the base weight, as DoRA does.
"""

from __future__ import annotations

import sys
import warnings
import zlib
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from pipeline.errors import UserError
from pipeline.models.global_rng import seeded
from pipeline.models.layered import block_seed
from pipeline.models.origins import checksum
from pipeline.models.replay.released import give_value
from pipeline.models.replay.trial import explained
from pipeline.models.replay.units import copy_modules

REMEDY = "build this model with its weights, or give init= weights that include the adapter"


class Adapter(NamedTuple):
    """One adapter of one layer.

    Attributes:
        tuner: the `LoraModel` or the like that has made it.
        path: of the layer, in the tuner's model.
        parameters: by their names in the layer.
    """

    tuner: Any
    name: str
    path: str
    layer: Any
    parameters: dict[str, nn.Parameter]

    def initialise(self, missing: Collection[int], seed: int) -> None:
        """Give those of its parameters whose ids are `missing` their values, which depend on `seed` and their names.

        Raises:
            UserError: peft cannot do so without changing the base layer.
        """
        what = f"the adapter {self.name!r} of {self.path} cannot be initialised on the meta device"
        base, parent = copy_modules(self.layer.get_base_layer()), nn.Module()
        before, config = checksum(base.state_dict()), self.tuner.peft_config[self.name]
        more = {"parameter_name": self.layer.parameter_name} if hasattr(self.layer, "parameter_name") else {}
        seed, key = block_seed(seed, zlib.crc32(f"{self.path}.{self.name}".encode())), self.path.rpartition(".")[2]
        with explained(what, REMEDY), seeded(seed), torch.device("cpu"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # peft has given them once
            self.tuner._create_and_replace(config, self.name, base, key, parent, current_key=self.path, **more)
            values = {name: parent.get_parameter(f"{key}.{name}") for name in self.parameters}
        if checksum(base.state_dict()) != before:
            raise UserError(f"{what}, since its initialisation changes the base weight; {REMEDY}")
        for name, parameter in self.parameters.items():
            if values[name].is_meta or key in (getattr(config, "target_modules_to_tie", None) or ()):
                raise UserError(f"{what}, since it depends on another layer; {REMEDY}")
            if id(parameter) in missing:
                give_value(parameter, values[name].detach().to(parameter.dtype).contiguous())


def adapters_of(model: nn.Module) -> Iterator[Adapter]:
    """Yield the adapters that peft has added to the model's layers."""
    peft = sys.modules.get("peft.tuners.tuners_utils")
    if peft is None:
        return
    for tuner in (each for each in model.modules() if isinstance(each, peft.BaseTuner)):
        for path, layer in tuner.model.named_modules():
            for name in tuner.peft_config if isinstance(layer, tuner.tuner_layer_cls) else ():
                own = {
                    key: parameter
                    for key, parameter in layer.named_parameters()
                    if key.split(".")[0] != "base_layer" and name in key.split(".")
                }
                if own:
                    yield Adapter(tuner, name, path, layer, own)
