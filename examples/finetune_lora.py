"""Fine-tune distilgpt2 with LoRA (Hu et al., 2022) from peft. The export is the adapter alone.

heturun -w 4 python3 examples/finetune_lora.py --text wiki.test.raw --placement 2x2
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--text", type=Path, required=True, help="a UTF-8 text file")
parser.add_argument("--pretrained", default="distilbert/distilgpt2", help="Hub ID or directory of a GPT-2 model")
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", default="tuned-lora")
args, flags = parser.parse_known_args()  # the other flags are heturun's

tokenizer = AutoTokenizer.from_pretrained(args.pretrained)
tokens = torch.tensor(tokenizer(args.text.read_text("utf-8"), verbose=False)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
held_out = len(rows) // 50 + 1

lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules=["c_attn"], fan_in_fan_out=True)
model = get_peft_model(AutoModelForCausalLM.from_pretrained(args.pretrained), lora)
result = heturun.fit(model, rows[held_out:], val=rows[:held_out], learning_rate=5e-4, argv=flags)
result.export(args.output, processing_class=tokenizer)

if result.is_main:  # peft loads the adapter, and finds the same validation loss
    tuned = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(args.pretrained), args.output)
    with torch.no_grad():
        losses = [tuned(row["input_ids"][None], labels=row["labels"][None]).loss for row in rows[:held_out]]
    print(f"validation loss {result.val_loss:.5f}; of the export, by peft {torch.stack(losses).mean():.5f}")
