"""tests/helpers/tiny_task.py with a fate: `python tests/helpers/fault_script.py FATES FOLDER SETTINGS TASK`.

FATES is JSON, pipeline -> where it is killed for good, in its first incarnation and on its last stage:

    hello        before it has said hello to the coordinator
    final        when it knows with whom to average at the end of a segment, and they know it too
    validation   at the beginning of its first validation
    giving       when one who joins while it trains asks for its state
    saving       when its part of the last checkpoint of the run is written
    exporting    when it is to export the weights
    standing     stands still, for somebody to wake it, when its part of its first checkpoint is written
"""

from __future__ import annotations

import json
import os
import signal
import sys
from typing import Any

from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.train.checkpointing.manager import CheckpointManager
from pipeline.train.trainer import Trainer
from tests.helpers import tiny_task as tiny


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class Doomed:
    """Wraps one method so that a worker of a doomed pipeline dies in it."""

    def __init__(self, fates: dict[str, str]) -> None:
        self._fates = fates
        self._trainer: Any = None

    def hits(self, world: Any, where: str) -> bool:
        return world.is_last_stage and not world.incarnation and self._fates.get(str(world.pipeline)) == where

    def install(self) -> None:
        trainer: Any = Trainer
        manager: Any = CheckpointManager
        others: Any = ElasticCollectives
        replicas: Any = ElasticReplicas
        connect, begin = others.connect, trainer.__init__
        average, validate, give = replicas._average, trainer._validate, replicas._serve_state
        may_write, export = replicas.check_may_write, manager._export

        def beginning(self_: Trainer, *arguments: Any, **more: Any) -> None:
            self._trainer = self_
            begin(self_, *arguments, **more)

        def connecting(self_: ElasticCollectives) -> None:
            if self.hits(self_.world, "hello"):
                die()
            connect(self_)

        def averaging(self_: Any, mine: Any) -> Any:
            if self.hits(self._trainer.world, "final"):
                self_._group.client.final(self_.segment).result()
                die()
            return average(self_, mine)

        def validating(self_: Trainer, **more: Any) -> None:
            if self.hits(self_.world, "validation"):
                die()
            validate(self_, **more)

        def giving(self_: Any) -> Any:
            if self.hits(self._trainer.world, "giving") and self._trainer.samples:
                die()
            return give(self_)

        def writing(self_: Any) -> None:
            trainer = self._trainer
            if self.hits(trainer.world, "saving") and trainer.batches == trainer.step_schedule.total_batches:
                die()
            if self.hits(trainer.world, "standing"):
                self._fates.clear()
                self_._group.event_log.note("stands", pid=os.getpid())
                os.kill(os.getpid(), signal.SIGSTOP)
            may_write(self_)

        def exporting(self_: Any, batches: int, path: str) -> None:
            if self.hits(self._trainer.world, "exporting"):
                die()
            export(self_, batches, path)

        others.connect, trainer.__init__, trainer._validate = connecting, beginning, validating
        replicas._average, replicas._serve_state, replicas.check_may_write = averaging, giving, writing
        manager._export = exporting


if __name__ == "__main__":
    Doomed(json.loads(sys.argv.pop(1))).install()
    tiny.main()
