"""Tiny models of many families with random weights, and batches for them."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
import transformers as hf
from torch import nn
from torch.utils.checkpoint import checkpoint
from torchvision import models as tv


class Family(NamedTuple):
    """`batch(n, other)` returns n samples; with `other`, of another length or image size, and with padding."""

    model: Callable[[], nn.Module]
    batch: Callable[[int, bool], Any]
    loss: Callable[[Any, Any], Any] | None = None


def text(n, other):
    ids = torch.randint(3, 90, (n, 19 if other else 12))
    mask = torch.ones_like(ids)
    if other:
        ids[0, -4:] = 1
        mask[0, -4:] = 0
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}


def translation(n, other):
    return text(n, other) | {"labels": torch.randint(3, 90, (n, 9 if other else 7))}


def speech(n, other):
    return {"input_features": torch.randn(n, 8, 40), "labels": torch.randint(3, 90, (n, 9 if other else 7))}


def images(sides, n, other):
    return torch.randn(n, 3, sides[other], sides[other]), torch.randint(10, (n,))


def pixel_values(sides, n, other):
    return dict(zip(("pixel_values", "labels"), images(sides, n, other), strict=True))


def maps(n, other):
    side = 24 if other else 16
    return {"x": torch.randn(n, 3, side, side), "y": torch.randn(n, 1, side, side)}


def vectors(n, other):
    return torch.randn(n, 6), torch.randint(10, (n,))


def with_image_tokens(n, other):
    batch = text(n, other)
    batch["input_ids"][:, 1:5] = 95
    batch["labels"][:, 1:5] = -100
    return batch


def captioned(n, other):
    return with_image_tokens(n, other) | {"pixel_values": torch.randn(n, 3, 16, 16)}


def captioned_patches(n, other):
    """Qwen2-VL's form: the patches of all images in one tensor, and the grid of each."""
    batch = with_image_tokens(n, other)
    batch["input_ids"][:, 0] = 94
    grids = {"pixel_values": torch.randn(16 * n, 48), "image_grid_thw": torch.tensor([[1, 4, 4]] * n)}
    return batch | grids | {"mm_token_type_ids": (batch["input_ids"] == 95).int()}


def image_text_pairs(n, other):
    ids = text(n, other)["input_ids"]
    return {"input_ids": ids, "pixel_values": torch.randn(n, 3, 16, 16), "return_loss": True}


def squared_error(model, batch):
    return F.mse_loss(model(batch["x"]).float(), batch["y"])


def denoising(model, batch):
    noise = torch.randn_like(batch["y"])
    return F.mse_loss(model(batch["x"] + noise).float(), noise)


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.down = nn.ModuleList(ConvBlock(a, b) for a, b in ((3, 4), (4, 8), (8, 16)))
        self.up = nn.ModuleList(ConvBlock(a, b) for a, b in ((24, 8), (12, 4)))
        self.out = nn.Conv2d(4, 1, 1)

    def forward(self, x):
        h = x
        skips = []
        for block in self.down[:-1]:
            skips.append(block(h))
            h = F.max_pool2d(skips[-1], 2)
        h = self.down[-1](h)
        for block in self.up:
            h = block(torch.cat([F.interpolate(h, scale_factor=2.0), skips.pop()], 1))
        return self.out(h) + x[:, :1]


class ConvBlock(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.net = nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(True))

    def forward(self, x):
        return self.net(x)


class Stashing(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        self.aux = y.square().mean()
        return y.tanh()


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


class Stack(nn.Module):
    """Four layers and a head, combined by `body(self, x)`."""

    def __init__(self, body, layer=nn.Linear):
        super().__init__()
        self.layers = nn.ModuleList(layer(6, 6) for _ in range(4))
        self.head = nn.Linear(6, 10)
        self.gain = nn.Parameter(torch.rand(6) + 0.5)
        self.body = body
        self.register_buffer("shift", torch.rand(6))
        self.register_buffer("average", torch.zeros(6))

    def forward(self, x):
        return self.head(self.body(self, x))


def aux_in_attribute(model, x):
    for layer in model.layers:
        x = x + layer(x)
    aux = sum(layer.aux for layer in model.layers)
    for layer in model.layers:
        layer.aux = None
    return x * aux


def loose_state(model, x):
    """A parameter and a constant buffer in every block, a layer's weight in another, and a running average."""
    for layer in model.layers:
        x = (layer(x) * model.gain + model.shift).tanh()
    model.average.mul_(0.9).add_(x.detach().mean(0), alpha=0.1)
    return F.linear(x, model.layers[0].weight)


def repeated_layers(model, x):
    for layer in (*model.layers, model.layers[1], *[model.layers[0]] * len(x)):
        x = layer(x).tanh()
    return x


def written_buffer(model, x):
    collected = torch.zeros(len(x), 4, 6, device=x.device)
    for index, layer in enumerate(model.layers):
        x = layer(x).relu_()
        collected[:, index] = x
    return collected.mean(1)


def per_sample(model, x):
    rows = model.layers[0](x).split(1)
    x = model.layers[2](model.layers[1](x))
    return model.layers[3](torch.cat([row * x[index] for index, row in enumerate(rows)]))


def custom_function(model, x):
    early = Reversed.apply(model.layers[0](x))
    x = model.layers[2](Reversed.apply(model.layers[1](x)))
    return model.layers[3](x * early)


def checkpointed(model, x):
    x = checkpoint(model.layers[0], x, use_reentrant=False)
    x = checkpoint(lambda x: model.layers[2](model.layers[1](x).tanh()), x, use_reentrant=False)
    return checkpoint(model.layers[3], x, use_reentrant=True)


TOKENS = {"vocab_size": 97, "pad_token_id": 1, "bos_token_id": 0, "eos_token_id": 2}
SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 3, "num_attention_heads": 4}
DECODER = TOKENS | SIZES | {"num_key_value_heads": 2, "head_dim": 8}
VISION = SIZES | {"image_size": 16, "patch_size": 8}
EXPERTS = {"output_router_logits": True, "router_aux_loss_coef": 0.1}
SEQ2SEQ = {"d_model": 32, "decoder_start_token_id": 0, "dropout": 0.1} | {
    f"{side}_{name}": value
    for side in ("encoder", "decoder")
    for name, value in (("layers", 2), ("attention_heads", 4), ("ffn_dim", 48))
}


def built(name, **config):
    kind = getattr(hf, name)
    return kind(kind.config_class(**config))


def llama():
    return built("LlamaForCausalLM", **DECODER)


def llama_with_lora():
    import peft

    config = peft.LoraConfig(
        r=2, target_modules=["q_proj", "v_proj"], lora_dropout=0.1, init_lora_weights=False, task_type="CAUSAL_LM"
    )
    return peft.get_peft_model(llama(), config)


def llama_with_checkpointing():
    model = llama()
    model.gradient_checkpointing_enable()
    return model


def whisper(**more):
    sizes = {"num_mel_bins": 8, "max_source_positions": 20, "max_target_positions": 20}
    unsuppressed = {"suppress_tokens": None, "begin_suppress_tokens": None}
    return built("WhisperForConditionalGeneration", **TOKENS | SEQ2SEQ | sizes | unsuppressed | more)


def efficientnet():
    block = tv.efficientnet.MBConvConfig
    return tv.EfficientNet([block(1, 3, 1, 8, 8, 1), block(2, 3, 2, 8, 16, 2)], 0.2, num_classes=10, last_channel=32)


def convnext():
    block = tv.convnext.CNBlockConfig
    return tv.ConvNeXt([block(8, 16, 1), block(16, None, 2)], 0.2, layer_scale=0.5, num_classes=10)


def torchvision_vit():
    model = tv.VisionTransformer(16, 8, 3, 4, 32, 48, dropout=0.1, num_classes=10)
    nn.init.normal_(model.heads.head.weight)  # it starts at 0, which would hide all other gradients
    return model


def llava():
    parts = {"vision_config": hf.CLIPVisionConfig(**VISION), "text_config": hf.LlamaConfig(**DECODER)}
    return built("LlavaForConditionalGeneration", image_token_index=95, image_seq_length=4, **parts)


def qwen2_vl():
    rope = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [1, 1, 2]}}
    vision = {"depth": 2, "embed_dim": 16, "hidden_size": 32, "num_heads": 2, "patch_size": 4, "temporal_patch_size": 1}
    ids = {"image_token_id": 95, "video_token_id": 96, "vision_start_token_id": 94}
    language = TOKENS | SIZES | rope | {"num_key_value_heads": 2}
    return built("Qwen2VLForConditionalGeneration", text_config=language, vision_config=vision, **ids)


def transformers_family(name, batch=text, **config):
    return Family(partial(built, name, **config), batch)


FAMILIES = {
    "gpt2": transformers_family("GPT2LMHeadModel", **TOKENS, n_embd=32, n_layer=3, n_head=4, n_positions=32),
    "llama": Family(llama, text),
    "llama+lora": Family(llama_with_lora, text),
    "llama+checkpointing": Family(llama_with_checkpointing, text),
    "qwen2": transformers_family("Qwen2ForCausalLM", **DECODER),
    "qwen3": transformers_family("Qwen3ForCausalLM", **DECODER, tie_word_embeddings=True),
    "qwen3-moe": transformers_family(
        "Qwen3MoeForCausalLM", **DECODER | EXPERTS, num_experts=4, num_experts_per_tok=2, moe_intermediate_size=16
    ),
    "mistral": transformers_family("MistralForCausalLM", **DECODER, sliding_window=16),
    "mixtral": transformers_family("MixtralForCausalLM", **DECODER | EXPERTS, num_local_experts=4),
    "gemma2": transformers_family("Gemma2ForCausalLM", **DECODER, sliding_window=6),
    "bert": transformers_family("BertForMaskedLM", **TOKENS | SIZES),
    "roberta": transformers_family("RobertaForMaskedLM", **TOKENS | SIZES),
    "albert": transformers_family("AlbertForMaskedLM", **TOKENS | SIZES, embedding_size=8),
    "t5": transformers_family(
        "T5ForConditionalGeneration", translation,
        vocab_size=97, d_model=32, d_kv=8, d_ff=48, num_layers=2, num_heads=4, decoder_start_token_id=0,
    ),
    "bart": transformers_family("BartForConditionalGeneration", translation, **TOKENS | SEQ2SEQ),
    "whisper": Family(whisper, speech),
    "whisper+layerdrop": Family(partial(whisper, encoder_layerdrop=0.5, decoder_layerdrop=0.5), speech),
    "vit": transformers_family("ViTForImageClassification", partial(pixel_values, (16, 16)), **VISION, num_labels=10),
    "swin": transformers_family(
        "SwinForImageClassification", partial(pixel_values, (32, 40)),
        image_size=32, patch_size=2, embed_dim=8, depths=[2, 1, 1], num_heads=[2, 2, 2], window_size=4, num_labels=10,
    ),
    "hf-resnet": transformers_family(
        "ResNetForImageClassification", partial(pixel_values, (32, 40)),
        embedding_size=8, hidden_sizes=[8, 16, 16], depths=[1, 1, 1], layer_type="basic", num_labels=10,
    ),
    "clip": transformers_family("CLIPModel", image_text_pairs, text_config=TOKENS | SIZES, vision_config=VISION),
    "llava": Family(llava, captioned),
    "qwen2-vl": Family(qwen2_vl, captioned_patches),
    "resnet": Family(partial(tv.ResNet, tv.resnet.BasicBlock, [1, 1, 1, 1], 10), partial(images, (40, 48))),
    "densenet": Family(partial(tv.DenseNet, 4, (2, 2), 8, num_classes=10), partial(images, (32, 40))),
    "efficientnet": Family(efficientnet, partial(images, (16, 24))),
    "convnext": Family(convnext, partial(images, (16, 24))),
    "torchvision-vit": Family(torchvision_vit, partial(images, (16, 16))),
    "unet": Family(UNet, maps, squared_error),
    "unet+noise-in-loss": Family(UNet, maps, denoising),
    "aux-in-attribute": Family(partial(Stack, aux_in_attribute, Stashing), vectors),
    **{
        body.__name__: Family(partial(Stack, body), vectors)
        for body in (loose_state, repeated_layers, written_buffer, per_sample, custom_function, checkpointed)
    },
}  # fmt: skip
