"""A TRL script whose job loses a worker twice, and which is edited before the second time. Run a copy of it."""

import os
import signal
from pathlib import Path

import peft
import torch
import transformers
import trl
from tokenizers import Tokenizer, models

from datasets import Dataset

FIRST_FAULT = 3
SECOND_FAULT = 6
STEPS = 8


class Faults(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        marker = Path(f"fault-{state.global_step}")
        if os.environ.get("RANK") != "0" or state.global_step not in (FIRST_FAULT, SECOND_FAULT) or marker.exists():
            return
        marker.touch()
        if state.global_step == SECOND_FAULT:
            Path(__file__).write_text(Path(__file__).read_text() + "# edited\n")
        os.kill(os.getpid(), signal.SIGKILL)


def main():
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, tie_word_embeddings=True, **sizes))
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM", init_lora_weights=False))
    words = Tokenizer(models.WordLevel({str(number): number for number in range(32)}, unk_token="0"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="1", eos_token="2")
    rows = [torch.randint(3, 32, (4 + index % 7,)).tolist() for index in range(64)]
    args = trl.SFTConfig(
        "out",
        max_steps=STEPS,
        save_steps=1,
        logging_steps=1,
        learning_rate=0.01,
        use_cpu=True,
        bf16=False,
        report_to=[],
        disable_tqdm=True,
    )
    data = Dataset.from_dict({"input_ids": rows})
    trl.SFTTrainer(model, args, train_dataset=data, processing_class=tokenizer, callbacks=[Faults()]).train()


if __name__ == "__main__":
    main()
