"""DCP `.metadata` files: merging, compatibility with torch, and safe loading of malicious pickles."""

import json
import os
import pickle
import warnings
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import filesystem, metadata
from torch.distributed.checkpoint.filesystem import FileSystemWriter

from pipeline.checkpointing import dcp as checkpoint
from pipeline.checkpointing import dcp_metadata
from pipeline.errors import UserError


class CallOnUnpickle:
    """Object whose pickle calls `function` when loaded."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self.made = function, arguments

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self.made


def make_metadata(**changes: Any) -> metadata.Metadata:
    """Build metadata for one tensor of eight elements; `changes` override its storage info."""
    size = torch.Size([8])
    chunk = metadata.ChunkStorageMetadata(torch.Size([0]), size)
    item = metadata.TensorStorageMetadata(metadata.TensorProperties(torch.float32), size, [chunk])
    place = {"relative_path": "__0_0.distcp", "offset": 0, "length": 100, **changes}
    places = {metadata.MetadataIndex("model.w", [0]): filesystem._StorageInfo(**place)}
    return metadata.Metadata({"model.w": item}, {"model.w": ("model.w",)}, places)


def read_error(path: Path, found: Any) -> str:
    path.write_bytes(found if isinstance(found, bytes) else pickle.dumps(found))
    with pytest.raises(ValueError, match="it is not valid tensor metadata") as raised:
        dcp_metadata.read_metadata_file(path)
    assert "\n" not in str(raised.value)
    return str(raised.value)


CRAFTED: dict[str, Callable[[str], Any]] = {
    "the system": lambda command: CallOnUnpickle(os.system, command),
    "in a value": lambda command: metadata.Metadata({"model.w": CallOnUnpickle(os.system, command)}),  # type: ignore[dict-item]
    "eval": lambda command: CallOnUnpickle(eval, f"__import__('os').system({command!r})"),
    "a method of a known class": lambda command: b"\x80\x04\x8c\x07pathlib\x8c\x10PosixPath.unlink\x93.",
    "an attribute of a known class": lambda command: CallOnUnpickle(getattr, metadata.Metadata, "__init__"),
    "an import": lambda command: b"csubprocess\nPopen\n.",
    "a module of torch": lambda command: CallOnUnpickle(torch.load, command),
}


@pytest.mark.parametrize("crafted", CRAFTED.values(), ids=list(CRAFTED))
def test_malicious_metadata_is_rejected_without_running_code(tmp_path: Path, crafted: Callable[[str], Any]) -> None:
    assert "which is not allowed in metadata" in read_error(tmp_path / "list", crafted(f"touch {tmp_path}/ran"))
    assert not (tmp_path / "ran").exists()


def test_metadata_with_enums_by_name_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.11.2 pickles them so."""
    kind = metadata._MEM_FORMAT_ENCODING
    monkeypatch.setattr(kind, "__reduce_ex__", lambda self, protocol: (getattr, (kind, self.name)))
    (tmp_path / "list").write_bytes(data := pickle.dumps(make_metadata()))
    assert b"getattr" in data
    assert dcp_metadata.read_metadata_file(tmp_path / "list").state_dict_metadata == make_metadata().state_dict_metadata
    assert "'__init__'" in read_error(tmp_path / "list", CallOnUnpickle(getattr, kind, "__init__"))


def test_metadata_is_written_with_the_five_properties_that_torch_2_9_unpacks(monkeypatch):
    kind = metadata.TensorProperties
    state_of = kind.__getstate__
    monkeypatch.setattr(kind, "__getstate__", lambda self: (*state_of(self)[:5], (1,)))  # as in torch 2.16
    states = []
    monkeypatch.setattr(kind, "__setstate__", lambda self, state: states.append(state))
    pickle.loads(dcp_metadata.serialize_metadata(make_metadata()))
    contiguous = metadata._MEM_FORMAT_ENCODING.TORCH_CONTIGUOUS_FORMAT
    assert states == [(torch.float32, torch.strided, False, contiguous, False)]


def test_malformed_metadata_is_rejected(tmp_path: Path) -> None:
    whole = pickle.dumps(make_metadata())
    for found in (b"", b"\x80", whole[:-20], whole[:60] + whole[70:], [], 7, None, b"\x80\x04" + b"(" * 100_000):
        read_error(tmp_path / "list", found)
    strange = make_metadata()
    strange.state_dict_metadata[7] = strange.state_dict_metadata["model.w"]  # type: ignore[index]
    assert "7 is not a valid tensor entry" in read_error(tmp_path / "list", strange)
    assert "it holds a Size" in read_error(tmp_path / "list", torch.Size([1]))
    assert "the tensors and their locations" in read_error(tmp_path / "list", metadata.Metadata(None))  # type: ignore[arg-type]


@pytest.mark.parametrize("elsewhere", ["/etc/passwd", "../step-00000001/__0_0.distcp", "..", "", 7])
def test_metadata_may_only_refer_to_files_in_its_directory(tmp_path: Path, elsewhere: Any) -> None:
    assert "which is not a location in a file of this checkpoint" in read_error(
        tmp_path / "list", make_metadata(relative_path=elsewhere)
    )
    assert "which is not a location" in read_error(tmp_path / "list", make_metadata(transform_descriptors=["zlib"]))


def test_merged_metadata_prefers_the_first_stage_for_duplicate_tensors(tmp_path: Path) -> None:
    whole = dcp_metadata.merge({1: make_metadata(offset=7), 0: make_metadata(offset=5)})
    (tmp_path / "list").write_bytes(dcp_metadata.serialize_metadata(whole))
    found = dcp_metadata.read_metadata_file(tmp_path / "list")
    assert dcp_metadata.shapes(found) == {"model.w": (8,)}
    [(index, info)] = found.storage_data.items()
    assert (index.fqn, info.relative_path, info.offset) == ("model.w", "__0_0.distcp", 5), "the first stage's counts"


def save_two(directory: Path) -> Path:
    tensors = {"model.w": torch.full((8,), 3.0), "model.half": torch.arange(4).to(torch.bfloat16)}
    return checkpoint.save(directory, 3, tensors=tensors, values={"update": 3})


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_torch_itself_reads_a_checkpoint(tmp_path: Path) -> None:
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    folder = save_two(tmp_path / "c")
    loaded = {"model.w": torch.zeros(8), "model.half": torch.zeros(4, dtype=torch.bfloat16)}
    dcp.load(loaded, checkpoint_id=folder, no_dist=True)
    assert loaded["model.w"].tolist() == [3.0] * 8 and loaded["model.half"].tolist() == [0, 1, 2, 3]
    dcp_to_torch_save(folder, tmp_path / "whole.pt")
    whole = torch.load(tmp_path / "whole.pt", weights_only=True)
    assert whole.keys() == loaded.keys() and torch.equal(whole["model.w"], loaded["model.w"])


def write_format_1(folder: Path) -> None:
    """Write a format 1 checkpoint: torch's own files and a manifest that has no checksum of itself."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        dcp.save({"model.w": torch.full((8,), 2.0)}, storage_writer=FileSystemWriter(folder), no_dist=True)
    write_manifest(folder, {"format": 1, "step": 2, "values": {"update": 2}})


def write_manifest(folder: Path, described: dict[str, Any]) -> None:
    contents = {path.name: path.read_bytes() for path in folder.iterdir() if path.name != "checkpoint.json"}
    files = {name: [len(content), zlib.crc32(content)] for name, content in contents.items()}
    (folder / "checkpoint.json").write_text(json.dumps({**described, "files": files}))


def test_format_1_checkpoint_still_loads(tmp_path: Path) -> None:
    folder = tmp_path / "step-00000002"
    write_format_1(folder)
    loaded = {"model.w": torch.zeros(8)}
    checkpoint.load(checkpoint.latest(tmp_path), loaded)
    assert loaded["model.w"].tolist() == [2.0] * 8 and checkpoint.read_values(folder) == {"update": 2, "step": 2}


def test_malicious_checkpoint_with_valid_checksums_runs_no_code(tmp_path: Path) -> None:
    folder = tmp_path / "step-00000002"
    write_format_1(folder)
    (folder / ".metadata").write_bytes(pickle.dumps(CallOnUnpickle(os.system, f"touch {tmp_path}/ran")))
    write_manifest(folder, {"format": 1, "step": 2, "values": {}})
    for read in (checkpoint.read_shapes, lambda path: checkpoint.load(path, {"model.w": torch.zeros(8)})):
        with pytest.raises(
            UserError, match=r"step-00000002: \.metadata was rejected: it is not valid tensor metadata: it refers to"
        ):
            read(folder)
    assert not (tmp_path / "ran").exists()


def test_malicious_tensor_file_runs_no_code(tmp_path: Path) -> None:
    folder = tmp_path / "step-00000002"
    write_format_1(folder)
    torch.save(CallOnUnpickle(os.system, f"touch {tmp_path}/ran"), tmp_path / "t")
    content = (tmp_path / "t").read_bytes()
    (folder / "__0_0.distcp").write_bytes(content)
    (folder / ".metadata").write_bytes(pickle.dumps(make_metadata(length=len(content))))
    write_manifest(folder, {"format": 1, "step": 2, "values": {}})
    with pytest.raises(UserError, match="cannot be read"):
        checkpoint.load(folder, {"model.w": torch.zeros(8)})
    assert not (tmp_path / "ran").exists()


def test_corrupt_checksum_is_blamed_on_the_manifest(tmp_path: Path) -> None:
    folder = save_two(tmp_path)
    path = folder / "checkpoint.json"
    described = json.loads(path.read_text())
    described["files"]["__0_0.distcp"][1] ^= 1
    path.write_text(json.dumps(described))
    with pytest.raises(UserError, match=r"checkpoint\.json is damaged; there is no other checkpoint in that directory"):
        checkpoint.load(folder, {"model.w": torch.zeros(8)})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"format": 4}', "checkpoint.json has format 4, but this version of heturun reads formats up to 3"),
        ("[" * 100_000, "checkpoint.json is damaged"),
        ("[]", "checkpoint.json is damaged"),
        ('{"format": 1, "step": 2, "values": {}, "files": []}', "checkpoint.json is damaged"),
        ('{"format": 1, "step": 2, "values": {}, "files": {".metadata": [1]}}', "checkpoint.json is damaged"),
        ('{"format": 1, "step": "2", "values": {}, "files": {}}', "checkpoint.json is damaged"),
    ],
)
def test_malformed_or_newer_manifest_gives_a_one_line_error(tmp_path: Path, text: str, expected: str) -> None:
    folder = tmp_path / "step-00000002"
    folder.mkdir()
    (folder / "checkpoint.json").write_text(text)
    with pytest.raises(UserError) as raised:
        checkpoint.read_values(folder)
    assert expected in str(raised.value) and "\n" not in str(raised.value)
