"""One rank of the job of `plain_loop.py` on pretended hosts, which records its weights and how it all-reduced.

python tests/helpers/scripts/shared_reduce_job.py FOLDER SETTINGS_JSON HOSTS        HOSTS has a letter for each rank
"""

import json
import sys
from pathlib import Path
from unittest import mock

import torch

from pipeline.cluster.world import join_world, report_failures
from pipeline.train.run import train
from pipeline.train.run_hooks import RunHooks
from tests.helpers.references.plain_loop import RECIPE, samples, task_of
from tests.helpers.scripts.tiny_task import ROOT, count_gloo_groups, tiny_settings


class Record(RunHooks):
    def after_load(self, worker):
        self.shared = worker.replicas.reducer.uses_shared_memory

    def finish(self, worker):
        weights = {
            name.removeprefix("model."): value.clone() for name, value in worker.stage.state.model_state().items()
        }
        torch.save({"weights": weights, "shared": self.shared}, Path(sys.argv[1]) / f"rank{worker.world.rank}.pt")


def main():
    with report_failures():
        settings = tiny_settings(Path(sys.argv[1]), **{**RECIPE, **json.loads(sys.argv[2])})
        world = join_world(settings.placement, timeout_s=60, directory=ROOT)
        world.connect()
        with mock.patch("socket.gethostname", return_value=sys.argv[3][world.rank]):
            train(settings, task_of(*samples(), {}), world, hooks=Record())
        assert count_gloo_groups() <= 1


if __name__ == "__main__":
    main()
