"""Tiny models whose stored weights transformers renames or converts; as a script, trains them from `init=`."""

import os

import peft
import torch
import transformers as hf

SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = {"vocab_size": 32, "num_key_value_heads": 2}
MODELS = {  # more than ten experts, whose numbers do not sort as text
    "llama": (hf.AutoModelForCausalLM, TEXT | {"tie_word_embeddings": True}),
    "mixtral": (hf.AutoModelForCausalLM, TEXT | {"num_local_experts": 12}),
    "qwen3_moe": (hf.AutoModelForCausalLM, TEXT | {"num_experts": 12, "moe_intermediate_size": 8, "head_dim": 8}),
    "vit": (hf.AutoModelForImageClassification, {"image_size": 6, "patch_size": 3, "num_labels": 3}),
}
TUNINGS = {"lora": {}, "dora": {"use_dora": True}, "head": {"modules_to_save": ["lm_head", "classifier"]}}
IN_STAGES = ["mixtral-full-meta", "mixtral-dora-cpu", "vit-head-cpu", "vit-lora-meta", "llama-head-cpu"]
RATE = 0.1
STEPS = 2


def untrained(kind, device="cpu"):
    auto, options = MODELS[kind]
    with torch.device(device):
        return auto.from_config(hf.AutoConfig.for_model(kind, **SIZES, **options, initializer_range=0.2))


def save_base(kind):
    torch.manual_seed(7)
    untrained(kind).save_pretrained(kind, max_shard_size="40KB")


def batch_of(kind):
    generator = torch.Generator().manual_seed(0)
    if kind == "vit":
        return {"pixel_values": torch.randn(4, 3, 6, 6, generator=generator), "labels": torch.arange(4) % 3}
    ids = torch.randint(32, (4, 6), generator=generator)
    return {"input_ids": ids, "labels": ids}


def tuned(model, tuning):
    """Add adapters whose random matrices are the same every time, whatever the model's device."""
    if tuning == "full":
        return model
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], **TUNINGS[tuning]))
    generator = torch.Generator().manual_seed(1)
    for name, module in model.named_modules():
        if name.endswith("lora_A.default"):
            module.weight = torch.nn.Parameter(0.2 * torch.randn(module.weight.shape, generator=generator))
    return model


def sgd(model):
    return torch.optim.SGD([each for each in model.parameters() if each.requires_grad], RATE)


def plain_loop(case):
    """Return the weights after a plain loop on the result of `from_pretrained`."""
    kind, tuning, _ = case.split("-")
    model = tuned(MODELS[kind][0].from_pretrained(kind), tuning).train()
    optimizer = sgd(model)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(**batch_of(kind)).loss.backward()
        optimizer.step()
    return dict(model.state_dict())


def fitted(case, **options):
    """Return the weights after `fit`, for a case such as "vit-lora-meta"; None except on the main rank."""
    import heturun

    kind, tuning, device = case.split("-")
    model = tuned(untrained(kind, device), tuning)
    options = {"init": kind, "epochs": STEPS, "batch_size": 4} | options
    result = heturun.fit(model, batch_of(kind), optimizer=sgd(model), **options)
    return dict(result.model.state_dict()) if result.is_main else None


if __name__ == "__main__":
    for name in IN_STAGES:
        torch.save(fitted(name), f"{name}-{os.environ['RANK']}.pt")
