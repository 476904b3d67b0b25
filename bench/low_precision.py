"""Measure what a chunked loss, bfloat16 weights and 8-bit moments save, and what a bfloat16 model learns.

    python bench/low_precision.py

Each row is one `fit` of a random Llama on one CPU stage, in a process of its own. The peak is the resident memory above
that after the imports, start-up and validation included.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import re
import tempfile
import time
from pathlib import Path
from typing import Any

import bitsandbytes  # noqa: F401  (its import is no part of a peak)
import torch
from transformers import LlamaConfig, LlamaForCausalLM

import heturun

M_MMAP_THRESHOLD = -3
VOCABULARY = {"vocab_size": 64_000, "hidden_size": 32, "intermediate_size": 64, "tokens": 256, "steps": 2}
WEIGHTS = {"vocab_size": 512, "hidden_size": 768, "intermediate_size": 3072, "layers": 4, "tokens": 2, "steps": 3}
LEARNING = {"vocab_size": 512, "hidden_size": 64, "intermediate_size": 128, "tokens": 16, "steps": 20}
ROWS = [
    *((VOCABULARY, torch.float32, {"chunked_loss": each}) for each in ("off", "on")),
    *((WEIGHTS, dtype, {}) for dtype in (torch.float32, torch.bfloat16)),
    (WEIGHTS, torch.bfloat16, {"optimizer": "adamw8bit"}),
    *((LEARNING, dtype, {}) for dtype in (torch.float32, torch.bfloat16)),
]


def resident_bytes(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[0])


def measure(shape: dict[str, int], dtype: torch.dtype, options: dict[str, Any]) -> None:
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 65536)  # freed tensors leave the process
    torch.manual_seed(0)
    Path("/proc/self/clear_refs").write_text("5")
    before = resident_bytes("VmRSS")
    sizes = {key: value for key, value in shape.items() if key.endswith("_size")}
    config = LlamaConfig(**sizes, num_hidden_layers=shape.get("layers", 2), num_attention_heads=2)
    model = LlamaForCausalLM(config).bfloat16().to(dtype)
    ids = torch.randint(config.vocab_size, (2, shape["tokens"]))
    batch = {"input_ids": ids, "labels": ids}
    started = time.process_time()
    result = heturun.fit(
        model, batch, val=batch, batch_size=2, microbatches=1, epochs=shape["steps"], learning_rate=1e-5, argv=[],
        log_level="warning", **options,
    )  # fmt: skip
    peak = resident_bytes("VmHWM") - before
    count = model.num_parameters()
    print(
        f"{count / 1e6:5.1f}M parameters, {dtype}, {options}: peak {peak / 2**20:.0f} MiB ({peak / count:.1f} B each), "
        f"{time.process_time() - started:.1f} CPU s, loss falls by {result.val_losses[0] - result.val_losses[-1]:.4f}",
        flush=True,
    )


if __name__ == "__main__":
    os.environ["MALLOC_MMAP_THRESHOLD_"] = "65536"  # heturun then leaves the allocator alone
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        for row in ROWS:
            process = multiprocessing.get_context("fork").Process(target=measure, args=row)
            process.start()
            process.join()
