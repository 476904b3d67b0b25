"""`--activation-compression`: what arrives, and training against plain loops that round at the boundaries."""

import json
import math
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

import heturun
from pipeline.cluster.world import World
from pipeline.models.criterion import BertPretraining
from pipeline.models.replay.criterion import WeightedMean
from pipeline.stage.blocks import StageOptions
from pipeline.sync.compression.activations import ActivationCodec
from pipeline.train.plan import Task
from pipeline.train.startup import compressed
from pipeline.transport.device_wait import DEFAULT_WAITER
from pipeline.transport.local import local_transports
from pipeline.zoo import make_model
from pipeline.zoo.mlp import mlp
from tests.helpers.model_families import FAMILIES
from tests.helpers.pipeline_harness import Job, Unsplit, assert_equal, classification_batch, run_threads
from tests.helpers.scripts.tiny_task import Masked, Points, losses, run_here, tiny_settings
from tests.helpers.threaded_jobs import train_in_threads

CPU = torch.device("cpu")
WIDE = mlp(inputs=12, width=128, depth=4, num_classes=5, activation="tanh")
BOTH = pytest.mark.parametrize("compression", ["bf16", "int8"])


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def ends_of(compression, hosts, model=WIDE, stages_per_worker=1):
    """Return one transport per letter of `hosts`."""
    ends = local_transports(len(hosts), stages_per_worker=stages_per_worker, timeout_s=30)
    return [
        compressed(
            end, compression, model, device=CPU, waiter=DEFAULT_WAITER,
            peers={worker for worker, other in enumerate(hosts) if other != host},
        )
        for end, host in zip(ends, hosts, strict=True)
    ]  # fmt: skip


def carried(compression, tensors, channel="A"):
    """Return what arrives, and the bytes sent."""
    here, there = ends_of(compression, "ab")
    here.send(1, channel, 0, tensors)
    return there.recv(0, channel, 0), here.bytes_sent


def assert_identical(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0, equal_nan=True)


def int8_step(x):
    """Return each value's quantisation step: 1/127 of the largest magnitude among its 256."""
    return (
        torch.cat([part.abs().max().expand(len(part)) for part in x.float().flatten().split(256)]).view(x.shape) / 127
    )


# --- messages


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
@pytest.mark.parametrize(("channel", "steps"), [("A", 0.5), ("G", 1.0)])
def test_int8_sends_a_byte_per_value_and_errs_by_at_most_its_step(dtype, channel, steps):
    x = (noise(7, 9, 101) * torch.logspace(-2, 2, 7)[:, None, None]).to(dtype)
    (y,), sent = carried("int8", (x,), channel)
    assert y.dtype == dtype and x.numel() < sent < 1.02 * x.numel()
    allowed = 1.001 * steps * int8_step(x) + torch.finfo(dtype).eps * x.abs().float()
    assert ((y.float() - x.float()).abs() <= allowed).all()


def test_bf16_is_torchs_cast_and_leaves_16_bit_tensors_alone():
    x = noise(64, 100)
    half = noise(64, 100, seed=1).half()
    arrived, sent = carried("bf16", (x, half))
    assert_identical(arrived, (x.bfloat16().float(), half))
    assert sent == 2 * (x.numel() + half.numel())


def test_int8_gradients_are_unbiased_where_rounding_to_nearest_loses_them():
    x = torch.full((400, 256), 0.001)
    x[:, 0] = 0.9
    assert not carried("int8", (x,), "A")[0][0][:, 1:].any()
    (first,), (again,), (other,) = (carried("int8", (each,), "G")[0] for each in (x, x, x * 1.01))
    assert float(first[:, 1:].mean()) == pytest.approx(0.001, rel=0.03)
    assert torch.equal(first, again) and not torch.equal(first > 0, other > 0)


def with_value(value, dtype=torch.float32):
    x = noise(50, 100).to(dtype)
    x[3, 40:] = value
    return x


@BOTH
@pytest.mark.parametrize("channel", "AG")
def test_masks_overflows_and_other_dtypes_arrive_exactly_beside_a_compressed_tensor(compression, channel):
    keep = noise(50, 100) > 0
    exact = (
        keep, keep.float(), torch.where(keep, 0.0, -10_000.0), torch.arange(5001), torch.arange(5001.0),
        keep.to(torch.uint8)[:, 3], with_value(-math.inf), with_value(math.nan), with_value(math.inf, torch.float16),
        with_value(torch.finfo(torch.float32).min), with_value(1e300, torch.float64), noise(63, 65), noise(),
        torch.empty(0), torch.empty(3, 0, dtype=torch.int64), noise(1, 1).expand(4, 5), noise(9, 9)[::3, :1],
    )  # fmt: skip
    x = noise(64, 64)
    (*arrived, y), _ = carried(compression, (*exact, x), channel)
    assert_identical(tuple(arrived), exact)
    assert 0 < (y - x).abs().max() < 0.05
    assert len({each.untyped_storage().data_ptr() for each in (*arrived, y) if each.numel()}) == len(exact) - 1


@pytest.mark.parametrize("masked", [-1e4, -1e9, torch.finfo(torch.float16).min])
def test_int8_keeps_a_bias_that_has_a_mask_added(masked):
    assert_identical(carried("int8", (with_value(masked),))[0], (with_value(masked),))


@BOTH
def test_memory_formats_are_kept_and_other_views_are_made_dense(compression):
    images = noise(4, 8, 16, 16).to(memory_format=torch.channels_last)
    sent = (images, images > 0, noise(70, 90).t(), noise(5000, 2)[:, 0])
    arrived, _ = carried(compression, sent)
    assert arrived[0].stride() == arrived[1].stride() == images.stride()
    torch.testing.assert_close(arrived, sent, rtol=0, atol=0.02)


@BOTH
def test_only_training_messages_between_neighbours_on_two_hosts_are_compressed(compression):
    ends = ends_of(compression, "aab", stages_per_worker=2)
    x = (noise(64, 64),)

    def is_exact(source, to, channel):
        ends[source].send(to, channel, 0, x)
        return torch.equal(ends[to].recv(source, channel, 0)[0], x[0])

    assert all(is_exact(0, 2, channel) for channel in "TWNC") and is_exact(0, 1, "A")
    with ends[1].unlimited():
        assert is_exact(1, 2, "A")
        ends[1].send(2, "G", 0, ())
    assert ends[2].recv(1, "G", 0) == ()
    assert not any(is_exact(*edge) for edge in [(1, 2, "A"), (2, 1, "G"), (2, 0, "A1"), (0, 2, "G1")])


# --- training


class RoundedBothWays(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.bfloat16().float()

    @staticmethod
    def backward(ctx, gradient):
        return gradient.bfloat16().float()


def changing_batch(microbatch):
    return classification_batch(microbatch, size=32 + microbatch % 3)


@pytest.mark.parametrize(
    ("schedule", "hosts", "rounded", "options"),
    [
        ("1f1b", "aabc", (1, 2), {}),
        ("gpipe", "abbb", (0,), {"recompute": True}),
        ("interleaved", "ab", (0, 1, 2), {}),
    ],
)
def test_bf16_equals_a_plain_loop_that_rounds_at_the_boundaries_between_hosts(schedule, hosts, rounded, options):
    chunks = 4 // len(hosts)
    job = Job(
        model=WIDE, counts=(1,) * 4, schedule=schedule, microbatches=4, stages_per_worker=chunks, batch=changing_batch,
        options=StageOptions(**options),
    )  # fmt: skip
    _, state = run_threads(job, ends_of("bf16", hosts, stages_per_worker=chunks))
    reference = Unsplit(job)
    for block in rounded:
        reference.modules[block].register_forward_hook(lambda module, inputs, output: RoundedBothWays.apply(output))
    assert_equal(state, reference.train(), tolerance=0)
    assert not torch.equal(state["model.head.linear.weight"], Unsplit(job).train()["model.head.linear.weight"])


def with_rounded_output(build):
    module = build()
    module.register_forward_hook(lambda module, inputs, output: RoundedBothWays.apply(output))
    return module


@pytest.mark.parametrize(("schedule", "microbatches"), [("pipedream", 1), ("2bw", 2), ("zb-h1", 2)])
def test_bf16_equals_rounding_inside_the_model_under_the_other_schedules(schedule, microbatches):
    first, second, *rest = WIDE.blocks
    rounding = replace(WIDE, blocks=(first, replace(second, build=partial(with_rounded_output, second.build)), *rest))
    job = Job(model=WIDE, counts=(2, 2), schedule=schedule, microbatches=microbatches, batch=changing_batch)
    expected = run_threads(replace(job, model=rounding), local_transports(2))[1]
    assert_equal(run_threads(job, ends_of("bf16", "ab"))[1], expected, tolerance=0)


def relative_error(job, state, exact):
    """Return the distance between two runs' weights, relative to the distance that the exact run has moved."""
    start = Unsplit(job).state()
    names = [name for name in start if name in exact and start[name].is_floating_point()]
    error, moved = (
        torch.cat([(each[name] - exact[name]).flatten() for name in names]).norm() for each in (state, start)
    )
    return float(error / moved)


def test_int8_trains_bert_with_its_mask_and_an_exact_tied_embedding():
    config = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    model = make_model("bert", config=json.dumps(config | {"vocab_size": 100}), seq_length=16)

    def batch(microbatch):
        ids = torch.randint(100, (6, 16), generator=torch.Generator().manual_seed(microbatch))
        return (ids, ids % 2, (ids < 90).long()), (ids, ids[:, 0] % 2)

    job = Job(model=model, counts=(2, 2), schedule="1f1b", microbatches=2, criterion=BertPretraining(), batch=batch)
    (_, last), state = run_threads(job, ends_of("int8", "ab", model))
    assert 0 < relative_error(job, state, run_threads(job, local_transports(2))[1]) < 0.02
    (loan,) = last.stage.tied.borrowed
    assert torch.equal(loan.leaf, state[f"model.{loan.owner_name}"])


@pytest.mark.parametrize("name", ["t5", "unet"])
def test_int8_trains_cut_models_on_changing_shapes(name):
    family = FAMILIES[name]
    torch.manual_seed(0)
    batches = [family.batch(20 + index % 2, index % 3 == 1) for index in range(4)]
    model = heturun.cut(family.model(), family.batch(2, False), loss=family.loss)
    blocks = len(model.blocks)
    job = Job(
        model=model, counts=(2, blocks - 3, 1), schedule="1f1b", microbatches=4, batches=1, criterion=WeightedMean(),
        batch=lambda index: (model.recipe.batches.flatten(batches[index]), (torch.ones(20),)),
    )  # fmt: skip
    ends = ends_of("int8", "abc", model)
    plain = local_transports(3)
    state = run_threads(job, ends)[1]
    exact = run_threads(job, plain)[1]
    assert 0 < relative_error(job, state, exact) < 0.1
    assert ends[1].bytes_sent < 0.8 * plain[1].bytes_sent


def test_a_cut_models_floating_point_labels_reach_the_loss_exactly():
    torch.manual_seed(0)
    seen = []
    batch = (noise(64, 64), noise(64, 64, seed=1))

    def loss(model, batch):
        error = nn.functional.mse_loss(model(batch[0]), batch[1])
        seen.append(batch[1])
        return error

    model = heturun.cut(nn.Sequential(*(nn.Linear(64, 64) for _ in range(3))), batch, loss=loss)
    job = Job(
        model=model, counts=(1, 1, 1), schedule="gpipe", batches=1, criterion=WeightedMean(),
        batch=lambda index: (batch, (torch.ones(64),)),
    )  # fmt: skip
    seen.clear()
    ends = ends_of("int8", "abc", model)
    run_threads(job, ends)
    assert_identical(seen, [batch[1]])
    assert ends[0].bytes_sent < 1.4 * batch[1].nbytes  # the labels, and a quarter for the activations


def test_an_fp16_overflow_in_the_last_stage_reaches_the_first():
    options = StageOptions(amp=torch.float16, loss_scale=2.0**40)
    job = Job(model=WIDE, counts=(2, 2), schedule="1f1b", batches=1, batch=changing_batch, options=options)
    ends = ends_of("int8", "ab")
    arrived = []
    recv = ends[0].recv
    ends[0].recv = lambda *message: arrived.append(recv(*message)) or arrived[-1]
    executors, _ = run_threads(job, ends)
    assert arrived[0][0].shape == (32, 128) and not arrived[0][0].isfinite().all()
    assert [each.stage.updater.skipped_updates for each in executors] == [1, 1]


@pytest.mark.parametrize("pipelines", [1, 2])
def test_a_run_compresses_its_training_and_not_its_validation(tmp_path, monkeypatch, pipelines):
    monkeypatch.setattr(World, "remote_stages", property(lambda world: frozenset({1 - world.stage})))
    task = Task(model=WIDE, criterion=Masked(), train=Points.make(128, 1), val=Points.make(64, 2))
    found = {}
    for compression in (None, "int8"):
        folder = tmp_path / str(compression)
        folder.mkdir()
        options = {"batch_size": 64, "epochs": 1, "learning_rate": 0.0, "partition": "2,2"}
        settings = tiny_settings(folder, activation_compression=compression, **options)
        train_in_threads(settings, task, pipelines=pipelines, stages=2)
        found[compression] = losses(folder), json.loads((folder / "out" / "summary.json").read_text())["validations"]
    assert found["int8"][0] != found[None][0] and found["int8"][0] == pytest.approx(found[None][0], rel=1e-3)
    assert found["int8"][1] == found[None][1] != []


def test_an_evaluation_says_that_it_compresses_nothing(tmp_path, capsys):
    run_here(tmp_path, evaluate=True, activation_compression="int8")
    assert "--activation-compression int8 applies only to training" in "".join(capsys.readouterr())


def test_the_codec_takes_tensors_of_a_graph():
    x = noise(64, 64).requires_grad_()
    codec = ActivationCodec("int8", device=CPU)
    (y,) = codec.decode(codec.encode((x * 2,), gradients=False))
    assert not y.requires_grad and (y - 2 * x).abs().max() < 0.05
