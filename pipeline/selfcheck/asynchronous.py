"""PipeDream, alone, with predicted weights and with rounds of averaging, against its recurrence in plain PyTorch."""

import copy
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import ceil
from pathlib import Path
from statistics import median
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from pipeline.api.fit import fit
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.replicas.elastic_group import ElasticGroup
from pipeline.replicas.p2p.slices import MIN_SLICE_BYTES
from pipeline.report import event_log
from pipeline.selfcheck.experiment import (
    BATCH_SIZE,
    LEARNING_RATE,
    Experiment,
    Outcome,
    fit_with_sgd,
    trained_weights,
    updates_between,
)
from pipeline.selfcheck.replay import History, Replay, fault_in
from pipeline.train.profiling.benchmark import LARGEST_SIDE, benchmark

WIDTH = 32
ROUNDED_WIDTH = 128  # int8 does not round smaller matrices
LAYERS_PER_STAGE = 2
STEPS = 12  # enough to fill a deep pipeline
PREDICTED_UPDATES = 5
ADAMW_RATE = 0.01
ADAMW_EPS = 0.01  # near a gradient's magnitude, so that a step depends on the gradient's scale, not its rounding
ELASTIC = "--pipeline pipedream --no-predict-weights --heartbeat-timeout 30"
PARTIAL_REDUCE = f"{ELASTIC} --preduce --connect-within 3"
PAUSES = "--hetero random:probability=1,seconds=0.02"  # no update waits for a background round, so pauses give it time
BUSY_S = 0.1  # the device's work per batch, far longer than its launch and than a round
PRODUCTS = 20  # per batch; many more would fill CUDA's launch queue, which blocks the host
SMALL_SLICE_BYTES = 2048  # cuts a stage's 8 kB into at least five parts


class ResidualNetwork(nn.Module):
    """A regression model with the same weights every time."""

    def __init__(self, num_stages: int, width: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS_PER_STAGE * num_stages))

    @override
    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden = inputs
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh()
        return {"loss": (hidden - labels).square().mean()}


class PipeDream(Experiment):
    """Stage s of S takes its gradients at weights that are S - 1 - s updates old."""

    flags = "--pipeline pipedream --no-predict-weights"
    steps = STEPS
    width = WIDTH
    staleness_per_stage = 1

    @override
    def reference(self) -> Outcome:
        model = ResidualNetwork(self.num_stages, self.width).to(self.device)
        versions = []
        for step, batch in enumerate(DataLoader(self._rows(), self.global_batch_size)):  # type: ignore[arg-type]
            versions.append(copy.deepcopy(model))
            stale_model = copy.deepcopy(model)
            for index in range(len(model.layers)):
                delay = self.staleness_per_stage * (self.num_stages - 1 - index // LAYERS_PER_STAGE)
                stale_model.layers[index] = versions[max(step - delay, 0)].layers[index]
            loss = stale_model(batch["inputs"].to(self.device), batch["labels"].to(self.device))["loss"]
            gradients = torch.autograd.grad(loss, list(stale_model.parameters()))
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.detach().sub_(gradient, alpha=LEARNING_RATE)
        return Outcome(updates_between(trained_weights(versions[0]), trained_weights(model)), {})

    @override
    def run(self) -> Outcome:
        model = self._model_to_train()
        initial = trained_weights(model)
        result = fit_with_sgd(model, self._rows(), partition=[LAYERS_PER_STAGE] * self.num_stages)
        return Outcome(updates_between(initial, result.weights), {})

    def _model_to_train(self) -> ResidualNetwork:
        return ResidualNetwork(self.num_stages, self.width)

    def _num_rows(self) -> int:
        return self.steps * self.global_batch_size

    def _rows(self) -> list[dict[str, Tensor]]:
        generator = torch.Generator().manual_seed(1)
        pairs = torch.randn(self._num_rows(), 2, self.width, generator=generator)
        return [{"inputs": inputs, "labels": labels} for inputs, labels in pairs]


class TrialStep(PipeDream):
    """An update has as many batches as there are stages, so every stage has gradients for a trial step of AdamW.

    Stage s of S starts an update's first S - 1 - s batches before the previous update. From the second update on, they
    use the result of a trial step with the gradients that their pipeline has back by then.
    """

    flags = "--pipeline pipedream --predict-weights"

    @override
    def reference(self) -> Outcome:
        model = ResidualNetwork(self.num_stages, self.width).to(self.device)
        initial = trained_weights(model)
        weights = nn.Parameter(nn.utils.parameters_to_vector(model.parameters()).detach())
        optimizer = torch.optim.AdamW([weights], lr=ADAMW_RATE, eps=ADAMW_EPS, weight_decay=0)
        accumulate = self.num_stages
        delays = torch.arange(self.num_stages, device=self.device).flip(0)
        delays = delays.repeat_interleave(len(weights) // self.num_stages)  # each weight has the delay of its stage
        batches = iter(DataLoader(self._rows(), BATCH_SIZE))  # type: ignore[arg-type]
        early_weights = [weights.detach().clone()] * self.num_pipelines
        for update in range(PREDICTED_UPDATES):
            total = torch.zeros_like(weights)
            back_in_time = [torch.zeros_like(weights) for _ in range(self.num_pipelines)]
            for position in range(accumulate):
                for pipeline in range(self.num_pipelines):
                    used_weights = torch.where(position < delays, early_weights[pipeline], weights.detach())
                    gradient = self._gradient(model, used_weights, next(batches))
                    total += gradient
                    back_in_time[pipeline] += gradient * (position < accumulate - delays)
            if update > 0:
                early_weights = [self._stepped_copy(optimizer, back / (accumulate - delays)) for back in back_in_time]
            weights.grad = total / (accumulate * self.num_pipelines)
            optimizer.step()
        nn.utils.vector_to_parameters(weights.detach(), model.parameters())
        return Outcome(updates_between(initial, trained_weights(model)), {})

    @override
    def run(self) -> Outcome:
        model = ResidualNetwork(self.num_stages, self.width)
        initial = trained_weights(model)
        rows = self._rows()
        result = fit(
            model,
            rows,
            sampler=range(len(rows)),
            epochs=1,
            batch_size=BATCH_SIZE,
            accumulate=self.num_stages,
            partition=[LAYERS_PER_STAGE] * self.num_stages,
            optimizer="adamw",
            learning_rate=ADAMW_RATE,
            lr_schedule="constant",
            adam_eps=ADAMW_EPS,
            weight_decay=0,
            argv=[],
        )
        return Outcome(updates_between(initial, result.weights), {})

    @override
    def _num_rows(self) -> int:
        return PREDICTED_UPDATES * self.num_stages * self.global_batch_size

    def _gradient(self, model: nn.Module, weights: Tensor, batch: Any) -> Tensor:
        nn.utils.vector_to_parameters(weights, model.parameters())
        loss = model(batch["inputs"].to(self.device), batch["labels"].to(self.device))["loss"]
        return nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))

    def _stepped_copy(self, optimizer: torch.optim.Optimizer, gradient: Tensor) -> Tensor:
        """Return the weights after a step of a copy of the optimiser."""
        trial = copy.deepcopy(optimizer)
        weights: Tensor = trial.param_groups[0]["params"][0]
        weights.grad = gradient
        trial.step()
        return weights.detach()


class Averaging(PipeDream):
    """Timing decides which replica takes a batch and which ones average, so the reference replays the event logs."""

    steps = 2 * STEPS
    replays = True

    @override
    def run(self) -> Outcome:
        os.environ[event_log.VARIABLE] = str(self._log_directory)
        try:
            return super().run()
        finally:
            del os.environ[event_log.VARIABLE]

    @property
    def _log_directory(self) -> Path:
        return Path(f"events-{type(self).__name__}").resolve()

    @override
    def record(self) -> str:
        (path,) = self._log_directory.glob("p*.jsonl")
        return path.read_text(encoding="utf-8")

    @override
    def replay(self, records: Sequence[str]) -> Outcome:
        by_rank = [History.parse(record) for record in records]
        histories = [by_rank[first : first + self.num_stages] for first in range(0, len(by_rank), self.num_stages)]
        batches = list(DataLoader(self._rows(), BATCH_SIZE))  # type: ignore[arg-type]
        fault = fault_in(histories, batches=len(batches))
        if fault:
            raise RuntimeError(fault)
        model = ResidualNetwork(self.num_stages, self.width)
        final = Replay(model, batches, histories, learning_rate=LEARNING_RATE).final_weights()
        return Outcome(updates_between(trained_weights(model), final), {})


class PartialReduce(Averaging):
    """Every update waits for its round."""

    flags = f"{PARTIAL_REDUCE} --no-overlap-sync"


class OverlappedPartialReduce(Averaging):
    """Rounds run on a thread, part by part."""

    flags = f"{PARTIAL_REDUCE} --overlap-sync {PAUSES}"


class BusyPartialReduce(Averaging):
    """Rounds have several parts, and a GPU lags behind its host, as in a real job. Every forward reads from it."""

    flags = f"{PARTIAL_REDUCE} --overlap-sync"

    @override
    def run(self) -> Outcome:
        ElasticGroup.min_slice_bytes = SMALL_SLICE_BYTES
        try:
            return super().run()
        finally:
            ElasticGroup.min_slice_bytes = MIN_SLICE_BYTES

    @override
    def _model_to_train(self) -> ResidualNetwork:
        model = super()._model_to_train()
        work = _busy_work(self.device)

        def read_and_work(layer: nn.Module, inputs: tuple[Tensor]) -> None:
            inputs[0].isfinite().all().item()  # waits for the GPU, as transformers' check of an attention mask does
            work()

        model.layers[0].register_forward_pre_hook(read_and_work)
        return model

    @override
    def median_age(self, records: Sequence[str]) -> float:
        rounds = [each for record in records for each in History.parse(record).rounds]
        return median(each.applied - each.step for each in rounds)


def _busy_work(device: torch.device) -> Callable[[], None]:
    """Return a function that queues `BUSY_S` of matrix products on a GPU. On a CPU, it sleeps."""
    if device.type != "cuda":
        return partial(time.sleep, BUSY_S)
    multiply_adds = BUSY_S * benchmark(device, torch.float32) / 2
    side = min(LARGEST_SIDE, ceil((multiply_adds / PRODUCTS) ** (1 / 3)))
    matrix = torch.ones(side, side, device=device)

    def multiply() -> None:
        for _ in range(ceil(multiply_adds / side**3)):
            matrix @ matrix

    return multiply


class AdPsgd(Averaging):
    """Pairs swap their weights on a thread."""

    flags = f"{ELASTIC} --adpsgd {PAUSES}"


class RoundedAveraging(Averaging):
    """Every replica counts as a host. Rounding preserves the replicas' mean, so they must end near an exact replay."""

    width = ROUNDED_WIDTH

    @override
    def run(self) -> Outcome:
        os.environ[PRETEND_HOSTS] = str(self.num_pipelines)
        try:
            return super().run()
        finally:
            del os.environ[PRETEND_HOSTS]


class Int8PartialReduce(RoundedAveraging):
    """A group rounds its weights on the host."""

    flags = f"{OverlappedPartialReduce.flags} --compressor int8"


class Int8AdPsgd(RoundedAveraging):
    """A pair rounds the weights that it swaps, which is a separate code path."""

    flags = f"{AdPsgd.flags} --compressor int8"
