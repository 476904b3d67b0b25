"""LSTM language model (Zaremba et al. 2014, arXiv:1409.2329), trained with truncated backpropagation through time.

    encoder               (tokens (batch, time), places (batch,)) -> (words (batch, time, width), places)
    layer.0 .. layer.n    (words, places) -> (words, places)
    decoder               (words, places) -> scores (batch, time, vocabulary)

The text is read as parallel streams. A sample is the next segment of one stream, and `places` holds its stream index.
Each layer stores its hidden state per stream, so the state stays on the layer's stage and is never sent.

    batch 1    stream 0  "the cat sat"    stream 1  "in may they"       both states are zero
    batch 2    stream 0  "on the mat"     stream 1  "went to sea"       the states after batch 1, detached

Parameter names match a model with `nn.Embedding`, `nn.LSTM` and `nn.Linear` modules called encoder, rnn and decoder.
"""

import math
from functools import partial
from typing import override

import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.zoo.registry import numbers_of

TIES = {"decoder.weight": "encoder.weight"}
RANGE = 0.1  # encoder and decoder weights start uniform in [-RANGE, RANGE]


class Encoder(nn.Embedding):
    """Word embeddings with dropout."""

    def __init__(self, vocab_size: int, width: int, *, dropout: float) -> None:
        super().__init__(vocab_size, width)
        nn.init.uniform_(self.weight, -RANGE, RANGE)
        self.dropout = nn.Dropout(dropout)

    @override
    def forward(self, tokens: Tensor, places: Tensor) -> Tensors:  # type: ignore[override]
        return self.dropout(super().forward(tokens)), places


class LstmLayer(nn.Module):
    """Layer `number` of an `nn.LSTM`, with separate training and evaluation states for `places` text streams.

    An evaluation starts from zero states and does not change the training states.
    """

    training_states: Tensor  # (2: hidden and cell, places, width)
    evaluation_states: Tensor

    def __init__(self, width: int, *, number: int, places: int, dropout: float) -> None:
        super().__init__()
        bound = 1 / math.sqrt(width)
        shapes = {"weight_ih": (4 * width, width), "weight_hh": (4 * width, width)}
        for name, shape in (shapes | {"bias_ih": (4 * width,), "bias_hh": (4 * width,)}).items():
            self.register_parameter(f"{name}_l{number}", nn.Parameter(torch.empty(shape).uniform_(-bound, bound)))
        for name in ("training_states", "evaluation_states"):  # neither saved nor averaged between replicas
            self.register_buffer(name, torch.zeros(2, places, width), persistent=False)
        self.dropout = nn.Dropout(dropout)

    @override
    def train(self, mode: bool = True) -> LstmLayer:
        if not mode:
            self.evaluation_states.zero_()
        return super().train(mode)

    @override
    def forward(self, words: Tensor, places: Tensor) -> Tensors:
        if words.is_cpu and torch.is_autocast_enabled("cpu"):  # CPU autocast has no LSTM kernel for mixed dtypes
            words = words.to(torch.get_autocast_dtype("cpu"))
        states = self.training_states if self.training else self.evaluation_states
        before = states[:, places].to(words.dtype).unsqueeze(1)  # (2, layers: 1, batch, width)
        weights: list[Tensor] = [*self.parameters()]  # read at every call, since a stage swaps weight versions
        read, hidden, cell = torch.lstm(
            words,
            (before[0], before[1]),
            weights,
            has_biases=True,
            num_layers=1,
            dropout=0.0,
            train=self.training,
            bidirectional=False,
            batch_first=True,
        )
        with torch.no_grad():
            states.index_copy_(1, places, torch.cat((hidden, cell)).to(states.dtype))
        return self.dropout(read), places


class Decoder(nn.Linear):
    """Linear layer that scores every word of the vocabulary as the next word."""

    def __init__(self, width: int, vocab_size: int) -> None:
        super().__init__(width, vocab_size)
        nn.init.uniform_(self.weight, -RANGE, RANGE)
        nn.init.zeros_(self.bias)

    @override
    def forward(self, words: Tensor, places: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(words)


def lstm(
    name: str,
    *,
    vocab_size: int = 10_000,
    places: int = 1024,
    seq_length: int = 35,
    tied: bool = True,
    dropout: float = 0.0,
    config: None = None,
) -> LayeredModel:
    """Build an LSTM language model; `lstm-2-200` has two layers of width 200.

    Args:
        places: the number of parallel text streams, over all pipelines.
        seq_length: tokens per segment (the BPTT length).
        tied: tie the decoder's weights to the encoder's.
        config: unused; only BERT has a config.
    """
    layers, width = numbers_of(name)
    layer = partial(LstmLayer, width, places=places, dropout=dropout)
    blocks = (
        Block("encoder", "encoder.", partial(Encoder, vocab_size, width, dropout=dropout)),
        *(Block(f"layer.{number}", "rnn.", partial(layer, number=number)) for number in range(layers)),
        Block("decoder", "decoder.", partial(Decoder, width, vocab_size)),
    )
    sample = partial(_sample, vocab_size, places, seq_length)
    return LayeredModel(name, blocks, stem=1, head=1, sample=sample, ties=TIES if tied else {})


def _sample(vocab_size: int, places: int, seq_length: int, batch: int) -> Tensors:
    tokens = torch.randint(vocab_size, (batch, seq_length), generator=torch.Generator().manual_seed(0))
    return tokens, torch.arange(batch) % places
