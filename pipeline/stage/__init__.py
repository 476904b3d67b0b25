"""One worker's part of the model: blocks, weight versions, backward, and the executor of programs."""

from pipeline.core.lazy_import import exports

# Release caf1492 had one module of this name, with these names in it.
_HOMES = {
    "stage": ("OptimizerFactory", "StageOptions", "BlockModule", "Stage"),
    "tied": ("BorrowedParameter",),
    "loss_scaling": ("LossScaler",),
}
__getattr__ = exports(__name__, {name: f"{__name__}.{home}" for home, names in _HOMES.items() for name in names})
