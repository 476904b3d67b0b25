"""The heturun launcher: reads a cluster file and a layout, then starts and supervises a job. Imports no torch."""

from pipeline.core.version import VERSION as __version__

__all__ = ["__version__"]
