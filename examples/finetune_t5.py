"""Fine-tune t5-small, an encoder-decoder, to restore the capitals and the punctuation of sentences.

heturun -w 4 python3 examples/finetune_t5.py --text wiki.test.raw --placement 2x2
"""

import argparse
import re
from pathlib import Path

from transformers import AutoModelForSeq2SeqLM, AutoTokenizer, DataCollatorForSeq2Seq

import heturun

parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
parser.add_argument("--text", type=Path, required=True, help="a UTF-8 text file")
parser.add_argument("--pretrained", default="google-t5/t5-small", help="Hub model ID or directory")
parser.add_argument("--output", default="tuned-t5")
args, flags = parser.parse_known_args()  # the other flags are heturun's

tokenizer = AutoTokenizer.from_pretrained(args.pretrained)
sentences = [each.strip() for each in re.findall(r"[^.\n]{20,}\.", args.text.read_text("utf-8"))]
prompts = ["restore: " + " ".join(re.findall(r"\w+", each.lower())) for each in sentences]
pairs = zip(prompts, sentences, strict=True)
rows = [tokenizer(prompt, text_target=target, max_length=64, truncation=True) for prompt, target in pairs]
held_out = len(rows) // 50 + 1

model = AutoModelForSeq2SeqLM.from_pretrained(args.pretrained)
pad = DataCollatorForSeq2Seq(tokenizer)  # to the longest sample of each micro-batch
result = heturun.fit(model, rows[held_out:], val=rows[:held_out], collate=pad, learning_rate=3e-4, argv=flags)
result.export(args.output)  # with the collator's tokenizer

restored = result.generate(**tokenizer(prompts[0], return_tensors="pt"), max_new_tokens=64)  # on all ranks
if result.is_main:
    print(prompts[0], "->", tokenizer.decode(restored[0], skip_special_tokens=True))
