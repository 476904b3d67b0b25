"""User-written models train to the weights of a plain PyTorch loop, under any partition."""

import runpy
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F

from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.models.min_batch_size import least_samples
from pipeline.models.profiler import block_sizes, guessed_sizes, profile_blocks, tied_size
from pipeline.models.shared import with_all_ties
from pipeline.replicas.flat_params import StageVector
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.validator import validate
from pipeline.stage.build import make_stage, ties_of
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.pipeline_harness import OPTIMIZERS, Job, Unsplit, assert_equal, classification_batch, run_threads
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.helpers.threaded_jobs import train_in_threads

SEED = 7
MODELS = """
import collections, functools, random, numpy, torch
from functools import partial
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from pipeline.models import Block, LayeredModel

def between(*middle):
    return nn.Sequential(nn.Linear(12, 8), *middle, nn.Linear(8, 5))

class Apply(nn.Linear):
    def __init__(self, how):
        super().__init__(8, 8)
        self.how, self.calls = how, 0
    def forward(self, value):
        self.calls += 1
        return self.how(self, value)
    def linear(self, h):
        return F.linear(h, self.weight, self.bias)

# --- tied parameters
def three_users():
    layer = nn.Linear(8, 8)
    return between(layer, nn.Tanh(), layer, nn.Tanh(), layer)

def crossing():
    a, b, c, d = (nn.Linear(8, 8) for _ in range(4))
    c.weight, d.weight, d.bias, b.bias = a.weight, b.weight, c.bias, a.bias
    return between(a, b, nn.Tanh(), c, d)

def frozen():
    model = three_users()
    model[1].requires_grad_(False)
    return model

def unused_tie():
    a, b = Apply(lambda self, h: h), Apply(lambda self, h: h.tanh())
    b.weight = a.weight
    return between(a, nn.Tanh(), nn.Tanh(), nn.Tanh(), b)

def as_list():
    return list(three_users())

def as_functions():
    return [partial(lambda part: part, part) for part in three_users()]

def owned_by_the_last():
    parts = [partial(nn.Linear, 12, 8), *[partial(nn.Linear, 8, 8)] * 3, partial(nn.Linear, 8, 5)]
    blocks = tuple(Block(str(i), f"{i}.", part) for i, part in enumerate(parts))
    ties = {"1.weight": "2.weight", "2.weight": "3.weight"}
    return LayeredModel("last", blocks, 0, 0, lambda batch: (torch.ones(batch, 12),), ties=ties)

# --- what happens in a forward
def in_place():
    def add(self, h):
        h += self.linear(h.clone())
        return h
    return between(Apply(lambda self, h: self.linear(F.relu(h, inplace=True)) + h), Apply(add), nn.ReLU(inplace=True))

Pair = collections.namedtuple("Pair", "left right")
def nests():
    return between(
        Apply(lambda self, h: (self.linear(h), h.mean(1, keepdim=True))),
        Apply(lambda self, pair: (self.linear(pair[0]), (pair[1], None))),
        Apply(lambda self, nest: {"h": self.linear(nest[0]), "more": [nest[1][0], 2], "none": nest[1][1]}),
        Apply(lambda self, d: Pair(d["h"], d["more"][0] * d["more"][1])),
        Apply(lambda self, pair: (self.linear(pair.left + pair.right),)),
        Apply(lambda self, one: one[0].tanh()),
    )

def ignored_output():
    return between(Apply(lambda self, h: (h.tanh(), self.linear(h))), Apply(lambda self, pair: self.linear(pair[0])))

def late():
    return between(Apply(lambda self, h: h + self.linear(h) if self.calls > 2 else h))

class Thawing(nn.Linear):
    calls = 0
    def forward(self, h):
        self.calls += 1
        if self.calls == 3:
            self.requires_grad_(True)
        return super().forward(h)

def unfreezing():
    return between(Thawing(8, 8).requires_grad_(False))

def sparse():
    class Look(nn.Embedding):
        def forward(self, h):
            return h + super().forward(h.argmax(1)) + F.embedding(h.argmin(1), self.weight, sparse=True)
    return between(Look(8, 8, sparse=True))

def max_norm():
    def constrain(self, h):
        self.weight.data = self.weight.data.renorm(2, 0, 0.3)
        return self.linear(h)
    return between(Apply(constrain))

def recurrent():
    return between(Apply(lambda self, h: h[None]), nn.LSTM(8, 8), Apply(lambda self, out: out[0][0] + out[1][1][0]))

def gradient_hook():
    model = between(nn.Tanh())
    model[0].weight.register_hook(lambda gradient: gradient.triu())
    return model

def in_eval_mode():
    return between(nn.BatchNorm1d(8)).eval()

def keeps_a_norm_frozen():
    class Net(nn.Sequential):
        def train(self, mode=True):
            super().train(mode)
            self[1].eval()
            return self
    return Net(*between(nn.BatchNorm1d(8), nn.BatchNorm1d(8))).eval()

def checkpointed(reentrant):
    def run(self, h):
        inner = lambda x: self.linear(self.linear(x).tanh())
        return inner(h) if reentrant is None else checkpoint(inner, h, use_reentrant=reentrant)
    a, b = Apply(run), Apply(run)
    b.weight = a.weight
    return between(a, b)

class Two(nn.Linear):
    def forward(self, h, other):
        return super().forward(h + other)

def spread():
    return between(Apply(lambda self, h: (h, h.tanh())), Two(8, 8), Apply(lambda self, h: (h,)), nn.Tanh())

# --- how it is built
CALLS = []
def numbers():
    CALLS.append(1)
    slope = torch.rand(3)[1].item() + random.random() + numpy.random.rand()
    layer = nn.Linear(8, 8)
    nn.init.constant_(layer.bias, slope)
    model = between(layer, nn.BatchNorm1d(8), Apply(lambda self, h: self.linear(h) * self.calls))
    model[0].log = CALLS
    return model

def numbers_in_blocks():
    slope = lambda: nn.LeakyReLU(torch.linspace(0, 1, 3)[1].item())
    return [partial(nn.Linear, 12, 8), slope, partial(nn.BatchNorm1d, 8), partial(nn.Linear, 8, 5)]

def cached():
    whole = functools.cache(lambda: between(nn.BatchNorm1d(8)))
    return [lambda i=i: whole()[i] for i in range(3)]

def closure():
    norm = nn.BatchNorm1d(8)
    block = Apply(lambda self, h: norm(h))
    block.norm = norm
    return between(block)

# --- refused
def own_forward():
    class Net(nn.Sequential):
        def forward(self, x):
            return super().forward(x - 1)
    return Net(*between())

def hooked():
    model = between()
    model.register_forward_pre_hook(lambda module, inputs: inputs[0] - 1)
    return model

def same_memory():
    a, b = nn.Linear(8, 8), nn.Linear(8, 8)
    b.weight.data = a.weight.data
    return between(a, b)

def kept_reference():
    block = Apply(lambda self, h: h @ self.kept[0])
    block.kept = [block.weight]
    return between(block)

def shared_norm():
    norm = nn.BatchNorm1d(8)
    return between(norm, norm)

def with_shared_scale(how):
    scale = torch.ones(())
    blocks = [Apply(how), Apply(how)]
    for block in blocks:
        block.register_buffer("scale", scale)
    return between(*blocks)

def shared_counter():
    return with_shared_scale(lambda self, h: self.linear(h) * self.scale.add_(1))

def shared_constant():
    return with_shared_scale(lambda self, h: self.linear(h) * self.scale)

def an_object():
    return between(Apply(lambda self, h: collections.deque([h])), Apply(lambda self, hs: hs.pop()))

def thawed_by_another():
    block = Apply(lambda self, h: self.linear(getattr(self, "requires_" + "grad_")() and h))
    return between(block.requires_grad_(False))
"""


@pytest.fixture(autouse=True)
def mine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MODELS)


def model_of(name, *, width=12, **options):
    return make_model(f"mine.py:{name}", example=(torch.ones(width),), init_seed=SEED, **options)


def plain_loop(name, batches=5):
    """Train the model that the user's function returns with plain PyTorch; return its state dict."""
    torch.manual_seed(SEED)
    net = runpy.run_path("mine.py")[name]().train()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-3)
    for number in range(batches):
        (inputs,), (labels,) = classification_batch(number)
        optimizer.zero_grad()
        F.cross_entropy(net(inputs), labels).backward()
        for parameter in net.parameters():
            if parameter.grad is not None:
                parameter.grad = parameter.grad.to_dense()
        optimizer.step()
    return net.state_dict()


def train(model, counts, schedule="gpipe", **more):
    """Train in a pipeline; return the weights under all their tied names, and the transports."""
    job = Job(model=with_all_ties(model), counts=counts, schedule=schedule, **{"batches": 5, "seed": SEED, **more})
    transports = local_transports(job.workers, stages_per_worker=job.stages_per_worker, timeout_s=20)
    _, state = run_threads(job, transports)
    weights = {name.removeprefix("model."): value for name, value in state.items() if name.startswith("model.")}
    assert not weights.keys() & job.model.ties.keys()
    return weights | {name: weights[owner] for name, owner in job.model.ties.items()}, transports


def one_block_each(model):
    return (1,) * len(model.blocks)


@pytest.mark.parametrize("cut", ["nowhere", "everywhere"])
@pytest.mark.parametrize(
    "name",
    [
        *("three_users", "crossing", "frozen", "unused_tie", "in_place", "nests", "ignored_output", "late"),
        *("unfreezing", "sparse", "gradient_hook", "in_eval_mode", "keeps_a_norm_frozen", "closure"),
        *("max_norm", "recurrent", "kept_reference"),
    ],
)
def test_a_model_trains_as_in_a_plain_loop(name, cut):
    model = model_of(name)
    weights, _ = train(model, (len(model.blocks),) if cut == "nowhere" else one_block_each(model))
    assert_equal(weights, plain_loop(name), tolerance=1e-5)


@pytest.mark.parametrize("name", ["as_list", "as_functions"])
def test_shared_parameters_are_found_in_lists_of_modules_and_factories(name):
    weights, _ = train(model_of(name), (2, 2, 3))
    assert_equal(weights, plain_loop("three_users"), tolerance=1e-5)


@thorough(except_cases=["*-True"])
@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("name", ["three_users", "crossing", "in_place"])
@pytest.mark.parametrize(
    ("schedule", "stages", "each"), [("1f1b", 4, 1), ("interleaved", 4, 2), ("pipedream", 4, 1), ("pipedream", 5, 1)]
)
def test_ties_and_in_place_operations_under_every_schedule(name, schedule, stages, each, recompute):
    model = with_all_ties(model_of(name))
    counts = (len(model.blocks) - stages + 1, *(1,) * (stages - 1))[::-1]
    more = {"microbatches": 1 if schedule == "pipedream" else 4, "stages_per_worker": each, "batches": 6}
    reference = Unsplit(Job(model=model, counts=counts, schedule=schedule, seed=SEED, **more))
    expected = reference.train_with_delays() if schedule == "pipedream" else reference.train()
    weights, _ = train(model, counts, schedule, options=StageOptions(recompute=recompute), **more)
    assert_equal(weights, {name.removeprefix("model."): value for name, value in expected.items()}, tolerance=1e-5)


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "pipedream"])
def test_programs_finish_with_a_link_between_any_two_workers(schedule):
    links = tuple((owner, borrower) for borrower in range(5) for owner in range(borrower))
    shape = PipelineSpec(stages=5, microbatches=1 if schedule == "pipedream" else 3, ties=links, replicas=2, norm=False)
    validate(SCHEDULES[schedule], shape, 60)


def test_declared_tie_owner_may_come_last_and_sets_name_and_initial_value():
    model = model_of("owned_by_the_last")
    whole = build_whole(model, SEED)
    assert whole.links[1].weight is whole.links[2].weight is whole.links[3].weight
    expected = Unsplit(Job(model=model, counts=(5,), schedule="gpipe", batches=5, seed=SEED)).train()
    for counts in ((5,), (2, 1, 2)):
        weights, _ = train(model, counts)
        assert_equal(weights, {name.removeprefix("model."): each for name, each in expected.items()}, tolerance=1e-5)
    assert {(tie.owner, tie.owner_name) for tie in ties_of(model, (2, 1, 2))} == {(0, "3.weight")}
    assert train(model, (2, 1, 2), "pipedream")[0]["1.weight"].isfinite().all()


def test_frozen_tied_weight_is_not_sent_but_is_copied_to_a_joiner():
    _, transports = train(model_of("frozen"), (2, 5))
    assert [each.bytes_sent for each in transports] == [5 * 6 * 8 * 4] * 2  # activations and their gradients alone
    stage = make_stage(model_of("frozen"), (2, 5), 1, make_optimizer("sgd", learning_rate=1), seed=SEED, criterion=None)
    assert sorted(stage.state.frozen_copies()) == ["model.1.bias", "model.1.weight"]


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpoint_inside_a_block_recomputes_with_the_weights_of_its_forward(reentrant):
    expected, _ = train(model_of("checkpointed", reentrant=None), (2, 1, 1), "pipedream")
    weights, _ = train(model_of("checkpointed", reentrant=reentrant), (2, 1, 1), "pipedream")
    assert_equal(weights, expected, tolerance=1e-6)


def test_tuple_is_unpacked_if_the_forward_takes_several_arguments_or_a_tensor():
    model = model_of("spread")
    assert_equal(train(model, one_block_each(model))[0], train(model, (6,))[0], tolerance=1e-6)


@pytest.mark.parametrize("name", ["late", "unfreezing"])
def test_fused_sgd_takes_a_first_gradient_in_a_later_update(name, monkeypatch):
    fused = make_optimizer("sgd", learning_rate=0.1, weight_decay=1e-3)
    monkeypatch.setitem(OPTIMIZERS, "sgd", fused)
    assert_equal(train(model_of(name), (3,))[0], plain_loop(name), tolerance=1e-5)


def test_parameter_rebound_in_a_forward_stays_in_the_flat_vector():
    sgd = make_optimizer("sgd", learning_rate=1)
    stage = make_stage(model_of("max_norm"), (3,), 0, sgd, seed=SEED, criterion=None)
    stage.backward(0, tuple(map(torch.ones_like, stage.forward(0, (torch.ones(2, 12),)))))
    stage.update(0.1)
    vector = StageVector(stage)
    assert torch.equal(vector.parameters(vector.read())["1.weight"], stage.modules[1][1].weight)


def inspect_and_measure(model):
    assert least_samples(model) in (1, 2)
    assert len(guessed_sizes(model, batch=2)) == len(model.blocks)
    tied_size(model)
    block_sizes(model, batch=2)
    costs = profile_blocks(model, batch=2, device="cpu", clock=time.perf_counter, repeats=1, warmup=1)
    assert [cost.name for cost in costs] == [block.name for block in model.blocks]


@pytest.mark.parametrize("name", ["in_place", "nests", "late", "in_eval_mode", "closure", "three_users"])
def test_profiling_does_not_affect_training(name):
    model = model_of(name)
    inspect_and_measure(model)
    assert_equal(train(model, one_block_each(model))[0], plain_loop(name), tolerance=1e-5)


@pytest.mark.parametrize("name", ["numbers", "numbers_in_blocks", "cached"])
def test_models_with_side_effects_at_construction_build_identically_on_all_ranks(name):
    measured = model_of(name)
    inspect_and_measure(measured)
    assert_equal(
        train(measured, (1, len(measured.blocks) - 1))[0],
        train(model_of(name), (len(measured.blocks),))[0],
        tolerance=1e-6,
    )


def test_a_function_that_returns_a_whole_model_is_called_once_per_worker():
    model = model_of("numbers")
    inspect_and_measure(model)
    stage = make_stage(model, (2, 3), 0, make_optimizer("sgd", learning_rate=1), seed=SEED, criterion=None)
    assert stage.modules[0][1].log == [1]


def test_another_seed_gives_other_weights():
    model = model_of("three_users")
    assert not torch.equal(build_whole(model, 1).links[0].weight, build_whole(model, 2).links[0].weight)


def test_replicas_that_are_threads_get_modules_of_their_own(tmp_path):
    task = tiny_task()
    (example,) = task.train.inputs[0]
    kept = {}
    classes = build_whole(task.model, 0)(*task.model.sample(2)).shape[1]
    Path("one.py").write_text(
        f"from torch import nn\nlayer = nn.Linear(4, 4)\n"
        f"MODEL = nn.Sequential(nn.Linear({len(example)}, 4), layer, layer, nn.Linear(4, {classes}))\n"
        "def net(): return MODEL"
    )
    for pipelines in (1, 2):
        model = make_model("one.py:net", example=(example,))

        def keep(epoch, weights, pipelines=pipelines):
            kept.setdefault(pipelines, {}).update({name: value.clone() for name, value in weights.items()})

        settings = tiny_settings(
            tmp_path, pipeline="gpipe", microbatches=1, batch_size=8 // pipelines, partition="2,2", epochs=1
        )
        train_in_threads(settings, replace(task, model=model, on_epoch_end=keep), pipelines=pipelines, stages=2)
    assert len(kept[1]) == 6
    assert_equal(kept[2], kept[1], tolerance=1e-5)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("own_forward", "returns a Net with a custom forward method"),
        ("hooked", "returns a Sequential with forward hooks"),
        ("same_memory", "1.weight and 2.weight are two Parameters that share memory"),
        ("shared_norm", "blocks 1 and 2 share a BatchNorm1d"),
        ("shared_counter", "blocks 1 and 2 share the buffer 2.scale, which the forward pass changes"),
    ],
)
def test_models_that_cannot_be_partitioned_are_rejected(name, expected):
    with pytest.raises(UserError, match=expected):
        ties_of(model := model_of(name), one_block_each(model))


def test_stages_may_share_a_constant_buffer():
    model = model_of("shared_constant")
    assert not ties_of(model, one_block_each(model))


@pytest.mark.parametrize(
    ("name", "counts", "expected"),
    [
        ("thawed_by_another", (3,), "1.weight was frozen when training began"),
    ],
)
def test_untrainable_parameter_use_raises_user_error(name, counts, expected):
    with pytest.raises(UserError, match=expected):
        train(model_of(name), counts)


def test_unsendable_output_at_a_stage_boundary_is_named():
    stage = make_stage(model_of("an_object"), (2, 2), 0, make_optimizer("sgd", learning_rate=1), seed=0, criterion=None)
    with pytest.raises(UserError, match="block 1 returns a deque"):
        stage.forward(0, (torch.ones(2, 12),))
