"""Micro-batches are weighted by the labels that the loss counts, whether or not the model has weights."""

import pytest
import torch
import torch.nn.functional as F
import transformers as hf
from safetensors.torch import save_model
from torch import nn

import heturun
from pipeline.loading.counting import LabelCount, choose_count

IDS = torch.randint(3, 20, (8, 24), generator=torch.Generator().manual_seed(0))
IS_PADDING = torch.arange(24) >= torch.arange(2, 10)[:, None]


class Padded(nn.Module):
    """A language model that keeps the label of its padding in a buffer."""

    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(20, 8)
        self.head = nn.Linear(8, 20)
        self.register_buffer("padding", torch.tensor(2))

    def forward(self, input_ids, labels):
        return {"loss": self.loss(self.head(self.tokens(input_ids)), labels)}

    def loss(self, logits, labels):
        return F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten(), ignore_index=int(self.padding))


class Ctc(Padded):
    def loss(self, logits, labels):
        lengths = (labels >= 0).sum(1)
        return F.ctc_loss(
            logits.log_softmax(2).transpose(0, 1), labels.clamp(min=0), torch.full_like(lengths, 24), lengths
        )


class HandWritten(Padded):
    def loss(self, logits, labels):
        return -logits.log_softmax(2).gather(2, labels[..., None]).mean()


def bart():
    """Return a causal model that does not shift its labels."""
    sizes = {"d_model": 8, "decoder_layers": 1, "decoder_attention_heads": 2, "decoder_ffn_dim": 8}
    return hf.BartForCausalLM(hf.BartConfig(vocab_size=20, dropout=0.0, init_std=0.2, **sizes))


@pytest.fixture(autouse=True)
def in_a_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("api", ["fit", "batches", "own batches"])
@pytest.mark.parametrize(("build", "padding"), [(Padded, 2), (Ctc, -100), (bart, -100)])
def test_ragged_rows_train_from_the_meta_device_as_in_a_plain_loop(build, padding, api, capsys):
    batch = {"input_ids": IDS, "labels": IDS.masked_fill(IS_PADDING, padding)}
    plain = build()
    save_model(plain, "base.safetensors")
    plain(**batch)["loss"].backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()
    with torch.device("meta"):
        model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"init": "base.safetensors", "batch_size": 8, "microbatches": 4}
    if api == "fit":
        heturun.fit(model, batch, optimizer=optimizer, epochs=1, **options)
    else:
        with heturun.Pipeline(model, optimizer, **options) as pipe:
            for each in pipe.batches(batch) if api == "batches" else [batch]:
                pipe.step(each)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert "count=" not in "".join(capsys.readouterr())


def test_a_lazy_model_is_observed_and_stays_lazy():
    model = Padded()
    model.head = nn.LazyLinear(20)
    count = choose_count(model, {"input_ids": IDS, "labels": IDS}, loss=None, count=None)
    assert count == LabelCount("labels", shifted=True, ignored=2)
    assert model.head.has_uninitialized_params()


def test_a_count_that_cannot_be_verified_is_printed(capsys):
    heturun.fit(HandWritten(), {"input_ids": IDS, "labels": IDS}, epochs=1, batch_size=8)
    assert "the loss is a mean over the samples" in capsys.readouterr().out
    heturun.fit(HandWritten(), {"input_ids": IDS[:1], "labels": IDS[:1]}, epochs=1, batch_size=1)
    assert "could not be verified); micro-batches are weighted by their labels" in capsys.readouterr().out
