"""Configs of what a run writes: checkpoints, logs, metrics and traces."""

import os
from dataclasses import dataclass
from typing import override

from pipeline.core.config.base import Config
from pipeline.core.extra_arguments import NO_PLOTS, is_switched_on
from pipeline.core.options.flags import flag
from pipeline.core.options.needs import Need
from pipeline.core.options.value_parsers import duration_s, parse_interval, parse_trackers
from pipeline.errors import UserError

DEFAULT_GRACE_S = 25.0  # Slurm and Kubernetes send SIGKILL 30 s after SIGTERM
GRACE_VARIABLE = "HETURUN_GRACE"


@dataclass(frozen=True, kw_only=True)
class CheckpointConfig(Config):
    """Saving, resuming and exporting."""

    checkpoint: str | None = flag(
        None, "save a checkpoint in DIR after every epoch", group="checkpoints", metavar="DIR"
    )
    checkpoint_every: int | str = flag(
        0,
        "also save a checkpoint every N steps, or at intervals such as 90s, 15m or 2h; if left out, a recovery "
        "checkpoint after 30 minutes without one",
        convert=parse_interval,
        metavar="N|TIME",
        ge=0,
        needs=(Need.given("checkpoint", "--checkpoint-every needs --checkpoint DIR, the directory to save to"),),
    )
    snapshot_every: str | None = flag(
        None, "under --replan, the time between snapshots, such as 30s or 5m (default: 2m)", metavar="TIME"
    )
    grace: float | None = flag(
        None,
        "seconds allowed for saving after SIGTERM or SIGUSR1 (default: the launcher's grace period, else 25)",
        metavar="S",
        ge=0,
    )
    keep: int = flag(3, "number of checkpoints to keep", metavar="K", ge=1)
    keep_every: int = flag(0, "also keep every Nth checkpoint permanently; 0: none", metavar="N", ge=0)
    self_contained: bool = flag(False, "save and transfer frozen weights instead of referring to --init")
    stay_split: bool = flag(False, "keep a Trainer's model split after train() instead of gathering its weights")
    checkpoint_errors: str = flag(
        "warn",
        "action if a checkpoint cannot be written: warn and retry later, or stop",
        choices=("warn", "stop"),
    )
    resume: str | None = flag(
        None,
        "resume from the newest checkpoint in DIR; without DIR, from the newest under --checkpoint, if any",
        metavar="DIR",
        const="",
    )
    export: str | None = flag(None, "write the trained weights to FILE as safetensors", metavar="FILE")

    @override
    def __post_init__(self) -> None:
        if isinstance(self.checkpoint_every, str):
            object.__setattr__(self, "checkpoint_every", parse_interval(self.checkpoint_every))
        super().__post_init__()
        if self.snapshot_every is not None and not duration_s(str(self.snapshot_every)):
            raise UserError(f"--snapshot-every {self.snapshot_every}: expected a time above 0, such as 30s, 2m or 1h")
        if self.resume == "" and self.checkpoint is None:
            raise UserError("--resume has no directory to resume from; pass --resume DIR, or add --checkpoint DIR")

    @property
    def saves_state(self) -> bool:
        """Whether the run writes checkpoints or snapshots, and so saves after a signal."""
        return self.checkpoint is not None or self.snapshot_every is not None

    @property
    def resume_directory(self) -> str | None:
        """The directory to resume from, or None for a fresh start; a bare --resume means the --checkpoint directory."""
        return self.checkpoint if self.resume == "" else self.resume

    @property
    def checkpoint_steps(self) -> int:
        """The updates between two checkpoints; 0 unless --checkpoint-every is a number."""
        return 0 if isinstance(self.checkpoint_every, str) else self.checkpoint_every

    @property
    def checkpoint_interval_s(self) -> float | None:
        """The seconds between two checkpoints; None unless --checkpoint-every is a time."""
        return duration_s(self.checkpoint_every) if isinstance(self.checkpoint_every, str) else None

    @property
    def grace_s(self) -> float:
        """The seconds allowed for saving after a signal: --grace, else the launcher's --grace, else 25."""
        return float(os.environ.get(GRACE_VARIABLE) or DEFAULT_GRACE_S) if self.grace is None else self.grace


@dataclass(frozen=True, kw_only=True)
class LoggingConfig(Config):
    """Progress lines, TensorBoard, metrics files and traces."""

    name: str = flag("", "run name in TensorBoard (default: the start time)", group="logging and reports")
    runs: str = flag("runs", "directory of the TensorBoard runs", metavar="DIR")
    metrics: str | None = flag(
        None,
        "file for the JSON Lines metrics of each logging window, epoch and validation (default: "
        "metrics.jsonl in --out)",
        metavar="FILE",
    )
    report_to: tuple[str, ...] | None = flag(
        None, "also send metrics to wandb, mlflow or both", convert=parse_trackers, metavar="NAME,NAME"
    )
    out: str = flag("out", "directory for the summary, timeline, loss curve and Chrome trace", metavar="DIR")
    no_plots: bool = flag(False, "write the summary without the timeline and the curves, which take seconds to draw")
    trace_steps: int = flag(4, "number of final steps shown in the timeline", ge=1)
    trace: str | None = flag(None, "record every rank's actions in DIR, for analysis by heturun trace", metavar="DIR")
    disp_batches: int = flag(20, "batches between progress lines", ge=1)
    log_style: str | None = flag(
        None,
        "progress lines: steps prints the step, loss, learning rate, speed and time left; "
        "sdpipe prints SDPipe's format (default: steps under fit or with --preset, else sdpipe)",
        choices=("steps", "sdpipe"),
    )
    log_level: str | None = flag(
        None, "minimum severity of printed messages (default: info)", choices=("debug", "info", "warning", "error")
    )

    @property
    def draws_plots(self) -> bool:
        """Whether the summary has plots: unless --no-plots or its variable is set."""
        return not (self.no_plots or is_switched_on(os.environ, NO_PLOTS))
