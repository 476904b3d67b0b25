"""A language model of two small layers per stage, and random texts. They are the same on every rank."""

from typing import Any

import torch
import transformers
from torch import Tensor, nn

VOCABULARY_SIZE = 128
LENGTH = 16
PAD_TOKEN = 0
IGNORED_LABEL = -100

hf: Any = transformers  # transformers is only partly annotated


def language_model(num_stages: int, *, intermediate_size: int = 128) -> Any:
    """Return a Llama on the host, with tied embeddings and without dropout."""
    torch.manual_seed(0)
    config = hf.LlamaConfig(
        vocab_size=VOCABULARY_SIZE,
        hidden_size=64,
        intermediate_size=intermediate_size,
        num_hidden_layers=2 * num_stages,
        num_attention_heads=2,
        max_position_embeddings=2 * LENGTH,
        tie_word_embeddings=True,
        pad_token_id=PAD_TOKEN,
    )
    return hf.LlamaForCausalLM(config)


def token_rows(count: int) -> list[dict[str, Tensor]]:
    """Return padded texts of unequal length, so that the parts of a batch need unequal weights."""
    generator = torch.Generator().manual_seed(count)
    rows = []
    for _ in range(count):
        tokens = torch.randint(3, VOCABULARY_SIZE, (LENGTH,), generator=generator)
        is_text = torch.arange(LENGTH) <= torch.randint(3, LENGTH, (), generator=generator)
        rows.append(
            {
                "input_ids": tokens.where(is_text, PAD_TOKEN),
                "attention_mask": is_text.long(),
                "labels": tokens.where(is_text, IGNORED_LABEL),
            }
        )
    return rows


def four_bits() -> Any:
    """Return QLoRA's quantisation."""
    return hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)


def with_lora(model: Any, *, rank: int, targets: list[str]) -> Any:
    """Add adapters whose values do not depend on the model's device. No matrix is zero, so all get gradients."""
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=rank, lora_alpha=rank, target_modules=targets))
    generator = torch.Generator().manual_seed(0)
    for name, module in model.named_modules():
        if name.endswith(("lora_A.default", "lora_B.default")):
            values = 0.02 * torch.randn(module.weight.shape, generator=generator)
            if module.weight.is_meta:
                module.weight = nn.Parameter(values)
            else:
                module.weight.detach().copy_(values)
    return model
