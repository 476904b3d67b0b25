"""Fine-tune a pretrained ResNet or ViT (google/vit-base-patch16-224) on a folder of images: FOLDER/CLASS/IMAGE.

heturun -w 4 python3 examples/finetune_images.py --images photos --placement 2x2 --batch-size 32
"""

import argparse

import torch
from torch.utils.data import random_split
from torchvision.datasets import ImageFolder
from transformers import AutoImageProcessor, AutoModelForImageClassification

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--images", required=True, help="directory with one subdirectory of images per class")
parser.add_argument("--pretrained", default="microsoft/resnet-50", help="Hub model ID or directory")
parser.add_argument("--output", default="tuned-images")
args, flags = parser.parse_known_args()  # the other flags are heturun's

processor = AutoImageProcessor.from_pretrained(args.pretrained)
images = ImageFolder(args.images, lambda image: processor(image, return_tensors="pt")["pixel_values"][0])
train, val = random_split(images, [0.9, 0.1], torch.Generator().manual_seed(0))  # seeded: the same on all ranks
classes = dict(enumerate(images.classes))
model = AutoModelForImageClassification.from_pretrained(args.pretrained, id2label=classes, ignore_mismatched_sizes=True)


def loss(model: torch.nn.Module, batch: list[torch.Tensor]) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    pixels, labels = batch
    output = model(pixels, labels=labels)
    return output.loss, {"accuracy": (output.logits.argmax(1) == labels).float().mean()}


result = heturun.fit(model, train, val=val, loss=loss, batch_size=32, learning_rate=1e-4, argv=flags)
result.export(args.output)
if result.is_main:
    processor.save_pretrained(args.output)
