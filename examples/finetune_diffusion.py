"""Train a LoRA for a Stable Diffusion pipeline on a directory of images. Each rank reads only its part of the U-Net.

heturun -w 2 python3 examples/finetune_diffusion.py --images DIR --prompt "a photo of sks dog" --placement 2x1
"""

import argparse
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from diffusers import DDPMScheduler, StableDiffusionPipeline, UNet2DConditionModel
from peft import LoraConfig
from PIL import Image, ImageOps

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--images", type=Path, required=True, help="a directory of JPEG, PNG or WebP files")
parser.add_argument("--prompt", required=True, help="caption used for every image")
parser.add_argument("--pretrained", default="stable-diffusion-v1-5/stable-diffusion-v1-5", help="Hub ID or directory")
parser.add_argument("--resolution", type=int, default=512)
parser.add_argument("--output", default="tuned-diffusion")
args, flags = parser.parse_known_args()  # the other flags are heturun's
files = sorted(file for file in args.images.glob("*") if file.suffix.lower() in (".jpg", ".jpeg", ".png", ".webp"))
if not files:
    parser.error(f"--images {args.images}: no images found; pass a directory of JPEG, PNG or WebP files")


@torch.no_grad()
def encoded_rows() -> list[dict[str, torch.Tensor]]:
    """Encode the images and the prompt once, so that training needs neither the autoencoder nor the text encoder."""
    pipe = StableDiffusionPipeline.from_pretrained(
        args.pretrained, unet=None, safety_checker=None, requires_safety_checker=False
    )
    text, _ = pipe.encode_prompt(args.prompt, "cpu", num_images_per_prompt=1, do_classifier_free_guidance=False)
    rows = []
    for file in files:
        image = ImageOps.exif_transpose(Image.open(file)).convert("RGB")
        pixels = pipe.image_processor.preprocess(ImageOps.fit(image, (args.resolution, args.resolution)))
        latents = pipe.vae.encode(pixels).latent_dist.mode() * pipe.vae.config.scaling_factor
        rows.append({"latents": latents[0], "text": text[0].float()})
    return rows


def denoising_loss(unet: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    latents = batch["latents"]
    noise = torch.randn_like(latents)
    timesteps = torch.randint(scheduler.config.num_train_timesteps, (len(latents),), device=latents.device)
    prediction = unet(scheduler.add_noise(latents, noise, timesteps), timesteps, batch["text"]).sample
    if scheduler.config.prediction_type == "v_prediction":
        return F.mse_loss(prediction, scheduler.get_velocity(latents, noise, timesteps))
    return F.mse_loss(prediction, noise)


scheduler = DDPMScheduler.from_pretrained(args.pretrained, subfolder="scheduler")
with torch.device("meta"):  # no weights yet: init= has them
    unet = UNet2DConditionModel.from_config(UNet2DConditionModel.load_config(args.pretrained, subfolder="unet"))
unet.add_adapter(LoraConfig(r=8, lora_alpha=16, target_modules=["to_q", "to_k", "to_v", "to_out.0"]))
result = heturun.fit(
    unet,
    encoded_rows(),
    loss=denoising_loss,
    init=args.pretrained,
    batch_size=2,
    max_steps=500,
    learning_rate=1e-4,
    argv=flags,
)
result.export(args.output)  # for the pipeline's load_lora_weights
