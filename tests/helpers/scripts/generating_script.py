"""Generation, samplers and exports in stages, compared with a whole model: `generating_script.py SCENARIO [flags]`."""

import copy
import os
import sys
import time
from pathlib import Path

import pytest
import torch
import transformers as hf
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close
from torch.utils.data import SubsetRandomSampler

import heturun
from heturun.commands.export import main as export
from pipeline.errors import PeerLost, UserError
from pipeline.frontend import generation
from tests.helpers.model_families import FAMILIES
from tests.helpers.tiny_tokenizer import tiny_tokenizer

FLAGS = sys.argv[2:]
LENGTH = {"max_new_tokens": 6, "min_new_tokens": 6}


def lively(family):
    """Return a model whose greedy tokens depend on the whole context, which those of small weights do not."""
    torch.manual_seed(0)
    model = FAMILIES[family].model()
    for parameter in model.parameters():
        if parameter.dim() > 1:
            nn.init.normal_(parameter, std=0.3)
    return model


def prompt_of(family):
    batch = FAMILIES[family].batch(2, False)
    del batch["labels"]
    if family in ("llama", "gpt2"):
        batch["attention_mask"][0, :3] = 0
    return batch


def compare(family):
    model = lively(family)
    whole = copy.deepcopy(model).eval()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.0), argv=FLAGS) as pipe:
        pipe.step(FAMILIES[family].batch(4, False))
        prompt = prompt_of(family) | LENGTH
        held = [each.is_meta for each in model.parameters()]
        assert any(held)
        further = [{"use_cache": False}, {"do_sample": True}] if family == "llama" else []
        for options in ({"num_beams": 3}, *further):
            torch.manual_seed(1 + pipe.stage)
            found = pipe.generate(**prompt, **options)
            torch.manual_seed(1)
            assert_close(found, whole.generate(**prompt, **options), msg=f"{family} {options}")
        details = {"return_dict_in_generate": True, "output_logits": True, "output_hidden_states": family == "llama"}
        found = pipe.generate(**prompt, **details)
        expected = whole.generate(**prompt, **details)
        assert_close(found["sequences"], expected["sequences"])
        assert_close(found["logits"], expected["logits"], atol=1e-4, rtol=1e-4)
        if family == "llama":
            assert_close(found.hidden_states, expected.hidden_states, atol=1e-4, rtol=1e-4)
            has_keys = [layer.keys.shape[-1] > 1 for layer in found.past_key_values.layers]
            assert has_keys == [not next(layer.parameters()).is_meta for layer in model.model.layers]
        assert [each.is_meta for each in model.parameters()] == held
        pipe.step(FAMILIES[family].batch(4, False))


def before_any_step():
    whole = lively("llama").eval()
    folder = f"base-{os.environ['RANK']}"
    whole.save_pretrained(folder)
    with torch.device("meta"):
        model = type(whole)(whole.config)
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), init=folder, argv=FLAGS) as pipe:
        prompt = torch.tensor([[7]])
        assert_close(pipe.generate(prompt, **LENGTH), whole.generate(prompt, **LENGTH))
        assert any(each.is_meta for each in model.parameters())
        pipe.step(FAMILIES["llama"].batch(4, True))


class FailingStreamer:
    def put(self, tokens):
        raise OSError("the terminal is gone")


def misuse():
    model = lively("gpt2")
    prompt = prompt_of("gpt2") | LENGTH
    batch = FAMILIES["gpt2"].batch(4, False)
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), argv=FLAGS) as pipe:
        model.generate = pipe.generate
        pipe.step(batch)
        if pipe.is_main:
            with pytest.raises(UserError, match="all ranks of a pipeline must call it"):
                pipe.generate(**prompt)
        pipe.step(batch)
        with pytest.raises(UserError, match="called with different arguments on another stage"):
            pipe.generate(prompt["input_ids"] + pipe.stage, **LENGTH)
        with pytest.raises(OSError if pipe.stage else PeerLost, match="the terminal is gone"):
            pipe.generate(**prompt, streamer=FailingStreamer() if pipe.stage else None)
        if pipe.is_main:
            pipe.export("tuned")
        found = model.generate(**prompt)
        assert_close(found, hf.AutoModelForCausalLM.from_pretrained("tuned").generate(**prompt))
        assert not torch.equal(*(pipe.generate(**prompt, do_sample=True, temperature=9.0) for _ in range(2)))


def sampler_of_this_rank(batch):
    """Return a sampler that, except on rank 0, also yields the only samples that train position 10."""
    batch["labels"][:24, -2:] = -100
    batch["labels"][24:, -1] = 5
    return SubsetRandomSampler(range(24) if os.environ["RANK"] == "0" else range(8, 32))


def changed_rows(after, before):
    return (after - before).abs().amax(1).gt(1e-5).nonzero().flatten().tolist()


def sampled_loop():
    model = lively("gpt2")
    batch = FAMILIES["gpt2"].batch(32, False)
    sampler = sampler_of_this_rank(batch)
    positions = model.transformer.wpe.weight.detach().clone()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), lr=0.1), batch_size=4, argv=FLAGS) as pipe:
        for each in pipe.batches(batch, sampler=sampler):
            pipe.step(each)
        before = pipe.evaluate(batch)
        pipe.export("sampled")
        assert changed_rows(load_file("sampled/model.safetensors")["transformer.wpe.weight"], positions) == list(
            range(9)
        )
        for each in pipe.batches(batch, sampler=sampler):
            pipe.step(each)
            pipe.generate(each["input_ids"], max_new_tokens=1) if pipe.pipeline == 0 else None
        assert pipe.evaluate(batch) != pytest.approx(before)
        pipe.load_weights("sampled")
        assert pipe.evaluate(batch) == pytest.approx(before)
    print("compared")


def after_fit():
    model = lively("gpt2")
    batch = FAMILIES["gpt2"].batch(32, False)
    prompt = prompt_of("gpt2") | LENGTH
    sampler = sampler_of_this_rank(batch)
    positions = model.transformer.wpe.weight.detach().clone()
    options = {
        "batch_size": 4,
        "epochs": 2,
        "learning_rate": 0.03,
        "weight_decay": 0,
        "processing_class": tiny_tokenizer(),
    }
    result = heturun.fit(model, batch, sampler=sampler, checkpoint="run", **options, argv=FLAGS)
    found = result.generate(**prompt, return_dict_in_generate=True, output_logits=True)
    if result.is_main:
        assert changed_rows(result.model.transformer.wpe.weight, positions) == list(range(9))
        export(["run", "fitted"])
        assert hf.AutoTokenizer.from_pretrained("fitted")("c")["input_ids"] == [4]
        assert_close(result.model.generate(**prompt), found.sequences)
        whole = hf.AutoModelForCausalLM.from_pretrained("fitted")
        expected = whole.generate(**prompt, return_dict_in_generate=True, output_logits=True)
        assert_close(found.sequences, expected.sequences)
        assert_close(found.logits, expected.logits, atol=1e-4, rtol=1e-4)
        with pytest.raises(UserError, match="all ranks of a pipeline must call it"):
            result.generate(**prompt)
        print("compared")


def idle_peer():
    """The other stage neither ends nor makes a call, until the main rank has had its error."""
    generation.MIN_PATIENCE_S, model = 1.0, lively("gpt2")
    result = heturun.fit(model, FAMILIES["gpt2"].batch(8, False), timeout=100, argv=FLAGS)
    if result.is_main:
        with pytest.raises(UserError, match=r"all ranks of a pipeline must call it.* more than 10 s"):
            result.generate(**prompt_of("gpt2"), **LENGTH)
        Path("refused").touch()
        print("compared")
    while not Path("refused").exists():
        time.sleep(0.05)


if __name__ == "__main__":
    scenarios = {"idle": idle_peer, "misuse": misuse, "meta": before_any_step, "fit": after_fit, "loop": sampled_loop}
    for name in sys.argv[1].split(","):
        if name in scenarios:
            scenarios[name]()
        else:
            compare(name)
        print(f"passed {name}", flush=True)
