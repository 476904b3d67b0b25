"""Loading models by Hugging Face Hub id. Tests of real models are skipped if the Hub is unreachable."""

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import pytest
import torch
from torchvision.models import resnet18

from pipeline import datasets
from pipeline.checkpointing.pretrained import open_source
from pipeline.core.io.hf_hub import fetch, is_hub_model_id
from pipeline.datasets.nlp.bert_samples import SampleConfig
from pipeline.datasets.nlp.prepare_wiki import Job, prepare
from pipeline.datasets.nlp.wordpiece import load_vocabulary
from pipeline.errors import UserError
from pipeline.models.criterion import BertPretraining
from pipeline.zoo import make_model
from tests.conftest import shared_data, thorough
from tests.unit.checkpointing.test_pretrained import logits, start

RESNET = "timm/resnet18.a1_in1k"
BERT = "google-bert/bert-base-uncased"


def fetch_or_skip(name: str, files: Sequence[str]) -> Path:
    """Return the local directory of a Hub model, or skip the test if it cannot be fetched."""
    try:
        return fetch(name, files, option="--init")
    except UserError as error:
        pytest.skip(f"no model to be had: {error}")


def test_existing_path_is_not_a_hub_model_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert is_hub_model_id(RESNET) and is_hub_model_id(Path(BERT))
    Path(RESNET).mkdir(parents=True)
    assert not is_hub_model_id(RESNET)


@pytest.mark.parametrize(
    "given", ["weights.pth", "out/model.safetensors", "/data/bert", "a/b/c", "../bert", "", "bert"]
)
def test_path_like_strings_are_not_hub_model_ids(given: str) -> None:
    assert not is_hub_model_id(given)


def test_unreachable_hub_gives_an_error_with_a_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", "http://127.0.0.1:9")
    with pytest.raises(UserError, match=r"^--init some/model: no such local path, .* pass its directory$"):
        open_source("some/model")
    with pytest.raises(UserError, match=r"^--vocab some/model: .* pass its directory$"):
        load_vocabulary(Path("some/model"))


def test_model_without_safetensors_falls_back_to_pytorch_model_bin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text("{}")
    asked = []

    def hub(name: str, *, allow_patterns: list[str]) -> str:
        asked.append(allow_patterns[-1])
        if allow_patterns[-1].startswith("pytorch_model"):
            torch.save({"weight": torch.ones(3)}, tmp_path / "pytorch_model.bin")
        return str(tmp_path)

    monkeypatch.setattr("huggingface_hub.snapshot_download", hub)
    source = open_source("some/model")
    assert (source.where, dict(source.shapes)) == ("some/model", {"weight": torch.Size([3])})
    assert len(asked) == 2


def test_pretrained_timm_resnet_in_two_stages_matches_torchvision_logits() -> None:
    folder = fetch_or_skip(RESNET, ["config.json", "model*.safetensors*"])
    source = resnet18()
    weights = open_source(folder)
    source.load_state_dict({name: weights.read(name) for name in weights.shapes})
    stages, line = start(
        make_model("resnet18", num_classes=1000, stem="imagenet", image_size=224), (4, 6), Path(RESNET)
    )
    assert line.startswith(f"initial weights from {RESNET}: ")
    images = torch.randn(2, 3, 224, 224, generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        torch.testing.assert_close(logits(stages, images)[0], source.eval()(images), rtol=1e-5, atol=1e-5)


def test_bert_vocabulary_from_the_hub_has_the_standard_token_ids() -> None:
    fetch_or_skip(BERT, ["vocab.txt"])
    vocabulary = load_vocabulary(Path(BERT)).ids
    assert len(vocabulary) == 30522
    assert [vocabulary[token] for token in ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the")] == [
        0, 100, 101, 102, 103, 1996,
    ]  # fmt: skip


@thorough  # a download of 440 MB
def test_pretrained_bert_scores_well_on_prepared_shards(tmp_path: Path) -> None:
    """Check masked LM and next-sentence prediction; an untrained model has losses of 10.4 and 0.69."""
    fetch_or_skip(BERT, ["config.json", "vocab.txt", "model*.safetensors*"])
    prepare(
        [shared_data("wiki/wiki.test.raw")],
        tmp_path,
        Job(recipe=SampleConfig(), shards=1, dup_factor=1),
        vocab=Path(BERT),
    )
    split = datasets.load("wiki", kind="tokens", data_dir=tmp_path, validation=False).train
    samples = range(0, split.size, split.size // 32)
    inputs, targets = (
        [torch.stack(column) for column in zip(*(part[index] for index in samples), strict=True)]
        for part in (split.inputs, split.targets)
    )
    stages, _ = start(make_model("bert-base", seq_length=128), (7, 7), Path(BERT))
    criterion = BertPretraining()
    with torch.no_grad():
        _, sums = criterion(logits(stages, *inputs), tuple(targets), criterion.count(tuple(targets)))
    means = criterion.means({name: float(value) for name, value in sums.items()})
    assert means["lm"] < 3.5 and means["ns_acc"] > 0.9, means


@thorough  # a download of 100 MB
def test_pretrained_microsoft_resnet_matches_transformers_logits() -> None:
    from transformers import ResNetForImageClassification

    name = "microsoft/resnet-50"
    source = ResNetForImageClassification.from_pretrained(
        fetch_or_skip(name, ["config.json", "model*.safetensors*"])
    ).eval()
    stages, _ = start(make_model("resnet50", num_classes=1000, stem="imagenet"), (9, 9), Path(name))
    images = torch.randn(2, 3, 224, 224, generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        torch.testing.assert_close(logits(stages, images)[0], source(images).logits, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("were_off", [False, True])
def test_progress_bars_are_off_only_during_a_download(were_off: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    bars = import_module("huggingface_hub.utils.tqdm")
    monkeypatch.setattr(bars, "HF_HUB_DISABLE_PROGRESS_BARS", None)
    monkeypatch.setattr(bars, "progress_bar_states", {})
    if were_off:
        bars.disable_progress_bars()
    monkeypatch.setattr(
        "huggingface_hub.snapshot_download", lambda *_, **__: f"off={bars.are_progress_bars_disabled()}"
    )
    assert fetch("some/model", ["*"], option="--init") == Path("off=True")
    assert bars.are_progress_bars_disabled() is were_off
