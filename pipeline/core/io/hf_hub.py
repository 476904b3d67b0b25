"""Download model files from the Hugging Face Hub, for options that take a model ID in place of a path.

>>> is_hub_model_id("google-bert/bert-base-uncased"), is_hub_model_id("weights/resnet18.pth")
(True, False)
>>> is_hub_model_id("/data/bert")
False
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from pipeline.errors import UserError

_NAME = re.compile(r"[A-Za-z0-9][\w.-]*/[A-Za-z0-9][\w.-]*")  # OWNER/MODEL
_FILES = (".safetensors", ".pth", ".pt", ".bin", ".params", ".txt")  # suffixes of a mistyped path


def is_hub_model_id(given: str | Path) -> bool:
    """Return whether `given` has the form OWNER/MODEL and is not an existing local path."""
    text = str(given)
    return _NAME.fullmatch(text) is not None and not text.endswith(_FILES) and not Path(text).exists()


def fetch(name: str | Path, files: Sequence[str], *, option: str) -> Path:
    """Download the matching files of a model unless they are cached, and return their local directory.

    Args:
        files: file names or glob patterns.
        option: the option that gave `name`, for error messages.

    Raises:
        UserError: the model does not exist or is gated, or the Hub cannot be reached.
    """
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError
    from huggingface_hub.utils.tqdm import disable_progress_bars

    disable_progress_bars()  # each rank would draw its own
    try:
        return Path(snapshot_download(str(name), allow_patterns=list(files)))
    except GatedRepoError:
        raise UserError(
            f"{option} {name}: the model is gated and needs a login; accept its terms on huggingface.co, "
            "and run `hf auth login` on every host"
        ) from None
    except (RepositoryNotFoundError, HFValidationError):
        raise UserError(f"{option} {name}: neither a path here nor a model on huggingface.co") from None
    except OSError as error:
        why = (str(error).strip().splitlines() or [type(error).__name__])[0].removeprefix("Got: ")
        raise UserError(
            f"{option} {name}: no such path here, and huggingface.co did not send it ({why[:160]}); where a host "
            "cannot reach it, copy the model there and give its directory"
        ) from None
