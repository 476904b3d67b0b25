"""What the launcher tells the workers about one attempt of a job under `heturun --replan`.

The description may come from another host, so it holds only numbers and the name of a built-in schedule. The devices
arrive separately, as in any job. `pipeline/train/attempts/attempt_settings.py` applies it to the script's settings.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, NamedTuple

from pipeline.core.io.safe_parse import parse_json
from pipeline.core.limits import MAX_INTEGER, MAX_TIMEOUT_S, MAX_WORKERS, OPTION_LIMITS, quoted
from pipeline.errors import UserError

VARIABLE = "HETURUN_REPLAN"  # holds `Attempt.to_json()`; set in every attempt, and only under --replan
WORKLOAD_OUTLINE = "workload outline"  # key under which a job without --replan describes itself to the launcher
ALL_REDUCE_OPTIONS = "all-reduce options"  # key under which any job whose replicas all-reduce publishes them, as a list
# The options in which the hosts and the attempts of a job may differ, since they do not change what it computes.
OPTIONS_OF_HOST = (
    *("data", "vocab", "bert_config", "val_labels", "preset", "workers"),
    *("device", "tf32", "cudnn_benchmark", "profile", "no_memory_check", "no_shared_memory", "hetero"),
    *("cuda_graphs", "auto_compile"),
    *("timeout", "grace", "no_encryption", "require_encryption"),
    *("checkpoint_every", "snapshot_every", "keep", "keep_every", "stay_split"),
    *("name", "runs", "metrics", "report_to", "out", "no_plots", "trace", "trace_steps"),
    *("disp_batches", "log_style", "log_level"),
)


class AllReduceOptions(NamedTuple):
    """What the launcher must know to advise a job that waits for its all-reduce."""

    codec: str | None = None
    replans: bool = False
    could_replan: bool = True
    is_trainer: bool = False


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """One start of a job's workers, and its layout. What the layout leaves empty, the workers choose.

    Attributes:
        job: a random number that all attempts of the job share.
        first_pipelines: the pipelines of the first attempt; None in that attempt, which keeps the script's layout.
        global_batch: the samples in one batch of all those pipelines; by default it follows from the script's options.
        depths: the workers of each pipeline.
        partitions: the blocks per stage of each pipeline.
        microbatches: the micro-batches per batch of each pipeline.
        batch_sizes: each pipeline's share of the global batch; by default, in proportion to the micro-batches.
        schedule: replaces --pipeline.
        resumes: whether an earlier attempt has made the --checkpoint directory this job's own.
        trained_s: the seconds for which earlier attempts have trained.
        relaunches: how many attempts came before this one.
        only_measures: whether the attempt's one worker only reports the model's costs to the planner, without training.

    Raises:
        ValueError: a value has the wrong type or is out of range, or the lists describe different pipelines.
    """

    number: int
    job: int
    first_pipelines: int | None = None
    global_batch: int | None = None
    depths: tuple[int, ...] = ()
    partitions: tuple[tuple[int, ...], ...] = ()
    microbatches: tuple[int, ...] = ()
    batch_sizes: tuple[int, ...] = ()
    schedule: str | None = None
    resumes: bool = True
    trained_s: float = 0.0
    relaunches: int = 0
    only_measures: bool = False

    def __post_init__(self) -> None:
        for name in ("number", "job", "relaunches"):
            _check_number(name, getattr(self, name), 0, MAX_INTEGER)
        for name, most in (("first_pipelines", MAX_WORKERS), ("global_batch", OPTION_LIMITS["batch_size"])):
            if getattr(self, name) is not None:
                _check_number(name, getattr(self, name), 1, most)
        _check_counts("depths", self.depths, MAX_WORKERS)
        _check_counts("microbatches", self.microbatches, OPTION_LIMITS["microbatches"])
        _check_counts("batch_sizes", self.batch_sizes, OPTION_LIMITS["batch_size"])
        _expect(isinstance(self.partitions, tuple), "partitions", self.partitions, "a list for each pipeline")
        for counts in self.partitions:
            _check_counts("partitions", counts, MAX_INTEGER)
        is_name = isinstance(self.schedule, str) and re.fullmatch(r"[a-z0-9_-]{1,40}", self.schedule) is not None
        _expect(self.schedule is None or is_name, "schedule", self.schedule, "the name of a built-in schedule")
        for name in ("resumes", "only_measures"):
            _expect(isinstance(getattr(self, name), bool), name, getattr(self, name), "true or false")
        is_time = type(self.trained_s) in (int, float) and 0 <= self.trained_s <= MAX_TIMEOUT_S
        _expect(is_time, "trained_s", self.trained_s, "seconds")
        lists = self.depths, self.partitions, self.microbatches, self.batch_sizes
        lengths = {len(per_pipeline) for per_pipeline in lists if per_pipeline}
        _expect(len(lengths) <= 1, "numbers of pipelines", sorted(lengths), "the same in all lists")
        for counts, depth in zip(self.partitions, self.depths or (1,) * len(self.partitions), strict=False):
            _expect(bool(counts) and len(counts) % depth == 0, "partitions", counts, "a count for each stage")

    @property
    def is_relaunch(self) -> bool:
        return self.first_pipelines is not None

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Attempt:
        """Parse the result of `to_json`, or raise `ValueError`."""
        values = parse_json(text)
        names = {declared.name for declared in fields(cls)}
        is_known = isinstance(values, dict) and {"number", "job"} <= values.keys() <= names
        _expect(is_known, "attempt", values, f"an object with keys from {', '.join(sorted(names))}")
        arguments = {name: _tuple_if_list(value) for name, value in values.items()}
        if isinstance(arguments.get("partitions"), tuple):
            arguments["partitions"] = tuple(map(_tuple_if_list, arguments["partitions"]))
        return cls(**arguments)


def _tuple_if_list(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def current_attempt(environment: Mapping[str, str]) -> Attempt | None:
    """Return the attempt that this worker belongs to; None without --replan.

    Raises:
        UserError: the variable is invalid.
    """
    try:
        return Attempt.from_json(environment[VARIABLE]) if environment.get(VARIABLE) else None
    except ValueError as error:
        raise UserError(f"{VARIABLE}: {error}; unset this variable, which only heturun --replan should set") from None


def _check_counts(name: str, counts: tuple[int, ...], most: int) -> None:
    _expect(isinstance(counts, tuple) and len(counts) <= MAX_WORKERS, name, counts, "a list of numbers")
    for count in counts:
        _check_number(name, count, 1, most)


def _check_number(name: str, value: object, least: int, most: int) -> None:
    _expect(type(value) is int and least <= value <= most, name, value, f"a whole number from {least} to {most}")


def _expect(holds: bool, name: str, value: object, expected: str) -> None:
    if not holds:
        raise ValueError(f"{name} {quoted(value)}: expected {expected}")
