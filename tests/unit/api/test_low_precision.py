"""16-bit weights keep small updates; 8-bit optimisers and quantised weights survive checkpoints and exports."""

import importlib
import math
import sys
from functools import partial

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn

import heturun
from pipeline.core.config.optimizer import OPTIMIZERS
from pipeline.errors import UserError
from pipeline.replicas.flat_params import StageVector
from pipeline.stage.optim import float32_step
from pipeline.stage.optim.rounding import PERIOD, round_into
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun as run_heturun
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts import torchao_script
from tests.helpers.tiny_llama import BATCH, llama, plain_training, train_threads
from tests.unit.stage.test_copy_state import stage_of

WHOLE_BATCH = {"batch_size": 8, "microbatches": 1}
X = torch.rand(16, 64, generator=torch.Generator().manual_seed(0)) + 0.5
DATA = {"x": X}


@pytest.fixture(autouse=True)
def in_empty_directory_without_compiler(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch, "compile", lambda function, **options: function)  # torchao compiles its step
    yield


class Slope(nn.Module):
    """Weights of 1.5, all with a positive gradient; in bfloat16 their last digit is 1 / 128."""

    def __init__(self, dtype=torch.bfloat16):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, size, dtype=dtype) for size in (70, 64, 5))
        for parameter in self.parameters():
            nn.init.constant_(parameter, 1.5)

    def forward(self, x):
        return sum(layer(x.to(layer.weight.dtype)).float().sum(1).mean() for layer in self.layers)


def slope(model, batch):
    return model(batch["x"])


def fit(model, **options):
    return heturun.fit(model, DATA, loss=slope, **{"batch_size": 16, "microbatches": 1, **options})


def descent(weights):
    return 1.5 - float(torch.cat([each.detach().flatten() for each in weights.values()]).double().mean())


def assert_equal(one, other):
    torch.testing.assert_close(dict(one), dict(other), rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounding_is_unbiased_exact_where_it_can_be_and_independent_of_slices(dtype):
    digit = torch.finfo(dtype).eps
    count = PERIOD + 1000
    whole = torch.empty(count, dtype=dtype)
    parts = torch.empty(count, dtype=dtype)
    for sign in (1, -1):
        value = torch.full((count,), sign * (1 + digit / 10))
        round_into(whole, value, 7)
        assert set(whole.tolist()) == {sign, sign * (1 + digit)}
        assert (whole != sign).float().mean() == pytest.approx(0.1, abs=1e-3)
    for start in (0, 999):
        round_into(parts[start:], value[start:], 7, start=start)
    assert torch.equal(whole, parts)
    exact = torch.tensor([1.0, -2.0, 0.0, math.inf, -math.inf, torch.finfo(dtype).max, 0, 0]).repeat(100)
    exact.view(torch.int32)[-2:] = torch.tensor([-1, 2**31 - 1])  # NaNs with all bits set
    round_into(whole[:800], exact, 7)
    torch.testing.assert_close(whole[:800].float(), exact, rtol=0, atol=0, equal_nan=True)


def test_a_bfloat16_llama_learns_as_much_as_float32_at_a_small_rate():
    plain = llama().bfloat16().float()
    model = llama().bfloat16()
    first = plain(**BATCH).loss.item()
    plain_training(plain, torch.optim.AdamW(plain.parameters(), 2e-5), 20)
    heturun.fit(model, BATCH, epochs=20, learning_rate=2e-5, **WHOLE_BATCH)
    assert first - model.float()(**BATCH).loss.item() == pytest.approx(first - plain(**BATCH).loss.item(), rel=0.1)


@thorough(except_cases=["sgd", "adamw", "adamw8bit"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_built_in_optimiser_moves_bfloat16_weights_as_far_as_float32_ones(name):
    rate = {"lars": 0.1, "muon": 1e-3}.get(name, 1e-4)
    narrow, wide = (
        descent(fit(Slope(dtype), optimizer=name, learning_rate=rate, epochs=6).weights)
        for dtype in (torch.bfloat16, torch.float32)
    )
    assert narrow == pytest.approx(wide, rel=0.15) and wide > 0


def test_the_second_moment_decays_in_bfloat16():
    weight = nn.Parameter(torch.ones(4096, dtype=torch.bfloat16))
    optimizer = torch.optim.AdamW([weight])
    for step in range(101):
        gradient = torch.full_like(weight, float(step == 0))
        update = float32_step.ParameterUpdate(optimizer.param_groups[0], "w", weight, gradient)
        float32_step.step_in_float32(optimizer, [update], step)
    assert optimizer.state[weight]["exp_avg_sq"].float().mean() == pytest.approx(1e-3 * 0.999**100, rel=0.01)


@thorough
@pytest.mark.parametrize(
    ("name", "dtype"), [("adamw", torch.bfloat16), ("adamw8bit", torch.bfloat16), ("muon", torch.float16)]
)
def test_a_resumed_run_with_other_slices_equals_the_uninterrupted_one(name, dtype, monkeypatch):
    options = {"optimizer": name, "learning_rate": 1e-3, "epochs": 4}
    whole = fit(Slope(dtype), checkpoint="saved", checkpoint_every=2, **options)
    monkeypatch.setattr(float32_step, "CPU_SLICE", 1024)
    assert_equal(fit(Slope(dtype), resume="saved/step-00000002", **options).weights, whole.weights)


SYNCHRONISERS = [
    {},
    {"sync": "local_sgd", "local_steps": 2, "outer": "diloco"},
    {"sync": "preduce", "overlap_sync": False},
    {"sync": "dist_async"},
    {"sync": "preduce", "overlap_sync": True},
    {"sync": "dist_sync"},
    {"sync": "hetpipe", "pipeline": "pipedream", "wave": 2},
    *({"sync": name} for name in ("d_psgd", "d2", "parallel_choco", "ef_sgd")),
]


@thorough(except_cases=["{}"])
@pytest.mark.parametrize("options", SYNCHRONISERS, ids=str)
def test_bfloat16_replicas_move_as_far_as_float32_ones_and_end_equal(options):
    options = {"optimizer": "sgd", "momentum": 0, "learning_rate": 2e-4, "batch_size": 2, "epochs": 2, **options}
    narrow, wide = (
        train_threads(Slope(dtype), DATA, loss=slope, pipelines=2, microbatches=1, **options)
        for dtype in (torch.bfloat16, torch.float32)
    )
    assert descent(narrow[0]) == pytest.approx(descent(wide[0]), rel=0.25)
    assert_equal(*narrow)


def test_a_mean_between_two_bfloat16_values_is_kept_on_average_and_alike_on_replicas():
    stages = [stage_of(Slope()) for _ in range(2)]
    stages[1].updater.updates = 5
    for vector in map(StageVector, stages):
        vector.write(vector.read() - 1e-4, alike=True)
    assert_equal(*(stage.state.model_state() for stage in stages))
    assert descent(stages[0].state.model_state()) == pytest.approx(1e-4, rel=0.3)
    for stages[1].updater.updates in range(10):
        vector.add(torch.full((vector.size,), -1e-4))
    assert descent(stages[1].state.model_state()) == pytest.approx(11e-4, rel=0.1)


def test_bfloat16_weights_do_not_depend_on_the_partition():
    options = {"sync": "local_sgd", "local_steps": 2, "batch_size": 2, "microbatches": 2, "learning_rate": 1e-4}
    one, two = (train_threads(llama().bfloat16(), BATCH, stages=n, pipelines=2, **options)[0] for n in (1, 2))
    assert_equal(one, two)


def test_adamw8bit_equals_the_class_of_bitsandbytes():
    import bitsandbytes

    plain = Slope(torch.float32)
    model = Slope(torch.float32)
    plain_training(plain, bitsandbytes.optim.AdamW8bit(plain.parameters(), 0.01), 3, DATA, slope)
    fit(model, optimizer="adamw8bit", learning_rate=0.01, epochs=3)
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_adamw8bit_is_refused_without_its_library_or_with_averaged_moments(monkeypatch):
    with pytest.raises(UserError, match="cannot rewrite the 8-bit moments"):
        fit(Slope(), optimizer="adamw8bit", sync="preduce", sync_momentum="average")
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(UserError, match=r"needs bitsandbytes .* pip install"):
        fit(Slope(), optimizer="adamw8bit")


class Compensated(torch.optim.Optimizer):
    def __init__(self, parameters, keeps=True):
        super().__init__(parameters, {"lr": 1e-4, "keeps": keeps})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                exact = weight.float() + self.state[weight].get("rest", 0) - group["lr"] * weight.grad.float()
                self.state[weight]["rest"] = (exact - weight.copy_(exact)) * group["keeps"]


def library_optimiser(name, parameters, **options):
    library, _, kind = name.partition(".")
    return getattr(importlib.import_module(f"{library}.optim"), kind)(parameters, lr=1e-3, **options)


@pytest.mark.parametrize(
    ("dtype", "make", "warns"),
    [
        (torch.bfloat16, torch.optim.AdamW, True),
        (torch.float32, torch.optim.AdamW, False),
        (torch.bfloat16, partial(Compensated, keeps=False), True),
        (torch.bfloat16, Compensated, False),
        (torch.bfloat16, partial(library_optimiser, "torchao.AdamW8bit"), True),
        (torch.bfloat16, partial(library_optimiser, "torchao.AdamW8bit", bf16_stochastic_round=True), False),
    ],
)
def test_a_users_optimiser_gets_a_warning_if_it_loses_small_updates(dtype, make, warns):
    model = Slope(dtype)
    with logged_lines() as lines:
        fit(model, optimizer=make(model.parameters()))
    assert sum("is bfloat16, so" in line for line in lines) == warns


@thorough(except_cases=["bitsandbytes.*"])
@pytest.mark.parametrize(
    "name", ["torchao.AdamW8bit", "torchao.AdamW4bit", "torchao.AdamWFp8", "bitsandbytes.AdamW8bit"]
)
def test_a_librarys_optimiser_resumes_and_equals_a_plain_loop(name):
    def run(**options):
        model = Slope(torch.float32)
        return fit(model, optimizer=library_optimiser(name, model.parameters()), epochs=4, **options)

    plain = Slope(torch.float32)
    plain_training(plain, library_optimiser(name, plain.parameters()), 4, DATA, slope)
    whole = run(checkpoint="saved", checkpoint_every=2)
    resumed = run(resume="saved/step-00000002")
    assert_equal(load_file(resumed.export("model.safetensors")), whole.weights)
    torch.testing.assert_close(dict(whole.weights), dict(plain.state_dict()))


def test_replicas_round_alike_with_a_plugin_that_draws_random_numbers(tmp_path):
    (tmp_path / "mine.py").write_text(
        "from torchao.optim import AdamW8bit\n"
        "def make(parameters, lr):\n"
        "    return AdamW8bit(parameters, lr, bf16_stochastic_round=True)\n"
    )
    options = {"optimizer": "mine.py:make", "learning_rate": 1e-3, "batch_size": 2, "microbatches": 1}
    replicas = train_threads(Slope(), DATA, loss=slope, pipelines=2, **options)
    assert_equal(*replicas)
    assert descent(replicas[0]) == pytest.approx(4e-3, rel=0.15)


def test_torchaos_weights_survive_a_resume_and_both_kinds_of_export():
    whole, resumed, model = torchao_script.train()
    torchao_script.assert_as_plain_loop(whole, resumed)
    assert type(resumed.weights["lm_head.weight"]) is type(model.lm_head.weight) is not nn.Parameter
    llama().save_pretrained("base")
    config = transformers.TorchAoConfig(torchao_script.Int8WeightOnlyConfig(version=2))
    model = transformers.AutoModelForCausalLM.from_pretrained("base", quantization_config=config)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(heturun.fit(model, BATCH, **WHOLE_BATCH).export("int8"))
    assert loaded.model.layers[0].mlp.up_proj.weight.qdata.dtype is torch.int8
    assert torch.equal(loaded(**BATCH).logits, model(**BATCH).logits)


def test_init_is_refused_if_the_script_has_quantised_unrelated_weights():
    pretrained = llama()
    pretrained.save_pretrained("base")
    result = heturun.fit(torchao_script.quantised(), BATCH, init="base", **torchao_script.OPTIONS)
    torchao_script.assert_as_plain_loop(result)
    for weight in pretrained.parameters():
        nn.init.normal_(weight, std=0.02)
    pretrained.save_pretrained("other")
    with pytest.raises(UserError, match=r"init= cannot replace .*q_proj.weight.*; load the weights before quantising"):
        heturun.fit(torchao_script.quantised(), BATCH, init="other", **torchao_script.OPTIONS)


def test_quantised_weights_that_require_a_gradient_are_refused():
    with pytest.raises(UserError, match="Int8Tensor that requires a gradient"):
        heturun.fit(torchao_script.quantised().requires_grad_(), BATCH)


@thorough
@pytest.mark.integration
@pytest.mark.forkable
def test_torchaos_weights_are_shared_stored_and_gathered_by_two_stages(tmp_path):
    command = ("-w", "2", sys.executable, torchao_script.__file__, "--placement", "2x1", "--device", "cpu")
    done = run_heturun(*command, cwd=tmp_path)
    assert done.returncode == 0 and "as a plain loop" in done.stdout, done.stdout + done.stderr
