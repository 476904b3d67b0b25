"""The heturun launcher, which starts and supervises jobs, and the names of the Python API.

Importing this package imports no torch; the API (`pipeline.api`) is loaded when one of its names is first used.
"""

from typing import TYPE_CHECKING

from pipeline.core.lazy_import import exports
from pipeline.core.version import VERSION as __version__

if TYPE_CHECKING:
    from pipeline.api.cut import cut

__all__ = ["__version__", "cut"]
__getattr__ = exports(__name__, {"cut": "pipeline.api.cut"})
