"""Keep your own loop, optimiser and schedule. Run it again, and it continues from its last checkpoint.

heturun -w 4 python3 examples/own_loop.py --placement 2x2 --preduce
"""

import math
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from transformers import ViTConfig, ViTForImageClassification

import heturun

pixels, labels = (torch.tensor(each) for each in load_digits(return_X_y=True))
rows = [{"pixel_values": x.view(1, 8, 8).float() / 8 - 1, "labels": y} for x, y in zip(pixels, labels, strict=True)]
sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4, "patch_size": 4}
model = ViTForImageClassification(ViTConfig.from_dict({**sizes, "image_size": 8, "num_channels": 1, "num_labels": 10}))
matrices, others = ([each for each in model.parameters() if (each.dim() > 1) == decays] for decays in (True, False))
optimizer = torch.optim.AdamW([{"params": matrices, "weight_decay": 0.05}, {"params": others, "weight_decay": 0.0}])

pipe = heturun.Pipeline(model, optimizer, epochs=5, batch_size=32, clip_grad_norm=1.0)
if Path("digits-checkpoints/latest").exists():
    pipe.load("digits-checkpoints")
while pipe.progress < 1:  # until `epochs` passes are done
    for batch in pipe.batches(rows[200:]):
        for group in optimizer.param_groups:  # by progress, since fast pipelines may make more steps than slow ones
            group["lr"] = 1e-3 * (1 + math.cos(math.pi * pipe.progress))
        loss = pipe.step(batch)
    val_loss = pipe.evaluate(rows[:200])
    pipe.save("digits-checkpoints")
    if pipe.is_main:
        print(f"epoch {pipe.epoch}: last loss {loss:.4f}, validation loss {val_loss:.4f}")
pipe.export("digits-vit")
