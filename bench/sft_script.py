"""An ordinary TRL script that fine-tunes SmolLM2-135M in float32, and prints its speed and memory; see `sft.py`."""

import json
import os
import re
import statistics
import time
from itertools import pairwise
from pathlib import Path

import torch
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import SFTConfig, SFTTrainer

from datasets import Dataset

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Clock(TrainerCallback):
    def __init__(self) -> None:
        self.update_ends: list[float] = []

    def on_step_end(self, *args, **kwargs) -> None:
        self.update_ends.append(time.perf_counter())


def memory_mib(field: str) -> float:
    status = Path("/proc/self/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+)", status)[1]) / 1024


def main(*, lora: bool, rows: int, rows_per_device: int, length: int, updates: int) -> None:
    imports_mib = memory_mib("VmRSS")
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    tokens = torch.randint(100, 40_000, (updates * rows, length), generator=torch.Generator().manual_seed(0))
    args = SFTConfig(
        "out",
        per_device_train_batch_size=rows_per_device,
        max_steps=updates,
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to=[],
    )
    clock = Clock()
    trainer = SFTTrainer(
        model,
        args,
        train_dataset=Dataset.from_dict({"input_ids": tokens.tolist()}),
        processing_class=AutoTokenizer.from_pretrained(MODEL),
        peft_config=LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM") if lora else None,
        callbacks=[clock],
    )
    result = trainer.train()
    figures = {
        "update_s": statistics.median(end - start for start, end in pairwise(clock.update_ends)),
        "memory_mib": memory_mib("VmHWM") - imports_mib,
        "loss": result.training_loss,
    }
    print(f"RESULT {json.dumps(figures)}", flush=True)  # one write, since torchrun's ranks share an unbuffered pipe


if __name__ == "__main__":
    main(**json.loads(os.environ["SFT_OPTIONS"]))
