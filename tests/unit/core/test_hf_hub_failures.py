"""The real Hub client against a local stand-in: revisions, variants, broken downloads and a refusing proxy."""

import hashlib
import io
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
import torch
from safetensors.torch import save

from pipeline.checkpointing.pretrained import open_source
from pipeline.datasets.nlp.wordpiece import load_vocabulary
from pipeline.errors import UserError


def weights(value: float) -> bytes:
    return save({"weight": torch.full((3,), value)})


class Hub(ThreadingHTTPServer):
    """Serves the model some/model; `revisions` maps a branch to its files."""

    revisions: dict[str, dict[str, bytes]]
    client_options: dict[str, Any]
    breaks_off = False


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        path = self.path.partition("?")[0].removeprefix("/api/models").removeprefix("/some/model")
        kind, revision, name = [*path.split("/", 3)[1:], "", "", ""][:3]
        commits = {hashlib.sha1(branch.encode()).hexdigest(): branch for branch in self.server.revisions}
        commit = next((each for each, branch in commits.items() if (revision or "main") in (each, branch)), None)
        if commit is None:
            return self._send(404, b"{}", {"X-Error-Code": "RevisionNotFound"})
        files = {"config.json": b"{}", **self.server.revisions[commits[commit]]}
        tags = {each: hashlib.sha1(data).hexdigest() for each, data in files.items()}
        if kind == "resolve":
            broken = self.server.breaks_off and name != "config.json"
            return self._send(200, files[name], {"X-Repo-Commit": commit, "ETag": tags[name]}, broken=broken)
        tree = [{"type": "file", "path": each, "size": len(files[each]), "oid": tags[each]} for each in files]
        info = {"id": "some/model", "sha": commit, "siblings": [{"rfilename": each} for each in files]}
        return self._send(200, json.dumps(tree if kind == "tree" else info).encode(), {})

    do_HEAD = do_GET

    def do_CONNECT(self) -> None:
        self._send(403, b"", {})

    def _send(self, status: int, body: bytes, headers: dict[str, str], *, broken: bool = False) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET" and not broken:
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with Hub(("127.0.0.1", 0), Handler) as server:
        server.revisions = {"main": {"model.safetensors": weights(1.0)}, "v1": {"model.safetensors": weights(2.0)}}
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        download = huggingface_hub.snapshot_download
        local = {"endpoint": address, "cache_dir": tmp_path, "token": False}
        monkeypatch.setattr("huggingface_hub.snapshot_download", lambda name, **more: download(name, **local, **more))
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        monkeypatch.setattr("time.sleep", lambda _: None)  # between the client's retries
        server.client_options = local
        yield server
        server.shutdown()
    huggingface_hub.close_session()


def first_weight(name: str) -> float:
    return float(open_source(name).read("weight")[0])


def test_a_revision_can_be_pinned(hub: Hub) -> None:
    assert (first_weight("some/model"), first_weight("some/model@v1")) == (1.0, 2.0)
    with pytest.raises(UserError, match=r"^--init some/model@v9: some/model has no revision v9; specify a branch"):
        open_source("some/model@v9")


def test_fp16_safetensors_variant_does_not_hide_pytorch_model_bin(hub: Hub) -> None:
    torch.save({"weight": torch.full((3,), 5.0)}, file := io.BytesIO())
    hub.revisions["main"] = {"model.fp16.safetensors": weights(1.0), "pytorch_model.bin": file.getvalue()}
    assert first_weight("some/model") == 5.0


def test_only_the_denoiser_of_a_diffusers_pipeline_is_downloaded(hub: Hub, tmp_path: Path) -> None:
    files = {"model_index.json": b'{"unet": ["diffusers", "UNet2DModel"], "vae": ["diffusers", "AutoencoderKL"]}'}
    for folder, value in (("unet", 3.0), ("vae", 4.0)):
        files[f"{folder}/config.json"] = b"{}"
        files[f"{folder}/diffusion_pytorch_model.safetensors"] = weights(value)
    hub.revisions["main"] = files
    assert first_weight("some/model") == 3.0
    assert not list(tmp_path.rglob("vae"))


def test_interrupted_download_gives_an_error_with_a_remedy(hub: Hub) -> None:
    hub.breaks_off = True
    with pytest.raises(
        UserError, match=r"^--init some/model: .* the download from huggingface.co failed .* pass its directory$"
    ):
        open_source("some/model")


def test_cached_model_loads_behind_a_refusing_proxy(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    assert first_weight("some/model") == 1.0
    monkeypatch.setenv("https_proxy", hub.client_options["endpoint"])
    monkeypatch.setenv("no_proxy", "")
    hub.client_options["endpoint"] = hub.client_options["endpoint"].replace("http:", "https:")
    huggingface_hub.close_session()
    assert first_weight("some/model") == 1.0
    with pytest.raises(UserError, match=r"the download from huggingface.co failed \(403 Forbidden\)"):
        open_source("some/model@v1")


def test_model_id_without_an_owner_is_rejected_with_an_example() -> None:
    for read in (open_source, load_vocabulary):
        with pytest.raises(UserError, match=r"needs its owner, as in google-bert/bert-base-uncased$"):
            read(Path("bert-base-uncased"))
