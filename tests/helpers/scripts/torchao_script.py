"""A user's script that trains the norms and embeddings of a Llama whose linear layers torchao has quantised."""

import os

import peft
import torch
import transformers
from safetensors.torch import load_file
from torchao.quantization import Int8WeightOnlyConfig, quantize_

import heturun
from tests.helpers.tiny_llama import BATCH, llama, plain_training

OPTIONS = {"optimizer": "sgd", "momentum": 0, "learning_rate": 0.1, "epochs": 4, "batch_size": 8, "microbatches": 2}


def quantised(other: bool = False):
    model = llama(initializer_range=0.3) if other else llama()
    quantize_(model, Int8WeightOnlyConfig(version=2))
    return model


def train():
    """Return a whole and a resumed run's results, and the latter's model. Other ranks start from other weights."""
    first = quantised(other=os.environ.get("RANK", "0") != "0")
    whole = heturun.fit(first, BATCH, checkpoint="saved", checkpoint_every=2, **OPTIONS)
    model = quantised(other=True)
    return whole, heturun.fit(model, BATCH, resume="saved/step-00000002", **OPTIONS), model


def assert_as_plain_loop(*results):
    plain = quantised()
    expected = plain_training(plain, torch.optim.SGD(plain.parameters(), 0.1), 4)(**BATCH).logits
    for result in results:
        from_file = llama()
        from_file.load_state_dict(load_file(result.export("model.safetensors")))
        for model in (result.model, from_file, transformers.LlamaForCausalLM.from_pretrained(result.export("tuned"))):
            torch.testing.assert_close(model(**BATCH).logits, expected, rtol=0, atol=1e-4)


def lora():
    llama().save_pretrained(folder := f"base-{os.getpid()}")
    config = transformers.TorchAoConfig(Int8WeightOnlyConfig(version=2))
    base = transformers.LlamaForCausalLM.from_pretrained(folder, quantization_config=config)
    torch.manual_seed(0)
    return peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["q_proj"]))


if __name__ == "__main__":
    *results, _ = train()
    adapted = heturun.fit(lora(), BATCH, chunked_loss=True, **OPTIONS)
    if adapted.is_main:
        assert_as_plain_loop(*results)
        plain = lora()
        plain_training(plain, torch.optim.SGD(plain.parameters(), 0.1), 4)
        saved = load_file(adapted.export("adapter") / "adapter_model.safetensors")
        torch.testing.assert_close(saved, peft.get_peft_model_state_dict(plain))
        print("as a plain loop")
