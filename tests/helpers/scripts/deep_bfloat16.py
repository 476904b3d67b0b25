"""Train MobileNetV2 in bfloat16, whose rounding errors grow to several per cent over its layers.

`loop` is a program for --split, which after two steps changes a setting that no stage learns of. `api` uses `fit` and
then a Trainer.
"""

import sys

import torch
import torch.nn.functional as F
import torchvision
from torch import nn

IMAGES = torch.randn(4, 3, 64, 64, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(4)


def gain():
    return getattr(gain, "value", 1.0)


class Annealed(nn.Module):
    def forward(self, x):
        return x * gain()


class Classifier(torchvision.models.MobileNetV2):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(num_classes=4, dropout=0.0)
        self.features[7].conv.append(Annealed())

    def forward(self, images, labels):
        return {"loss": F.cross_entropy(super().forward(images), labels)}


def loop():
    model = Classifier()
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    for step in range(1, 5):
        with torch.autocast("cpu", torch.bfloat16):
            loss = model(IMAGES, LABELS)["loss"]
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if step == 2:
            gain.value = 0.8


def api():
    from transformers import TrainingArguments

    from heturun import Trainer, fit

    rows = [{"images": image, "labels": label} for image, label in zip(IMAGES, LABELS, strict=True)]
    result = fit(
        Classifier(), rows, batch_size=4, microbatches=1, max_steps=1, amp="bf16", argv=["--no-plots", *sys.argv[2:]]
    )
    arguments = TrainingArguments("out", max_steps=1, bf16=True, use_cpu=True, save_strategy="no")
    trained = Trainer(Classifier(), arguments, train_dataset=rows).train()
    print(f"steps: {result.steps} and {trained.global_step}")


if __name__ == "__main__":
    {"loop": loop, "api": api}[sys.argv[1]]()
