"""Send a job's final weights to a host that has joined with --export, and receive them there.

    receiver ── which files? ──► the host whose worker has written them
             ── each file ─────►

The receiver asks only for file names that it knows itself, checks that each file is safetensors or JSON, and moves the
files into place once all have arrived.

The files hold the weights at the end of training, whatever the script does afterwards. They take the space of one more
copy in the sender's state directory. An adapter's config names the base model as the sender's script did.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from heturun.replan.host import requests
from heturun.replan.host.assignment import number
from pipeline.cluster.launcher_client import export_folder
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.snapshots.transfer_meter import TransferMeter
from pipeline.core.io.formatting import human_bytes
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError

# Requests.
LIST = "export list"
READ = "export read"
RECEIVE = "export receive"
CHUNK_BYTES = 1 << 18
MAX_JSON_BYTES = 100 << 20  # the limit that safetensors sets for its header
_STEM = "(adapter_model|model|diffusion_pytorch_model|pytorch_lora_weights)"
WEIGHTS = re.compile(_STEM + r"(-[0-9]{5}-of-[0-9]{5})?\.safetensors")
INDEX = re.compile(_STEM + r"\.safetensors\.index\.json")
DESCRIPTIONS = (
    *("config.json", "adapter_config.json", "generation_config.json"),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "vocab.json"),
    *("preprocessor_config.json", "processor_config.json"),
)


def is_known(name: str) -> bool:
    """Return whether a file of this name belongs to an export.

    >>> is_known("model-00001-of-00002.safetensors"), is_known("training_args.bin"), is_known("../config.json")
    (True, False, False)
    """
    return name in DESCRIPTIONS or bool(WEIGHTS.fullmatch(name) or INDEX.fullmatch(name))


def check_target(target: Path) -> None:
    """Create the directory of --export; raise `UserError` if it cannot be written, or has a file of an export."""
    try:
        target.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=target):
            endangered = sorted(filter(is_known, os.listdir(target)))
    except OSError as error:
        raise UserError(f"--export {target}: {error.strerror}; use a writable directory") from None
    if endangered:
        raise UserError(f"--export {target}: it already contains {endangered[0]}; use a new directory")


def export_handlers(state_directory: Path) -> dict[str, requests.Handler]:
    """Return the handlers by which a host serves what its worker has exported."""

    def folder(message: wire.ControlMessage) -> Path:
        return state_directory / export_folder(number(message["of_attempt"]))

    def list_files(message: wire.ControlMessage, _: wire.Channel) -> wire.ControlMessage:
        return {"sizes": _sizes(folder(message))}

    def read(message: wire.ControlMessage, peer: wire.Channel) -> wire.ControlMessage:
        if not is_known(message["file"]):
            raise ValueError(f"{message['file']!r:.80} is not an export file")
        with (folder(message) / message["file"]).open("rb") as file:
            peer.send({})
            while chunk := file.read(CHUNK_BYTES):
                peer.send_bytes(chunk)
        return {}

    return {LIST: list_files, READ: read}


def _sizes(folder: Path) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in folder.iterdir() if is_known(path.name)}


def receive_export(target: Path, attempt: int, source: wire.Channel | Path) -> None:
    """Write an attempt's export to `target`, from another host's service or from this host's state directory.

    Raises:
        OSError, ValueError: the transfer has failed, or a file is not what its name says. `target` is then unchanged.
    """
    if isinstance(source, Path):
        sizes = _sizes(source / export_folder(attempt))
    else:
        offered = dict(requests.request(source, {"type": LIST, "of_attempt": attempt})["sizes"])
        sizes = {name: number(size) for name, size in offered.items() if is_known(name)}
    if not any(map(WEIGHTS.fullmatch, sizes)):
        raise ValueError("the job did not export a safetensors file with a recognised name")
    target.mkdir(parents=True, exist_ok=True)
    total_bytes = sum(sizes.values())
    if shutil.disk_usage(target).free < total_bytes:
        raise OSError(f"{target} does not have enough free space; the export needs {human_bytes(total_bytes)}")
    meter = TransferMeter("the trained weights", total_bytes)
    with tempfile.TemporaryDirectory(prefix=".heturun-", dir=target) as staging:
        for name, size in sizes.items():
            path = Path(staging, name)
            if isinstance(source, Path):
                shutil.copyfile(source / export_folder(attempt) / name, path)
            else:
                with path.open("wb") as file:
                    file.writelines(_download(source, attempt, name, size, meter))
            with path.open("rb") as written:
                os.fsync(written.fileno())  # the job's snapshots are deleted next
            _check_content(path, sizes)
        for name in sizes:
            os.replace(Path(staging, name), target / name)


def _download(source: wire.Channel, attempt: int, name: str, size: int, meter: TransferMeter) -> Iterator[bytes]:
    requests.request(source, {"type": READ, "of_attempt": attempt, "file": name})
    while size > 0:
        chunk = source.receive_bytes(min(size, CHUNK_BYTES))
        if not chunk:
            raise ConnectionError("the connection closed during the download")
        size -= len(chunk)
        meter.add(len(chunk))
        yield chunk
    requests.reply_from(source)


def _check_content(path: Path, names: Mapping[str, int]) -> None:
    """Raise `ValueError` unless a file is or begins with a JSON object, and an index names only files of the export."""
    with path.open("rb") as file:
        length = path.stat().st_size
        if path.suffix == ".safetensors":
            length = int.from_bytes(file.read(8), "little")
        try:
            values = parse_json(file.read(length)) if length <= MAX_JSON_BYTES else None
        except ValueError:
            values = None
    if not isinstance(values, dict):
        raise ValueError(f"{path.name} is not in the format that its name implies")
    if INDEX.fullmatch(path.name) and not all(shard in names for shard in dict(values["weight_map"]).values()):
        raise ValueError(f"{path.name} refers to a file that is not in the export")
