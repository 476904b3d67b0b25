"""Runs of TRL's installed scripts on a tiny model. Nothing here imports heturun.

python trl_programs.py OUTPUT BATCH_SIZE NAME...    in a directory that `write_inputs` has filled
"""

import json
import runpy
import sys
from pathlib import Path

import yaml

EXACT = {
    "dtype": "float32",
    "bf16": False,
    "max_steps": 4,
    "learning_rate": 5e-3,
    "adam_epsilon": 1e-4,  # else rounding errors of gradients that are 0 become steps
    "gradient_accumulation_steps": 2,
    "logging_steps": 1,
    "save_steps": 2,
    "eval_strategy": "steps",
    "eval_steps": 2,
}
LORA = {"use_peft": True, "lora_dropout": 0.0}
RUNS = {  # name, which begins with that of the script -> its config
    "sft": EXACT,
    "dpo": EXACT,
    "reward": EXACT,
    "sft_lora": EXACT | LORA | {"load_best_model_at_end": True, "save_total_limit": 1},
    "dpo_lora": EXACT | LORA,
    "reward_lora": EXACT | LORA | {"lora_task_type": "SEQ_CLS"},
    "sft_packed": EXACT | {"packing": True, "max_length": 16},
    "sft_defaults": {},
    "dpo_defaults": {},
    "reward_defaults": {},
}


def write_inputs(folder, model, tokenizer, texts):
    """Write the model, the data sets and a config file for each run."""
    model.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    pairs = [
        {"prompt": prompt, "chosen": f" {chosen} ", "rejected": f" {rejected} "}
        for prompt, chosen, rejected in zip(texts, texts[1:], texts[2:], strict=False)
    ]
    for name, rows in {"texts": [{"text": text} for text in texts], "pairs": pairs}.items():
        (folder / name).mkdir()
        (folder / name / "test.jsonl").write_text("\n".join(map(json.dumps, rows[:11])))
        (folder / name / "train.jsonl").write_text("\n".join(map(json.dumps, rows[11:])))
    for name, config in RUNS.items():
        data = "texts" if name.startswith("sft") else "pairs"
        inputs = {"model_name_or_path": "model", "dataset_name": data, "use_cpu": True, "disable_tqdm": True}
        (folder / f"{name}.yaml").write_text(yaml.safe_dump(inputs | config))


def main(output, batch_size, *names):
    import huggingface_hub.constants
    from accelerate.state import AcceleratorState

    import datasets

    huggingface_hub.constants.HF_HUB_OFFLINE = True
    datasets.config.HF_HUB_OFFLINE = True
    datasets.config.HF_DATASETS_CACHE = Path(output, "cache").absolute()
    for name in names:
        AcceleratorState._reset_state()  # the runs differ in precision
        sys.argv[1:] = ["--config", f"{name}.yaml", "--output_dir", str(Path(output, name))]
        sys.argv += ["--per_device_train_batch_size", batch_size]
        runpy.run_module(f"trl.scripts.{name.partition('_')[0]}", run_name="__main__")


if __name__ == "__main__":
    main(*sys.argv[1:])
