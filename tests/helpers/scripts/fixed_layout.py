"""The launcher of a --replan job whose layouts do not depend on measured times.

    python -m tests.helpers.scripts.fixed_layout stages|replicas HOSTS [heturun's arguments]

The first layout stays until HOSTS hosts are there. From then on, every host has one stage, or one whole replica.
"""

import sys
from unittest import mock

from heturun.__main__ import main
from heturun.launch.supervisor.recovery import Backoff
from pipeline.replan.planner import predict

PLANNED = "all hosts get work"


def even_parts(total, count):
    return tuple((total + index) // count for index in range(count))


class Planner:
    def __init__(self, shape, hosts):
        self.shape = shape
        self.least_hosts = hosts

    def __call__(self, workload, offers, current=None):
        if len(offers) < self.least_hosts:
            return None
        self.least_hosts = 1
        print(PLANNED, flush=True)
        blocks = len(workload.profile.costs)
        microbatches = sum(workload.layout.microbatches)
        if self.shape == "stages":
            partitions = (even_parts(blocks, len(offers)),)
        else:
            partitions = ((blocks,),) * len(offers)
        layout = workload.layout._replace(partitions=partitions, microbatches=even_parts(microbatches, len(partitions)))
        return predict(workload, [offer._replace(rank=rank) for rank, offer in enumerate(offers)], layout)


if __name__ == "__main__":
    planner = Planner(sys.argv.pop(1), int(sys.argv.pop(1)))
    mock.patch("heturun.replan.replanner.replan", planner).start()
    mock.patch("heturun.replan.policy.ReplanState.repays", return_value=True).start()
    mock.patch("heturun.replan.policy.ReplanState._rest_s", 0.0).start()
    mock.patch("heturun.launch.supervisor.recovery.LEFT_OUT", Backoff(8.0, 3600.0)).start()
    sys.argv[1:1] = ["--replan-after", "3600"]
    sys.exit(main())
