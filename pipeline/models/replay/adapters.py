"""Initialise the adapters of a peft model whose base weights are read after peft has wrapped it.

On the meta device, new adapters have no values. So once a base layer has been read, peft wraps it a second time, and
the model's adapter takes the values of the new adapter. This serves every method and setting, also those that read the
base weight, as DoRA does. An adapter that already has values takes only the values that follow from the base weight.
"""

import sys
import warnings
import zlib
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from pipeline.errors import UserError
from pipeline.models.checksums import checksum
from pipeline.models.global_rng import seeded
from pipeline.models.layered import block_seed
from pipeline.models.replay.released import give_value
from pipeline.models.replay.trial import explained
from pipeline.models.replay.units import copy_modules
from pipeline.models.tensor_subclasses import flattened

REMEDY = "build this model with its weights, as from_pretrained does, or set init= to weights that include the adapter"
SAME_VALUE = 1e-2  # largest relative difference between two devices' results, in 16 bits


class Adapter(NamedTuple):
    """One adapter of one layer.

    Attributes:
        tuner: the `LoraModel` or the like that has made the adapter.
        path: the layer's path in the tuner's model.
        parameters: the adapter's parameters, by their names in the layer.
    """

    tuner: Any
    name: str
    path: str
    layer: Any
    parameters: dict[str, nn.Parameter]

    def initialise(self, missing: Collection[int], seed: int) -> None:
        """Initialise the parameters whose ids are in `missing`; their values depend on `seed` and their names.

        Raises:
            UserError: peft cannot do so without changing the base layer.
        """
        values = self.new_values(seed)
        tied = getattr(self.tuner.peft_config[self.name], "target_modules_to_tie", None) or ()
        for name, parameter in self.parameters.items():
            if values[name].is_meta or self.path.rpartition(".")[2] in tied:
                raise UserError(f"{self._failure}, since it depends on another layer; {REMEDY}")
            if id(parameter) in missing:
                give_value(parameter, values[name].to(parameter.dtype).contiguous())

    def new_values(self, seed: int) -> dict[str, Tensor]:
        """Return the parameters of such an adapter that peft adds to the base layer now; raises as `initialise`."""
        base = copy_modules(self.layer.get_base_layer())
        before = checksum(flattened(base.state_dict()))
        parent = nn.Module()
        key = self.path.rpartition(".")[2]
        config = self.tuner.peft_config[self.name]
        more = {"parameter_name": self.layer.parameter_name} if hasattr(self.layer, "parameter_name") else {}
        seed = block_seed(seed, zlib.crc32(f"{self.path}.{self.name}".encode()))
        with explained(self._failure, REMEDY), seeded(seed), torch.device("cpu"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # peft has given these warnings once already
            self.tuner._create_and_replace(config, self.name, base, key, parent, current_key=self.path, **more)
            values = {name: parent.get_parameter(f"{key}.{name}").detach() for name in self.parameters}
        if checksum(flattened(base.state_dict())) != before:
            raise UserError(f"{self._failure}, since its initialisation changes the base weight; {REMEDY}")
        return values

    def loses_its_base(self, replaced: Collection[int]) -> bool:
        """Whether the adapter has values, and the `replaced` ids include its base layer's tensors but not its own."""
        base = list(self.layer.get_base_layer().parameters())
        if any(tensor.is_meta for tensor in (*base, *self.parameters.values())):
            return False
        is_replaced = any(id(parameter) in replaced for parameter in self.parameters.values())
        return not is_replaced and any(id(tensor) in replaced for tensor in base)

    @property
    def _failure(self) -> str:
        return f"the adapter {self.name!r} of {self.path} cannot be initialised for the weights loaded from init="


class DerivedValues:
    """The parameters that peft has computed from base weights which are about to be replaced, as DoRA's magnitudes.

    They are recognised by having the same values in a new adapter, which random and trained parameters do not.
    """

    def __init__(self, adapters: Iterable[Adapter]) -> None:
        self._derived: list[tuple[Adapter, dict[str, Tensor]]] = []
        for adapter in adapters:
            derived = {}
            for name, value in adapter.new_values(seed=0).items():
                parameter = adapter.parameters[name]
                if value.any() and torch.allclose(parameter, value.to(parameter), rtol=SAME_VALUE):
                    derived[name] = value
            if derived:
                self._derived.append((adapter, derived))

    def update(self) -> None:
        """Compute these parameters again, from the new base weights."""
        for adapter, before in self._derived:
            for name, value in adapter.new_values(seed=0).items():
                if name in before and not torch.equal(value, before[name]):
                    adapter.parameters[name].detach().copy_(value)


def adapter_parameters(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield the parameters of peft's adapters, and of its prompts unless they were copied from the embeddings."""
    for adapter in adapters_of(model):
        yield from adapter.parameters.values()
    wrapper: Any = model
    if "prompt_encoder" in model._modules and hasattr(model, "peft_config"):
        for name, encoder in wrapper.prompt_encoder.items():
            if getattr(wrapper.peft_config[name], "prompt_tuning_init", "RANDOM") == "RANDOM":
                yield from encoder.parameters()


def adapters_of(model: nn.Module) -> Iterator[Adapter]:
    """Yield the adapters that peft has added to the model's layers."""
    for tuner in _tuners_of(model):
        for path, layer in tuner.model.named_modules():
            if not isinstance(layer, tuner.tuner_layer_cls):
                continue
            for name in tuner.peft_config:
                parameters = {
                    key: parameter
                    for key, parameter in layer.named_parameters()
                    if key.split(".")[0] != "base_layer" and name in key.split(".")
                }
                if parameters:
                    yield Adapter(tuner, name, path, layer, parameters)


def _tuners_of(model: nn.Module) -> Iterator[Any]:
    """Yield the model's tuners, and stand-ins for the tuners that `add_adapter` has used and discarded."""
    peft = sys.modules.get("peft.tuners.tuners_utils")
    if peft is None:
        return
    from peft.mapping import PEFT_TYPE_TO_TUNER_MAPPING

    tuners = [module for module in model.modules() if isinstance(module, peft.BaseTuner)]
    yield from tuners
    in_tuners = {id(module) for tuner in tuners for module in tuner.modules()}
    for module in model.modules():
        configs = vars(module).get("peft_config")
        if id(module) in in_tuners or not isinstance(configs, dict):
            continue
        for name, config in configs.items():
            kind: Any = PEFT_TYPE_TO_TUNER_MAPPING.get(getattr(config, "peft_type", None))  # type: ignore[arg-type]
            if kind is None or not issubclass(kind, peft.BaseTuner):
                continue
            stand_in = object.__new__(kind)  # its constructor would add the adapter again
            nn.Module.__init__(stand_in)
            stand_in.model = module
            stand_in.peft_config = {name: config}
            stand_in.active_adapter = name
            yield stand_in
