"""Extra state, and buffers that a forward replaces or resizes, in results, checkpoints, exports and `init=`."""

from collections import OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.ao import quantization

import heturun
from pipeline.errors import UserError
from pipeline.stage.state_dict import PACKED, averaged_homes, packed, unpacked
from pipeline.train.saving.stateful import States, WeightsState
from tests.helpers.scripts.stateful_script import (
    BATCH,
    RATE,
    Memory,
    Stream,
    X,
    assert_same_state,
    batch_of,
    build,
    main,
    plain_training,
)
from tests.unit.stage.test_copy_state import stage_of

SGD = {"optimizer": "sgd", "momentum": 0, "lr_schedule": "constant", "batch_size": BATCH, "microbatches": 1}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Root(Memory):
    def __init__(self):
        super().__init__()
        self.layers = build()
        self.bare = Memory()
        self.bare.linear = nn.Identity()

    def forward(self, x):
        return self.layers(self.bare(super().forward(x)))


def fit(model, **options):
    return heturun.fit(model, Stream(), learning_rate=RATE, **SGD, **options)


def exported(path="export"):
    return {name: unpacked(each) for name, each in load_file(path).items()}


def test_a_run_that_resumes_from_a_background_checkpoint_ends_as_a_plain_loop():
    fit(build(), max_steps=3, checkpoint="saved", checkpoint_every=2)
    model = build()
    result = fit(model, max_steps=5, resume="saved/step-00000002")
    for state in (model.state_dict(), result.weights, exported(result.export("export"))):
        assert_same_state(state, plain_training(5))


def test_the_root_and_modules_without_parameters_keep_their_state_too():
    def nested():
        torch.manual_seed(0)
        return Root()

    fit(nested(), max_steps=2, checkpoint="saved")
    model = nested()
    result = fit(model, max_steps=4, resume="saved")
    for state in (model.state_dict(), result.weights, exported(result.export("export"))):
        assert_same_state(state, plain_training(4, build=nested))


def test_an_own_loop_saves_and_loads_the_state():
    main("loop", "--max-steps", "2")
    main("loop", "--max-steps", "4")
    assert_same_state(exported(), plain_training(4))
    assert_same_state(torch.load("model-0.pt"), plain_training(4))


def test_loading_an_earlier_checkpoint_empties_a_buffer_again():
    model = build()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), RATE), microbatches=1) as pipe:
        pipe.evaluate(batch_of(0))
        pipe.save("saved")
        pipe.step(batch_of(5))
        pipe.load("saved")
        pipe.step(batch_of(0))
        pipe.export("export")
    assert_same_state(exported(), plain_training(1))


@pytest.mark.parametrize(("source", "device"), [("export", "cpu"), ("export", "meta"), ("state.pt", "cpu")])
def test_init_restores_the_state(source, device):
    def trained():
        model = build()
        for step in range(2):
            model(batch_of(step)[0])
        return model

    def fresh():
        model = build()
        model[0].waiting = model[2].waiting = None  # as in the file
        return model

    torch.save(trained().state_dict(), "state.pt")
    heturun.fit(fresh(), Stream(), learning_rate=0, max_steps=2, **SGD).export("export")
    result = fit(fresh().to(device), max_steps=1, init=source)
    assert_same_state(result.weights, plain_training(1, build=trained))


@pytest.mark.filterwarnings("ignore")
def test_quantisation_aware_training_resumes():
    def quantised():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
        model.qconfig = quantization.get_default_qat_qconfig("x86", version=0)
        return quantization.prepare_qat(model)

    fit(quantised(), max_steps=2, checkpoint="saved")
    result = fit(quantised(), max_steps=4, resume="saved")
    assert result.weights["0.weight_fake_quant.scale"].shape == (8,)
    assert_same_state(result.weights, plain_training(4, build=quantised))


def test_save_pretrained_takes_extra_state_that_is_no_tensor():
    class Counting(transformers.GPT2LMHeadModel):
        def __init__(self, config):
            super().__init__(config)
            self.transformer.ln_f = nn.Sequential(nn.Flatten(0, 1), Memory(), nn.Unflatten(0, (-1, 3)))

    model = Counting(transformers.GPT2Config(vocab_size=8, n_positions=3, n_embd=4, n_layer=1, n_head=1))
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(8, (8, 3))]
    heturun.fit(model, rows, **SGD).export("tuned")
    assert Path("tuned/config.json").is_file()
    assert exported("tuned/model.safetensors")["transformer.ln_f.1._extra_state"]["steps"] == 2


def test_a_joining_replica_takes_the_state_whatever_it_had():
    giver = build()
    taker = build()
    stages = [stage_of(giver), stage_of(taker)]
    stages[0].forward(0, (X[:8],))
    given, taking = (States([WeightsState(each)]) for each in stages)
    taking.copy_from(stages[0].state.copy_state(given.tensors()), {})
    assert_same_state(taker.state_dict(), giver.state_dict())
    assert taker[0].waiting is None and taker[0].bank is not None


def test_extra_state_that_cannot_be_stored_is_refused_only_if_the_job_is_to_save_it(capfd):
    class Locked(nn.Linear):
        def get_extra_state(self):
            return {"kind": int}

    for output in ({"checkpoint": "saved"}, {"export": "early.safetensors"}):
        with pytest.raises(UserError, match=r"extra state of 1 cannot be saved or sent \(a type cannot be stored\)"):
            fit(nn.Sequential(nn.Linear(4, 4), Locked(4, 3)), max_steps=1, **output)
    assert not list(Path("saved").glob("step-*"))
    fit(nn.Sequential(nn.Linear(4, 4), Locked(4, 3)), max_steps=1).export("export")
    assert set(exported()) == {"0.weight", "0.bias", "1.weight", "1.bias"}
    assert "1._extra_state is omitted" in "".join(capfd.readouterr())


@dataclass(frozen=True)
class Scale:
    factor: float


Pair = namedtuple("Pair", "low high")


@pytest.mark.parametrize(
    "value",
    [
        None,
        b"\x00\xff",
        {1: {2, 3}, "a": (float("-inf"), [bytearray(b"x")], deque([1], 4)), "b": [torch.bfloat16, torch.Size([2])]},
        OrderedDict(a=Scale(0.5), b=Pair(1, 2), c=defaultdict(list, x=[1])),
    ],
)
def test_a_value_is_unpacked_with_its_types(value):
    assert repr(unpacked(packed(value), like=value)) == repr(value)


def test_arrays_and_large_tensors_are_unpacked_bit_for_bit():
    tensors = [torch.randn(30, 20).bfloat16().T, torch.randn(2, dtype=torch.complex64), torch.zeros(0, 3)]
    array = np.arange(6, dtype=np.uint32).reshape(2, 3).T
    *found, found_array, file = unpacked(packed([*tensors, array, BytesIO(b"ab")]))
    torch.testing.assert_close(found, tensors, atol=0, rtol=0)
    np.testing.assert_array_equal(found_array, array, strict=True)
    assert file.read() == b"ab"


def test_damaged_extra_state_is_refused():
    with pytest.raises(UserError, match="extra state is damaged"):
        unpacked(torch.tensor(list(PACKED + b'["tensor", 3]]'), dtype=torch.uint8))


def test_only_the_statistics_of_norm_layers_are_averaged():
    alike = nn.Module()
    centre = nn.Module()
    for module, name in ((alike, "running_mean"), (alike, "running_var"), (alike, "scale"), (centre, "running_mean")):
        module.register_buffer(name, torch.zeros(2))
    norms = [nn.SyncBatchNorm(2), nn.InstanceNorm1d(2, track_running_stats=True), alike]
    found = averaged_homes([("", nn.Sequential(*norms, centre, alike))])
    assert found == [(norm, name) for norm in norms for name in ("running_mean", "running_var")]
