"""The options that a run was given, and the values that start-up has decided where they left a choice.

    Settings ─► Decisions(asked) ─► add(microbatches=8) ─► add(pipeline="zb-v") ─► ... ─► RunPlan

A function that makes a choice returns the chosen value, and start-up records it here. Nothing changes what was asked.
"""

from dataclasses import dataclass, field, replace
from typing import Any, TypedDict, Unpack

from pipeline.settings import Settings


class Decided(TypedDict, total=False):
    """All options that the launcher or start-up may decide, under their names in `Settings`."""

    # The batch.
    batch_size: int
    batch_sizes: tuple[int, ...] | None
    nominal_batch_sizes: tuple[int, ...]
    accumulate: int
    macrobatch_size: int
    every_sample: bool

    # The micro-batches.
    microbatches: int | tuple[int, ...] | None
    microbatch_counts: None
    nominal_microbatches: int
    flushes_each_batch: bool

    # The layout.
    attempt: int
    placement: None
    partition: str | None
    pipeline: str
    profile: None
    emulate_blocks: int
    min_replicas: int
    no_memory_check: bool
    log_level: str

    # The precision and the kernels.
    amp: str
    cuda_graphs: str
    auto_compile: bool

    # What the worker loads and saves.
    resume: str | None
    init: None
    init_partial: bool
    checkpoint: str | None
    checkpoint_every: int
    snapshot_every: str | None
    export: None

    # The length of the run.
    epochs: int
    steps_set_length: bool

    # Defaults that follow from the synchroniser, or from the run that is resumed.
    learning_rate: float
    rate_batch: int
    momentum: float
    momentum_order: str
    overlap_sync: bool
    consensus_stepsize: float | None
    norm_rule: str
    extra_in_flight: int
    in_flight: int | None
    stages_per_worker: int | None
    batchnorm: str
    predict_weights: bool
    pooling: str
    shuffle: str

    # Values of a recipe, adapted to this run.
    scale_lr: str
    lr_milestones: tuple[int, ...]
    lr_pieces: str
    model_ema_decay: float

    # Options that a job keeps although the script derives them from WORLD_SIZE, like `learning_rate`.
    weight_decay: float
    warmup_steps: int | None

    # Options that a preset sets, but that the data or the resumed job do not allow.
    fast_decode: bool
    eval_steps: None
    metric_for_best_model: None
    load_best_model_at_end: bool
    early_stopping_patience: None
    early_stopping_threshold: float


@dataclass(frozen=True)
class Decisions:
    """The options of a run as they were given, and the values that were decided for it.

    Attributes:
        asked: the user's flags and arguments.
        by_launcher: under --replan, the layout of this attempt and its division of the batch.
        by_startup: what this rank's start-up has decided so far.
        settings: the options in effect, derived from the three fields above. Checkpoints and summaries store them.

    Raises:
        UserError: a decided value conflicts with an option.
    """

    asked: Settings
    by_launcher: Decided = field(default_factory=lambda: Decided())
    by_startup: Decided = field(default_factory=lambda: Decided())
    settings: Settings = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "settings", self._in_effect(self.by_startup))

    @staticmethod
    def of(options: Settings | Decisions) -> Decisions:
        """Return `options` as `Decisions`; plain settings have no decided values."""
        if isinstance(options, Decisions):
            return options
        return Decisions(options)

    def add(self, **decided: Unpack[Decided]) -> Decisions:
        """Return a copy with further decisions of start-up."""
        if not decided:
            return self
        return replace(self, by_startup=self.by_startup | decided)

    @property
    def before_startup(self) -> Settings:
        """The options as the user and the launcher have given them."""
        return self._in_effect(Decided())

    @property
    def reported(self) -> Settings:
        """The settings that `Result` and `Pipeline` show: the micro-batches are the only start-up decision in them."""
        shown = Decided()
        if "microbatches" in self.by_startup:
            shown["microbatches"] = self.by_startup["microbatches"]
        return self._in_effect(shown)

    def _in_effect(self, by_startup: Decided) -> Settings:
        values: dict[str, Any] = {**self.by_launcher, **by_startup}
        undeclared = values.keys() - Decided.__optional_keys__
        assert not undeclared, f"`Decided` lacks {sorted(undeclared)}"
        if not values:
            return self.asked
        return replace(self.asked, **values)
