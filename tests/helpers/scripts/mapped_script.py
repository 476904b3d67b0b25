"""Trainer programs that load the model in ./base. Run under `heturun --trainer`, or call them for the stock result.

python mapped_script.py SCENARIO...     writes SCENARIO-RANK.pt
"""

import copy
import os
import shutil
import sys
import traceback
from functools import partial

import peft
import torch
import transformers
from safetensors.torch import load_file

from pipeline.errors import UserError
from pipeline.models.mapped.memory import private_bytes
from tests.helpers.tiny_llama import llama
from tests.helpers.tiny_tokenizer import tiny_tokenizer

IDS = torch.randint(3, 100, (8, 6), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row} for row in IDS]
NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
ADAM = {"optim": "adamw_torch", "adam_epsilon": 1.0}  # a small epsilon would magnify rounding errors
LARGE_BYTES = 1 << 17


def write_base():
    """Save a Llama whose embeddings are large enough to be sketched, and whose other matrices to be mapped."""
    model = llama(hidden_size=256, intermediate_size=1024, vocab_size=4096, initializer_range=0.02)
    model.bfloat16().save_pretrained("base")


def load(dtype=torch.float32, **quantisation):
    torch.manual_seed(0)
    config = transformers.BitsAndBytesConfig(**quantisation) if quantisation else None
    return transformers.LlamaForCausalLM.from_pretrained("base", dtype=dtype, quantization_config=config)


def private_weights(model):
    """Return the names of the large weights that are mostly in this process's own memory."""
    large = {name: weight.data for name, weight in model.named_parameters() if weight.nbytes >= LARGE_BYTES}
    return [name for name, weight in large.items() if weight.is_cpu and private_bytes(weight) > weight.nbytes / 2]


def arguments(kind=transformers.TrainingArguments, directory="out", **more):
    options = {
        "max_steps": 2,
        "per_device_train_batch_size": 2,
        "logging_steps": 1,
        "save_strategy": "no",
        "optim": "sgd",
    }
    return kind(directory, learning_rate=0.05, use_cpu=True, disable_tqdm=True, **(options | more))


class Watch(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        self.private = private_weights(model)


def train(trainer, **options):
    watch = Watch()
    trainer.add_callback(watch)
    trainer.train(**options)
    logged = [[entry["loss"], entry["grad_norm"]] for entry in trainer.state.log_history if "loss" in entry]
    return {"values": torch.tensor(logged), "private": watch.private}


def with_lora(model, **options):
    return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **options))


def lora(model, **options):
    return train(transformers.Trainer(with_lora(model, **options), arguments(), train_dataset=ROWS))


def edited():
    model = load(torch.bfloat16).float()
    model.get_input_embeddings().weight.data[:50] *= 3
    return lora(copy.deepcopy(model), init_lora_weights="pissa")


def kbit(**quantisation):
    model = load(torch.bfloat16, **quantisation)
    return lora(peft.prepare_model_for_kbit_training(model, use_gradient_checkpointing=False))


def dora(**quantisation):
    import trl

    from datasets import Dataset

    model = with_lora(load(**quantisation), use_dora=True)
    args = arguments(trl.SFTConfig, bf16=False)
    data = Dataset.from_dict({"input_ids": IDS.tolist()})
    return train(trl.SFTTrainer(model, args, train_dataset=data, processing_class=tiny_tokenizer()))


def merged():
    model = with_lora(load(), init_lora_weights=False).merge_and_unload(safe_merge=True)
    return {"values": model(IDS).logits.detach(), "private": private_weights(model)}


def aliased():
    model = load()
    alias = torch.zeros_like(model.lm_head.weight)
    model.lm_head.weight.data = alias
    with_lora(model, target_modules=["lm_head"], init_lora_weights=False).merge_and_unload()
    alias *= 2
    return {"values": model(IDS).logits.detach(), "private": private_weights(model.model)}


def resumed():
    train(transformers.Trainer(load(), arguments(max_steps=1, save_strategy="steps"), train_dataset=ROWS))
    return train(transformers.Trainer(load(), arguments(), train_dataset=ROWS), resume_from_checkpoint=True)


def resumed_adapter():
    """The checkpoint's adapter is complete, and its frozen weights do not replace the mapped ones."""
    args = arguments(directory="adapter", max_steps=1, save_strategy="steps")
    train(transformers.Trainer(with_lora(load(**NF4)), args, train_dataset=ROWS))
    adapter = load_file("adapter/checkpoint-1/adapter_model.safetensors")
    saved = torch.cat([adapter[name].flatten() for name in sorted(adapter)])
    trainer = transformers.Trainer(with_lora(load(**NF4)), arguments(directory="adapter"), train_dataset=ROWS)
    logged = train(trainer, resume_from_checkpoint=True)["values"]
    return {"values": [saved, logged], "private": private_weights(trainer.model)}


def write_stock_checkpoint():
    """Save a checkpoint of the stock class, with the weights in shards."""
    trainer = transformers.Trainer(load(), arguments(save_strategy="steps", save_steps=1, **ADAM), train_dataset=ROWS)
    trainer.train()
    os.rename("out/checkpoint-1", "base/stock")
    shutil.rmtree("out")
    os.unlink("base/stock/model.safetensors")
    trainer.model.save_pretrained("base/stock", max_shard_size="5MB")


def resumed_from_stock():
    trainer = transformers.Trainer(load(), arguments(max_steps=3, **ADAM), train_dataset=ROWS)
    return train(trainer, resume_from_checkpoint="base/stock")


def after_refusal():
    if "RANK" in os.environ:
        model = llama(vocab_size=100)
        model.register_buffer("differs", torch.zeros(1 + int(os.environ["RANK"])), persistent=False)
        try:
            transformers.Trainer(model, arguments(), train_dataset=ROWS).train()
        except UserError as error:
            assert "the models differ" in str(error)  # which the ranks find once they are connected
        else:
            raise AssertionError("the first Trainer was not refused")
    return lora(load())


SCENARIOS = {
    "after_refusal": after_refusal,
    "merged": merged,
    "aliased": aliased,
    "edited": edited,
    "nf4": partial(kbit, **NF4),
    "int8": partial(kbit, load_in_8bit=True, llm_int8_threshold=0.0),
    "resumed_adapter": resumed_adapter,
    "resumed": resumed,
    "resumed_from_stock": resumed_from_stock,
    "dora_on_nf4": partial(dora, **NF4),
}

if __name__ == "__main__":
    for name in sys.argv[1:]:
        try:
            torch.save(SCENARIOS[name](), f"{name}-{os.environ['RANK']}.pt")
        except Exception:  # its test fails, and the other scenarios still run
            traceback.print_exc()
