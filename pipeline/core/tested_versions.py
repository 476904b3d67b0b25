"""The releases of other libraries that heturun is tested with, since it relies on some of their private parts."""

import re
import sys
from functools import cache
from typing import Any

from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__, rank_zero_only=True)

TESTED_VERSIONS = {  # oldest and newest tested release; `make test-floor` and `make test-latest` run them
    "torch": ("2.14", "2.16"),
    "transformers": ("5.27.1", "5.27.1"),  # tested for Trainer
    "trl": ("1.21", "1.21"),
    "accelerate": ("1.16", "1.16"),
    "peft": ("0.22", "0.22"),
}


def tested_range(library: str) -> str:
    """Return the tested releases of a library in words, such as "2.14 to 2.16"."""
    first, last = TESTED_VERSIONS[library]
    return first if first == last else f"{first} to {last}"


@cache
def warn_if_untested(library: str, version: str) -> None:
    """Warn, once per process, about a version outside `TESTED_VERSIONS`, unless it only has a later patch number."""
    first, last = TESTED_VERSIONS[library]
    if release_numbers(first) <= release_numbers(version) and release_numbers(version)[:2] <= release_numbers(last)[:2]:
        return
    if library == "torch":
        subject = "heturun"
        check = "run heturun doctor --train"
    elif library in ("peft", "accelerate"):
        subject = "heturun"
        check = "compare a short run with plain PyTorch"
    else:
        subject = "heturun's Trainer"
        check = "compare a short run with the stock class"
    logger.warning(
        f"warning: {subject} is tested with {library} {tested_range(library)}, not {version}; {check}, or install a "
        "tested version"
    )


def warn_if_untested_for(model: Any) -> None:
    """Warn about an untested torch, Accelerate if it is in use, and peft if a module or `LayeredModel` has adapters."""
    warn_if_untested("torch", str(sys.modules["torch"].__version__))
    accelerate = sys.modules.get("accelerate")  # transformers imports it unasked
    # Accelerate's state is empty until it is used. A release without that attribute gets the warning too.
    if accelerate is not None and getattr(accelerate.PartialState, "_shared_state", True):
        warn_if_untested("accelerate", accelerate.__version__)
    peft = sys.modules.get("peft")  # transformers may import it unasked
    # a `LayeredModel` that was cut from the user's module
    if hasattr(model, "recipe") and not hasattr(model, "modules"):
        model = model.recipe.template
    if peft is None or not hasattr(model, "modules"):
        return
    if any(type(module).__module__.startswith("peft.") for module in model.modules()):
        warn_if_untested("peft", peft.__version__)


def missing_name(library: str, name: str) -> UserError:
    """Return the error for a name that heturun relies on, and that the installed release of a library lacks."""
    version = getattr(sys.modules.get(library), "__version__", "as installed")
    release = f"a tested version ({tested_range(library)})" if library in TESTED_VERSIONS else "an earlier version"
    return UserError(
        f"{library} {version} has no {name}, which heturun relies on; "
        f"install {release} of {library}, or upgrade heturun"
    )


def release_numbers(version: str) -> list[int]:
    """Return the major, minor and patch numbers of a version, as far as it has them."""
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
