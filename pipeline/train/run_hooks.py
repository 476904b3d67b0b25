"""Hooks that let the caller of `train` act on every rank at fixed points of a run."""

from pipeline.replicas.collectives import Collectives
from pipeline.train.loop.fit_loop import FitLoop


class RunHooks:
    """Callbacks of `train`, which do nothing unless overridden.

    All ranks make the same calls, so the callbacks may use collectives.

    Attributes:
        writes_export: whether the caller writes --export, in place of the worker.
    """

    writes_export = False

    def before_build(self, collectives: Collectives) -> None:
        """Called when the ranks are connected, before the stage is built."""

    def after_load(self, worker: FitLoop) -> None:
        """Called when the stage has its weights, including any loaded by --init or --resume."""

    def finish(self, worker: FitLoop) -> None:
        """Called at the end on the ranks that are still in the job; all replicas have the same weights."""

    def left_out(self, worker: FitLoop) -> None:
        """Called last on a rank that has not completed `finish`, because the job has ended without its pipeline."""


NO_HOOKS = RunHooks()
