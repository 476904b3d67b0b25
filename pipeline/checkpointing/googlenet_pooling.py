"""Run mxnet-googlenet with the pooling that its weights were trained with.

MXNet's max pooling rounds the output size down ("floor"); release 1cac1df rounded it up ("ceil"). Names and shapes of
the weights are the same, so the pooling is recorded beside them: in a checkpoint's settings, an export's metadata and
our PREFIX-symbol.json. A file of ours without that record is from release 1cac1df.
"""

from pathlib import Path

from pipeline.checkpointing.export_metadata import GOOGLENET, METADATA, export_metadata
from pipeline.checkpointing.pretrained import open_source
from pipeline.checkpointing.resume import ResumeState, kept_value
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.log import get_logger
from pipeline.settings import Settings

logger = get_logger(__name__, rank_zero_only=True)


def needs_ceil_pooling(settings: Settings, resume: ResumeState | None) -> bool:
    """Return whether the model's pooling must round up, by --pooling, else by the checkpoint or by --init.

    Raises:
        UserError: --init cannot be read.
    """
    if settings.model != GOOGLENET:
        return False
    pooling = settings.pooling
    if pooling is None and resume is not None:
        pooling = kept_value("pooling", settings, resume.settings)
    elif pooling is None and settings.init is not None:
        pooling = _pooling_of_initial(settings.init)
    if pooling != "ceil":
        return False
    if settings.pooling is None:
        logger.info("these weights were trained with ceil_mode=True in max pooling; using --pooling ceil")
    return True


def _pooling_of_initial(path: str) -> str | None:
    source = open_source(path)
    if source.format == "mxnet":
        return _pooling_of_params(path)
    metadata = source.metadata
    if source.format == "checkpoint":
        metadata = export_metadata(metadata)
    if metadata == METADATA:  # an export from before the pooling was recorded
        return "ceil"
    return metadata.get("pooling")


def _pooling_of_params(path: str) -> str | None:
    """Return the pooling in the PREFIX-symbol.json of PREFIX-EPOCH.params; None if the file is absent or MXNet's."""
    prefix = path.rpartition("-")[0]
    try:
        symbol = parse_json(Path(f"{prefix}-symbol.json").read_bytes())
    except OSError, ValueError:
        return None
    if not isinstance(symbol, dict):
        return None
    description = symbol.get("heturun")
    if not isinstance(description, dict):
        return None
    return str(description.get("pooling", "ceil"))
