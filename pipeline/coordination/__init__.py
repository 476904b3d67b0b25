"""The coordinator of elastic jobs and its clients."""

from pipeline.core.lazy_import import exports

# Release caf1492 had one module of this name, with these names in it.
_HOMES = {
    "client": ("Client",),
    "messages": ("JobRules",),
    "questions": ("JobOver", "Replaced", "Welcome"),
}
__getattr__ = exports(__name__, {name: f"{__name__}.{home}" for home, names in _HOMES.items() for name in names})
