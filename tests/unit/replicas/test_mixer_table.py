"""Which code runs a synchroniser's rounds: DESIGN.md's table, and subclasses that have their own `mix`."""

import re
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.analysis.simulate import settings_of
from pipeline.errors import UserError
from pipeline.replicas.background_mixer import BackgroundMixer
from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.mixer_table import mixer_for
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.int8 import Int8
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.sync.model_averaging.adpsgd import AdPsgd, MatchedAdPsgd
from pipeline.sync.model_averaging.fragments import FragmentSchedule
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.model_averaging.streaming_diloco import StreamingDiLoCo
from pipeline.sync.plugin import complete_plugin
from pipeline.sync.registry import CORE
from pipeline.train.choices.overlap import predicted_rounds
from tests.conftest import ROOT
from tests.fuzz.run import CheckedRun
from tests.fuzz.spec import CheckedJob


def documented_rows() -> list[list[str]]:
    """Return the options, the timing and the code of each row of DESIGN.md's table."""
    section = (ROOT / "DESIGN.md").read_text().partition("### Which code runs\n")[2].partition("\n#")[0]
    return [re.split(r" *\| *", line)[1:4] for line in section.splitlines() if line.startswith("| `--")]


def test_the_design_names_the_code_that_runs_each_core_synchroniser() -> None:
    names = set()
    for options, timing, code in documented_rows():
        settings, _ = predicted_rounds(settings_of("train_resnet.py", options.strip("`").split()))
        sync = make_synchroniser(settings)
        names.add(settings.synchroniser)
        assert timing == sync.timing, options
        if "parameters" in sync.acts_on:
            assert code.startswith(f"`{mixer_for(sync, updates_separately=True).__name__}`"), options
        else:
            assert code.startswith("`SynchroniserReducer`" if settings.elastic else "`GradientReducer`"), options
    assert names >= set(CORE)


def test_a_subclass_that_keeps_the_mean_and_repeats_its_promise_is_averaged_in_parts() -> None:
    class Renamed(PartialReduce):
        mix_is_mean = True

    assert mixer_for(Renamed(timing="background"), updates_separately=True) is BackgroundMixer


@pytest.mark.parametrize(
    ("base", "arguments"),
    [
        (PartialReduce, {}),
        (PartialReduce, {"timing": "background"}),
        (PartialReduce, {"timing": "alongside"}),
        (MatchedAdPsgd, {}),
        (AdPsgd, {}),
        (LocalSgd, {"plan": LocalSteps(local_steps=2)}),
    ],
)
@pytest.mark.parametrize("promises", [False, True])
def test_the_weights_get_what_the_mix_of_a_subclass_returns(base, arguments, promises, monkeypatch) -> None:
    """Each `mix` adds 1000 to all weights, so the replicas end with their own steps and 1000 for every call."""
    calls = []

    class Shifting(base):
        borrows_weights = mix_is_mean = promises

        def mix(self, x: Tensor, step: int, *more: Any, **rest: Any) -> Any:
            mean = yield from super().mix(x, step, *more, **rest)
            calls.append(step)
            return mean + 1000

    before_final_average = []
    average = ElasticReplicas._average

    def record(replicas: ElasticReplicas, local: list[Tensor]) -> Any:
        before_final_average.append(local[0].clone())
        return average(replicas, local)

    monkeypatch.setattr(ElasticReplicas, "_average", record)
    if base is AdPsgd:  # under a codec, the built-in one is replaced by `RoundedAdPsgd`
        monkeypatch.setattr(CheckedJob, "rounding", lambda job, weights: WeightRounding("bf16", [slice(0, weights)]))
    run = CheckedRun(CheckedJob(sync=lambda: Shifting(**arguments), stages=1, epochs=1)).run()
    trained = sum(worker.numbers.initial + worker.numbers.moved for worker in run.workers.values())
    assert calls
    torch.testing.assert_close(sum(before_final_average), trained + 1000 * len(calls))


def test_a_subclass_of_streaming_diloco_is_refused_only_if_it_has_a_mix_to_lose() -> None:
    class Mixing(StreamingDiLoCo):
        def mix(self, x: Tensor, *more: Any, **rest: Any) -> Any:
            return super().mix(x, *more, **rest)

    arguments = (FragmentSchedule(local_steps=4, fragments=2, overlap=1), DiLoCo(), Int8())
    complete_plugin(StreamingDiLoCo(*arguments), name="mine")
    with pytest.raises(UserError, match=r"`mix` would never run; choose from .*'alongside'"):
        complete_plugin(Mixing(*arguments), name="mine")
