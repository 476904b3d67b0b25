"""An ordinary training loop for `split.py`: a GPT of 22M weights, with AdamW and clipping."""

import json
import re
import statistics
import time
from collections import defaultdict
from pathlib import Path

import psutil
import torch
import torch._dynamo  # the first optimiser imports it
import torch.nn.functional as F
from torch import nn

VOCABULARY = 1024
WIDTH = 384
LAYERS = 12
TOKENS = 256
ACCUMULATIONS = (8, 8, 8, 8, 8, 8, 1, 1, 1, 1)  # of each update
UNTIMED = 4  # updates; they make the optimiser's state, and --split compares its stages often during their 32 calls


class Gpt(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens):
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        x = self.embedding(tokens)
        for layer in self.layers:
            x = layer(x, src_mask=mask, is_causal=True)
        return self.head(self.norm(x))


def resident_mib(process, field):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{process}/status").read_text())[1]) / 1024


def main():
    imports_mib = resident_mib("self", "VmRSS")
    torch.manual_seed(0)
    model = Gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    seconds = defaultdict(list)
    all_of_eight_s = []
    for update, accumulation in enumerate(ACCUMULATIONS):
        start = time.perf_counter()
        for _ in range(accumulation):
            tokens = torch.randint(VOCABULARY, (1, TOKENS + 1))
            loss = F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[0, 1:])
            (loss / accumulation).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        model.embedding.weight[0, 0].item()  # so that the first stage's step is timed too
        update_s = time.perf_counter() - start
        if update >= UNTIMED:
            seconds[accumulation].append(update_s)
        if accumulation == 8:
            all_of_eight_s.append(update_s)
    peaks = [resident_mib(stage.pid, "VmHWM") - imports_mib for stage in psutil.Process().parent().children()]
    figures = {"eight_s": statistics.mean(seconds[8]), "one_s": statistics.mean(seconds[1]), "memory_mib": max(peaks)}
    print("RESULT", json.dumps(figures | {"all_of_eight_s": all_of_eight_s, "loss": loss.item()}))


if __name__ == "__main__":
    main()
