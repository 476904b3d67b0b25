"""LSTM language model with truncated BPTT: matches plain PyTorch under any partition; perplexity as in ChocoSGD."""

import json
import math
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

import train_bert
from pipeline import datasets
from pipeline.datasets.nlp.language_modeling import (
    IGNORE,
    BpttInputs,
    BpttTargets,
    BpttWindows,
    batchify,
    build_vocabulary,
    numbered,
    words,
)
from pipeline.errors import UserError
from pipeline.loading.sampler import TrainSampler, ValidationSampler, sequential_order
from pipeline.models import build_whole
from pipeline.models.criterion import NextWord
from pipeline.models.layered import full_state
from pipeline.settings import Settings, check_text_model
from pipeline.stage.stage import StageOptions
from pipeline.zoo import make_model
from pipeline.zoo.lstm import LstmLayer
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, cuts
from tests.unit.stage.test_equivalence import trained

pytestmark = pytest.mark.forkable

# ---------------------------------------------------------------- the text


def write_text(folder: Path, *, lines: int = 24) -> Path:
    """Write a tiny WikiText corpus with a learnable word order."""
    generator = torch.Generator().manual_seed(1)
    folder.mkdir(parents=True, exist_ok=True)
    for part, number in (("train", lines), ("valid", lines // 3)):
        starts = torch.randint(9, (number,), generator=generator).tolist()
        text = "".join(f" {' '.join('abcdefghij'[(start + i * i) % 9] for i in range(8))} \n" for start in starts)
        (folder / f"wiki.{part}.tokens").write_text(f" \n = Title = \n{text}")
    return folder


def test_words_are_lower_cased_and_lines_end_with_eos(tmp_path: Path) -> None:
    (tmp_path / "text").write_text(" \n = A Title = \nNo <unk> here\n")
    read = "|".join(words(tmp_path / "text"))
    assert read == " |<eos>| |=|a|title|=|<eos>|no|<unk>|here|<eos>"


def test_the_vocabulary_is_that_of_the_training_text(tmp_path: Path) -> None:
    vocabulary = build_vocabulary(["b", "<unk>", "a", "c", "b", "<eos>"])
    assert list(vocabulary) == ["<unk>", "<pad>", "b", "<eos>", "a", "c"]
    assert numbered(["c", "new", "<unk>"], vocabulary).tolist() == [5, 0, 0]


@settings(max_examples=60, deadline=None)
@given(
    size=st.integers(30, 200),
    batch_size=st.integers(1, 4),
    pipelines=st.integers(1, 3),
    length=st.integers(1, 9),
)
def test_each_pipeline_reads_its_streams_contiguously(size: int, batch_size: int, pipelines: int, length: int) -> None:
    """As in ChocoSGD: ceil((size / streams - 1) / length) steps, and worker r has columns r B to (r + 1) B."""
    columns = batchify(torch.arange(size), batch_size * pipelines, padding=-7)
    windows = BpttWindows(columns, length)
    for pipeline in range(pipelines):
        plan = TrainSampler(
            size=len(windows), batch_size=batch_size, pipelines=pipelines, pipeline=pipeline, order=sequential_order
        )
        assert plan.batches_per_epoch == math.ceil((columns.shape[1] - 1) / length)
        read = [BpttInputs(windows).together(plan.keys(batch)) for batch in range(plan.batches_per_epoch)]
        own = columns[pipeline * batch_size : (pipeline + 1) * batch_size]
        assert torch.equal(torch.cat([piece for piece, _ in read], 1), own[:, :-1])
        places = list(range(pipeline * batch_size, (pipeline + 1) * batch_size))
        assert all(place.tolist() == places for _, place in read)
        targets_read = torch.cat(
            [BpttTargets(windows).together(plan.keys(b))[0] for b in range(plan.batches_per_epoch)], 1
        )
        assert (
            torch.equal(targets_read[:, : own.shape[1] - 1], own[:, 1:])
            and (targets_read[:, own.shape[1] - 1 :] == IGNORE).all()
        )


def test_validation_reads_each_pipelines_streams_contiguously() -> None:
    windows = BpttWindows(batchify(torch.arange(42), 6, padding=0), 4, apart=3)
    for pipeline in range(3):
        plan = ValidationSampler(size=len(windows), batch_size=2, pipelines=3, pipeline=pipeline)
        read = torch.cat([BpttInputs(windows).together(plan.keys(batch))[0] for batch in range(plan.count)], 1)
        assert torch.equal(read, windows.columns[2 * pipeline : 2 * pipeline + 2, :-1])


def test_single_samples_are_bptt_windows_with_padded_targets() -> None:
    windows = BpttWindows(batchify(torch.arange(14), 2, padding=0), 4)
    assert [piece.tolist() for piece, _ in map(BpttInputs(windows).__getitem__, range(4))] == [
        [0, 1, 2, 3], [7, 8, 9, 10], [4, 5], [11, 12]
    ]  # fmt: skip
    assert BpttTargets(windows)[2][0].tolist() == [5, 6, IGNORE, IGNORE]


@pytest.mark.parametrize(
    ("name", "files", "expected"),
    [
        (
            "wikitext2",
            (),
            "wikitext2: no wiki.train.tokens in .*; pass --data DIR, a directory that contains wiki.train.tokens and",
        ),
        ("ptb", ("ptb.train.txt",), "a text of 2 words is too short for 2 parallel streams; use fewer"),
    ],
)
def test_a_text_that_cannot_be_read_is_refused(tmp_path: Path, name: str, files: Sequence[str], expected: str) -> None:
    for file in files:
        (tmp_path / file).write_text("one\n")
    with pytest.raises(UserError, match=expected):
        datasets.load(name, kind="tokens", data_dir=tmp_path, batch_size=2)


def test_non_utf8_text_is_rejected_and_a_missing_validation_file_warns(tmp_path: Path) -> None:
    warnings: list[str] = []
    (tmp_path / "wiki.train.tokens").write_bytes(b"one two three four\n" * 9)
    splits = datasets.load("wikitext2", kind="tokens", data_dir=tmp_path, batch_size=2, warn=warnings.append)
    assert splits.val is None and "no wiki.valid.tokens" in warnings[0]
    (tmp_path / "wiki.train.tokens").write_bytes(b"caf\xe9\n")
    with pytest.raises(UserError, match="is not UTF-8 text"):
        datasets.load("wikitext2", kind="tokens", data_dir=tmp_path, batch_size=2)


def test_io_benchmark_handles_short_last_windows(tmp_path: Path) -> None:
    """The last BPTT windows are shorter than the others and must land in the same batch."""
    (tmp_path / "wiki.train.tokens").write_text("a b c d e f g\n" * 40)
    train = datasets.load(
        "wikitext2", kind="tokens", data_dir=tmp_path, batch_size=4, sequence_length=7, validation=False
    ).train
    clock = count().__next__
    assert datasets.test_io(train, batch_size=4, seconds=40.0, now=clock, say=lambda line: None) > 0


# ---------------------------------------------------------------- perplexity


def measured(scores: Sequence[Tensor], targets: Sequence[Tensor]) -> dict[str, float]:
    criterion = NextWord()
    sums = Counter[str]()
    for outputs, labels in zip(scores, targets, strict=True):
        _, parts = criterion((outputs,), (labels,), criterion.count((labels,)))
        sums.update({name: float(part) for name, part in parts.items()})
    return criterion.means(sums)


def test_uniform_prediction_has_the_vocabulary_size_as_perplexity() -> None:
    targets = torch.randint(7, (3, 5), generator=torch.Generator().manual_seed(0))
    assert measured([torch.zeros(3, 5, 7)], [targets])["ppl"] == pytest.approx(7)


def test_perplexity_is_the_word_weighted_mean_over_windows() -> None:
    """4 words of probability 1/2 and 2 words of 1/8 give (4 * 2 + 2 * 8) / 6 = 4, not 2^(5/3)."""
    half = torch.tensor([1 / 2, 1 / 2, 0])
    eighth = torch.tensor([1 / 8, 0, 7 / 8])
    scores = [half.log().expand(2, 2, 3), eighth.log().expand(2, 1, 3)]
    means = measured(scores, [torch.tensor([[0, 1], [1, 0]]), torch.tensor([[0, IGNORE], [0, IGNORE]])])
    assert means["ppl"] == pytest.approx(4) and means["loss"] == pytest.approx(math.log(2) * 10 / 6)


# ---------------------------------------------------------------- the model


def job(stages: int, schedule: str, *, microbatches: int = 1) -> Job:
    """Build a job with three streams per micro-batch, continued in the next batch; the last window is short."""
    model = make_model("lstm-2-8", vocab_size=20, places=3 * microbatches, seq_length=5, dropout=0.2)

    def batch(microbatch: int) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        text = torch.randint(20, (3, 6), generator=torch.Generator().manual_seed(microbatch))
        time = 5 if microbatch // microbatches < 3 else 2
        labels = text[:, 1:].clone()
        labels[:, time:] = IGNORE
        return (text[:, :time], 3 * (microbatch % microbatches) + torch.arange(3)), (labels,)

    return Job(
        model=model,
        counts=cuts(len(model.blocks), stages),
        schedule=schedule,
        microbatches=microbatches,
        batches=4,
        criterion=NextWord(),
        batch=batch,
        options=StageOptions(max_norm=0.25),
    )


@pytest.mark.parametrize("stages", [1, 2, 4])
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
def test_partitioned_lstm_matches_the_unsplit_model(stages: int, schedule: str) -> None:
    cut = job(stages, schedule, microbatches=2)
    assert_equal(trained(cut)[1], Unsplit(cut).train(), tolerance=1e-6)


def test_lstm_layer_runs_under_bf16_autocast_on_cpu() -> None:
    layer = LstmLayer(8, number=0, places=2, dropout=0.0)
    with torch.autocast("cpu", torch.bfloat16):
        read, _ = layer(torch.randn(2, 3, 8), torch.arange(2))
    read.float().sum().backward()
    assert all(parameter.grad is not None for parameter in layer.parameters())


def test_pipedream_carries_hidden_state_in_forward_order() -> None:
    cut = replace(job(3, "pipedream"), options=StageOptions())  # gradient clipping would make the stages wait
    assert_equal(trained(cut)[1], Unsplit(cut).train_with_delays(), tolerance=1e-6)


def test_evaluation_starts_from_a_fresh_hidden_state_and_keeps_the_training_state() -> None:
    model = make_model("lstm-2-8", vocab_size=20, places=3, seq_length=5)
    whole = build_whole(model, 0)
    alone = build_whole(model, 0)
    batch = model.sample(3)
    first = whole(*batch)
    second = whole(*batch)
    assert not torch.equal(first, second), "it remembers what it has read"
    assert torch.equal(alone.eval()(*batch), first)
    assert torch.equal(alone(*batch), second)
    assert torch.equal(alone.eval()(*batch), first), "each one begins anew"
    alone.train()
    assert torch.equal(alone(*batch), first) and torch.equal(alone(*batch), second)


class ReferenceLstm(nn.Module):
    """The same model built from torch's own modules."""

    def __init__(self, vocab_size: int, width: int) -> None:
        super().__init__()
        self.encoder = nn.Embedding(vocab_size, width)
        self.rnn = nn.LSTM(width, width, num_layers=2, batch_first=True)
        self.decoder = nn.Linear(width, vocab_size)
        self.decoder.weight = self.encoder.weight

    def loss(self, text: Tensor, states: tuple[Tensor, Tensor] | None) -> tuple[Tensor, tuple[Tensor, Tensor]]:
        read, states = self.rnn(self.encoder(text[:, :-1]), states)
        loss = nn.functional.cross_entropy(self.decoder(read).flatten(0, 1), text[:, 1:].flatten())
        return loss, (states[0].detach(), states[1].detach())


def bptt_windows(text: Tensor, *, places: int, length: int) -> list[Tensor]:
    """Split a text into BPTT windows of shape (streams, up to length + 1) that overlap by one word."""
    padded = torch.cat((text, torch.ones(-len(text) % places, dtype=torch.int64))).view(places, -1)
    return [padded[:, start : start + length + 1] for start in range(0, padded.shape[1] - 1, length)]


def test_a_plain_loop_has_the_same_losses_and_perplexity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run crosses an epoch boundary, where the hidden state is kept and one window is short."""
    folder = write_text(tmp_path / "text")
    monkeypatch.chdir(tmp_path)
    flags = (
        "--model lstm-2-8 --dataset wikitext2 --data text --sequence-length 7 --batch-size 4 --placement 1x1 --seed 3 "
        "--optimizer sgd --momentum 0 --weight-decay 0 --learning-rate 2 --warmup-steps 0 --clip-grad-norm 0.25 "
        "--epochs 2 --max-steps 12 --pipeline dp --out out --runs runs --metrics metrics.jsonl"
    )
    monkeypatch.setattr(sys, "argv", ["train_bert.py", *flags.split()])
    train_bert.main()
    ours = [loss for _, loss in json.loads(Path("out/summary.json").read_text())["curve"]]
    events = [json.loads(line) for line in Path("metrics.jsonl").read_text().splitlines()]

    text = list(words(folder / "wiki.train.tokens"))
    vocabulary = build_vocabulary(text)
    plain = ReferenceLstm(len(vocabulary), 8)
    model = make_model("lstm-2-8", vocab_size=len(vocabulary))
    plain.load_state_dict(full_state(model, list(build_whole(model, 3).links)), strict=True)
    optimizer = torch.optim.SGD(plain.parameters(), lr=2.0)
    epoch = bptt_windows(numbered(text, vocabulary), places=4, length=7)
    assert len(epoch) < 12 and epoch[-1].shape[1] < 8
    states = None
    theirs = []
    for piece in (epoch * 2)[:12]:
        loss, states = plain.loss(piece, states)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 0.25)
        optimizer.step()
        theirs.append(float(loss.detach()))
    assert ours == pytest.approx(theirs, rel=1e-4)

    states = None
    total = 0.0
    count = 0
    for piece in bptt_windows(numbered(words(folder / "wiki.valid.tokens"), vocabulary), places=4, length=7):
        loss, states = plain.loss(piece, states)
        total = total + float(loss.detach().exp()) * (piece.shape[1] - 1)
        count = count + piece.shape[1] - 1
    assert [each["ppl"] for each in events if each["event"] == "validation"][-1] == pytest.approx(total / count, 1e-4)


@pytest.mark.parametrize(
    ("flags", "places", "expected"),
    [
        ({}, 0, "--dataset wiki cannot be used with --model lstm-2-200; use --dataset wikitext2 or ptb"),
        (
            {"model": "bert-base", "dataset": "ptb"},
            4,
            "--dataset ptb cannot be used with --model bert-base; use --dataset wiki",
        ),
        ({"recompute": True}, 4, "--model lstm-2-200 does not support --recompute; remove the option"),
    ],
)
def test_incompatible_lstm_options_are_rejected(flags: dict[str, object], places: int, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        check_text_model(Settings(task="bert", **{"model": "lstm-2-200", "dataset": "wiki", **flags}), places=places)  # type: ignore[arg-type]
