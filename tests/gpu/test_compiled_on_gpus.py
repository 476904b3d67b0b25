"""What the presets do only on GPUs: compile or fall back, pad BERT's vocabulary, and report their utilisation."""

import json
from functools import partial

import pytest
import torch
from torch import nn

from pipeline.models.flops import training_flops
from pipeline.models.layered import Block, LayeredModel
from pipeline.report.summary import write_reports
from pipeline.stage.blocks import GraphOptions, StageOptions
from pipeline.stage.build import make_stage
from pipeline.torch_internals import TorchDispatchMode
from pipeline.train import run
from pipeline.train.choices import compile as compile_choice
from pipeline.zoo import bert
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import thorough
from tests.cuda_stand_in.recipes import MASKED_TOKENS, Job, Rank, train
from tests.helpers.log_capture import logged_lines
from tests.simulated_gpu.jobs import read_events

pytestmark = [pytest.mark.integration, thorough]

GPU = torch.device("cuda", 0)
BERT = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 8}


def head_on_both_devices():
    config = bert.transformers_config(bert.BertShape(**BERT, vocab_size=70))
    head = bert.Head(config)
    hidden = torch.randn(2, 3, 8)
    results = []
    for device in ("cpu", GPU):
        head.to(device).zero_grad()
        scores, sentence = head(hidden.to(device), torch.ones(2, 3, dtype=torch.bool, device=device))
        (scores.view(-1).square().sum() + sentence.sum()).backward()
        results.append([tensor.detach().cpu() for tensor in (scores, *(weight.grad for weight in head.parameters()))])
    torch.testing.assert_close(*results)


@pytest.mark.xdist_group("simulated_gpu")
def test_the_padded_head_gives_the_scores_and_gradients_of_the_unpadded_one():
    simulated_gpu.run(head_on_both_devices)


class Products(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.lengths = set()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if function.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm):
            self.lengths |= {length for tensor in args for length in tensor.shape}
        return function(*args, **(kwargs or {}))


class PresetRank(Rank):
    """Runs the preset as if it were long, on a host without a C compiler."""

    def run(self):
        compile_choice.MIN_UPDATES = 2
        run.write_reports = write_reports  # the ranks of tests write none
        torch.cuda.get_device_name = lambda device=None: "NVIDIA A100-SXM4-80GB"
        stock_compile = torch.compile
        torch.compile = lambda block, **options: stock_compile(block, **options | {"backend": self.backend})
        with logged_lines() as lines:
            super().run()
        with Products() as products:
            last = self.stage.modules[-1][1]
            if isinstance(last, bert.Head):
                mask = torch.ones(4, 128, dtype=torch.uint8, device="cuda")
                last(torch.ones(4, 128, 8, device="cuda"), mask)[0].sum().backward()
        return lines, products.lengths

    def backend(self, graph, inputs):
        raise RuntimeError("Failed to find C compiler. Please specify via CC environment variable.")


@pytest.mark.xdist_group("cuda_stand_in")
def test_a_preset_without_a_c_compiler_trains_uncompiled_and_reports_its_utilisation(tmp_path):
    flags = ["--preset", "bert-wikipedia", "--bert-config", json.dumps(BERT), "--metrics", f"{tmp_path}/metrics.jsonl"]
    flags += ["--batch-size", "4", "--global-batch", "8", "--partition", "2,2", "--disp-batches", "4", "--no-plots"]
    job = Job(script="bert", flags=flags, stages=2, samples=48, measured=range(2, 4))
    (first, _), (last, lengths) = train(job, tmp_path, rank_type=PresetRank)

    for stage, lines in enumerate((first, last)):
        (line,) = [line for line in lines if "uncompiled" in line]
        assert line.startswith(f"warning: stage {stage} of pipeline 0 runs uncompiled, since Triton needs a C compiler")
    assert 30528 in lengths and 30522 not in lengths

    flops = training_flops(bert.configured("bert-base", config=json.dumps(BERT), predictions=MASKED_TOKENS))
    windows = [event for event in read_events(tmp_path) if event["event"] == "window"]
    for values in (windows[-1], json.loads((tmp_path / "summary.json").read_text())["totals"]):
        per_gpu = values["samples_per_s"] * flops / 2
        assert (values["tflops_per_gpu"], values["mfu"]) == pytest.approx((per_gpu / 1e12, per_gpu / 312e12))
    assert sum("TFLOP/s per GPU, MFU" in line for line in last) == len(windows)
    assert sum("TFLOP/s per GPU, MFU" in line for line in first) == 1  # the summary


def replays_around_a_failure():
    """Train with graphs of compiled blocks, and give up compiling half-way. Return what has run before and after."""
    calls = []

    def backend(graph, inputs):
        return lambda *values: calls.append(1) or graph(*values)

    blocks = tuple(Block(str(n), f"{n}.", partial(nn.Linear, 6, 6)) for n in range(3))
    model = LayeredModel("layers", blocks, 0, 0, lambda size: (torch.zeros(size, 6),))
    options = StageOptions(graphs=GraphOptions(), auto_compile=True, compile_backend=backend)
    sgd = partial(torch.optim.SGD, lr=0.1)
    stage = make_stage(model, (1, 1, 1), 1, sgd, seed=0, criterion=None, device=GPU, options=options)

    def steps(numbers, rows=4):
        calls.clear()
        for number in numbers:
            (output,) = stage.forward(number, (torch.ones(rows, 6, device=GPU),))
            stage.backward(number, (torch.ones_like(output),))
            stage.update(0.1)
        return stage.passes.replayed, bool(calls)

    with stage.auto_compiler.testing():
        steps([0])
    before = steps(range(1, 8))
    stage.auto_compiler.give_up("a kernel has failed")
    return before, steps(range(8, 10)), steps([10], rows=3), stage.passes.eager_reason


@pytest.mark.xdist_group("cuda_stand_in")
def test_graphs_of_compiled_blocks_go_on_replaying_after_the_stage_gives_up_compiling():
    ((before, after, short, eager_reason),) = cuda_stand_in.run_ranks(1, replays_around_a_failure)
    assert (before, after, short, eager_reason) == ((5, True), (7, False), (7, False), None)
