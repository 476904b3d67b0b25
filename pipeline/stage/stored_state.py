"""A stage's stored state: its weights, buffers and extra state, by their names in the whole model."""

from collections.abc import Mapping
from threading import RLock

import torch
from torch import Tensor

from pipeline.models.replay.blocks import instance_of
from pipeline.models.tensor_subclasses import flattened
from pipeline.stage.blocks import deferred_norms
from pipeline.stage.finite_statistics import FiniteStatistics
from pipeline.stage.state_dict import Home, Modules, averaged_homes, copied, find_homes, model_state, read_homes
from pipeline.stage.tied_weights import TiedWeights
from pipeline.stage.weights import Weights


class StoredState:
    """Reads and replaces what checkpoints and joining replicas need of a stage's modules.

    Args:
        aliases: the further names of tied parameters.
        may_overflow: whether a forward may leave infinite running statistics, as under float16.

    Attributes:
        lock: held while running statistics are written or copied.
    """

    def __init__(
        self,
        modules: Modules,
        weights: Weights,
        tied: TiedWeights,
        *,
        device: torch.device,
        aliases: frozenset[str],
        may_overflow: bool,
    ) -> None:
        self.lock = RLock()
        self.finite_statistics = FiniteStatistics(averaged_homes(modules) if may_overflow else ())
        self._modules = modules
        self._weights = weights
        self._tied = tied
        self._device = device
        self._aliases = aliases
        self._deferred = deferred_norms(modules)
        self._instance = instance_of(module for _, module in modules)
        outer = {} if self._instance is None else self._instance.outer_state()
        self._outer_homes = {name: Home(*home) for name, home in outer.items()}

    def commit_statistics(self) -> None:
        """Finish the running statistics at the end of an update."""
        with self.lock:
            for norm in self._deferred:
                norm.commit()
            self.finite_statistics.repair()

    def homes(self) -> dict[str, Home]:
        """Return where the buffers and the extra state are kept, by their names in `model_state`."""
        homes = (self._outer_homes | find_homes(self._modules)).items()
        return {f"model.{name}": home for name, home in homes if home.buffer is None or not home.buffer.is_meta}

    def follow_shapes(self, shapes: Mapping[str, torch.Size]) -> None:
        """Tell a cut model the shapes of other stages' buffers in a stored state, by their names in `model_state`."""
        if self._instance is not None:
            self._instance.follow_shapes({name.removeprefix("model."): shape for name, shape in shapes.items()})

    def restore(self, values: Mapping[str, Tensor | None]) -> None:
        """Replace the buffers and then the extra state that `values` has, whatever their shapes."""
        with self.lock:
            for name, home in sorted(self.homes().items(), key=lambda item: item[1].is_extra):
                if name in values:
                    home.write(values[name], self._device)

    def model_state(self, *, strict: bool = False) -> dict[str, Tensor]:
        """Return views of the state dict, keyed by 'model.' + the name in the whole model; see `read_homes`."""
        weights = self._weights
        leaves = self._weights.newest.leaves
        with self.lock:
            state = model_state(self._modules, self._aliases, strict=strict)
        # A backward may have an older version in the modules, and a tied parameter may have its name elsewhere.
        owners = {tie.owner_name for tie in self._tied.ties}
        values = {name: leaves[slot] for name, slot in weights.slot_of.items()} | weights.current_frozen()
        state |= {
            f"model.{name}": value.detach()
            for name, value in values.items()
            if name in owners or f"model.{name}" in state
        }
        return flattened(state)

    def copy_state(self, live: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return CPU copies of these state tensors; called by another thread, which blocks updates meanwhile.

        Buffers and extra state are read again between two forwards, which wait only for that small part of the copy.
        """
        with self.lock:
            values = read_homes({name: home for name, home in self.homes().items() if name in live})
            copies = {name: copied(value) for name, value in values.items() if value is not None}
        return {name: copies[name] if name in copies else copied(tensor) for name, tensor in live.items()}

    def borrowed_state(self) -> dict[str, Tensor]:
        """Return the copies of tied parameters as targets for loading, keyed by 'model.' + the owner's name."""
        return flattened({f"model.{loan.owner_name}": loan.value for loan in self._tied.borrowed})

    def frozen_copies(self) -> dict[str, Tensor]:
        """Return the state that other stages store but never send, and that a joining replica must be given."""
        frozen = {tie.owner_name for tie in self._tied.ties if tie.frozen}
        outer = read_homes({f"model.{name}": home for name, home in self._outer_homes.items() if home.is_extra})
        copies = flattened({f"model.{e.owner_name}": e.value for e in self._tied.borrowed if e.owner_name in frozen})
        return copies | {name: value for name, value in outer.items() if value is not None}
