"""Per-parameter compression, from single vectors to whole jobs."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import settings as budget
from hypothesis import strategies as st
from torch import Size, Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import Fenced, GroupBroken, UserError
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.p2p.packing import pack, unpack
from pipeline.replicas.synchroniser_reducer import SynchroniserReducer
from pipeline.settings import Settings
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.protocols import NoMixer
from pipeline.stage.stage import Stage, StageOptions
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import CommGenerator, Exchange, Locate, Payload, ReplicaContext
from pipeline.sync.compression import make_compressor
from pipeline.sync.compression.per_parameter import PerParameterCodec
from pipeline.sync.compression.protocol import Compressor
from pipeline.sync.compression.registry import COMPRESSORS
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.gradient.ef_sgd import ERROR, EfSgd
from pipeline.sync.protocol import Part, begin_anew
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.faulty_jobs import check_state_transfers, tiny_job
from tests.integration.test_elastic import summary
from tests.integration.test_jobs import heturun
from tests.unit.replicas.test_mixer import Room, comm_context
from tests.unit.train.test_stateful import stage_of

pytestmark = pytest.mark.forkable


def named(name: str) -> Compressor:
    return make_compressor(name, Settings())


NAMES = (*COMPRESSORS, "top-k:0.3")
BIASED = tuple(name for name in NAMES if named(name).biased)


def vector(size: int, *seed: int) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(draw(*seed)))


def vector_like(shape: Size, *seed: int) -> Tensor:
    return vector(shape.numel(), *seed).view(shape)


def round_trip(compressor: Compressor, x: Tensor) -> tuple[Payload, Tensor]:
    payload, _ = compressor.encode(x, compressor.init(x))
    return payload, compressor.decode(payload, x)


def nbytes(payload: Payload) -> int:
    return sum(tensor.nbytes for tensor in payload)


# encoding and decoding


def test_round_trip_gives_known_values() -> None:
    x = torch.tensor([3.0, -1.0, 0.0, -4.0, 2.0, 0.0, 1.0, 1.0, 6.0])
    expected = {
        "none": x.tolist(),
        "bf16": x.tolist(),
        "sign": [2.0, -2.0, 2.0, -2.0, 2.0, 2.0, 2.0, 2.0, 2.0],
        "top-k:0.2": [0.0, 0.0, 0.0, -4.0, 0.0, 0.0, 0.0, 0.0, 6.0],
    }
    assert {name: round_trip(named(name), x)[1].tolist() for name in expected} == expected


@pytest.mark.parametrize("name", [name for name in BIASED if name != "qsgd-biased"])  # contractive only on average
@given(size=st.integers(0, 300), seed=st.integers(0, 99))
@budget(deadline=None, max_examples=30)
def test_biased_compressors_are_contractive(name: str, size: int, seed: int) -> None:
    """|C(x) - x|^2 <= |x|^2; otherwise the error-feedback residual would grow without bound."""
    x = vector(size, seed)
    before = x.clone()
    result = round_trip(named(name), x)[1]
    assert torch.equal(x, before) and result.shape == x.shape and result.dtype == x.dtype
    assert float((result - x).square().sum()) <= float(x.square().sum()) * (1 + 1e-5)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("name", NAMES)
def test_receiver_and_sender_decode_the_same_bits(name: str, dtype: torch.dtype) -> None:
    parts = (
        Part("a", Size((5, 7)), 0),
        Part("none", Size((0,)), 48),
        Part("b", Size(()), 48),
        Part("c", Size((9,)), 64),
    )
    x = torch.zeros(80, dtype=dtype)
    for part in parts:
        x[part.start : part.start + part.shape.numel()] = vector(part.shape.numel(), part.start).to(dtype)
    sender = PerParameterCodec(named(name), x, parts)
    receiver = PerParameterCodec(named(name), torch.zeros_like(x), parts)
    payload = sender.encode(x)
    wire = torch.frombuffer(bytearray(b"".join(bytes(piece) for piece in pack(payload))), dtype=torch.uint8)
    assert torch.equal(receiver.decode(unpack(wire), x), sender.decode(payload, x))
    assert not sender.decode(payload, x)[35:48].any(), "between parameters is nothing"


def test_each_parameter_has_its_own_scale_in_one_packed_payload() -> None:
    parts = tuple(Part(str(i), Size((8,)), 16 * i) for i in range(100))
    x = torch.cat([torch.full((16,), float(i)) for i in range(100)])
    coder = PerParameterCodec(named("sign"), x, parts)
    payload = coder.encode(x)
    assert len(payload) == 2 and nbytes(payload) == 100 * (1 + 4)
    assert coder.decode(payload, x)[::16].tolist() == list(range(100))


def test_non_finite_gradient_is_reported_by_parameter_name() -> None:
    parts = (Part("conv.weight", Size((2, 2)), 0), Part("conv.bias", Size((2,)), 4))
    coder = PerParameterCodec(named("sign"), torch.zeros(6), parts)
    for bad in float("nan"), float("inf"):
        with pytest.raises(UserError, match=r"^1 of 2 elements of conv.bias's gradient are not finite"):
            coder.encode(torch.tensor([1.0, 1.0, 1.0, 1.0, 1.0, bad]))
    assert coder.encode(torch.full((6,), 3e38)), "large numbers are finite, whatever their sum"


# lookup by name


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (
            {"compressor": "sign"},
            "--compressor sign is not supported with all-reduce, which accepts bf16 or int8; use one of these",
        ),
        (
            {"sync": "preduce", "compressor": "sign"},
            "--compressor sign is not supported with --sync preduce, which accepts bf16 or",
        ),
        ({"sync": "ef_sgd", "compressor": "sing"}, "--compressor sing: choose from none, .*; did you mean sign?"),
        ({"sync": "ef_sgd", "compressor": "sign:3"}, "--compressor sign:3: sign takes no parameter; use sign"),
        ({"sync": "ef_sgd", "compressor": "top-k:x"}, "--compressor top-k:x: 'x' is not a number; use a number, as in"),
        ({"sync": "ef_sgd", "compressor": "top-k:"}, "--compressor top-k:: '' is not a number; use a number, as in"),
        ({"sync": "ef_sgd", "compressor": "top-k:2"}, "--compressor top-k:2: expected the fraction to send, above 0"),
        ({"sync": "ef_sgd", "compressor": "top-k:nan"}, "--compressor top-k:nan: expected the fraction to send"),
    ],
)
def test_invalid_compressor_option_raises_user_error(options: dict[str, str], words: str) -> None:
    with pytest.raises(UserError, match=f"^{words.replace('?', '[?]')}"):
        make_synchroniser(Settings(**options))  # type: ignore[arg-type]


def test_custom_compressor_is_loaded_from_a_file_and_validated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(
        "from pipeline.sync.compression.cast import BFloat16 as Mine\ndef nothing(): return {}\n"
    )
    assert round_trip(named("mine.py:Mine"), torch.ones(4))[0][0].dtype == torch.bfloat16
    assert Settings(sync="ef_sgd", compressor="mine.py:Mine").compressor == "mine.py:Mine"
    with pytest.raises(UserError, match=r"^--compressor mine.py:nothing returns \{\}, which has no `encode` method"):
        named("mine.py:nothing")


# reducing a stage's gradients


def channels_last() -> Stage:
    """Build ResNet-20 with channels-last kernels, which are not contiguous in memory."""
    sgd = make_optimizer("sgd", learning_rate=0.1)
    options = StageOptions(channels_last=True)
    model = make_model("resnet20", num_classes=5)
    return make_stage(model, (len(model.blocks),), 0, sgd, seed=0, criterion=None, options=options)


@pytest.mark.parametrize("make", [stage_of, channels_last])
def test_reduced_gradients_have_the_layout_of_the_weights(make: Callable[[], Stage]) -> None:
    """Gradients must have the padding and strides of their weights.

    The synchroniser finds gradients at the parameters' offsets. Fused optimisers ignore strides, so a gradient with
    another layout would silently update the wrong elements.
    """
    stage = make()
    vector = StageVector(stage)
    seen = []

    class Doubled(AllReduce):
        def combine(self, gradient: Tensor, step: int, group: Group | None) -> CommGenerator[Tensor]:
            seen.append(gradient)
            return gradient * 2
            yield

    own = {slot.name: vector_like(slot.shape, i) for i, slot in enumerate(stage.weights.slots)}
    stage.weights.gradients[:] = [None, *list(own.values())[1:]]
    SynchroniserReducer(stage.weights, vector, Doubled(), comm_context(Room(1), 0), NoMixer()).finish()
    first, *others = stage.weights.gradients
    assert first is not None and not first.any()
    for (name, given_), result in zip(list(own.items())[1:], others, strict=True):
        assert result is not None and torch.equal(result, given_ * 2)
        assert result.stride() == stage.weights.value(name).stride()
        assert torch.equal(vector.parameters(seen[0])[name], given_)


@pytest.mark.parametrize("error", [GroupBroken(1), Fenced("silent")])
def test_reducer_falls_back_to_local_counts_and_gradients_when_the_group_fails(error: Exception) -> None:
    """The step must finish, because the other stages of the pipeline wait for this one."""
    stage = stage_of()
    counts = (torch.tensor(3.0), torch.tensor(5.0))
    own = [vector_like(slot.shape, i) for i, slot in enumerate(stage.weights.slots)]
    stage.weights.gradients[:] = own
    reducer = SynchroniserReducer(
        stage.weights, StageVector(stage), AllReduce(), comm_context(Room(2), 0, error), NoMixer()
    )
    assert reducer.share(counts) == counts
    reducer.finish()
    assert all(map(torch.equal, stage.weights.gradients, own))  # type: ignore[arg-type]


def test_begin_anew_keeps_the_residual_and_sets_the_parameter_layout() -> None:
    stage = stage_of()
    sync = EfSgd(named("sign"))
    vector = StageVector(stage)
    sync.load_state({ERROR: vector.read()})
    begin_anew(sync, vector.flat_weights(), vector.parts, ReplicaContext(0, 0, (0, 1)))
    assert torch.equal(sync.state()[ERROR], vector.read())
    generator = sync.combine(vector.read(), 1, Group(0, (0, 1)))
    assert isinstance(next(generator), Locate)
    request = generator.send(ReplicaContext(0, 0, (0, 1)))
    assert isinstance(request, Exchange)
    assert request.payloads[1][1].numel() == len(stage.weights.slots), "a scale for each"


# jobs


@pytest.mark.integration
@thorough
@pytest.mark.forkable
def test_job_survives_a_killed_and_restarted_pipeline(tmp_path: Path) -> None:
    with tiny_job(tmp_path, stages=2, pipelines=2, restarts=1, epoch_s=10.0, sync="ef_sgd") as job:
        job.wait_for_updates(5, within_s=120)
        killed = job.kill(1, stage=1)
        job.wait_for("joined", 2, pipeline=1, after=killed, within_s=120)
        job.wait_for_updates(5, after=killed, within_s=120)
        assert job.finish(within_s=120) == 0, job.text()
        check_state_transfers(job)


@thorough
@pytest.mark.integration
def test_job_keeps_replicas_equal_sends_fewer_bytes_and_resumes(tmp_path: Path) -> None:
    options: dict[str, Any] = {"task": {"train_size": 160}, "batch_size": 4, "sync": "ef_sgd", "consensus_every": 1}
    options |= {"launcher": "threads", "pipeline": "dp", "microbatches": None}
    kept = {"compressor": "sign", "checkpoint": str(tmp_path / "kept")}
    heturun(tmp_path / "whole", "local_1x2", compressor="none", epochs=1, **options)
    heturun(tmp_path / "small", "local_1x2", epochs=1, **kept, **options)
    output = heturun(tmp_path / "resumed", "local_1x2", epochs=2, resume="", **kept, **options)
    (resumed,) = (line for line in output.splitlines() if ", with weights" in line)
    assert resumed.endswith("the synchroniser's error_memory"), "all is taken"
    mixing = {name: summary(tmp_path / name)["ranks"][0]["mixing"] for name in ("whole", "small", "resumed")}
    assert [each["groups_of_2"] for each in mixing.values()] == [20, 20, 20]
    assert mixing["small"]["mixed_bytes"] < mixing["whole"]["mixed_bytes"] / 4
    for name in mixing:
        events = [json.loads(line) for line in (tmp_path / name / "metrics.jsonl").read_text().splitlines()]
        assert {event["distance"] for event in events if event["event"] == "consensus"} == {0.0}
