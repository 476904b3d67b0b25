"""BERT for pre-training (Devlin et al. 2018, arXiv:1810.04805) as a list of transformers' own modules.

    embeddings            (input_ids, segment_ids, input_mask) -> (hidden, mask)
    layer.0 .. layer.n    (hidden, mask) -> (hidden, mask)
    head                  (hidden, mask) -> (prediction scores, next-sentence scores)

    input_ids, segment_ids, input_mask (batch, seq) integers      hidden (batch, seq, width)
    mask (batch, seq) bool, True for tokens to attend to; it costs one byte per token between stages

With `predictions`, the head scores only that many positions of a sample. input_mask and mask then have the bit
`PREDICTED` set at the masked positions, and mask is uint8.

Names are transformers': the gathered weights load `strict=True` into BertForPreTraining, and back.
"""

from dataclasses import asdict
from functools import partial
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import BertConfig
from transformers.activations import ACT2FN
from transformers.models.bert import modeling_bert

from pipeline.errors import UserError
from pipeline.models.labels import PREDICTED, first_positions
from pipeline.models.layered import Block, LayeredModel, Tensors
from pipeline.zoo.bert_config import BertShape, read_shape

hf_bert: Any = modeling_bert  # only partly typed, and differently in each version

TIES = {"cls.predictions.decoder.weight": "bert.embeddings.word_embeddings.weight"}
ATTENTION = ("sdpa", "eager")
VOCABULARY_MULTIPLE = 64  # the fastest kernels of tensor cores need aligned rows, and 30,522 is twice an odd number
# fields that may differ from the config of loaded weights
TUNABLE_FIELDS = ("hidden_dropout_prob", "attention_probs_dropout_prob", "initializer_range", "pad_token_id")


class _Bert(LayeredModel):
    """Embeddings, equal layers, and the head."""

    @override
    def repeated_block(self, index: int) -> int | None:
        return self.stem if self.stem < index < self.stem + self.num_body else None


def configured(name: str, *, config: str | None = None, **options: Any) -> LayeredModel:
    """Build BERT from `config` (a name, a JSON file or JSON text), or from `name` if there is none."""
    return bert(name, read_shape(config or name), **options)


def bert(
    name: str,
    shape: BertShape,
    *,
    seq_length: int = 128,
    tied: bool = True,
    attention: str = "sdpa",
    predictions: int | None = None,
) -> LayeredModel:
    """Build BERT of this shape for sequences of at most `seq_length` tokens.

    Args:
        tied: tie the decoder to the word embeddings, as the paper and BertForPreTraining do.
        attention: "sdpa" (torch's fused kernels) or "eager" (plain matrix products).
        predictions: the most masked positions of a sample, if the inputs mark them; None scores all positions.
    """
    if seq_length > shape.max_position_embeddings:
        raise UserError(
            f"{name} supports at most {shape.max_position_embeddings} tokens per sequence, not {seq_length}; "
            "use shorter sequences or raise max_position_embeddings"
        )
    if shape.hidden_act not in ACT2FN:
        raise UserError(f"unknown hidden_act {shape.hidden_act!r}; choose from {sorted(ACT2FN)}")
    if attention not in ATTENTION:
        raise UserError(f"unknown attention {attention!r}; choose from {list(ATTENTION)}")
    config = transformers_config(shape, tied=tied, attention=attention)
    return _Bert(
        name,
        _blocks(config, predictions),
        stem=1,
        head=1,
        sample=partial(_sample, shape, seq_length),
        reference_cut=reference_cut(shape.num_hidden_layers),
        ties=TIES if tied else {},
        config={"model_type": "bert"}
        | {name: value for name, value in asdict(shape).items() if name not in TUNABLE_FIELDS},
    )


def transformers_config(shape: BertShape, *, tied: bool = True, attention: str = "sdpa") -> Any:
    """Convert a shape to transformers' BertConfig."""
    options: dict[str, Any] = asdict(shape) | {"tie_word_embeddings": tied, "attn_implementation": attention}
    return BertConfig(**options)


def reference_cut(num_layers: int) -> tuple[int, ...] | None:
    """Return SDPipe's partition into four stages: 2/4/4/2 for 12 layers; None unless the depth divides by six.

    The first and last stage get fewer layers because they also hold the vocabulary.

    >>> reference_cut(24)
    (4, 8, 8, 4)
    """
    sixth, rest = divmod(num_layers, 6)
    return None if rest or not sixth else (sixth, 2 * sixth, 2 * sixth, sixth)


def _blocks(config: Any, predictions: int | None) -> tuple[Block, ...]:
    layers = [
        Block(f"layer.{i}", f"bert.encoder.layer.{i}.", partial(_build, Layer, config))
        for i in range(config.num_hidden_layers)
    ]
    embeddings = Block("embeddings", "bert.embeddings.", partial(_build, Embeddings, config, predictions is not None))
    return (embeddings, *layers, Block("head", "", partial(_build, Head, config, predictions)))


class Embeddings(hf_bert.BertEmbeddings):  # type: ignore[misc]
    """Word + position + segment embeddings, and the mask that the layers need."""

    def __init__(self, config: Any, keeps_marks: bool = False) -> None:
        super().__init__(config)
        self.mask_dtype = torch.uint8 if keeps_marks else torch.bool

    def forward(self, input_ids: Tensor, segment_ids: Tensor, input_mask: Tensor) -> Tensors:
        hidden = super().forward(input_ids=input_ids, token_type_ids=segment_ids)
        return hidden, input_mask.to(self.mask_dtype)


class Layer(hf_bert.BertLayer):  # type: ignore[misc]
    """One transformer layer, which passes the attention mask on to the next."""

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self.expand_mask = MASK_EXPANDERS[config._attn_implementation]

    def forward(self, hidden: Tensor, mask: Tensor) -> Tensors:
        attended = mask if mask.dtype == torch.bool else (mask & 1).bool()
        result = super().forward(hidden, attention_mask=self.expand_mask(attended, hidden.dtype))
        return result, mask


def _boolean_mask(mask: Tensor, dtype: torch.dtype) -> Tensor:
    """(batch, seq) -> (batch, 1, 1, seq), the same for every head and query."""
    return mask[:, None, None, :]


def _additive_mask(mask: Tensor, dtype: torch.dtype) -> Tensor:
    """(batch, seq) -> (batch, 1, 1, seq): 0 for tokens to attend to, else the most negative value."""
    zero = torch.zeros((), dtype=dtype, device=mask.device)
    return torch.where(mask, zero, torch.finfo(dtype).min)[:, None, None, :]


MASK_EXPANDERS = {"sdpa": _boolean_mask, "eager": _additive_mask}


class Pooled(nn.Module):
    """Holds the pooler under the name it has in transformers, bert.pooler."""

    def __init__(self, config: Any) -> None:
        super().__init__()
        self.pooler = hf_bert.BertPooler(config)


class Head(nn.Module):
    """Pooler, masked-token scores (batch, `predictions` or seq, vocab) and next-sentence scores (batch, 2)."""

    def __init__(self, config: Any, predictions: int | None = None) -> None:
        super().__init__()
        self.predictions = predictions
        self.bert = Pooled(config)
        self.cls = hf_bert.BertPreTrainingHeads(config)
        # One bias under transformers' two names for it; predictions.bias itself takes no part in the forward.
        self.cls.predictions.bias = self.cls.predictions.decoder.bias

    @override
    def forward(self, hidden: Tensor, mask: Tensor) -> Tensors:
        pooled = self.bert.pooler(hidden)
        if self.predictions is not None and self.predictions < hidden.shape[1]:
            positions = first_positions(mask >= PREDICTED, self.predictions)
            hidden = hidden.gather(1, positions[:, :, None].expand(-1, -1, hidden.shape[2]))
        if not hidden.is_cuda:
            scores, sentence = self.cls(hidden, pooled)
            return scores, sentence
        scores = padded_linear(self.cls.predictions.transform(hidden), self.cls.predictions.decoder)
        if self.predictions is None:  # a user's loss may take any view of the scores
            scores = scores.contiguous()
        return scores, self.cls.seq_relationship(pooled)


def padded_linear(hidden: Tensor, decoder: nn.Linear) -> Tensor:
    """Return `decoder(hidden)`, as a view of a product whose width is a multiple of `VOCABULARY_MULTIPLE`."""
    padding = -decoder.out_features % VOCABULARY_MULTIPLE
    if not padding:
        return F.linear(hidden, decoder.weight, decoder.bias)
    weight = F.pad(decoder.weight, (0, 0, 0, padding))
    bias = F.pad(decoder.bias, (0, padding))
    return F.linear(hidden, weight, bias)[..., : decoder.out_features]


def _build(kind: type[nn.Module], config: Any, *options: Any) -> nn.Module:
    return initialise(kind(config, *options), std=config.initializer_range)


def initialise(module: nn.Module, *, std: float) -> nn.Module:
    """Apply BERT's initialisation: normal weights and embeddings (padding 0), zero biases, norms 1 and 0."""
    for part in module.modules():
        if isinstance(part, nn.Linear):
            nn.init.normal_(part.weight, std=std)
            nn.init.zeros_(part.bias)
        elif isinstance(part, nn.Embedding):
            nn.init.normal_(part.weight, std=std)
            if part.padding_idx is not None:
                nn.init.zeros_(part.weight[part.padding_idx])
        elif isinstance(part, nn.LayerNorm):
            nn.init.ones_(part.weight)
            nn.init.zeros_(part.bias)
    return module


def _sample(shape: BertShape, seq_length: int, batch: int) -> Tensors:
    generator = torch.Generator().manual_seed(0)
    size = (batch, seq_length)
    ids = torch.randint(0, shape.vocab_size, size, generator=generator)
    segments = torch.randint(0, shape.type_vocab_size, size, generator=generator)
    return ids, segments, torch.ones(size, dtype=torch.int64)
