"""Whole jobs with --cuda-graphs on the simulated GPU train the bits that they train eagerly."""

import importlib
import json
import os
import re
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch

from pipeline.datasets import synthetic
from pipeline.stage.stage import Stage
from pipeline.train.choices import graphs
from tests import simulated_gpu
from tests.conftest import search, thorough
from tests.helpers.gpu_jobs import problem_of
from tests.simulated_gpu.jobs import workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

SAMPLES = 78  # the last batch is short
BERT = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32, "vocab_size": 64}
SCRIPTS = {
    "resnet": f"--dataset {__file__}:images --model resnet8 --image-size 8 --learning-rate 0.01".split(),
    "bert": ["--dataset", f"{__file__}:tokens", "--sequence-length", "16", "--bert-config", json.dumps(BERT)],
}
PREDICTED = "--pipeline pipedream --accumulate 4 --extra-in-flight 1 --predict-weights"
JOBS = {
    "pipedream": ("resnet", "2x1", f"--partition 2,3 {PREDICTED} --epochs 2"),
    "tied weights, dropout, clipping": ("bert", "2x1", "--partition 2,2 --pipeline pipedream --clip-grad-norm 0.1"),
    "all-reduce": ("resnet", "2x2", "--partition 2,3 --pipeline 1f1b --microbatches 2 --batchnorm deferred"),
    "bf16": ("bert", "2x1", f"--partition 2,2 {PREDICTED} --amp bf16 --clip-grad-norm 0.1"),
    "fp16": ("bert", "2x1", "--partition 2,2 --pipeline gpipe --microbatches 2 --amp fp16"),
    "2bw": ("bert", "2x1", "--partition 2,2 --pipeline 2bw --microbatches 2"),
    "interleaved": ("bert", "2x1", "--partition 1,1,1,1 --pipeline interleaved --microbatches 4"),
    "local SGD": ("resnet", "1x2", "--pipeline dp --local-sgd --local-steps 2"),
    "PowerSGD": ("resnet", "1x2", "--pipeline dp --sync powersgd"),
    "fit": ("gpt2", "2x1", "--pipeline 1f1b --microbatches 2 --partition 3,3"),
    "fit in a V": ("gpt2", "2x1", "--pipeline 1f1b-v --microbatches 4 --partition 2,1,1,2"),
    "fit on one GPU": ("gpt2", "1x1", ""),
    "LoRA": ("lora", "2x1", "--pipeline 1f1b --microbatches 2 --partition 2,3"),
    "own loop": ("loop", "2x1", "--pipeline 1f1b --microbatches 2 --partition 3,3"),
}


def images(options):
    return synthetic.load_images(replace(options, samples=SAMPLES))


def tokens(options):
    return synthetic.load_tokens(replace(options, samples=SAMPLES))


def fine_tune(kind, flags, outputs):
    from transformers import GPT2Config, GPT2LMHeadModel, LlamaConfig, LlamaForCausalLM

    import heturun

    torch.manual_seed(0)
    if kind == "lora":
        import peft

        model = LlamaForCausalLM(LlamaConfig(**BERT))
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM"))
    else:
        model = GPT2LMHeadModel(GPT2Config(n_layer=2, n_embd=16, n_head=2, vocab_size=64, n_positions=16))
    if kind == "hooked":
        model.lm_head.register_forward_hook(lambda *_: None)
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (SAMPLES, 16))]
    if kind != "loop":
        heturun.fit(model, rows, val=rows[:8], learning_rate=1e-2, argv=[*flags, *outputs])
        return
    with heturun.Pipeline(model, torch.optim.AdamW(model.parameters(), 1e-2), argv=flags) as pipe:
        losses = [pipe.step(batch) for batch in pipe.batches(rows)]
    Path(outputs[-1]).write_text("".join(f'{{"event": "window", "loss": {loss}}}\n' for loss in losses))


def train(script, shape, flags, folder):
    """Run a job on this rank; return its stage."""
    stages = []
    build = Stage.__init__

    def keep(stage, *arguments, **options):
        build(stage, *arguments, **options)
        stages.append(stage)

    folder.mkdir(exist_ok=True)
    outputs = ["--epochs", "1"] * ("--epochs" not in flags)
    outputs += [
        "--disp-batches",
        "1",
        "--out",
        str(folder),
        "--runs",
        str(folder),
        "--metrics",
        f"{folder}/metrics.jsonl",
    ]
    flags = ["--placement", shape, "--device", "cuda", "--batch-size", "4", *flags.split()]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Stage, "__init__", keep)
        if script in SCRIPTS:
            sys.argv = [f"train_{script}.py", "--workers", "0", *SCRIPTS[script], *flags, *outputs]
            importlib.import_module(f"train_{script}").main()
        else:
            fine_tune(script, flags, outputs)
    return stages[-1]


def train_rank(script, shape, flags, folder):
    """Return this rank's final values, the number of its forwards that were replayed, and why it gave up graphs."""
    if folder.name == "one replica eager" and os.environ["RANK"] == "0":
        torch.cuda.CUDAGraph.replay = lambda graph: None  # a faulty driver, which the comparison finds
    stage = train(script, shape, flags, folder)
    buffers = [buffer for _, module in stage.modules for buffer in module.buffers() if buffer.is_cuda]
    values = [tensor.cpu() for tensor in (*stage.weights.newest.flats.values(), *buffers)]
    return values, getattr(stage.passes, "replayed", 0), getattr(stage.passes, "eager_reason", None)


def run(script, shape, runs, folder):
    """Return, for each run's name, what `train_rank` has found on each rank."""
    preload = ("train_bert", "pipeline.zoo.bert") if script == "bert" else ()
    launch = partial(simulated_gpu.run_ranks, workers(shape), train_rank, script, shape, timeout_s=400, preload=preload)
    return {name: launch(flags, folder / name) for name, flags in runs.items()}


def losses(folder, shape):
    """Return the logged losses. Which elastic pipelines a window of training includes depends on timing."""
    kinds = ["validation"] if shape == "1x2" else ["window", "validation"]
    return [event["loss"] for event in simulated_gpu.jobs.read_events(folder) if event["event"] in kinds]


def assert_same_values(actual, expected):
    torch.testing.assert_close([values for values, *_ in actual], [values for values, *_ in expected], rtol=0, atol=0)


@thorough(except_cases=["tied weights*"])
@pytest.mark.parametrize("name", JOBS)
def test_a_job_with_graphs_has_the_weights_buffers_and_losses_of_the_eager_job(name, tmp_path):
    script, shape, flags = JOBS[name]
    found = run(script, shape, {"eager": flags, "graphs": f"{flags} --cuda-graphs on"}, tmp_path)
    assert [(replayed >= 4, reason) for _, replayed, reason in found["graphs"]] == [(True, None)] * workers(shape)
    assert_same_values(found["graphs"], found["eager"])
    assert losses(tmp_path / "graphs", shape) == losses(tmp_path / "eager", shape) != []


@thorough
def test_under_all_reduce_one_replica_may_stay_eager(tmp_path):
    flags = "--partition 2,3 --pipeline 1f1b --microbatches 2"
    found = run("resnet", "2x2", {"eager": flags, "one replica eager": f"{flags} --cuda-graphs on"}, tmp_path)
    assert [replayed > 0 for _, replayed, _ in found["one replica eager"]] == [False, True, True, True]
    assert found["one replica eager"][0][2] == "a replay differs from an eager pass"
    assert_same_values(found["one replica eager"], found["eager"])


@thorough
def test_a_run_that_resumes_with_graphs_continues_an_eager_one(tmp_path):
    flags = "--partition 2,2 --pipeline 1f1b --microbatches 2 --lr-schedule constant --warmup-steps 0"
    saving = f"{flags} --checkpoint {tmp_path}/saved --resume"
    runs = {"whole": f"{flags} --epochs 2", "first": saving, "second": f"{saving} --epochs 2 --cuda-graphs on"}
    found = run("bert", "2x1", runs, tmp_path)
    assert all(replayed for _, replayed, _ in found["second"])
    assert_same_values(found["second"], found["whole"])


@search(except_cases=["*preduce"])
@thorough
@pytest.mark.parametrize("synchroniser", ["--preduce", "--preduce --no-overlap-sync", "--adpsgd", "--pipeline hetpipe"])
def test_replicas_that_mix_their_weights_keep_their_graphs(synchroniser, tmp_path):
    flags = f"--partition 3,2 --pipeline pipedream {synchroniser} --batch-size 2 --cuda-graphs on"
    job = simulated_gpu.train(tmp_path, "2x2", *flags.split())
    assert problem_of([job]) is None, job.output
    assert re.findall(r"(?:without )?CUDA graphs", job.output) == ["CUDA graphs"], job.output


def automatic_choices(folder):
    lines = {}
    for script in ("gpt2", "hooked", "lora", "loop"):
        with mock.patch.object(graphs.logger, "info") as info:
            train(script, "1x1", "--cuda-graphs auto", folder / script)
        lines[script] = "".join(call.args[0] for call in info.call_args_list)
    return lines


@thorough
def test_under_fit_auto_considers_only_models_whose_python_is_known(tmp_path):
    (lines,) = simulated_gpu.run_ranks(1, automatic_choices, tmp_path, timeout_s=400)
    assert lines["gpt2"] in ("", graphs.describe_eager(graphs.NO_GAIN))
    assert "the model has hooks; --cuda-graphs on" in lines["hooked"]
    assert "is not a plain class of torch or transformers" in lines["lora"]
    assert "the program's code runs between the steps" in lines["loop"]
