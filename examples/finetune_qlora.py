"""Fine-tune a causal language model with QLoRA (Dettmers et al., 2023). No rank ever holds the whole model.

heturun -w 4 python3 examples/finetune_qlora.py --text wiki.test.raw --placement 4x1
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--text", type=Path, required=True, help="a UTF-8 text file")
parser.add_argument("--pretrained", default="HuggingFaceTB/SmolLM2-135M", help="Hub model ID or directory")
parser.add_argument("--length", type=int, default=128, help="tokens per sample")
parser.add_argument("--output", default="tuned-qlora")
args, flags = parser.parse_known_args()  # the other flags are heturun's

tokenizer = AutoTokenizer.from_pretrained(args.pretrained)
tokens = torch.tensor(tokenizer(args.text.read_text("utf-8"), verbose=False)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
held_out = len(rows) // 50 + 1

with torch.device("meta"):  # no weights yet: each rank reads and quantises those of its own stage
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(args.pretrained))  # type: ignore[no-untyped-call]
nf4 = BitsAndBytesConfig(  # type: ignore[no-untyped-call]
    load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=model.dtype
)
lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
model = get_peft_model(heturun.quantize(model, nf4), lora)
result = heturun.fit(model, rows[held_out:], val=rows[:held_out], init=args.pretrained, learning_rate=2e-4, argv=flags)
result.export(args.output)  # the adapter alone, for PeftModel.from_pretrained
