"""A LoRA script that knows nothing of heturun and reports each step, for `relaunch.py`. Usage: lora_script.py MODEL"""

import os
import sys

import peft
import torch
import transformers


class ReportSteps(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        print(f"process {os.getpid()} has made step {state.global_step}", flush=True)


def main() -> None:
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, task_type="CAUSAL_LM"))
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(model.config.vocab_size, (8192, 32))]
    args = transformers.TrainingArguments(
        "out", per_device_train_batch_size=8, use_cpu=True, save_strategy="no", report_to=[], disable_tqdm=True
    )
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[ReportSteps()]).train()


if __name__ == "__main__":
    main()
