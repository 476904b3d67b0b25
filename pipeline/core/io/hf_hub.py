"""Download model files from the Hugging Face Hub, for options that take a model ID in place of a path.

>>> is_hub_model_id("google-bert/bert-base-uncased"), is_hub_model_id("weights/resnet18.pth")
(True, False)
>>> is_hub_model_id("/data/bert"), is_hub_model_id("google-bert/bert-base-uncased@86b5e09")
(False, True)
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pipeline.core.io.file_status import exists
from pipeline.errors import UserError, first_line

_PART = r"[A-Za-z0-9][\w.-]*"
_NAME = re.compile(rf"{_PART}/{_PART}(@{_PART}(/{_PART})*)?")  # OWNER/MODEL[@REVISION]
_FILES = (".safetensors", ".pth", ".pt", ".bin", ".params", ".txt")  # suffixes of a mistyped path


def is_hub_model_id(given: str | Path) -> bool:
    """Return whether `given` has the form OWNER/MODEL[@REVISION] and is not an existing local path."""
    text = str(given)
    try:
        return _NAME.fullmatch(text) is not None and not text.endswith(_FILES) and not exists(Path(text))
    except OSError:  # it may be a local path, and opening it reports why it cannot be read
        return False


def missing_owner_hint(given: str | Path) -> str:
    """Return the end of an error message if `given` is no path and could be a model's name without its owner."""
    if not is_hub_model_id(f"owner/{given}") or Path(given).exists():
        return ""
    return "; a model on huggingface.co needs its owner, as in google-bert/bert-base-uncased"


@contextmanager
def _without_progress_bars() -> Iterator[None]:
    """Hide the Hub's progress bars, which every rank would otherwise draw."""
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

    if are_progress_bars_disabled():
        yield
        return
    disable_progress_bars()
    try:
        yield
    finally:
        enable_progress_bars()


@_without_progress_bars()
def fetch(name: str | Path, files: Sequence[str], *, option: str) -> Path:
    """Download the matching files of a model unless they are cached, and return their local directory.

    Args:
        name: OWNER/MODEL, optionally with @ and a branch, tag or commit.
        files: file names or glob patterns; a cached copy is usable only if it has a match for the last pattern.
        option: the option that gave `name`, for error messages.

    Raises:
        UserError: the model or revision does not exist, the model is gated, or the Hub cannot be reached.
    """
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError, RevisionNotFoundError

    model, _, revision = str(name).partition("@")
    pinned: dict[str, Any] = {"revision": revision} if revision else {}
    try:
        return Path(snapshot_download(model, allow_patterns=list(files), **pinned))
    except RevisionNotFoundError:
        raise UserError(
            f"{option} {name}: {model} has no revision {revision or 'main'}; specify a branch, tag or commit after @"
        ) from None
    except GatedRepoError:
        raise UserError(
            f"{option} {name}: the model is gated and needs a login; accept its terms on huggingface.co, "
            "and run `hf auth login` on every host"
        ) from None
    except RepositoryNotFoundError, HFValidationError:
        raise UserError(f"{option} {name}: neither a local path nor a model on huggingface.co") from None
    except Exception as error:  # the hub lets through the errors of its HTTP and Xet clients, which vary by version
        with suppress(OSError):
            cached = Path(snapshot_download(model, allow_patterns=list(files), local_files_only=True, **pinned))
            if any(cached.glob(files[-1])):  # an interrupted download leaves the directory, and the small files
                return cached
        why = first_line(error).removeprefix("Got: ")
        raise UserError(
            f"{option} {name}: no such local path, and the download from huggingface.co failed ({why[:160]}); "
            "if a host cannot reach it, copy the model there and pass its directory"
        ) from None
