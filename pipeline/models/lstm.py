"""A language model of LSTM layers (Zaremba et al. 2014, arXiv:1409.2329) that reads a text on from batch to batch.

    encoder               (tokens (batch, time), places (batch,)) -> (words (batch, time, width), places)
    layer.0 .. layer.n    (words, places) -> (words, places)
    decoder               (words, places) -> scores (batch, time, vocabulary)

A text is read at many places at once, and a sample is the next piece of one of them. Each layer remembers, by the
number of the place, in which state it left off, so that the state never travels: it stays with the layer's stage.

    batch 1    place 0  "the cat sat"    place 1  "in may they"         state of 0 and 1: zero
    batch 2    place 0  "on the mat"     place 1  "went to sea"         as batch 1 has left them, without its graph

Names are those of `nn.Embedding`, `nn.LSTM` and `nn.Linear` called encoder, rnn and decoder, whose weights load here.
"""

from __future__ import annotations

import math
from functools import partial

import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.models.registry import numbers_of

TIES = {"decoder.weight": "encoder.weight"}
RANGE = 0.1  # of the first weights of encoder and decoder


class Encoder(nn.Embedding):
    """Words as vectors, some of whose numbers are dropped."""

    def __init__(self, vocab_size: int, width: int, *, dropout: float) -> None:
        super().__init__(vocab_size, width)
        nn.init.uniform_(self.weight, -RANGE, RANGE)
        self.dropout = nn.Dropout(dropout)

    def forward(self, tokens: Tensor, places: Tensor) -> Tensors:  # type: ignore[override]
        return self.dropout(super().forward(tokens)), places


class LstmLayer(nn.Module):
    """Layer `number` of an `nn.LSTM`, and its states, of training and of evaluation, at `places` places of a text.

    An evaluation begins with states of zero and leaves those of training alone.
    """

    training_states: Tensor  # (2: hidden and cell, places, width)
    evaluation_states: Tensor

    def __init__(self, width: int, *, number: int, places: int, dropout: float) -> None:
        super().__init__()
        bound = 1 / math.sqrt(width)
        shapes = {"weight_ih": (4 * width, width), "weight_hh": (4 * width, width)}
        for name, shape in (shapes | {"bias_ih": (4 * width,), "bias_hh": (4 * width,)}).items():
            self.register_parameter(f"{name}_l{number}", nn.Parameter(torch.empty(shape).uniform_(-bound, bound)))
        for name in ("training_states", "evaluation_states"):  # no part of the weights, nor of what replicas average
            self.register_buffer(name, torch.zeros(2, places, width), persistent=False)
        self.dropout = nn.Dropout(dropout)

    def train(self, mode: bool = True) -> LstmLayer:
        if not mode:
            self.evaluation_states.zero_()
        return super().train(mode)

    def forward(self, words: Tensor, places: Tensor) -> Tensors:
        if words.is_cpu and torch.is_autocast_enabled("cpu"):  # which would find no kernel for them
            words = words.to(torch.get_autocast_dtype("cpu"))
        states = self.training_states if self.training else self.evaluation_states
        before = states[:, places].to(words.dtype).unsqueeze(1)  # (2, layers: 1, batch, width)
        weights: list[Tensor] = [*self.parameters()]  # at every call: a stage puts other versions in their place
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
    """Scores of every word of the vocabulary to be the next one."""

    def __init__(self, width: int, vocab_size: int) -> None:
        super().__init__(width, vocab_size)
        nn.init.uniform_(self.weight, -RANGE, RANGE)
        nn.init.zeros_(self.bias)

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
    """`lstm-2-200`: two layers, 200 wide.

    Args:
        places: at which a text is read at once, over all pipelines. seq_length: of a piece.
        tied: the decoder's weights are the encoder's. config: of BERT alone.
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
