"""What a script does to its model acts as in a plain loop, in one process; see `tests/helpers/scripts/habits.py`."""

import copy
import logging
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import heturun
from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.modes import training_mode
from tests.conftest import thorough
from tests.helpers.scripts.habits import HABITS, STEPS, Layer, Net, Script, X, Y, plain_loop, script_of, train

WITHOUT_A_LOOP = [name for name in HABITS if script_of(name).between is None]
QUIET = {"log_level": "warning"}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    level = logging.getLogger("pipeline").level
    yield
    logging.getLogger("pipeline").setLevel(level)


def assert_close(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), atol=1e-5, rtol=0)


def trained_plainly(script, steps=STEPS):
    for _ in range(steps):
        script.optimizer.zero_grad()
        script.loss(script.model, (X, Y)).backward()
        script.optimizer.step()
    return script.model.state_dict()


@pytest.mark.parametrize("name", WITHOUT_A_LOOP)
def test_fit_equals_a_plain_loop(name):
    script = script_of(name)
    parameters = list(script.model.parameters())
    train(script, "fit", "w.safetensors")
    expected = plain_loop(name, 1)
    assert_close(load_file("w.safetensors"), expected)
    assert_close(script.model.state_dict(), expected)
    assert all(one is other for one, other in zip(parameters, script.model.parameters(), strict=True))


@pytest.mark.parametrize("name", HABITS)
def test_an_own_loop_equals_a_plain_loop(name):
    train(script_of(name), "loop", "w.safetensors")
    assert_close(load_file("w.safetensors"), plain_loop(name, 2))


def test_parameters_over_one_memory_share_it_again_after_fit():
    script = script_of("transposed_twin")
    train(script, "fit", "w.safetensors")
    assert script.model.head.weight.data_ptr() == script.model.embed.weight.data_ptr()


def test_an_own_loop_may_replace_a_layer():
    def run(step):
        torch.manual_seed(0)
        script = Script(Net())
        take_step = step(script)
        for number in range(STEPS):
            take_step()
            if number == 1:
                script.model.head = nn.Sequential(Layer(), nn.Linear(6, 3))
                script.optimizer.add_param_group({"params": script.model.head.parameters()})
        return script.model.state_dict()

    def with_pipeline(script):
        pipe = heturun.Pipeline(script.model, script.optimizer, **QUIET)
        return lambda: pipe.step((X, Y))

    assert_close(run(with_pipeline), run(lambda script: lambda: trained_plainly(script, 1)))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Sequential(nn.LazyLinear(5), nn.Tanh(), nn.Linear(5, 3)),
        pytest.param(
            lambda: nn.Sequential(torch.jit.script(Layer()), nn.Linear(6, 3)),
            marks=pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript"),
        ),
        lambda: nn.Sequential(nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6)), nn.Linear(6, 3)),
        lambda: nn.Sequential(nn.utils.weight_norm(nn.Linear(6, 6)), nn.Linear(6, 3)),
    ],
    ids=["lazy", "TorchScript", "spectral_norm", "weight_norm"],
)
def test_one_stage_trains_what_cannot_be_cut_or_copied(make):
    def script():
        torch.manual_seed(0)
        return Script(make())

    ours = script()
    train(ours, "fit", "w.safetensors")
    assert_close(load_file("w.safetensors"), trained_plainly(script()))


def test_a_forward_that_needs_a_whole_micro_batch_gets_one():
    def loss(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1]) + batch[0][7].sum()

    assert heturun.fit(Net(), (X, Y), loss=loss, microbatches=1, **QUIET).steps == 1
    heturun.fit(Net(), (X, Y), loss=loss, microbatches=1, dry_run=True, **QUIET)


def test_fit_leaves_the_module_as_it_found_it_but_for_the_weights():
    model = nn.Sequential(nn.Embedding(5, 6, sparse=True), nn.BatchNorm1d(6), Layer(), nn.Linear(6, 3)).eval()
    model[3].bias.grad = gradient = torch.ones(3)
    before = [(type(part), set(vars(part)), set(part._buffers), part.training) for part in model.modules()]
    heturun.fit(model, (Y, Y), batchnorm="deferred", microbatches=2, **QUIET)
    assert [(type(part), set(vars(part)), set(part._buffers), part.training) for part in model.modules()] == before
    assert model[0].sparse and model[1].num_batches_tracked == 1
    assert model[3].bias.grad is gradient and model[3].weight.grad is None
    assert all(each.untyped_storage().nbytes() == each.nbytes for each in model.parameters())


def test_a_pretrained_part_trains_in_training_mode():
    class Pretrained(Layer):
        from_pretrained = None

        def forward(self, x):
            modes.append(self.training)
            return super().forward(x)

    modes = []
    heturun.fit(nn.Sequential(Pretrained().eval(), nn.Linear(6, 3)), (X, Y), **QUIET)
    assert modes == [True]


class Backbone(nn.Sequential):
    from_pretrained = None


def frozen_backbone_and_head():
    torch.manual_seed(0)
    backbone = Backbone(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(0.5))
    return nn.Sequential(backbone.requires_grad_(False).eval(), nn.Linear(6, 3))


@pytest.mark.parametrize("api", ["fit", "loop"])
def test_a_frozen_pretrained_part_stays_in_evaluation_mode(api):
    train(Script(frozen_backbone_and_head()), api, "w.safetensors")
    assert_close(load_file("w.safetensors"), trained_plainly(Script(frozen_backbone_and_head())))


def test_a_base_model_that_peft_has_frozen_trains_in_training_mode():
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    base = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=1, n_embd=8, n_head=1)).eval()
    model = peft.get_peft_model(base, peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2))
    with training_mode(model):
        assert base.transformer.drop.training


@pytest.mark.parametrize("is_cut", [False, True])
def test_the_result_has_a_tied_weight_under_both_its_names(is_cut):
    def net():
        model = nn.Sequential(nn.Embedding(3, 8), nn.Linear(8, 8), nn.Linear(8, 3, bias=False))
        model[2].weight = model[0].weight
        return model

    result = heturun.fit(heturun.cut(net(), (Y, Y)) if is_cut else net(), (Y, Y), **QUIET)
    fresh = net()
    fresh.load_state_dict(result.weights)
    assert_close(fresh.state_dict(), result.model.state_dict())


@pytest.mark.parametrize("is_declared", [False, True])
def test_the_result_of_hand_written_blocks_has_a_tied_weight_under_both_its_names(is_declared):
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Embedding(3, 8), nn.Linear(8, 3, bias=False))
    plain[1].weight = plain[0].weight
    first, last = copy.deepcopy(plain)
    if is_declared:
        last = copy.deepcopy(last)
    blocks = (Block("first", "0.", lambda: first), Block("last", "1.", lambda: last))
    ties = {"1.weight": "0.weight"} if is_declared else {}
    model = LayeredModel("tied", blocks, 0, 0, lambda size: (Y[:size],), ties=ties)
    options = {"optimizer": "sgd", "momentum": 0, "weight_decay": 0, "learning_rate": 0.1, "lr_schedule": "constant"}
    result = heturun.fit(model, TensorDataset(Y, Y), batch_size=len(Y), epochs=1, **options, **QUIET)
    F.cross_entropy(plain(Y), Y).backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()
    torch.testing.assert_close(dict(result.weights), dict(plain.state_dict()))
    assert result.weights["1.weight"] is result.weights["0.weight"]


def test_a_counter_outside_the_layers_is_refused_with_several_stages_on_a_worker():
    class Counting(nn.Sequential):
        def forward(self, x):
            return super().forward(x * self.calls.add_(1))

    model = Counting(*(nn.Linear(6, 6) for _ in range(4)))
    model.register_buffer("calls", torch.zeros(()), persistent=False)
    with pytest.raises(UserError, match="stores calls for the next forward"):
        heturun.fit(model, (X, Y), pipeline="interleaved", **QUIET)


def test_an_interrupted_fit_leaves_the_weights_trained_so_far():
    def interrupt(*_):
        if next(updates) == 2:
            raise KeyboardInterrupt

    script = script_of("patched_forwards")
    updates = iter(range(1, 100))
    script.optimizer.register_step_post_hook(interrupt)
    with pytest.raises(KeyboardInterrupt):
        train(script, "fit", "w.safetensors")
    assert_close(script.model.state_dict(), trained_plainly(script_of("patched_forwards"), 2))


def random_states():
    return torch.get_rng_state().tolist(), random.getstate(), np.random.get_state()[1].tolist()


def test_training_and_evaluating_leave_the_random_generators_alone():
    model = nn.Sequential(nn.Linear(6, 6), nn.Dropout(), nn.Linear(6, 3))
    pipe = heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1), **QUIET)
    twin = copy.deepcopy(model)
    before = random_states()
    heturun.fit(twin, (X, Y), val=(X, Y), **QUIET)
    for batch in pipe.batches((X, Y)):
        pipe.step(batch)
    pipe.evaluate((X, Y))
    assert random_states() == before


def test_dropout_inside_the_models_own_checkpoints_gets_the_right_gradient():
    def run(body):
        torch.manual_seed(0)
        model = Net(lambda: nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.3)), body)
        heturun.fit(model, (X, Y), epochs=2, optimizer="sgd", learning_rate=0.1, **QUIET)
        return model.state_dict()

    def in_checkpoints(net, x):
        x = torch.utils.checkpoint.checkpoint(net.layers[0], x, use_reentrant=True)
        return torch.utils.checkpoint.checkpoint(nn.Sequential(*net.layers[1:]), x, use_reentrant=False)

    assert_close(run(in_checkpoints), run(None))


@pytest.mark.parametrize("given", [{"check": "no"}, {"example": "text"}])
def test_a_bad_check_or_example_is_refused(given):
    with pytest.raises(UserError, match=next(iter(given))):
        heturun.fit(Net(), (X, Y), **given, **QUIET)


@thorough
def test_a_compiled_model_stays_one_graph_on_one_stage():
    script = Script(torch.compile(Net(), backend="eager", fullgraph=True))
    plain = Script(copy.deepcopy(script.model._orig_mod))
    train(script, "fit", "w.safetensors")
    assert_close(script.model._orig_mod.state_dict(), trained_plainly(plain))


def test_a_checkpoint_with_one_name_of_a_tied_weight_resumes_where_the_model_is_one_block():
    def penalised(model, batch):
        scores = model(batch[0].requires_grad_())
        return (
            F.cross_entropy(scores, batch[1])
            + 0 * torch.autograd.grad(scores.sum(), batch[0], create_graph=True)[0].sum()
        )

    def fit(epochs, **options):
        torch.manual_seed(0)
        heturun.fit(model := Net(tied=True), (X, Y), epochs=epochs, **options, **QUIET)
        return model.state_dict()

    fit(1, checkpoint="saved")
    assert_close(fit(2, checkpoint="saved", resume=True, loss=penalised), fit(2))
