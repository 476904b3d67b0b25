"""Each rank's private memory while an unchanged TRL script loads a model, trains LoRA, merges it and saves it.

    python bench/mapped_memory.py                  a 196M Llama on two stages, in float32 and NF4, new and resumed
    python bench/mapped_memory.py --size 3b        QLoRA on Llama-3.2-3B's shape, on four stages; needs 15 GB of disk

The weights are random. Memory is the peak of RssAnon + RssShmem above that after the imports, sampled every 5 ms.
At 196M the status is 1 if a rank exceeds a limit. Linux only.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from itertools import product
from pathlib import Path
from typing import NamedTuple

MIB = 1 << 20
PHASES = ("loading", "to the first step", "next step", "end, merge, save")
TOKENS = 16
SAMPLE_S = 0.005


class Size(NamedTuple):
    """A Llama's shape, and the blocks of each stage; the embeddings and the head are one block each."""

    hidden: int
    intermediate: int
    layers: int
    heads: int
    key_value_heads: int
    vocabulary: int
    tied: bool
    partition: tuple[int, ...]


SIZES = {
    "196m": Size(1024, 2816, 14, 16, 16, 8000, tied=False, partition=(8, 8)),
    "3b": Size(3072, 8192, 28, 24, 8, 128256, tied=True, partition=(8, 7, 7, 8)),
}


def limits(weights: str, stage_bytes: int) -> dict[str, float]:
    """Return the bytes that a rank may need in each phase, given those of its stage's weights."""
    if weights == "float32":
        return dict.fromkeys(PHASES, 0.5 * stage_bytes)
    with_trials = stage_bytes + 200 * MIB  # dequantised layers and activations, which mapping does not shrink
    return dict(zip(PHASES, (stage_bytes, with_trials, with_trials, 1.25 * stage_bytes), strict=True))


def write_model(size: Size, directory: Path) -> None:
    """Write a model in bfloat16, one tensor at a time. No two matrices are equal, or they would share a file."""
    import torch
    import transformers
    from safetensors.torch import save_file
    from tokenizers import Tokenizer, models

    config = transformers.LlamaConfig(
        hidden_size=size.hidden,
        intermediate_size=size.intermediate,
        num_hidden_layers=size.layers,
        num_attention_heads=size.heads,
        num_key_value_heads=size.key_value_heads,
        vocab_size=size.vocabulary,
        tie_word_embeddings=size.tied,
    )
    config.save_pretrained(directory)
    words = Tokenizer(models.WordLevel({"?": 0, "_": 1, ".": 2}, unk_token="?"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="_", eos_token=".")
    tokenizer.save_pretrained(directory)
    with torch.device("meta"):
        parameters = dict(transformers.LlamaForCausalLM(config).named_parameters())

    torch.manual_seed(0)
    largest = max(parameter.numel() for parameter in parameters.values())
    pool = torch.empty(largest + len(parameters)).normal_(0.0, 0.02).bfloat16()
    files = {}
    for number, (name, parameter) in enumerate(parameters.items()):
        value = pool[number : number + parameter.numel()].view(parameter.shape)
        if parameter.dim() == 1:  # a norm's scale
            value = value + 1
        files[name] = f"model-{number:05d}.safetensors"
        save_file({name: value}, directory / files[name])
    (directory / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))


def private_memory() -> int:
    status = Path("/proc/self/status").read_text()
    return sum(int(kib) << 10 for kib in re.findall(r"^Rss(?:Anon|Shmem):\s+(\d+)", status, re.MULTILINE))


class Peaks(threading.Thread):
    """Samples this process's memory, and keeps the peak of each phase."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.baseline = private_memory()
        self.by_phase = [0]

    def run(self) -> None:
        while True:
            phase = len(self.by_phase) - 1
            self.by_phase[phase] = max(self.by_phase[phase], private_memory() - self.baseline)
            time.sleep(SAMPLE_S)

    def next_phase(self) -> None:
        self.by_phase.append(private_memory() - self.baseline)


def script(weights: str, *, resumes: bool) -> None:
    """The user's script, which knows nothing of heturun. It makes two steps."""
    import bitsandbytes  # noqa: F401  (it belongs to the imports)
    import torch
    from peft import LoraConfig
    from transformers import AutoTokenizer, BitsAndBytesConfig, LlamaForCausalLM, TrainerCallback
    from trl import SFTConfig, SFTTrainer

    from datasets import Dataset

    report = {}

    class Phases(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_) -> None:
            held = [weight for weight in model.parameters() if not weight.is_meta]
            scales = [weight.quant_state.absmax for weight in held if hasattr(weight, "quant_state")]
            report["stage"] = sum(tensor.nbytes for tensor in (*held, *scales))
            peaks.next_phase()

    peaks = Peaks()
    peaks.start()
    quantisation = None
    if weights == "nf4":
        quantisation = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = LlamaForCausalLM.from_pretrained(
        "base", dtype=torch.float32, quantization_config=quantisation, device_map="auto"
    )
    peaks.next_phase()

    batch_size = int(os.environ["WORLD_SIZE"])
    tokens = torch.randint(3, 1000, (4 * batch_size, TOKENS), generator=torch.Generator().manual_seed(0))
    args = SFTConfig(
        weights,
        max_steps=4 if resumes else 2,
        per_device_train_batch_size=batch_size,
        logging_steps=1,
        bf16=False,
        gradient_checkpointing=False,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = SFTTrainer(
        model,
        args,
        train_dataset=Dataset.from_dict({"input_ids": tokens.tolist()}),
        processing_class=AutoTokenizer.from_pretrained("base"),
        peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"]),
        callbacks=[Phases()],
    )
    trainer.train(resume_from_checkpoint=resumes)
    merged = trainer.model.merge_and_unload()
    if trainer.is_world_process_zero():
        merged.save_pretrained(f"{weights}/merged")

    report["imports"] = peaks.baseline
    report["peaks"] = dict(zip(PHASES, peaks.by_phase, strict=True))
    Path(f"rank-{os.environ['RANK']}.json").write_text(json.dumps(report))


def measure(size: Size, weights: str, run: str, directory: Path) -> list[dict]:
    """Run the script, and return each rank's report."""
    stages = len(size.partition)
    launcher = [sys.executable, "-m", "heturun", "-w", str(stages), "--launcher", "local", "--trainer"]
    program = [sys.executable, str(Path(__file__).resolve()), "--as-script", run, "--weights", weights]
    layout = ["--placement", f"{stages}x1", "--partition", ",".join(map(str, size.partition)), "--timeout", "3600"]
    environment = {
        **os.environ,
        "CUDA_VISIBLE_DEVICES": "",
        "HETURUN_MAPPED_DIR": str(directory / "mapped"),
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    }
    subprocess.run([*launcher, *program, *layout], cwd=directory, env=environment, stdout=sys.stderr, check=True)
    return [json.loads((directory / f"rank-{rank}.json").read_text()) for rank in range(stages)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=SIZES, default="196m")
    parser.add_argument("--weights", choices=("float32", "nf4"), help="default: both, or only nf4 for 3b")
    parser.add_argument("--work", type=Path, help="directory for temporary files; must be on disk, not in RAM")
    parser.add_argument("--as-script", choices=("new", "resumed"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.as_script:
        script(args.weights, resumes=args.as_script == "resumed")
        return 0

    is_gate = args.size == "196m"
    all_weights = ["float32", "nf4"] if is_gate else ["nf4"]
    if args.weights:
        all_weights = [args.weights]
    runs = ["new", "resumed"] if is_gate else ["new"]
    excesses = []
    print(f"| MiB | rank | imports | stage's weights | {' | '.join(PHASES)} |")
    print("|---|" + "---:|" * (3 + len(PHASES)), flush=True)
    with tempfile.TemporaryDirectory(dir=args.work, prefix="heturun-mapped-") as name:
        directory = Path(name).resolve()
        write_model(SIZES[args.size], directory / "base")
        for weights, run in product(all_weights, runs):
            for rank, report in enumerate(measure(SIZES[args.size], weights, run, directory)):
                figures = (report["imports"], report["stage"], *report["peaks"].values())
                cells = " | ".join(f"{figure / MIB:.0f}" for figure in figures)
                print(f"| {weights}, {run} | {rank} | {cells} |", flush=True)
                for phase, limit in limits(weights, report["stage"]).items():
                    if is_gate and report["peaks"][phase] > limit:
                        excesses.append(f"{weights}, {run}, rank {rank}, {phase}: over {limit / MIB:.0f} MiB")
    for excess in excesses:
        print(f"FAILED: {excess}")
    return int(bool(excesses))


if __name__ == "__main__":
    sys.exit(main())
