"""tiny_task.py with injected faults: `python tests/helpers/scripts/fault_script.py FAULTS FOLDER SETTINGS TASK`.

FAULTS is JSON that maps a pipeline to the point at which its last stage is killed, in its first incarnation:

    hello        before it registers with the coordinator
    final        once the members of a segment's final average are known to all of them
    validation   at the start of its first validation
    giving       when a replica that joins during training asks for its state
    saving       once its part of the run's last checkpoint is written
    exporting    when it is about to export the weights
    standing     not killed but stopped (SIGSTOP), when it asks whether it may write its first checkpoint
"""

import json
import os
import signal
import sys
from typing import Any

from pipeline.replicas.elastic import ElasticReplicas
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.saving.checkpoint_manager import CheckpointManager
from tests.helpers.scripts import tiny_task as tiny


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class FaultInjector:
    """Patches the worker's methods so that a worker fails at its pipeline's fault point."""

    def __init__(self, faults: dict[str, str]) -> None:
        self._faults = faults
        self._worker: Any = None

    def hits(self, world: Any, where: str) -> bool:
        return world.is_last_stage and not world.incarnation and self._faults.get(str(world.pipeline)) == where

    def install(self) -> None:
        loop_class: Any = FitLoop
        manager: Any = CheckpointManager
        collectives: Any = ElasticCollectives
        replicas: Any = ElasticReplicas
        connect = collectives.connect
        begin = loop_class.__init__
        average = replicas._average
        validate = loop_class._validate
        give = replicas._serve_state
        may_write = replicas.check_may_write
        export = manager._export

        def beginning(self_: FitLoop, *arguments: Any, **more: Any) -> None:
            self._worker = self_
            begin(self_, *arguments, **more)

        def connecting(self_: ElasticCollectives) -> None:
            if self.hits(self_.world, "hello"):
                die()
            connect(self_)

        def averaging(self_: Any, mine: Any) -> Any:
            if self.hits(self._worker.world, "final"):
                self_._group.client.final(self_.segment).result()
                die()
            return average(self_, mine)

        def validating(self_: FitLoop, **more: Any) -> Any:
            if self.hits(self_.world, "validation"):
                die()
            return validate(self_, **more)

        def giving(self_: Any, position: int) -> Any:
            if self.hits(self._worker.world, "giving") and self._worker.samples:
                die()
            return give(self_, position)

        def writing(self_: Any) -> None:
            worker = self._worker
            if self.hits(worker.world, "saving") and worker.batches == worker.step_schedule.total_batches:
                die()
            if self.hits(worker.world, "standing"):
                self._faults.clear()
                self_._group.event_log.note("stands", pid=os.getpid())
                os.kill(os.getpid(), signal.SIGSTOP)
            may_write(self_)

        def exporting(self_: Any, receiver: int) -> None:
            if self.hits(self._worker.world, "exporting"):
                die()
            export(self_, receiver)

        collectives.connect = connecting
        loop_class.__init__ = beginning
        loop_class._validate = validating
        replicas._average = averaging
        replicas._serve_state = giving
        replicas.check_may_write = writing
        manager._export = exporting


if __name__ == "__main__":
    FaultInjector(json.loads(sys.argv.pop(1))).install()
    tiny.main()
