"""A LoRA script that knows nothing of heturun, for `relay.py`. Usage: relay_lora_script.py MODEL

It waits at the step that the file $LAST_STEP names, if there is one, so that faults come at known steps.
"""

import os
import sys
import time
from pathlib import Path

import peft
import torch
import transformers

STEPS = 12


class Waiting(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.is_world_process_zero:
            print(f"made step {state.global_step}.", flush=True)
        limit = os.environ.get("LAST_STEP")
        while limit and state.global_step >= int(Path(limit).read_text() or 0):
            time.sleep(0.05)


def main() -> None:
    torch.manual_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
    model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, task_type="CAUSAL_LM"))
    rows = [tokenizer(f"The square of {number} is {number**2}.") for number in range(64)]
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    args = transformers.TrainingArguments(
        "out", per_device_train_batch_size=4, max_steps=STEPS, learning_rate=5e-4, save_strategy="no", disable_tqdm=True
    )
    trainer = transformers.Trainer(model, args, data_collator=collator, train_dataset=rows, callbacks=[Waiting()])
    trainer.train()
    trainer.save_model("tuned")


if __name__ == "__main__":
    main()
