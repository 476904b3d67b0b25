"""Send a run's metrics to Weights & Biases and MLflow, under the names that transformers' Trainer gives them.

Each tracker has its own thread, so a tracker that fails or does not answer never holds up training.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from numbers import Real
from queue import SimpleQueue
from time import monotonic, time
from typing import TYPE_CHECKING, Any, Protocol

from pipeline.core.log import get_logger
from pipeline.errors import UserError, one_line

if TYPE_CHECKING:
    from pipeline.settings import Settings

logger = get_logger(__name__)

CLOSE_S = 60.0  # time allowed for all trackers to write their remaining records
MAX_FAILURES = 5  # a tracker is disabled after this many consecutive failures
PROJECT = "heturun"
RUN_TAG = "heturun.run"


class Tracker(Protocol):
    """A connection to one service. It is constructed on the training thread, without any I/O."""

    def open(self, run: str, name: str, config: Mapping[str, Any]) -> None:
        """Begin the run with this id, or continue it."""

    def log(self, step: int, values: Mapping[str, float]) -> None:
        """Write the values of one optimiser step."""

    def close(self) -> None:
        """End the run, unless the script has begun it."""


class WandB:
    """Writes to the script's own W&B run, or else to a run in $WANDB_PROJECT."""

    def __init__(self) -> None:
        self._wandb = import_module("wandb")
        self._run = self._wandb.run
        self._is_own = self._wandb.run is None

    def open(self, run: str, name: str, config: Mapping[str, Any]) -> None:
        if self._is_own:
            self._run = self._wandb.init(
                project=os.environ.get("WANDB_PROJECT", PROJECT),
                id=os.environ.get("WANDB_RUN_ID", run),
                name=name or None,
                resume="allow",
                settings={"console": "off"},  # W&B's console capture would replace sys.stdout
            )
        self._run.config.update(dict(config), allow_val_change=True)
        self._run.define_metric("train/global_step")
        self._run.define_metric("*", step_metric="train/global_step", step_sync=True)

    def log(self, step: int, values: Mapping[str, float]) -> None:
        named = {
            name.replace("_", "/", 1) if name.startswith(("eval_", "test_")) else f"train/{name}": value
            for name, value in values.items()
        }
        self._run.log({**named, "train/global_step": step})

    def close(self) -> None:
        if self._is_own:
            self._run.finish()


class MLflow:
    """Writes to the script's own MLflow run, or else to a run in $MLFLOW_EXPERIMENT_NAME."""

    def __init__(self) -> None:
        self._mlflow = import_module("mlflow")
        active = self._mlflow.active_run()
        self._id = active.info.run_id if active else os.environ.get("MLFLOW_RUN_ID")
        self._is_own = active is None

    def open(self, run: str, name: str, config: Mapping[str, Any]) -> None:
        client = self._client = self._mlflow.MlflowClient()
        if self._id is None:
            title = os.environ.get("MLFLOW_EXPERIMENT_NAME", PROJECT)
            existing = client.get_experiment_by_name(title)
            experiment = client.create_experiment(title) if existing is None else existing.experiment_id
            begun = client.search_runs([experiment], f"tags.`{RUN_TAG}` = '{run}'")
            mlflow_run = begun[0] if begun else client.create_run(experiment, tags={RUN_TAG: run}, run_name=name or run)
            self._id = mlflow_run.info.run_id
        client.update_run(self._id, status="RUNNING")
        known = client.get_run(self._id).data.params  # MLflow refuses to change a parameter
        new = [self._mlflow.entities.Param(key, str(value)) for key, value in config.items() if key not in known]
        client.log_batch(self._id, params=new)

    def log(self, step: int, values: Mapping[str, float]) -> None:
        now = int(1000 * time())
        metric = self._mlflow.entities.Metric
        named = {}
        for key, value in values.items():
            allowed_key = "".join(c if c.isalnum() or c in "_-. /" else "_" for c in key)
            named[allowed_key] = value
        self._client.log_batch(self._id, metrics=[metric(key, value, now, step) for key, value in named.items()])

    def close(self) -> None:
        if self._is_own:
            self._client.set_terminated(self._id)


TRACKERS: Mapping[str, Callable[[], Tracker]] = {"wandb": WandB, "mlflow": MLflow}


def check_installed(names: tuple[str, ...]) -> None:
    """Raise `UserError` if the package of a tracker is missing."""
    for name in names:
        if find_spec(name) is None:
            raise UserError(f"--report-to {name}: that package is not installed; pip install 'heturun[{name}]'")


class Trackers:
    """The trackers of --report-to, for the run with the id `run`. No method raises."""

    def __init__(self, settings: Settings, run: str) -> None:
        self._threads: list[tuple[threading.Thread, SimpleQueue[Any]]] = []
        for name in settings.report_to or ():
            try:
                tracker = TRACKERS[name]()
            except Exception as error:
                _warn(name, "cannot start", error)
                continue
            queue = SimpleQueue[Any]()
            arguments = (name, tracker, queue, (run, settings.name, settings.to_values()))
            self._threads.append((threading.Thread(target=_serve, args=arguments, name=name, daemon=True), queue))
            self._threads[-1][0].start()

    def log(self, step: int, values: Mapping[str, Any]) -> None:
        """Queue the numbers among `values`."""
        numbers = {name: float(value) for name, value in values.items() if isinstance(value, Real)}
        for thread, queue in self._threads:
            if thread.is_alive():
                queue.put((step, numbers))

    def close(self) -> None:
        """Wait until all is written, but for no longer than `CLOSE_S`."""
        deadline = monotonic() + CLOSE_S
        for _, queue in self._threads:
            queue.put(None)
        for thread, _ in self._threads:
            thread.join(max(0.0, deadline - monotonic()))
            if thread.is_alive():
                logger.warning(
                    f"warning: --report-to {thread.name} did not finish within {CLOSE_S:g} s; some metrics may be lost"
                )


def _serve(name: str, tracker: Tracker, queue: SimpleQueue[Any], opening: tuple[Any, ...]) -> None:
    try:
        tracker.open(*opening)
        failures = 0
        while failures < MAX_FAILURES and (item := queue.get()) is not None:
            try:
                tracker.log(*item)
                failures = 0
            except Exception as error:
                failures += 1
                if failures in (1, MAX_FAILURES):
                    _warn(name, f"failed to log step {item[0]}" if failures == 1 else "is disabled", error)
        tracker.close()
    except (Exception, SystemExit) as error:
        _warn(name, "has failed", error)


def _warn(name: str, what: str, error: BaseException) -> None:
    reason = f"{type(error).__name__}: {one_line(error):.400}"
    logger.warning(f"warning: --report-to {name} {what} ({reason}); training continues")
