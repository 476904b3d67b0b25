"""The largest Llama that the memory estimate puts on common cards: the table of docs/guides/large-models.md.

One pipeline under 1F1B, micro-batches of one sample of 2,048 tokens, --recompute, a chunked loss, the partition that
needs the least, and at most `MAX_LOAD` of each card. A layer's activations are counted on fake tensors, so this needs
neither weights nor a GPU.
"""

from dataclasses import replace
from functools import cache

import numpy as np
import torch
from peft import LoraConfig, inject_adapter_in_model
from torch._subclasses.fake_tensor import FakeTensorMode
from transformers import LlamaConfig
from transformers.models.llama.modeling_llama import LlamaDecoderLayer

from pipeline.models.memory_tracker import LiveBytes
from pipeline.models.profile_file import BlockCost
from pipeline.planning.balance import MAX_LOAD, counts_of
from pipeline.planning.cost_tables import CostTables
from pipeline.planning.problem import DeviceKind, Problem, Strategy
from pipeline.stage.memory_estimate import estimate_memory

TOKENS = 2048
MICROBATCHES = 16
GIB = 1 << 30
MODELS = {  # width, width of the MLP, layers, heads, heads of keys, vocabulary; tied embeddings count as untied
    "1B": (2048, 8192, 16, 32, 8, 128256),
    "3B": (3072, 8192, 28, 24, 8, 128256),
    "8B": (4096, 14336, 32, 32, 8, 128256),
    "13B": (5120, 13824, 40, 40, 40, 32000),
    "34B": (8192, 22016, 48, 64, 8, 32000),
    "70B": (8192, 28672, 80, 64, 8, 128256),
}
METHODS = {  # the weights' dtype, the optimiser's state in copies of the trained weights, and what is trained
    "float32, `adamw`": (torch.float32, 2.0, "all"),
    "bfloat16, `adamw`": (torch.bfloat16, 2.0, "all"),
    "bfloat16, `adamw8bit`": (torch.bfloat16, 1.02, "all"),
    "LoRA": (torch.bfloat16, 2.0, "lora"),
    "QLoRA": (torch.bfloat16, 2.0, "qlora"),
}
CARDS = [(count, size) for size in (16, 24, 48, 80) for count in (1, 2, 4)]
NF4_BYTES = 0.516  # per weight, with double quantisation


@cache
def layer_cost(model: str, dtype: torch.dtype, has_adapter: bool) -> BlockCost:
    width, inner, _, heads, key_heads, _ = MODELS[model]
    sizes = {"intermediate_size": inner, "num_attention_heads": heads, "num_key_value_heads": key_heads}
    with torch.device("meta"):
        layer = LlamaDecoderLayer(LlamaConfig(hidden_size=width, attn_implementation="sdpa", **sizes), 0).to(dtype)
        if has_adapter:  # which get_peft_model keeps in float32
            inject_adapter_in_model(LoraConfig(r=16, target_modules=r".*_proj"), layer, low_cpu_mem_usage=True)
    with FakeTensorMode():
        weights = {
            name: torch.empty(each.shape, dtype=torch.float32 if "lora" in name else dtype).requires_grad_(
                each.requires_grad
            )
            for name, each in layer.named_parameters()
        }
        x = torch.empty(1, TOKENS, width, dtype=dtype, requires_grad=True)
        angles = torch.empty(1, TOKENS, width // heads, dtype=dtype)
        with LiveBytes(x, angles, *weights.values()) as live:
            y = torch.func.functional_call(layer, weights, (x,), {"position_embeddings": (angles, angles)})
            kept = live.now
            y.backward(torch.ones_like(y))
    total = sum(each.nbytes for each in weights.values())
    trained = [w.nbytes for w in weights.values() if w.requires_grad]
    return BlockCost("layer", 0, 0, x.nbytes, total, kept, live.most - kept, max(trained), 0, total - sum(trained))


def blocks_of(model: str, dtype: torch.dtype, trained: str) -> tuple[BlockCost, ...]:
    width, inner, layers, _, _, vocabulary = MODELS[model]
    layer = layer_cost(model, dtype, trained != "all")
    table = vocabulary * width * dtype.itemsize
    if trained == "qlora":  # one matrix at a time is dequantised
        packed = round(layer.frozen_bytes / dtype.itemsize * NF4_BYTES)
        workspace = layer.workspace_bytes + inner * width * dtype.itemsize
        layer = replace(
            layer, parameter_bytes=layer.trained_bytes + packed, frozen_bytes=packed, workspace_bytes=workspace
        )
    gradient = table * (trained == "all")
    hidden = layer.output_bytes
    first = BlockCost("embeddings", 0, 0, hidden, table, hidden, gradient, gradient, 0, table - gradient)
    logits = 12 * vocabulary * TOKENS // 8
    head = replace(first, name="head", activation_bytes=4 * hidden, workspace_bytes=2 * gradient + logits)
    return first, *[layer] * layers, head


@cache
def needed(model: str, method: str, stages: int) -> int:
    """Return the bytes on the fullest card."""
    dtype, moments, trained = METHODS[method]
    blocks = blocks_of(model, dtype, trained)
    strategy = Strategy("1f1b", MICROBATCHES, "allreduce", True)
    kinds = (DeviceKind(name="card", costs={MICROBATCHES: blocks}),)
    problem = Problem(kinds=kinds, devices=(), strategies=(strategy,), moments=moments, recompute=True)
    needs = CostTables(problem, strategy).needs(stages, replicas=1)
    counts = counts_of(np.where(np.tri(len(blocks) + 1, dtype=bool), np.inf, needs))
    return max(
        estimate_memory(
            blocks, counts, strategy.definition, strategy.spec(stages), worker, moments=moments, recompute=True
        ).total
        for worker in range(stages)
    )


def main() -> None:
    print(f"| cards | {' | '.join(METHODS)} |\n|---|{'---:|' * len(METHODS)}")
    for count, size in CARDS:
        cells = []
        for method in METHODS:
            fitting = [model for model in MODELS if needed(model, method, count) <= MAX_LOAD * size * GIB]
            cells.append(fitting[-1] if fitting else "none")
        print(f"| {count} x {size} GB | {' | '.join(cells)} |")
    for model, method in (("13B", "bfloat16, `adamw8bit`"), ("70B", "QLoRA")):
        print(f"{model}, {method}, on 4 cards: {needed(model, method, 4) / GIB:.1f} GiB")


if __name__ == "__main__":
    main()
