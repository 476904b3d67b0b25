"""QLoRA at full size: each rank's peak memory in training, and what planning costs without any weights.

    python bench/qlora.py train                 Llama-3.2-3B's shape with random weights (6.4 GB on disk), on 4 stages
    python bench/qlora.py plan                  --dry-run, profile and plan for Llama-3-70B's config
    python bench/qlora.py train --size tiny

A peak is the kernel's high-water mark of resident memory, mapped files included. Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SHAPE = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
SIZES = {  # the values of SHAPE, the vocabulary, and whether the embeddings are tied
    "tiny": ((1024, 2048, 4, 8, 8), 2048, True),
    "3b": ((3072, 8192, 28, 24, 8), 128256, True),
    "70b": ((8192, 28672, 80, 64, 8), 128256, False),
}
STAGES = 4
STEPS = 3
TOKENS = 8
MIB = 1 << 20
SCRIPT = (sys.executable, str(Path(__file__).resolve()))
CARDS = {"host": "localhost", "chief": True, "workers": 4, "gpus": [{"name": "card", "memory_gb": 24, "speed": 1}] * 4}


def meta_model(size: str):
    import torch
    from transformers import AutoModelForCausalLM, LlamaConfig

    shape, vocabulary, tied = SIZES[size]
    config = LlamaConfig(**dict(zip(SHAPE, shape, strict=True)), vocab_size=vocabulary, tie_word_embeddings=tied)
    with torch.device("meta"):
        return AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)


def write_weights(size: str, folder: Path) -> None:
    """Write random weights as `save_pretrained` would, one tensor at a time."""
    import torch
    from safetensors.torch import save_file

    model = meta_model(size)
    files = {}
    model.config.save_pretrained(folder)
    for number, (name, parameter) in enumerate(model.named_parameters()):
        value = torch.empty(parameter.shape).normal_(0.0 if parameter.dim() > 1 else 1.0, 0.02)
        files[name] = f"model-{number:05d}.safetensors"
        save_file({name: value.bfloat16()}, folder / files[name])
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


def peak() -> int:
    return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]) << 10


def rank(size: str) -> None:
    """The user's script."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import BitsAndBytesConfig

    import heturun

    nf4 = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True, "bnb_4bit_compute_dtype": torch.bfloat16}
    model = heturun.quantize(meta_model(size), BitsAndBytesConfig(load_in_4bit=True, **nf4))
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear"))
    tokens = torch.randint(1000, (STAGES, TOKENS), generator=torch.Generator().manual_seed(0))
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    runtime = peak()
    init = "base" if Path("base").is_dir() else None
    result = heturun.fit(model, rows, val=rows, init=init, batch_size=STAGES, microbatches=STAGES, learning_rate=2e-4)
    result.export("adapter")
    held = [each for each in model.parameters() if not each.is_meta]
    report = {
        "layers": sum(2 * each.numel() for each in held if each.dtype is torch.uint8),
        "embeddings": sum(each.nbytes for each in held if len(each) == model.config.vocab_size),
        "runtime": runtime,
        "peak": peak(),
        "losses": result.val_losses,
    }
    Path(f"rank-{os.environ['RANK']}.json").write_text(json.dumps(report))


def run(label: str, *words: str, size: str, folder: Path) -> None:
    """Run `heturun WORDS`, and print its time and the peak of the largest process so far."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    started = time.monotonic()
    environment = {**os.environ, "QLORA_SIZE": size, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, "-m", "heturun", *words], cwd=folder, env=environment, check=True)
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = used.ru_utime + used.ru_stime - before.ru_utime - before.ru_stime
    print(f"== {label}: {time.monotonic() - started:.0f} s, {cpu_s:.0f} CPU s, {used.ru_maxrss >> 10} MiB", flush=True)


def train(size: str, folder: Path) -> None:
    write_weights(size, folder / "base")
    flags = f"--placement {STAGES}x1 --epochs {STEPS} --checkpoint saved --timeout 7200 --device cpu".split()
    run("training", "-w", str(STAGES), "--launcher", "local", *SCRIPT, *flags, size=size, folder=folder)
    print("| rank | layer parameters | embeddings | runtime | peak | rest, in bytes per layer parameter |")
    print("|---:|---:|---:|---:|---:|---:|")
    for number in range(STAGES):
        found = json.loads((folder / f"rank-{number}.json").read_text())
        sizes = " | ".join(f"{found[key] // MIB} MiB" for key in ("embeddings", "runtime", "peak"))
        rest = (found["peak"] - found["runtime"] - found["embeddings"]) / (found["layers"] or float("nan"))
        print(f"| {number} | {found['layers'] / 1e6:.0f}M | {sizes} | {rest:.2f} |")
    saved = sum(file.stat().st_size for file in max(folder.glob("saved/step-*")).iterdir())
    adapter = (folder / "adapter/adapter_model.safetensors").stat().st_size
    print(f"validation losses {found['losses']}; checkpoint {saved / MIB:.1f} MiB, adapter {adapter / MIB:.1f} MiB")


def plan(size: str, folder: Path) -> None:
    (folder / "cards.yml").write_text(json.dumps({"nodes": [CARDS]}))
    flags = ("--batch-size", str(STAGES), "--microbatches", str(STAGES))
    dry_run = ("-w", str(STAGES), "--dry-run", *SCRIPT, "--placement", f"{STAGES}x1", "--no-memory-check")
    layers = SIZES[size][0][2] // STAGES
    partition = f"{layers + 1},{layers},{layers},{layers + 2}"  # with the embeddings, the norm and the head
    run("dry run with a partition", *dry_run, "--partition", partition, size=size, folder=folder)
    run("profile", "profile", "--out", "profile.json", "--", *SCRIPT, "--timeout", "7200", size=size, folder=folder)
    run("plan", "plan", "-c", "cards.yml", "--profile", "profile.json", "--", *SCRIPT, *flags, size=size, folder=folder)
    run("dry run", *dry_run, size=size, folder=folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("train", "plan"))
    parser.add_argument("--size", choices=SIZES, help="default: 3b to train, 70b to plan")
    parser.add_argument("--work", type=Path, help="where to put the temporary files")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.work, prefix="heturun-qlora-") as folder:
        if args.what == "train":
            train(args.size or "3b", Path(folder))
        else:
            plan(args.size or "70b", Path(folder))


if __name__ == "__main__":
    rank(os.environ["QLORA_SIZE"]) if "QLORA_SIZE" in os.environ else main()
