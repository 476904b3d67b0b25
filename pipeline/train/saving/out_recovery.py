"""The recovery checkpoint that a long run without --checkpoint keeps in --out.

    OUT/recovery-5f0c91/step-00012000/      this run's own directory, with one checkpoint

The launcher is not told of it as of a save, since no restart resumes it. It is removed once the final weights are safe.
"""

import os
import shlex
from pathlib import Path

from pipeline.checkpointing.directory import Writer
from pipeline.checkpointing.disk import Disk
from pipeline.checkpointing.last_save import report_recovery
from pipeline.cluster.world import World
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.log import STDOUT, get_logger
from pipeline.errors import UserError, one_line
from pipeline.replan.snapshots import Contents
from pipeline.replicas.collectives import Collectives
from pipeline.settings import Settings

logger = get_logger(__name__)


def may_recover(world: World) -> bool:
    """Return False for a trial of `heturun compare`, and for stages that are threads, which cannot save together."""
    has_stage_threads = world.identity.threads and max(world.placement.depths) > 1
    return not (has_stage_threads or is_switched_on(os.environ, TRIAL))


class RecoveryInOut:
    """One rank's part in writing the checkpoint. No failure ends the run.

    Attributes:
        directory: None while the ranks have not agreed on it, and so have written nothing.
    """

    def __init__(self, settings: Settings, collectives: Collectives) -> None:
        self._out = Path(settings.out).absolute()
        self._typed_out = settings.out
        self._collectives = collectives
        self._disk = Disk(collectives.world.timeout_s, name=f"the disk of {settings.out}")
        self._has_warned = False
        self.directory = self._directory_of(collectives.job) if collectives.is_elastic else None

    def _directory_of(self, job: str) -> Path:
        return self._out / f"recovery-{job[:6]}"

    def agree_on_directory(self) -> None:
        """Set `directory`; all ranks call it. Only the ranks of an elastic job have one id for it from the start."""
        if self.directory is None:
            self.directory = self._directory_of(self._collectives.broadcast_from_zero(self._collectives.job))

    def write(self, contents: Contents) -> None:
        """Replace the checkpoint; called by the stages of one pipeline. Raises `UserError` on all of them."""
        from pipeline.checkpointing.background import CheckpointRequest  # slow to import

        assert self.directory is not None
        world = self._collectives.world
        job = self._collectives.job
        generation, generations = self._collectives.generations()
        CheckpointRequest(
            directory=self.directory,
            step=contents.step,
            tensors=contents.tensors,
            values=contents.values,
            keep=1,
            group=world.pipeline_group(),
            writer=lambda: Writer(job, job, world.pipeline, generation, generations, is_recovery=True),
            ask=contents.ask,
            disk=self._disk,
            is_optional=False,
            finite=contents.finite,
        ).save()
        if world.stage == 0:
            shown = os.path.join(self._typed_out, self.directory.name)
            advice = f"{shown}, after {contents.step} updates; to continue from it, add --resume {shlex.quote(shown)}"
            logger.warning(f"recovery checkpoint: {advice}", extra=STDOUT)
            report_recovery(world, advice)

    def warn(self, error: UserError) -> None:
        """Report the first failure to write."""
        if self._collectives.world.stage == 0 and not self._has_warned:
            self._has_warned = True
            logger.warning(
                f"warning: no recovery checkpoint can be kept in --out ({one_line(error)}), so a failure may lose all "
                "training; pass --checkpoint DIR"
            )
