"""Tiny models of diffusers with random weights, and batches for them."""

import diffusers
import torch
import transformers as hf

from tests.helpers.tiny_tokenizer import tiny_tokenizer


def unet():
    return diffusers.UNet2DConditionModel(
        sample_size=8,
        block_out_channels=(8, 16),
        layers_per_block=1,
        norm_num_groups=4,
        cross_attention_dim=8,
        attention_head_dim=2,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
    )


def unet_batch():
    return {
        "sample": torch.randn(4, 4, 8, 8),
        "timestep": torch.arange(4),
        "encoder_hidden_states": torch.randn(4, 3, 8),
    }


def wan():
    """A video transformer, whose rotary tables are not among its saved weights."""
    return diffusers.WanTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=12,
        in_channels=4,
        out_channels=4,
        text_dim=8,
        freq_dim=8,
        ffn_dim=16,
        num_layers=2,
        rope_max_seq_len=8,
    )


def wan_batch():
    return {
        "hidden_states": torch.randn(4, 4, 2, 4, 4),
        "timestep": torch.arange(4),
        "encoder_hidden_states": torch.randn(4, 3, 8),
    }


def autoencoder():
    return diffusers.AutoencoderKL(block_out_channels=(8,), norm_num_groups=4)


def stable_diffusion():
    tokenizer = tiny_tokenizer()
    tokenizer.model_max_length = 4
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return diffusers.StableDiffusionPipeline(
        vae=autoencoder(),
        text_encoder=hf.CLIPTextModel(hf.CLIPTextConfig(vocab_size=100, bos_token_id=0, eos_token_id=1, **sizes)),
        tokenizer=tokenizer,
        unet=unet(),
        scheduler=diffusers.DDIMScheduler(steps_offset=1, clip_sample=False),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )
