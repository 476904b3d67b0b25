"""--init with pretrained weights: the logits match the source model under any partition."""

import json
import os
import pickle
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor
from torchvision.models import resnet18

from pipeline.checkpointing.pretrained import load_initial_weights, open_source
from pipeline.errors import UserError
from pipeline.models.layered import LayeredModel
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import Stage
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import run_here

SHAPE = {
    "vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 24,
    "max_position_embeddings": 12, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0,
}  # fmt: skip
IMAGES = torch.randn(2, 3, 64, 64, generator=torch.Generator().manual_seed(1))


def stages_of(model: LayeredModel, counts: Sequence[int]) -> list[Stage]:
    optimizer = make_optimizer("sgd", learning_rate=0.1)
    return [make_stage(model, counts, stage, optimizer, seed=0, criterion=None) for stage in range(len(counts))]


def start(model: LayeredModel, counts: Sequence[int], path: Path, *, partial: bool = False) -> tuple[list[Stage], str]:
    """Return the stages of `model` initialised from `path`, and the log line about the load."""
    stages = stages_of(model, counts)
    lines = set()
    for stage in stages:
        live = stage.state.model_state() | stage.state.borrowed_state()
        lines.add(load_initial_weights(live, model, open_source(path, model.config), partial=partial))
    (line,) = lines
    return stages, line


def logits(stages: Sequence[Stage], *inputs: Tensor) -> tuple[Tensor, ...]:
    for stage in stages:
        stage.train(False)
        inputs = stage.evaluate(inputs)
    return inputs


def torchvision_resnet(classes: int = 10) -> torch.nn.Module:
    """Build a torchvision ResNet-18 with non-default BatchNorm statistics."""
    torch.manual_seed(3)
    model = resnet18(num_classes=classes)
    model(torch.randn(8, 3, 64, 64))
    return model.eval()


def ours(classes: int = 10) -> LayeredModel:
    return make_model("resnet18", num_classes=classes, stem="imagenet", image_size=64)


def transformers_model(kind: str = "BertForPreTraining", **changes: Any) -> Any:
    import transformers

    torch.manual_seed(4)
    return getattr(transformers, kind)(transformers.BertConfig(**{**SHAPE, **changes})).eval()


def bert(**changes: Any) -> LayeredModel:
    tied = changes.pop("tied", True)
    return make_model("bert", config=json.dumps({**SHAPE, **changes}), seq_length=12, tied=tied)


def tokens() -> tuple[Tensor, Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    ids = torch.randint(1, 50, (3, 12), generator=generator)
    mask = torch.ones_like(ids)
    mask[1, 8:] = 0
    return ids, torch.randint(0, 2, (3, 12), generator=generator), mask


WRITERS: dict[str, Callable[[dict[str, Tensor], Path], object]] = {
    "m.safetensors": lambda state, path: save_file(state, path),
    "m.pth": lambda state, path: torch.save(state, path),
    "wrapped.pt": lambda state, path: torch.save({"epoch": 3, "state_dict": state}, path),
    "parallel.pt": lambda state, path: torch.save({f"module.{name}": t for name, t in state.items()}, path),
}


@thorough(except_cases=["counts2-*"])
@pytest.mark.parametrize("name", WRITERS)
@pytest.mark.parametrize("counts", [(10,), (3, 7), (2, 3, 3, 2)])
def test_torchvision_resnet_reproduces_its_logits_in_any_number_of_stages(
    tmp_path: Path, name: str, counts: tuple[int, ...]
) -> None:
    source = torchvision_resnet()
    WRITERS[name](source.state_dict(), tmp_path / name)
    stages, line = start(ours(), counts, tmp_path / name)
    assert line == f"initial weights from {tmp_path / name}: {len(source.state_dict())} tensors"
    with torch.no_grad():
        torch.testing.assert_close(logits(stages, IMAGES)[0], source(IMAGES), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("shard", ["1GB", "10KB"])
@pytest.mark.parametrize("counts", [(4,), (1, 3), (1, 2, 1)])
def test_transformers_bert_with_tied_weights_reproduces_its_logits(
    tmp_path: Path, shard: str, counts: tuple[int, ...]
) -> None:
    source = transformers_model()
    source.save_pretrained(tmp_path, max_shard_size=shard)
    assert (tmp_path / "model.safetensors.index.json").exists() == (shard == "10KB")
    stages, line = start(bert(), counts, tmp_path)
    assert "; " not in line, line
    ids, segments, mask = tokens()
    with torch.no_grad():
        theirs = source(input_ids=ids, token_type_ids=segments, attention_mask=mask)
    words, sentences = logits(stages, ids, segments, mask)
    torch.testing.assert_close(words, theirs.prediction_logits, rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(sentences, theirs.seq_relationship_logits, rtol=1e-5, atol=1e-5)


def test_legacy_bert_parameter_names_are_mapped(tmp_path: Path) -> None:
    state = transformers_model().state_dict()
    old = {
        name.replace("LayerNorm.weight", "LayerNorm.gamma").replace("LayerNorm.bias", "LayerNorm.beta"): tensor.clone()
        for name, tensor in state.items()
    }
    old["bert.embeddings.position_ids"] = torch.arange(12)[None]
    torch.save(old, tmp_path / "old.bin")
    stages, line = start(bert(), (4,), tmp_path / "old.bin")
    assert "; " not in line, line
    norm = stages[0].state.model_state()["model.bert.embeddings.LayerNorm.weight"]
    assert torch.equal(norm, state["bert.embeddings.LayerNorm.weight"])


def test_mismatched_head_is_reinitialised_only_with_init_partial(tmp_path: Path) -> None:
    source = torchvision_resnet(classes=7)
    path = tmp_path / "m.pth"
    torch.save(source.state_dict(), path)
    with pytest.raises(
        UserError, match=r"of a different size: fc.weight, fc.bias; pass --init-partial to skip the head$"
    ):
        start(ours(), (3, 7), path)
    stages, line = start(ours(), (3, 7), path, partial=True)
    assert line.endswith("120 tensors; newly initialised head: fc.weight, fc.bias")
    state = stages[1].state.model_state()
    fresh = stages_of(ours(), (3, 7))[1].state.model_state()
    assert torch.equal(state["model.fc.weight"], fresh["model.fc.weight"])
    assert torch.equal(state["model.layer4.0.conv1.weight"], source.state_dict()["layer4.0.conv1.weight"])


def test_missing_and_unexpected_keys_are_reported_in_one_line(tmp_path: Path) -> None:
    state = torchvision_resnet().state_dict()
    del state["layer1.0.conv1.weight"], state["fc.bias"]
    state["classifier.weight"] = torch.ones(1)
    torch.save(state, tmp_path / "m.pth")
    with pytest.raises(UserError) as failed:
        start(ours(), (10,), tmp_path / "m.pth")
    message = str(failed.value)
    assert "missing: layer1.0.conv1.weight, fc.bias; superfluous: classifier.weight" in message and "\n" not in message
    with pytest.raises(UserError, match=r"missing: layer1.0.conv1.weight$"):
        start(ours(), (10,), tmp_path / "m.pth", partial=True)


def test_init_partial_loads_a_masked_lm_bert_with_fresh_pretraining_heads(tmp_path: Path) -> None:
    source = transformers_model("BertForMaskedLM")
    source.save_pretrained(tmp_path)
    with pytest.raises(UserError, match=r"missing: .*bert.pooler.dense.weight"):
        start(bert(), (1, 3), tmp_path)
    stages, line = start(bert(), (1, 3), tmp_path, partial=True)
    assert "newly initialised head: bert.pooler.dense.weight" in line
    ids, segments, mask = tokens()
    with torch.no_grad():
        theirs = source(input_ids=ids, token_type_ids=segments, attention_mask=mask).logits
    torch.testing.assert_close(logits(stages, ids, segments, mask)[0], theirs, rtol=1e-5, atol=1e-5)


def test_different_config_is_rejected_even_if_names_and_shapes_match(tmp_path: Path) -> None:
    transformers_model(num_attention_heads=4).save_pretrained(tmp_path)
    with pytest.raises(
        UserError, match=r"its config.json has num_attention_heads 4, but this model has 2; .*--bert-config"
    ):
        start(bert(), (4,), tmp_path)


@pytest.mark.parametrize("tied", [True, False])
def test_init_partial_extends_the_vocabulary_as_transformers_does(tmp_path: Path, tied: bool) -> None:
    source = transformers_model(vocab_size=43, tie_word_embeddings=tied)
    source.cls.predictions.decoder.bias.data = torch.linspace(-1, 1, 43)  # transformers may pad it with 0, its mean
    source.save_pretrained(tmp_path)
    with pytest.raises(UserError, match=r'has 43 tokens, but .* has 50; .*"vocab_size": 43, or --init-partial'):
        start(bert(tied=tied), (1, 3), tmp_path)
    stages, line = start(bert(tied=tied), (1, 3), tmp_path, partial=True)
    assert line.endswith("new embeddings for 7 tokens")
    source.resize_token_embeddings(50)
    ids, segments, mask = tokens()
    with torch.no_grad():
        theirs = source(input_ids=ids, token_type_ids=segments, attention_mask=mask).prediction_logits
    torch.testing.assert_close(logits(stages, ids, segments, mask)[0], theirs, rtol=0, atol=1e-3)


def test_tied_model_rejects_untied_weights(tmp_path: Path) -> None:
    source = transformers_model(tie_word_embeddings=False)
    torch.save(source.state_dict(), tmp_path / "m.bin")
    with pytest.raises(UserError, match=r"cls.predictions.decoder.weight and .* differ, .*pass --untied"):
        start(bert(), (1, 3), tmp_path / "m.bin")
    stages, _ = start(bert(tied=False), (1, 3), tmp_path / "m.bin")
    ids, segments, mask = tokens()
    with torch.no_grad():
        theirs = source(input_ids=ids, token_type_ids=segments, attention_mask=mask).prediction_logits
    torch.testing.assert_close(logits(stages, ids, segments, mask)[0], theirs, rtol=1e-5, atol=1e-5)


class Bomb:
    def __reduce__(self) -> Any:
        return os.mkdir, ("exploded",)


@pytest.mark.parametrize("name", ["bomb.pth", "text.pth", "text.safetensors", "empty.pth", "nowhere.pth", "folder"])
def test_unreadable_or_malicious_file_gives_a_one_line_error_and_runs_no_code(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bomb.pth").write_bytes(pickle.dumps({"w": Bomb()}))
    for text in ("text.pth", "text.safetensors"):
        (tmp_path / text).write_text("this is no state dict\n")
    torch.save({}, tmp_path / "empty.pth")
    (tmp_path / "folder").mkdir()
    with pytest.raises(UserError, match=rf"^--init .*{name}: ") as failed:
        open_source(tmp_path / name)
    assert "\n" not in str(failed.value) and not (tmp_path / "exploded").exists()


def test_a_run_starts_from_the_weights_of_another(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = tmp_path / "m.safetensors"
    run_here(tmp_path / "one", export=str(first))
    run_here(tmp_path / "two", init=str(first), learning_rate=1e-9, max_steps=1)
    before, after = (
        [row["loss"] for row in rows if row["event"] == "validation"][-1]
        for rows in (
            [json.loads(line) for line in (tmp_path / name / "metrics.jsonl").read_text().splitlines()]
            for name in ("one", "two")
        )
    )
    assert after == pytest.approx(before, rel=1e-5)
    assert f"initial weights from {first}: 16 tensors" in capsys.readouterr().out
