"""`--optimizer muon`: the choice of matrices, and training against a plain loop with torch's Muon and AdamW."""

import copy
import json
import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.frontend.options import resolve_options
from pipeline.models.hidden_matrices import hidden_matrices
from pipeline.replicas.flat_params import StageVector
from pipeline.settings import Settings
from pipeline.stage.build import make_stage
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.profiling.measure import device_costs
from pipeline.train.profiling.memory_model import num_moments
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model
from pipeline.zoo.mlp import mlp
from tests.conftest import thorough
from tests.helpers import pipeline_harness as harness
from tests.helpers.model_families import FAMILIES
from tests.helpers.scripts.tiny_task import tiny_task
from tests.helpers.threaded_jobs import task_for_threads, train_in_threads

UPDATES = 6
RATE = 0.02
DECAY = 0.1
X, Y = torch.tensor([[1, 4, 2, 7, 0, 3]]), torch.tensor([5])  # one sample: the gradients have the loop's bits
DATA = list(zip(X, Y, strict=True))
HIDDEN = {"layers.0.weight", "layers.2.weight"}
SMALL_BERT = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
OPTIONS = {
    "optimizer": "muon", "learning_rate": RATE, "weight_decay": DECAY, "lr_schedule": "cosine", "epochs": UPDATES,
    "batch_size": 1, "no_decay_norm_bias": True, "device": "cpu",
}  # fmt: skip


class Net(nn.Module):
    """An embedding, free positions, four layers of which two are tied, and a head."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.embed = nn.Embedding(9, 16)
        self.positions = nn.Parameter(torch.randn(6, 16))
        self.layers = nn.ModuleList(nn.Linear(16, 16) for _ in range(4))
        self.layers[3].weight = self.layers[1].weight
        self.head = nn.Linear(16, 8)

    def forward(self, tokens):
        x = self.embed(tokens) + self.positions
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return self.head(x.mean(1))


class TorchPair:
    """torch's Muon on the `hidden` parameters and its AdamW on the others."""

    def __init__(self, named, hidden, *, vector_decay=DECAY):
        others = [each for name, each in named.items() if name not in hidden]
        groups = [{"params": [each], "weight_decay": DECAY if each.dim() > 1 else vector_decay} for each in others]
        matrices = [named[name] for name in hidden]
        self.both = [
            torch.optim.Muon(matrices, lr=RATE, weight_decay=DECAY, adjust_lr_fn="match_rms_adamw"),
            torch.optim.AdamW(groups, lr=RATE, eps=1e-8, fused=True),
        ]

    def zero_grad(self):
        for each in self.both:
            each.zero_grad()

    def step(self, rate=RATE):
        for each in self.both:
            for group in each.param_groups:
                group["lr"] = rate
            each.step()


def plain_loop():
    model = Net()
    pair = TorchPair(dict(model.named_parameters()), HIDDEN, vector_decay=0.0)
    for update in range(UPDATES):
        pair.zero_grad()
        F.cross_entropy(model(X), Y).backward()
        pair.step(RATE * (1 + math.cos(math.pi * (update / UPDATES))) / 2)
    return dict(model.named_parameters())


def fit(folder, model, **options):
    return heturun.fit(model, DATA, out=folder / "out", **OPTIONS | options)


def fit_in_threads(folder, monkeypatch, *, partition, pipelines=1, **options):
    """Return the trainers in the order of their ranks."""
    settings = resolve_options(OPTIONS | {"out": folder / "out", "partition": partition} | options, []).settings
    task = task_for_threads(Net(), DATA * pipelines, settings)
    trainers = []
    run = FitLoop.run
    with monkeypatch.context() as patch:
        patch.setattr(FitLoop, "run", lambda self: (trainers.append(self), run(self)))
        train_in_threads(settings, task, pipelines=pipelines, stages=partition.count(",") + 1)
    return sorted(trainers, key=lambda each: each.world.rank)


def weights_of(trainers):
    return {name[len("model.") :]: value for each in trainers for name, value in each.stage.state.model_state().items()}


def assert_equals_plain_loop(weights, tolerance=1e-6):
    expected = plain_loop()
    torch.testing.assert_close({name: weights[name] for name in expected}, expected, rtol=0, atol=tolerance)


def test_fit_equals_torchs_muon_and_adamw_under_a_schedule(tmp_path, capfd):
    model = Net()
    fit(tmp_path, model)
    assert_equals_plain_loop(model.state_dict())
    assert "Muon updates 2 hidden matrices" in capfd.readouterr().out


def test_a_checkpoint_of_one_stage_resumes_on_three(tmp_path, monkeypatch):
    fit(tmp_path, Net(), max_steps=3, checkpoint=tmp_path / "saved")
    trainers = fit_in_threads(tmp_path, monkeypatch, partition="2,2,2", resume=tmp_path / "saved")
    assert_equals_plain_loop(weights_of(trainers))


def test_a_joining_replica_gets_the_state_of_both_optimisers(tmp_path, monkeypatch):
    donors = fit_in_threads(tmp_path, monkeypatch, partition="3,3", max_steps=4)
    joiners = fit_in_threads(tmp_path, monkeypatch, partition="3,3", max_steps=1)
    for donor, joiner in zip(donors, joiners, strict=True):
        tensors, values = donor.replica_state.state_dict()
        joiner.replica_state.load_state_dict(tensors, json.loads(json.dumps(values)))
        torch.testing.assert_close(
            joiner.stage.updater.optimizer_states, donor.stage.updater.optimizer_states, rtol=0, atol=0
        )
        assert {len(state) for state in joiner.stage.updater.optimizer_states} == {1, 3}


@thorough(except_cases=["sync0"])
@pytest.mark.parametrize(
    "sync",
    [
        {"sync": "local_sgd", "local_steps": 2, "sync_momentum": "average"},
        {"sync": "dist_sync"},
        {"sync": "allreduce"},
    ],
)
def test_replicas_with_equal_samples_equal_the_plain_loop(tmp_path, monkeypatch, sync):
    trainers = fit_in_threads(tmp_path, monkeypatch, partition="4,2", pipelines=2, **sync)
    assert_equals_plain_loop(weights_of(trainers[2:]))


def train_one_update_late(reference, job):
    """2BW's recurrence: every batch's gradient is taken at the weights before the previous update."""
    previous = copy.deepcopy(reference.modules)
    for first in range(0, job.count, job.group):
        for microbatch in range(first, first + job.group):
            reference.loss(previous, microbatch).backward()
        stale = nn.ModuleList(previous)
        previous = copy.deepcopy(reference.modules)
        for parameter, used in zip(nn.ModuleList(reference.modules).parameters(), stale.parameters(), strict=True):
            parameter.grad = used.grad
        reference.optimizer.step()
        reference.optimizer.zero_grad()
    return reference.state()


@pytest.mark.parametrize(("schedule", "microbatches", "versions"), [("pipedream", 1, 3), ("2bw", 3, 2)])
def test_all_weight_versions_share_one_state(monkeypatch, schedule, microbatches, versions):
    model = harness.small_mlp()
    hidden = {f"layer{index}.linear.weight" for index in range(7)}
    settings = Settings(optimizer="muon", learning_rate=RATE, weight_decay=DECAY, momentum=0.95, adam_eps=1e-8)
    monkeypatch.setitem(harness.OPTIMIZERS, "muon", make_optimizer_factory(settings, model))
    monkeypatch.setitem(harness.RATE, "muon", RATE)
    job = harness.Job(
        model=model, counts=(3, 2, 3), schedule=schedule, microbatches=microbatches, batches=7, optimizer="muon"
    )
    executors, state = harness.run_threads(job, local_transports(3))
    reference = harness.Unsplit(job)
    named = {
        block.prefix + name: parameter
        for block, module in zip(model.blocks, reference.modules, strict=True)
        for name, parameter in module.named_parameters()
    }
    reference.optimizer = TorchPair(named, hidden)
    expected = reference.train_with_delays() if schedule == "pipedream" else train_one_update_late(reference, job)
    harness.assert_equal(state, expected, tolerance=1e-6)
    assert executors[0].stage.weights.versions == versions


def test_the_momenta_have_one_layout_whichever_parameters_were_used():
    model = mlp(inputs=4, width=4, depth=3, num_classes=2)
    sizes = set()
    for unused in range(6):
        factory = make_optimizer_factory(Settings(optimizer="muon"), model)
        stage = make_stage(model, [3], 0, factory, seed=0, criterion=None)
        for slot, leaf in enumerate(stage.weights.newest.leaves):
            stage.weights.gradients[slot] = None if slot == unused else torch.ones_like(leaf)
        stage.update(0.1)
        sizes.add(StageVector(stage, state=True).size - StageVector(stage).size)
    assert sizes == {2 * 16 + 2 * (4 + 4 + 8 + 2)}
    assert num_moments(Settings(optimizer="muon")) == 2


@pytest.mark.parametrize("tied", [True, False])
def test_built_in_language_models_leave_embeddings_and_heads_to_adamw(tied):
    bert = hidden_matrices(make_model("bert", config=json.dumps(SMALL_BERT), tied=tied))
    assert len(bert) == 2 * 6 and all(name.startswith("bert.encoder.layer.") for name in bert)
    lstm = hidden_matrices(make_model("lstm-2-200", tied=tied))
    assert lstm == {f"rnn.weight_{kind}_l{layer}" for kind in ("ih", "hh") for layer in range(2)}


@pytest.mark.parametrize(
    ("name", "inside", "count"),
    [
        ("gpt2", "transformer.h.", 3 * 4),
        ("llama", "model.layers.", 3 * 7),
        ("torchvision-vit", "encoder.layers.", 3 * 4),
        ("custom_function", "layers.", 4),
        ("repeated_layers", "layers.", 4),
    ],
)
def test_cut_models_give_muon_exactly_their_layers_matrices(name, inside, count):
    family = FAMILIES[name]
    model = family.model()
    expected = {key for key, value in model.named_parameters() if key.startswith(inside) and value.dim() == 2}
    assert hidden_matrices(heturun.cut(model, family.batch(2, False), loss=family.loss)) == expected
    assert len(expected) == count


def test_the_profile_times_newton_schulz_only_on_hidden_matrices(monkeypatch):
    shapes = set()
    step = torch.optim._muon._zeropower_via_newtonschulz

    def spy(gradient, *more):
        shapes.add(tuple(gradient.shape))
        return step(gradient, *more)

    monkeypatch.setattr(torch.optim._muon, "_zeropower_via_newtonschulz", spy)
    device_costs(Settings(optimizer="muon", batch_size=4), tiny_task(), torch.device("cpu"), "localhost")
    assert shapes == {(16, 12), (16, 16)}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sync": "dist_async"}, "--optimizer muon cannot run on parameter servers; choose --sync dist_sync"),
        ({"sync": "dgc"}, "--optimizer muon is not supported with --sync dgc"),
        ({"sync": "preduce", "sync_momentum": "quasi-global"}, "needs --optimizer sgd"),
    ],
)
def test_synchronisers_that_cannot_carry_it_refuse(tmp_path, options, message):
    with pytest.raises(UserError, match=message):
        fit(tmp_path, Net(), dry_run=True, **options)


def test_a_model_without_hidden_matrices_is_refused(tmp_path):
    model = nn.Sequential(nn.Embedding(9, 16), nn.Flatten(), nn.Linear(96, 8))
    with pytest.raises(UserError, match=r"no 2-D weights .*; choose --optimizer adamw"):
        fit(tmp_path, model, dry_run=True)
