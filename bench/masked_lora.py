"""A LoRA fine-tune of the pretrained BERT-Tiny, for `bench/diloco.py`: masked_lora.py TEXT [flags].

Two replicas predict masked word pieces of the text, and validate on its last tenth. Only the text's commonest pieces
are masked and scored, since the whole vocabulary would cost more than the encoder.
"""

import sys
from pathlib import Path

import peft
import torch
import transformers
from torch import Tensor, nn

import heturun

MODEL = "google/bert_uncased_L-2_H-128_A-2"
LENGTH = 32
MASKS = 5
CANDIDATES = 4096
BATCH_SIZE = 8
STEPS = 768
VALIDATION_SAMPLES = 768


class MaskedModel(nn.Module):
    """BERT with adapters, and its frozen head for the `candidates` among the token ids."""

    def __init__(self, candidates: Tensor) -> None:
        super().__init__()
        bert = transformers.BertForMaskedLM.from_pretrained(
            MODEL, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0
        )
        bert.requires_grad_(False)
        lora = peft.LoraConfig(r=16, lora_alpha=16, target_modules=["query", "key", "value", "dense"])
        self.encoder = peft.inject_adapter_in_model(lora, bert.bert)
        head = bert.cls.predictions
        self.transform = head.transform
        self.decoder = nn.Linear(bert.config.hidden_size, len(candidates)).requires_grad_(False)
        self.decoder.weight.copy_(head.decoder.weight[candidates])
        self.decoder.bias.copy_(head.bias[candidates])

    def forward(self, input_ids: Tensor, positions: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden = self.encoder(input_ids).last_hidden_state
        masked = hidden.take_along_dim(positions[..., None], dim=1)
        logits = self.decoder(self.transform(masked))
        return {"loss": nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())}


def masked_rows(
    tokens: Tensor, candidates: Tensor, tokenizer: transformers.BertTokenizer, *, count: int, seed: int
) -> list[dict[str, Tensor]]:
    """Return random windows of the tokens. Their labels are indices into the sorted `candidates`."""
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(tokens) - LENGTH, (count, 1), generator=generator)
    windows = tokens[starts + torch.arange(LENGTH)]
    windows[:, 0] = tokenizer.cls_token_id
    windows[:, -1] = tokenizer.sep_token_id
    positions = torch.multinomial(torch.isin(windows, candidates).float(), MASKS, generator=generator)
    labels = torch.searchsorted(candidates, windows.gather(1, positions))
    windows.scatter_(1, positions, tokenizer.mask_token_id)
    return [{"input_ids": windows[row], "positions": positions[row], "labels": labels[row]} for row in range(count)]


def main() -> None:
    path, *flags = sys.argv[1:]
    tokenizer = transformers.BertTokenizer.from_pretrained(MODEL)
    text = Path(path).read_text(encoding="utf-8")
    tokens = torch.tensor(tokenizer(text, add_special_tokens=False)["input_ids"])
    split = len(tokens) * 9 // 10
    candidates = tokens[:split].bincount().topk(CANDIDATES).indices.sort().values
    train = masked_rows(tokens[:split], candidates, tokenizer, count=STEPS * 2 * BATCH_SIZE, seed=1)
    val = masked_rows(tokens[split:], candidates, tokenizer, count=VALIDATION_SAMPLES, seed=0)
    torch.manual_seed(0)  # --seed changes only the order of the samples
    heturun.fit(
        MaskedModel(candidates),
        train,
        val=val,
        batch_size=BATCH_SIZE,
        epochs=1,
        learning_rate=3e-3,
        lr_schedule="linear",
        warmup_ratio=0.03,
        clip_grad_norm=1.0,
        argv=flags,
    )


if __name__ == "__main__":
    main()
