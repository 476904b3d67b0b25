"""Pipeline schedules: what each worker does, in order."""

from pipeline.core.lazy_import import exports

# Release caf1492 had one module of this name, with these names in it.
_HOMES = {
    "orders": ("Program", "Schedule", "SCHEDULES", "find_schedule", "compute_order"),
    "passes": (
        "with_updates",
        "with_reduce",
        "with_mixing",
        "with_norm",
        "with_transfers",
        "with_owned_weights",
        "with_borrowed_weights",
    ),
    "shape": ("PipelineSpec",),
    "program": ("updates_of", "forward_only", "peak_versions"),
}
__getattr__ = exports(__name__, {name: f"{__name__}.{home}" for home, names in _HOMES.items() for name in names})
