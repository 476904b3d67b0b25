"""Fine-tune distilgpt2, or any causal language model of transformers, on a text file such as WikiText.

python3 examples/finetune_gpt2.py --text wiki.test.raw
heturun -w 4 python3 examples/finetune_gpt2.py --text wiki.test.raw --placement 2x2 --preduce
"""

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--text", type=Path, required=True, help="a UTF-8 text file")
parser.add_argument("--pretrained", default="distilbert/distilgpt2", help="Hub model ID or directory")
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", default="tuned-gpt2")
args, flags = parser.parse_known_args()  # the other flags are heturun's

tokenizer = AutoTokenizer.from_pretrained(args.pretrained)
tokens = torch.tensor(tokenizer(args.text.read_text("utf-8"), verbose=False)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
held_out = len(rows) // 50 + 1

model = AutoModelForCausalLM.from_pretrained(args.pretrained)
result = heturun.fit(model, rows[held_out:], val=rows[:held_out], learning_rate=5e-5, argv=flags)
result.export(args.output, processing_class=tokenizer)

if result.is_main:  # transformers loads the export, and finds the same validation loss
    tuned = AutoModelForCausalLM.from_pretrained(args.output)
    with torch.no_grad():
        losses = [tuned(row["input_ids"][None], labels=row["labels"][None]).loss for row in rows[:held_out]]
    print(f"validation loss {result.val_loss:.5f}; of the export, by transformers {torch.stack(losses).mean():.5f}")
