"""A tiny Llama with LoRA, built with its weights or on the meta device, and a plain loop to compare with.

As a script it is a user's: it trains on the weights in "base", quantised as $QUANTISATION says.
"""

import os

import torch
import transformers as hf
from peft import LoraConfig, get_peft_model

RATE = 0.5
SGD = {"optimizer": "sgd", "learning_rate": RATE, "momentum": 0, "lr_schedule": "constant", "batch_size": 4}
TOKENS = torch.randint(32, (4, 6), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
QUANTISATIONS = {
    "nf4": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True},
    "fp4": {"load_in_4bit": True},
    "int8": {"load_in_8bit": True},
}


def save_base(path="base", seed=0, **more):
    torch.manual_seed(seed)
    shape = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    model = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, initializer_range=0.1, **shape | more))
    model.save_pretrained(path)
    return model


def quantisation(kind):
    return hf.BitsAndBytesConfig(**QUANTISATIONS[kind])


def pretrained(kind=None, path="base"):
    options = {"quantization_config": quantisation(kind), "device_map": "cpu"} if kind else {}
    return hf.AutoModelForCausalLM.from_pretrained(path, **options)


def on_meta(kind=None, path="base"):
    import heturun

    with torch.device("meta"):
        model = hf.AutoModelForCausalLM.from_config(hf.AutoConfig.from_pretrained(path))
    return heturun.quantize(model, quantisation(kind)) if kind else model


def with_lora(model, **options):
    """Add adapters with the same values every time, whatever the model's device."""
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=2, target_modules="all-linear", **options))
    generator = torch.Generator().manual_seed(1)
    for name, module in model.named_modules():
        if name.endswith(("lora_A.default", "lora_B.default")):
            module.weight = torch.nn.Parameter(0.05 * torch.randn(module.weight.shape, generator=generator))
    return model


def adapter(weights):
    return {name: each for name, each in weights.items() if "lora_" in name}


def plain_training(model, steps):
    """Return the state after full-batch SGD, without any forward in evaluation mode."""
    optimizer = torch.optim.SGD([each for each in model.train().parameters() if each.requires_grad], lr=RATE)
    for _ in range(steps):
        optimizer.zero_grad()
        model(input_ids=TOKENS, labels=TOKENS).loss.backward()
        optimizer.step()
    return model.state_dict()


def main() -> None:
    import heturun
    from pipeline.export import final_weights
    from pipeline.train.saving.stateful import StageReplicaState

    sent = set()
    gather = final_weights.gather_weights
    serve = StageReplicaState.state_dict
    final_weights.gather_weights = lambda own, *rest, **named: sent.update(own) or gather(own, *rest, **named)
    StageReplicaState.state_dict = lambda self: (state := serve(self), sent.update(state[0]))[0]
    model = with_lora(on_meta(os.environ.get("QUANTISATION")))
    result = heturun.fit(model, ROWS, val=ROWS, init="base", **SGD)
    result.export("adapter")
    scales = [module.quant_state.absmax for module in model.modules() if getattr(module, "quant_state", None)]
    report = {"sent": sent, "scales held": sum(not each.is_meta for each in scales)}
    torch.save(report, f"rank-{os.environ['RANK']}.pt")
    if result.is_main:
        torch.save(result.weights, "weights.pt")


if __name__ == "__main__":
    main()
