"""Logs, metrics, and the summary and pictures of a run."""

from pipeline.core.lazy_import import exports

# Release caf1492 had one module of this name, with these names in it.
_HOMES = {
    "pictures": ("Curve", "draw_timeline", "draw_losses", "smooth"),
    "summary": (
        "RankReport",
        "peak_memory_bytes",
        "totals",
        "human_bytes",
        "summary_table",
        "mixing_text",
        "summary_text",
        "write_reports",
    ),
}
__getattr__ = exports(__name__, {name: f"{__name__}.{home}" for home, names in _HOMES.items() for name in names})
