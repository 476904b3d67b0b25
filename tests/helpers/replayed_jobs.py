"""Train a small model in a scenario, and replay its recorded batches and averages with `examples/algorithms.py`."""

import json
import os
import time
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from unittest import mock

import torch

import heturun
from examples import algorithms
from pipeline.selfcheck.replay import History
from tests.helpers.scripts.algorithms_script import BATCH_SIZE, WIDTH, Deep, in_stages

RANKS = 4
PAUSES = "random:probability=1,seconds=0.005"  # so that a run outlasts several rounds in the background


class Overflowing(Deep):
    """A sample's `spike` overflows in the backward pass. All else is float64, which autocast leaves exact."""

    def forward(self, inputs, labels, spike):
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return {"loss": (hidden - labels).square().mean() + (hidden.half().double() * spike).mean()}


class OverflowingAdditive(Deep):
    """The same, with gradients that do not depend on its weights."""

    def forward(self, inputs, labels, spike):
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(inputs)
        return {"loss": (hidden * labels).mean() + (hidden.half().double() * spike).mean()}


class PlainLamb(torch.optim.Optimizer):
    """Algorithm 2 of You et al. (2020). Vectors, which do not decay here, have no trust ratio."""

    def __init__(self, groups):
        super().__init__(groups, {})

    def step(self):
        for group in self.param_groups:
            for w in group["params"]:
                state = self.state[w]
                t = state["t"] = state.get("t", torch.zeros((), dtype=w.dtype)) + 1
                m = state["m"] = 0.9 * state.get("m", 0) + 0.1 * w.grad
                v = state["v"] = 0.999 * state.get("v", 0) + 0.001 * w.grad**2
                r = m / (1 - 0.9**t) / ((v / (1 - 0.999**t)).sqrt() + 1e-6) + group["weight_decay"] * w
                w -= group["lr"] * r * (w.norm() / r.norm() if w.dim() > 1 else 1)


@dataclass(frozen=True, kw_only=True)
class Job:
    """A job on four ranks. `overflows` are indices of batches, and select --amp fp16."""

    stages: int = 2
    batches: int = 64
    model_class: type = Overflowing
    optimizer: str = "sgd"
    learning_rate: float = 0.1
    momentum: float = 0.0
    weight_decay: float = 0.0
    warmup_steps: int = 0
    accumulate: int = 1
    clip_grad_norm: float | None = None
    overflows: tuple[int, ...] = ()
    in_flight: tuple[int, ...] | None = None  # by stage, if not PipeDream's default
    predict_weights: bool | None = False  # None leaves it to a default that is expected to predict

    @property
    def pipelines(self):
        return RANKS // self.stages

    def rows(self):
        generator = torch.Generator().manual_seed(1)
        pairs = torch.randn(self.batches * BATCH_SIZE, 2, WIDTH, dtype=torch.float64, generator=generator)
        spikes = torch.zeros(len(pairs), 1, dtype=torch.float64)
        for batch in self.overflows:
            spikes[batch * BATCH_SIZE] = 1e9
        return [{"inputs": x, "labels": y, "spike": spike} for (x, y), spike in zip(pairs, spikes, strict=True)]

    def train(self, flags):
        """Train on this rank, under PipeDream unless the flags say otherwise."""
        rows = self.rows()
        names = ["optimizer", "learning_rate", "weight_decay", "warmup_steps", "accumulate", "clip_grad_norm"]
        if self.optimizer == "sgd":
            names.append("momentum")
        if self.in_flight:
            flags += f" --in-flight {self.in_flight[0]}"
        if self.predict_weights is not None:
            flags += " --predict-weights" if self.predict_weights else " --no-predict-weights"
        environment = {
            "HETURUN_EVENT_LOG": str(Path("events").resolve()),
            "HETURUN_ARGS": f"--placement {self.stages}x{self.pipelines}",
        }
        with mock.patch.dict(os.environ, environment):
            return heturun.fit(
                self.model_class(),
                rows,
                sampler=range(len(rows)),
                batch_size=BATCH_SIZE,
                pipeline="pipedream",
                partition=[self.pipelines] * self.stages if self.stages > 1 else None,  # of four layers
                no_decay_norm_bias=True,
                amp="fp16" if self.overflows else "off",
                device="cpu",
                heartbeat_timeout=60,
                argv=flags.split(),
                **{name: getattr(self, name) for name in names},
            )

    def histories(self):
        def read(pipeline, stage):
            return History.parse(event_log(pipeline, stage))

        return [[read(pipeline, stage) for stage in range(self.stages)] for pipeline in range(self.pipelines)]

    def recorded_updates(self):
        """Return, by pipeline, the batches of each update."""
        return [[event["batches"] for event in events(pipeline, 0, "update")] for pipeline in range(self.pipelines)]

    def recorded_averaging(self, kind=algorithms.Averaging):
        """Return the synchroniser that averages as the workers did."""
        model = self.model_class()
        names = {parameter: name for name, parameter in model.named_parameters()}
        averages = {}
        for stage, parameters in enumerate(in_stages(model, self.stages)):
            sizes = {names[parameter]: parameter.numel() for parameter in parameters}
            for pipeline in range(self.pipelines):
                averages[pipeline, stage] = recorded_averages(pipeline, stage, sizes)
        return kind(averages)

    def replay(self, sync, updates=None):
        """Return the final weights of `examples/algorithms.py` under a synchroniser, by name."""
        module = self.model_class()
        batches = list(torch.utils.data.DataLoader(self.rows(), BATCH_SIZE))
        model = algorithms.Model(in_stages(module, self.stages), lambda index: module(**batches[index])["loss"])
        recipe = algorithms.Recipe(
            optimizer=self._optimizer_of,
            learning_rate=self._rate_after,
            in_flight=self.in_flight or range(self.stages, 0, -1),
            predicts_weights=self.predict_weights is not False,
            horizon=10 if self.optimizer != "sgd" or self.momentum == 0.9 else 0,
            max_norm=self.clip_grad_norm,
        )
        algorithms.train(model, recipe, updates or self.recorded_updates(), sync)
        return dict(module.state_dict())

    def _optimizer_of(self, parameters):
        matrices = {"params": parameters[0::2], "weight_decay": self.weight_decay}
        biases = {"params": parameters[1::2], "weight_decay": 0.0}
        if self.optimizer == "lamb":
            return PlainLamb([matrices, biases])
        if self.optimizer == "adamw":
            return torch.optim.AdamW([matrices, biases])
        return torch.optim.SGD([matrices, biases], momentum=self.momentum)

    def _rate_after(self, batch):
        step = batch // (self.pipelines * self.accumulate) + 1
        return self.learning_rate * min(1, step / max(1, self.warmup_steps))


def event_log(pipeline, stage):
    return Path(f"events/p{pipeline}.s{stage}.i0.jsonl").read_text()


def events(pipeline, stage, kind):
    return [event for event in map(json.loads, event_log(pipeline, stage).splitlines()) if event["event"] == kind]


def recorded_averages(pipeline, stage, sizes):
    """Return a worker's averages. `sizes` has the stage's parameters, by name and in order."""
    offsets = dict(zip(sizes, accumulate(sizes.values(), initial=0), strict=False))
    meetings = Counter()  # all members have their common averages in the same order
    averages = []
    for event in events(pipeline, stage, "round"):
        start = 0
        stop = sum(sizes.values())
        if ranges := event.get("weights"):  # of a part: (parameter, first element, stop)
            start = offsets[ranges[0][0]] + ranges[0][1]
            stop = offsets[ranges[-1][0]] + ranges[-1][2]
        elif ranges is not None:  # the part is only padding
            continue
        group = (tuple(event["members"]), start, stop)
        meetings[group] += 1
        name = (group, meetings[group])
        members = len(event["members"])
        averages.append(algorithms.Average(name, members, slice(start, stop), event["step"], event["applied"]))
    return averages


def largest_difference(weights, expected):
    return float(torch.stack([(weights[name] - value).abs().max() for name, value in expected.items()]).max())


def from_all_ranks(name, text):
    """Return every rank's text."""
    announce(name, text)
    return wait_for_all(name)


def announce(name, text=""):
    own = Path(f"{name}-{os.environ['RANK']}")
    own.write_text(text)
    own.rename(own.with_suffix(".txt"))


def wait_for_all(name):
    """Return the text that every rank announces under this name."""
    deadline = time.monotonic() + 60
    while len(paths := sorted(Path().glob(f"{name}-*.txt"))) < RANKS:
        assert time.monotonic() < deadline, f"only {[path.stem for path in paths]} after 60 s"
        time.sleep(0.02)
    return [path.read_text() for path in paths]
