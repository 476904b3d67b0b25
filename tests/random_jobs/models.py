"""Tiny models without dropout, and the ways in which a job loads and tunes them."""

from pathlib import Path
from typing import NamedTuple

import peft
import torch
import transformers
from bitsandbytes.functional import dequantize_4bit
from bitsandbytes.nn import Linear4bit
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F
from transformers.modeling_outputs import CausalLMOutput

VOCABULARY = 48
BASE = "../base"  # the pretrained weights; every script runs in a directory beside them


class OwnModel(nn.Module):
    """A language model as people write it themselves. It shifts its labels, and ignores the label 0, not -100."""

    def __init__(self, layers):
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, 16)
        self.positions = nn.Embedding(16, 16)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(16, 2, 32, dropout=0, activation="gelu", batch_first=True) for _ in range(layers)
        )
        self.head = nn.Linear(16, VOCABULARY)

    def forward(self, input_ids, attention_mask, labels=None):
        positions = torch.arange(input_ids.shape[1], device=input_ids.device)
        is_future = positions[None] > positions[:, None]
        hidden = self.tokens(input_ids) + self.positions(positions)
        for layer in self.layers:
            hidden = layer(hidden, is_future)
        logits = self.head(hidden)
        if labels is None:
            return CausalLMOutput(logits=logits)
        loss = F.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten(), ignore_index=0)
        return CausalLMOutput(loss=loss, logits=logits)


def cnn(layers):
    levels = [
        nn.Sequential(nn.Conv2d(channels, 8, 3, padding=1), nn.GroupNorm(2, 8), nn.SiLU(inplace=True))
        for channels in [1] + [8] * (layers + 1)
    ]
    return nn.Sequential(*levels, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 3))


class Architecture(NamedTuple):
    """A model of transformers: its class, its config, and the names of the modules that LoRA needs."""

    class_name: str
    config: dict
    targets: tuple[str, ...] | str = ("q_proj", "v_proj")
    head: str = "lm_head"
    embedding: str = "embed_tokens"
    depth_keys: tuple[str, ...] = ("num_hidden_layers",)  # of the config

    @property
    def model_class(self):
        return getattr(transformers, self.class_name)


SMALL = {"hidden_size": 16, "num_attention_heads": 2, "initializer_range": 0.2}
TEXT = SMALL | {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
LLAMA = TEXT | {"intermediate_size": 32, "num_key_value_heads": 1}
GPT2 = TEXT | {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "n_positions": 16}
ENCODER = {"intermediate_size": 32, "num_labels": 3, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
VIT = SMALL | ENCODER | {"image_size": 6, "patch_size": 3, "num_channels": 1}
BART = {
    "vocab_size": VOCABULARY,
    "d_model": 16,
    "decoder_attention_heads": 2,
    "decoder_ffn_dim": 32,
    "dropout": 0.0,
    "pad_token_id": 0,
    "init_std": 0.2,
    "max_position_embeddings": 16,
}
T5 = {
    "vocab_size": VOCABULARY,
    "d_model": 16,
    "d_kv": 8,
    "d_ff": 32,
    "num_heads": 2,
    "dropout_rate": 0.0,
    "decoder_start_token_id": 0,
    "feed_forward_proj": "gated-gelu",
}
BERT_MODULES = {"targets": ("query", "value"), "head": "classifier", "embedding": "word_embeddings"}
ARCHITECTURES = {
    "llama": Architecture("LlamaForCausalLM", LLAMA),
    "tied": Architecture("Qwen3ForCausalLM", LLAMA | {"head_dim": 8, "tie_word_embeddings": True}),
    "gpt2": Architecture("GPT2LMHeadModel", GPT2, targets=("c_attn",), embedding="wte"),
    "gemma": Architecture("Gemma2ForCausalLM", LLAMA | {"head_dim": 8, "sliding_window": 4}),
    "moe": Architecture("MixtralForCausalLM", LLAMA | {"num_local_experts": 4}),
    "bart": Architecture("BartForCausalLM", BART, depth_keys=("encoder_layers", "decoder_layers")),
    "t5": Architecture(
        "T5ForConditionalGeneration", T5, targets=("q", "v"), embedding="shared", depth_keys=("num_layers",)
    ),
    "bert": Architecture("BertForSequenceClassification", TEXT | ENCODER, **BERT_MODULES),
    "tagger": Architecture("BertForTokenClassification", TEXT | ENCODER, **BERT_MODULES),
    "vit": Architecture("ViTForImageClassification", VIT, targets="all-linear", head="classifier"),
}
PLAIN_MODELS = {"cnn": cnn, "own": OwnModel}
PEFT_TASKS = {
    "causal": "CAUSAL_LM",
    "unshifted": "CAUSAL_LM",
    "seq2seq": "SEQ_2_SEQ_LM",
    "classes": "SEQ_CLS",
    "tags": "TOKEN_CLS",
    "images": None,
}


def new_model(job):
    if not job.is_of_transformers:
        return PLAIN_MODELS[job.model](job.layers)
    architecture = ARCHITECTURES[job.model]
    depths = dict.fromkeys(architecture.depth_keys, job.layers)
    config = architecture.model_class.config_class(**architecture.config, **depths)
    return architecture.model_class(config)


def write_base(job):
    torch.manual_seed(0)
    model = new_model(job)
    if job.is_of_transformers:
        model.save_pretrained(BASE)
    else:
        save_file(model.state_dict(), BASE)


def load_model(job, path, **options):
    if job.is_of_transformers:
        return ARCHITECTURES[job.model].model_class.from_pretrained(path, **options)
    if Path(path).is_dir():
        path = Path(path, "model.safetensors")
    model = new_model(job)
    model.load_state_dict(load_file(path))
    return model


def four_bits(job):
    # peft trains the head of a text classifier, and fails if transformers has quantised it.
    skipped = ["classifier"] if job.model in ("bert", "tagger") else None
    return transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", llm_int8_skip_modules=skipped)


def pretrained_model(job):
    if job.tune == "qlora":
        return load_model(job, BASE, quantization_config=four_bits(job))
    return load_model(job, BASE)


def float_model(job):
    """Return the pretrained model, with the values of its 4-bit weights as floats."""
    model = load_model(job, BASE)
    if job.tune != "qlora":
        return model
    for name, layer in pretrained_model(job).named_modules():
        if isinstance(layer, Linear4bit):
            values = dequantize_4bit(layer.weight.data, layer.weight.quant_state)
            if job.model == "gpt2":  # its Conv1D stores the transpose
                values = values.T
            model.get_submodule(name).weight.data = values.contiguous()
    return model


def tuned(job, model):
    """Freeze what the job does not train, or add its adapters."""
    if job.has_adapters:
        torch.manual_seed(1)
        return peft.get_peft_model(model, _lora_config(job))
    parameters = list(model.parameters())
    frozen = {
        "all": [],
        "freeze bottom": parameters[: len(parameters) * 2 // 3],
        "freeze top": parameters[len(parameters) // 2 :],
        "vectors": [parameter for parameter in parameters if parameter.dim() > 1],
    }
    for parameter in frozen[job.tune]:
        parameter.requires_grad_(False)
    return model


def _lora_config(job):
    architecture = ARCHITECTURES[job.model]
    options = {"target_modules": architecture.targets}
    if job.tune == "lora embedding":
        options["target_modules"] = [*architecture.targets, architecture.embedding]
    if job.tune == "lora+head":
        options["modules_to_save"] = [architecture.head]
    if job.tune == "lora top" and architecture.targets != "all-linear":
        options["layers_to_transform"] = [job.layers // 2]
    return peft.LoraConfig(task_type=PEFT_TASKS[job.task], r=4, lora_alpha=8, use_dora=job.tune == "dora", **options)


def add_rounding_noise(model):
    """Change the last bits of every weight."""
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.data = parameter.data * (1 + 2e-7 * torch.randn(parameter.shape, generator=generator))


def weights_of(model):
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def largest_change(before, model):
    """Return how far a weight has moved at most since `weights_of` returned `before`."""
    return max(float((tensor - before[name]).abs().max()) for name, tensor in model.state_dict().items())
