"""transformers' models attend with the same kernel in a CUDA graph as in an eager pass, and respect every mask."""

from collections import defaultdict
from unittest import mock

import pytest
import torch
from torch.nn import functional as F

from pipeline.stage.graphs import passes
from pipeline.stage.graphs.operators import CapturedOperators
from pipeline.stage.stage import Stage
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import thorough
from tests.gpu import test_graphed_passes as layers
from tests.simulated_gpu import kernels

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

LENGTH = 8
PARTITIONS = {"llama": "2,1,2", "gpt2": "3,1,2", "bert": "2,3,2"}
BACKEND = {"backend": "aot_eager"}  # the stand-in runs no kernel of Triton's


def model_of(family, width=16, **options):
    import transformers as hf

    torch.manual_seed(0)
    shape = {"num_hidden_layers": 2, "hidden_size": width, "num_attention_heads": 2, "vocab_size": 64, **options}
    if family == "gpt2":
        return hf.GPT2LMHeadModel(hf.GPT2Config(**shape))
    if family == "bert":
        return hf.BertForMaskedLM(hf.BertConfig(intermediate_size=32, **shape))
    return hf.LlamaForCausalLM(hf.LlamaConfig(intermediate_size=32, num_key_value_heads=1, **shape))


def batch_of(kind, number):
    ids = torch.randint(1, 64, (2, LENGTH), generator=torch.Generator().manual_seed(number))
    batch = {"input_ids": ids, "labels": ids}
    places = torch.arange(LENGTH).repeat(2, 1)
    cut = torch.tensor([[1 + number % 5], [LENGTH]])
    if kind in ("unpadded", "padded"):
        batch["attention_mask"] = (places >= cut % LENGTH if kind == "padded" else places >= 0).long()
    elif kind in ("unpacked", "packed"):
        batch["position_ids"] = places % cut if kind == "packed" else places
    return batch


def train(model, kinds, *flags, loss=None):
    """Return this rank's stage, and the arguments of attention in eager passes and in captures."""
    import heturun

    calls = defaultdict(set)
    stock = F.scaled_dot_product_attention
    stages = []
    build = Stage.__init__

    def noting(query, key, value, attn_mask=None, **options):
        if stages and query.is_cuda:
            calls[torch.cuda.is_current_stream_capturing()].add((attn_mask is None, options["is_causal"], key.shape))
        return stock(query, key, value, attn_mask=attn_mask, **options)

    with (
        mock.patch.object(F, "scaled_dot_product_attention", stock if "--compile" in flags else noting),
        mock.patch.object(Stage, "__init__", lambda *args, **named: build(*args, **named) or stages.append(args[0])),
    ):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        argv = ["--device", "cuda", "--batch-size", "2", "--microbatches", "1", *flags]
        with heturun.Pipeline(model, optimizer, loss=loss, argv=argv) as pipe:
            for number, kind in enumerate(kinds):
                pipe.step(batch_of(kind, number))
    return stages[-1], calls


def train_mixed_batches(family, usual, rare):
    kinds = [usual] * 5 + [rare] * 5 + [usual, rare]
    flags = ["--placement", "3x1", "--partition", PARTITIONS[family]]
    runs = [
        train(model_of(family, use_cache=False), kinds, *flags, "--pipeline", "1f1b", "--cuda-graphs", graphs)
        for graphs in ("off", "on")
    ]
    (eager, eager_calls), (graphed, calls) = runs
    weights = [[flat.cpu() for flat in stage.weights.newest.flats.values()] for stage in (eager, graphed)]
    return all(map(torch.equal, *weights)), graphed.passes.replayed, eager_calls[False], calls[True]


@thorough(except_cases=["llama-unpadded*"])
@pytest.mark.parametrize(
    "case", ["llama-unpadded-padded", "llama-unpacked-packed", "gpt2-unpadded-padded", "bert-unpadded-padded"]
)
def test_padded_and_packed_batches_get_graphs_of_their_own_on_every_stage(case):
    found = simulated_gpu.run_ranks(3, train_mixed_batches, *case.split("-"), timeout_s=400)
    assert [(is_equal, replayed) for is_equal, replayed, *_ in found] == [(True, 6)] * 3
    for _, _, eager_calls, captured_calls in found:
        assert captured_calls == eager_calls
    assert {has_no_mask for *_, calls in found for has_no_mask, *_ in calls} == {True, False}


def own_mask(model, batch):
    return model(**batch, attention_mask=batch["input_ids"] > 0).loss


def torchs_kernels():
    found = {}
    runs = {f"{family} {kind}": (family, kind) for family in ("llama", "gpt2", "bert") for kind in ("unpadded", "none")}
    for name, (family, kind) in (runs | {"compiled": ("llama", "unpadded"), "own mask": ("llama", "none")}).items():
        flags = ["--amp", "bf16", "--cuda-graphs", "on", *["--compile"] * (name == "compiled")]
        with (
            mock.patch.object(passes.logger, "warning") as warning,
            mock.patch.object(torch, "compile", lambda *a, stock=torch.compile, **n: stock(*a, **n | BACKEND)),
        ):
            model = model_of(family, 128, use_cache=False)
            stage, _ = train(model, [kind] * 9, *flags, loss=own_mask if name == "own mask" else None)
        found[name] = stage.passes.replayed, stage.passes.eager_reason, [call.args[0] for call in warning.mock_calls]
    return found


@thorough
def test_torch_chooses_the_same_kernel_in_a_capture_or_the_stage_says_so():
    (found,) = cuda_stand_in.run_ranks(1, torchs_kernels, timeout_s=400)
    _, _, (warning,) = found.pop("own mask")
    assert "efficient_attention" in warning.partition("in place of")[0] and "flash_attention" in warning
    assert found == dict.fromkeys(found, (6, None, []))


def attend(layer, hidden):
    return hidden if kernels.capture is None else hidden @ torch.eye(hidden.shape[1], device=hidden.device)


def erased_after_a_capture():
    with CapturedOperators() as operators:
        filled = torch.empty(3, device="cuda").fill_(2.0)
        computed = torch.ones(3, device="cuda")
    operators.erase_results()
    return filled.tolist(), computed.tolist()


def try_other_kernels():
    found = {"erased": erased_after_a_capture()}
    for is_automatic in (False, True):
        stage = layers.middle_stage(attend, graphs=True, is_automatic=is_automatic)
        with mock.patch.object(passes.logger, "warning") as warning:
            layers.train(stage, batches=6)
        found[is_automatic] = stage.passes.replayed, stage.passes.eager_reason, [c.args[0] for c in warning.mock_calls]
    return found


def test_auto_declines_graphs_with_other_products_and_on_names_them():
    found = simulated_gpu.run(try_other_kernels)
    difference = "its model calls mm in place of nothing during a capture"
    assert found[True] == (0, difference, [])
    assert found[False] == (
        3,
        None,
        [f"warning: the CUDA graphs of this worker may be slower than eager passes, since {difference}"],
    )
    assert found["erased"] == ([0, 0, 0], [1, 1, 1])
