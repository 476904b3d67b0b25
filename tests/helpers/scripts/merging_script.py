"""Train adapters for the model in base/ in several ways; each leaves NAME-adapter, NAME-merged and NAME-run."""

import torch
import transformers as hf
from peft import LoraConfig, get_peft_model

import heturun

TOKENS = torch.randint(3, 90, (4, 8), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]


def with_lora(base):
    return get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj", "down_proj"]))


def loaded(**options):
    return hf.AutoModelForCausalLM.from_pretrained("base", **options)


def on_meta():
    with torch.device("meta"):
        return hf.AutoModelForCausalLM.from_config(hf.AutoConfig.from_pretrained("base"))


def nf4():
    return hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")


def fit(name, base, **options):
    result = heturun.fit(
        with_lora(base), ROWS, batch_size=4, epochs=1, learning_rate=0.05, checkpoint=f"{name}-run", **options
    )
    result.export(f"{name}-merged", merge=True)
    result.export(f"{name}-adapter")


def own_loop():
    model = with_lora(loaded())
    with heturun.Pipeline(model, torch.optim.Adam(model.parameters(), lr=0.05)) as pipe:
        pipe.step({"input_ids": TOKENS, "labels": TOKENS})
        if pipe.is_main:
            pipe.export("loop-merged", merge=True)
        pipe.save("loop-run")
        pipe.export("loop-adapter")


def train_with_trainer():
    arguments = hf.TrainingArguments(
        "trainer-run", per_device_train_batch_size=4, max_steps=1, learning_rate=0.05, use_cpu=True
    )
    trainer = heturun.Trainer(with_lora(loaded()), arguments, train_dataset=ROWS)
    trainer.train()
    trainer.save_model("trainer-adapter")


if __name__ == "__main__":
    fit("init", on_meta(), init="base")
    fit("nf4-init", heturun.quantize(on_meta(), nf4()), init="base")
    fit("nf4", loaded(quantization_config=nf4(), device_map="cpu"))
    own_loop()
    train_with_trainer()
