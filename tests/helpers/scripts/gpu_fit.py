"""A user's script for gpu_jobs.py: it trains a small Llama with `heturun.fit`, or with --loop in a `Pipeline`."""

import argparse
import json
import os
from pathlib import Path

import torch
import torch.nn.functional as F
from transformers import LlamaConfig, LlamaForCausalLM

import heturun
from pipeline.cluster.hardware.devices import layout_device
from pipeline.placement import load_placement

SAMPLES = 64
VOCABULARY = 64


def parse() -> tuple[argparse.Namespace, list[str]]:
    """Return this script's flags, with those that a loop of one's own refuses, and the remaining ones."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name in ("--gradient-checkpointing", "--loss-on-device", "--loop"):
        parser.add_argument(name, action="store_true")
    for name in ("--placement", "--metrics", "--out", "--runs", "--disp-batches"):
        parser.add_argument(name)
    return parser.parse_known_args()


def loss_with_class_weights(device: torch.device):
    weight = torch.linspace(0.5, 1.5, VOCABULARY, device=device)

    def loss(model, batch):
        logits = model(input_ids=batch["input_ids"]).logits[:, :-1]
        return F.cross_entropy(logits.flatten(0, 1), batch["labels"][:, 1:].flatten(), weight, reduction="none").mean()

    return loss


def own_loop(model, optimizer, data, metrics: str, **options) -> None:
    with heturun.Pipeline(model, optimizer, **options) as pipe:
        losses = [pipe.step(batch) for batch in pipe.batches(data)]
    if pipe.rank == 0:
        events = [{"event": "window", "loss": loss} for loss in losses]
        events.append({"event": "train", "loss": losses[-1], "samples": len(losses) * pipe.settings.batch_size})
        Path(metrics).write_text("".join(f"{json.dumps(event)}\n" for event in events))


def main() -> None:
    own, flags = parse()
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))
    if own.gradient_checkpointing:
        model.gradient_checkpointing_enable()
    data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(VOCABULARY // 4, (SAMPLES, 12))]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)  # large, so that a wrong gradient shows in the next loss
    device = layout_device(load_placement(own.placement, directory=Path()), int(os.environ["RANK"])).device
    options = {"loss": loss_with_class_weights(device) if own.loss_on_device else None}
    options["argv"] = [*flags, "--placement", own.placement]
    if own.loop:
        own_loop(model, optimizer, data, own.metrics, **options)
    else:
        outputs = {"metrics": own.metrics, "out": own.out, "runs": own.runs, "disp_batches": int(own.disp_batches)}
        heturun.fit(model, data, val=data[:8], optimizer=optimizer, **outputs, **options)


if __name__ == "__main__":
    main()
